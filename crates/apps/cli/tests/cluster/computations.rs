//! What a native workload does between syscalls, and outside its volumes: long computations, checks of its own code, and
//! large files.

use super::gateway::Session;
use crate::common::cluster::Cluster;
use crate::common::{ErrorCode, Signal, eventually, free_port, path_in};
use crate::programs::compile_with_libc;

/// A connection to `compute.c`.
struct Client {
    session: Session,
    count: u64,
}

impl Client {
    fn start(cluster: &Cluster, flags: &[&str]) -> Self {
        let program = compile_with_libc(cluster.directory(), "compute", include_str!("compute.c"));
        let port = free_port();
        let publish = format!("--publish={port}:7000");
        let program = program.to_string_lossy();
        cluster.run_detached(0, &[&["--name=vm", &publish], flags, &["--", &program]].concat()).expect("start");
        eventually("the server listens", || cluster.run_ok(0, &["logs", "vm"]).contains("listening").then_some(()));
        Self { session: Session::open(0, port), count: 0 }
    }

    fn request(&mut self, line: &str) {
        self.count += 1;
        assert_eq!(self.session.request(line), Some(self.count.to_string()), "{line}");
    }
}

fn fail_over(cluster: &Cluster) -> usize {
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    assert_eq!(cluster.wait_for_new_pair_after(|| cluster.signal_replica(primary, Signal::KILL))[0], backup);
    backup
}

fn events(cluster: &Cluster) -> String {
    cluster.run_ok(0, &["events", "--since=1h", "--until=0s"])
}

#[test]
fn generated_loop_changes_the_strategy_until_it_ends_and_keeps_the_backup() {
    let cluster = Cluster::start(2);
    let mut client = Client::start(&cluster, &["--memory=256M"]);
    let [primary, _] = cluster.wait_for_primary_and_backup();
    client.request("compute");
    eventually("the primary uses checkpoints", || {
        client.request("");
        cluster.status(primary).uses_temporary_remus.then_some(())
    });
    eventually("an event says so", || events(&cluster).contains("strategy-adapted").then_some(()));
    assert!(!events(&cluster).contains("backup-lost"));

    let primary = fail_over(&cluster);
    client.request("stop");
    eventually("the configured strategy returns", || (!cluster.status(primary).uses_temporary_remus).then_some(()));
    client.request("");
    fail_over(&cluster);
    client.request("");
}

#[test]
fn file_in_the_root_exceeds_the_memory_and_reaches_new_backups_and_snapshots() {
    let cluster = Cluster::start(2);
    let mut client = Client::start(&cluster, &["--memory=32M"]);
    cluster.wait_for_primary_and_backup();
    client.request("write");
    for _ in 0..2 {
        fail_over(&cluster);
        client.request("read");
    }

    let snapshot = path_in(cluster.directory(), "snapshot");
    cluster.run_ok(0, &["snapshot", "create", "vm", &snapshot]);
    cluster.run_ok(0, &["runner", "import", &format!("{snapshot}/machine.snapshot")]);
    cluster.run_detached(0, &[&format!("{snapshot}/spec.toml"), "--name=copy"]).expect("start the copy");
    cluster.run_ok(0, &["kill", "-s", "USR1", "copy"]);
    eventually("the copy has the file", || cluster.run_ok(0, &["logs", "copy"]).contains("intact").then_some(()));
}

#[test]
fn program_without_patches_finds_its_own_code_after_a_failover() {
    let cluster = Cluster::start(2);
    let mut client = Client::start(&cluster, &["--memory=32M", "--no-code-patches"]);
    client.request("own");
    fail_over(&cluster);
    client.request("own");
    assert_eq!(cluster.run_expect_err(0, &["protect", "vm", "--strategy", "lockstep"]).code, ErrorCode::InvalidSpec);
}
