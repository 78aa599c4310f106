//! Safety and liveness properties of the model.
//!
//! [`World::check`] checks safety on each state. [`World::check_liveness`] continues a copy of each state
//! without faults and requires it to recover in bounded time. This is stronger than requiring that some path
//! recovers.
//!
//! `step` detects the violations that show up during a transition, such as contradictory outputs.

use super::toy::SLICE_STEPS;
use super::world::{DownReason, Failure, Host, ProcessState, World};
use pollux_protocol::{HaltReason, Primary, Role, RunMode};

/// Fault-free rounds, of one time unit each, in which the system must settle.
const SETTLE_ROUNDS: usize = 9;
/// Additional rounds in which a running VM must release an output.
const RUNNING_ROUNDS: usize = 3;

impl World {
    /// Returns the safety violation in this state, if any.
    #[must_use]
    pub fn check(&self) -> Option<Failure> {
        if self.hosts.iter().any(Host::overestimates_lease) {
            return Some(Failure::ReleasedWithoutLease);
        }
        // Heartbeats are records, so they do not fit in a one-record window while the log is not executed.
        let has_room = self.budget.window_records == 0;
        let is_blamed = |state: &Host| {
            matches!(&state.side, ProcessState::DownReason(DownReason::Halted(HaltReason::ProtocolViolation(_))))
        };
        if has_room
            && self.hosts.iter().enumerate().any(|(host, state)| is_blamed(state) && !self.has_lost_messages(host))
        {
            return Some(Failure::FalsePeerFault);
        }
        let mut solo_count = 0;
        for state in self.hosts.iter().filter(|state| state.is_solo()) {
            solo_count += 1;
            let ProcessState::Active(primary) = &state.side else { continue };
            let report = primary.status();
            let is_retired = self.newest.is_some_and(|(newest, _)| newest > report.generation);
            if is_retired || solo_count > 1 {
                return Some(Failure::SplitBrain);
            }
            if let Some(output) = self
                .released_outputs
                .iter()
                .find(|released_count| state.toy.output_at(released_count.icount).as_ref() != Some(released_count))
            {
                return Some(Failure::MissingFromMachine(output.clone()));
            }
            if report.held_outputs == 0 {
                let mut outputs = (0..=state.toy.icount).filter_map(|icount| state.toy.output_at(icount));
                if let Some(output) = outputs.find(|output| !self.released_outputs.contains(output)) {
                    return Some(Failure::Gap(output));
                }
            }
        }
        None
    }

    /// Continues without faults and returns an error if the system does not recover.
    pub fn check_liveness(&self) -> Result<(), Failure> {
        let mut world = self.clone();
        for wire in &mut world.wires {
            wire.cut = false;
        }
        world.budget.link_capacity = u8::MAX;
        // Drop the pending claims of exited processes.
        for state in &mut world.hosts {
            let (up, boot) = (state.is_up(), state.boot);
            state.pending_claim = state.pending_claim.filter(|request| up && request.holder.boot == boot);
        }
        let successors = world.successors();
        for _ in 0..SETTLE_ROUNDS {
            world.fault_free_round();
        }
        let released_count = world.released_outputs.len();
        for _ in 0..RUNNING_ROUNDS {
            world.fault_free_round();
        }
        if let Some(failure) = world.failure.clone().or_else(|| world.check()) {
            return Err(failure);
        }
        world.check_settled(&successors, world.released_outputs.len() > released_count).map_err(Failure::Stuck)
    }

    /// Performs every enabled fault-free step at least once and advances time by one unit.
    fn fault_free_round(&mut self) {
        for host in 0..self.hosts.len() {
            if matches!(self.hosts[host].side, ProcessState::Starting { found: None, .. }) {
                self.check_holder(host);
            }
            if self.hosts[host].paused {
                self.tick(host);
            }
            if self.hosts[host].copied.is_some() {
                self.build_joiner(host);
            }
            while self.replay(host) {}
            let may_run = match &self.hosts[host].side {
                ProcessState::Active(primary) => primary.run_mode(self.hosts[host].now()) != RunMode::Pause,
                _ => false,
            };
            if may_run && self.hosts[host].toy.icount < u8::MAX - SLICE_STEPS {
                self.run_slice(host, false);
            }
            self.exchange();
        }
        if self.budget.shared {
            self.tick_all();
        }
        for host in 0..self.hosts.len() {
            self.tick(host);
            if self.hosts[host].wants_handover() {
                self.hand_over(host);
            }
            self.update_primary(host, Primary::replace_backup);
            self.decide(host);
            if let Some((generation, verdict)) = self.hosts[host].pending_verdict.take() {
                self.deliver_verdict(host, generation, verdict);
            }
            self.exchange();
        }
    }

    /// Sends and delivers all pending messages.
    fn exchange(&mut self) {
        for host in 0..self.hosts.len() {
            self.emit_effects(host, true);
            self.run_commands(host);
        }
        for wire in 0..self.wires.len() {
            let (from, to) = (self.wires[wire].from, self.wires[wire].to);
            if !self.hosts[to].paused {
                for message in core::mem::take(&mut self.wires[wire].messages) {
                    self.deliver(from, to, (*message).clone());
                }
            }
        }
    }

    /// Returns the hosts that must continue the VM if the faults stop: the holder of the newest generation
    /// or, if it has exited, the backups that can claim the next one. Empty if the VM was lost with its
    /// hosts.
    fn successors(&self) -> Vec<usize> {
        match (self.newest, self.holder_host()) {
            (None, _) => (0..self.hosts.len()).filter(|host| self.hosts[*host].is_up()).collect(),
            (_, Some(holder)) => vec![holder],
            (Some((newest, _)), None) => {
                let can_claim = |host: &usize| {
                    let state = &self.hosts[*host];
                    matches!(state.role(), Some((Role::Backup | Role::Claiming, generation)) if generation == newest)
                };
                (0..self.hosts.len()).filter(can_claim).collect()
            }
        }
    }

    fn check_settled(&self, successors: &[usize], produced_output: bool) -> Result<(), &'static str> {
        // A winner with a hung disk can neither take over nor leave.
        if self
            .hosts
            .iter()
            .enumerate()
            .any(|(host, state)| state.disk_hangs && state.is_up() && self.holds_newest(host))
        {
            return Ok(());
        }
        // A backup that misses `Joined` never completes its join. Real links do not lose one message and
        // deliver the next.
        if self
            .hosts
            .iter()
            .enumerate()
            .any(|(host, state)| state.has_role(Role::Joining) && self.has_lost_messages(host))
        {
            return Ok(());
        }
        let newest = self.newest.map(|(generation, _)| generation);
        let protected = self.protected();
        let mut running = false;
        for state in &self.hosts {
            match state.role() {
                None if matches!(state.side, ProcessState::Starting { .. }) => return Err("a start never completes"),
                None | Some((Role::Halted, _)) => {}
                Some((_, generation)) if Some(generation) != newest => {
                    return Err("a replica of a retired generation has not halted");
                }
                Some((Role::Unprotected, _)) => running = true,
                Some((Role::Primary, _)) if protected.is_some() => running = true,
                Some((Role::Backup, _)) if protected.is_some() => {}
                Some(_) => return Err("a replica waits forever"),
            }
        }
        let serves = |state: &Host| state.has_network && !state.paused;
        if protected.is_some_and(|(primary, backup)| !serves(primary) && serves(backup)) {
            return Err("an unreachable primary does not hand over to a reachable backup");
        }
        match (running, produced_output) {
            (true, true) => Ok(()),
            (true, false) => Err("the VM runs but releases no output"),
            (false, _) if self.holder_has_left() => Err("a replica left after winning the VM"),
            (false, _) if successors.iter().all(|host| self.has_valid_halt_reason(*host)) => Ok(()),
            (false, _) => Err("no host runs the VM although a host and the arbiter are up"),
        }
    }

    /// Returns whether an operator removed the holder of the newest generation.
    fn holder_has_left(&self) -> bool {
        let left = |state: &Host| matches!(state.side, ProcessState::DownReason(DownReason::Halted(HaltReason::Left)));
        self.hosts.iter().enumerate().any(|(host, state)| left(state) && self.holds_newest(host))
    }

    /// Returns whether a message to `host` was lost or reordered.
    fn has_lost_messages(&self, host: usize) -> bool {
        self.wires.iter().any(|wire| wire.to == host && wire.damaged)
    }

    /// Returns whether `host` halted for a reason that rules out a takeover, such as a gap in the log, an
    /// operator command, or no message from the primary.
    fn has_valid_halt_reason(&self, host: usize) -> bool {
        let ProcessState::DownReason(DownReason::Halted(reason)) = &self.hosts[host].side else { return false };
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
