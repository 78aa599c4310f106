//! The mutants of the reconciler. Their checker is its simulation together with the test of each rule.

use super::table::{Checker, Mutant};

pub(super) const CHECKER: Checker = Checker {
    name: "reconciler",
    build: &["build", "-p", "pollux-cluster", "--tests"],
    run: &["test", "-q", "-p", "pollux-cluster", "--tests"],
    violation_status: 101,
};

const BACKUPS: &str = "crates/control/cluster/src/backups.rs";
const COPIES: &str = "crates/control/cluster/src/copies.rs";
const DIAGNOSIS: &str = "crates/control/cluster/src/diagnosis.rs";
const PLACEMENT: &str = "crates/control/cluster/src/placement.rs";
const RECONCILER: &str = "crates/control/cluster/src/reconciler.rs";
const START: &str = "crates/control/cluster/src/start.rs";

pub(super) const MUTANTS: [Mutant; 32] = [
    Mutant {
        name: "start-after-interrupted-takeover",
        rule: "no cold start from the copy of a backup that has not replayed its whole log",
        file: COPIES,
        old: "!is_from_primary && generation > workload.recovered_generation",
        new: "!is_from_primary && generation > u64::MAX - 1",
    },
    Mutant {
        name: "start-despite-restored-store",
        rule: "no cold start while a host has a generation that the store has not granted",
        file: COPIES,
        old: "*generation > claim.generation)",
        new: "*generation > u64::MAX - 1)",
    },
    Mutant {
        name: "start-from-older-copy",
        rule: "no cold start from a copy that is older than another",
        file: COPIES,
        old: "newest > generation.max(workload.recovered_generation)",
        new: "newest > generation.max(u64::MAX - 1)",
    },
    Mutant {
        name: "start-from-earlier-process",
        rule: "a cold start needs the disks of the last primary's process",
        file: COPIES,
        old: "is_decided || own.number >= claim.number",
        new: "is_decided || own.number < u64::MAX",
    },
    Mutant {
        name: "start-while-copy-is-down",
        rule: "no cold start while a host that may have a newer copy is down",
        file: COPIES,
        old: "if down.is_empty() { Ok(())",
        new: "if down.len() < usize::MAX { Ok(())",
    },
    Mutant {
        name: "only-backups-may-have-copies",
        rule: "after a restore, any host may have a newer copy",
        file: COPIES,
        old: "is_unknown || backups()",
        new: "is_unknown && false || backups()",
    },
    Mutant {
        name: "automatic-recovery-loses-data",
        rule: "a recovery without an operator loses nothing",
        file: COPIES,
        old: "host).ok().filter(|recovery| recovery.losses.is_empty())",
        new: "host).ok()",
    },
    Mutant {
        name: "recovery-from-incomplete-copy",
        rule: "no recovery from an interrupted clone",
        file: COPIES,
        old: "if copy.is_incomplete {",
        new: "if copy.is_incomplete && false {",
    },
    Mutant {
        name: "recovery-next-to-a-process",
        rule: "no recovery while the workload has a process",
        file: COPIES,
        old: "replica.state.has_process())",
        new: "replica.state.has_process() && false)",
    },
    Mutant {
        name: "recovery-hides-older-generation",
        rule: "a recovery names the generations that it loses",
        file: COPIES,
        old: "!is_current && copy.generation < newest",
        new: "!is_current && copy.generation < newest && false",
    },
    Mutant {
        name: "recovery-hides-backup-lag",
        rule: "a recovery says that a backup's copy may lack the last writes",
        file: COPIES,
        old: "!is_current && !copy.is_from_primary",
        new: "!is_current && !copy.is_from_primary && false",
    },
    Mutant {
        name: "recovery-hides-hosts-that-are-down",
        rule: "a recovery names the hosts that may have newer data",
        file: COPIES,
        old: ".filter(|other| !self.is_alive(other));",
        new: ".filter(|_| false);",
    },
    Mutant {
        name: "clone-overwrites-abandoned-copy",
        rule: "a copy that a recovery has abandoned is set aside",
        file: COPIES,
        old: "self.predates_restore || is_abandoned ||",
        new: "self.predates_restore || is_abandoned && false ||",
    },
    Mutant {
        name: "clone-overwrites-unknown-copy",
        rule: "a copy from before a restore is set aside",
        file: COPIES,
        old: "(self.predates_restore || is_abandoned",
        new: "(is_abandoned",
    },
    Mutant {
        name: "restart-during-takeover",
        rule: "no restart while a backup may take over",
        file: START,
        old: "!self.may_be_taken_over(view, workload))",
        new: "(!self.may_be_taken_over(view, workload) || true))",
    },
    Mutant {
        name: "restart-without-back-off",
        rule: "each restart waits twice as long as the last",
        file: START,
        old: ">= restart_delay(workload);",
        new: ">= restart_delay(workload) * 0;",
    },
    Mutant {
        name: "failure-is-not-restarted",
        rule: "`on-failure` restarts after a failure",
        file: START,
        old: "exit.is_none_or(|exit| exit.status != 0)",
        new: "exit.is_none()",
    },
    Mutant {
        name: "policy-no-restarts",
        rule: "`no` does not restart",
        file: START,
        old: "RestartPolicy::No => false,",
        new: "RestartPolicy::No => true,",
    },
    Mutant {
        name: "shutdown-stops-for-good",
        rule: "a workload starts again when its host returns from a shutdown",
        file: START,
        old: "else if is_host_shutdown || restarts {",
        new: "else if restarts {",
    },
    Mutant {
        name: "unhealthy-keeps-running",
        rule: "a failed health check restarts the workload",
        file: RECONCILER,
        old: "&& workload.requirements.restart != RestartPolicy::No",
        new: "&& false",
    },
    Mutant {
        name: "replaced-primary-keeps-running",
        rule: "a primary that a recovery has replaced is killed",
        file: RECONCILER,
        old: "if is_replaced || is_test_target",
        new: "if is_replaced && false || is_test_target",
    },
    Mutant {
        name: "clone-waits-for-dead-target",
        rule: "a clone whose target is down moves on at once",
        file: BACKUPS,
        old: "_ if !view.is_alive(host) => ",
        new: "_ if !view.is_alive(host) && !primary.is_cloning => ",
    },
    Mutant {
        name: "clones-are-not-queued",
        rule: "a host sends only a few clones at a time",
        file: BACKUPS,
        old: ".outgoing_clones >= MAX_CLONES_PER_HOST {",
        new: ".outgoing_clones >= MAX_CLONES_PER_HOST << 20 {",
    },
    Mutant {
        name: "faulty-backup-is-kept",
        rule: "a backup that could not serve is replaced",
        file: BACKUPS,
        old: "backup.number) > FAULT_TIMEOUT {",
        new: "backup.number) > FAULT_TIMEOUT * 1_000_000 {",
    },
    Mutant {
        name: "backup-in-rack-of-new-primary",
        rule: "a pending backup is abandoned if the primary moves into its rack",
        file: BACKUPS,
        old: "_ if share_rack(view, host, &self.local_host) =>",
        new: "_ if false =>",
    },
    Mutant {
        name: "primaries-are-not-spread",
        rule: "primaries move to a host that has far fewer",
        file: BACKUPS,
        old: "(!needs_host).then(|| self.balance(",
        new: "false.then(|| self.balance(",
    },
    Mutant {
        name: "backup-on-full-disk",
        rule: "a host with a full disk gets no backup",
        file: PLACEMENT,
        old: "require(!report.is_disk_full,",
        new: "require(true,",
    },
    Mutant {
        name: "protected-without-store",
        rule: "`protected` needs a store that works",
        file: DIAGNOSIS,
        old: "= &self.store.fault {",
        new: "= self.store.fault.as_ref().filter(|_| false) {",
    },
    Mutant {
        name: "protected-with-fragile-store",
        rule: "`protected` needs a store that survives the loss of either host",
        file: DIAGNOSIS,
        old: "!self.store.survives_loss_of(&[host]))?",
        new: "!self.store.survives_loss_of(&[host]) && false)?",
    },
    Mutant {
        name: "protected-with-faulty-primary",
        rule: "`protected` needs a primary that serves",
        file: DIAGNOSIS,
        old: "self.diagnose_replica(workload, host, \"primary\").or_else(",
        new: "None.or_else(",
    },
    Mutant {
        name: "protected-with-faulty-backup",
        rule: "`protected` needs a backup that could serve",
        file: DIAGNOSIS,
        old: "=> self.diagnose_replica(workload, host, \"backup\"),",
        new: "=> None,",
    },
    Mutant {
        name: "protected-with-too-few-backups",
        rule: "`protected` needs all requested backups",
        file: DIAGNOSIS,
        old: "if backups.len() < wanted {",
        new: "if backups.len() < wanted.min(1) {",
    },
];
