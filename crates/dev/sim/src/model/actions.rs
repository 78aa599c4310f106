//! Enumerates the enabled actions of the protocol model: every normal step and every fault that the bounds still allow.
//!
//! `step` applies them. A *claim* is a replica's request to the arbiter (the store's primary-election interface) to
//! become primary. A *join* copies a running workload to a new backup from a running VM.

use super::state::{DownReason, ModelState, ProcessState};
use super::stub_machine::SLICE_STEPS;
use pollux_protocol::{Backup, Primary, Role, RunMode};

/// An atomic transition. `host` and `wire` are indices into the model state's hosts and wires (link directions).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// The primary's machine runs one time slice and produces one output.
    RunSlice {
        host: usize,
        /// Whether an input arrives first.
        input: bool,
    },
    /// The host releases eligible outputs and sends its messages.
    EmitEffects { host: usize },
    /// The host releases eligible outputs and crashes before it sends its messages.
    CrashAfterRelease { host: usize },
    /// One time unit passes on this host, or a paused process resumes and reads its clock.
    Tick { host: usize },
    /// The process pauses mid-iteration for the failure timeout.
    LongPause { host: usize },
    /// The process pauses mid-iteration for one time unit.
    ShortPause { host: usize },
    /// A message arrives.
    Deliver {
        wire: usize,
        /// Number of earlier messages that it overtakes.
        position: usize,
    },
    /// The next message arrives and also stays queued, so that it arrives twice.
    Duplicate { wire: usize },
    /// A message is lost.
    Lose {
        wire: usize,
        /// Position of the message in the queue.
        position: usize,
    },
    /// Only the first bytes of the next message arrive.
    PartialDelivery { wire: usize },
    /// The backup replays a log record.
    Replay { host: usize },
    /// The arbiter decides this host's claim.
    DecideClaim { host: usize },
    /// The result of this host's claim arrives.
    DeliverClaimResult { host: usize },
    /// The arbiter is unreachable, or its response is lost.
    ArbiterUnreachable { host: usize },
    /// A host crashes.
    Crash { host: usize },
    /// A process starts the VM on a crashed or spare host.
    Start { host: usize },
    /// The starting process checks whether the VM already has a primary.
    CheckHolder { host: usize },
    /// The receiver on this wire is notified that the link is down.
    LinkLost { wire: usize },
    /// The wire drops messages in flight and all further messages.
    CutWire { wire: usize },
    /// A cut wire works again.
    RestoreWire { wire: usize },
    /// The backup's disk hangs permanently. The process stays alive but stops replaying.
    HangDisk { host: usize },
    /// The host permanently loses the client network.
    LoseNetwork { host: usize },
    /// The primary is asked to hand the VM over to its backup.
    HandOver { host: usize },
    /// An operator removes this backup from the pair.
    RemoveBackup { host: usize },
    /// The primary's machine is copied for a joining backup.
    SnapshotForJoin {
        host: usize,
        /// Destination host.
        to: usize,
    },
    /// The joining backup is built from the copy of the machine on `host`, and starts receiving the log.
    BuildJoiningBackup { host: usize },
    /// The join that `host` has started fails.
    AbortJoin { host: usize },
    /// An idle primary sends its log to the joining backup.
    FlushToJoiningBackup { host: usize },
    /// The primary dismisses its oldest backup, because a new one has joined.
    ReplaceBackup { host: usize },
    /// The primary takes a checkpoint for its backup.
    Checkpoint { host: usize },
    /// The primary changes between `remus` and lockstep.
    ChangeStrategy { host: usize },
    /// An operator tells the primary to continue without a backup.
    DismissBackup { host: usize, backup: usize },
    /// One time unit passes on all hosts.
    TickAll,
}

impl ModelState {
    /// Appends all enabled actions to `actions`.
    pub fn actions(&self, actions: &mut Vec<Action>) {
        if self.failure.is_some() {
            return;
        }
        for host in 0..self.hosts.len() {
            self.host_actions(host, actions);
            self.arbiter_actions(host, actions);
            self.join_actions(host, actions);
            self.host_faults(host, actions);
        }
        if self.budget.global_ticks > 0 {
            actions.push(Action::TickAll);
        }
        for wire in 0..self.wires.len() {
            self.wire_actions(wire, actions);
        }
    }

    fn host_actions(&self, host: usize, actions: &mut Vec<Action>) {
        let host_state = &self.hosts[host];
        let timeout = match &host_state.process {
            ProcessState::Primary(primary) => {
                let can_run = host_state.machine.icount < self.budget.slices * SLICE_STEPS;
                if can_run && primary.run_mode(host_state.now()) != RunMode::Pause {
                    actions.push(Action::RunSlice { host, input: false });
                    if self.budget.inputs > 0 {
                        actions.push(Action::RunSlice { host, input: true });
                    }
                }
                actions.push(Action::EmitEffects { host });
                if self.can_checkpoint(host) {
                    actions.push(Action::Checkpoint { host });
                }
                if self.budget.strategy_changes > 0 && !host_state.paused {
                    actions.push(Action::ChangeStrategy { host });
                }
                Primary::next_timeout(primary)
            }
            ProcessState::Backup(backup) => {
                actions.push(Action::EmitEffects { host });
                if !host_state.disk_hangs {
                    actions.push(Action::Replay { host });
                }
                Backup::next_timeout(backup)
            }
            ProcessState::Starting { claimed_generation, .. } => {
                if claimed_generation.is_none() {
                    actions.push(Action::CheckHolder { host });
                }
                None
            }
            ProcessState::Down(_) => None,
        };
        if host_state.paused || (timeout.is_some() && self.budget.ticks[host] > 0) {
            actions.push(Action::Tick { host });
        }
    }

    fn arbiter_actions(&self, host: usize, actions: &mut Vec<Action>) {
        let host_state = &self.hosts[host];
        if host_state.pending_claim.is_some() {
            actions.push(Action::DecideClaim { host });
        }
        if host_state.pending_claim_result.is_some() && !host_state.paused {
            actions.push(Action::DeliverClaimResult { host });
        }
        if self.budget.arbiter_failures > 0
            && !host_state.paused
            && (host_state.pending_claim.is_some() || host_state.pending_claim_result.is_some())
        {
            actions.push(Action::ArbiterUnreachable { host });
        }
    }

    fn join_actions(&self, host: usize, actions: &mut Vec<Action>) {
        let host_state = &self.hosts[host];
        let budget = &self.budget;
        if host_state.paused || !matches!(host_state.process, ProcessState::Primary(_)) {
            return;
        }
        if budget.joins > 0 {
            let is_eligible = |to: &usize| self.can_join_on(host, *to);
            actions.extend(self.free_hosts().filter(is_eligible).map(|to| Action::SnapshotForJoin { host, to }));
        }
        if let Some(machine_copy) = &host_state.machine_copy {
            let is_free = !self.hosts[machine_copy.to].is_up();
            actions.extend(is_free.then_some(Action::BuildJoiningBackup { host }));
            actions.extend((budget.crashes > 0).then_some(Action::AbortJoin { host }));
        } else if self.has_built_joining_backup(host) {
            actions.push(Action::FlushToJoiningBackup { host });
        }
        if self.replaced_backup(host).is_some() {
            actions.push(Action::ReplaceBackup { host });
        }
        if budget.dismissals > 0 {
            actions.extend(host_state.backup_hosts().into_iter().map(|backup| Action::DismissBackup { host, backup }));
        }
    }

    fn host_faults(&self, host: usize, actions: &mut Vec<Action>) {
        let host_state = &self.hosts[host];
        let budget = &self.budget;
        let is_replica = matches!(host_state.process, ProcessState::Primary(_) | ProcessState::Backup(_));
        if budget.crashes > 0 && host_state.is_up() {
            actions.push(Action::Crash { host });
            if matches!(host_state.process, ProcessState::Primary(_)) {
                actions.push(Action::CrashAfterRelease { host });
            }
        }
        if budget.starts > 0
            && matches!(host_state.process, ProcessState::Down(DownReason::Crashed | DownReason::NotStarted))
        {
            actions.push(Action::Start { host });
        }
        if budget.long_pauses > 0 && is_replica && !host_state.paused {
            actions.push(Action::LongPause { host });
        }
        if budget.short_pauses > 0 && is_replica {
            actions.push(Action::ShortPause { host });
        }
        if budget.disk_hangs > 0 && matches!(host_state.role(), Some((Role::Backup, _))) {
            actions.push(Action::HangDisk { host });
        }
        if budget.net_losses > 0 && is_replica && host_state.has_network && !host_state.paused {
            actions.push(Action::LoseNetwork { host });
        }
        let requested =
            budget.handovers > 0 && matches!(host_state.role(), Some((Role::Primary, _))) && !host_state.paused;
        if requested || host_state.wants_handover() {
            actions.push(Action::HandOver { host });
        }
        if budget.backup_removals > 0 && matches!(host_state.process, ProcessState::Backup(_)) && !host_state.paused {
            actions.push(Action::RemoveBackup { host });
        }
    }

    fn wire_actions(&self, wire: usize, actions: &mut Vec<Action>) {
        let at = &self.wires[wire];
        let budget = &self.budget;
        let queued = at.messages.len();
        if queued > 0 && !self.hosts[at.to].paused {
            let deliverable = if budget.reorderings > 0 { queued } else { 1 };
            actions.extend((0..deliverable).map(|at| Action::Deliver { wire, position: at }));
            if budget.partial_deliveries > 0 {
                actions.push(Action::PartialDelivery { wire });
            }
            if budget.duplicates > 0 {
                actions.push(Action::Duplicate { wire });
            }
        }
        if budget.message_losses > 0 {
            actions.extend((0..queued).map(|at| Action::Lose { wire, position: at }));
        }
        let receiver = &self.hosts[at.to];
        let is_receiving = matches!(receiver.process, ProcessState::Primary(_) | ProcessState::Backup(_))
            && !receiver.paused
            && !at.closed;
        if is_receiving && (budget.link_losses > 0 || at.has_pending_close(budget)) {
            actions.push(Action::LinkLost { wire });
        }
        match at.cut {
            true => actions.push(Action::RestoreWire { wire }),
            false if budget.cuts > 0 && !at.closed => actions.push(Action::CutWire { wire }),
            false => {}
        }
    }
}
