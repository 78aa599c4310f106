//! Safety and liveness properties of the startup model.
//!
//! A process becomes the primary by winning a claim for a generation (failover number) in the store. When the VM stops,
//! the process writes a tombstone after that generation, so that the VM may be started again.

use super::state::{ExitReason, Failure, ProcessState, StartupState, VM_NAME};
use super::step::{Action, backup_is_waiting, is_primary, primary_is_waiting};
use pollux_arbiter::Claim;
use pollux_protocol::Role;
use pollux_types::Generation;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Fault-free steps after which a state counts as stuck. Covers the 30 s for which a primary retries
/// connecting.
const MAX_RECOVERY_STEPS: usize = 3_000;

impl StartupState {
    /// Records the safety violation in this state, if any.
    pub(super) fn check_safety(&mut self) {
        if self.failure.is_none() {
            self.failure = self.find_violation();
        }
    }

    fn claim_for(&self, generation: Generation) -> Option<Claim> {
        use pollux_arbiter::Arbiter;
        let Ok(claim) = self.arbiter.clone().get_claim(VM_NAME, generation);
        claim
    }

    fn find_violation(&self) -> Option<Failure> {
        let newest = self.arbiter.latest_claim(VM_NAME);
        for (process, process_state) in self.processes.iter().enumerate() {
            let ProcessState::Running(primary) = &process_state.state else { continue };
            let status = primary.status();
            let generation = status.generation;
            if !is_primary(primary) {
                continue;
            }
            if self.claim_for(generation).is_none_or(|claim| claim.holder != self.holder_name(process)) {
                return Some(Failure::RunsWithoutWin(process));
            }
            if status.role == Role::Unprotected && newest.is_some_and(|newest| newest.generation > generation) {
                return Some(Failure::SplitBrain(process));
            }
        }
        // A tombstone may follow only a generation in which the VM exited or never ran.
        let ran = self.ran_generations.iter().filter(|generation| !self.ended_generations.contains(generation));
        for generation in ran {
            if self.claim_for(generation.next()).is_some_and(|claim| claim.is_tombstone()) {
                return Some(Failure::RetiredForeignGeneration(*generation));
            }
        }
        self.find_wait_without_deadline().map(Failure::WaitsWithoutDeadline)
    }

    /// Returns a process that waits for its peer without a deadline.
    fn find_wait_without_deadline(&self) -> Option<usize> {
        self.processes.iter().position(|process_state| match &process_state.state {
            ProcessState::Starting(pairing) => {
                !pairing.is_finished() && !primary_is_waiting(pairing) && pairing.clone().poll_action().is_none()
            }
            ProcessState::Listening(sessions) => sessions.values().any(|session| {
                let idle = session.pairing.clone().poll_action().is_none();
                idle && !session.awaits_admission
                    && !session.pairing.is_finished()
                    && !backup_is_waiting(&session.pairing)
            }),
            _ => false,
        })
    }

    /// Checks that the state recovers without further faults.
    pub fn check_recovery(&self) -> Result<(), Failure> {
        if self.failure.is_some() {
            return Ok(());
        }
        let result = catch_unwind(AssertUnwindSafe(|| self.run_without_faults()));
        result.unwrap_or_else(|_| Err(Failure::Panicked("panic during the fault-free continuation".into())))
    }

    fn run_without_faults(&self) -> Result<(), Failure> {
        let mut continuation = self.clone();
        for _ in 0..MAX_RECOVERY_STEPS {
            let mut actions = Vec::new();
            continuation.fault_free_actions(&mut actions);
            if actions.is_empty() {
                continuation.timeout_actions(&mut actions);
            }
            let Some(action) = actions.first() else { return continuation.check_final_state() };
            continuation.apply_action(*action);
            continuation.check_safety();
            if let Some(failure) = continuation.failure {
                return Err(failure);
            }
        }
        let is_starting = |activity: &ProcessState| matches!(activity, ProcessState::Starting(_));
        Err(Failure::Stuck(continuation.process_states().position(is_starting).unwrap_or(0)))
    }

    /// Appends the timeouts of starting processes and of replicas that retry a claim.
    fn timeout_actions(&self, actions: &mut Vec<Action>) {
        for (process, process_state) in self.processes.iter().enumerate() {
            let has_timeout = match &process_state.state {
                ProcessState::Running(primary) => primary.status().role == Role::Claiming,
                ProcessState::BackingUp(backup, _) => backup.status().role == Role::Claiming,
                _ => true,
            };
            if has_timeout {
                self.tick_actions(process, actions);
            }
        }
    }

    /// Checks that a shutdown or failed start leaves the VM restartable, unless the primary is still running, crashed
    /// or could not reach the store.
    fn check_final_state(&self) -> Result<(), Failure> {
        let Some(newest) = self.arbiter.latest_claim(VM_NAME).filter(|claim| !claim.is_tombstone()) else {
            return Ok(());
        };
        let exited_holder = self.processes.iter().enumerate().find(|(process, process_state)| {
            let has_exited = matches!(
                &process_state.state,
                ProcessState::Exited(ExitReason::StartFailed(_) | ExitReason::VmExited | ExitReason::AlreadyRunning)
            );
            has_exited && !process_state.retire_failed && self.holder_name(*process) == newest.holder
        });
        exited_holder.map_or(Ok(()), |_| Err(Failure::NotRestartable(newest.holder.clone())))
    }
}
