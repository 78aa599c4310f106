//! Checks that at most one host acts as the primary. To become primary for a generation (failover number), a host must
//! win a claim at the arbiter (the store's primary-election interface).
//!
//! - In each generation, at most one host releases outputs to clients.
//! - A host runs without a backup, or in a generation after the first, only if it has won that generation.
//! - At most one host runs without a backup at a time.
//!
//! Outputs of an older generation may still leave after those of a newer one, because an acknowledgement can be in
//! flight during a takeover. The new primary has produced the same outputs (see `outputs`), so clients see them as
//! delayed packets.

use super::Failure;
use super::rules::{NO_CLAIM_AFTER_RELEASE, NO_CLAIM_BEFORE_JOIN};
use crate::fault::{HOST_NAMES, HostId};
use crate::host::ProcessHistory;
use pollux_protocol::Role;
use std::collections::{BTreeMap, BTreeSet};

const PROPERTY: &str = "at most one host runs the VM";

/// Tracks the host that released outputs in each generation, and the unprotected primaries.
#[derive(Debug, Default)]
pub(crate) struct ExclusionChecker {
    released_by: BTreeMap<u64, HostId>,
    unprotected_hosts: BTreeSet<HostId>,
    /// Outputs of an older generation that left after the first of a newer one.
    pub(crate) late_outputs: u64,
}

impl ExclusionChecker {
    /// Checks a host after a loop iteration in which it released `released` outputs. `holder` is the host
    /// that won `generation` at the arbiter.
    pub(crate) fn handle_iteration(
        &mut self,
        host: HostId,
        role: Role,
        generation: u64,
        released_outputs: usize,
        holder: Option<HostId>,
    ) -> Result<(), Failure> {
        let name = HOST_NAMES[host];
        self.handle_exit(host);
        if role == Role::Unprotected {
            self.unprotected_hosts.insert(host);
        }
        if role == Role::Unprotected && holder != Some(host) {
            return Err(Failure(
                PROPERTY,
                format!("{name} runs unprotected in generation {generation}, which it has not won"),
            ));
        }
        if self.unprotected_hosts.len() > 1 {
            return Err(Failure(PROPERTY, format!("{} hosts run unprotected", self.unprotected_hosts.len())));
        }
        if released_outputs == 0 {
            return Ok(());
        }
        let first = *self.released_by.entry(generation).or_insert(host);
        if first != host {
            let first = HOST_NAMES[first];
            return Err(Failure(
                PROPERTY,
                format!("{first} and {name} both released outputs in generation {generation}"),
            ));
        }
        if holder != Some(host) {
            return Err(Failure(
                PROPERTY,
                format!("{name} released outputs in generation {generation}, which it has not won"),
            ));
        }
        if self.released_by.keys().next_back().is_some_and(|newest| *newest > generation) {
            self.late_outputs += released_outputs as u64;
        }
        Ok(())
    }

    /// Checks a host's attempt to become primary. A backup may try only if it has received a message from its primary
    /// (otherwise the VM may never have run), has finished its join, and has not been dismissed by its primary.
    pub(crate) fn handle_claim(host: HostId, is_backup: bool, history: &ProcessHistory) -> Result<(), Failure> {
        let (property, description) = match history {
            _ if !is_backup => return Ok(()),
            ProcessHistory { is_joining: true, joined_at: None, .. } => {
                (NO_CLAIM_BEFORE_JOIN, "but has not finished its join")
            }
            ProcessHistory { was_dismissed: true, .. } => (NO_CLAIM_AFTER_RELEASE, "but its primary has dismissed it"),
            ProcessHistory { first_message_at: None, .. } => {
                ("no takeover of a VM that may never have run", "but never received a message from its primary")
            }
            _ => return Ok(()),
        };
        Err(Failure(property, format!("{} tried to become primary, {description}", HOST_NAMES[host])))
    }

    /// Clears the per-generation state. Called when the store is cleared and generation numbers restart.
    pub(crate) fn reset_generations(&mut self) {
        self.released_by.clear();
    }

    pub(crate) fn handle_exit(&mut self, host: HostId) {
        self.unprotected_hosts.remove(&host);
    }
}
