//! What the agent knows at one moment. Its decisions depend on nothing else, except the pod's configuration and the time.

use crate::set::ProtectedSet;
use crate::{Pod, lock, probes};
use pollux_api::{
    DesiredState, Error, ErrorCode, HostInfo, HostName, ReplicaStatus, Spec, State, VolumeRequest, WorkloadInfo,
};
use pollux_kubernetes::pod::{PodConfig, REVISION_LABEL};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

#[derive(Clone, Debug)]
pub(crate) struct Observation {
    /// This pod's name as a host.
    pub(crate) local: HostName,
    pub(crate) set: ProtectedSet,
    pub(crate) hosts: Vec<HostInfo>,
    /// `None` before it is created, and after it was removed.
    pub(crate) workload: Option<WorkloadInfo>,
    /// `None` unless this pod has the primary.
    pub(crate) guest: Option<Guest>,
    /// Whether this pod has the root file systems of the workload's specification.
    pub(crate) has_boot_files: bool,
    /// Whether the workload is down, has only ephemeral volumes, and no pod may start it from its copies of them.
    pub(crate) has_lost_volumes: bool,
}

/// The guest of this pod's primary.
#[derive(Clone, Debug)]
pub(crate) struct Guest {
    /// The revision of the template with which it was started.
    pub(crate) revision: Option<String>,
    pub(crate) replica: ReplicaStatus,
    /// For each container with a startup probe or a readiness probe.
    pub(crate) verdicts: BTreeMap<String, Verdict>,
}

/// What the probes say about the present start of a container.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// The container has started on this primary, and no probe has ended yet.
    Pending,
    /// This primary has taken the container over, and no probe has ended yet.
    Inherited,
    Passed,
    /// With the cause.
    Failed(String),
}

/// Returns the revision of the template from which `spec` was made.
pub(crate) fn revision_of(spec: &Spec) -> Option<&String> {
    spec.labels.get(REVISION_LABEL)
}

pub(crate) fn has_persistent_volumes(spec: &Spec) -> bool {
    spec.machine.volumes().iter().any(|volume| !volume.ephemeral)
}

/// Whether `spec` has volumes, none of which outlives a run. Its pods then keep them in an `emptyDir`.
pub(crate) fn has_only_ephemeral_volumes(spec: &Spec) -> bool {
    !spec.machine.volumes().is_empty() && !has_persistent_volumes(spec)
}

/// Whether `primary` has started its guest, and not taken it over.
pub(crate) fn has_booted(primary: &ReplicaStatus) -> bool {
    primary.peer.is_none()
}

/// Returns the workload, or `None` if it does not exist or was removed. Fails if the daemon or the store does.
pub(crate) fn read_workload(pod: &Pod) -> Result<Option<WorkloadInfo>, Error> {
    match pod.daemon.workload(pod.workload_name()) {
        Ok(info) if info.is_stale => Err(Error::new(ErrorCode::StoreUnavailable, info.diagnosis.cause)),
        Ok(info) if info.desired == DesiredState::Deleted => Ok(None),
        Ok(info) => Ok(Some(info)),
        Err(error) if error.code == ErrorCode::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

impl Guest {
    fn read(pod: &Pod) -> Option<Self> {
        // If the workload restarts in between, the old run's state must not get the new revision.
        let spec = pod.replica().spec().ok()?;
        let replica = pod.local_primary()?;
        Some(Self { revision: revision_of(&spec).cloned(), verdicts: probes::verdicts(pod, &replica), replica })
    }
}

fn has_boot_files(pod: &Pod, info: &WorkloadInfo) -> bool {
    let directory = pod.dir.workload_dir(pod.workload_name());
    info.spec.machine.boot_files().iter().all(|file| directory.join(file).exists())
}

fn has_lost_volumes(pod: &Pod, info: &WorkloadInfo) -> bool {
    if info.diagnosis.state != State::Down || !has_only_ephemeral_volumes(&info.spec) {
        return false;
    }
    // The daemon serves a volume only from the copy that the next start would use.
    let first = info.spec.machine.volumes().first().and_then(|volume| volume.name.as_deref());
    first.is_none_or(|name| pod.daemon.query_volume(name, VolumeRequest::Usage).is_err())
}

impl Observation {
    /// Returns `None` while the set, the daemon or the store cannot be read. The daemon logs that itself.
    pub(crate) fn read(pod: &Pod) -> Option<Self> {
        let set = lock(&pod.set).clone()?;
        let hosts = pod.daemon.hosts().ok().filter(|list| list.stale.is_none())?.hosts;
        let workload = read_workload(pod).ok()?;
        Some(Self {
            local: pod.name.clone(),
            set,
            hosts,
            guest: Guest::read(pod),
            has_boot_files: workload.as_ref().is_some_and(|info| has_boot_files(pod, info)),
            has_lost_volumes: workload.as_ref().is_some_and(|info| has_lost_volumes(pod, info)),
            workload,
        })
    }

    pub(crate) fn hosts_up(&self) -> impl Iterator<Item = &HostInfo> {
        self.hosts.iter().filter(|host| host.is_up())
    }

    pub(crate) fn peer_addresses(&self) -> Vec<IpAddr> {
        let peers = self.hosts.iter().filter(|host| host.name != self.local);
        peers.filter_map(|host| Some(host.address.parse::<SocketAddr>().ok()?.ip())).collect()
    }

    pub(crate) fn primary(&self) -> Option<&HostName> {
        self.workload.as_ref()?.primary.as_ref()
    }

    /// Whether this pod acts for the set: it has the primary, or none has, and it is the first that is up.
    pub(crate) fn is_leader(&self) -> bool {
        self.primary().or(self.hosts_up().map(|host| &host.name).min()) == Some(&self.local)
    }

    /// Whether most pods are up. A pod that sees fewer may be cut off from a workload that runs.
    pub(crate) fn sees_majority(&self, config: &PodConfig) -> bool {
        2 * self.hosts_up().count() > usize::from(config.pods)
    }
}
