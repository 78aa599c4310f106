//! Entry points for fuzzing: they interpret a store or an upload as a daemon would, without acting on it.

use crate::host::config::HostDir;
use crate::requests::info;
use crate::requests::upload::Upload;
use crate::store::authenticated::Authenticated;
use crate::store::events;
use crate::store::record_key::RecordKey;
use crate::store::records::{self, ClusterRecords, Store, WorkloadRecord};
use pollux_api::Error;
use pollux_cluster::{ClaimState, HostName, Reconciler};
use std::path::PathBuf;
use std::time::Duration;

const KEY: RecordKey = RecordKey([0; 32]);

/// Encrypts a workload's record that is given as plain JSON. Returns other input unchanged.
#[must_use]
pub fn encrypt_record(bytes: &[u8]) -> Vec<u8> {
    let record = serde_json::from_slice::<WorkloadRecord>(bytes).ok();
    record.and_then(|record| record.encode(&KEY).ok()).unwrap_or_else(|| bytes.into())
}

/// Returns the files that the daemon of `local_host` would read or write for the records in `store`.
pub fn records(store: &mut impl Store, dir: &HostDir, local_host: &HostName) -> Result<Vec<PathBuf>, Error> {
    let mut records = ClusterRecords::default();
    // The input has no valid tags. The records are therefore decoded again below, as if a member had written them.
    records.refresh(&mut Authenticated::new(store.clone(), KEY), &KEY)?;
    records.refresh(store, &KEY)?;
    let mut view = records.to_view();
    let mut reconciler = Reconciler::new(local_host.clone());
    view.alive = view.hosts.keys().cloned().collect();
    view.claims = view.workloads.keys().map(|name| (name.clone(), ClaimState::default())).collect();
    view.index();
    reconciler.observe(Duration::ZERO, &view);
    let mut files = Vec::new();
    for (name, (_, record)) in &records.workloads {
        let _ = (
            reconciler.next_step(&view, &record.state),
            view.plan_recovery(&record.state, &ClaimState::default(), local_host),
            info::workload_info(&view, record),
            record.spec.validate_managed(),
        );
        let shared_files = record.shared_files().into_iter().map(|(file, _)| file);
        files.extend(
            shared_files
                .chain(records::own_files(&record.spec))
                .chain(record.data_files())
                .map(|file| dir.replica(name).directory().join(file)),
        );
    }
    for host in view.hosts.values() {
        drop(info::host(&view, host));
    }
    events::list(store, 0).map(|_| files)
}

/// Receives `archive` as the body of a request to create a workload, and discards it.
pub fn upload(dir: &HostDir, archive: &[u8]) {
    let _ = Upload::from_archive(dir, archive).and_then(|upload| {
        upload.spec.validate_managed()?;
        upload.check_complete()
    });
}
