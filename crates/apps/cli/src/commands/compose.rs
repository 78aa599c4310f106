//! `pollux compose`: runs the services of a Compose file as workloads of the cluster.
//!
//! The cluster knows no projects. A workload's labels say which project and service it belongs to.

use super::compose_logs::{ServiceLogOptions, print_logs, service_of};
use super::{daemon, workload};
use crate::container::{ContainerArgs, PullArgs};
use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use crate::output::{confirm, sanitize};
use crate::{upload, wait};
use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use pollux_api::spec::Machine;
use pollux_api::{DaemonClient, DesiredState, Error, ErrorCode, ExitReason, Health, Interval, State, WorkloadInfo};
use pollux_compose::{
    Condition, FILE_NAMES, PROJECT_LABEL, Project, Service, VOLUME_LABEL_PREFIX, Variables, read_text,
};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How often a dependency is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Args, Debug)]
pub struct ComposeArgs {
    /// The Compose file [default: compose.yaml or docker-compose.yaml, also with .yml]
    #[arg(short, long)]
    file: Option<PathBuf>,
    /// The project's name, which starts the names of its workloads [default: the name of the file's directory]
    #[arg(short, long, value_name = "NAME")]
    project_name: Option<String>,
    /// The file with the variables for interpolation [default: .env beside the Compose file]
    #[arg(long, value_name = "FILE")]
    env_file: Option<PathBuf>,
    #[command(subcommand)]
    command: ComposeCommand,
}

#[derive(Subcommand, Debug)]
enum ComposeCommand {
    /// Create or change the services, start them in the order of their dependencies, and show their output
    Up {
        /// Return once all services are protected; otherwise Ctrl-C stops them
        #[arg(short, long)]
        detach: bool,
        #[command(flatten)]
        pull: PullArgs,
        /// Only these services, and those that they depend on
        services: Vec<String>,
    },
    /// Stop the services, and remove those that have no volumes
    Down {
        /// Also remove the others, and delete their volumes
        #[arg(short, long)]
        volumes: bool,
        /// Delete them without a question
        #[arg(short, long, requires = "volumes")]
        yes: bool,
        /// How long each service may take to shut down [default: its stop-timeout]
        #[arg(short, long, value_name = "DURATION")]
        timeout: Option<Interval>,
    },
    /// List the project's workloads
    Ps,
    /// Show the output of the services
    Logs {
        #[command(flatten)]
        options: ServiceLogOptions,
        /// Only these services
        services: Vec<String>,
    },
    /// Check the file, and print the specification of each service
    Config,
}

impl ComposeArgs {
    fn find_file(&self) -> Result<PathBuf> {
        if let Some(file) = &self.file {
            return Ok(std::path::absolute(file)?);
        }
        let hint = "run the command in its directory, or name it with --file";
        let missing = Error::new(ErrorCode::NotFound, "cannot find a Compose file here").hint(hint);
        let file = FILE_NAMES.into_iter().map(Path::new).find(|file| file.exists()).ok_or(missing)?;
        // Docker would merge such a file.
        if let Some(other) =
            ["override.yaml", "override.yml"].map(|suffix| file.with_extension(suffix)).iter().find(|own| own.exists())
        {
            let hint = "merge the files with `docker compose config`, or name one with --file";
            return Err(invalid_argument(format!("cannot use {}: Pollux reads one file", other.display()), hint).into());
        }
        Ok(std::path::absolute(file)?)
    }

    fn load(&self) -> Result<Project> {
        let file = self.find_file()?;
        let read = |path: &Path| read_text(path).with_context(|| format!("cannot read {}", path.display()));
        let environment =
            std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        let mut variables = Variables(environment.collect());
        if let Some(path) =
            self.env_file.clone().or_else(|| Some(file.with_file_name(".env")).filter(|path| path.is_file()))
        {
            let invalid = |(line, cause)| {
                Error::new(ErrorCode::InvalidSpec, format!("cannot use {}:{line}: {cause}", path.display()))
            };
            let from_file = pollux_compose::parse_env_file(&read(&path)?, &variables).map_err(invalid)?;
            variables.0 = from_file.0.into_iter().chain(variables.0).collect();
        }
        let context =
            pollux_compose::Context { file: &file, name: self.project_name.as_deref(), variables: &variables };
        Ok(Project::parse(&read(&file)?, &context)?)
    }
}

pub fn run(args: &ComposeArgs, global: &GlobalArgs) -> Result<()> {
    let mut project = args.load()?;
    let warn = |project: &Project| {
        for note in project.notes.iter() {
            tracing::warn!("{}", sanitize(note));
        }
    };
    match &args.command {
        ComposeCommand::Config => {
            warn(&project);
            project.services.iter().try_for_each(|service| print_config(service, global))
        }
        ComposeCommand::Ps => workload::print_list(members(&project, global)?, global),
        ComposeCommand::Logs { options, services } => {
            require_services(&project, services)?;
            let is_selected =
                |info: &WorkloadInfo| services.is_empty() || services.iter().any(|name| name == service_of(info));
            print_logs(&Vec::from_iter(members(&project, global)?.into_iter().filter(is_selected)), options, global)
        }
        ComposeCommand::Down { volumes, yes, timeout } => down(&project, (*volumes, *yes), *timeout, global),
        ComposeCommand::Up { detach, pull, services } => {
            warn(&project);
            let defined: Vec<_> = project.services.iter().map(|service| service.spec.name.clone()).collect();
            select(&mut project, services)?;
            up(&mut project, *pull, global)?;
            let (orphans, mut running): (Vec<_>, Vec<_>) =
                members(&project, global)?.into_iter().partition(|info| !defined.contains(&info.name));
            for name in orphans.iter().map(|info| &info.name) {
                tracing::warn!("{name} belongs to no service of the file; `pollux rm --force {name}` removes it");
            }
            running.retain(|info| project.services.iter().any(|service| service.spec.name == info.name));
            if *detach { Ok(()) } else { attach(running, global) }
        }
    }
}

fn print_config(service: &Service, global: &GlobalArgs) -> Result<()> {
    let dependencies = service
        .depends_on
        .iter()
        .map(|(name, condition)| format!("# after {name}: {}\n", serde_json::json!(condition)));
    let copies = service.copies.iter().map(|(from, to)| format!("# copy {from:?} to {to:?}\n"));
    let comments: String = dependencies.chain(copies).collect();
    global.print(service, format_args!("# service {}\n{comments}{}", service.name, service.spec.to_toml()?))
}

/// The project's workloads in the order of the services, and then those that the file no longer has.
fn members(project: &Project, global: &GlobalArgs) -> Result<Vec<WorkloadInfo>> {
    let mut workloads = if global.client().is_in_cluster() { global.client().daemon().list()? } else { Vec::new() };
    workloads.retain(|info| info.spec.labels.get(PROJECT_LABEL) == Some(&project.name));
    workloads.sort_by_key(|info| {
        project.services.iter().position(|service| service.spec.name == info.name).unwrap_or(usize::MAX)
    });
    Ok(workloads)
}

fn require_services(project: &Project, names: &[String]) -> Result<(), Error> {
    match names.iter().find(|name| project.services.iter().all(|service| service.name != **name)) {
        Some(name) => {
            Err(Error::new(ErrorCode::NotFound, format!("cannot find the service {name:?} in the Compose file")))
        }
        None => Ok(()),
    }
}

/// Keeps the services in `names` and their dependencies, or all if there is no name.
fn select(project: &mut Project, names: &[String]) -> Result<(), Error> {
    require_services(project, names)?;
    let mut selected = names.to_vec();
    for service in project.services.iter().rev() {
        if selected.contains(&service.name) {
            selected.extend(service.depends_on.keys().cloned());
        }
    }
    project.services.retain(|service| names.is_empty() || selected.contains(&service.name));
    Ok(())
}

/// Pulls the image of a service and adds its settings, and packs the files to copy into `directory`.
fn prepare(service: &mut Service, pull: PullArgs, directory: &Path) -> Result<()> {
    let container = ContainerArgs::from(pull);
    let spec = &mut service.spec;
    let image = container.resolve(spec, true)?;
    if let Some(image) = image {
        container.add_volumes_and_ports(spec, &image, true, service.volume_size)?;
    }
    if let Machine::Native(native) = &mut spec.machine
        && !service.copies.is_empty()
    {
        // A volume hides the root file system below it, and takes its content only once.
        for (_, target) in &service.copies {
            if let Some(volume) = native.volumes.iter().find(|volume| target.starts_with(volume.mount_point())) {
                let message = format!("cannot copy to {target:?}: it is inside the volume {:?}", volume.mount_point());
                return Err(Error::new(ErrorCode::InvalidSpec, message)
                    .hint("choose a path outside the volume")
                    .into());
            }
        }
        let archive = pollux_image::rootfs::pack_replacements(&service.copies)?;
        std::fs::write(native.overlay.insert(directory.join(&spec.name)), archive)?;
    }
    Ok(spec.validate_managed().map_err(Error::from)?)
}

/// Fails if the data of a named volume would not be where the file says, because it cannot move.
fn check_named_volumes(service: &Service, members: &[WorkloadInfo]) -> Result<(), Error> {
    for info in members {
        for (label, target) in &info.spec.labels {
            let Some(name) = label.strip_prefix(VOLUME_LABEL_PREFIX) else { continue };
            let wanted = service.spec.labels.get(label);
            if wanted != (info.name == service.spec.name).then_some(target) {
                let message = format!("the data of the volume {name} is at {target} in {}, and cannot move", info.name);
                let hint =
                    format!("undo the change; `container_name: {}` keeps the data of a renamed service", info.name);
                return Err(Error::new(ErrorCode::InvalidSpec, message).hint(hint));
            }
        }
    }
    Ok(())
}

fn up(project: &mut Project, pull: PullArgs, global: &GlobalArgs) -> Result<()> {
    let overlays = pollux_vmm::machine::private_directory()?;
    let context = |name: &str| format!("cannot run the service {name}");
    for service in &mut project.services {
        prepare(service, pull, overlays.path()).with_context(|| context(&service.name))?;
    }
    let Project { name: project_name, services, .. } = &*project;
    let find = |name: &str| services.iter().find(|service| service.name == name);
    let mut awaited = services
        .iter()
        .flat_map(|service| &service.depends_on)
        .filter(|(_, condition)| **condition == Condition::Healthy);
    if let Some((name, _)) = awaited.find(|(name, _)| find(name).is_some_and(|own| own.spec.health_check().is_none())) {
        let error =
            Error::new(ErrorCode::InvalidSpec, format!("cannot wait until {name} is healthy: it has no health check"));
        return Err(error.hint("add `healthcheck` to it").into());
    }
    daemon::ensure_running(global)?;
    let daemon = global.daemon()?;
    let existing = daemon.list()?;
    let old = |service: &Service| existing.iter().find(|info| info.name == service.spec.name);
    for (service, info) in services.iter().filter_map(|service| Some((service, old(service)?))) {
        let message = format!("{}: the workload {} is not part of this project", context(&service.name), info.name);
        let error =
            Error::new(ErrorCode::AlreadyExists, message).hint("choose another --project-name or container_name");
        ensure!(info.spec.labels.get(PROJECT_LABEL) == Some(project_name), error);
        upload::apply(&daemon, &info.spec, service.spec.clone(), true)?;
    }
    let members = members(project, global)?;
    services
        .iter()
        .try_for_each(|service| check_named_volumes(service, &members).with_context(|| context(&service.name)))?;
    // All names exist before any service starts.
    create_all(&daemon, &Vec::from_iter(services.iter().filter(|service| old(service).is_none())))?;
    for service in services {
        for (dependency, condition) in
            service.depends_on.iter().filter_map(|(name, condition)| Some((find(name)?, *condition)))
        {
            wait_for(&daemon, &dependency.spec.name, condition).with_context(|| context(&service.name))?;
        }
        if let Some(info) = old(service)
            && let Some(job) = upload::apply(&daemon, &info.spec, service.spec.clone(), false)?.job
        {
            wait::for_job(&daemon, job)?;
        }
        let info = match wait::for_job(&daemon, daemon.start(&service.spec.name)?) {
            Ok(job) => job.workload,
            Err(error) => Some(daemon.workload(&service.spec.name).ok().filter(has_completed).ok_or(error)?),
        };
        if let Some(info) = info {
            wait::print(global, &info)?;
        }
    }
    Ok(())
}

/// Creates stopped workloads. After a failure, removes them again; they have no data yet.
fn create_all(daemon: &DaemonClient, services: &[&Service]) -> Result<()> {
    for (index, service) in services.iter().enumerate() {
        if let Err(error) = upload::create(daemon, &service.spec) {
            for created in &services[..index] {
                let _ = daemon.remove(&created.spec.name, true).and_then(|job| wait::for_job(daemon, job));
            }
            return Err(error);
        }
    }
    Ok(())
}

/// Whether the workload's program has exited by itself with status 0.
fn has_completed(info: &WorkloadInfo) -> bool {
    let exit = info.runs.last().and_then(|run| run.exit);
    info.diagnosis.state == State::Stopped
        && exit.is_some_and(|exit| exit.status == 0 && exit.reason == ExitReason::Guest)
}

/// Waits until a workload that has been started is in `condition`.
fn wait_for(daemon: &DaemonClient, name: &str, condition: Condition) -> Result<(), Error> {
    if condition == Condition::Started {
        return Ok(());
    }
    tracing::info!(
        "waiting until {name} {}",
        if condition == Condition::Healthy { "is healthy" } else { "has exited" }
    );
    loop {
        let info = daemon.workload(name)?;
        let is_unhealthy = matches!(info.health, Some(Health::Unhealthy(_)));
        match (condition, info.diagnosis.state) {
            (Condition::Healthy, _) if info.health == Some(Health::Healthy) => return Ok(()),
            (Condition::CompletedSuccessfully, _) if has_completed(&info) => return Ok(()),
            (_, state)
                if is_unhealthy
                    || matches!(state, State::Stopped | State::Restarting | State::CrashLoop | State::Down) =>
            {
                let error =
                    Error::new(ErrorCode::StateNotReached, format!("{name} is {state}: {}", info.diagnosis.cause));
                return Err(error.hint(format!("see `pollux logs {name}`")));
            }
            _ => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Stops the workloads, each before those that it depends on.
fn stop_all(workloads: &[WorkloadInfo], timeout: Option<Interval>, global: &GlobalArgs) -> Result<()> {
    let daemon = global.client().daemon();
    for info in workloads.iter().rev().filter(|info| info.desired != DesiredState::Deleted) {
        wait::for_job(&daemon, daemon.stop(&info.name, timeout)?)?;
    }
    Ok(())
}

fn down(
    project: &Project,
    (deletes_volumes, is_confirmed): (bool, bool),
    timeout: Option<Interval>,
    global: &GlobalArgs,
) -> Result<()> {
    let workloads = members(project, global)?;
    let daemon = global.client().daemon();
    if workloads.is_empty() {
        return global.print_message(format_args!("{}: the project has no workloads", project.name));
    }
    let has_volumes = |info: &WorkloadInfo| !info.spec.machine.disks().is_empty();
    if deletes_volumes && !is_confirmed && workloads.iter().any(has_volumes) {
        confirm(&format!("remove {}", project.name), "the last copy of its data is deleted")?;
    }
    stop_all(&workloads, timeout, global)?;
    for info @ WorkloadInfo { name, .. } in workloads.iter().rev() {
        if has_volumes(info) && !deletes_volumes {
            global.print_message(format_args!("{name}: stopped, and kept for its volumes"))?;
        } else {
            wait::for_job(&daemon, daemon.remove(name, true)?)?;
            global.print_message(format_args!("{name}: removed"))?;
        }
    }
    Ok(())
}

/// Prints the output of the workloads until all have stopped. A termination signal stops them.
fn attach(workloads: Vec<WorkloadInfo>, global: &GlobalArgs) -> Result<()> {
    let mut signals = pollux_io::signals::termination_signals()?;
    let own = (workloads.clone(), global.clone());
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        let mut received = signals.forever();
        received.next();
        tracing::info!("stopping the services; another signal ends this command");
        let stop = move || {
            stop_all(&own.0, None, &own.1).unwrap_or_else(|error| tracing::error!("{}", pollux_api::describe(&error)))
        };
        let _ = std::thread::Builder::new().name("stop".into()).spawn(stop);
        std::process::exit(128 + received.next().unwrap_or_default());
    })?;
    print_logs(&workloads, &ServiceLogOptions::following(), global)
}
