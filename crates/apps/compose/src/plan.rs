//! Computes what `compose up` does, from the project and from what the cluster has.
//!
//! Invariant: whatever the specifications alone show to be impossible is refused here. The [`Trial`]s cover what only a
//! daemon can check, and none of them needs any part of the plan to be carried out.

use crate::project::{PROJECT_LABEL, Project, SERVICE_LABEL, Workload, shared_volume_name};
use pollux_api::spec::{Condition, Machine, VolumeMount};
use pollux_api::{ByteSize, Error, ErrorCode, Spec, VolumeInfo, VolumeSettings};
use std::collections::{BTreeMap, BTreeSet};

/// The size of the volume that replaces another workload's volume in a trial. It is never created.
const PLACEHOLDER_SIZE: ByteSize = ByteSize(1 << 20);

/// What the cluster has, of all projects.
#[derive(Clone, Debug, Default)]
pub struct Existing {
    /// Without those that are being removed.
    pub workloads: Vec<Spec>,
    pub volumes: Vec<VolumeInfo>,
}

/// The options of `up` that affect the plan.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlanOptions {
    /// The command names services, and leaves the others alone.
    pub is_partial: bool,
    /// `--no-recreate`.
    pub keeps_existing: bool,
    pub removes_orphans: bool,
}

/// A change that the daemon must accept as a dry run.
#[derive(Clone, Debug)]
pub struct Trial {
    pub old: Spec,
    /// It has the name of `old`, and nothing that another workload gives up only by its removal.
    pub new: Workload,
}

/// The steps of `up`, in the order of the fields.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// The workloads that belong to no service, and stay with a warning.
    pub kept_orphans: Vec<String>,
    pub trials: Vec<Trial>,
    /// The top-level volumes to create, so that they have their labels.
    pub new_volumes: Vec<VolumeSettings>,
    /// The workloads to remove. They cannot be restored.
    pub removals: Vec<Spec>,
    /// The workloads to create or to change, in the order of their starts.
    pub workloads: Vec<Workload>,
}

impl Plan {
    /// Plans to run `workloads`, which are those of `project` or some of them, with the settings of their images.
    ///
    /// Fails if one needs a name, a port or a volume that it cannot get, or a health check that a dependency lacks, or if
    /// a service of the files would be lost.
    pub fn new(
        project: &Project,
        mut workloads: Vec<Workload>,
        existing: &Existing,
        options: PlanOptions,
    ) -> Result<Self, Error> {
        let mut members = existing.workloads.clone();
        members.retain(|old| old.labels.get(PROJECT_LABEL) == Some(&project.name));
        members.sort_by_key(|old| {
            project.workloads.iter().position(|workload| workload.spec.name == old.name).unwrap_or(usize::MAX)
        });
        for workload in &mut workloads {
            inherit_anonymous_volumes(&project.name, workload, &members, &existing.volumes);
        }
        check_health_conditions(&workloads)?;
        check_inherited_volumes(&workloads)?;
        check_names(project, &workloads, &existing.workloads)?;
        let mut plan = Self { workloads, ..Self::default() };
        plan.add_volumes(project, &existing.volumes)?;
        for old in members.iter().rev() {
            plan.add_removal(project, old, options)?;
        }
        let remaining = Vec::from_iter(existing.workloads.iter().filter(|old| !plan.removals.contains(old)));
        for workload in &plan.workloads {
            let kept = remaining.iter().copied().find(|old| old.name == workload.spec.name);
            if kept.is_some() && options.keeps_existing {
                continue;
            }
            check_conflicts(workload, &remaining)?;
            // A new workload is checked as a change of one that it replaces.
            let predecessor = plan.removals.iter().find(|old| replaces(&workload.spec, old));
            if let Some(old) = kept.or(predecessor) {
                plan.trials.push(Trial::new(old, workload, &plan.removals));
            }
        }
        Ok(plan)
    }

    fn add_volumes(&mut self, project: &Project, existing: &[VolumeInfo]) -> Result<(), Error> {
        for volume in &project.volumes {
            let name = &volume.settings.name;
            let mut uses = self.workloads.iter().flat_map(|workload| workload.spec.machine.volumes());
            let Some(used) = uses.find(|used| used.name.as_ref() == Some(name)) else { continue };
            if existing.iter().any(|volume| volume.name == *name) {
                continue;
            }
            if volume.is_external {
                let error = Error::new(ErrorCode::NotFound, format!("cannot find the external volume {name}"));
                return Err(error.hint(format!("create it with `pollux volume create {name}`")));
            }
            self.new_volumes.push(VolumeSettings { size: used.size, ..volume.settings.clone() });
        }
        Ok(())
    }

    /// Removes `old` if another workload takes its services or volumes, or if it is no longer wanted.
    fn add_removal(&mut self, project: &Project, old: &Spec, options: PlanOptions) -> Result<(), Error> {
        let others = || self.workloads.iter().filter(|workload| workload.spec.name != old.name);
        let is_planned = project.workloads.iter().any(|workload| workload.spec.name == old.name);
        let services = services_of(old);
        let has_moved =
            !is_planned && others().flat_map(|other| &other.services).any(|service| services.contains(&&*service.name));
        let has_no_replicas = |name: &&str| project.services_without_replicas.iter().any(|service| service == name);
        let is_unscaled = !options.is_partial && services.iter().all(has_no_replicas);
        let lost_volume = others().find_map(|other| common_volume(old, &other.spec));
        if is_orphan(project, old) && !options.removes_orphans {
            if let Some(volume) = lost_volume {
                let message = format!("cannot use the volume {volume}: {} has it, and belongs to no service", old.name);
                let hint = "add --remove-orphans, which keeps its volumes";
                return Err(Error::new(ErrorCode::WrongState, message).hint(hint));
            }
            self.kept_orphans.push(old.name.clone());
        } else if is_orphan(project, old) || has_moved || lost_volume.is_some() || is_unscaled {
            check_no_service_is_lost(project, old, &self.workloads)?;
            self.removals.push(old.clone());
        } else if !options.keeps_existing && self.workloads.iter().any(|workload| workload.spec.name == old.name) {
            check_no_service_is_lost(project, old, &self.workloads)?;
        }
        Ok(())
    }
}

impl Trial {
    fn new(old: &Spec, workload: &Workload, removals: &[Spec]) -> Self {
        let mut new = workload.clone();
        let spec = &mut new.spec;
        spec.name.clone_from(&old.name);
        for other in removals.iter().filter(|other| other.name != old.name) {
            spec.ports.retain(|port| !other.ports.iter().any(|held| held.conflicts_with(port)));
            if spec.nets == other.nets {
                spec.nets.clone_from(&old.nets);
            }
            let Machine::Native(native) = &mut spec.machine else { continue };
            for (slot, volume) in native.volumes.iter_mut().enumerate() {
                if volume_names(other).any(|held| volume.name.as_ref() == Some(held)) {
                    volume.name = Some(format!("compose-placeholder-{slot}"));
                    volume.size = Some(PLACEHOLDER_SIZE);
                    volume.host = None;
                }
            }
        }
        Self { old: old.clone(), new }
    }
}

/// Returns the services that a workload runs.
#[must_use]
pub fn services_of(spec: &Spec) -> Vec<&str> {
    spec.labels.get(SERVICE_LABEL).map(|names| names.split(',').collect()).unwrap_or_default()
}

/// Whether the files have none of the workload's services. If the files could not be read, no workload is an orphan.
#[must_use]
pub fn is_orphan(project: &Project, spec: &Spec) -> bool {
    let defined = project.defined_services();
    !defined.is_empty() && !services_of(spec).iter().any(|name| defined.contains(name))
}

/// Returns the names of a workload's volumes.
pub fn volume_names(spec: &Spec) -> impl Iterator<Item = &String> {
    spec.machine.volumes().iter().filter_map(|volume| volume.name.as_ref())
}

fn common_volume<'a>(spec: &'a Spec, other: &Spec) -> Option<&'a String> {
    let held = BTreeSet::from_iter(volume_names(other));
    volume_names(spec).find(|name| held.contains(name))
}

fn common_port(spec: &Spec, other: &Spec) -> Option<u16> {
    let port = spec.ports.iter().find(|port| other.ports.iter().any(|held| held.conflicts_with(port)))?;
    Some(port.host.port())
}

fn replaces(new: &Spec, old: &Spec) -> bool {
    new.name == old.name
        || services_of(new).iter().any(|service| services_of(old).contains(service))
        || common_volume(new, old).is_some()
        || common_port(new, old).is_some()
}

/// Fails if one of the `remaining` workloads has a volume or a port that `workload` needs.
fn check_conflicts(workload: &Workload, remaining: &[&Spec]) -> Result<(), Error> {
    for other in remaining.iter().filter(|other| other.name != workload.spec.name) {
        let name = &other.name;
        if let Some(volume) = common_volume(&workload.spec, other) {
            let message = format!("{}: {name} uses the volume {volume}", workload.error_context());
            return Err(
                Error::new(ErrorCode::WrongState, message).hint(format!("choose another volume, or remove {name}"))
            );
        }
        if let Some(port) = common_port(&workload.spec, other) {
            let message = format!("{}: {name} publishes the port {port}", workload.error_context());
            return Err(Error::new(ErrorCode::AlreadyExists, message)
                .hint(format!("choose another port, or change {name} first")));
        }
    }
    Ok(())
}

/// Returns whether `service`, which the workload of `spec` runs, has a health check.
#[must_use]
pub fn has_health_check(spec: &Spec, service: &str) -> bool {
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
    existing: &[Spec],
    volumes: &'a [VolumeInfo],
    service: &str,
    target: &str,
) -> Option<&'a VolumeInfo> {
    let old = existing.iter().find(|old| services_of(old).contains(&service))?;
    let is_same = |mount: &VolumeMount| {
        mount.target == target && mount.container.as_ref().is_none_or(|container| container == service)
    };
    let used = old.machine.volumes().iter().find(|volume| volume.all_mounts().iter().any(is_same))?;
    let volume = volumes.iter().find(|volume| used.name.as_ref() == Some(&volume.name))?;
    (volume.is_anonymous || volume.name == shared_volume_name(project, service, target)).then_some(volume)
}

/// Makes each service of `workload` keep its anonymous volumes, even if it has run in another workload.
fn inherit_anonymous_volumes(project: &str, workload: &mut Workload, existing: &[Spec], volumes: &[VolumeInfo]) {
    // Each replica of a service has its own volumes.
    let (mut candidates, others): (Vec<_>, Vec<_>) =
        existing.iter().cloned().partition(|old| old.name == workload.spec.name);
    let is_replicated = |old: &Spec| existing.iter().filter(|other| services_of(other) == services_of(old)).count() > 1;
    candidates.extend(others.into_iter().filter(|old| !workload.is_replica && !is_replicated(old)));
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
fn check_names(project: &Project, workloads: &[Workload], existing: &[Spec]) -> Result<(), Error> {
    for old in existing {
        if old.labels.get(PROJECT_LABEL) != Some(&project.name)
            && let Some(workload) = workloads.iter().find(|workload| workload.spec.name == old.name)
        {
            let message =
                format!("{}: the workload {} is not part of this project", workload.error_context(), old.name);
            let hint = "choose another --project-name or container_name";
            return Err(Error::new(ErrorCode::AlreadyExists, message).hint(hint));
        }
    }
    Ok(())
}

/// Fails if `old`, which is about to be changed or removed, has a service that the files keep and `workloads` lack.
fn check_no_service_is_lost(project: &Project, old: &Spec, workloads: &[Workload]) -> Result<(), Error> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::project::Service;
    use pollux_api::spec::{Native, Volume};

    fn workload(name: &str, volume: &str) -> Workload {
        let volumes = vec![Volume { name: Some(volume.into()), ..Volume::default() }];
        let machine = Machine::Native(Native { volumes, ..Native::default() });
        let labels = [(PROJECT_LABEL.into(), "shop".into()), (SERVICE_LABEL.into(), name.into())].into();
        Workload {
            services: vec![Service { name: name.into(), ..Service::default() }],
            depends_on: BTreeMap::new(),
            generated_files: BTreeMap::new(),
            is_replica: false,
            notes: Vec::new(),
            spec: Spec { name: name.into(), machine, labels, ..Spec::default() },
        }
    }

    /// The cluster has the services `db` and `web`, and a workload of no project.
    fn plan(workloads: Vec<Workload>) -> Result<Plan, Error> {
        let foreign = Spec { labels: BTreeMap::new(), ..workload("foreign", "private").spec };
        let specs = vec![workload("db", "data").spec, workload("web", "pages").spec, foreign];
        let project = Project { name: "shop".into(), workloads: workloads.clone(), ..Project::default() };
        let options = PlanOptions { removes_orphans: true, ..PlanOptions::default() };
        Plan::new(&project, workloads, &Existing { workloads: specs, volumes: Vec::new() }, options)
    }

    #[test]
    fn renamed_service_and_all_others_are_tried_before_the_removal() {
        let plan = plan(vec![workload("database", "data"), workload("web", "pages")]).expect("the plan is valid");
        assert!(plan.removals.iter().map(|old| &old.name).eq(["db"]));
        assert!(plan.trials.iter().map(|trial| &trial.new.spec.name).eq(["db", "web"]));
    }

    #[test]
    fn trial_needs_no_volume_of_a_workload_that_is_yet_to_be_removed() {
        let plan = plan(vec![workload("web", "data")]).expect("the plan is valid");
        assert!(volume_names(&plan.workloads[0].spec).eq(["data"]));
        assert!(volume_names(&plan.trials[0].new.spec).ne(["data"]));
    }

    #[test]
    fn new_service_with_a_foreign_volume_refuses_the_whole_plan() {
        let error = plan(vec![workload("database", "data"), workload("new", "private")]).expect_err("it is in use");
        assert_eq!(error.code, ErrorCode::WrongState);
    }
}
