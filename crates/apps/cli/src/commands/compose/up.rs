//! `pollux compose up`: creates or changes the workloads of a project, and starts them in order.
//!
//! Invariant: all images are present, and the whole [`Plan`] is checked, before the cluster changes.
//! A workload whose services or volumes move to another one is removed before that one is created, and is not restored.

use super::images::{self, BuildPolicy};
use super::services::{self, members, remove_workload};
use super::volumes::{self, CopyPolicy};
use crate::commands::serve::daemon;
use crate::container::{ContainerArgs, PullArgs};
use crate::global::GlobalArgs;
use crate::host_files::{Packing, check_writable_paths};
use crate::output::sanitize;
use crate::{upload, wait};
use anyhow::{Context, Result};
use clap::Args;
use pollux_api::allowlist::Allowlist;
use pollux_api::spec::Condition;
use pollux_api::{DaemonClient, DesiredState, Error, VolumeInfo, WorkloadInfo};
use pollux_compose::{Existing, Plan, PlanOptions, Project, Trial, Workload, has_health_check, volume_names};
use std::collections::BTreeSet;

#[derive(Args, Debug)]
pub struct UpArgs {
    /// Return once all services are protected; otherwise Ctrl-C stops them
    #[arg(short, long)]
    pub detach: bool,
    /// Like --detach, and also wait until the services are healthy
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    pull: PullArgs,
    /// Build the images even if this machine has them
    #[arg(long)]
    build: bool,
    /// Build no image
    #[arg(long, conflicts_with = "build")]
    no_build: bool,
    /// Restart the services even if nothing has changed
    #[arg(long)]
    force_recreate: bool,
    /// Change no service that exists
    #[arg(long, conflicts_with = "force_recreate")]
    no_recreate: bool,
    /// Do not start the services that the named ones depend on
    #[arg(long)]
    no_deps: bool,
    /// Remove the project's workloads whose services the files no longer have
    #[arg(long)]
    remove_orphans: bool,
    /// First copy the volumes that Docker or Podman has for the project; their containers must be stopped
    #[arg(long)]
    copy_volumes: bool,
    /// Start with empty volumes even if Docker or Podman has the project's
    #[arg(long, conflicts_with = "copy_volumes")]
    no_copy_volumes: bool,
    /// Only these services, and those that they depend on
    pub services: Vec<String>,
}

impl UpArgs {
    fn copy_policy(&self) -> CopyPolicy {
        match self {
            Self { copy_volumes: true, .. } => CopyPolicy::Copy,
            Self { no_copy_volumes: true, .. } => CopyPolicy::Ignore,
            _ => CopyPolicy::Refuse,
        }
    }
}

/// Returns the workloads of the named services and of their dependencies, or all if there is no name.
fn select(project: &Project, args: &UpArgs) -> Vec<Workload> {
    let mut names = BTreeSet::from_iter(args.services.iter());
    let mut selected = Vec::new();
    for workload in project.workloads.iter().rev() {
        if args.services.is_empty() || workload.services.iter().any(|service| names.contains(&service.name)) {
            if !args.no_deps {
                names.extend(workload.depends_on.keys());
            }
            selected.insert(0, workload.clone());
        }
    }
    selected
}

/// Pulls or builds the images of a workload, and adds their settings.
fn prepare(workload: &mut Workload, args: &UpArgs) -> Result<()> {
    let builds = match args {
        UpArgs { build: true, .. } => BuildPolicy::Always,
        UpArgs { no_build: true, .. } => BuildPolicy::Never,
        _ => BuildPolicy::Missing,
    };
    for service in &workload.services {
        images::provide(service, args.pull.policy, builds)?;
    }
    let container = ContainerArgs::default();
    for (image, service) in container.resolve(&mut workload.spec, true)?.iter().zip(&workload.services) {
        container.add_volumes_and_ports(&mut workload.spec, image, true, service.volume_size)?;
    }
    Ok(workload.spec.validate_managed().map_err(Error::from)?)
}

fn packing(workload: &Workload, is_dry_run: bool) -> Packing<'_> {
    Packing { generated: Some(&workload.generated_files), is_dry_run, ..Packing::default() }
}

fn print_notes(workload: &Workload) {
    for note in &workload.notes {
        tracing::warn!("{}", sanitize(note));
    }
}

/// Creates stopped workloads. After a failure, removes them again; they have not run yet.
fn create_all(daemon: &DaemonClient, workloads: &[&Workload]) -> Result<()> {
    let earlier_volumes = daemon.volumes(false)?;
    for (index, workload) in workloads.iter().enumerate() {
        print_notes(workload);
        if let Err(error) = upload::create(daemon, &workload.spec, packing(workload, false)) {
            for created in &workloads[..index] {
                let mut inherited = earlier_volumes.iter().filter(|volume| volume.is_anonymous);
                let has_data = inherited.any(|volume| volume_names(&created.spec).any(|name| *name == volume.name));
                // The first error is the one to report.
                let _ = daemon.remove(&created.spec.name, !has_data).and_then(|job| wait::for_job(daemon, job));
            }
            return Err(error.context(workload.error_context()));
        }
    }
    Ok(())
}

/// Changes the workload `old`. Returns whether that has restarted it.
fn update(daemon: &DaemonClient, old: &WorkloadInfo, workload: &Workload, global: &GlobalArgs) -> Result<bool> {
    let applied = upload::apply(daemon, &old.spec, workload.spec.clone(), &Allowlist::new(), packing(workload, false))?;
    let Some(job) = applied.job else { return Ok(false) };
    print_notes(workload);
    let keys = Vec::from_iter(applied.changes.iter().map(|change| change.key.trim_start_matches("machine.native.")));
    global.print_message(format_args!("{}: changing {}", old.name, sanitize(&keys.join(", "))))?;
    wait::for_job(daemon, job)?;
    Ok(applied.changes.iter().any(|change| change.needs_restart))
}

fn read_existing(daemon: &DaemonClient) -> Result<Existing> {
    let present = daemon.list()?.into_iter().filter(|info| info.desired != DesiredState::Deleted);
    Ok(Existing { workloads: present.map(|info| info.spec).collect(), volumes: daemon.volumes(false)? })
}

/// Returns a plan whose trials the daemon has accepted. Changes nothing.
fn checked_plan(
    daemon: &DaemonClient,
    project: &Project,
    workloads: Vec<Workload>,
    existing: &Existing,
    args: &UpArgs,
) -> Result<Plan> {
    let options = PlanOptions {
        is_partial: !args.services.is_empty(),
        keeps_existing: args.no_recreate,
        removes_orphans: args.remove_orphans,
    };
    let plan = Plan::new(project, workloads, existing, options)?;
    for name in &plan.kept_orphans {
        tracing::warn!("{name} belongs to no service of the project; --remove-orphans removes it");
    }
    for workload in &plan.workloads {
        check_writable_paths(&workload.spec, &existing.volumes).with_context(|| workload.error_context())?;
    }
    for Trial { old, new } in &plan.trials {
        upload::apply(daemon, old, new.spec.clone(), &Allowlist::new(), packing(new, true))
            .with_context(|| new.error_context())?;
    }
    Ok(plan)
}

/// Returns the names of the workloads that it has started.
pub fn up(project: &Project, args: &UpArgs, global: &GlobalArgs) -> Result<Vec<String>> {
    let mut workloads = select(project, args);
    for workload in &mut workloads {
        prepare(workload, args).with_context(|| workload.error_context())?;
    }
    daemon::ensure_running(global)?;
    let daemon = global.daemon()?;
    let mut existing = read_existing(&daemon)?;
    let copies = volumes::plan_copies(project, &mut workloads, &existing, args.copy_policy())?;
    for copy in &copies {
        // The copies exist by the time that the plan is carried out.
        existing.volumes.push(VolumeInfo { name: copy.name().into(), ..VolumeInfo::default() });
    }
    let Plan { new_volumes, removals, workloads, .. } = checked_plan(&daemon, project, workloads, &existing, args)?;
    for copy in &copies {
        copy.run(global)?;
    }
    for volume in &new_volumes {
        daemon.create_volume(volume)?;
    }
    for old in &removals {
        remove_workload(&daemon.workload(&old.name)?, None, false, global)?;
    }
    let existing = members(project, global)?;
    let old = |workload: &Workload| existing.iter().find(|info| info.name == workload.spec.name);
    // All names exist before any service starts.
    create_all(&daemon, &Vec::from_iter(workloads.iter().filter(|workload| old(workload).is_none())))?;
    let mut restarted = BTreeSet::new();
    for workload in &workloads {
        if !args.no_deps {
            services::wait_for_dependencies(project, workload, global).with_context(|| workload.error_context())?;
        }
        let name = &workload.spec.name;
        if let Some(info) = old(workload) {
            let mut has_restarted = !args.no_recreate && update(&daemon, info, workload, global)?;
            let follows =
                workload.depends_on.iter().any(|(other, dependency)| dependency.restarts && restarted.contains(other));
            if !has_restarted && (args.force_recreate || follows) && info.desired == DesiredState::Running {
                wait::for_job(&daemon, daemon.restart(name, None)?)?;
                has_restarted = true;
            }
            if has_restarted {
                restarted.extend(workload.services.iter().map(|service| &service.name));
            }
        }
        services::start_workload(name, &[], global)?;
    }
    if args.wait {
        for workload in workloads.iter() {
            for service in workload.services.iter().filter(|service| has_health_check(&workload.spec, &service.name)) {
                services::wait_for(&workload.spec.name, &service.name, Condition::Healthy, global)?;
            }
        }
    }
    Ok(workloads.into_iter().map(|workload| workload.spec.name).collect())
}
