//! The mutants of the replication protocol. Each removes one rule by replacing a fragment of the source.
//!
//! A test checks that each fragment occurs exactly once in its file, so the table cannot become stale.
//!
//! Terms in the rules: a *claim* is a replica's attempt to become primary for a *generation* (failover number), and the
//! *arbiter* decides it. A *lease* is the period in which the backup cannot have taken over yet. A *join* adds a new
//! backup to a running primary.

/// The removal of one rule.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mutant {
    /// Its name on the command line.
    pub(crate) name: &'static str,
    /// The rule that it removes.
    pub(crate) rule: &'static str,
    /// The file, relative to the workspace root.
    pub(crate) file: &'static str,
    /// The text to replace, which must occur exactly once.
    pub(crate) old: &'static str,
    /// The replacement.
    pub(crate) new: &'static str,
}

/// A program that must detect every mutant of its group, and must pass on the unchanged code.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Checker {
    /// Its name on the command line.
    pub(crate) name: &'static str,
    /// The cargo arguments that build it. The build must also succeed with a mutant.
    pub(crate) build: &'static [&'static str],
    /// The cargo arguments that run it.
    pub(crate) run: &'static [&'static str],
    /// The exit status that reports a violation. Any other non-zero status is an error of the checker.
    pub(crate) violation_status: i32,
}

/// The model checker, which explores all interleavings of a few protocol steps, and the simulator.
pub(crate) const CHECKERS: [Checker; 2] = [
    Checker {
        name: "model",
        build: &["build", "--release", "-p", "pollux-sim", "--example", "model"],
        run: &["run", "--release", "-q", "-p", "pollux-sim", "--example", "model", "--", "--quick"],
        violation_status: 10,
    },
    SIM,
];

/// The simulator of a whole deployment, with 1,000 seeds.
pub(crate) const SIM: Checker = Checker {
    name: "sim",
    build: &["build", "--release", "-p", "pollux-sim", "--example", "seeds"],
    run: &["run", "--release", "-q", "-p", "pollux-sim", "--example", "seeds", "--", "1000"],
    violation_status: 10,
};

pub(super) const PRIMARY: &str = "crates/core/protocol/src/primary.rs";
pub(super) const BACKUP: &str = "crates/core/protocol/src/backup.rs";
pub(super) const BACKUPS: &str = "crates/core/protocol/src/primary/backups.rs";
const PEER: &str = "crates/core/protocol/src/peer.rs";
const STALL: &str = "crates/core/protocol/src/stall.rs";
const NETWORK: &str = "crates/core/protocol/src/primary/network.rs";
const CHECKPOINTS: &str = "crates/core/protocol/src/primary/checkpoints.rs";
const BACKUP_CHECKPOINTS: &str = "crates/core/protocol/src/backup/checkpoints.rs";
pub(super) const JOINING: &str = "crates/core/protocol/src/primary/joining.rs";
const BACKUP_JOINING: &str = "crates/core/protocol/src/backup/joining.rs";
pub(super) const HANDOVER: &str = "crates/core/protocol/src/primary/handover.rs";
const GATE: &str = "crates/core/protocol/src/output_gate.rs";
const ARBITER: &str = "crates/core/arbiter/src/lib.rs";

/// The rules of `docs/internals/protocol.md`.
pub(crate) const MUTANTS: [Mutant; 48] = [
    Mutant {
        name: "checkpoint-ends-early",
        rule: "a checkpoint ends only when all outputs that it covers are released",
        file: CHECKPOINTS,
        old: "let is_released = |lsn: Lsn| self.gate.released_lsn() >= lsn;",
        new: "let is_released = |_: Lsn| true;",
    },
    Mutant {
        name: "accepts-duplicate-checkpoint-part",
        rule: "a duplicate part of a checkpoint is ignored",
        file: BACKUP_CHECKPOINTS,
        old: "if !is_accepted || number <= incoming.parts_received {",
        new: "if !is_accepted {",
    },
    Mutant {
        name: "no-output-barrier",
        rule: "an output is covered by an output barrier that follows it in the log",
        file: PRIMARY,
        old: "let barrier = self.append_record(icount, body);\n            self.gate.assign_barrier(barrier.lsn);\n            if must_wait {",
        new: "self.gate.assign_barrier(self.lsn);\n            if must_wait {\n                let barrier = self.append_record(icount, body);",
    },
    Mutant {
        name: "release-unacked",
        rule: "output rule: an output waits for the acknowledgement",
        file: GATE,
        old: "if *barrier_lsn <= self.acked_lsn",
        new: "if *barrier_lsn <= Lsn(u64::MAX)",
    },
    Mutant {
        name: "release-one-early",
        rule: "output rule: the acknowledgement must include the output barrier itself",
        file: GATE,
        old: "if *barrier_lsn <= self.acked_lsn",
        new: "if barrier_lsn.0 <= self.acked_lsn.0 + 1",
    },
    Mutant {
        name: "sent-is-acked",
        rule: "output rule: a sent record does not count as received",
        file: PRIMARY,
        old: "let acked = self.peers.iter().map(|peer| peer.acked_lsn).min();",
        new: "let acked = self.peers.iter().map(|peer| peer.sent_lsn).min();",
    },
    Mutant {
        name: "gap-accepted",
        rule: "a backup acknowledges only a log without gaps",
        file: BACKUP,
        old: "if record.lsn != self.received_lsn.next() {",
        new: "if false {",
    },
    Mutant {
        name: "takeover-without-arbiter",
        rule: "a backup claims the next generation before it takes over",
        file: BACKUP,
        old: "self.defer_takeover_until_lease_expiry();\n                self.start_claim(now, self.has_network && !self.is_disk_stalled);",
        new: "let _ = now;\n                self.ack_due = false;\n                self.state = State::Draining(self.generation.next());\n                self.take_over_if_replayed();",
    },
    Mutant {
        name: "unprotected-without-arbiter",
        rule: "a primary claims the next generation before it continues without a backup",
        file: PRIMARY,
        old: "(State::Primary, Trigger::BackupGone(now)) => self.handle_backup_lost(now),",
        new: "(State::Primary, Trigger::BackupGone(now)) => {\n                self.handle_backup_lost(now);\n                self.commands.clear();\n                self.enter_next_generation(now);\n            }",
    },
    Mutant {
        name: "release-while-claiming",
        rule: "a primary releases no output while its claim is undecided",
        file: PRIMARY,
        old: "State::Claiming(_) | State::Halted => false,",
        new: "State::Claiming(_) => true,\n            State::Halted => false,",
    },
    Mutant {
        name: "losing-primary-continues",
        rule: "the loser halts (primary)",
        file: PRIMARY,
        old: "(State::Claiming(_), Trigger::Lost) => self.halt(HaltReason::LostClaim(self.generation.next())),",
        new: "(State::Claiming(_), Trigger::Lost) => self.enter_next_generation(HostTime(0)),",
    },
    Mutant {
        name: "loser-takes-over",
        rule: "the loser halts (backup)",
        file: BACKUP,
        old: "(State::Claiming(_), Trigger::Lost) => self.halt(HaltReason::LostClaim(self.generation.next())),",
        new: "(State::Claiming(_), Trigger::Lost) => {\n                self.state = State::Draining(self.generation.next());\n                self.take_over_if_replayed();\n            }",
    },
    Mutant {
        name: "unreachable-is-won-primary",
        rule: "an unreachable arbiter grants nothing (primary)",
        file: PRIMARY,
        old: "match claim.handle_result(now, generation, result) {",
        new: "match claim.handle_result(now, generation, result).or(Some(ClaimOutcome::Won)) {",
    },
    Mutant {
        name: "unreachable-is-won-backup",
        rule: "an unreachable arbiter grants nothing (backup)",
        file: BACKUP,
        old: "match claim.handle_result(now, generation, result) {",
        new: "match claim.handle_result(now, generation, result).or(Some(ClaimOutcome::Won)) {",
    },
    Mutant {
        name: "no-retry-primary",
        rule: "a claim is retried while the arbiter is unreachable (primary)",
        file: PRIMARY,
        old: "State::Claiming(_) => self.claim_if_due(now),",
        new: "State::Claiming(_) => {}",
    },
    Mutant {
        name: "no-retry-backup",
        rule: "a claim is retried while the arbiter is unreachable (backup)",
        file: BACKUP,
        old: "State::Claiming(_) => self.claim_if_due(now),",
        new: "State::Claiming(_) => {}",
    },
    Mutant {
        name: "claims-current-generation",
        rule: "a backup claims the next generation, not the current one",
        file: BACKUP,
        old: "let next = self.generation.next();",
        new: "let next = self.generation;",
    },
    Mutant {
        name: "last-claim-wins",
        rule: "test-and-set: the first claim wins",
        file: ARBITER,
        old: "decide(self.claims.entry(key).or_insert_with(|| requested.clone()), requested)",
        new: "{\n            self.claims.insert(key, requested.clone());\n            Decision::Won\n        }",
    },
    Mutant {
        name: "two-holders-win",
        rule: "test-and-set: a generation has one holder",
        file: ARBITER,
        old: "if existing == requested {",
        new: "if existing.vm == requested.vm {",
    },
    Mutant {
        name: "empty-store-decides",
        rule: "a store that lacks the previous claim decides nothing",
        file: ARBITER,
        old: "Some(holder) => previous.is_some_and(|previous| previous.holder == *holder),",
        new: "Some(holder) => previous.is_none_or(|previous| previous.holder == *holder),",
    },
    Mutant {
        name: "wrong-predecessor-accepted",
        rule: "a store whose previous claim has another holder decides nothing",
        file: ARBITER,
        old: "Some(holder) => previous.is_some_and(|previous| previous.holder == *holder),",
        new: "Some(_) => previous.is_some(),",
    },
    Mutant {
        name: "returning-primary-starts",
        rule: "a workload whose newest claim is still held cannot be started",
        file: ARBITER,
        old: "Some(claim) => Err(HeldError { generation: claim.generation, holder: claim.holder.clone() }),",
        new: "Some(claim) => Ok(claim.generation.next()),",
    },
    Mutant {
        name: "takeover-before-log-end",
        rule: "a backup replays the whole log before it takes over",
        file: BACKUP,
        old: "            && self.config.strategy.may_take_over(self.log.len())\n            && self.awaited_completion.is_none()\n        {",
        new: "            && self.awaited_completion.is_none()\n        {\n            self.log.clear();\n            self.log_bytes = 0;",
    },
    Mutant {
        name: "takeover-before-last-barrier",
        rule: "a backup replays up to the last output barrier before it takes over",
        file: BACKUP,
        old: "            && self.config.strategy.may_take_over(self.log.len())\n            && self.awaited_completion.is_none()\n        {",
        new: "            && self.log.iter().all(|record| record.body == pollux_types::RecordBody::OutputBarrier)\n            && self.awaited_completion.is_none()\n        {\n            self.log.clear();\n            self.log_bytes = 0;",
    },
    Mutant {
        name: "receives-while-claiming",
        rule: "after its claim a backup neither receives nor acknowledges records",
        file: BACKUP,
        old: "if !self.accepts_records() {",
        new: "if matches!(self.state, State::Active | State::Halted) {",
    },
    Mutant {
        name: "backup-without-messages-claims",
        rule: "a backup that has received nothing from its primary claims nothing",
        file: BACKUP,
        old: "(State::Backup, Trigger::PrimaryGone(_)) if !self.has_heard_from_primary => self.halt(HaltReason::NoMessageFromPrimary),",
        new: "",
    },
    Mutant {
        name: "releases-without-lease",
        rule: "a primary whose lease has expired releases no output",
        file: PRIMARY,
        old: "State::Primary => now < self.lease_expiry(),",
        new: "State::Primary => true,",
    },
    Mutant {
        name: "sent-renews-lease",
        rule: "only an acknowledgement renews the lease",
        file: PEER,
        old: "self.lease_start.map_or(HostTime(0), |start| start.after(self.detector.failure_timeout()))",
        new: "self.last_queued_at.after(self.detector.failure_timeout())",
    },
    Mutant {
        name: "receipt-renews-lease",
        rule: "a lease starts when the acknowledged record was queued, not when the acknowledgement arrived",
        file: PEER,
        old: "self.lease_start = Some(queued_at);",
        new: "self.lease_start = Some(now.max(queued_at));",
    },
    Mutant {
        name: "ignores-peer-lease",
        rule: "a backup with a shared disk waits until the primary's lease has expired",
        file: BACKUP,
        old: "&& self.detector.last_tick_at() >= self.takeover_not_before",
        new: "",
    },
    Mutant {
        name: "forgets-unconfirmed",
        rule: "an output that may not have been released is sent again",
        file: BACKUP,
        old: "self.released_lsn = self.released_lsn.max(released.min(self.received_lsn));",
        new: "self.released_lsn = self.released_lsn.max(released).max(self.received_lsn);",
    },
    Mutant {
        name: "winner-leaves",
        rule: "a backup that has won its claim refuses to leave",
        file: BACKUP,
        old: "(State::Backup, Trigger::LeaveRequested) => self",
        new: "(State::Backup | State::Draining(_), Trigger::LeaveRequested) => self",
    },
    Mutant {
        name: "handover-releases",
        rule: "a primary releases no output after a handover",
        file: PRIMARY,
        old: "State::HandingOver(_) => false,",
        new: "State::HandingOver(_) => {\n                self.gate.ack(self.lsn);\n                true\n            }",
    },
    Mutant {
        name: "continues-after-handover",
        rule: "after a handover a primary continues only if it wins a claim",
        file: PRIMARY,
        old: "(State::HandingOver(_), Trigger::HandoverWaitEnded(now)) => self.start_claim(now),",
        new: "(State::HandingOver(_), Trigger::HandoverWaitEnded(now)) => self.enter_next_generation(now),",
    },
    Mutant {
        name: "handover-without-claim",
        rule: "a backup still needs a claim after a handover",
        file: BACKUP,
        old: "Message::Handover { last, .. } if last <= self.received_lsn => {\n                    self.transition(Trigger::HandedOver(now));",
        new: "Message::Handover { last, .. } if last <= self.received_lsn => {\n                    self.transition(Trigger::HandedOver(now));\n                    self.commands.clear();\n                    self.transition(Trigger::Won);",
    },
    Mutant {
        name: "handover-without-timeout",
        rule: "a primary claims the next generation itself if the handover times out",
        file: PRIMARY,
        old: "State::HandingOver(_) if timers.is_expired(Timer::Handover, now) => {",
        new: "State::HandingOver(_) if false && timers.is_expired(Timer::Handover, now) => {",
    },
    Mutant {
        name: "stalled-backup-is-kept",
        rule: "a backup that makes no progress within the stall timeout counts as lost",
        file: STALL,
        old: "self.stalled >= self.timeout",
        new: "self.stalled >= self.timeout && false",
    },
    Mutant {
        name: "isolated-primary-claims-at-once",
        rule: "a primary without the service network delays its claim",
        file: PRIMARY,
        old: "State::Claiming(PendingClaim::new(&self.config, now, next, self.network.reachable));",
        new: "State::Claiming(PendingClaim::new(&self.config, now, next, true));",
    },
    Mutant {
        name: "isolated-backup-claims-at-once",
        rule: "a backup without the service network delays its claim",
        file: BACKUP,
        old: "self.start_claim(now, self.has_network && !self.is_disk_stalled);",
        new: "self.start_claim(now, true);",
    },
    Mutant {
        name: "isolated-primary-keeps-role",
        rule: "a primary that has lost only the service network hands over to a backup that has it",
        file: NETWORK,
        old: "lost && self.peers.iter().any(|peer| peer.has_network) && matches!",
        new: "lost && self.peers.iter().any(|_| false) && matches!",
    },
    Mutant {
        name: "joiner-claims",
        rule: "a joining backup makes no claim",
        file: BACKUP_JOINING,
        old: "Trigger::PrimaryGone(_) | Trigger::HandedOver(_) | Trigger::WorkloadExited | Trigger::Dismissed => {",
        new: "Trigger::PrimaryGone(now) => self.start_claim(now, true),\n            Trigger::HandedOver(_) | Trigger::WorkloadExited | Trigger::Dismissed => {",
    },
    Mutant {
        name: "outputs-wait-for-joiner",
        rule: "outputs do not wait for a joining backup",
        file: PRIMARY,
        old: "self.open_gate();\n                self.send_log_to_joining_backup(now, icount, time);",
        new: "if self.joining.is_none() {\n                    self.open_gate();\n                }\n                self.send_log_to_joining_backup(now, icount, time);",
    },
    Mutant {
        name: "lost-joiner-claims",
        rule: "the loss of a joining backup causes no claim",
        file: JOINING,
        old: "self.commands.push_back(PrimaryCommand::JoinFailed(reason));",
        new: "self.commands.push_back(PrimaryCommand::JoinFailed(reason));\n        self.start_claim(HostTime(0));",
    },
    Mutant {
        name: "joins-without-the-log",
        rule: "a joining backup receives the whole log before the join completes",
        file: JOINING,
        old: "if !records.is_empty() {",
        new: "if records.len() > 1 {",
    },
    Mutant {
        name: "join-completes-late",
        rule: "both replicas complete the join at the same message",
        file: JOINING,
        old: "return self.complete_join(now, icount);",
        new: "if joining.throttle.last_check.is_none() {
                joining.throttle.last_check = Some((now, Duration::ZERO));
                joining.backlog_end = Lsn(self.lsn.0 + 8);
                let message = Message::Joined { generation: self.generation, last: self.lsn };
                return self.messages.push_back((peer.id, message));
            }
            return self.complete_join(now, icount);",
    },
    Mutant {
        name: "joined-keeps-long-timeout",
        rule: "after the join, the lease is that of a regular backup",
        file: JOINING,
        old: "peer.start_failure_detection(&self.config, now);",
        new: "",
    },
    Mutant {
        name: "concurrent-joins",
        rule: "one replica joins at a time",
        file: JOINING,
        old: "if !may_copy || self.joining.is_some() {",
        new: "if !may_copy {",
    },
    Mutant {
        name: "released-backup-claims",
        rule: "a backup that the primary has released makes no claim",
        file: BACKUP,
        old: "(State::Backup, Trigger::Dismissed) => self.halt(HaltReason::Dismissed),",
        new: "(State::Backup, Trigger::Dismissed) => self.start_claim(HostTime(0), true),",
    },
];

/// Mutants that only the model checker detects. The replication loop, a lossless link or their rarity hides
/// them from the simulator.
pub(crate) const MODEL_ONLY: [Mutant; 6] = [
    Mutant {
        name: "no-generation-check",
        rule: "a primary that sees a newer generation asks the arbiter",
        file: PRIMARY,
        old: "if message.generation() > self.generation {",
        new: "if false {",
    },
    Mutant {
        name: "joins-with-held-outputs",
        rule: "outputs from before the snapshot are released before the join completes",
        file: JOINING,
        old: "let outputs_released = self.gate.released_lsn() >= joining.snapshot_lsn;",
        new: "let outputs_released = true;",
    },
    Mutant {
        name: "joiner-lacks-log",
        rule: "a backup that lacks part of the log never completes its join",
        file: BACKUP_JOINING,
        old: "if last == self.received_lsn {",
        new: "if last >= self.received_lsn {",
    },
    Mutant {
        name: "release-without-claim",
        rule: "a primary that releases its backup claims the next generation",
        file: BACKUPS,
        old: "self.drop_backups(now, is_selected);",
        new: "let _ = now;\n        if self.remove_peers(is_selected) && self.peers.is_empty() && matches!(self.state, State::Primary) {\n            self.dropped.clear();\n            self.open_gate();\n            self.state = State::Unprotected;\n        }",
    },
    Mutant {
        name: "forgets-network-state",
        rule: "the state of the service network is kept across a takeover",
        file: HANDOVER,
        old: "primary.handle_network(now, backup.has_network());",
        new: "let _ = backup.has_network();",
    },
    Mutant {
        name: "released-backup-claims-late",
        rule: "a backup that is released before it has sent its claim does not send it",
        file: BACKUP,
        old: "(State::Claiming(claim), Trigger::Dismissed) if !claim.is_sent() => {",
        new: "(State::Claiming(claim), Trigger::Dismissed) if false && !claim.is_sent() => {",
    },
];
