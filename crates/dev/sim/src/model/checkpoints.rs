//! Models how `pollux-replica` drives the checkpoint strategy.
//!
//! A checkpoint has two parts: the machine state and the end marker. As in the replication loop, parts are
//! queued after releases and before messages. `pollux-protocol` decides when a checkpoint is allowed and when
//! it replaces the log.

use super::step::{NO_TIME, icount};
use super::toy::ToyMachine;
use super::world::{ProcessState, World};
use pollux_protocol::Strategy;
use pollux_types::{CheckpointConfig, CheckpointPart, RecordBody};
use std::num::NonZeroU32;
use std::sync::Arc;

/// The interval is irrelevant, because the model takes a checkpoint whenever one is allowed.
const STRATEGY: Strategy = Strategy::Checkpoint(CheckpointConfig { every_ms: NonZeroU32::MAX, cold: false });

impl World {
    /// Logs the strategy when the primary gets a backup.
    pub(super) fn log_strategy(&mut self, host: usize) {
        let state = &mut self.hosts[host];
        if let (true, ProcessState::Active(primary)) = (self.budget.by_checkpoints, &mut state.side) {
            let primary = Arc::make_mut(primary);
            primary.append_record(icount(state.toy.icount), RecordBody::Control(STRATEGY.control_record()));
            primary.set_strategy(STRATEGY);
        }
    }

    /// Returns whether a new checkpoint is allowed.
    pub(super) fn can_checkpoint(&self, host: usize) -> bool {
        let state = &self.hosts[host];
        let allowed = matches!(&state.side, ProcessState::Active(primary) if primary.may_begin_checkpoint());
        allowed && !state.paused && state.parts.is_empty() && self.budget.checkpoints > 0
    }

    /// Flushes the log and captures the machine state.
    pub(super) fn take_checkpoint(&mut self, host: usize) -> bool {
        let state = &mut self.hosts[host];
        let (now, position) = (state.now(), icount(state.toy.icount));
        let ProcessState::Active(primary) = &mut state.side else { return false };
        let primary = Arc::make_mut(primary);
        primary.flush(now, position, NO_TIME);
        primary.append_record(position, RecordBody::Progress);
        primary.flush(now, position, NO_TIME);
        if primary.begin_checkpoint().is_none() {
            return false;
        }
        self.budget.checkpoints -= 1;
        state.parts = vec![CheckpointPart::End, CheckpointPart::Machine(state.toy.to_bytes())];
        self.run_commands(host);
        true
    }

    /// Queues as many checkpoint parts as fit.
    pub(super) fn queue_parts(&mut self, host: usize) {
        let state = &mut self.hosts[host];
        let ProcessState::Active(primary) = &mut state.side else { return state.parts.clear() };
        if !primary.is_checkpointing() {
            return state.parts.clear();
        }
        while let Some(part) = state.parts.pop_if(|part| primary.can_send_part(part)) {
            Arc::make_mut(primary).queue_part(part);
        }
    }

    /// Installs the newest usable checkpoint on a backup. Returns false if there is none.
    pub(super) fn install_checkpoint(&mut self, host: usize) -> bool {
        let state = &mut self.hosts[host];
        let now = state.now();
        let ProcessState::Standby(backup) = &mut state.side else { return false };
        if !self.budget.by_checkpoints {
            return false;
        }
        let backup = Arc::make_mut(backup);
        backup.set_replay_ahead(self.budget.warm);
        let Some(checkpoint) = backup.poll_checkpoint() else { return false };
        state.toy = ToyMachine::from_bytes(&checkpoint.machine);
        state.from_checkpoint = true;
        state.unconfirmed.clear();
        backup.skip_to(checkpoint.lsn);
        backup.handle_executed(now, icount(state.toy.icount), NO_TIME);
        self.run_commands(host);
        true
    }
}
