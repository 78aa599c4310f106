//! Safety and liveness properties of the protocol model.
//!
//! [`ModelState::check_safety`] runs on each state. [`ModelState::check_liveness`] continues a copy of each state
//! without faults and requires it to recover in bounded time. This is stronger than requiring that some path recovers.
//!
//! `step` detects the violations that show up during a transition, such as inconsistent outputs. The *holder* is the
//! process that won the primary election for the newest generation (failover number).

use super::recovery_cache::{Continuation, RecoveryCache};
use super::state::{DownReason, Failure, Host, ModelState, ProcessState};
use super::stub_machine::SLICE_STEPS;
use pollux_protocol::{HaltReason, Role, RunMode};

/// Fault-free rounds, of one time unit each, in which the system must settle.
const SETTLE_ROUNDS: usize = 9;
/// Additional rounds in which a running VM must release an output.
const RUNNING_ROUNDS: usize = 3;

impl ModelState {
    /// Returns the safety violation in this state, if any.
    #[must_use]
    pub fn check_safety(&self) -> Option<Failure> {
        if self.hosts.iter().any(Host::overestimates_lease) {
            return Some(Failure::ReleasedWithoutLease);
        }
        // Heartbeats are log records, so they overflow a one-record send window while the backup does not execute the
        // log. The peer may then be reported as faulty.
        let has_default_window = self.budget.window_records == 0;
        let reported_peer_fault = |host_state: &Host| {
            matches!(&host_state.process, ProcessState::Down(DownReason::Halted(HaltReason::ProtocolViolation(_))))
        };
        if has_default_window
            && self
                .hosts
                .iter()
                .enumerate()
                .any(|(host, host_state)| reported_peer_fault(host_state) && !self.has_lost_messages(host))
        {
            return Some(Failure::FalsePeerFault);
        }
        let mut unprotected_count = 0;
        for host_state in self.hosts.iter().filter(|host_state| host_state.runs_unprotected()) {
            unprotected_count += 1;
            let ProcessState::Primary(primary) = &host_state.process else { continue };
            let status = primary.status();
            let is_superseded = self.newest.is_some_and(|(newest, _)| newest > status.generation);
            if is_superseded || unprotected_count > 1 {
                return Some(Failure::SplitBrain);
            }
            if let Some(output) = self
                .released_outputs
                .iter()
                .find(|released| host_state.machine.output_at(released.icount).as_ref() != Some(released))
            {
                return Some(Failure::MissingFromMachine(output.clone()));
            }
            if status.held_outputs == 0 {
                let mut outputs =
                    (0..=host_state.machine.icount).filter_map(|icount| host_state.machine.output_at(icount));
                if let Some(output) = outputs.find(|output| !self.released_outputs.contains(output)) {
                    return Some(Failure::Gap(output));
                }
            }
        }
        None
    }

    /// Continues without faults and returns an error if the system does not recover.
    pub fn check_liveness(&self, cache: &RecoveryCache) -> Result<(), Failure> {
        let mut continuation = self.clone();
        for wire in &mut continuation.wires {
            wire.cut = false;
        }
        continuation.budget = self.budget.without_faults();
        continuation.budget.link_capacity = u8::MAX;
        // Drop the pending election requests of exited processes.
        for host_state in &mut continuation.hosts {
            let up = host_state.is_up();
            let incarnation = host_state.incarnation;
            host_state.pending_claim =
                host_state.pending_claim.filter(|request| up && request.holder.incarnation == incarnation);
        }
        let successors = continuation.successors();
        let mut visited = Vec::new();
        for round in 0..SETTLE_ROUNDS {
            continuation.fault_free_round();
            let key = Continuation { state: &continuation, round, successors: &successors }.key();
            if cache.contains(key) {
                cache.insert(&visited);
                return Ok(());
            }
            visited.push(key);
        }
        let released_count = continuation.released_outputs.len();
        for _ in 0..RUNNING_ROUNDS {
            continuation.fault_free_round();
        }
        if let Some(failure) = continuation.failure.clone().or_else(|| continuation.check_safety()) {
            return Err(failure);
        }
        let produced_output = continuation.released_outputs.len() > released_count;
        continuation.check_settled(&successors, produced_output).map_err(Failure::Stuck)?;
        cache.insert(&visited);
        Ok(())
    }

    /// Performs every enabled fault-free step at least once and advances time by one unit.
    fn fault_free_round(&mut self) {
        for host in 0..self.hosts.len() {
            if matches!(self.hosts[host].process, ProcessState::Starting { claimed_generation: None, .. }) {
                self.check_holder(host);
            }
            if self.hosts[host].paused {
                self.tick(host);
            }
            if self.hosts[host].machine_copy.is_some() {
                self.build_joining_backup(host);
            }
            while self.replay(host) {}
            let may_run = match &self.hosts[host].process {
                ProcessState::Primary(primary) => primary.run_mode(self.hosts[host].now()) != RunMode::Pause,
                _ => false,
            };
            if may_run && self.hosts[host].machine.icount < u8::MAX - SLICE_STEPS {
                self.run_slice(host, false);
            }
            self.take_needed_checkpoint(host);
            self.exchange_messages();
        }
        if self.budget.shared_disk {
            self.tick_all();
        }
        for host in 0..self.hosts.len() {
            self.tick(host);
            if self.hosts[host].wants_handover() {
                self.hand_over(host);
            }
            self.dismiss_replaced_backup(host);
            self.decide_claim(host);
            if let Some((generation, claim_result)) = self.hosts[host].pending_claim_result.take() {
                self.deliver_claim_result(host, generation, claim_result);
            }
            self.exchange_messages();
        }
    }

    /// Sends and delivers all pending messages.
    pub(super) fn exchange_messages(&mut self) {
        for host in 0..self.hosts.len() {
            self.emit_effects(host, true);
            self.run_commands(host);
        }
        for wire in 0..self.wires.len() {
            let from = self.wires[wire].from;
            let to = self.wires[wire].to;
            if !self.hosts[to].paused {
                for message in core::mem::take(&mut self.wires[wire].messages) {
                    self.deliver(from, to, (*message).clone());
                }
            }
        }
    }

    /// Returns the hosts that must continue the VM if the faults stop: the holder or, if it has exited, the backups
    /// that can become primary for the next generation. Empty if the VM was lost with its hosts.
    fn successors(&self) -> Vec<usize> {
        match (self.newest, self.holder_host()) {
            (None, _) => (0..self.hosts.len()).filter(|host| self.hosts[*host].is_up()).collect(),
            (_, Some(holder)) => vec![holder],
            (Some((newest, _)), None) => {
                let can_claim = |host: &usize| {
                    let host_state = &self.hosts[*host];
                    matches!(host_state.role(), Some((Role::Backup | Role::Claiming, generation)) if generation == newest || self.was_kept(*host))
                };
                (0..self.hosts.len()).filter(can_claim).collect()
            }
        }
    }

    fn check_settled(&self, successors: &[usize], produced_output: bool) -> Result<(), &'static str> {
        // An election winner with a hung disk can neither take over nor exit.
        if self
            .hosts
            .iter()
            .enumerate()
            .any(|(host, host_state)| host_state.disk_hangs && host_state.is_up() && self.holds_newest(host))
        {
            return Ok(());
        }
        // A backup that misses `Joined` never completes its join. Real links do not lose one message and
        // deliver the next.
        if self
            .hosts
            .iter()
            .enumerate()
            .any(|(host, host_state)| host_state.has_role(Role::Joining) && self.has_lost_messages(host))
        {
            return Ok(());
        }
        let newest = self.newest.map(|(generation, _)| generation);
        let pair = self.protected_pair();
        let mut running = false;
        for host_state in &self.hosts {
            match host_state.role() {
                None if matches!(host_state.process, ProcessState::Starting { .. }) => {
                    return Err("a start never completes");
                }
                None | Some((Role::Halted, _)) => {}
                Some((_, generation)) if Some(generation) != newest => {
                    return Err("a replica of an older generation has not halted");
                }
                Some((Role::Unprotected, _)) => running = true,
                Some((Role::Primary, _)) if pair.is_some() => running = true,
                Some((Role::Backup, _)) if host_state.disk_hangs => return Err("a backup with a hung disk is kept"),
                Some((Role::Backup, _)) if pair.is_some() => {}
                Some(_) => return Err("a replica waits forever"),
            }
        }
        let is_reachable = |host_state: &Host| host_state.has_network && !host_state.paused;
        if pair.is_some_and(|(primary, backup)| !is_reachable(primary) && is_reachable(backup)) {
            return Err("an unreachable primary does not hand over to a reachable backup");
        }
        match (running, produced_output) {
            (true, true) => Ok(()),
            (true, false) => Err("the VM runs but releases no output"),
            (false, _) if self.holder_was_removed() => Err("a replica exited after winning the election"),
            (false, _) if successors.iter().all(|host| self.has_valid_halt_reason(*host)) => Ok(()),
            (false, _) => Err("no host runs the VM although a host and the store are up"),
        }
    }

    /// Returns whether an operator removed the holder of the newest generation.
    fn holder_was_removed(&self) -> bool {
        let was_removed =
            |host_state: &Host| matches!(host_state.process, ProcessState::Down(DownReason::Halted(HaltReason::Left)));
        self.hosts.iter().enumerate().any(|(host, host_state)| was_removed(host_state) && self.holds_newest(host))
    }

    /// Returns whether a message to `host` was lost or reordered.
    fn has_lost_messages(&self, host: usize) -> bool {
        self.wires.iter().any(|wire| wire.to == host && wire.has_gap)
    }

    /// Returns whether `host` halted for a reason that rules out a takeover, such as a gap in the log, an
    /// operator command, or no message from the primary.
    fn has_valid_halt_reason(&self, host: usize) -> bool {
        let ProcessState::Down(DownReason::Halted(reason)) = &self.hosts[host].process else { return false };
        match reason {
            HaltReason::NoMessageFromPrimary
            | HaltReason::Left
            | HaltReason::LeftDuringClaim(_)
            | HaltReason::Dismissed => true,
            HaltReason::Stalled => self.hosts[host].disk_hangs,
            HaltReason::ProtocolViolation(_) => self.has_lost_messages(host),
            _ => false,
        }
    }
}
