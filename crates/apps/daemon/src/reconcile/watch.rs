//! The threads that wake the reconcile loop, so that an idle daemon neither reads all records nor polls its replicas.

use crate::host::liveness::CHECK_INTERVAL;
use crate::host::process::ReplicaProcess;
use crate::state::SharedState;
use crate::store::records::Store;
use pollux_api::{ReplicaRequest, WatchEvent, WorkloadClient};
use pollux_arbiter::kv::{ABSENT_KEY, StoreRevision};
use pollux_cluster::HostName;
use pollux_replica::error_line;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Builder, JoinHandle, sleep};
use std::time::{Duration, Instant};

/// The pause after an error of the store.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A host no longer counts as working if its reconcile loop has not confirmed its report for this long, for example because
/// its disk hangs.
const REPORT_TIMEOUT: Duration = Duration::from_secs(15);
/// The same once the disk is known to hang.
const HUNG_REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often one host compacts the store.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(300);
/// How long a replica may be silent. It sends a message every two seconds.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(4);
/// How often a replica that is starting or exiting is checked.
const REPLICA_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Spawns the thread that waits for changes in the store, and checks that this host works.
pub(crate) fn watch_store(mut store: impl Store, local_host: HostName, state: SharedState) -> io::Result<()> {
    let watch = move || {
        let mut revision = None;
        let mut compacted_at = Instant::now();
        loop {
            let next = wait_for_change(&mut store, revision);
            // A wait that has timed out does not show that the store responds.
            let responds = next.is_some() && (next != revision || store.get(ABSENT_KEY).is_ok());
            // The reconcile loop also reports an error.
            if next != revision || !responds {
                state.notify_store_changed();
            }
            revision = if responds { next } else { None };
            if !responds {
                sleep(RETRY_INTERVAL);
                continue;
            }
            let mut shared = state.lock();
            let timeout = if shared.is_disk_hung() { HUNG_REPORT_TIMEOUT } else { REPORT_TIMEOUT };
            if shared.reported_at.is_some_and(|at| at.elapsed() < timeout) {
                shared.liveness.record_check(Instant::now());
            }
            let must_compact = compacted_at.elapsed() > COMPACTION_INTERVAL && shared.liveness.is_first(&local_host);
            drop(shared);
            if must_compact {
                compacted_at = Instant::now();
                store
                    .compact()
                    .unwrap_or_else(|error| tracing::warn!(error = %error_line(&error), "cannot compact the store"));
            }
        }
    };
    Builder::new().name("store-watch".into()).spawn(watch).map(drop)
}

/// Returns the store's revision after a change or [`CHECK_INTERVAL`], or `None` after an error.
fn wait_for_change(store: &mut impl Store, known: Option<StoreRevision>) -> Option<StoreRevision> {
    match known {
        Some(revision) => store.wait("", revision, CHECK_INTERVAL).ok(),
        None => store.list(ABSENT_KEY).ok().map(|(_, revision)| revision),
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
        let Ok(mut connection) = client.open(ReplicaRequest::Watch) else {
            sleep(REPLICA_POLL_INTERVAL);
            continue;
        };
        is_connected.store(true, Ordering::Relaxed);
        while let Ok((event, _)) = connection.receive::<WatchEvent>() {
            if event == WatchEvent::Changed {
                state.notify_replica_changed(process.name());
            }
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
