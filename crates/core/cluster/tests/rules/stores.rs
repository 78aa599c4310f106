//! The rules for the built-in store.

use super::*;
use crate::world::Confirmation;

/// Returns `hosts` with the store on `a`, and a workload that has started there and has a backup.
fn with_store_on_a(hosts: &[&str]) -> SimCluster {
    let mut cluster = SimCluster::new(1, &Vec::from_iter(hosts.iter().map(|name| (*name, None))));
    cluster.move_store("a");
    cluster.create_workload("vm", "a");
    assert!(cluster.run_until(SHORT_TIMEOUT, |cluster| cluster.backup_host("vm").is_some()));
    cluster.run_for(15);
    cluster
}

fn is_protected_without(cluster: &SimCluster, name: &str) -> bool {
    cluster.diagnose("vm").state == State::Protected && cluster.hosts[&host(name)].processes.is_empty()
}

fn store_host(cluster: &SimCluster) -> &str {
    &cluster.built_in_store.as_ref().expect("the store is built in").host.0
}

#[test]
fn replicas_leave_the_host_of_the_store_without_a_restart() {
    let mut cluster = with_store_on_a(&["a", "b", "c"]);
    assert!(is_protected_without(&cluster, "a"), "{}", cluster.describe());
    cluster.assert_diagnoses();
    cluster.move_store("b");
    cluster.run_for(20);
    assert!(is_protected_without(&cluster, "b"), "{}", cluster.describe());
    assert_eq!(cluster.histories["vm"].cold_starts, 1);
}

#[test]
fn store_leaves_a_host_that_is_drained_or_shuts_down() {
    let mut cluster = with_store_on_a(&["a", "b"]);
    cluster.member_mut("a").draining = true;
    cluster.run_for(10);
    assert_eq!(store_host(&cluster), "b");
    cluster.member_mut("a").draining = false;
    cluster.run_for(15);
    cluster.drain_and_shut_down_host("b");
    assert!(cluster.run_until(Duration::from_secs(25), |cluster| !cluster.hosts[&host("b")].is_up));
    cluster.run_for(5);
    assert_eq!((store_host(&cluster), cluster.primary_host("vm")), ("a", Some(host("a"))));
    assert_eq!(cluster.histories["vm"].cold_starts, 1);
}

#[test]
fn survivor_of_two_hosts_waits_for_a_forced_move_and_loses_nothing() {
    let mut cluster = with_store_on_a(&["a", "b"]);
    let diagnosis = cluster.diagnose("vm");
    assert!(diagnosis.state == State::Degraded && diagnosis.cause.contains("a also has the store"), "{diagnosis:?}");
    cluster.kill_host("a");
    cluster.run_for(30);
    assert_eq!(cluster.primary_host("vm"), None);
    assert!(cluster.force_store("b", Confirmation::True));
    assert!(cluster.run_until(Duration::from_secs(10), |cluster| cluster.primary_host("vm") == Some(host("b"))));
    cluster.start_host("a");
    assert!(cluster.run_until(Duration::from_secs(30), |cluster| cluster.backup_host("vm") == Some(host("a"))));
    let history = &cluster.histories["vm"];
    assert!(!history.may_lose_writes && !history.may_be_split && history.cold_starts == 1);
}

#[test]
fn false_confirmation_shows_a_fork_and_keeps_both_copies() {
    let mut cluster = with_store_on_a(&["a", "b"]);
    cluster.host_mut("a").is_partitioned = true;
    cluster.run_for(10);
    assert_eq!(cluster.primary_host("vm"), Some(host("a")), "it reaches the store");
    assert!(cluster.force_store("b", Confirmation::False));
    cluster.run_for(20);
    let copies = ["a", "b"].map(|name| cluster.disk(name, "vm").expect("find the disk").data);
    assert!(!cluster.histories["vm"].contains(copies[0], copies[1]), "{}", cluster.describe());
    cluster.host_mut("a").is_partitioned = false;
    cluster.run_for(40);
    assert!(cluster.diagnose("vm").cause.contains("its history has forked"), "{}", cluster.describe());
    let set_aside = cluster.hosts.values().flat_map(|sim_host| &sim_host.set_aside).map(|(_, data)| *data);
    let mut kept = Vec::from_iter(set_aside);
    kept.extend(["a", "b"].iter().filter_map(|name| cluster.disk(name, "vm")).map(|disk| disk.data));
    for copy in copies {
        assert!(kept.iter().any(|data| cluster.histories["vm"].contains(*data, copy)), "{}", cluster.describe());
    }
}

#[test]
fn backup_that_was_left_behind_gives_way_to_the_newer_copy_after_a_forced_move() {
    let mut cluster = with_store_on_a(&["a", "b"]);
    cluster.host_mut("b").is_partitioned = true;
    cluster.run_for(5);
    cluster.kill_host("a");
    cluster.host_mut("b").is_partitioned = false;
    assert!(cluster.force_store("b", Confirmation::True));
    cluster.start_host("a");
    assert!(cluster.run_until(Duration::from_secs(40), |cluster| cluster.backup_host("vm").is_some()));
    assert_eq!(cluster.primary_host("vm"), Some(host("a")), "{}", cluster.describe());
}
