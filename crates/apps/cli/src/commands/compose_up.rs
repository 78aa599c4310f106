//! `pollux compose up`: creates or changes the workloads of a project, and starts them in order.
//!
//! Invariant: all images are present, and all changes of existing workloads are checked, before any workload changes.
//! A workload whose services or volumes move to another one is removed before that one is created, and is not restored.

use super::compose_images::{self, BuildPolicy};
use super::compose_services::{self, members, remove_workload, services_of};
use super::daemon;
use crate::container::{ContainerArgs, PullArgs};
use crate::global::GlobalArgs;
use crate::host_files::{Packing, check_writable_paths};
use crate::output::sanitize;
use crate::{upload, wait};
use anyhow::{Context, Result};
use clap::Args;
use pollux_api::spec::{Condition, Machine, VolumeMount};
use pollux_api::{DaemonClient, DesiredState, Error, ErrorCode, Spec, VolumeInfo, VolumeSettings, WorkloadInfo};
use pollux_compose::{PROJECT_LABEL, Project, Workload, shared_volume_name};
use std::collections::{BTreeMap, BTreeSet};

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
    /// Only these services, and those that they depend on
    pub services: Vec<String>,
}

fn context(workload: &Workload) -> String {
    let names = Vec::from_iter(workload.services.iter().map(|service| &*service.name));
    format!("cannot run the service {}", names.join(" with "))
}

fn volume_names(spec: &Spec) -> impl Iterator<Item = &String> {
    spec.machine.volumes().iter().filter_map(|volume| volume.name.as_ref())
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
        compose_images::provide(service, args.pull.policy, builds)?;
    }
    let container = ContainerArgs::default();
    for (image, service) in container.resolve(&mut workload.spec, true)?.iter().zip(&workload.services) {
        container.add_volumes_and_ports(&mut workload.spec, image, true, service.volume_size)?;
    }
    Ok(workload.spec.validate_managed().map_err(Error::from)?)
}

fn has_health_check(spec: &Spec, service: &str) -> bool {
    let Machine::Native(native) = &spec.machine else { return false };
    let container = native.containers.iter().find(|container| container.name == service);
    container.map_or(&spec.health, |container| &container.health).as_ref().is_some_and(|health| !health.disable)
}

fn check_health_conditions(workloads: &[Workload]) -> Result<(), Error> {
    let awaited = workloads.iter().flat_map(|workload| &workload.depends_on);
    for (name, _) in awaited.filter(|(_, dependency)| dependency.condition == Condition::Healthy) {
        let mut others = workloads.iter().filter(|other| other.services.iter().any(|service| service.name == *name));
        if others.any(|other| !has_health_check(&other.spec, name)) {
            let message = format!("cannot wait until {name} is healthy: it has no health check");
            return Err(Error::new(ErrorCode::InvalidSpec, message).hint("add `healthcheck` to it"));
        }
    }
    Ok(())
}

/// Returns the anonymous volume that `service` has at `target` in one of the `existing` workloads.
fn find_anonymous_volume<'a>(
    project: &str,
    existing: &[WorkloadInfo],
    volumes: &'a [VolumeInfo],
    service: &str,
    target: &str,
) -> Option<&'a VolumeInfo> {
    let info = existing.iter().find(|info| services_of(info).contains(&service))?;
    let is_same = |mount: &VolumeMount| {
        mount.target == target && mount.container.as_ref().is_none_or(|container| container == service)
    };
    let used = info.spec.machine.volumes().iter().find(|volume| volume.all_mounts().iter().any(is_same))?;
    let volume = volumes.iter().find(|volume| used.name.as_ref() == Some(&volume.name))?;
    (volume.is_anonymous || volume.name == shared_volume_name(project, service, target)).then_some(volume)
}

/// Makes each service of `workload` keep its anonymous volumes, even if it has run in another workload.
fn inherit_anonymous_volumes(
    project: &str,
    workload: &mut Workload,
    existing: &[WorkloadInfo],
    volumes: &[VolumeInfo],
) {
    // Each replica of a service has its own volumes.
    let (mut candidates, others): (Vec<_>, Vec<_>) =
        existing.iter().cloned().partition(|info| info.name == workload.spec.name);
    let is_replicated =
        |info: &WorkloadInfo| existing.iter().filter(|other| services_of(other) == services_of(info)).count() > 1;
    candidates.extend(others.into_iter().filter(|info| !workload.is_replica && !is_replicated(info)));
    let Machine::Native(native) = &mut workload.spec.machine else { return };
    for volume in &mut native.volumes {
        for mount in volume.all_mounts() {
            let service = mount.container.as_ref().unwrap_or(&workload.services[0].name);
            let shared_name = shared_volume_name(project, service, &mount.target);
            if volume.name.as_ref().is_none_or(|name| *name == shared_name)
                && let Some(found) = find_anonymous_volume(project, &candidates, volumes, service, &mount.target)
            {
                volume.name = Some(found.name.clone());
            }
        }
    }
}

/// Fails if two workloads have inherited one volume, which `volumes_from` has shared between them.
fn check_inherited_volumes(workloads: &[Workload]) -> Result<(), Error> {
    let mut users = BTreeMap::new();
    for Workload { spec, .. } in workloads {
        for volume in volume_names(spec) {
            if let Some(other) = users.insert(volume, &spec.name) {
                let message = format!("cannot give the volume {volume} to both {other} and {}", spec.name);
                let hint = "give the service that does not need its files a named volume at that path";
                return Err(Error::new(ErrorCode::InvalidSpec, message).hint(hint));
            }
        }
    }
    Ok(())
}

/// Fails if a workload outside the project has the name of one of `workloads`.
fn check_names(project: &Project, workloads: &[Workload], existing: &[WorkloadInfo]) -> Result<(), Error> {
    for info in existing.iter().filter(|info| info.desired != DesiredState::Deleted) {
        if info.spec.labels.get(PROJECT_LABEL) != Some(&project.name)
            && let Some(workload) = workloads.iter().find(|workload| workload.spec.name == info.name)
        {
            let message = format!("{}: the workload {} is not part of this project", context(workload), info.name);
            let hint = "choose another --project-name or container_name";
            return Err(Error::new(ErrorCode::AlreadyExists, message).hint(hint));
        }
    }
    Ok(())
}

/// Fails if `old`, which is about to be changed or removed, has a service that the files keep and `workloads` lack.
fn check_no_service_is_lost(project: &Project, old: &WorkloadInfo, workloads: &[Workload]) -> Result<(), Error> {
    for name in services_of(old) {
        if workloads.iter().flat_map(|workload| &workload.services).any(|service| service.name == name) {
            continue;
        }
        let hint = if project.inactive_services.iter().any(|inactive| inactive == name) {
            "add its --profile to keep it, or run `compose down` first"
        } else if project.workloads_of(name).next().is_some() {
            "name that service too"
        } else {
            continue;
        };
        let message = format!("cannot change {}: that would remove its service {name}", old.name);
        return Err(Error::new(ErrorCode::WrongState, message).hint(hint));
    }
    Ok(())
}

/// Checks the workloads that replace `old` as if each were a change of it, because `old` cannot be restored.
fn check_successors(daemon: &DaemonClient, old: &WorkloadInfo, workloads: &[Workload]) -> Result<()> {
    let services = services_of(old);
    // Another one would need ports or volumes that further workloads still have.
    for workload in
        workloads.iter().filter(|workload| workload.services.iter().all(|service| services.contains(&&*service.name)))
    {
        let spec = Spec { name: old.name.clone(), ..workload.spec.clone() };
        upload::apply(daemon, &old.spec, spec, packing(workload, true)).with_context(|| context(workload))?;
    }
    Ok(())
}

/// Removes the workloads of the project that stand in the way of `workloads`, and the orphans if `args` says so.
fn remove_obsolete(project: &Project, workloads: &[Workload], args: &UpArgs, global: &GlobalArgs) -> Result<()> {
    let mut obsolete = Vec::new();
    for info in members(project, global)? {
        let others = || workloads.iter().filter(|workload| workload.spec.name != info.name);
        let is_planned = project.workloads.iter().any(|workload| workload.spec.name == info.name);
        let services = services_of(&info);
        let has_moved =
            !is_planned && others().flat_map(|other| &other.services).any(|service| services.contains(&&*service.name));
        let has_no_replicas = |name: &&str| project.services_without_replicas.iter().any(|service| service == name);
        let is_unscaled = args.services.is_empty() && services.iter().all(has_no_replicas);
        let wanted = BTreeSet::from_iter(others().flat_map(|other| volume_names(&other.spec)));
        let lost_volume = volume_names(&info.spec).find(|name| wanted.contains(name));
        if compose_services::is_orphan(project, &info) && !args.remove_orphans {
            let hint = "add --remove-orphans, which keeps its volumes";
            if let Some(volume) = lost_volume {
                let message =
                    format!("cannot use the volume {volume}: {} has it, and belongs to no service", info.name);
                return Err(Error::new(ErrorCode::WrongState, message).hint(hint).into());
            }
            tracing::warn!("{} belongs to no service of the project; --remove-orphans removes it", info.name);
        } else if compose_services::is_orphan(project, &info) || has_moved || lost_volume.is_some() || is_unscaled {
            check_no_service_is_lost(project, &info, workloads)?;
            obsolete.push(info);
        } else if !args.no_recreate && workloads.iter().any(|workload| workload.spec.name == info.name) {
            check_no_service_is_lost(project, &info, workloads)?;
        }
    }
    for info in &obsolete {
        check_successors(&global.daemon()?, info, workloads)?;
    }
    obsolete.iter().rev().try_for_each(|info| remove_workload(info, None, false, global))
}

/// Creates the top-level volumes that `workloads` use, so that they have their labels.
fn create_volumes(daemon: &DaemonClient, project: &Project, workloads: &[Workload]) -> Result<(), Error> {
    let existing = daemon.volumes(false)?;
    for volume in &project.volumes {
        let name = &volume.settings.name;
        let mut uses = workloads.iter().flat_map(|workload| workload.spec.machine.volumes());
        let Some(used) = uses.find(|used| used.name.as_ref() == Some(name)) else { continue };
        if existing.iter().any(|volume| volume.name == *name) {
            continue;
        }
        if volume.is_external {
            let error = Error::new(ErrorCode::NotFound, format!("cannot find the external volume {name}"));
            return Err(error.hint(format!("create it with `pollux volume create {name}`")));
        }
        daemon.create_volume(&VolumeSettings { size: used.size, ..volume.settings.clone() })?;
    }
    Ok(())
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
            return Err(error.context(context(workload)));
        }
    }
    Ok(())
}

/// Changes the workload `old`. Returns whether that has restarted it.
fn update(daemon: &DaemonClient, old: &WorkloadInfo, workload: &Workload, global: &GlobalArgs) -> Result<bool> {
    let applied = upload::apply(daemon, &old.spec, workload.spec.clone(), packing(workload, false))?;
    let Some(job) = applied.job else { return Ok(false) };
    print_notes(workload);
    let keys = Vec::from_iter(applied.changes.iter().map(|change| change.key.trim_start_matches("machine.native.")));
    global.print_message(format_args!("{}: changing {}", old.name, sanitize(&keys.join(", "))))?;
    wait::for_job(daemon, job)?;
    Ok(applied.changes.iter().any(|change| change.needs_restart))
}

/// Returns the names of the workloads that it has started.
pub fn up(project: &Project, args: &UpArgs, global: &GlobalArgs) -> Result<Vec<String>> {
    let mut workloads = select(project, args);
    for workload in &mut workloads {
        prepare(workload, args).with_context(|| context(workload))?;
    }
    check_health_conditions(&workloads)?;
    daemon::ensure_running(global)?;
    let daemon = global.daemon()?;
    let volumes = daemon.volumes(false)?;
    let running = members(project, global)?;
    for workload in &mut workloads {
        inherit_anonymous_volumes(&project.name, workload, &running, &volumes);
        check_writable_paths(&workload.spec, &volumes).with_context(|| context(workload))?;
    }
    check_inherited_volumes(&workloads)?;
    check_names(project, &workloads, &daemon.list()?)?;
    create_volumes(&daemon, project, &workloads)?;
    remove_obsolete(project, &workloads, args, global)?;
    let existing = members(project, global)?;
    let old = |workload: &Workload| existing.iter().find(|info| info.name == workload.spec.name);
    for (workload, info) in workloads.iter().filter_map(|workload| Some((workload, old(workload)?))) {
        if !args.no_recreate {
            upload::apply(&daemon, &info.spec, workload.spec.clone(), packing(workload, true))?;
        }
    }
    // All names exist before any service starts.
    create_all(&daemon, &Vec::from_iter(workloads.iter().filter(|workload| old(workload).is_none())))?;
    let mut restarted = BTreeSet::new();
    for workload in &workloads {
        if !args.no_deps {
            compose_services::wait_for_dependencies(project, workload, global).with_context(|| context(workload))?;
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
        compose_services::start_workload(name, &[], global)?;
    }
    if args.wait {
        for workload in workloads.iter() {
            for service in workload.services.iter().filter(|service| has_health_check(&workload.spec, &service.name)) {
                compose_services::wait_for(&workload.spec.name, &service.name, Condition::Healthy, global)?;
            }
        }
    }
    Ok(workloads.into_iter().map(|workload| workload.spec.name).collect())
}
