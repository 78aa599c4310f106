//! Finds, starts, stops and removes the services of a Compose project that the cluster has.
//!
//! The cluster knows no projects. A workload's labels say which project and services it belongs to.

use crate::global::GlobalArgs;
use crate::output::confirm;
use crate::{upload, wait};
use anyhow::{Result, ensure};
use pollux_api::allowlist::Allowlist;
use pollux_api::spec::Condition;
use pollux_api::{
    ContainerAction, ContainerState, ContainerStatus, DesiredState, Error, ErrorCode, ExitReason, Health, Interval,
    ReplicaRequest, State, WorkloadClient, WorkloadInfo,
};
use pollux_compose::{PROJECT_LABEL, Project, Workload, is_orphan, services_of, shared_volume_name};
use std::time::{Duration, Instant};

/// How often a dependency is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a container may take to start or to end, beyond its stop timeout.
const CONTAINER_TIMEOUT: Duration = Duration::from_secs(30);

/// The project's workloads in the order of their starts, and then those that the files no longer have.
pub fn members(project: &Project, global: &GlobalArgs) -> Result<Vec<WorkloadInfo>> {
    let mut workloads = if global.client().is_in_cluster() { global.client().daemon().list()? } else { Vec::new() };
    workloads.retain(|info| {
        info.spec.labels.get(PROJECT_LABEL) == Some(&project.name) && info.desired != DesiredState::Deleted
    });
    workloads.sort_by_key(|info| {
        project.workloads.iter().position(|workload| workload.spec.name == info.name).unwrap_or(usize::MAX)
    });
    Ok(workloads)
}

/// Gives a workload with several services the name of one that already runs one of them. Adding a service is then a
/// change of that workload, which is checked and reverted like any other.
pub fn keep_names(project: &mut Project, global: &GlobalArgs) -> Result<()> {
    let members = members(project, global)?;
    for index in 0..project.workloads.len() {
        let Workload { services, spec, .. } = &project.workloads[index];
        let has_default_name = spec.name == format!("{}-{}", project.name, services[0].name);
        if services.len() == 1 || !has_default_name || members.iter().any(|info| info.name == spec.name) {
            continue;
        }
        let runs_one =
            |info: &&WorkloadInfo| services.iter().any(|service| services_of(&info.spec).contains(&&*service.name));
        let is_free = |info: &&WorkloadInfo| project.workloads.iter().all(|other| other.spec.name != info.name);
        if let Some(info) = members.iter().filter(runs_one).find(is_free) {
            project.workloads[index].rename(&info.name);
        }
    }
    Ok(())
}

/// Some or all services of one workload.
pub struct Selection {
    pub info: WorkloadInfo,
    /// The containers of the selected services. Empty if all are selected.
    pub containers: Vec<String>,
}

/// One service, and the workload that runs it.
pub struct SelectedService<'a> {
    pub name: &'a str,
    pub workload: &'a WorkloadInfo,
}

impl Selection {
    pub fn services(&self) -> Vec<SelectedService<'_>> {
        let mut names = services_of(&self.info.spec);
        names.retain(|name| self.containers.is_empty() || self.containers.iter().any(|container| container == name));
        names.into_iter().map(|name| SelectedService { name, workload: &self.info }).collect()
    }
}

impl SelectedService<'_> {
    /// Its container, if the workload has several.
    pub fn container(&self) -> Option<String> {
        (!self.workload.spec.containers().is_empty()).then(|| self.name.into())
    }
}

/// Returns the workloads that run the services in `names`, or all of the project if there is no name.
pub fn select(project: &Project, names: &[String], global: &GlobalArgs) -> Result<Vec<Selection>> {
    let members = members(project, global)?;
    if let Some(name) =
        names.iter().find(|name| members.iter().all(|info| !services_of(&info.spec).contains(&name.as_str())))
    {
        let error = Error::new(ErrorCode::NotFound, format!("cannot find the service {name:?} of {}", project.name));
        return Err(error.hint("`pollux compose ps --all` lists the services; `up` creates them").into());
    }
    let mut selections = Vec::new();
    for info in members {
        let services = services_of(&info.spec);
        let mut containers = Vec::from_iter(names.iter().filter(|name| services.contains(&name.as_str())).cloned());
        if !names.is_empty() && containers.is_empty() {
            continue;
        }
        if services.iter().all(|service| containers.iter().any(|container| container == service)) {
            containers.clear();
        }
        selections.push(Selection { info, containers });
    }
    Ok(selections)
}

/// Whether the workload's program has exited by itself with status 0.
fn has_completed(info: &WorkloadInfo) -> bool {
    let exit = info.runs.last().and_then(|run| run.exit);
    info.diagnosis.state == State::Stopped
        && exit.is_some_and(|exit| exit.status == 0 && exit.reason == ExitReason::Guest)
}

/// Returns the state of a container, or `None` while the workload has no primary that knows it.
fn container_status(workload: &WorkloadClient, name: &str) -> Option<ContainerStatus> {
    workload.status().ok()?.containers.into_iter().find(|container| container.name == name)
}

/// Returns whether `service` is in `condition`. Fails with the reason if it will not get there.
fn check_condition(
    workload: &WorkloadClient,
    info: &WorkloadInfo,
    service: &str,
    condition: Condition,
) -> Result<bool, String> {
    if condition == Condition::CompletedSuccessfully && has_completed(info) {
        return Ok(true);
    }
    let state = info.diagnosis.state;
    if matches!(state, State::Stopped | State::Restarting | State::CrashLoop | State::Down) {
        return Err(format!("{} is {state}: {}", info.name, info.diagnosis.cause));
    }
    if info.spec.containers().is_empty() {
        return match &info.health {
            Some(Health::Unhealthy(cause)) => Err(format!("{} is unhealthy: {cause}", info.name)),
            health => Ok(condition == Condition::Healthy && *health == Some(Health::Healthy)),
        };
    }
    let Some(container) = container_status(workload, service) else { return Ok(false) };
    let has_ended = matches!(container.state, ContainerState::Exited | ContainerState::Stopped);
    let is_met = match condition {
        Condition::Healthy => !has_ended && container.is_healthy == Some(true),
        _ => container.state == ContainerState::Exited && container.exit_status == Some(0),
    };
    if !is_met && (has_ended || container.is_healthy == Some(false) || container.failures > 1) {
        return Err(format!("{service} is {container}"));
    }
    Ok(is_met)
}

/// Waits until `service`, which the workload `name` runs and which has been started, is in `condition`.
pub fn wait_for(name: &str, service: &str, condition: Condition, global: &GlobalArgs) -> Result<(), Error> {
    if condition == Condition::Started {
        return Ok(());
    }
    let workload = global.workload(name)?;
    let to_error =
        |message| Error::new(ErrorCode::StateNotReached, message).hint(format!("see `pollux compose logs {service}`"));
    let mut has_logged = false;
    while !check_condition(&workload, &workload.info()?, service, condition).map_err(to_error)? {
        if !has_logged {
            let goal = if condition == Condition::Healthy { "is healthy" } else { "has exited" };
            tracing::info!("waiting until {service} {goal}");
            has_logged = true;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Starts, stops or restarts one container of a running workload, and waits for the result.
fn control_container(
    info: &WorkloadInfo,
    name: &str,
    action: ContainerAction,
    timeout: Option<Interval>,
    global: &GlobalArgs,
) -> Result<()> {
    let workload = global.workload(&info.name)?;
    let before = container_status(&workload, name).unwrap_or_default();
    if let Some(timeout) = timeout.filter(|timeout| *timeout != info.spec.stop_timeout) {
        tracing::warn!("{name} shares a workload, and so gets {} to stop, and not {timeout}", info.spec.stop_timeout);
    }
    workload.call(ReplicaRequest::Container { name: name.into(), action })?;
    let started = Instant::now();
    let is_done = |now: ContainerStatus| match action {
        ContainerAction::Stop => !matches!(now.state, ContainerState::Starting | ContainerState::Running),
        ContainerAction::Start => now.state == ContainerState::Running || now.starts > before.starts,
        ContainerAction::Restart => now.starts > before.starts,
    };
    while !container_status(&workload, name).is_some_and(is_done) {
        let error = Error::new(ErrorCode::StateNotReached, format!("timed out waiting for the service {name}"));
        ensure!(
            started.elapsed() < info.spec.stop_timeout.0 + CONTAINER_TIMEOUT,
            error.hint("see `pollux compose ps --all`")
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    global
        .print_message(format_args!("{name}: {}", if action == ContainerAction::Stop { "stopped" } else { "started" }))
}

/// Waits until the services that `workload` depends on are in their conditions.
pub fn wait_for_dependencies(project: &Project, workload: &Workload, global: &GlobalArgs) -> Result<(), Error> {
    for (service, dependency) in &workload.depends_on {
        for other in project.workloads_of(service) {
            match wait_for(&other.spec.name, service, dependency.condition, global) {
                Err(error) if !dependency.is_required => tracing::warn!("{}", error.message),
                result => result?,
            }
        }
    }
    Ok(())
}

/// Starts a workload, and those of its `containers` that have ended, and prints its state. No container stands for all.
pub fn start_workload(name: &str, containers: &[String], global: &GlobalArgs) -> Result<()> {
    let workload = global.workload(name)?;
    let old = workload.info()?;
    if !old.spec.containers().is_empty() {
        for container in workload.status().map(|status| status.containers).unwrap_or_default() {
            let is_selected = containers.is_empty() || containers.contains(&container.name);
            if is_selected && matches!(container.state, ContainerState::Exited | ContainerState::Stopped) {
                control_container(&old, &container.name, ContainerAction::Start, None, global)?;
            }
        }
    }
    let daemon = global.daemon()?;
    let info = match wait::for_job(&daemon, daemon.start(name)?) {
        Ok(job) => job.workload,
        Err(error) => Some(daemon.workload(name).ok().filter(has_completed).ok_or(error)?),
    };
    info.map_or(Ok(()), |info| wait::print(global, &info))
}

/// `pollux compose start`.
pub fn start(project: &Project, names: &[String], global: &GlobalArgs) -> Result<()> {
    for Selection { info, containers } in select(project, names, global)? {
        if let Some(workload) =
            project.workloads.iter().find(|workload| workload.spec.name == info.name && names.is_empty())
        {
            wait_for_dependencies(project, workload, global)?;
        }
        if info.desired != DesiredState::Running {
            upload::refresh_host_files(&global.daemon()?, &info.name)?;
            if !containers.is_empty() {
                tracing::warn!("{} starts with all its services: {}", info.name, services_of(&info.spec).join(", "));
            }
        }
        start_workload(&info.name, &containers, global)?;
    }
    Ok(())
}

/// `pollux compose stop`. Each service stops before those that it depends on.
pub fn stop(project: &Project, names: &[String], timeout: Option<Interval>, global: &GlobalArgs) -> Result<()> {
    for Selection { info, containers } in select(project, names, global)?.iter().rev() {
        if !containers.is_empty() && info.primary.is_some() {
            for name in containers {
                control_container(info, name, ContainerAction::Stop, timeout, global)?;
            }
            continue;
        }
        let daemon = global.daemon()?;
        wait::for_job(&daemon, daemon.stop(&info.name, timeout)?)?;
        global.print_message(format_args!("{}: stopped", info.name))?;
    }
    Ok(())
}

/// `pollux compose restart`.
pub fn restart(project: &Project, names: &[String], timeout: Option<Interval>, global: &GlobalArgs) -> Result<()> {
    for Selection { info, containers } in select(project, names, global)? {
        let daemon = global.daemon()?;
        let has_restarted = upload::refresh_host_files(&daemon, &info.name)?;
        if !has_restarted && !containers.is_empty() && info.primary.is_some() {
            for name in &containers {
                control_container(&info, name, ContainerAction::Restart, timeout, global)?;
            }
            continue;
        }
        if !has_restarted && info.desired == DesiredState::Running {
            wait::for_job(&daemon, daemon.restart(&info.name, timeout)?)?;
        }
        start_workload(&info.name, &[], global)?;
    }
    Ok(())
}

/// Stops and removes a workload. `deletes_anonymous` also deletes its anonymous volumes.
pub fn remove_workload(
    info: &WorkloadInfo,
    timeout: Option<Interval>,
    deletes_anonymous: bool,
    global: &GlobalArgs,
) -> Result<()> {
    let daemon = global.daemon()?;
    wait::for_job(&daemon, daemon.stop(&info.name, timeout)?)?;
    wait::for_job(&daemon, daemon.remove(&info.name, deletes_anonymous)?)?;
    upload::save_allowlist(&daemon, &info.name, &Allowlist::new());
    global.print_message(format_args!("{}: removed", info.name))
}

#[derive(clap::Args, Debug)]
pub struct DownArgs {
    /// Also delete the project's named and anonymous volumes; those for directories of a host stay
    #[arg(short, long)]
    pub volumes: bool,
    /// Delete them without a question
    #[arg(short, long, requires = "volumes")]
    yes: bool,
    /// How long each service may take to shut down [default: its stop_grace_period]
    #[arg(short, long, value_name = "DURATION|SECONDS", value_parser = crate::time_args::parse_timeout)]
    timeout: Option<Interval>,
    /// Also remove the project's workloads whose services the files no longer have
    #[arg(long)]
    remove_orphans: bool,
    /// Only these services
    pub services: Vec<String>,
}

/// Whether `name` is an anonymous volume of one of the workload's services, which `volumes_from` has shared.
fn has_shared_volume(project: &Project, info: &WorkloadInfo, name: &str) -> bool {
    for mount in info.spec.machine.volumes().iter().flat_map(|volume| volume.all_mounts()) {
        if services_of(&info.spec)
            .iter()
            .any(|service| shared_volume_name(&project.name, service, &mount.target) == name)
        {
            return true;
        }
    }
    false
}

/// `pollux compose down`.
pub fn down(project: &Project, args: &DownArgs, global: &GlobalArgs) -> Result<()> {
    let mut workloads = Vec::new();
    for Selection { info, containers } in select(project, &args.services, global)? {
        if !containers.is_empty() {
            let message = format!(
                "cannot remove only {}: {} runs {}",
                containers.join(" and "),
                info.name,
                services_of(&info.spec).join(" and ")
            );
            return Err(Error::new(ErrorCode::InvalidArgument, message)
                .hint("name all of them, or use `compose stop`")
                .into());
        }
        if is_orphan(project, &info.spec) && !args.remove_orphans && args.services.is_empty() {
            tracing::warn!("{} belongs to no service of the project; --remove-orphans removes it", info.name);
        } else {
            workloads.push(info);
        }
    }
    let has_cluster = global.client().is_in_cluster();
    let mut volumes = if args.volumes && has_cluster { global.daemon()?.volumes(false)? } else { Vec::new() };
    for volume in &volumes {
        let is_removed = workloads.iter().any(|info| volume.workload.as_ref() == Some(&info.name));
        if is_removed || (volume.workload.is_none() && volume.name.starts_with(&format!("{}_", project.name))) {
            crate::commands::volume::objects::report_kept(volume);
        }
    }
    volumes.retain(|volume| {
        let is_removed = |user: &String| workloads.iter().any(|info| info.name == *user);
        // Another directory may have a project with the same name. Without files, only the label is known.
        let is_declared = project.defined_services().is_empty()
            || project.volumes.iter().any(|planned| !planned.is_external && planned.settings.name == volume.name);
        let is_own = volume.labels.get(PROJECT_LABEL) == Some(&project.name) && is_declared;
        let is_shared = workloads.iter().any(|info| has_shared_volume(project, info, &volume.name));
        match &volume.workload {
            Some(user) => is_removed(user) && (is_own || volume.is_anonymous || is_shared),
            None => is_own && args.services.is_empty(),
        }
    });
    if workloads.is_empty() && volumes.is_empty() {
        global.warn_if_in_no_cluster();
        return global.print_message(format_args!("{}: the project has no workloads", project.name));
    }
    if !volumes.is_empty() && !args.yes {
        let names = Vec::from_iter(volumes.iter().map(|volume| &*volume.name)).join(", ");
        confirm(&format!("remove {}", project.name), &format!("the files in {names} would be deleted"))?;
    }
    for info in workloads.iter().rev() {
        remove_workload(info, args.timeout, args.volumes, global)?;
    }
    for volume in volumes.iter().filter(|volume| !volume.is_anonymous) {
        global.daemon()?.remove_volume(&volume.name, false)?;
        global.print_message(format_args!("removed the volume {}", volume.name))?;
    }
    if args.volumes {
        let names = workloads.iter().map(|info| &info.name).chain(volumes.iter().map(|volume| &volume.name));
        crate::commands::volume::objects::report_set_aside(&global.daemon()?, names.map(String::as_str));
    }
    Ok(())
}
