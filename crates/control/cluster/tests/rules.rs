//! What a cluster does for its VMs, one sentence each, in a world without chance's worst.

mod world;

use pollux_cluster::*;
use std::time::Duration;
use world::{World, host, vm_name};

const SOON: Duration = Duration::from_secs(8);

fn three() -> World {
    three_of(7)
}

fn three_of(seed: u64) -> World {
    let mut world = World::new(seed, &[("a", None), ("b", None), ("c", None)]);
    world.create("vm", "a");
    assert!(world.run(SOON, |world| world.backed_up_on("vm").is_some()), "{}", world.describe());
    world.run(Duration::from_secs(2), |_| false);
    world
}

/// Whether the VM comes to run there, with its backup there.
fn comes_to(world: &mut World, runs: &str, backup: &str) -> bool {
    let [runs, backup] = [runs, backup].map(|name| Some(host(name)));
    world.run(Duration::from_secs(40), |world| {
        world.runs_on("vm") == runs && world.backed_up_on("vm") == backup
    })
}

#[test]
fn a_vm_whose_host_dies_goes_on_at_its_backup_and_has_a_new_one_within_seconds_again_and_again() {
    let mut world = three();
    for round in 0..10 {
        let lost = world.runs_on("vm").expect("it runs");
        world.kill_host(&lost.0);
        let begun = world.tick;
        let is_whole = world.run(SOON, |world| world.backed_up_on("vm").is_some());
        assert!(is_whole, "round {round}: {}", world.describe());
        // No time is lost with the host that has just died.
        assert!(world.tick - begun < 40, "round {round}: {} ticks", world.tick - begun);
        assert_ne!(world.backed_up_on("vm"), Some(lost.clone()));
        world.start_host(&lost.0);
        world.run(Duration::from_secs(4), |_| false);
    }
}

#[test]
fn a_daemon_that_is_gone_costs_no_vm_its_protection() {
    let mut world = three();
    let at = [world.runs_on("vm"), world.backed_up_on("vm")].map(|at| at.expect("it is protected"));
    world.steps.clear();
    for host in &at {
        world.machine(&host.0).reconciler = None;
    }
    world.run(Duration::from_secs(60), |_| false);
    assert_eq!(world.steps, [], "and nobody starts another backup");
    let other = ["a", "b", "c"].map(host).into_iter().find(|host| !at.contains(host)).expect("three");
    let why = world.why(&other.0, "vm");
    assert!(
        why.hint.as_deref().unwrap_or_default().contains("bring") && why.cause.contains("away"),
        "nobody can see it: {why:?}"
    );
    world.machine(&at[1].0).reconciler = Some(Reconciler::new(at[1].clone()));
    world.run(Duration::from_secs(5), |_| false);
    let why = world.why(&other.0, "vm");
    assert!(
        why.state == State::Protected
            && why.hint.as_deref().unwrap_or_default().contains("pollux serve daemon --detach"),
        "{why:?}"
    );
    for host in &at {
        world.machine(&host.0).reconciler = Some(Reconciler::new(host.clone()));
    }
    world.run(Duration::from_secs(20), |_| false);
    assert_eq!(world.steps, [], "nor when they are back");
}

#[test]
fn with_no_host_free_the_vm_says_so_and_is_protected_as_soon_as_one_is() {
    let mut world = World::new(3, &[("a", None), ("b", None), ("c", Some("x"))]);
    world.create("vm", "a");
    world.member("b").drains = true;
    world.kill_host("c");
    world.run(Duration::from_secs(20), |_| false);
    let why = world.why("a", "vm");
    assert_eq!(why.state, State::Unprotected);
    for word in ["b: it is being drained", "c: it is away", "bring c back"] {
        assert!(format!("{why:?}").contains(word), "{word}: {why:?}");
    }
    world.start_host("c");
    assert!(world.run(SOON, |world| world.backed_up_on("vm") == Some(host("c"))));
    world.run(Duration::from_secs(2), |_| false);
    assert_eq!(world.why("b", "vm").state, State::Protected);
}

#[test]
fn after_a_power_loss_of_everything_a_vm_starts_where_its_newest_disk_is() {
    let mut world = three();
    let [first, second] = [world.runs_on("vm"), world.backed_up_on("vm")].map(|at| at.expect("protected"));
    world.kill_host(&first.0);
    assert!(world.run(SOON, |world| world.runs_on("vm") == Some(second.clone())));
    ["a", "b", "c"].iter().for_each(|name| world.kill_host(name));
    // The world checks what the disk holds at every start.
    world.start_host(&first.0);
    world.run(Duration::from_secs(30), |_| false);
    assert_eq!(world.runs_on("vm"), None, "its disk is older");
    let why = world.why(&first.0, "vm");
    assert!(why.cause.contains(&format!("newest disks are on {second}")), "{why:?}");
    world.start_host(&second.0);
    assert!(world.run(Duration::from_secs(20), |world| world.runs_on("vm") == Some(second.clone())));
    assert!(world.run(SOON, |world| world.backed_up_on("vm").is_some()), "{}", world.describe());
}

#[test]
fn a_backup_that_was_asked_for_where_the_newest_disk_is_does_not_keep_the_vm_from_starting() {
    let mut world = three();
    let at = world.runs_on("vm").expect("it runs");
    ["a", "b", "c"].iter().for_each(|name| world.kill_host(name));
    let vm = world.vm("vm");
    let number = vm.take_number();
    vm.backup = Some(Backup { host: at.clone(), number, address: None });
    ["a", "b", "c"].iter().for_each(|name| world.start_host(name));
    assert!(
        world.run(Duration::from_secs(20), |world| world.runs_on("vm") == Some(at.clone())),
        "{}",
        world.describe()
    );
    assert!(world.run(SOON, |world| world.backed_up_on("vm").is_some()), "{}", world.describe());
}

#[test]
fn a_process_that_dies_alone_is_started_again_and_a_guest_that_shuts_down_is_not() {
    let mut world = World::new(5, &[("a", None)]);
    world.create("vm", "a");
    assert!(world.run(SOON, |world| world.runs_on("vm").is_some()));
    world.run(Duration::from_secs(2), |_| false);
    world.machine("a").processes.remove(&vm_name("vm"));
    assert!(world.run(SOON, |world| world.runs_on("vm").is_some()), "{}", world.describe());
    world.run(Duration::from_secs(2), |_| false);
    world.stop(&host("a"), &vm_name("vm"));
    world.run(Duration::from_secs(20), |_| false);
    assert_eq!(world.runs_on("vm"), None);
    assert_eq!(world.vm("vm").wanted, DesiredState::Stopped);
    assert!(world.why("a", "vm").cause.contains("exited"));
}

#[test]
fn a_start_that_was_cut_off_before_the_vm_ran_is_made_again() {
    let mut world = World::new(5, &[("a", None)]);
    world.create("vm", "a");
    // The power went when its number was written down, and nothing had been claimed.
    world.machine("a").disks.insert(vm_name("vm"), (1, 0));
    assert!(world.run(SOON, |world| world.runs_on("vm").is_some()), "{}", world.describe());
    world.run(Duration::from_secs(2), |_| false);
    // The same of a later start.
    world.vm("vm").wanted = DesiredState::Stopped;
    assert!(world.run(SOON, |world| world.runs_on("vm").is_none()));
    world.run(Duration::from_secs(2), |_| false);
    let vm = world.vm("vm");
    let number = vm.take_number();
    (vm.wanted, vm.start) = (DesiredState::Running, Some(number));
    world.machine("a").disks.get_mut(&vm_name("vm")).expect("there").0 = number;
    let runs = world.run(Duration::from_secs(20), |world| world.runs_on("vm").is_some());
    assert!(runs, "{}", world.describe());
}

#[test]
fn a_vm_that_is_started_while_it_shuts_down_runs_again_when_it_has() {
    let mut world = three();
    let at = world.runs_on("vm").expect("it runs");
    let vm = world.vm("vm");
    let number = vm.take_number();
    vm.start = Some(number);
    world.run(Duration::from_secs(2), |_| false);
    world.stop(&at, &vm_name("vm"));
    assert!(world.run(SOON, |world| world.runs_on("vm").is_some()), "{}", world.describe());
    world.run(Duration::from_secs(2), |_| false);
    assert_eq!(world.vm("vm").start, None);
}

#[test]
fn a_vm_that_may_still_run_is_not_called_stopped() {
    let mut world = three();
    let at = world.runs_on("vm").expect("it runs");
    let other = ["a", "b", "c"].into_iter().find(|name| *name != at.0).expect("three");
    world.machine(&at.0).reconciler = None;
    world.run(Duration::from_secs(5), |_| false);
    world.vm("vm").wanted = DesiredState::Stopped;
    world.run(Duration::from_secs(10), |_| false);
    let why = world.why(other, "vm");
    assert!(why.state != State::Stopped && world.runs_on("vm").is_some(), "{why:?}");
    world.machine(&at.0).reconciler = Some(Reconciler::new(at.clone()));
    assert!(world.run(SOON, |world| world.runs_on("vm").is_none()));
    world.run(Duration::from_secs(2), |_| false);
    assert_eq!(world.why(other, "vm").state, State::Stopped);
}

#[test]
fn a_vm_whose_host_never_comes_back_can_be_deleted() {
    let mut world = World::new(5, &[("a", None), ("b", None)]);
    world.create("vm", "a");
    assert!(world.run(SOON, |world| world.runs_on("vm").is_some()));
    world.run(Duration::from_secs(2), |_| false);
    ["a", "b"].iter().for_each(|name| world.kill_host(name));
    world.vm("vm").wanted = DesiredState::Deleted;
    world.start_host("b");
    world.run(Duration::from_secs(10), |_| false);
    assert!(world.is_recorded("vm"), "its disks are still on a");
    world.remove("a");
    assert!(world.run(SOON, |world| !world.is_recorded("vm")), "{}", world.describe());
}

#[test]
fn a_vm_that_its_backup_is_about_to_take_over_is_not_started_anew() {
    for seed in 1..20 {
        let mut world = three_of(seed);
        let [first, second] =
            [world.runs_on("vm"), world.backed_up_on("vm")].map(|at| at.expect("protected"));
        world.machine(&first.0).processes.clear();
        assert!(world.run(SOON, |world| world.runs_on("vm") == Some(second.clone())), "{}", world.describe());
        assert!(!world.events.iter().any(|event| event.kind == EventKind::Restarted));
    }
}

#[test]
fn a_drained_host_is_left_by_live_sides_without_a_gap_and_by_backups() {
    let mut world = three();
    let [first, second] = [world.runs_on("vm"), world.backed_up_on("vm")].map(|at| at.expect("protected"));
    let third =
        ["a", "b", "c"].map(host).into_iter().find(|h| ![&first, &second].contains(&h)).expect("three");
    world.member(&first.0).drains = true;
    assert!(comes_to(&mut world, &second.0, &third.0), "{}", world.describe());
    let restarts = world.events.iter().filter(|event| event.kind == EventKind::Restarted).count();
    assert_eq!(restarts, 0, "it has moved and was not started anew");
    world.member(&first.0).drains = false;
    world.member(&third.0).drains = true;
    assert!(comes_to(&mut world, &second.0, &first.0), "{}", world.describe());
}

#[test]
fn a_replica_goes_where_it_is_told_and_a_task_says_when_it_is_done_or_why_it_cannot_be() {
    let mut world = three();
    for kind in [
        TaskKind::MovePrimary { to: host("c") },
        TaskKind::MoveBackup { to: host("a") },
        TaskKind::SwitchOver { from: host("c") },
        TaskKind::TestFailover { from: host("a") },
    ] {
        let task = world.ask("vm", kind.clone());
        world.run(Duration::from_secs(40), |world| world.is_done("vm", task));
        let done = world.vm("vm").done.clone();
        assert_eq!(done, Some(Done { task, failure: None }), "{kind:?}: {}", world.describe());
        world.run(Duration::from_secs(5), |_| false);
    }
    let number = world.vm("vm").backup.as_ref().expect("protected").number;
    let task = world.ask("vm", TaskKind::TestBackupLoss { number });
    assert!(world.run(Duration::from_secs(40), |world| world.is_done("vm", task)), "{}", world.describe());
    let at = world.runs_on("vm").expect("it runs");
    let task = world.ask("vm", TaskKind::MoveBackup { to: at });
    assert!(world.run(SOON, |world| world.is_done("vm", task)));
    let failure = world.vm("vm").done.clone().and_then(|done| done.failure).expect("it cannot be");
    assert!(failure.contains("runs on"), "{failure}");
}

#[test]
fn a_vm_that_is_not_to_be_protected_has_no_backup_and_still_leaves_a_drained_host() {
    let mut world = three();
    world.vm("vm").needs.backup = false;
    assert!(world.run(SOON, |world| world.backed_up_on("vm").is_none()));
    world.run(Duration::from_secs(5), |_| false);
    let at = world.runs_on("vm").expect("it runs");
    world.member(&at.0).drains = true;
    let moved =
        world.run(Duration::from_secs(30), |world| world.runs_on("vm").is_some_and(|host| host != at));
    assert!(moved, "{}", world.describe());
    world.run(Duration::from_secs(10), |_| false);
    assert_eq!(world.backed_up_on("vm"), None);
    world.vm("vm").wanted = DesiredState::Stopped;
    assert!(world.run(SOON, |world| world.runs_on("vm").is_none()));
    world.vm("vm").wanted = DesiredState::Deleted;
    world.run(SOON, |_| false);
    assert!(world.machines.values().all(|machine| machine.disks.is_empty()), "{}", world.describe());
}

#[test]
fn a_vm_that_is_about_to_go_on_at_its_backup_is_not_called_protected() {
    let mut view = View::default();
    let vm = Vm { name: vm_name("vm"), wanted: DesiredState::Running, home: host("a"), ..Vm::default() };
    for (name, place) in [("a", ReplicaState::Absent), ("b", ReplicaState::Backup { generation: 1 })] {
        let replica = Replica { vm: vm.name.clone(), place, ..Replica::default() };
        view.reports.insert(host(name), Report { replicas: vec![replica], ..Report::default() });
        view.silence.insert(host(name), Duration::ZERO);
    }
    let why = view.why(&vm);
    assert!(why.state == State::Starting && why.cause.contains("on b takes over"), "{why:?}");
    view.silence.remove(&host("a"));
    assert_eq!(view.why(&vm).state, State::Protected, "as far as is known here");
}

#[test]
fn whatever_speaks_against_a_host_is_said_by_name() {
    let mut view = View::default();
    let members = [
        ("a", Some("x"), false),
        ("b", Some("x"), false),
        ("c", None, true),
        ("d", None, false),
        ("e", None, false),
        ("f", None, false),
        ("g", None, false),
    ];
    for (name, rack, drains) in members {
        let name = host(name);
        let member = Host { name: name.clone(), rack: rack.map(Into::into), drains, ..Host::default() };
        view.hosts.insert(name.clone(), member);
        let report = Report { speaks: SPEAKS, memory_bytes: 1 << 30, cpus: 1, ..Report::default() };
        view.reports.insert(name.clone(), report);
        view.silence.insert(name, Duration::ZERO);
    }
    let vm = Vm {
        name: vm_name("vm"),
        needs: Needs { memory_bytes: 600 << 20, backup: true, prefer: Vec::new() },
        ..Vm::default()
    };
    let newer = VersionRange { oldest: SPEAKS.newest + 1, newest: SPEAKS.newest + 2 };
    view.reports.get_mut(&host("d")).expect("there").speaks = newer;
    view.silence.remove(&host("e"));
    let other = Vm {
        name: vm_name("other"),
        backup: Some(Backup { host: host("f"), number: 1, address: None }),
        ..vm.clone()
    };
    view.vms.insert(other.name.clone(), other);
    let said = |view: &View, at: &str| {
        may_host(view, &vm, &host("a"), &host(at), LOST_AFTER).map_err(|error| error.to_string())
    };
    for (at, word) in [
        ("a", "primary is there"),
        ("b", "rack x"),
        ("c", "drained"),
        ("d", "too new"),
        ("e", "away"),
        ("f", "424 MiB"),
        ("z", "no such host"),
    ] {
        let error = said(&view, at).expect_err(at);
        assert!(error.contains(word), "{at}: {error}");
    }
    assert_eq!(place(&view, &vm, &host("a"), LOST_AFTER), Ok(host("g")), "what is left");
    view.reports.get_mut(&host("a")).expect("there").speaks = newer;
    assert!(said(&view, "g").expect_err("now it is too old").contains("too old"));
}

#[test]
fn a_host_that_is_preferred_comes_first_then_one_that_has_the_disks_then_the_emptiest() {
    let mut world = World::new(11, &[("a", None), ("b", None), ("c", None), ("d", None)]);
    world.create("vm", "a");
    world.vm("vm").needs.prefer = vec![host("c"), host("b")];
    assert!(comes_to(&mut world, "a", "c"));
    world.run(Duration::from_secs(2), |_| false);
    world.vm("vm").needs.prefer.clear();
    world.machine("c").processes.clear();
    world.run(Duration::from_secs(1), |_| false);
    assert!(comes_to(&mut world, "a", "c"), "most of the disk is there: {}", world.describe());
}

#[test]
fn a_record_that_is_newer_than_this_version_is_left_alone_and_one_that_is_older_than_a_process_ends_none() {
    let mut world = three();
    world.vm("vm").format = FORMAT + 1;
    world.steps.clear();
    let at = world.runs_on("vm").expect("it runs");
    world.run(Duration::from_secs(10), |_| false);
    assert_eq!(world.steps, []);
    assert!(world.why(&at.0, "vm").hint.as_deref().unwrap_or_default().contains("upgrade"));
    // As from a store that was restored from an old copy.
    let vm = world.vm("vm");
    (vm.format, vm.last_number, vm.backup, vm.start) = (FORMAT, 0, None, None);
    world.run(Duration::from_secs(20), |_| false);
    assert!(world.backed_up_on("vm").is_some());
    let ended = world.steps.iter().any(|(_, step)| matches!(step, Step::Leave(..) | Step::Unprotect(_)));
    assert!(!ended, "{:?}", world.steps);
}

#[test]
fn a_host_is_lost_by_its_silence_however_long_its_last_word_stands_in_the_store() {
    let says = |name: &str, beat| Report { host: host(name), beat, ..Report::default() };
    let mut reconciler = Reconciler::new(host("a"));
    let mut is_alive = |now: Duration, beat| {
        let mut view = View::default();
        view.reports.extend([says("a", 1), says("b", beat)].map(|report| (report.host.clone(), report)));
        reconciler.hear(now, &mut view);
        view.is_alive(&host("b"))
    };
    // Who has just started cannot tell how old that is.
    assert!(!is_alive(Duration::ZERO, 7));
    assert!(!is_alive(LOST_AFTER * 100, 7));
    let heard_at = LOST_AFTER * 101;
    assert!(is_alive(heard_at, 8));
    assert!(is_alive(heard_at + LOST_AFTER - Duration::from_millis(1), 8), "nothing ends before its time");
    assert!(!is_alive(heard_at + LOST_AFTER, 8), "nor lives on");
    assert!(
        is_alive(heard_at + LOST_AFTER * 2, 3),
        "a beat is another one, not a later one: no clock is in it"
    );
}

#[test]
fn hosts_whose_machines_do_something_else_make_no_pair() {
    let revision = pollux_types::REVISION;
    assert_eq!(SPEAKS, VersionRange { oldest: revision, newest: revision }, "one number, said in two crates");
}
