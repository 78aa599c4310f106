//! How the primary drops a backup, and keeps the other one across the claim that this needs.
//!
//! ```text
//!  backup A is lost ──► Retain to B ──► B confirms ──► claim ── won ──► primary of B in the next generation
//! ```
//!
//! A *claim* is a replica's attempt to become primary for the next generation (failover number). A dropped backup lacks
//! later outputs, so the primary releases none until it has won the generation that this backup could win.
//!
//! The primary may fail after it has won and before B learns of it. `Retain` therefore allows B to claim the generation
//! after that one too (`backup/retention.rs`).
//!
//! Invariant: a backup that was sent `Retain` counts in the next generation. If it is lost meanwhile, the primary must
//! win a further generation before it releases an output.

use super::{Primary, PrimaryCommand, State, Trigger};
use crate::peer::{Peer, PeerId, Retention};
use crate::types::{GoodbyeReason, HostTime, Message};
use alloc::vec::Vec;

/// Maximum number of backups of one primary, not counting one that is still joining. A workload has up to two, and a
/// third while one of them is being replaced.
pub const MAX_BACKUPS: usize = 3;

/// A backup that no longer receives the log.
#[derive(Clone, Hash, Debug)]
pub(super) struct DroppedBackup {
    pub(super) id: PeerId,
    /// Whether it was sent `Retain` in this generation.
    counts_in_next_generation: bool,
}

impl Primary {
    /// Tells every backup to leave without claiming. The primary still claims the next generation, because the message
    /// may be lost, and so that the labels of the backups' disks identify them as stale.
    pub fn dismiss_all_backups(&mut self, now: HostTime) {
        self.dismiss(now, |_| true);
    }

    /// Like [`Primary::dismiss_all_backups`], for one backup. Ignores an unknown `id`.
    pub fn dismiss_backup(&mut self, now: HostTime, id: PeerId) {
        self.dismiss(now, |peer| peer.id == id);
    }

    fn dismiss(&mut self, now: HostTime, is_selected: impl Fn(&Peer) -> bool) {
        let goodbye = Message::Goodbye { generation: self.generation, reason: GoodbyeReason::Leaving };
        self.messages.extend(self.peers.iter().filter(|peer| is_selected(peer)).map(|peer| (peer.id, goodbye.clone())));
        self.drop_backups(now, is_selected);
        self.check_invariants();
    }

    /// Handles a backup that has left, has lost its link or has violated the protocol.
    pub(super) fn handle_backup_gone(&mut self, now: HostTime, id: PeerId) {
        if self.is_handing_over_to(id) {
            self.transition(Trigger::HandoverWaitEnded(now));
        }
        self.drop_backups(now, |peer| peer.id == id);
    }

    /// Asks the arbiter about a newer generation, which counts only once the arbiter confirms it. An unprotected primary
    /// ignores it, because only a backup could have won the next generation.
    pub(super) fn handle_newer_generation(&mut self, now: HostTime, from: PeerId) {
        if self.backups().chain(self.dropped.iter().map(|backup| backup.id)).any(|id| id == from) {
            self.handle_backup_gone(now, from);
        } else {
            self.drop_backups(now, |_| true);
        }
        self.transition(Trigger::HandoverWaitEnded(now));
    }

    /// Drops the backups that have timed out or stalled.
    pub(super) fn drop_failed_backups(&mut self, now: HostTime) {
        let config = &self.config;
        let mut failed = Vec::new();
        for peer in &mut self.peers {
            if now >= peer.failure_deadline() {
                failed.push(peer.id);
            } else if peer.check_stalled(now, config.send_window_bytes, config.strategy.backup_executes())
                || peer.is_confirmation_overdue(now, config.stall_timeout)
            {
                self.commands.push_back(PrimaryCommand::BackupStalled);
                failed.push(peer.id);
            }
        }
        self.drop_backups(now, |peer| failed.contains(&peer.id));
    }

    fn drop_backups(&mut self, now: HostTime, is_selected: impl Fn(&Peer) -> bool) {
        if self.remove_peers(is_selected) {
            if let Some(follower) = self.awaited_follower().filter(|id| self.backups().all(|backup| backup != *id)) {
                self.stop_awaiting_follower(follower);
            }
            self.transition(Trigger::BackupGone(now));
        }
    }

    /// Stops sending the log to the selected backups. Returns whether there were any.
    pub(super) fn remove_peers(&mut self, is_selected: impl Fn(&Peer) -> bool) -> bool {
        let count = self.peers.len();
        let to_dropped =
            |peer: Peer| DroppedBackup { id: peer.id, counts_in_next_generation: peer.retention != Retention::None };
        self.dropped.extend(self.peers.extract_if(.., |peer| is_selected(peer)).map(to_dropped));
        if self.peers.len() == count {
            return false;
        }
        if self.peers.is_empty() {
            self.unsent.clear();
            self.checkpoints.is_enabled = false;
        }
        self.lag.reset();
        self.lag_steps = 0;
        self.update_acked();
        self.finish_checkpoint_if_installed();
        true
    }

    /// Tells the remaining backups that they also count in the next generation.
    pub(super) fn retain_backups(&mut self, now: HostTime) {
        for peer in &mut self.peers {
            peer.retention = Retention::Announced(now);
            self.messages.push_back((peer.id, Message::Retain { generation: self.generation }));
        }
    }

    /// Returns whether the claim may be sent. If the primary won and failed before a backup had `Retain`, no replica
    /// could continue the workload.
    pub(super) fn is_retention_confirmed(&self) -> bool {
        self.peers.iter().all(|peer| peer.retention == Retention::Confirmed)
    }

    /// Continues with the remaining backups after a won claim.
    pub(super) fn enter_next_generation(&mut self, now: HostTime) {
        self.generation = self.generation.next();
        self.successor = None;
        let generation = self.generation;
        self.dropped.retain_mut(|backup| core::mem::take(&mut backup.counts_in_next_generation));
        for peer in self.peers.iter_mut() {
            peer.retention = Retention::None;
            peer.was_retained = true;
        }
        if !self.dropped.is_empty() {
            return self.start_claim(now);
        }
        self.handed_over = false;
        if self.peers.is_empty() {
            self.state = State::Unprotected;
            self.open_gate();
            self.commands.push_back(PrimaryCommand::BecameUnprotected { generation });
        } else {
            self.state = State::Primary;
            self.heartbeats_due.extend(self.peers.iter().map(|peer| peer.id));
            self.commands.push_back(PrimaryCommand::KeptBackups { generation });
        }
    }
}
