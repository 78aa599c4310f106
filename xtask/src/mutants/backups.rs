//! The mutants of the rules for two backups. A *claim* is a replica's attempt to become primary for a *generation*
//! (failover number), and a *retained* backup stays a backup across its primary's claim.

use super::table::{BACKUP, BACKUPS, Checker, HANDOVER, JOINING, Mutant, PRIMARY};

/// The protocol's tests, for the rules whose removal only costs a backup.
pub(super) const TESTS: Checker = Checker {
    name: "protocol",
    build: &["test", "-p", "pollux-protocol", "--test", "all", "--no-run"],
    run: &["test", "-p", "pollux-protocol", "--test", "all"],
    violation_status: 101,
};

const RETENTION: &str = "crates/core/protocol/src/backup/retention.rs";

/// Mutants that the model checker detects.
pub(super) const MUTANTS: [Mutant; 10] = [
    Mutant {
        name: "one-ack-suffices",
        rule: "an output waits for every backup",
        file: PRIMARY,
        old: "self.peers.iter().map(|peer| peer.acked_lsn).min();",
        new: "self.peers.iter().map(|peer| peer.acked_lsn).max();",
    },
    Mutant {
        name: "one-lease-suffices",
        rule: "the lease needs every backup",
        file: PRIMARY,
        old: "map(Peer::lease_expiry).min()",
        new: "map(Peer::lease_expiry).max()",
    },
    Mutant {
        name: "second-join-opens-gate",
        rule: "the join of a second backup releases no held output",
        file: JOINING,
        old: "if self.peers.is_empty() {\n            self.open_gate();\n        }",
        new: "self.open_gate();",
    },
    Mutant {
        name: "drops-one-without-claim",
        rule: "a primary claims the next generation before it continues with fewer backups",
        file: BACKUPS,
        old: "if self.remove_peers(is_selected) {",
        new: "if self.remove_peers(is_selected) {\n            if matches!(self.state, State::Primary) && !self.peers.is_empty() {\n                return self.dropped.clear();\n            }",
    },
    Mutant {
        name: "claims-before-confirmation",
        rule: "a primary claims only after its remaining backup has confirmed `Retain`",
        file: BACKUPS,
        old: "peer.retention == Retention::Confirmed",
        new: "peer.retention != Retention::None",
    },
    Mutant {
        name: "forgets-retained-backup",
        rule: "the loss of a retained backup needs a second claim",
        file: BACKUPS,
        old: "counts_in_next_generation: peer.retention != Retention::None",
        new: "counts_in_next_generation: false",
    },
    Mutant {
        name: "dropped-backup-claims-again",
        rule: "only a retained backup follows its primary into the next generation",
        file: RETENTION,
        old: "if !core::mem::take(&mut self.is_retained) {",
        new: "if core::mem::take(&mut self.is_retained) && false {",
    },
    Mutant {
        name: "retained-backup-gives-up",
        rule: "a retained backup that loses to its primary claims again",
        file: BACKUP,
        old: "if result == ClaimResult::LostToPrimary &&",
        new: "if false &&",
    },
    Mutant {
        name: "follows-other-backup",
        rule: "a retained backup that loses to the other backup halts",
        file: BACKUP,
        old: "if result == ClaimResult::LostToPrimary &&",
        new: "if matches!(result, ClaimResult::Lost | ClaimResult::LostToPrimary) &&",
    },
    Mutant {
        name: "hands-over-to-isolated-backup",
        rule: "a handover goes to a backup that has the service network",
        file: HANDOVER,
        old: "(peer.has_network, peer.executed_lsn)",
        new: "peer.executed_lsn",
    },
];

/// Mutants that [`TESTS`] detects.
pub(super) const TESTED_MUTANTS: [Mutant; 2] = [
    Mutant {
        name: "fourth-backup-joins",
        rule: "a primary has at most three backups",
        file: JOINING,
        old: "self.peers.len() >= MAX_BACKUPS {",
        new: "self.peers.len() > MAX_BACKUPS {",
    },
    Mutant {
        name: "checkpoint-outlives-join",
        rule: "a join abandons the checkpoint in flight",
        file: JOINING,
        old: "self.checkpoints = CheckpointState::default();",
        new: "let _ = CheckpointState::default();",
    },
];
