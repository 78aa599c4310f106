//! Entry points for fuzzing: they interpret a store or an upload as a daemon would, without acting on it.

use crate::host::config::HostDir;
use crate::requests::info;
use crate::requests::upload::Upload;
use crate::store::authenticated::Authenticated;
use crate::store::events;
use crate::store::record_key::RecordKey;
use crate::store::records::{self, ClusterRecords, Store, TOKEN_PREFIX, VOLUME_PREFIX, WorkloadRecord};
use crate::store::webhook::{self, WebhookUrl};
use pollux_api::Error;
use pollux_cluster::{ClaimState, ClusterView, Reconciler, WorkloadName};
use std::path::PathBuf;
use std::time::Duration;

const KEY: RecordKey = RecordKey([0; 32]);

/// What a daemon has read from a store.
pub struct StoreSummary {
    /// The number of records that were accepted.
    pub records: usize,
    /// The files that the daemon would read or write for them.
    pub files: Vec<PathBuf>,
}

/// Encrypts the plain record `json` if the store has records with this key encrypted. Returns other input unchanged.
#[must_use]
pub fn encrypt_record(key: &str, json: &[u8]) -> Vec<u8> {
    let encrypted = if key.starts_with("workloads/") {
        serde_json::from_slice::<WorkloadRecord>(json).ok().and_then(|record| record.encode(&KEY).ok())
    } else if key.starts_with(VOLUME_PREFIX) || key.starts_with(TOKEN_PREFIX) || key == webhook::KEY {
        let record = serde_json::from_slice::<serde_json::Value>(json).ok();
        record.and_then(|record| records::encode_encrypted(&KEY, key, &record).ok())
    } else {
        None
    };
    encrypted.unwrap_or_else(|| json.into())
}

/// Reads `store`, and decides each host's next steps: with all hosts up, and with each one down.
///
/// Fails with `StoreUnavailable` if `store` cannot be read. An invalid record is skipped.
pub fn records(store: &mut impl Store, dir: &HostDir) -> Result<StoreSummary, Error> {
    let mut records = ClusterRecords::default();
    // The input has no valid tags. The records are therefore decoded again below, as if a member had written them.
    records.refresh(&mut Authenticated::new(store.clone(), KEY), &KEY)?;
    records.refresh(store, &KEY)?;
    let mut view = records.to_view();
    view.alive = view.hosts.keys().cloned().collect();
    view.index();
    view.claims = view.workloads.keys().map(|name| (name.clone(), ClaimState::default())).collect();
    reconcile(&view, &records);
    view.claims = view.workloads.keys().map(|name| (name.clone(), primary_claim(&view, name))).collect();
    reconcile(&view, &records);
    for host in view.hosts.keys() {
        let mut degraded = view.clone();
        degraded.alive.remove(host);
        degraded.index();
        reconcile(&degraded, &records);
    }
    let mut files = Vec::new();
    for record in records.known_workloads() {
        let _ = (record.spec.validate_managed(), record.launch_spec(dir), record.reverted());
        let shared_files = record.shared_files().into_iter().map(|(file, _)| file);
        let names = shared_files.chain(records::own_files(&record.spec));
        files.extend(names.map(|file| dir.replica(&record.state.name).directory().join(file)));
    }
    let ClusterRecords { hosts, workloads, volumes, reports, tokens } = &records;
    let events = events::list(store, 0)?;
    let webhooks = usize::from(matches!(webhook::get(store, &KEY), Ok(Some(_))));
    let records =
        hosts.len() + workloads.len() + volumes.len() + reports.len() + tokens.len() + events.len() + webhooks;
    Ok(StoreSummary { records, files })
}

/// Returns the claim that the reported primary of `workload` would hold.
fn primary_claim(view: &ClusterView, workload: &WorkloadName) -> ClaimState {
    let Some(host) = view.primary_host(workload) else { return ClaimState::default() };
    let replica = view.replica(host, workload).expect("a primary has a report");
    ClaimState {
        generation: replica.generation(),
        host: Some(host.clone()),
        number: replica.number,
        is_held: true,
        previous_host: None,
    }
}

fn reconcile(view: &ClusterView, records: &ClusterRecords) {
    for (host_name, host) in &view.hosts {
        let _ = (info::host(view, host), info::host_loss(view, host_name));
        let mut reconciler = Reconciler::new(host_name.clone());
        // The second round follows the expiry of the timers that the first has started.
        for now in [Duration::ZERO, Duration::from_secs(3600)] {
            reconciler.observe(now, view);
            let _ = reconciler.volume_steps(view);
            for (name, workload) in &view.workloads {
                let _ = reconciler.next_step(view, workload);
                let _ = view.plan_recovery(workload, &view.claims[name], host_name);
            }
        }
    }
    for (_, stored) in records.workloads.values() {
        let _ = info::stored_workload_info(view, stored);
    }
}

/// Receives `archive` as the body of a request to create a workload, and discards it.
pub fn upload(dir: &HostDir, archive: &[u8]) {
    let _ = Upload::from_archive(dir, archive).and_then(|upload| {
        upload.spec.validate_managed()?;
        upload.check_complete()
    });
}

/// Parses `text` as the URL of a webhook. Panics if its stored form would not parse, or if its origin has more than a host.
pub fn webhook_url(text: &str) {
    let Ok(url) = WebhookUrl::try_from(text.to_owned()) else { return };
    let origin = url.origin();
    assert!(!origin.contains(['@', '?', '#']) && origin.matches('/').count() == 2, "{origin}");
    assert_eq!(WebhookUrl::try_from(String::from(url)).map(|stored| stored.origin()), Ok(origin));
}
