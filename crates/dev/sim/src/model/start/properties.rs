//! Safety and liveness properties of the startup model.

use super::step::{Action, backup_is_waiting, is_running, primary_is_waiting};
use super::world::{ExitReason, Failure, ProcessState, VM, World};
use pollux_arbiter::Claim;
use pollux_protocol::Role;
use pollux_types::Generation;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Fault-free steps after which a state counts as stuck. Covers the 30 s for which a primary retries
/// connecting.
const MAX_RECOVERY_STEPS: usize = 3_000;

impl World {
    /// Records the safety violation in this state, if any.
    pub(super) fn check(&mut self) {
        if self.failure.is_none() {
            self.failure = self.find_violation();
        }
    }

    fn claim_for(&self, generation: Generation) -> Option<Claim> {
        use pollux_arbiter::Arbiter;
        let Ok(claim) = self.ledger.clone().get_claim(VM, generation);
        claim
    }

    fn find_violation(&self) -> Option<Failure> {
        let newest = self.ledger.latest_claim(VM);
        for (process, state) in self.procs.iter().enumerate() {
            let ProcessState::Running(primary) = &state.state else { continue };
            let report = primary.status();
            let own = report.generation;
            if !is_running(primary) {
                continue;
            }
            if self.claim_for(own).is_none_or(|claim| claim.holder != self.name(process)) {
                return Some(Failure::RunsWithoutWin(process));
            }
            if report.role == Role::Unprotected && newest.is_some_and(|newest| newest.generation > own) {
                return Some(Failure::SplitBrain(process));
            }
        }
        // An end marker may follow only a generation in which the VM exited or never ran.
        let ran = self.ran.iter().filter(|own| !self.ended.contains(own));
        for own in ran {
            if self.claim_for(own.next()).is_some_and(|claim| claim.is_tombstone()) {
                return Some(Failure::RetiredForeignGeneration(*own));
            }
        }
        self.find_wait_without_deadline().map(Failure::WaitsWithoutDeadline)
    }

    /// Returns a process that waits for its peer without a deadline.
    fn find_wait_without_deadline(&self) -> Option<usize> {
        self.procs.iter().position(|state| match &state.state {
            ProcessState::Starting(start) => {
                !start.is_finished() && !primary_is_waiting(start) && start.clone().poll_action().is_none()
            }
            ProcessState::Listening(sessions) => sessions.values().any(|session| {
                let idle = session.start.clone().poll_action().is_none();
                idle && !session.awaits_admission && !session.start.is_finished() && !backup_is_waiting(&session.start)
            }),
            _ => false,
        })
    }

    /// Checks that the state recovers without further faults.
    pub fn recovers(&self) -> Result<(), Failure> {
        if self.failure.is_some() {
            return Ok(());
        }
        let result = catch_unwind(AssertUnwindSafe(|| self.run_without_faults()));
        result.unwrap_or_else(|_| Err(Failure::Panicked("without faults".into())))
    }

    fn run_without_faults(&self) -> Result<(), Failure> {
        let mut world = self.clone();
        for _ in 0..MAX_RECOVERY_STEPS {
            let mut next = Vec::new();
            world.fault_free_actions(&mut next);
            if next.is_empty() {
                world.deadlines(&mut next);
            }
            let Some(action) = next.first() else { return world.check_final_state() };
            world.apply_action(*action);
            world.check();
            if let Some(failure) = world.failure {
                return Err(failure);
            }
        }
        let starts = |side: &ProcessState| matches!(side, ProcessState::Starting(_));
        Err(Failure::Stuck(world.states().position(starts).unwrap_or(0)))
    }

    /// Appends the timeouts of starting processes and of replicas that retry a claim.
    fn deadlines(&self, next: &mut Vec<Action>) {
        for (process, state) in self.procs.iter().enumerate() {
            let claims = match &state.state {
                ProcessState::Running(primary) => primary.status().role == Role::Claiming,
                ProcessState::BackingUp(backup, _) => backup.status().role == Role::Claiming,
                _ => true,
            };
            if claims {
                self.ticks(process, next);
            }
        }
    }

    /// Checks that a shutdown or failed start leaves the VM restartable, unless the holder is still running,
    /// crashed or could not reach the arbiter.
    fn check_final_state(&self) -> Result<(), Failure> {
        let Some(newest) = self.ledger.latest_claim(VM).filter(|claim| !claim.is_tombstone()) else { return Ok(()) };
        let exited_holder = self.procs.iter().enumerate().find(|(process, state)| {
            let has_exited = matches!(
                &state.state,
                ProcessState::ExitReason(ExitReason::GaveUp(_) | ExitReason::Ended | ExitReason::Held)
            );
            has_exited && !state.retire_failed && self.name(*process) == newest.holder
        });
        exited_holder.map_or(Ok(()), |_| Err(Failure::NotFree(newest.holder.clone())))
    }
}
