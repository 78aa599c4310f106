//! The threads that wake the reconcile loop, so that an idle daemon neither reads all records nor polls its replicas.

use crate::host::process::ReplicaProcess;
use crate::state::SharedState;
use crate::store::records::Store;
use pollux_api::{ReplicaRequest, Response, WorkloadClient};
use pollux_cluster::HostName;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Builder, JoinHandle, sleep};
use std::time::{Duration, Instant};

/// How often a host renews its heartbeat, and reads those of the others.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The same during the first second, in which a daemon learns which hosts are up.
const FIRST_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// A host stops its heartbeats if its reconcile loop has not confirmed its report for this long, for example because
/// its disk hangs.
const REPORT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long one wait for a change lasts. A server that fails during the wait delays a change by this much.
const STORE_WAIT: Duration = Duration::from_secs(1);
/// How often one host compacts the store.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(300);
/// How long a replica may be silent. It sends a message every two seconds.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(4);
/// How often a replica that is starting or exiting is checked.
const REPLICA_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Spawns the threads that send this host's heartbeats, and that wait for changes in the store.
pub(crate) fn watch_store(store: &impl Store, local_host: &HostName, state: &SharedState) -> io::Result<()> {
    let own_store = store.clone();
    let own_host = local_host.clone();
    let own_state = state.clone();
    Builder::new().name("heartbeat".into()).spawn(move || send_heartbeats(own_store, &own_host, &own_state))?;
    let mut store = store.clone();
    let state = state.clone();
    let mut revision = None;
    let wait = move || {
        loop {
            let next = match revision {
                Some(revision) => store.wait("", revision, STORE_WAIT).ok(),
                // No key has this prefix, so only the revision is transferred.
                None => store.list("-").ok().map(|(_, revision)| revision),
            };
            if next != revision {
                state.notify_store_changed();
            }
            if next.is_none() {
                sleep(HEARTBEAT_INTERVAL);
            }
            revision = next;
        }
    };
    Builder::new().name("store-watch".into()).spawn(wait).map(drop)
}

fn send_heartbeats(mut store: impl Store, local_host: &HostName, state: &SharedState) {
    let started = Instant::now();
    let mut compacted_at = Instant::now();
    let mut alive = None;
    loop {
        let is_reported = state.lock().reported_at.is_some_and(|at| at.elapsed() < REPORT_TIMEOUT);
        let sent = if is_reported { store.heartbeat(&local_host.0) } else { Ok(()) };
        match sent.and_then(|()| store.live_senders()) {
            Ok(senders) => {
                let current: BTreeSet<_> = senders.into_iter().map(HostName).collect();
                if compacted_at.elapsed() > COMPACTION_INTERVAL && current.first() == Some(local_host) {
                    compacted_at = Instant::now();
                    store.compact().unwrap_or_else(|error| tracing::warn!(%error, "cannot compact the store"));
                }
                if alive.replace(current.clone()).as_ref() != Some(&current) {
                    state.update(|state| state.wakeup.alive = Some(current));
                }
            }
            // The reconcile loop reports the error.
            Err(_) => state.notify_store_changed(),
        }
        sleep(if started.elapsed() < 2 * HEARTBEAT_INTERVAL { FIRST_HEARTBEAT_INTERVAL } else { HEARTBEAT_INTERVAL });
    }
}

/// A thread that reports each change of a replica's status, until the process has exited.
#[derive(Debug)]
pub(crate) struct ReplicaWatch {
    thread: JoinHandle<()>,
    is_connected: Arc<AtomicBool>,
}

impl ReplicaWatch {
    pub(crate) fn spawn(process: ReplicaProcess, state: SharedState) -> io::Result<Self> {
        let is_connected = Arc::<AtomicBool>::default();
        let shared = is_connected.clone();
        let thread =
            Builder::new().name("replica-watch".into()).spawn(move || watch_replica(&process, &state, &shared))?;
        Ok(Self { thread, is_connected })
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    /// Whether the replica has sent a message recently.
    pub(crate) fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::Relaxed)
    }
}

fn watch_replica(process: &ReplicaProcess, state: &SharedState, is_connected: &AtomicBool) {
    let client = WorkloadClient::for_socket(process.socket()).with_timeout(Some(REPLICA_TIMEOUT));
    while !process.is_dead() {
        let Ok((mut response, mut connection)) = client.open(ReplicaRequest::Watch) else {
            sleep(REPLICA_POLL_INTERVAL);
            continue;
        };
        is_connected.store(true, Ordering::Relaxed);
        loop {
            if response == Response::Changed {
                state.notify_replica_changed(process.name());
            }
            let Ok((next, _)) = connection.receive() else { break };
            response = next;
        }
        is_connected.store(false, Ordering::Relaxed);
        // A process closes its socket just before it releases its lock.
        for _ in (0..20).take_while(|_| !process.is_dead()) {
            sleep(REPLICA_POLL_INTERVAL);
        }
        state.notify_replica_changed(process.name());
    }
    state.notify_replica_changed(process.name());
}
