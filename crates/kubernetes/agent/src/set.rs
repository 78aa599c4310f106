//! A copy of the pod's `ProtectedSet`, which a watch keeps current.

use crate::{POLL_INTERVAL, Pod, lock};
use pollux_kubernetes::pod::PodConfig;
use pollux_kubernetes::{API_VERSION, DataPhase, SetStatus, Transfer};
use pollux_store::kubernetes::{ApiError, Method, WatchEvent};
use serde::Deserialize;

/// The fields that a pod reads.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct ProtectedSet {
    pub(crate) metadata: Metadata,
    pub(crate) spec: SetSpec,
    #[serde(default)]
    pub(crate) status: SetStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub(crate) uid: String,
    pub(crate) resource_version: String,
    pub(crate) deletion_timestamp: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct SetSpec {
    pub(crate) replicas: Option<i64>,
}

impl ProtectedSet {
    /// Whether the pod with `config` belongs to this set, and not to an earlier one with the same name.
    pub(crate) fn owns(&self, config: &PodConfig) -> bool {
        self.metadata.uid == config.uid
    }

    /// Whether the pod with `config` may create or start the workload.
    pub(crate) fn should_run(&self, config: &PodConfig) -> bool {
        self.owns(config)
            && self.metadata.deletion_timestamp.is_none()
            && self.spec.replicas != Some(0)
            && self.status.data == Some(DataPhase::InSet)
    }

    /// Whether the operator has decided that the data is elsewhere, or is about to be.
    pub(crate) fn is_data_elsewhere(&self) -> bool {
        self.status.data.is_some_and(|phase| phase != DataPhase::InSet)
    }

    /// Returns the transfer that is not complete yet, if the set is in `phase`.
    pub(crate) fn pending_transfer(&self, phase: DataPhase) -> Option<&Transfer> {
        let transfer = self.status.transfer.as_ref()?;
        let is_complete = self.status.completed_transfer.as_ref() == Some(&transfer.id);
        (self.status.data == Some(phase) && !is_complete).then_some(transfer)
    }
}

/// Reads the set from the API server, because the watch may be behind. Returns `None` if it does not exist.
pub(crate) fn read(pod: &Pod) -> Result<Option<ProtectedSet>, ApiError> {
    pod.api.get(&object_path(pod))
}

/// Replaces the status of `set` with `new`. Returns false if the set has changed since it was read.
pub(crate) fn write_status(pod: &Pod, set: &ProtectedSet, new: SetStatus) -> Result<bool, ApiError> {
    let Some(patch) = new.patch_from(&set.status, &set.metadata.resource_version) else { return Ok(true) };
    let response = pod.api.request(Method::Patch, &format!("{}/status", object_path(pod)), Some(&patch))?;
    if response.is_conflict() {
        return Ok(false);
    }
    response.check()?;
    Ok(true)
}

fn collection_path(pod: &Pod) -> String {
    format!("/apis/{API_VERSION}/namespaces/{}/protectedsets", pod.store.namespace)
}

fn object_path(pod: &Pod) -> String {
    format!("{}/{}", collection_path(pod), pod.workload_name())
}

/// Updates [`Pod::set`] for ever. It is `None` while the set cannot be read.
pub(crate) fn watch(pod: &Pod) {
    loop {
        if let Err(error) = list_and_watch(pod) {
            tracing::debug!(%error, "cannot watch the ProtectedSet");
        }
        *lock(&pod.set) = None;
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn list_and_watch(pod: &Pod) -> Result<(), ApiError> {
    let selection = format!("{}?fieldSelector=metadata.name%3D{}", collection_path(pod), pod.workload_name());
    let mut list = pod.api.list(&selection)?;
    *lock(&pod.set) = list.items.pop();
    pod.api.watch(&selection, list.resource_version, |WatchEvent { object, is_deleted, .. }| {
        if let Some(set) = object {
            *lock(&pod.set) = (!is_deleted).then_some(set);
        }
        true
    })
}
