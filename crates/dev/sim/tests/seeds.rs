//! Seeds, as `pollux-lab simulate` runs them. Longer: `pollux-lab simulate --seeds 10000`.

use pollux_sim::{MachineKind, Plan, Prepared, Since, run};

/// Seeds with spare hosts that are run.
const SPARE_SEEDS: u64 = 150;

#[test]
fn the_same_seed_gives_the_same_timeline_to_the_byte() {
    let (prepared, again) = (Prepared::boot(), Prepared::boot());
    for seed in 1..=16 {
        let plan = Plan::draw(seed, None, None);
        let first = run(&plan, &prepared, true);
        assert!(first.timeline.lines().count() > 10, "seed {seed}: something happens");
        let second = run(&Plan::draw(seed, None, None), &again, true);
        assert!(first.timeline == second.timeline, "seed {seed}: two timelines");
        let unseen = run(&plan, &prepared, false);
        assert_eq!(unseen.stats, first.stats, "seed {seed}: whether somebody watches does not show");
        assert!(unseen.timeline.is_empty());
    }
}

#[test]
fn no_seed_shows_a_violation_and_faults_bite() {
    let prepared = Prepared::boot();
    let (mut failovers, mut alone, mut guests, mut operations) = (0, 0, 0, 0);
    for seed in 1..=300 {
        let plan = Plan::draw(seed, None, None);
        let report = run(&plan, &prepared, false);
        assert_eq!(report.violation, None, "replay: pollux-lab simulate --seed {seed}");
        alone += report.stats.takeovers[0];
        failovers += report.stats.takeovers[1];
        operations += report.stats.operations;
        guests += u64::from(plan.machine == MachineKind::Guest);
        assert_eq!(report.stats.undecided, 0, "seed {seed}");
    }
    assert!(failovers > 60 && alone > 30, "{failovers} failovers, {alone} alone");
    assert!(
        guests == 300 / 8 && operations > 100_000,
        "{guests} with the real machine, {operations} operations"
    );
}

#[test]
fn a_survivor_answers_as_the_primary_did_whose_disk_had_torn_a_write() {
    let mut plan = Plan::draw(9426, None, Some(2));
    plan.faults.retain(|fault| fault.since == Since::Run);
    let report = run(&plan, &Prepared::boot(), true);
    assert_eq!(report.violation, None);
    assert_eq!(report.stats.takeovers, [0, 1], "the backup went live:\n{}", report.timeline);
}

#[test]
fn without_faults_a_pair_stays_a_pair() {
    let prepared = Prepared::boot();
    for machine in [MachineKind::Model, MachineKind::Guest] {
        for seed in 1..=5 {
            let plan = Plan::draw(seed, Some(machine), Some(2)).only(&[]);
            let report = run(&plan, &prepared, false);
            assert_eq!(report.violation, None, "seed {seed}");
            assert_eq!(report.stats.takeovers, [0, 0], "seed {seed}");
            assert!(
                report.stats.operations > 50 && report.stats.digests > 10,
                "seed {seed}: {:?}",
                report.stats
            );
        }
    }
}

#[test]
fn whatever_dies_the_vm_has_a_backup_again_and_nothing_is_lost() {
    let prepared = Prepared::boot();
    let (mut joins, mut starts, mut takeovers, mut partial) = (0, 0, 0, 0);
    for seed in 1..=SPARE_SEEDS {
        let plan = Plan::draw(seed, None, Some(3 + seed as usize % 3));
        let report = run(&plan, &prepared, false);
        assert_eq!(report.violation, None, "seed {seed}: {plan}");
        joins += report.joins;
        partial += report.stats.partial;
        starts += report.pairs;
        takeovers += report.stats.takeovers.iter().sum::<u64>();
    }
    assert!(joins > 2 * SPARE_SEEDS && partial > SPARE_SEEDS / 2, "{joins} new backups, {partial} in part");
    assert!(starts > SPARE_SEEDS && takeovers > SPARE_SEEDS, "{starts} starts, {takeovers} takeovers");
}

#[test]
fn a_pair_that_parts_behind_the_last_fault_is_judged_when_it_has_parted() {
    let plan = Plan::draw(5731, None, None).kept_one_by(pollux_sim::KeptBy::Checkpoint);
    assert_eq!(run(&plan, &Prepared::boot(), false).violation, None);
}
