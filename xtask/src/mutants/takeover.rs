//! The mutants of the bound on replay and of the exchange of roles. The model has neither disks nor that exchange, so the
//! simulator and the tests of `pollux-replication` check them.

use super::table::{HANDOVER, Mutant};

const REPLAY_BOUND: &str = "crates/core/protocol/src/replay_bound.rs";
const REPLICA_HANDOVER: &str = "crates/core/replication/src/handover.rs";
const REPLICA_EXCHANGE: &str = "crates/core/replication/src/exchange.rs";

/// Mutants that the simulator detects.
pub(super) const MUTANTS: [Mutant; 4] = [
    Mutant {
        name: "unbounded-replay",
        rule: "a guest that outruns its backup's disk waits for its completions",
        file: REPLAY_BOUND,
        old: "self.disk_time() <= budget ||",
        new: "self.disk_time() <= budget.max(Duration::MAX) ||",
    },
    Mutant {
        name: "hands-over-to-broken-disk",
        rule: "a primary continues if its successor could not take over",
        file: REPLICA_HANDOVER,
        old: "ExchangeProgress::TimedOut if cause == HandoverCause::Network =>",
        new: "ExchangeProgress::Refused | ExchangeProgress::TimedOut if cause.allows_exchange() =>",
    },
    Mutant {
        name: "old-primary-leaves",
        rule: "the old primary stays as a backup after a switchover",
        file: REPLICA_HANDOVER,
        old: "cause.allows_exchange() && can_stay;",
        new: "cause.allows_exchange() && can_stay && false;",
    },
    Mutant {
        name: "successor-forgets-followers",
        rule: "a successor counts its followers as backups in the next generation",
        file: HANDOVER,
        old: "for follower in backup.followers() {",
        new: "for follower in backup.followers().iter().take(0) {",
    },
];

/// Mutants that only the tests detect, because the workload survives them.
pub(super) const TESTED_MUTANTS: [Mutant; 2] = [
    Mutant {
        name: "exchange-forgets-stop",
        rule: "the old primary exits if that was requested while it handed over",
        file: REPLICA_EXCHANGE,
        old: "if self.shutdown.is_stop_requested() || self.handover.is_terminating() {",
        new: "if self.shutdown.is_stop_requested() && self.handover.is_terminating() {",
    },
    Mutant {
        name: "ignores-refusal",
        rule: "an exchange begins only after the successor has shown that it could take over",
        file: REPLICA_EXCHANGE,
        old: "Stage::Preparing { .. } | Stage::Refused => ExchangeProgress::Refused,",
        new: "Stage::Preparing { .. } | Stage::Refused => {
                attempt.stage = Stage::Approaching { other: None };
                attempt.stage_began_at = now;
                ExchangeProgress::Running
            }",
    },
];
