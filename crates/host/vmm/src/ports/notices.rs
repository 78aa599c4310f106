//! What the node says to people: log lines, and the status. Nothing else depends on it.

use super::HostPorts;
use pollux_api::ProtectionState;
use pollux_io::clock;
use pollux_replica::{Event, Notice};

/// A guest that does nothing but reboot is spoken of this often, in nanoseconds.
const TELL_RESTART_EVERY_NS: u64 = 1_000_000_000;

impl HostPorts {
    /// Says that the guest has rebooted, unless that was just said.
    fn tell_restart(&mut self, now_ns: u64, times: u64) {
        if self.told_restart_ns == 0 || now_ns.saturating_sub(self.told_restart_ns) >= TELL_RESTART_EVERY_NS {
            self.told_restart_ns = now_ns;
            tracing::info!(times, "the guest has rebooted");
        }
    }

    pub(super) fn tell_joined(&self, now_ns: u64) {
        tracing::info!("protected: a backup has joined");
        self.with_status(|s| {
            if std::mem::replace(&mut s.protection, ProtectionState::Protected)
                == ProtectionState::AwaitingBackup
            {
                let _ = self.sender.send(Event::AwaitBackup(false));
            }
            s.timeline.joined_ns = now_ns;
            s.peer = s.join.take().map(|join| join.backup).or(s.peer.take());
        });
    }

    /// Says it in the log, and in the status.
    pub(super) fn tell(&mut self, notice: &Notice) {
        let now = clock::now().0;
        match notice {
            Notice::BackupStalled => {
                tracing::error!(
                    "the backup lives, but executes nothing or has no room for the log: it counts as lost"
                );
            }
            Notice::BackupSuspected => {
                tracing::warn!("the backup is missing; asking the arbiter for the right to go on alone");
                self.with_status(|s| s.timeline.suspected_ns = now);
            }
            Notice::HandingOver(cause) => {
                tracing::warn!("{cause}: handing the VM over to the backup");
                self.with_status(|s| s.timeline.suspected_ns = now);
            }
            Notice::HandoverFailed(cause) => {
                tracing::warn!("{cause}, and no backup takes the VM over: it is not handed over");
            }
            Notice::Joined => self.tell_joined(now),
            Notice::TakeoverAsked => {
                tracing::warn!("the primary hands the VM over; asking the arbiter for the right to take it");
                self.with_status(|s| s.timeline.suspected_ns = now);
            }
            Notice::PrimarySuspected => {
                tracing::warn!("the primary is missing; asking the arbiter for the right to take over");
                self.with_status(|s| s.timeline.suspected_ns = now);
            }
            Notice::ArbiterWon(_) => self.with_status(|s| s.timeline.won_ns = now),
            Notice::Replayed(icount) => {
                tracing::info!(%icount, "the log is replayed to its end");
                self.with_status(|s| s.timeline.replayed_ns = now);
            }
            Notice::WentLive(generation) => {
                tracing::warn!(%generation, "this side is live: it has no backup");
                self.with_status(|s| {
                    s.timeline.live_ns = now;
                    s.protection = ProtectionState::TookOver;
                });
            }
            Notice::WentSolo(generation) => {
                tracing::warn!(%generation, "running on without a backup");
                self.with_status(|s| {
                    s.timeline.won_ns = now;
                    s.protection = ProtectionState::BackupLost;
                });
            }
            Notice::Restarted(times) => {
                self.with_status(|s| s.machine.reboots = *times);
                self.tell_restart(now, *times);
            }
            Notice::StrategyRefused(strategy) => tracing::error!(
                "this VM has no kernel, and notes no changes: it cannot be kept one by {strategy}; it is in lockstep"
            ),
            Notice::Diverged(d) => tracing::error!(icount = %d.icount, "the replicas differ: {}", d.what),
            Notice::DigestAgreed(icount) => {
                tracing::debug!(%icount, "state digests agree");
                self.with_status(|s| s.log.digests_agreed += 1);
            }
        }
    }
}
