//! Runs the simulator on a small set of seeds. For a longer run, use `pollux-lab simulate --seeds 10000`.

use pollux_sim::{BootedGuest, Fault, FaultKind, MachineKind, Plan, TimeBase, run};

/// Number of seeds to run with spare hosts.
const SPARE_SEEDS: u64 = 150;

#[test]
fn same_seed_gives_identical_timeline() {
    let booted_guest = BootedGuest::boot();
    let second_guest = BootedGuest::boot();
    for seed in 1..=16 {
        let plan = Plan::from_seed(seed, None, None);
        let first = run(&plan, &booted_guest, true);
        assert!(first.timeline.lines().count() > 10, "seed {seed}: timeline is too short");
        let second = run(&Plan::from_seed(seed, None, None), &second_guest, true);
        assert!(first.timeline == second.timeline, "seed {seed}: timelines differ");
        let without_timeline = run(&plan, &booted_guest, false);
        assert_eq!(without_timeline.stats, first.stats, "seed {seed}: recording a timeline changed the run");
        assert!(without_timeline.timeline.is_empty());
    }
}

#[test]
fn seeds_pass_and_cause_failovers() {
    let booted_guest = BootedGuest::boot();
    let mut failovers = 0;
    let mut unprotected = 0;
    let mut emulator_runs = 0;
    let mut operations = 0;
    let mut bounded_replays = 0;
    for seed in 1..=300 {
        let plan = Plan::from_seed(seed, None, None);
        let report = run(&plan, &booted_guest, false);
        assert_eq!(report.violation, None, "replay: pollux-lab simulate --seed {seed}");
        unprotected += report.stats.takeovers[0];
        failovers += report.stats.takeovers[1];
        operations += report.stats.operations;
        bounded_replays += report.stats.bounded_replays;
        emulator_runs += u64::from(plan.machine == MachineKind::Guest);
        assert_eq!(report.stats.undecided, 0, "seed {seed}");
    }
    assert!(bounded_replays > 3, "{bounded_replays} takeovers with a slow disk");
    assert!(failovers > 60 && unprotected > 30, "{failovers} failovers, {unprotected} unprotected");
    assert!(
        emulator_runs == 300 / 8 && operations > 100_000,
        "{emulator_runs} runs with the RISC-V emulator, {operations} operations"
    );
}

#[test]
fn failover_after_torn_write_is_consistent() {
    let mut plan = Plan::from_seed(9426, None, Some(2));
    plan.faults.retain(|fault| fault.time_base == TimeBase::Run);
    let report = run(&plan, &BootedGuest::boot(), true);
    assert_eq!(report.violation, None);
    assert_eq!(report.stats.takeovers, [0, 1], "the backup must take over:\n{}", report.timeline);
}

#[test]
fn switchover_to_a_host_that_cannot_serve_leaves_the_vm_running() {
    let booted_guest = BootedGuest::boot();
    // The backup's disk hangs. With `remus`, the successor loses its clients.
    for seed in [487, 900_187] {
        let plan = Plan::from_seed(seed, None, None);
        assert!(plan.to_string().contains("exchange of roles") && plan.to_string().contains("100000.000 ms"), "{plan}");
        assert_eq!(run(&plan, &booted_guest, false).violation, None, "{plan}");
    }
}

#[test]
fn read_that_a_checkpoint_has_skipped_is_not_logged_after_a_switchover() {
    let report = run(&Plan::from_seed(167_506_857, None, None), &BootedGuest::boot(), false);
    assert_eq!(report.violation, None);
}

#[test]
fn no_takeover_without_faults() {
    let booted_guest = BootedGuest::boot();
    for machine in [MachineKind::Model, MachineKind::Guest] {
        for seed in 1..=5 {
            let plan = Plan::from_seed(seed, Some(machine), Some(2)).with_only_faults(&[]);
            let report = run(&plan, &booted_guest, false);
            assert_eq!(report.violation, None, "seed {seed}");
            assert_eq!(report.stats.takeovers, [0, 0], "seed {seed}");
            assert!(report.stats.operations > 50 && report.stats.digests > 10, "seed {seed}: {:?}", report.stats);
        }
    }
}

#[test]
fn busy_replica_causes_no_takeover_and_a_paused_one_does() {
    let booted_guest = BootedGuest::boot();
    for seed in 1..=10 {
        for host in [0, 1] {
            let takeovers = |kind| {
                let mut plan = Plan::from_seed(seed, Some(MachineKind::Model), Some(2)).with_only_faults(&[]);
                plan.faults.push(Fault { time_base: TimeBase::Run, at_ns: 100_000_000, kind });
                let report = run(&plan, &booted_guest, false);
                assert_eq!(report.violation, None, "seed {seed}: {plan}");
                report.stats.takeovers.iter().sum::<u64>()
            };
            let for_ns = 2 * Plan::from_seed(seed, Some(MachineKind::Model), Some(2)).failure_timeout_ns;
            assert_eq!(takeovers(FaultKind::Busy { host, for_ns }), 0, "seed {seed}, host {host}");
            assert_eq!(takeovers(FaultKind::Pause { host, for_ns }), 1, "seed {seed}, host {host}");
        }
    }
}

#[test]
fn vm_gets_a_new_backup_without_data_loss() {
    let booted_guest = BootedGuest::boot();
    let mut joins = 0;
    let mut starts = 0;
    let mut takeovers = 0;
    let mut incremental_resyncs = 0;
    let mut limited_runs = 0;
    for seed in 1..=SPARE_SEEDS {
        let plan = Plan::from_seed(seed, None, Some(3 + seed as usize % 3));
        let report = run(&plan, &booted_guest, false);
        assert_eq!(report.violation, None, "seed {seed}: {plan}");
        joins += report.joins;
        incremental_resyncs += report.stats.incremental_resyncs;
        limited_runs += u64::from(report.stats.limited_iterations > 0);
        starts += report.vm_starts;
        takeovers += report.stats.takeovers.iter().sum::<u64>();
    }
    assert!(
        joins > 2 * SPARE_SEEDS && incremental_resyncs > SPARE_SEEDS / 2,
        "{joins} new backups, {incremental_resyncs} incremental resyncs"
    );
    assert!(limited_runs > SPARE_SEEDS / 10, "a join has slowed the VM in {limited_runs} runs");
    assert!(starts > SPARE_SEEDS && takeovers > SPARE_SEEDS, "{starts} starts, {takeovers} takeovers");
}

#[test]
fn vm_with_two_backups_survives_double_crashes() {
    let booted_guest = BootedGuest::boot();
    let mut double_crashes = 0;
    let mut kept_backups = 0;
    for seed in (1002..=1120).step_by(2) {
        let plan = Plan::from_seed(seed, Some(MachineKind::Model), Some(4));
        let report = run(&plan, &booted_guest, false);
        assert_eq!(report.violation, None, "seed {seed}: {plan}");
        double_crashes += report.stats.double_crashes;
        kept_backups += report.stats.kept_backups;
    }
    assert!(double_crashes > 90 && kept_backups > 30, "{double_crashes} double crashes, {kept_backups} kept backups");
}

#[test]
fn replicas_exchange_their_roles_under_faults() {
    let booted_guest = BootedGuest::boot();
    let mut exchanges = 0;
    for seed in (7..600).step_by(10) {
        let report = run(&Plan::from_seed(seed, None, None), &booted_guest, false);
        assert_eq!(report.violation, None, "replay: pollux-lab simulate --seed {seed}");
        exchanges += report.stats.exchanges;
    }
    assert!(exchanges > 60, "{exchanges} exchanges");
}

#[test]
fn run_waits_for_late_failover() {
    let plan = Plan::from_seed(5731, None, None).with_strategy(pollux_sim::StrategyKind::Checkpoint);
    assert_eq!(run(&plan, &BootedGuest::boot(), false).violation, None);
}

#[test]
fn paused_backup_is_compared_with_its_own_primary_and_not_with_a_later_process_on_that_host() {
    let plan = Plan::from_seed(408_626_856, None, None).with_only_faults(&[12, 14]);
    assert_eq!(run(&plan, &BootedGuest::boot(), false).violation, None);
}

#[test]
fn stopped_primary_may_crash_between_the_goodbyes_to_its_backups() {
    let plan = Plan::from_seed(675_924_204, None, None).with_only_faults(&[1, 2, 3, 4, 5]);
    assert_eq!(run(&plan, &BootedGuest::boot(), false).violation, None);
}

#[test]
fn peer_of_a_permanently_isolated_host_is_not_delayed() {
    let plan = Plan::from_seed(675_975_445, None, None);
    assert_eq!(run(&plan, &BootedGuest::boot(), false).violation, None);
}

#[test]
fn dismissal_does_not_bind_a_backup_that_has_already_won() {
    let plan = Plan::from_seed(257_559_162, None, None);
    assert_eq!(run(&plan, &BootedGuest::boot(), false).violation, None);
}

#[test]
fn winner_whose_disk_hangs_waits_for_it_if_both_disks_are_broken() {
    let plan = Plan::from_seed(299_931_851, None, None);
    let report = run(&plan, &BootedGuest::boot(), true);
    assert!(plan.to_string().contains("hangs") && report.timeline.contains("HandingOver(Disk"), "{plan}");
    assert_eq!(report.violation, None, "{plan}");
}

#[test]
fn exchange_keeps_a_backup_that_joins_while_the_guest_is_paused() {
    let booted_guest = BootedGuest::boot();
    for seed in [500_007_888, 500_018_028] {
        let plan = Plan::from_seed(seed, None, None).with_only_faults(&[0]);
        let report = run(&plan, &booted_guest, false);
        assert_eq!(report.violation, None, "{plan}");
        assert_eq!(report.stats.exchanges, 2, "both replicas follow the successor: {plan}");
    }
}

#[test]
fn execution_and_disk_backlog_together_keep_the_bound_on_replay() {
    let booted_guest = BootedGuest::boot();
    for seed in [500_005_811, 700_004_153, 700_118_630, 700_171_580] {
        let plan = Plan::from_seed(seed, None, None).with_strategy(pollux_sim::StrategyKind::Checkpoint);
        let report = run(&plan, &booted_guest, false);
        assert_eq!(report.violation, None, "{plan}");
        assert_eq!(report.stats.bounded_replays, 1, "{plan}");
    }
}

#[test]
fn paused_follower_is_compared_with_the_offer_that_it_has_accepted() {
    let plan = Plan::from_seed(777_108, None, None).with_only_faults(&[1, 2, 3, 5, 6, 10, 13, 15]);
    assert_eq!(run(&plan, &BootedGuest::boot(), false).violation, None);
}
