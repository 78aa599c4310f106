//! Enumerates the enabled actions: every normal step and every fault that the bounds still allow.
//!
//! `step` applies them.

use super::toy::SLICE_STEPS;
use super::world::{DownReason, ProcessState, World};
use pollux_protocol::{Backup, Primary, Role, RunMode};

/// An atomic transition. `host` and `wire` are indices into the world's hosts and wires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// The primary's machine runs one time slice and produces one output.
    Slice {
        host: usize,
        /// Whether an input arrives first.
        input: bool,
    },
    /// The host releases eligible outputs and sends its messages.
    Effects { host: usize },
    /// The host releases eligible outputs and crashes before it sends its messages.
    CrashBetween { host: usize },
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
    /// The next message arrives and stays queued.
    Duplicate { wire: usize },
    /// A message is lost.
    Lose {
        wire: usize,
        /// Position of the message in the queue.
        at: usize,
    },
    /// Only the first bytes of the next message arrive.
    PartialDelivery { wire: usize },
    /// The backup replays a record.
    Replay { host: usize },
    /// The arbiter decides this host's claim.
    Decide { host: usize },
    /// The arbiter's verdict arrives.
    DeliverVerdict { host: usize },
    /// The arbiter is unreachable, or its verdict is lost.
    Unreachable { host: usize },
    /// A host crashes.
    Crash { host: usize },
    /// A process starts the VM on a crashed or spare host.
    Start { host: usize },
    /// The starting process checks whether the VM has a holder.
    CheckHolder { host: usize },
    /// The receiver on this wire is notified that the link is down.
    LinkLost { wire: usize },
    /// The wire drops messages in flight and all further messages.
    Cut { wire: usize },
    /// A cut wire works again.
    Restore { wire: usize },
    /// The backup's disk hangs permanently. The process stays alive but stops replaying.
    Hang { host: usize },
    /// The host permanently loses the service network.
    LoseNetwork { host: usize },
    /// The primary is asked to hand the VM over to its backup.
    HandOver { host: usize },
    /// An operator removes this backup from the pair.
    Leave { host: usize },
    /// The primary's machine is copied for a joining backup.
    Copy {
        host: usize,
        /// Destination host.
        to: usize,
    },
    /// The joining backup is built from the copy of `host` and starts receiving.
    Build { host: usize },
    /// The join from the copy of `host` fails.
    AbortJoin { host: usize },
    /// An idle primary sends its log to the joining backup.
    FeedJoiner { host: usize },
    /// The primary releases its backup in favor of a waiting replacement.
    ReplaceBackup { host: usize },
    /// The primary takes a checkpoint for its backup.
    Checkpoint { host: usize },
    /// An operator tells the primary to continue without its backup.
    Release { host: usize },
    /// One time unit passes on all hosts.
    TickAll,
}

impl World {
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
        let at = &self.hosts[host];
        let timeout = match &at.side {
            ProcessState::Active(primary) => {
                let can_run = at.toy.icount < self.budget.slices * SLICE_STEPS;
                if can_run && primary.run_mode(at.now()) != RunMode::Pause {
                    actions.push(Action::Slice { host, input: false });
                    if self.budget.inputs > 0 {
                        actions.push(Action::Slice { host, input: true });
                    }
                }
                actions.push(Action::Effects { host });
                if self.can_checkpoint(host) {
                    actions.push(Action::Checkpoint { host });
                }
                Primary::next_timeout(primary)
            }
            ProcessState::Standby(backup) => {
                actions.push(Action::Effects { host });
                if !at.disk_hangs {
                    actions.push(Action::Replay { host });
                }
                Backup::next_timeout(backup)
            }
            ProcessState::Starting { found, .. } => {
                if found.is_none() {
                    actions.push(Action::CheckHolder { host });
                }
                None
            }
            ProcessState::DownReason(_) => None,
        };
        if at.paused || timeout.is_some() && self.budget.ticks[host] > 0 {
            actions.push(Action::Tick { host });
        }
    }

    fn arbiter_actions(&self, host: usize, actions: &mut Vec<Action>) {
        let at = &self.hosts[host];
        if at.pending_claim.is_some() {
            actions.push(Action::Decide { host });
        }
        if at.pending_verdict.is_some() && !at.paused {
            actions.push(Action::DeliverVerdict { host });
        }
        if self.budget.unreachable > 0 && !at.paused && (at.pending_claim.is_some() || at.pending_verdict.is_some()) {
            actions.push(Action::Unreachable { host });
        }
    }

    fn join_actions(&self, host: usize, actions: &mut Vec<Action>) {
        let (at, budget) = (&self.hosts[host], &self.budget);
        if at.paused || !matches!(at.side, ProcessState::Active(_)) {
            return;
        }
        if budget.joins > 0 {
            let is_eligible = |to: &usize| self.can_join_on(host, *to);
            actions.extend(self.free_hosts().filter(is_eligible).map(|to| Action::Copy { host, to }));
        }
        if let Some(copied) = &at.copied {
            let is_free = !self.hosts[copied.to].is_up();
            actions.extend(is_free.then_some(Action::Build { host }));
            actions.extend((budget.crashes > 0).then_some(Action::AbortJoin { host }));
        } else if self.has_built_joiner(host) {
            actions.push(Action::FeedJoiner { host });
        }
        if matches!(&at.side, ProcessState::Active(primary) if primary.is_replacement_ready()) {
            actions.push(Action::ReplaceBackup { host });
        }
        if budget.releases > 0 && at.has_role(Role::Primary) {
            actions.push(Action::Release { host });
        }
    }

    fn host_faults(&self, host: usize, actions: &mut Vec<Action>) {
        let (at, budget) = (&self.hosts[host], &self.budget);
        let replicates = matches!(at.side, ProcessState::Active(_) | ProcessState::Standby(_));
        if budget.crashes > 0 && at.is_up() {
            actions.push(Action::Crash { host });
            if matches!(at.side, ProcessState::Active(_)) {
                actions.push(Action::CrashBetween { host });
            }
        }
        if budget.starts > 0
            && matches!(at.side, ProcessState::DownReason(DownReason::Crashed | DownReason::NotStarted))
        {
            actions.push(Action::Start { host });
        }
        if budget.long_pauses > 0 && replicates && !at.paused {
            actions.push(Action::LongPause { host });
        }
        if budget.short_pauses > 0 && replicates {
            actions.push(Action::ShortPause { host });
        }
        if budget.hangs > 0 && matches!(at.role(), Some((Role::Backup, _))) {
            actions.push(Action::Hang { host });
        }
        if budget.net_losses > 0 && replicates && at.has_network && !at.paused {
            actions.push(Action::LoseNetwork { host });
        }
        let requested = budget.handovers > 0 && matches!(at.role(), Some((Role::Primary, _))) && !at.paused;
        if requested || at.wants_handover() {
            actions.push(Action::HandOver { host });
        }
        if budget.leaves > 0 && matches!(at.side, ProcessState::Standby(_)) && !at.paused {
            actions.push(Action::Leave { host });
        }
    }

    fn wire_actions(&self, wire: usize, actions: &mut Vec<Action>) {
        let (at, budget) = (&self.wires[wire], &self.budget);
        let queued = at.messages.len();
        if queued > 0 && !self.hosts[at.to].paused {
            let overtaken = if budget.reorderings > 0 { queued } else { 1 };
            actions.extend((0..overtaken).map(|at| Action::Deliver { wire, position: at }));
            if budget.partial_deliveries > 0 {
                actions.push(Action::PartialDelivery { wire });
            }
            if budget.duplicates > 0 {
                actions.push(Action::Duplicate { wire });
            }
        }
        if budget.losses > 0 {
            actions.extend((0..queued).map(|at| Action::Lose { wire, at }));
        }
        let to = &self.hosts[at.to];
        let is_receiving =
            matches!(to.side, ProcessState::Active(_) | ProcessState::Standby(_)) && !to.paused && !at.closed;
        if is_receiving && (budget.link_losses > 0 || at.has_pending_close(budget)) {
            actions.push(Action::LinkLost { wire });
        }
        match at.cut {
            true => actions.push(Action::Restore { wire }),
            false if budget.cuts > 0 && !at.closed => actions.push(Action::Cut { wire }),
            false => {}
        }
    }
}
