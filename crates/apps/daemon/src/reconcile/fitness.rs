//! The threads that probe this host's disk, and tell its replicas whether the host is sound.
//!
//! Invariant: neither waits for the reconcile loop or the store. The loop blocks on a hung disk, and a host with a bad
//! link may not reach the store.

use crate::host::config::{Config, HostDir};
use crate::host::disk_probe::{self, HUNG_TIMEOUT};
use crate::state::SharedState;
use pollux_api::{HostFitness, ReplicaRequest, WorkloadClient};
use pollux_cluster::{Defect, HostName, WorkloadName};
use std::collections::BTreeSet;
use std::io;
use std::sync::mpsc::channel;
use std::thread::{Builder, sleep};
use std::time::{Duration, Instant};

/// How often the evidence is judged.
const INTERVAL: Duration = Duration::from_millis(500);
/// How long a replica may take to accept the verdict. It is told again afterwards.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts the threads. Returns after the first probe, so that no report or heartbeat vouches for an unknown disk.
pub(crate) fn start(config: &Config, dir: &HostDir, state: &SharedState) -> io::Result<()> {
    if let Some(interval) = config.disk_probe_interval() {
        start_probes(interval, dir.clone(), state.clone())?;
    }
    let local_host = config.name.clone();
    let dir = dir.clone();
    let state = state.clone();
    Builder::new().name("fitness".into()).spawn(move || inform_replicas(&local_host, &dir, &state)).map(drop)
}

fn start_probes(interval: Duration, dir: HostDir, state: SharedState) -> io::Result<()> {
    let (first_probe, ended) = channel::<()>();
    let probe = move || {
        state.lock().disk.record_start(Instant::now());
        let result = disk_probe::probe(&dir);
        state.lock().disk.record_result(&result, Instant::now());
    };
    Builder::new().name("disk-probe".into()).spawn(move || {
        probe();
        drop(first_probe);
        loop {
            sleep(interval);
            probe();
        }
    })?;
    // After the timeout, the disk counts as hung.
    _ = ended.recv_timeout(HUNG_TIMEOUT);
    Ok(())
}

fn inform_replicas(local_host: &HostName, dir: &HostDir, state: &SharedState) -> ! {
    let mut last_evidence = Default::default();
    let mut last_defect = None;
    // A replica starts as sound, but an earlier daemon may have told it otherwise.
    let mut uninformed = BTreeSet::from_iter(dir.list_workloads().unwrap_or_default());
    loop {
        let evidence = state.lock().evidence(local_host);
        let defect = state.lock().own_defect(local_host);
        if evidence != last_evidence {
            last_evidence = evidence;
            state.notify_store_changed();
        }
        let fitness = match defect {
            None => HostFitness::Sound,
            Some(Defect::BadLink(_)) => HostFitness::BadLink,
            Some(_) => HostFitness::BadDisk,
        };
        // The repetition also reaches the replicas that have started since.
        if defect.is_some() || last_defect.is_some() {
            uninformed.extend(dir.list_workloads().unwrap_or_default());
        }
        uninformed = send_to_replicas(dir, uninformed, fitness);
        match &defect {
            _ if defect == last_defect => {}
            Some(defect) => tracing::warn!("this host is faulty: {defect}"),
            None => tracing::info!("this host is sound again"),
        }
        last_defect = defect;
        sleep(INTERVAL);
    }
}

/// Tells the replicas in parallel, so that one that hangs delays no other. Returns those that must be told again.
fn send_to_replicas(dir: &HostDir, names: BTreeSet<WorkloadName>, fitness: HostFitness) -> BTreeSet<WorkloadName> {
    let send = |name: &WorkloadName| {
        let client = WorkloadClient::for_socket(dir.replica(name).socket()).with_timeout(Some(REQUEST_TIMEOUT));
        match client.call(ReplicaRequest::SetHostFitness { fitness }) {
            Ok(_) => true,
            // A replica that has responded would refuse the request again.
            Err(error) => error.code != pollux_api::ErrorCode::Unreachable,
        }
    };
    std::thread::scope(|scope| {
        let running = names.iter().filter(|name| !dir.replica(name).is_dead());
        let calls = Vec::from_iter(running.map(|name| (name, Builder::new().spawn_scoped(scope, || send(name)))));
        let mut uninformed = BTreeSet::new();
        for (name, call) in calls {
            if !call.is_ok_and(|thread| thread.join().unwrap_or(false)) {
                uninformed.insert(name.clone());
            }
        }
        uninformed
    })
}
