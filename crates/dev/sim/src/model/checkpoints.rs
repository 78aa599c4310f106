//! Models how `pollux-replication` drives the `checkpoint` and `remus` strategies, in which the backup applies checkpoints instead of
//! replaying the log.
//!
//! A checkpoint has the outputs that it carries, the machine state and the end marker. As in the replication loop, parts are queued after
//! outputs are released and before messages are sent. `pollux-protocol` decides when a checkpoint is allowed and when
//! it replaces the log.

use super::state::{ModelState, ProcessState, UnconfirmedOutput};
use super::step::{NO_TIME, icount};
use super::stub_machine::{StubMachine, StubOutput};
use pollux_protocol::Strategy;
use pollux_types::{CheckpointConfig, CheckpointPart, RecordBody};
use std::num::NonZeroU32;
use std::sync::Arc;

/// The interval is irrelevant, because the model takes a checkpoint whenever one is allowed.
const STRATEGY: Strategy = Strategy::Checkpoint(CheckpointConfig { every_ms: NonZeroU32::MAX, cold: false });
pub(super) const REMUS: Strategy = Strategy::Remus { every_ms: NonZeroU32::MAX };

impl ModelState {
    /// Records the strategy in the replication log when the primary gets a backup.
    pub(super) fn log_strategy(&mut self, host: usize) {
        let ProcessState::Primary(primary) = &self.hosts[host].process else { return };
        if self.budget.use_checkpoints {
            self.set_strategy(host, STRATEGY);
        } else if self.budget.use_remus && !primary.is_checkpointing() {
            self.set_strategy(host, REMUS);
        }
    }

    fn set_strategy(&mut self, host: usize, strategy: Strategy) {
        let host_state = &mut self.hosts[host];
        if let ProcessState::Primary(primary) = &mut host_state.process {
            let primary = Arc::make_mut(primary);
            primary.append_record(icount(host_state.machine.icount), RecordBody::Control(strategy.control_record()));
            primary.set_strategy(strategy);
            host_state.checkpoint_parts.clear();
        }
    }

    /// Returns false if the strategy may not change now.
    pub(super) fn change_strategy(&mut self, host: usize) -> bool {
        let ProcessState::Primary(primary) = &self.hosts[host].process else { return false };
        if primary.backups().next().is_none() || (primary.is_speculating() && !primary.is_synchronized()) {
            return false;
        }
        self.set_strategy(host, if primary.is_speculating() { Strategy::Lockstep } else { REMUS });
        self.budget.strategy_changes -= 1;
        self.flush_log(host);
        true
    }

    /// Returns whether an output or a join waits for a checkpoint that can begin.
    fn needs_checkpoint(&self, host: usize) -> bool {
        matches!(&self.hosts[host].process, ProcessState::Primary(primary) if primary.is_speculating() && primary.is_checkpoint_due())
    }

    /// Does what a fault-free primary with `remus` must do.
    pub(super) fn take_needed_checkpoint(&mut self, host: usize) {
        if self.needs_checkpoint(host) {
            self.take_checkpoint(host);
        } else if self.budget.use_remus {
            self.flush_log(host);
        }
    }

    /// Returns whether a new checkpoint is allowed.
    pub(super) fn can_checkpoint(&self, host: usize) -> bool {
        let host_state = &self.hosts[host];
        let allowed = matches!(&host_state.process, ProcessState::Primary(primary) if primary.may_begin_checkpoint());
        let is_wanted = self.budget.checkpoints > 0 || self.needs_checkpoint(host);
        allowed && !host_state.paused && host_state.checkpoint_parts.is_empty() && is_wanted
    }

    /// Flushes the log and captures the machine state.
    pub(super) fn take_checkpoint(&mut self, host: usize) -> bool {
        let is_optional = !self.needs_checkpoint(host);
        let host_state = &mut self.hosts[host];
        let now = host_state.now();
        let position = icount(host_state.machine.icount);
        let ProcessState::Primary(primary) = &mut host_state.process else { return false };
        let primary = Arc::make_mut(primary);
        primary.flush(now, position, NO_TIME);
        primary.append_record(position, RecordBody::Progress);
        primary.flush(now, position, NO_TIME);
        if primary.begin_checkpoint().is_none() {
            return false;
        }
        self.budget.checkpoints -= u8::from(is_optional);
        host_state.checkpoint_parts = vec![CheckpointPart::End, CheckpointPart::Machine(host_state.machine.to_bytes())];
        let outputs = Vec::from_iter(primary.carried_outputs().cloned());
        host_state.checkpoint_parts.extend((!outputs.is_empty()).then_some(CheckpointPart::Outputs(outputs)));
        self.run_commands(host);
        true
    }

    /// Queues as many checkpoint parts as fit.
    pub(super) fn queue_checkpoint_parts(&mut self, host: usize) {
        let host_state = &mut self.hosts[host];
        let ProcessState::Primary(primary) = &mut host_state.process else {
            return host_state.checkpoint_parts.clear();
        };
        if !primary.is_checkpointing() {
            return host_state.checkpoint_parts.clear();
        }
        while let Some(part) = host_state.checkpoint_parts.pop_if(|part| primary.can_send_part(part)) {
            Arc::make_mut(primary).queue_part(part);
            // The window for parts may be full, so that earlier ones are acknowledged before the end is queued.
            if self.budget.use_remus && host_state.checkpoint_parts.len() == 1 {
                break;
            }
        }
    }

    /// Installs the newest usable checkpoint on a backup. Returns false if there is none.
    pub(super) fn install_checkpoint(&mut self, host: usize) -> bool {
        let host_state = &mut self.hosts[host];
        let now = host_state.now();
        let ProcessState::Backup(backup) = &mut host_state.process else { return false };
        if !self.budget.use_checkpoints && !self.budget.use_remus {
            return false;
        }
        let backup = Arc::make_mut(backup);
        backup.set_replay_ahead(self.budget.replay_ahead);
        let Some(checkpoint) = backup.poll_checkpoint() else { return false };
        host_state.machine = StubMachine::from_bytes(&checkpoint.machine);
        host_state.from_checkpoint = true;
        let outputs = checkpoint.outputs.iter().filter_map(StubOutput::from_output);
        host_state.unconfirmed =
            outputs.map(|output| UnconfirmedOutput { barrier_lsn: Some(checkpoint.lsn), output }).collect();
        backup.skip_to(checkpoint.lsn);
        backup.handle_executed(now, icount(host_state.machine.icount), NO_TIME);
        self.run_commands(host);
        true
    }
}
