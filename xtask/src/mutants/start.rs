//! The mutants of pairing (the primary-backup handshake) and shutdown. Their checkers are the simulator, an exhaustive
//! model of processes that start a workload, and the unit tests of each rule.
//!
//! To start, a process claims a generation (failover number) at the arbiter, the store's primary-election interface. To
//! stop, it releases its claim, so that the workload can be started again.

use super::table::{Checker, Mutant, SIM};

pub(super) const CHECKERS: [Checker; 3] = [
    SIM,
    Checker {
        name: "starts",
        build: &["build", "--release", "-p", "pollux-sim", "--example", "start"],
        run: &["run", "--release", "-q", "-p", "pollux-sim", "--example", "start"],
        violation_status: 10,
    },
    Checker {
        name: "rules",
        build: &["build", "-p", "pollux-protocol", "-p", "pollux-arbiter", "--tests"],
        run: &["test", "-q", "-p", "pollux-protocol", "-p", "pollux-arbiter", "--lib", "--test", "all"],
        violation_status: 101,
    },
];

const PRIMARY: &str = "crates/core/protocol/src/pairing/primary.rs";
const BACKUP: &str = "crates/core/protocol/src/pairing/backup.rs";
const SHUTDOWN: &str = "crates/core/protocol/src/shutdown.rs";
const ARBITER: &str = "crates/core/arbiter/src/lib.rs";

/// The rules of `crates/core/protocol/src/pairing/mod.rs` and of shutdown.
pub(super) const MUTANTS: [Mutant; 13] = [
    Mutant {
        name: "handshake-before-claim",
        rule: "a primary announces a generation only after it has won it",
        file: PRIMARY,
        old: "(State::Connecting { .. }, In::Connected) => self.claim(),",
        new: "(State::Connecting { .. }, In::Connected) => self.enter(State::GeneratingNonce, None, PrimaryAction::GenerateNonce),",
    },
    Mutant {
        name: "undecided-claim-counts-as-won",
        rule: "a start needs the arbiter's decision",
        file: PRIMARY,
        old: "ClaimResult::Won => self.enter(State::LabelingDisks",
        new: "ClaimResult::Won | ClaimResult::Unreachable => self.enter(State::LabelingDisks",
    },
    Mutant {
        name: "failed-start-keeps-claim",
        rule: "a start that fails after it has won its generation retires it",
        file: PRIMARY,
        old: "if self.may_hold_generation {",
        new: "if self.may_hold_generation && self.offer.is_none() {",
    },
    Mutant {
        name: "undecided-start-keeps-claim",
        rule: "a start that gets no response from the arbiter retires the generation that it may have won",
        file: PRIMARY,
        old: "ClaimResult::Unreachable => self.fail(PairingFailure::ClaimUndecided),",
        new: "ClaimResult::Unreachable => self.finish(PrimaryAction::Abort(PairingFailure::ClaimUndecided)),",
    },
    Mutant {
        name: "accepts-unauthenticated-backup",
        rule: "a primary sends nothing about its machine to an unauthenticated backup",
        file: PRIMARY,
        old: "self.fail(PairingFailure::Unauthenticated(PeerRole::Backup, None))",
        new: "self.send_offer(now, [0; 32])",
    },
    Mutant {
        name: "runs-despite-digest-mismatch",
        rule: "a primary runs only with a backup that has the same machine",
        file: PRIMARY,
        old: "self.fail(PairingFailure::DigestMismatch(difference))",
        new: "{ drop(difference); self.finish(PrimaryAction::Run) }",
    },
    Mutant {
        name: "offer-without-deadline",
        rule: "a primary waits for its backup's response only until a deadline",
        file: PRIMARY,
        old: "self.enter(\n            State::AwaitingWelcome,\n            Some(step_deadline(now, bytes)),",
        new: "self.enter(State::AwaitingWelcome, None,",
    },
    Mutant {
        name: "handshake-without-deadline",
        rule: "an unauthenticated peer has a deadline",
        file: BACKUP,
        old: "let deadline = Some(now.after(AUTH_TIMEOUT));",
        new: "let deadline = Some(now.after(AUTH_TIMEOUT)).filter(|_| false);",
    },
    Mutant {
        name: "accepts-unauthenticated-primary",
        rule: "a backup accepts no machine from an unauthenticated primary",
        file: BACKUP,
        old: "(State::Verifying(identity), In::ProofVerified(true)) => {",
        new: "(State::Verifying(identity), In::ProofVerified(_)) => {",
    },
    Mutant {
        name: "leaks-rejection-cause",
        rule: "an unauthenticated peer is not told why it is rejected",
        file: BACKUP,
        old: "&& peer_is_waiting",
        new: "&& (peer_is_waiting || true)",
    },
    Mutant {
        name: "ready-too-early",
        rule: "every step that can fail on the backup's host precedes Ready",
        file: BACKUP,
        old: "Ok(()) => self.enter(State::Attaching, None, BackupAction::AttachDevices),",
        new: "Ok(()) => self.enter(State::ComputingDigest, None, BackupAction::ComputeDigest),",
    },
    Mutant {
        name: "clean-exit-not-recorded",
        rule: "a workload that has shut down cleanly can be started again",
        file: SHUTDOWN,
        old: "(ReplicaRole::Primary, ExitKind::Clean) => Some(generation),",
        new: "(ReplicaRole::Primary, ExitKind::Clean) => Some(generation).filter(|_| false),",
    },
    Mutant {
        name: "non-holder-releases-claim",
        rule: "only the holder of a claim can release it",
        file: ARBITER,
        old: "Some(claim) if claim.holder == holder => {}",
        new: "Some(claim) => return self.claim(&Claim::tombstone(vm, owned, &claim.holder)),",
    },
];
