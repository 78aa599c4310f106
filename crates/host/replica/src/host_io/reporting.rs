//! Turns events of the replication loop into log lines and status updates.

use super::SystemIo;
use pollux_api::ProtectionState;
use pollux_api::Role;
use pollux_io::clock;
use pollux_replication::HandoverCause;
use pollux_replication::{Event, ReplicaEvent};
use pollux_types::Generation;

/// Minimum interval between log lines about reboots, in case the guest is in a reboot loop.
const REBOOT_LOG_INTERVAL_NS: u64 = 1_000_000_000;

impl SystemIo {
    fn report_kept_backups(&self, now_ns: u64, generation: Generation) {
        self.status.set_role(Role::Primary, |s| {
            s.generation = generation.0;
            s.timeline.won_ns = now_ns;
        });
        let backups = self.status.lock().backups.join(", ");
        tracing::info!(%generation, backups, "continuing with the remaining backup");
    }

    fn report_takeover(&self, now_ns: u64, generation: Generation) {
        let has_backups = !self.status.backups().is_empty();
        self.status.set_role(if has_backups { Role::Primary } else { Role::Unprotected }, |s| {
            s.generation = generation.0;
            s.timeline.live_ns = now_ns;
            s.protection = if has_backups { ProtectionState::Protected } else { ProtectionState::TookOver };
        });
        if has_backups {
            let backups = self.status.lock().backups.join(", ");
            tracing::info!(%generation, backups, "took over; the old primary is a backup");
        } else {
            tracing::info!(%generation, "took over; running without a backup");
        }
    }

    /// Counts a guest reboot, and logs it subject to [`REBOOT_LOG_INTERVAL_NS`].
    fn report_reboot(&mut self, now_ns: u64, reboots: u64) {
        self.with_status(|s| s.machine.reboots = reboots);
        if self.reboot_logged_ns == 0 || now_ns.saturating_sub(self.reboot_logged_ns) >= REBOOT_LOG_INTERVAL_NS {
            self.reboot_logged_ns = now_ns;
            tracing::info!(reboots, "the guest has rebooted");
        }
    }

    pub(super) fn report_joined(&self, now_ns: u64, role: Role) {
        self.status.set_role(role, |s| {
            if std::mem::replace(&mut s.protection, ProtectionState::Protected) == ProtectionState::AwaitingBackup {
                let _ = self.sender.send(Event::AwaitBackup(false));
            }
            s.timeline.joined_ns = now_ns;
            s.join = None;
        });
        tracing::info!("protected: a backup has joined");
    }

    /// Logs `event` and updates the status.
    pub(super) fn report(&mut self, event: &ReplicaEvent) {
        let now = clock::now().0;
        match event {
            ReplicaEvent::BackupStalled => tracing::error!("a backup makes no progress; treating it as failed"),
            ReplicaEvent::BackupSuspected => {
                tracing::warn!("lost a backup; claiming the next generation to continue without it");
                self.with_status(|s| s.timeline.suspected_ns = now);
            }
            ReplicaEvent::BackupReleased => {
                tracing::info!("released a backup; claiming the next generation to continue without it");
                self.with_status(|s| s.timeline.suspected_ns = now);
            }
            ReplicaEvent::HandingOver(cause) => {
                if matches!(cause, HandoverCause::Terminate | HandoverCause::Operator(_)) {
                    tracing::info!("{cause}: handing the workload over to the backup");
                } else {
                    tracing::warn!("{cause}: handing the workload over to the backup");
                }
                self.status.set_role(Role::HandingOver, |s| s.timeline.suspected_ns = now);
            }
            ReplicaEvent::HandoverFailed(HandoverCause::Terminate) if self.status.lock().role != Role::Primary => {
                tracing::info!("this process is terminating, and has no backup; stopping the workload");
            }
            ReplicaEvent::HandoverFailed(cause) => {
                tracing::warn!("{cause}, but the workload was not handed over: no backup can take over");
            }
            ReplicaEvent::Joined => self.report_joined(now, Role::Backup),
            ReplicaEvent::TakeoverRequested => {
                tracing::info!("the primary is handing over; claiming the next generation");
                self.with_status(|s| {
                    s.timeline.heard_ns = self.heard_ns;
                    s.timeline.suspected_ns = now;
                });
            }
            ReplicaEvent::PrimarySuspected => {
                tracing::warn!("lost the primary; claiming the next generation to take over");
                self.with_status(|s| {
                    s.timeline.heard_ns = self.heard_ns;
                    s.timeline.suspected_ns = now;
                });
            }
            ReplicaEvent::ClaimWon(_) => self.with_status(|s| s.timeline.won_ns = now),
            ReplicaEvent::Replayed(icount) => {
                tracing::info!(%icount, "reached the last state that the primary sent");
                self.with_status(|s| s.timeline.replayed_ns = now);
            }
            ReplicaEvent::TookOver(generation) => self.report_takeover(now, *generation),
            ReplicaEvent::BecameUnprotected(generation) => {
                self.status.set_role(Role::Unprotected, |s| {
                    s.generation = generation.0;
                    s.timeline.won_ns = now;
                    s.protection = ProtectionState::BackupLost;
                });
                tracing::info!(%generation, "continuing without a backup");
            }
            ReplicaEvent::KeptBackups(generation) => self.report_kept_backups(now, *generation),
            ReplicaEvent::Rebooted(reboots) => self.report_reboot(now, *reboots),
            ReplicaEvent::StrategyUnsupported(strategy) => {
                tracing::error!("this kind of machine cannot use the strategy {strategy}; using lockstep")
            }
            ReplicaEvent::Diverged(d) => tracing::error!(icount = %d.icount, "the replicas differ: {}", d.difference),
            ReplicaEvent::BackupDiverged => {
                tracing::warn!("a backup has diverged; its log has the difference");
                self.with_status(|s| s.log.diverged_backups += 1);
            }
            ReplicaEvent::DigestMatched(icount) => {
                tracing::debug!(%icount, "state digests agree");
                self.with_status(|s| s.log.digests_agreed += 1);
            }
        }
    }
}
