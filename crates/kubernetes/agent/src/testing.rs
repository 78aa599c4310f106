//! The set that the unit tests change: three pods `a`, `b` and `c`, seen from `a`, with the revision `new`.

use crate::observation::{Guest, Observation};
use crate::set::ProtectedSet;
use pollux_api::spec::{Container, Machine, MachineKind, Native, Volume, VolumeMount};
use pollux_api::{
    ContainerState, ContainerStatus, DesiredState, Diagnosis, HostInfo, HostName, HostState, ReplicaStatus, Spec,
    State, WorkloadInfo,
};
use pollux_kubernetes::DataPhase;
use pollux_kubernetes::pod::{ContainerConfig, PodConfig, REVISION_LABEL, VOLUMES_DIR};

/// The containers `main` and `init`, and the persistent volume `data`.
pub(crate) fn config() -> PodConfig {
    let mount =
        |target: &str| VolumeMount { container: Some("main".into()), target: target.into(), ..Default::default() };
    let mounts = vec![mount("/data"), mount(&format!("{VOLUMES_DIR}/data"))];
    let native = Native {
        hostname: Some("db-0".into()),
        containers: ["main", "init"].map(|name| Container { name: name.into(), ..Container::default() }).into(),
        volumes: vec![Volume { name: Some("data".into()), mounts, ..Volume::default() }],
        ..Native::default()
    };
    let container = |name: &str, runs_once| ContainerConfig { name: name.into(), runs_once, ..Default::default() };
    PodConfig {
        uid: "uid".into(),
        revision: "new".into(),
        pods: 3,
        gateway_key: String::new(),
        spec: Spec { name: "db".into(), machine: Machine::Native(native), ..Spec::default() },
        containers: vec![container("main", false), container("init", true)],
        fs_group: None,
        subdomain: None,
    }
}

pub(crate) fn make_ephemeral(spec: &mut Spec) {
    let Machine::Native(native) = &mut spec.machine else { unreachable!() };
    native.volumes[0].ephemeral = true;
}

fn host(name: &str) -> HostInfo {
    HostInfo {
        name: HostName(name.into()),
        address: String::new(),
        rack: None,
        state: HostState::Up,
        fault: None,
        software: None,
        compatible: true,
        memory_bytes: None,
        cpus: None,
        unpromised_bytes: None,
        workloads: Vec::new(),
        joining: Vec::new(),
        publish_address: None,
        if_lost: Default::default(),
        api_url: None,
    }
}

pub(crate) fn without_workload() -> Observation {
    let mut set = ProtectedSet::default();
    set.metadata.uid = config().uid;
    set.status.revision = Some(config().revision);
    set.status.data = Some(DataPhase::InSet);
    Observation {
        local: HostName("a".into()),
        set,
        hosts: ["a", "b", "c"].map(host).into(),
        workload: None,
        guest: None,
        has_boot_files: true,
        has_lost_volumes: false,
    }
}

pub(crate) fn stopped() -> Observation {
    let mut spec = config().spec;
    spec.labels.insert(REVISION_LABEL.into(), config().revision);
    let info = WorkloadInfo {
        name: spec.name.clone(),
        kind: MachineKind::Native,
        desired: DesiredState::Stopped,
        diagnosis: Diagnosis { state: State::Stopped, cause: String::new(), hint: None },
        primary: None,
        backups: Vec::new(),
        is_changing: false,
        is_stale: false,
        processes: Vec::new(),
        task: None,
        address: None,
        done: None,
        rollout: None,
        health: None,
        observer: None,
        runner: None,
        has_old_runner: false,
        restarts: 0,
        failovers: 0,
        runs: Vec::new(),
        created_ms: None,
        spec,
    };
    Observation { workload: Some(info), ..without_workload() }
}

/// The primary is on `a`, and its init container has finished.
pub(crate) fn running() -> Observation {
    let mut observation = stopped();
    let info = observation.workload.as_mut().unwrap();
    info.desired = DesiredState::Running;
    info.diagnosis.state = State::Protected;
    info.primary = Some(observation.local.clone());
    let main = ContainerStatus { name: "main".into(), state: ContainerState::Running, starts: 1, ..Default::default() };
    let init =
        ContainerStatus { name: "init".into(), state: ContainerState::Exited, exit_status: Some(0), ..main.clone() };
    let replica = ReplicaStatus { containers: vec![main, init], ..ReplicaStatus::default() };
    observation.guest = Some(Guest { revision: Some(config().revision), replica, verdicts: Default::default() });
    observation
}
