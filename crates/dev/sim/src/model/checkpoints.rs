//! Models how `pollux-replica` drives the checkpoint strategy, in which the backup applies checkpoints instead of
//! replaying the log.
//!
//! A checkpoint has two parts: the machine state and the end marker. As in the replication loop, parts are queued after
//! outputs are released and before messages are sent. `pollux-protocol` decides when a checkpoint is allowed and when
//! it replaces the log.

use super::state::{ModelState, ProcessState};
use super::step::{NO_TIME, icount};
use super::stub_machine::StubMachine;
use pollux_protocol::Strategy;
use pollux_types::{CheckpointConfig, CheckpointPart, RecordBody};
use std::num::NonZeroU32;
use std::sync::Arc;

/// The interval is irrelevant, because the model takes a checkpoint whenever one is allowed.
const STRATEGY: Strategy = Strategy::Checkpoint(CheckpointConfig { every_ms: NonZeroU32::MAX, cold: false });

impl ModelState {
    /// Records the strategy in the replication log when the primary gets a backup.
    pub(super) fn log_strategy(&mut self, host: usize) {
        let host_state = &mut self.hosts[host];
        if let (true, ProcessState::Active(primary)) = (self.budget.use_checkpoints, &mut host_state.process) {
            let primary = Arc::make_mut(primary);
            primary.append_record(icount(host_state.machine.icount), RecordBody::Control(STRATEGY.control_record()));
            primary.set_strategy(STRATEGY);
            host_state.checkpoint_parts.clear();
        }
    }

    /// Returns whether a new checkpoint is allowed.
    pub(super) fn can_checkpoint(&self, host: usize) -> bool {
        let host_state = &self.hosts[host];
        let allowed = matches!(&host_state.process, ProcessState::Active(primary) if primary.may_begin_checkpoint());
        allowed && !host_state.paused && host_state.checkpoint_parts.is_empty() && self.budget.checkpoints > 0
    }

    /// Flushes the log and captures the machine state.
    pub(super) fn take_checkpoint(&mut self, host: usize) -> bool {
        let host_state = &mut self.hosts[host];
        let (now, position) = (host_state.now(), icount(host_state.machine.icount));
        let ProcessState::Active(primary) = &mut host_state.process else { return false };
        let primary = Arc::make_mut(primary);
        primary.flush(now, position, NO_TIME);
        primary.append_record(position, RecordBody::Progress);
        primary.flush(now, position, NO_TIME);
        if primary.begin_checkpoint().is_none() {
            return false;
        }
        self.budget.checkpoints -= 1;
        host_state.checkpoint_parts = vec![CheckpointPart::End, CheckpointPart::Machine(host_state.machine.to_bytes())];
        self.run_commands(host);
        true
    }

    /// Queues as many checkpoint parts as fit.
    pub(super) fn queue_checkpoint_parts(&mut self, host: usize) {
        let host_state = &mut self.hosts[host];
        let ProcessState::Active(primary) = &mut host_state.process else { return host_state.checkpoint_parts.clear() };
        if !primary.is_checkpointing() {
            return host_state.checkpoint_parts.clear();
        }
        while let Some(part) = host_state.checkpoint_parts.pop_if(|part| primary.can_send_part(part)) {
            Arc::make_mut(primary).queue_part(part);
        }
    }

    /// Installs the newest usable checkpoint on a backup. Returns false if there is none.
    pub(super) fn install_checkpoint(&mut self, host: usize) -> bool {
        let host_state = &mut self.hosts[host];
        let now = host_state.now();
        let ProcessState::Standby(backup) = &mut host_state.process else { return false };
        if !self.budget.use_checkpoints {
            return false;
        }
        let backup = Arc::make_mut(backup);
        backup.set_replay_ahead(self.budget.replay_ahead);
        let Some(checkpoint) = backup.poll_checkpoint() else { return false };
        host_state.machine = StubMachine::from_bytes(&checkpoint.machine);
        host_state.from_checkpoint = true;
        host_state.unconfirmed.clear();
        backup.skip_to(checkpoint.lsn);
        backup.handle_executed(now, icount(host_state.machine.icount), NO_TIME);
        self.run_commands(host);
        true
    }
}
