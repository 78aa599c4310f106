//! Copies the volumes that Docker or Podman has for a project into the cluster.
//!
//! Invariants:
//! - A service starts with an empty volume in place of an engine's only after `--no-copy-volumes`, or after a warning
//!   that the engine cannot be asked.
//! - A volume gets all files at once, so one whose copy was interrupted is still empty.
//! - No copy replaces data.

use crate::engine::{ENGINE_VARIABLE, Engine, EngineContainer};
use crate::global::GlobalArgs;
use anyhow::{Context, Result};
use pollux_api::spec::{Machine, Volume};
use pollux_api::{Error, ErrorCode, VolumeInfo, VolumeSettings};
use pollux_compose::{Existing, PROJECT_LABEL, Project, Workload, services_of, shared_volume_name};
use std::path::Path;

/// The labels that Docker Compose and podman-compose give a container.
const ENGINE_PROJECT_LABEL: &str = "com.docker.compose.project";
const ENGINE_SERVICE_LABEL: &str = "com.docker.compose.service";
const ENGINE_NUMBER_LABEL: &str = "com.docker.compose.container-number";
const ENGINE_ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";

/// What `up` does about the volumes that an engine has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyPolicy {
    /// Fails instead of starting with an empty volume.
    Refuse,
    Copy,
    /// Asks no engine.
    Ignore,
}

/// How an engine knows a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Origin {
    /// By the name that it has in the cluster.
    Named,
    /// As a mount of the service's container.
    Anonymous { service: String, target: String },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ClusterState {
    Missing,
    /// It exists, and has never had files.
    Empty,
    Used,
}

/// A volume of the project that an engine may have.
#[derive(Clone, Debug)]
struct Candidate {
    settings: VolumeSettings,
    origin: Origin,
    state: ClusterState,
}

/// A volume of the project that an engine has.
#[derive(Clone, Debug)]
pub struct EngineCopy {
    candidate: Candidate,
    engine: Engine,
    /// Its name in the engine.
    source: String,
}

fn cluster_state(name: &str, volumes: &[VolumeInfo]) -> ClusterState {
    let Some(volume) = volumes.iter().find(|volume| volume.name == name) else { return ClusterState::Missing };
    let has_image = !volume.hosts.is_empty() || volume.usage.is_none_or(|usage| usage.on_disk > 0);
    if volume.workload.is_some() || has_image { ClusterState::Used } else { ClusterState::Empty }
}

/// Returns the origin of `volume` if it is anonymous, or is an anonymous one that `volumes_from` shares.
fn anonymous_origin(project: &str, first_service: &str, volume: &Volume) -> Option<Origin> {
    if volume.host.is_some() {
        return None;
    }
    for mount in volume.all_mounts() {
        let service = mount.container.unwrap_or_else(|| first_service.into());
        if volume.name.as_ref().is_none_or(|name| *name == shared_volume_name(project, &service, &mount.target)) {
            return Some(Origin::Anonymous { service, target: mount.target });
        }
    }
    None
}

/// Returns the named volumes of `workloads`, and the anonymous ones of the services that the cluster lacks.
fn candidates(project: &Project, workloads: &[Workload], existing: &Existing) -> Vec<Candidate> {
    let members = existing.workloads.iter().filter(|old| old.labels.get(PROJECT_LABEL) == Some(&project.name));
    let existing_services = Vec::from_iter(members.flat_map(services_of));
    let mut candidates = Vec::new();
    for workload in workloads.iter().filter(|workload| !workload.is_replica) {
        for volume in workload.spec.machine.volumes() {
            let declared = project.volumes.iter().find(|other| volume.name.as_ref() == Some(&other.settings.name));
            let mut settings = VolumeSettings { size: volume.size, ..VolumeSettings::default() };
            let origin = match declared {
                Some(declared) => {
                    settings.name.clone_from(&declared.settings.name);
                    if !declared.is_external {
                        settings.labels.clone_from(&declared.settings.labels);
                    }
                    Origin::Named
                }
                None => {
                    let Some(origin) = anonymous_origin(&project.name, &workload.services[0].name, volume) else {
                        continue;
                    };
                    origin
                }
            };
            if let Origin::Anonymous { service, target } = &origin {
                if existing_services.contains(&service.as_str()) {
                    continue;
                }
                settings.name = shared_volume_name(&project.name, service, target);
            }
            let state = cluster_state(&settings.name, &existing.volumes);
            candidates.push(Candidate { settings, origin, state });
        }
    }
    candidates
}

/// Returns the volume that the first replica of `service` has at `target`. `containers` are those of the project.
fn mounted_volume<'a>(containers: &'a [EngineContainer], service: &str, target: &str) -> Option<&'a str> {
    let container = containers.iter().find(|container| {
        let is_first = container.label(ENGINE_NUMBER_LABEL).is_none_or(|number| number == "1");
        let is_one_off = container.label(ENGINE_ONE_OFF_LABEL) == Some("True");
        container.label(ENGINE_SERVICE_LABEL) == Some(service) && is_first && !is_one_off
    })?;
    container.volume_at(Path::new(target))
}

fn names<'a>(candidates: impl IntoIterator<Item = &'a Candidate>) -> String {
    let describe = |candidate: &Candidate| match &candidate.origin {
        Origin::Named => candidate.settings.name.clone(),
        Origin::Anonymous { service, target } => format!("{service}:{}", crate::output::sanitize(target)),
    };
    Vec::from_iter(candidates.into_iter().map(describe)).join(", ")
}

/// Returns those of `candidates` that an engine has, once for each such engine.
fn search_engines(project: &str, candidates: &[Candidate]) -> Result<Vec<EngineCopy>, Error> {
    let mut found = Vec::new();
    let mut failures = Vec::new();
    for engine in Engine::find_all()? {
        let unknown = |error: Error| {
            let hint = format!("make {engine} respond, or add --no-copy-volumes to start with empty volumes");
            error.context(format!("cannot ask {engine} for the volumes {}", names(candidates))).hint(hint)
        };
        let volumes = match engine.volume_names() {
            Ok(volumes) => volumes,
            // An engine that hangs is in use. A client may well be installed without one.
            Err(error) if error.code == ErrorCode::Unreachable => return Err(unknown(error)),
            Err(error) => {
                failures.push(unknown(error));
                continue;
            }
        };
        let containers = engine.containers(&format!("label={ENGINE_PROJECT_LABEL}={project}")).map_err(unknown)?;
        for candidate in candidates {
            let source = match &candidate.origin {
                Origin::Named => volumes.get(&candidate.settings.name).map(String::as_str),
                Origin::Anonymous { service, target } => mounted_volume(&containers, service, target),
            };
            if let Some(source) = source {
                found.push(EngineCopy { candidate: candidate.clone(), engine: engine.clone(), source: source.into() });
            }
        }
    }
    let is_found = |candidate: &Candidate| found.iter().any(|copy| copy.name() == candidate.settings.name);
    if candidates.iter().any(|candidate| candidate.state != ClusterState::Used && !is_found(candidate)) {
        for failure in failures {
            tracing::warn!("{failure}; no data that it has is used");
        }
    }
    Ok(found)
}

/// Fails unless `up` may go on after the engines have been `found` to have these volumes.
fn check_policy(policy: CopyPolicy, found: &[&Candidate], engine: &str) -> Result<(), Error> {
    let wanted = Vec::from_iter(found.iter().copied().filter(|candidate| candidate.state != ClusterState::Used));
    if policy == CopyPolicy::Refuse && !wanted.is_empty() {
        let message = format!("cannot start with empty volumes: {engine} has the data of {}", names(wanted));
        let hint = "stop the project's containers, and add --copy-volumes; --no-copy-volumes starts without the data";
        return Err(Error::new(ErrorCode::WrongState, message).hint(hint));
    }
    if policy == CopyPolicy::Copy && found.is_empty() {
        let message = "cannot copy the volumes: neither Docker nor Podman shows one that the project needs";
        let hint = "run the command as the user who runs the containers, and check --project-name";
        return Err(Error::new(ErrorCode::NotFound, message).hint(hint));
    }
    if policy == CopyPolicy::Copy && wanted.is_empty() {
        let message = format!("cannot copy the volumes: the cluster has {} already", names(found.iter().copied()));
        let hint = "leave --copy-volumes out to use them, or delete them with `pollux compose down --volumes`";
        return Err(Error::new(ErrorCode::AlreadyExists, message).hint(hint));
    }
    Ok(())
}

/// Returns the volumes to copy before `workloads` start, and gives the anonymous ones among them their names. Changes
/// neither the cluster nor an engine.
///
/// Fails if `policy` cannot be followed, if two engines have a volume, or if a container uses one.
pub fn plan_copies(
    project: &Project,
    workloads: &mut [Workload],
    existing: &Existing,
    policy: CopyPolicy,
) -> Result<Vec<EngineCopy>, Error> {
    let mut candidates = candidates(project, workloads, existing);
    match policy {
        CopyPolicy::Ignore => return Ok(Vec::new()),
        CopyPolicy::Copy => {}
        // An anonymous volume that was copied earlier still needs its name.
        CopyPolicy::Refuse => {
            candidates.retain(|candidate| candidate.state != ClusterState::Used || candidate.origin != Origin::Named);
            if candidates.is_empty() {
                return Ok(Vec::new());
            }
        }
    }
    let found = search_engines(&project.name, &candidates)?;
    let engine = found.first().map(|copy| copy.engine.to_string()).unwrap_or_default();
    check_policy(policy, &Vec::from_iter(found.iter().map(|copy| &copy.candidate)), &engine)?;
    let mut copies = Vec::<EngineCopy>::new();
    for copy in found {
        name_anonymous_volume(&project.name, workloads, &copy.candidate);
        let name = copy.name();
        if copy.candidate.state == ClusterState::Used {
            tracing::warn!("the cluster has the volume {name} already, so that of {} is not copied", copy.engine);
            continue;
        }
        if copies.iter().any(|other| other.name() == name) {
            let error =
                Error::new(ErrorCode::WrongState, format!("cannot copy {name}: Docker and Podman both have it"));
            return Err(error.hint(format!("set {ENGINE_VARIABLE} to docker or podman")));
        }
        copy.require_stopped()?;
        copies.push(copy);
    }
    Ok(copies)
}

fn name_anonymous_volume(project: &str, workloads: &mut [Workload], candidate: &Candidate) {
    for workload in workloads.iter_mut().filter(|workload| !workload.is_replica) {
        let Machine::Native(native) = &mut workload.spec.machine else { continue };
        for volume in &mut native.volumes {
            if anonymous_origin(project, &workload.services[0].name, volume).as_ref() == Some(&candidate.origin) {
                volume.name = Some(candidate.settings.name.clone());
            }
        }
    }
}

impl EngineCopy {
    /// The volume's name in the cluster.
    pub fn name(&self) -> &str {
        &self.candidate.settings.name
    }

    fn require_stopped(&self) -> Result<(), Error> {
        let Self { engine, source, .. } = self;
        let mut users = engine.containers(&format!("volume={source}"))?;
        users.retain(|container| !container.is_stopped());
        if users.is_empty() {
            return Ok(());
        }
        let users = Vec::from_iter(users.iter().map(EngineContainer::name)).join(" ");
        let message =
            format!("cannot copy {}: {engine} runs containers that use it: {users}", names([&self.candidate]));
        Err(Error::new(ErrorCode::WrongState, message).hint(format!("run `{} stop {users}`", engine.client())))
    }

    /// Creates the volume if it is missing, and fills it.
    pub fn run(&self, global: &GlobalArgs) -> Result<()> {
        let Self { candidate, engine, source } = self;
        let name = self.name();
        tracing::info!("copying the volume {name} from {engine}");
        if candidate.state == ClusterState::Missing {
            global.daemon()?.create_volume(&candidate.settings)?;
        }
        let build = |image: &Path, capacity| {
            let import = |archive: &mut dyn std::io::Read| {
                Ok(pollux_storage::volume::import(image, capacity, archive, Path::new(source))?)
            };
            engine.read_volume(source, &import)?;
            // A container may have started during the copy.
            Ok(self.require_stopped()?)
        };
        crate::commands::volume::fill(name, &build, global)
            .with_context(|| format!("cannot copy {name} from {engine}"))?;
        global.print_message(format_args!("{name}: copied from {engine}, which keeps the original"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_api::{HostName, VolumeUsage};
    use serde_json::json;

    #[test]
    fn empty_volumes_are_refused_and_a_copy_never_replaces_data() {
        use ClusterState::{Empty, Missing, Used};
        let cases: [(CopyPolicy, &[ClusterState], Option<ErrorCode>); 8] = [
            (CopyPolicy::Refuse, &[], None),
            (CopyPolicy::Refuse, &[Used], None),
            (CopyPolicy::Refuse, &[Used, Missing], Some(ErrorCode::WrongState)),
            (CopyPolicy::Refuse, &[Empty], Some(ErrorCode::WrongState)),
            (CopyPolicy::Copy, &[], Some(ErrorCode::NotFound)),
            (CopyPolicy::Copy, &[Used], Some(ErrorCode::AlreadyExists)),
            (CopyPolicy::Copy, &[Used, Empty], None),
            (CopyPolicy::Copy, &[Missing], None),
        ];
        for (policy, states, expected) in cases {
            let candidate = |&state| Candidate { settings: VolumeSettings::default(), origin: Origin::Named, state };
            let found = Vec::from_iter(states.iter().map(candidate));
            let result = check_policy(policy, &Vec::from_iter(&found), "Docker");
            assert_eq!(result.err().map(|error| error.code), expected, "{policy:?} {states:?}");
        }
    }

    #[test]
    fn volume_whose_hosts_are_gone_is_not_empty() {
        let empty = VolumeInfo { name: "v".into(), usage: Some(VolumeUsage::default()), ..VolumeInfo::default() };
        let usage = Some(VolumeUsage { on_disk: 4096, ..VolumeUsage::default() });
        for (volume, expected) in [
            (empty.clone(), ClusterState::Empty),
            (VolumeInfo { usage, ..empty.clone() }, ClusterState::Used),
            (VolumeInfo { hosts: vec![HostName("a".into())], ..empty.clone() }, ClusterState::Used),
            (VolumeInfo { workload: Some("db".into()), ..empty }, ClusterState::Used),
        ] {
            assert_eq!(cluster_state("v", &[volume]), expected);
        }
    }

    #[test]
    fn anonymous_volume_is_that_of_the_first_replica() {
        let container = |volume: &str, label: &str, value: &str| {
            let labels = json!({ ENGINE_SERVICE_LABEL: "db", label: value });
            let mounts = json!([{ "Destination": "/bind" }, { "Name": volume, "Destination": "/data/" }]);
            json!({ "Name": "/c", "State": { "Status": "exited" }, "Config": { "Labels": labels }, "Mounts": mounts })
        };
        let containers = json!([
            container("one-off", ENGINE_ONE_OFF_LABEL, "True"),
            container("second", ENGINE_NUMBER_LABEL, "2"),
            container("first", ENGINE_NUMBER_LABEL, "1"),
        ]);
        let containers: Vec<EngineContainer> = serde_json::from_value(containers).unwrap();
        assert_eq!(mounted_volume(&containers, "db", "/data"), Some("first"));
        assert_eq!(mounted_volume(&containers, "db", "/bind"), None);
        assert_eq!(mounted_volume(&containers, "web", "/data"), None);
    }
}
