//! Clusters that keep their records in a witness or in etcd.

use super::check_host_failures;
use crate::common::cluster::Cluster;
use crate::common::{Process, Signal, eventually, path_in, rounds, spawn, store, strings};
use pollux_store::StoreUrl;
use pollux_store::test_cluster::{EtcdCluster, MemberHost};
use std::path::Path;

/// Starts a witness with its files in `dir`, and returns it with the token for `cluster init --store`.
pub fn start_witness(dir: &Path, wrapper: &[String], listen: &str) -> (Process, String) {
    let [trust, tokens] = ["trust", "tokens"].map(|name| path_in(dir, name));
    let files = ["--dir", &store(dir), "--trust", &trust, "--token-file", &tokens];
    let process =
        spawn(dir, "witness", wrapper, &strings(&[&["serve", "witness", "--listen", listen], &files[..]].concat()));
    let token = || Some(std::fs::read_to_string(&tokens).ok()?.lines().next()?.to_owned());
    (process, eventually("the witness has written a token", token))
}

#[test]
fn witness_survives_restarts_and_rejects_a_removed_host() {
    let (dir, listen) = (
        tempfile::tempdir().expect("create a temporary directory"),
        pollux_demo::free_address().expect("find a free port"),
    );
    let (mut process, token) = start_witness(dir.path(), &[], &listen);
    let cluster = Cluster::with_store(&token);
    check_host_failures(&cluster, rounds(2), || {
        process.kill();
        process = start_witness(dir.path(), &[], &listen).0;
    });
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let removed = 3 - primary - backup;
    cluster.run_ok(primary, &["cluster", "remove", &format!("host{}", removed + 1)]);
    cluster.signal(removed, Signal::KILL);
    let error = cluster.restart_host(removed).expect_err("the witness rejects the removed host");
    assert!(format!("{error:#}").contains("rejected this host"), "{error:#}");
}

#[test]
#[ignore = "needs etcd"]
fn failover_works_while_the_etcd_leader_fails() {
    pollux_testing::require!("etcd");
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let mut etcd = EtcdCluster::start(dir.path(), vec![MemberHost::local(); 3]).expect("start etcd");
    let cluster = Cluster::with_store(&StoreUrl::Etcd(etcd.url("pollux")).to_string());
    let mut killed = None;
    check_host_failures(&cluster, rounds(2), || {
        if let Some(member) = killed.take() {
            etcd.spawn_member(member).and_then(|()| etcd.wait_until_healthy(member)).expect("restart the etcd member");
        }
        killed = etcd.leader();
        killed.into_iter().for_each(|leader| etcd.kill(leader));
    });
}
