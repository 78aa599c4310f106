//! Passes requests for another runner from the API server's threads to the primary's machine, one at a time.

use crate::machine::AnyMachine;
use crate::status::SharedStatus;
use pollux_native::UpgradeResult;
use pollux_native::runner::Runner;
use pollux_replication::Replicator;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// How long the guest may take to reach a step boundary.
const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct UpgradeRequest {
    pub(crate) runner: Runner,
    pub(crate) reply: Sender<UpgradeResult>,
}

/// The request that the machine has.
struct Pending {
    reply: Sender<UpgradeResult>,
    deadline: Instant,
}

/// The side of the guest's thread.
pub(crate) struct RunnerUpgrades {
    requests: Receiver<UpgradeRequest>,
    pending: Option<Pending>,
}

impl RunnerUpgrades {
    pub(crate) fn new() -> (Self, Sender<UpgradeRequest>) {
        let (sender, requests) = channel();
        (Self { requests, pending: None }, sender)
    }

    /// Ends the pending request if it is due, or starts the next one. Returns whether the machine has got a request.
    pub(crate) fn poll(&mut self, replicator: &mut Replicator<AnyMachine>, status: &SharedStatus) -> bool {
        let is_primary = matches!(replicator, Replicator::Primary(_));
        let Some(process) = replicator.machine().guest_process() else { return false };
        if let Some(pending) = &self.pending {
            let result = match process.poll_upgrade() {
                Some(result) => result,
                None if !is_primary => Err("this replica is no longer the primary".into()),
                None if Instant::now() >= pending.deadline => {
                    Err(format!("the guest has not stopped within {TIMEOUT:?}"))
                }
                None => return false,
            };
            process.request_upgrade(None);
            status.lock().runner = Some(process.runner_digest());
            // The client may have disconnected.
            let _ = pending.reply.send(result);
            self.pending = None;
        }
        let Ok(UpgradeRequest { runner, reply }) = self.requests.try_recv() else { return false };
        process.request_upgrade(Some(runner));
        self.pending = Some(Pending { reply, deadline: Instant::now() + TIMEOUT });
        true
    }
}
