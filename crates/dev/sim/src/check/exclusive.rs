//! Checks mutual exclusion. In each generation at most one host releases outputs. A host runs unprotected, or
//! in a generation after the first, only if it won that generation at the arbiter. At most one host runs
//! unprotected at a time.
//!
//! Outputs of an older generation may still leave after those of a newer one, because an acknowledgement can
//! be in flight during a takeover. Such outputs belong to the survivor's history (see `outputs`) and look
//! like delayed packets to clients.

use super::Failure;
use super::rules::{NO_CLAIM_AFTER_RELEASE, NO_CLAIM_BEFORE_JOIN};
use crate::fault::{HostId, NAMES};
use crate::host::ProcessHistory;
use pollux_protocol::Role;
use std::collections::{BTreeMap, BTreeSet};

const NAME: &str = "at most one host runs the VM";

/// Tracks the host that released outputs in each generation, and the unprotected primaries.
#[derive(Debug, Default)]
pub(crate) struct ExclusionChecker {
    released_by: BTreeMap<u64, HostId>,
    solo_hosts: BTreeSet<HostId>,
    /// Outputs of an older generation that left after the first of a newer one.
    pub(crate) late: u64,
}

impl ExclusionChecker {
    /// Checks a host after a loop iteration in which it released `released` outputs. `holder` is the host
    /// that won `generation` at the arbiter.
    pub(crate) fn handle_iteration(
        &mut self,
        host: HostId,
        role: Role,
        generation: u64,
        released: usize,
        holder: Option<HostId>,
    ) -> Result<(), Failure> {
        let name = NAMES[host];
        self.handle_exit(host);
        if role == Role::Unprotected {
            self.solo_hosts.insert(host);
        }
        if role == Role::Unprotected && holder != Some(host) {
            return Err(Failure(
                NAME,
                format!("{name} runs unprotected in generation {generation}, which it has not won"),
            ));
        }
        if self.solo_hosts.len() > 1 {
            return Err(Failure(NAME, format!("{} hosts run unprotected", self.solo_hosts.len())));
        }
        if released == 0 {
            return Ok(());
        }
        let first = *self.released_by.entry(generation).or_insert(host);
        if first != host {
            let first = NAMES[first];
            return Err(Failure(NAME, format!("{first} and {name} have both released in generation {generation}")));
        }
        if holder != Some(host) {
            return Err(Failure(NAME, format!("{name} released in generation {generation}, which it has not won")));
        }
        if self.released_by.keys().next_back().is_some_and(|newest| *newest > generation) {
            self.late += released as u64;
        }
        Ok(())
    }

    /// Checks a claim. A backup may claim only if it has received a message from its primary (otherwise the
    /// VM may never have run), has finished joining, and has not been released.
    pub(crate) fn handle_claim(host: HostId, is_backup: bool, history: &ProcessHistory) -> Result<(), Failure> {
        let (name, description) = match history {
            _ if !is_backup => return Ok(()),
            ProcessHistory { is_joining: true, joined_at: None, .. } => {
                (NO_CLAIM_BEFORE_JOIN, "but has not finished joining")
            }
            ProcessHistory { released: true, .. } => (NO_CLAIM_AFTER_RELEASE, "but was released"),
            ProcessHistory { first_message_at: None, .. } => {
                ("no takeover of a VM that may never have run", "but never received a message from its primary")
            }
            _ => return Ok(()),
        };
        Err(Failure(name, format!("{} claims, {description}", NAMES[host])))
    }

    /// Clears the per-generation state, because generation numbering restarts.
    pub(crate) fn reset_generations(&mut self) {
        self.released_by.clear();
    }

    pub(crate) fn handle_exit(&mut self, host: HostId) {
        self.solo_hosts.remove(&host);
    }
}
