//! The mutants: one rule of the protocol each, taken out by replacing one piece of the shipped text.
//!
//! A piece stands exactly once in its file (a test sees to it), so that the table cannot fall behind the code.

/// One rule taken out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mutant {
    /// Its name on the command line.
    pub(crate) name: &'static str,
    /// The rule that is missing then.
    pub(crate) rule: &'static str,
    /// The file, from the workspace's folder.
    pub(crate) file: &'static str,
    /// What stands there, exactly once.
    pub(crate) old: &'static str,
    /// What stands there instead.
    pub(crate) new: &'static str,
}

/// A program that must find every mutant, and nothing to complain of in the shipped text.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Judge {
    /// Its name on the command line.
    pub(crate) name: &'static str,
    /// Cargo's arguments that build it; that must succeed, also with a mutant.
    pub(crate) build: &'static [&'static str],
    /// Cargo's arguments that run it.
    pub(crate) run: &'static [&'static str],
    /// The exit status with which it says that a rule is broken. Any other but 0 is a failure of its own.
    pub(crate) found: i32,
}

/// Who judges: every order of a few steps of the protocol alone, and a thousand seeds of the whole deployment.
pub(crate) const JUDGES: [Judge; 2] = [
    Judge {
        name: "model",
        build: &["build", "--release", "-p", "pollux-sim", "--example", "model"],
        run: &["run", "--release", "-q", "-p", "pollux-sim", "--example", "model", "--", "--quick"],
        found: 10,
    },
    SIM,
];

/// The simulator: it judges every mutant.
pub(crate) const SIM: Judge = Judge {
    name: "sim",
    build: &["build", "--release", "-p", "pollux-sim", "--no-default-features", "--example", "seeds"],
    run: &[
        "run",
        "--release",
        "-q",
        "-p",
        "pollux-sim",
        "--no-default-features",
        "--example",
        "seeds",
        "--",
        "1000",
    ],
    found: 10,
};

const PRIMARY: &str = "crates/core/protocol/src/primary.rs";
const BACKUP: &str = "crates/core/protocol/src/backup.rs";
const PEER: &str = "crates/core/protocol/src/peer.rs";
const STALL: &str = "crates/core/protocol/src/stall.rs";
const NETWORK: &str = "crates/core/protocol/src/primary/network.rs";
const CHECKPOINTS: &str = "crates/core/protocol/src/primary/checkpoints.rs";
const HELD: &str = "crates/core/protocol/src/backup/checkpoints.rs";
const JOINING: &str = "crates/core/protocol/src/primary/joining.rs";
const JOINER: &str = "crates/core/protocol/src/backup/joining.rs";
const HANDOVER: &str = "crates/core/protocol/src/primary/handover.rs";
const GATE: &str = "crates/core/protocol/src/output_gate.rs";
const ARBITER: &str = "crates/core/arbiter/src/lib.rs";

/// The rules of DESIGN 5, in its order, and what `docs/protocol.md` adds to them.
pub(crate) const MUTANTS: [Mutant; 49] = [
    Mutant {
        name: "checkpoint-ends-early",
        rule: "a checkpoint ends when every output that it covers has left",
        file: CHECKPOINTS,
        old: "let has_left = |lsn: Lsn| self.gate.released() >= lsn;",
        new: "let has_left = |_: Lsn| true;",
    },
    Mutant {
        name: "part-twice",
        rule: "a part of a checkpoint that comes twice counts once",
        file: HELD,
        old: "if !matches!(self.state, State::Backup) || number <= incoming.taken {",
        new: "if !matches!(self.state, State::Backup) {",
    },
    Mutant {
        name: "no-mark",
        rule: "output mark: a record of its own, behind the output, covers it",
        file: PRIMARY,
        old: "let cover = self.admit(icount, body);\n            self.gate.seal(cover.lsn);\n            if waits {",
        new: "self.gate.seal(self.lsn);\n            if waits {\n                let cover = self.admit(icount, body);",
    },
    Mutant {
        name: "release-unacked",
        rule: "ack before release: an output waits for the acknowledgement",
        file: GATE,
        old: "if *covering <= self.acked",
        new: "if *covering <= Lsn(u64::MAX)",
    },
    Mutant {
        name: "release-one-early",
        rule: "ack before release: of the mark itself, not of what is before it",
        file: GATE,
        old: "if *covering <= self.acked",
        new: "if covering.0 <= self.acked.0 + 1",
    },
    Mutant {
        name: "sent-is-acked",
        rule: "ack before release: what was sent has not been received",
        file: PRIMARY,
        old: "let acked = self.peers.iter().map(|peer| peer.acked).min();",
        new: "let acked = self.peers.iter().map(|peer| peer.sent).min();",
    },
    Mutant {
        name: "gap-accepted",
        rule: "acknowledge on receipt: only of a log without gaps",
        file: BACKUP,
        old: "if record.lsn != self.received.next() {",
        new: "if false {",
    },
    Mutant {
        name: "live-without-arbiter",
        rule: "arbiter before going live",
        file: BACKUP,
        old: "self.outlast_lease();\n                self.seek_live(now, self.serves);",
        new: "let _ = now;\n                self.ack_due = false;\n                \
              self.state = State::Draining(self.generation.next());\n                \
              self.go_live_when_replayed();",
    },
    Mutant {
        name: "alone-without-arbiter",
        rule: "arbiter before running on alone",
        file: PRIMARY,
        old: "(State::Primary, Cause::BackupGone(now)) => self.seek_solo(now),",
        new: "(State::Primary, Cause::BackupGone(now)) => {\n                self.seek_solo(now);\n                \
              self.commands.clear();\n                self.go_solo();\n            }",
    },
    Mutant {
        name: "release-while-claiming",
        rule: "arbiter before running on alone: nothing leaves while it is asked",
        file: PRIMARY,
        old: "State::Claiming(_) | State::Halted => false,",
        new: "State::Claiming(_) => true,\n            State::Halted => false,",
    },
    Mutant {
        name: "loser-runs-on",
        rule: "the loser halts (primary)",
        file: PRIMARY,
        old: "(State::Claiming(_), Cause::Lost) => self.halt(HaltReason::LostClaim(self.generation.next())),",
        new: "(State::Claiming(_), Cause::Lost) => self.go_solo(),",
    },
    Mutant {
        name: "loser-goes-live",
        rule: "the loser halts (backup)",
        file: BACKUP,
        old: "(State::Claiming(_), Cause::Lost) => self.halt(HaltReason::LostClaim(self.generation.next())),",
        new: "(State::Claiming(_), Cause::Lost) => {\n                \
              self.state = State::Draining(self.generation.next());\n                \
              self.go_live_when_replayed();\n            }",
    },
    Mutant {
        name: "unreachable-is-won-alone",
        rule: "an arbiter that cannot be reached lets nobody run (primary)",
        file: PRIMARY,
        old: "match claim.handle_verdict(now, generation, verdict) {",
        new: "match claim.handle_verdict(now, generation, verdict).or(Some(Answer::Won)) {",
    },
    Mutant {
        name: "unreachable-is-won-live",
        rule: "an arbiter that cannot be reached lets nobody run (backup)",
        file: BACKUP,
        old: "match claim.handle_verdict(now, generation, verdict) {",
        new: "match claim.handle_verdict(now, generation, verdict).or(Some(Answer::Won)) {",
    },
    Mutant {
        name: "asks-once-alone",
        rule: "an arbiter that could not be reached is asked again (primary)",
        file: PRIMARY,
        old: "State::Claiming(_) => self.ask_when_due(now),",
        new: "State::Claiming(_) => {}",
    },
    Mutant {
        name: "asks-once-live",
        rule: "an arbiter that could not be reached is asked again (backup)",
        file: BACKUP,
        old: "State::Claiming(_) => self.ask_when_due(now),",
        new: "State::Claiming(_) => {}",
    },
    Mutant {
        name: "claims-its-own",
        rule: "the generation that is claimed is the next one",
        file: BACKUP,
        old: "let next = self.generation.next();",
        new: "let next = self.generation;",
    },
    Mutant {
        name: "last-claim-wins",
        rule: "test-and-set: the first claim stands",
        file: ARBITER,
        old: "decide(self.claims.entry(place).or_insert_with(|| wanted.clone()), wanted)",
        new: "{\n            self.claims.insert(place, wanted.clone());\n            Decision::Won\n        }",
    },
    Mutant {
        name: "any-holder-wins",
        rule: "test-and-set: a generation is one holder's",
        file: ARBITER,
        old: "if standing == wanted {",
        new: "if standing.vm == wanted.vm {",
    },
    Mutant {
        name: "any-store-decides",
        rule: "a place that does not hold what a claim stands on decides nothing",
        file: ARBITER,
        old: "Some(holder) => before.is_some_and(|before| before.holder == *holder),",
        new: "Some(holder) => before.is_none_or(|before| before.holder == *holder),",
    },
    Mutant {
        name: "any-holder-before",
        rule: "a place where another holds the generation before decides nothing",
        file: ARBITER,
        old: "Some(holder) => before.is_some_and(|before| before.holder == *holder),",
        new: "Some(_) => before.is_some(),",
    },
    Mutant {
        name: "returning-primary-starts",
        rule: "a returning primary finds its generation spent: a VM that is held is not started",
        file: ARBITER,
        old: "Some(claim) => Err(HeldError { generation: claim.generation, holder: claim.holder.clone() }),",
        new: "Some(claim) => Ok(claim.generation.next()),",
    },
    Mutant {
        name: "no-generation-check",
        rule: "generation check: whoever hears a newer generation asks",
        file: PRIMARY,
        old: "if message.generation() > self.generation {",
        new: "if false {",
    },
    Mutant {
        name: "live-before-the-end",
        rule: "going live: replay the log to its end",
        file: BACKUP,
        old: "            && self.settings.strategy.may_go_live(self.log.len())\n        {",
        new: "        {\n            self.log.clear();\n            self.log_bytes = 0;",
    },
    Mutant {
        name: "live-before-the-mark",
        rule: "going live: through the last mark",
        file: BACKUP,
        old: "            && self.settings.strategy.may_go_live(self.log.len())\n        {",
        new: "            && self.log.iter().all(|record| record.body == pollux_types::RecordBody::Mark)\n        {\n            \
              self.log.clear();\n            self.log_bytes = 0;",
    },
    Mutant {
        name: "takes-in-while-claiming",
        rule: "from its claim on a backup takes nothing in and acknowledges nothing",
        file: BACKUP,
        old: "if !self.takes_log() {",
        new: "if matches!(self.state, State::Live | State::Halted) {",
    },
    Mutant {
        name: "never-received-claims",
        rule: "a backup that has received nothing from its primary claims nothing",
        file: BACKUP,
        old: "(State::Backup, Cause::PrimaryGone(_)) if !self.has_received => self.halt(HaltReason::NeverReceived),",
        new: "",
    },
    Mutant {
        name: "releases-without-lease",
        rule: "whose lease has run out may have been replaced, and releases nothing",
        file: PRIMARY,
        old: "State::Primary => now < self.lease(),",
        new: "State::Primary => true,",
    },
    Mutant {
        name: "sent-renews-lease",
        rule: "a lease is counted from what has been acknowledged, and not from what was sent",
        file: PEER,
        old: "self.confirmed_at.after(self.silence.failure_after_ns())",
        new: "self.queued_at.after(self.silence.failure_after_ns())",
    },
    Mutant {
        name: "receipt-renews-lease",
        rule: "an acknowledgement counts from when the record was queued, and not from when it came",
        file: PEER,
        old: "self.confirmed_at = queued_at;",
        new: "self.confirmed_at = now.max(queued_at);",
    },
    Mutant {
        name: "outlasts-no-lease",
        rule: "who takes a shared disk over waits until the other side's lease has run out",
        file: BACKUP,
        old: "&& self.silence.ticked_at() >= self.live_at",
        new: "",
    },
    Mutant {
        name: "forgets-unconfirmed",
        rule: "duplicates, not gaps: what may not have been released is repeated",
        file: BACKUP,
        old: "self.released = self.released.max(released.min(self.received));",
        new: "self.released = self.released.max(released).max(self.received);",
    },
    Mutant {
        name: "leaves-with-the-vm",
        rule: "who has won is the VM, and cannot leave",
        file: BACKUP,
        old: "(State::Backup, Cause::Told) => self",
        new: "(State::Backup | State::Draining(_), Cause::Told) => self",
    },
    Mutant {
        name: "handover-releases",
        rule: "who has handed over releases nothing more",
        file: PRIMARY,
        old: "State::HandingOver(_) => false,",
        new: "State::HandingOver(_) => {\n                self.gate.ack(self.lsn);\n                true\n            }",
    },
    Mutant {
        name: "handover-runs-on",
        rule: "who has handed over is not alone before it has won",
        file: PRIMARY,
        old: "(State::HandingOver(_), Cause::HandedOver(now)) => self.seek_back(now),",
        new: "(State::HandingOver(_), Cause::HandedOver(_)) => self.go_solo(),",
    },
    Mutant {
        name: "handover-is-a-grant",
        rule: "a handover is no right to run: the arbiter is asked",
        file: BACKUP,
        old: "Message::Handover { last, .. } if last <= self.received => {\n                    self.move_on(Cause::HandedOver(now));",
        new: "Message::Handover { last, .. } if last <= self.received => {\n                    \
              self.move_on(Cause::HandedOver(now));\n                    \
              self.commands.clear();\n                    self.move_on(Cause::Won);",
    },
    Mutant {
        name: "handover-waits-for-ever",
        rule: "who has handed over asks for the VM if nobody takes it within the bound",
        file: PRIMARY,
        old: "State::HandingOver(_) if timers.is_expired(Timer::Handover, now) => {",
        new: "State::HandingOver(_) if false && timers.is_expired(Timer::Handover, now) => {",
    },
    Mutant {
        name: "stalled-is-alive",
        rule: "a backup that executes nothing, or leaves no room, for the bound is a lost backup, and leaves by itself",
        file: STALL,
        old: "self.stuck_ns >= self.after_ns",
        new: "self.stuck_ns >= self.after_ns && false",
    },
    Mutant {
        name: "unserved-claims-at-once",
        rule: "a primary that does not reach the service network waits before it claims",
        file: PRIMARY,
        old: "State::Claiming(Claim::begin(&self.settings, now, next, self.network.reaches));",
        new: "State::Claiming(Claim::begin(&self.settings, now, next, true));",
    },
    Mutant {
        name: "unserved-takes-over-at-once",
        rule: "a backup that does not reach the service network waits before it claims",
        file: BACKUP,
        old: "self.seek_live(now, self.serves);",
        new: "self.seek_live(now, true);",
    },
    Mutant {
        name: "unserved-stays",
        rule: "a primary that has lost only the service network hands over to a backup that reaches it",
        file: NETWORK,
        old: "lost && self.peers.iter().any(|peer| peer.serves) && matches!",
        new: "lost && self.peers.iter().any(|_| false) && matches!",
    },
    Mutant {
        name: "joiner-claims",
        rule: "who joins claims nothing before it counts",
        file: JOINER,
        old: "Cause::PrimaryGone(_) | Cause::HandedOver(_) | Cause::Ended | Cause::Released => {",
        new: "Cause::PrimaryGone(now) => self.seek_live(now, true),\n            \
              Cause::HandedOver(_) | Cause::Ended | Cause::Released => {",
    },
    Mutant {
        name: "outputs-wait-for-joiner",
        rule: "nothing waits for a joiner: outputs leave as if it were not there",
        file: PRIMARY,
        old: "self.open_gate();\n                self.feed_joiner(now, icount, time);",
        new: "if self.joiner.is_none() {\n                    self.open_gate();\n                }\n                \
              self.feed_joiner(now, icount, time);",
    },
    Mutant {
        name: "lost-joiner-claims",
        rule: "a joiner that is lost costs neither a claim nor a generation",
        file: JOINING,
        old: "self.commands.push_back(Command::JoinEnded(why));",
        new: "self.commands.push_back(Command::JoinEnded(why));\n        self.seek_back(HostTime(0));",
    },
    Mutant {
        name: "joins-without-the-log",
        rule: "before it counts, a joiner has the log to where the VM stands",
        file: JOINING,
        old: "if !records.is_empty() {",
        new: "if records.len() > 1 {",
    },
    Mutant {
        name: "counts-later-than-it-says",
        rule: "a joiner counts from one message on, on both sides",
        file: JOINING,
        old: "} else if matches!(self.state, State::Solo) {\n            self.join(now, icount);",
        new: "} else if joiner.share.lowest.is_none() {\n            \
              (joiner.share.lowest, joiner.late) = (Some((now, 0)), Lsn(self.lsn.0 + 8));\n            \
              let (id, generation, last) = (peer.id, self.generation, self.lsn);\n            \
              self.messages.push_back((id, Message::Joined { generation, last }));\n        \
              } else if matches!(self.state, State::Solo) {\n            self.join(now, icount);",
    },
    Mutant {
        name: "joined-keeps-patience",
        rule: "from when a joiner counts, the lease is that of a backup",
        file: JOINING,
        old: "peer.begin_to_count(&self.settings, now);",
        new: "",
    },
    Mutant {
        name: "two-join",
        rule: "one replica joins at a time",
        file: JOINING,
        old: "if !may_copy || self.joiner.is_some() {",
        new: "if !may_copy {",
    },
    Mutant {
        name: "let-go-claims",
        rule: "a backup that is let go claims nothing",
        file: BACKUP,
        old: "(State::Backup, Cause::Released) => self.halt(HaltReason::Released),",
        new: "(State::Backup, Cause::Released) => self.seek_live(HostTime(0), true),",
    },
];

/// What the node's loop, a link that loses nothing, or chance hides from whole deployments: for the model alone.
pub(crate) const HIDDEN: [Mutant; 5] = [
    Mutant {
        name: "copied-while-held",
        rule: "what the VM had said before it was copied has left before the copy counts",
        file: JOINING,
        old: "let has_left = self.gate.released() >= joiner.since;",
        new: "let has_left = true;",
    },
    Mutant {
        name: "joiner-lacks-log",
        rule: "a replica that lacks a part of the log never counts",
        file: JOINER,
        old: "if last == self.received {",
        new: "if last >= self.received {",
    },
    Mutant {
        name: "lets-go-for-nothing",
        rule: "who lets its backup go wins the next generation",
        file: JOINING,
        old: "self.queue_for_all(now, goodbye);\n            self.move_on(Cause::BackupGone(now));",
        new: "self.queue_for_all(now, goodbye);\n            self.unsent.clear();\n            \
              self.peers.clear();\n            self.open_gate();\n            self.state = State::Solo;",
    },
    Mutant {
        name: "forgets-unreached",
        rule: "who takes over goes on knowing whether clients reach it",
        file: HANDOVER,
        old: "new.handle_network(now, before.reaches_network());",
        new: "let _ = before.reaches_network();",
    },
    Mutant {
        name: "let-go-asks-late",
        rule: "a backup that is let go before it has asked for the VM does not ask",
        file: BACKUP,
        old: "(State::Claiming(claim), Cause::Released) if !claim.is_asked() => {",
        new: "(State::Claiming(claim), Cause::Released) if false && !claim.is_asked() => {",
    },
];
