//! What the hosts do when the replicas exchange their roles in a switchover. `pollux-replica` has the protocol.

use super::SystemIo;
use crate::election::claim::random_branch;
use anyhow::{Context, Result, ensure};
use pollux_api::{BranchId, JoinProgress, JoinStage, ProtectionState, Role};
use pollux_io::clock;
use pollux_protocol::JoinFailure;
use pollux_replica::PeerId;
use pollux_storage::label::LABEL_TIMEOUT;
use pollux_types::{Generation, PrimaryIdentity};
use std::sync::atomic::Ordering;

impl SystemIo {
    /// Implements [`pollux_replica::HostIo::begin_rejoin`].
    pub(super) fn accept_predecessor(&mut self, peer: PeerId) -> PrimaryIdentity {
        let claimant = self.claimant.as_ref().expect("a replica that has taken over has a store");
        let labeler = self.labeler.as_ref().expect("a replica with a store has a labeler");
        let backup = claimant.last_other_holder().expect("a replica that has taken over had a primary");
        tracing::info!(backup, "the old primary rejoins as the backup");
        self.addresses.insert(peer, backup.clone());
        self.is_rejoining = true;
        self.join.cancelled.store(false, Ordering::Release);
        let since_ns = clock::now().0;
        let mut status = self.status.lock();
        status.join = Some(JoinProgress { backup, stage: JoinStage::CatchUp, since_ns, ..JoinProgress::default() });
        status.join_error = None;
        PrimaryIdentity { holder: claimant.holder.clone(), branch: labeler.branch().0 }
    }

    /// Returns whether a client has cancelled the join of the old primary, which no other thread watches.
    pub(crate) fn is_rejoin_cancelled(&self) -> bool {
        self.is_rejoining && self.join.cancelled.load(Ordering::Acquire)
    }

    /// Shows the failure of a join in the status, if it was that of the old primary.
    pub(super) fn finish_rejoin(&mut self, outcome: Result<(), JoinFailure>) {
        let was_rejoining = std::mem::take(&mut self.is_rejoining);
        if was_rejoining && let Err(cause) = outcome {
            let mut status = self.status.lock();
            status.join = None;
            status.join_error = Some(format!("the old primary: {cause}"));
        }
    }

    /// Implements [`pollux_replica::HostIo::follow_successor`].
    pub(super) fn become_backup(
        &mut self,
        peer: PeerId,
        generation: Generation,
        primary: &PrimaryIdentity,
    ) -> Result<()> {
        pollux_arbiter::validate_name(&primary.holder).context("the new primary's name is invalid")?;
        self.reopen_nets()?;
        self.close_links_except(&[peer]);
        self.compressor = None;
        self.machine_replies.clear();
        // The label must not name this replica's branch when the successor's writes arrive.
        let labeler = self.labeler.as_mut().context("the replica has no store")?;
        labeler.follow(generation, BranchId(primary.branch), random_branch()?);
        ensure!(labeler.wait(generation, LABEL_TIMEOUT), "cannot label the disks");
        self.has_backup_label = true;
        self.update_lineages();
        self.claimant.as_ref().context("the replica has no store")?.add_holder(generation, &primary.holder);
        self.status.set_backups(Vec::new());
        self.status.set_role(Role::Joining, |status| {
            status.generation = generation.0;
            status.peer = self.addresses.get(&peer).cloned();
            status.protection = ProtectionState::Unprotected;
            status.join_error = None;
            status.paused = false;
        });
        tracing::info!(%generation, "handed over; rejoining as the backup");
        Ok(())
    }
}
