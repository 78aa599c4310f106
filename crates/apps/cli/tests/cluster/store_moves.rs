//! The built-in store, moves of the store, and a restore during a failover.

use super::recovery::{Counter, copy_directory, power_off};
use crate::common::cluster::Cluster;
use crate::common::{Signal, eventually, path_in, release_binary};
use pollux_api::spec::MachineKind;
use pollux_api::{ErrorCode, HostState, State, StoreFault};
use pollux_arbiter::relocation::{self, Movable, Move};
use pollux_arbiter::{Arbiter, Location, Marker, MarkerState};
use pollux_store::DirectoryStore;
use pollux_testbed::{Layout, StoreKind, free_address};
use std::path::Path;
use std::time::Duration;

const FORCE: [&str; 5] = ["cluster", "store", "move", "--force", "--yes"];

fn with_built_in_store(hosts: usize) -> Cluster {
    Cluster::start_with(Layout { store: StoreKind::BuiltIn, ..Layout::loopback(Path::new(release_binary()), hosts) })
}

fn move_store(cluster: &Cluster, host: usize, to: &str) {
    cluster.run_ok(host, &["cluster", "store", "move", to]);
}

fn store_host(cluster: &Cluster, host: usize) -> Option<String> {
    cluster.client(host).daemon().store().expect("ask the daemon").host.map(|name| name.0)
}

/// Waits until the workload has a backup, and its state has this `cause`. Returns the hosts of both replicas.
#[track_caller]
fn wait_for_pair(cluster: &Cluster, host: usize, cause: &str) -> Vec<usize> {
    let info = eventually("the workload has a backup", || {
        let info = cluster.client(host).daemon().workload("vm").ok()?;
        (info.has_requested_backups() && info.diagnosis.cause.contains(cause)).then_some(info)
    });
    cluster.placement(&info).expect("the hosts are members")
}

#[test]
fn replicas_avoid_the_store_and_it_moves_to_every_kind_of_target() {
    let cluster = with_built_in_store(3);
    let mut counter = Counter::start(&cluster, "");
    let mut hosts = cluster.wait_for_primary_and_backup();
    assert!(!hosts.contains(&0), "a replica is on the store's host: {hosts:?}");
    let mut session = counter.session(0);
    let [dir, trust] = ["witness", "witness-trust"].map(|name| path_in(cluster.directory(), name));
    let listen = free_address().expect("find a free port");
    let token =
        cluster.run_ok(2, &["serve", "witness", "--detach", "--listen", &listen, "--dir", &dir, "--trust", &trust]);
    for (host, to) in [
        (1, token.lines().next().expect("it prints a token")),
        (2, &path_in(cluster.directory(), "shared")),
        (0, "host1"),
    ] {
        move_store(&cluster, host, to);
        move_store(&cluster, host, to);
        assert_eq!(cluster.wait_for_primary_and_backup(), hosts, "after the move to {to}");
        // The replicas claim in the new store.
        cluster.run_ok(host, &["switchover", "vm"]);
        hosts.reverse();
        session.check();
    }
    assert_eq!(cluster.run_ok(0, &["events", "--until=0s"]).matches("the store has moved").count(), 3);

    let other = cluster.directory().join("other");
    let mut other_store =
        DirectoryStore::init(&other).and_then(|_| DirectoryStore::open(&other)).expect("create a store");
    pollux_arbiter::kv::KvStore::create(&mut other_store, "a", b"").expect("write an entry");
    let refusal = |to: &str| cluster.run_expect_err(0, &["cluster", "store", "move", to]).code;
    assert_eq!(refusal(&other.display().to_string()), ErrorCode::AlreadyExists);
    assert_eq!(refusal("host9"), ErrorCode::NotFound);
    assert_eq!(refusal(&format!("witness:{}", free_address().expect("find a free port"))), ErrorCode::Unreachable);
    assert!(cluster.run_expect_err(1, &["cluster", "remove", "host1"]).message.contains("it has the store"));

    cluster.run_ok(1, &["cluster", "drain", "host1"]);
    assert_ne!(store_host(&cluster, 2).as_deref(), Some("host1"));
    cluster.signal(0, Signal::KILL);
    cluster.run_ok(1, &["switchover", "vm"]);
    counter.check(1);
}

#[test]
fn migration_of_a_backup_to_the_host_of_the_store_is_refused() {
    let cluster = with_built_in_store(3);
    let _counter = Counter::start(&cluster, "");
    let [primary, _] = cluster.wait_for_primary_and_backup();
    let error = cluster.run_expect_err(primary, &["migrate", "vm", "--backup", "--to", "host1"]);
    assert!(error.message.contains("it has the store"), "{error:?}");
}

#[test]
fn survivor_of_two_hosts_continues_after_a_forced_move() {
    let cluster = with_built_in_store(2);
    let mut counter = Counter::start(&cluster, "");
    assert_eq!(wait_for_pair(&cluster, 1, "host1 also has the store"), [0, 1]);
    assert_eq!(cluster.info(1).diagnosis.state, State::Degraded);
    let mut session = counter.session(1);
    session.check();
    cluster.signal(0, Signal::KILL);
    for args in [&["status"][..], &["status", "vm"]] {
        eventually("the status names the command", || {
            let output = cluster.command(1).args(args).output().expect("run the command");
            String::from_utf8_lossy(&output.stdout).contains("pollux cluster store move --force").then_some(())
        });
    }
    assert!(cluster.run_expect_err(1, &FORCE[..4]).message.contains("host1 must be off"));
    cluster.run_ok(1, &FORCE);
    session.check();
    counter.check(1);

    // The first host returns while it cannot reach the second.
    cluster.signal(1, Signal::STOP);
    cluster.restart(0);
    let error = cluster.run_expect_err(0, &["ls"]);
    assert!(error.message.contains("it waits for host2"), "{error:?}");
    cluster.signal(1, Signal::CONT);
    assert_eq!(wait_for_pair(&cluster, 0, "host2 also has the store"), [1, 0]);
    session.check();

    // A shutdown needs no command.
    cluster.run_ok(1, &["serve", "daemon", "--shutdown"]);
    assert_eq!(store_host(&cluster, 0).as_deref(), Some("host1"));
    counter.check(0);
}

#[test]
fn store_reaches_the_host_that_stays_when_two_hosts_shut_down_together() {
    // The store's host chooses the second host, whose shutdown begins before or after that.
    for delay_ms in [0, 200] {
        let cluster = with_built_in_store(3);
        eventually("all hosts are up", || {
            let hosts = cluster.client(0).daemon().hosts().ok()?.hosts;
            (hosts.iter().filter(|host| host.state == HostState::Up).count() == 3).then_some(())
        });
        let shut_down = |host| cluster.run_ok(host, &["serve", "daemon", "--shutdown"]);
        // The move waits for each host that is up, so the second host has time to exit.
        cluster.signal(2, Signal::STOP);
        std::thread::scope(|scope| {
            scope.spawn(|| shut_down(0));
            std::thread::sleep(Duration::from_millis(delay_ms));
            scope.spawn(|| shut_down(1));
            std::thread::sleep(Duration::from_millis(700));
            cluster.signal(2, Signal::CONT);
        });
        let store = cluster.client(2).daemon().store().expect("ask the daemon");
        assert_eq!(store.host.map(|name| name.0).as_deref(), Some("host3"), "after {delay_ms} ms");
        assert_eq!(store.fault, None, "after {delay_ms} ms");
    }
}

#[test]
fn lists_warn_while_the_store_is_down() {
    let cluster = with_built_in_store(2);
    let _counter = Counter::start(&cluster, "");
    wait_for_pair(&cluster, 1, "host1 also has the store");
    let has_warning = |command: &str| {
        let output = cluster.command(1).arg(command).output().expect("run the command");
        String::from_utf8_lossy(&output.stderr).contains("this list may be out of date")
    };
    assert!(!has_warning("ls"));
    cluster.signal(0, Signal::KILL);
    for command in ["ls", "ps"] {
        eventually("the list has a warning", || has_warning(command).then_some(()));
    }
}

#[test]
fn vm_continues_after_a_forced_move() {
    let cluster = with_built_in_store(2);
    let mut service = cluster.run_workload(MachineKind::Riscv);
    // The client dials a host that stays up.
    move_store(&cluster, 0, "host2");
    assert_eq!(wait_for_pair(&cluster, 0, "host2 also has the store"), [0, 1]);
    cluster.run_ok(0, &["switchover", "vm"]);
    assert_eq!(wait_for_pair(&cluster, 0, "host2 also has the store"), [1, 0]);
    service.check();
    cluster.signal(1, Signal::KILL);
    cluster.run_ok(0, &FORCE);
    service.check();
}

#[test]
fn host_that_is_frozen_during_a_move_follows_it_afterwards() {
    let cluster = with_built_in_store(3);
    let mut counter = Counter::start(&cluster, "");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let shared = path_in(cluster.directory(), "shared");
    counter.check(0);
    cluster.signal(primary, Signal::STOP);
    move_store(&cluster, 0, &shared);
    counter.check(0);
    // The replaced primary claims in the old store, which is sealed.
    cluster.signal(primary, Signal::CONT);
    eventually("the host uses the new store", || {
        cluster.client(primary).daemon().store().ok().filter(|store| store.url == shared)
    });
    assert_eq!(cluster.wait_for_primary_and_backup()[0], backup);
    counter.check(primary);
}

#[test]
fn removed_host_of_the_store_forces_nothing_and_joins_again() {
    let cluster = with_built_in_store(2);
    eventually("the first host knows the second", || cluster.run(0, &["cluster", "store", "move", "host2"]).ok());
    move_store(&cluster, 1, "host1");
    cluster.signal(0, Signal::KILL);
    cluster.run_ok(1, &FORCE);
    eventually("the host is removed", || cluster.run(1, &["cluster", "remove", "host1", "--force"]).ok());
    eventually("its key is refused", || {
        (!cluster.run_ok(1, &["cluster", "trust", "show"]).contains("host1")).then_some(())
    });
    cluster.restart(0);
    let error = cluster.run_expect_err(0, &FORCE);
    assert!(error.to_line().contains("host2 is up") && error.to_line().contains("cluster leave --force"), "{error:?}");
    assert_eq!(cluster.run_expect_err(0, &["cluster", "leave"]).code, ErrorCode::StoreUnavailable);
    cluster.run_ok(0, &["cluster", "leave", "--force"]);
    cluster.join(0, 1).expect("join the cluster");
    cluster.restart(0);
    eventually("the host uses the new store", || cluster.run(0, &["ls"]).ok());
    assert_eq!(store_host(&cluster, 0).as_deref(), Some("host2"));
}

#[test]
fn false_confirmation_leaves_a_fork_and_both_copies() {
    let cluster = with_built_in_store(2);
    let mut counter = Counter::start(&cluster, "");
    assert_eq!(wait_for_pair(&cluster, 1, "also has the store"), [0, 1]);
    counter.check(0);
    let common_count = counter.count;
    // A backup acknowledges a write before its disk has it.
    cluster.run_ok(0, &["volume", "verify", "@vm"]);
    // Each host runs while the other does not, as on the two sides of a partition.
    power_off(&cluster, &[1]);
    counter.check(0);
    cluster.signal(0, Signal::STOP);
    cluster.restart(1);
    cluster.run_ok(1, &FORCE);
    // The survivor knows that its copy lacks writes, so it needs a second confirmation.
    counter.wait_for(1, State::Down, "");
    cluster.run_ok(1, &["cluster", "recover", "vm", "--from", "host2", "--yes"]);
    counter.count = common_count;
    counter.check(1);
    cluster.signal(0, Signal::CONT);
    eventually("the first host has set its copy aside", || {
        let copies = cluster.client(1).daemon().copies("vm").ok()?;
        copies.iter().any(|copy| copy.host.0 == "host1" && copy.set_aside.is_some()).then_some(())
    });
    assert_eq!(wait_for_pair(&cluster, 0, "host2 also has the store"), [1, 0]);
    counter.check(0);
}

#[test]
fn move_whose_host_has_failed_is_completed_by_the_others() {
    let cluster = Cluster::start(3);
    let counter = Counter::start(&cluster, "");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let mut session = counter.session(backup);
    let mut source = DirectoryStore::open(Path::new(cluster.store().url())).expect("open the store");
    let url = path_in(cluster.directory(), "next");
    let mut target = DirectoryStore::create(Path::new(&url), source.id()).expect("create the target");
    let epoch = Marker::new(source.id()).epoch.next(0);
    let request = Move { id: source.id(), to: Location { epoch, url: url.clone() }, attempt: 0 };
    let active = relocation::reserve(&mut source, &mut target, &request).expect("reserve the target");
    let sealed = Marker { epoch, state: MarkerState::Moved { url }, ..active.clone() };
    assert!(source.write(Some(&active), relocation::Change::None, &sealed).expect("seal the source"));
    cluster.signal(primary, Signal::KILL);
    session.check();
    assert_eq!(cluster.wait_for_primary_and_backup()[0], backup);
}

/// Restores the store from before a failover, while the replaced primary has not noticed that. `save` and `restore` run
/// while both hosts are paused.
fn check_restore_after_failover(cluster: &Cluster, save: impl FnOnce(), restore: impl FnOnce()) {
    let mut counter = Counter::start(cluster, "");
    let [old, new] = cluster.wait_for_primary_and_backup();
    counter.check(old);
    cluster.signal_all(&[old, new], Signal::STOP);
    save();
    cluster.signal(new, Signal::CONT);
    counter.check(new);
    // No operator restores a store within three seconds of a failover.
    std::thread::sleep(Duration::from_secs(3));
    cluster.signal(new, Signal::STOP);
    restore();
    cluster.signal(old, Signal::CONT);
    eventually("the old primary defers its claim", || {
        (cluster.status(old).store_fault == Some(StoreFault::ClaimDeferred)).then_some(())
    });
    cluster.signal(new, Signal::CONT);
    assert_eq!(wait_for_pair(cluster, new, ""), [new, old]);
    counter.check(old);
}

#[test]
fn replaced_primary_wins_nothing_in_a_restored_directory() {
    let cluster = Cluster::start(2);
    let restore = || copy_directory(&cluster, "saved", "store");
    check_restore_after_failover(&cluster, || copy_directory(&cluster, "store", "saved"), restore);
}

#[test]
#[ignore = "needs etcd"]
fn replaced_primary_wins_nothing_in_a_restored_etcd() {
    pollux_testing::require!("etcd");
    let layout = Layout::loopback(Path::new(release_binary()), 2);
    let cluster = Cluster::start_with(Layout { store: StoreKind::SingleEtcd, ..layout });
    let data = cluster.store().etcd().expect("the store is etcd").data_directory(0).display().to_string();
    let copy = |from: &str, to: &str| {
        let mut etcd = cluster.store().etcd().expect("the store is etcd");
        etcd.kill(0);
        copy_directory(&cluster, from, to);
        etcd.spawn_member(0).and_then(|()| etcd.wait_until_healthy(0)).expect("restart etcd");
    };
    check_restore_after_failover(&cluster, || copy(&data, "saved"), || copy("saved", &data));
}

#[test]
#[ignore = "needs etcd"]
fn etcd_that_was_restored_into_a_new_cluster_decides_after_a_forced_move() {
    pollux_testing::require!("etcd");
    let layout = Layout::loopback(Path::new(release_binary()), 2);
    let cluster = Cluster::start_with(Layout { store: StoreKind::SingleEtcd, ..layout });
    let mut counter = Counter::start(&cluster, "");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    counter.check(primary);
    // After such a restore, the key `pollux/cluster` has the ID of another etcd cluster. Both values are in Base64.
    let other_id = serde_json::json!({ "key": "cG9sbHV4L2NsdXN0ZXI=", "value": "AAAAAAAAAAE=" });
    cluster.store().etcd().expect("the store is etcd").post("kv/put", &other_id).expect("write the key");
    for host in [primary, backup] {
        cluster.run_ok(host, &["serve", "daemon", "--stop"]);
        cluster.restart(host);
    }
    assert!(cluster.run_expect_err(backup, &["ls"]).message.contains("was restored"));
    cluster.run_ok(backup, &[&FORCE[..], &[cluster.store().url()]].concat());
    assert_eq!(wait_for_pair(&cluster, backup, ""), [primary, backup]);
    cluster.wait_for_primary_and_backup();
    cluster.signal(primary, Signal::KILL);
    counter.check(backup);
}
