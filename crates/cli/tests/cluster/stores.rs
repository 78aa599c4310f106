//! Clusters that keep their records in a witness or in etcd.

use super::survive_host_failures;
use crate::common::cluster::Cluster;
use crate::common::{Process, Signal, eventually, path_in, rounds, spawn, store, strings};
use pollux_store::ArbiterPlace;
use pollux_store::trial::{EtcdTrial, Site};
use std::path::Path;

/// Starts a witness with its files in `dir`, and returns it with the token for `cluster init --store`.
pub fn witness(dir: &Path, wrapper: &[String], listen: &str) -> (Process, String) {
    let [trust, tokens] = ["trust", "tokens"].map(|name| path_in(dir, name));
    let files = ["--dir", &store(dir), "--trust", &trust, "--token-file", &tokens];
    let process = spawn(
        dir,
        "witness",
        wrapper,
        &strings(&[&["serve", "witness", "--listen", listen], &files[..]].concat()),
    );
    let token = || Some(std::fs::read_to_string(&tokens).ok()?.lines().next()?.to_owned());
    (process, eventually("the witness has written a token", token))
}

#[test]
fn a_witness_is_the_store_through_its_restarts_and_rejects_a_removed_host() {
    let (dir, listen) = (tempfile::tempdir().expect("a directory"), pollux_demo::free().expect("a port"));
    let (mut process, token) = witness(dir.path(), &[], &listen);
    let cluster = Cluster::with_store(&token);
    survive_host_failures(&cluster, rounds(2), || {
        process.kill();
        process = witness(dir.path(), &[], &listen).0;
    });
    let [primary, backup] = cluster.protected();
    let removed = 3 - primary - backup;
    cluster.succeed(primary, &["cluster", "remove", &format!("host{}", removed + 1)]);
    cluster.signal(removed, Signal::KILL);
    let error = cluster.restart_host(removed).expect_err("a refusal");
    assert!(format!("{error:#}").contains("does not let this host in"), "{error:#}");
}

#[test]
#[ignore = "needs etcd"]
fn etcd_is_the_store_while_its_leader_fails_with_the_host() {
    pollux_testing::require!("etcd");
    let dir = tempfile::tempdir().expect("a directory");
    let mut etcd = EtcdTrial::start(dir.path(), vec![Site::local(); 3]).expect("an etcd");
    let cluster = Cluster::with_store(&ArbiterPlace::Etcd(etcd.place("pollux")).to_string());
    let mut killed = None;
    survive_host_failures(&cluster, rounds(2), || {
        if let Some(member) = killed.take() {
            etcd.begin(member).and_then(|()| etcd.await_answer(member)).expect("the member returns");
        }
        killed = etcd.leader();
        killed.into_iter().for_each(|leader| etcd.kill(leader));
    });
}
