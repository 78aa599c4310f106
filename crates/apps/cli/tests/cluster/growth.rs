//! Follows a user from Podman on one machine to three hosts and etcd, with one PostgreSQL session open from the first host on.

use crate::common::cluster::{Cluster, HUB, host_network, signal_process};
use crate::common::podman::{CONTAINER, Podman};
use crate::common::postgres::Session;
use crate::common::{Signal, eventually, free_port, release_binary, successful_output};
use pollux_api::{State, WorkloadInfo};
use pollux_testbed::{HostNetwork, Layout, StoreKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

const WORKLOAD: &str = "shop-db";
const ROWS_IN_PODMAN: u64 = 100;

/// What the client has seen.
#[derive(Default)]
struct Progress {
    rows: AtomicU64,
    /// The longest insert since the last step.
    longest_ms: AtomicU64,
}

impl Progress {
    /// Waits until the session has inserted more rows, and prints its longest pause.
    #[track_caller]
    fn finish_step(&self, step: &str) {
        let rows = self.rows.load(Ordering::Relaxed);
        eventually(step, || (self.rows.load(Ordering::Relaxed) > rows + 10).then_some(()));
        println!("{step}: the longest insert took {} ms", self.longest_ms.swap(0, Ordering::Relaxed));
    }
}

#[track_caller]
fn wait_for(cluster: &Cluster, host: usize, state: State, cause: &str) -> WorkloadInfo {
    eventually(&format!("the workload is {state}: {cause}"), || {
        let info = cluster.client(host).daemon().workload(WORKLOAD).ok()?;
        (info.diagnosis.state == state && info.diagnosis.cause.contains(cause)).then_some(info)
    })
}

fn boot(cluster: &Cluster, host: usize) {
    cluster.power_on(host).expect("power the host on");
    // As under systemd, the daemon is started again until its network is up.
    eventually("the daemon starts", || cluster.restart_host(host).ok());
}

fn grow(cluster: &Cluster, progress: &Progress) {
    progress.finish_step("one host");
    let address = format!("{}:7877", HostNetwork::cluster_ip(0));
    cluster.run_ok(0, &["cluster", "token", "--address", &address]);
    cluster.join(1, 0).expect("join the cluster");
    cluster.restart(1);
    wait_for(cluster, 1, State::Degraded, "also has the store");
    progress.finish_step("a second host joins");

    cluster.power_off(&[0]).expect("power the host off");
    cluster.run_ok(1, &["cluster", "store", "move", "--force", "--yes"]);
    progress.finish_step("the store's host loses power, and the store is forced to the other");

    boot(cluster, 0);
    wait_for(cluster, 0, State::Degraded, "host2 also has the store");
    progress.finish_step("the first host returns");

    cluster.join(2, 1).expect("join the cluster");
    cluster.restart(2);
    let info = wait_for(cluster, 1, State::Protected, "");
    progress.finish_step("a third host joins");

    // The first host has the machine's name.
    let primary = cluster.host_index(info.primary.as_ref()).unwrap_or(0);
    assert_ne!(primary, 1, "the primary has left the store's host");
    cluster.power_off(&[primary]).expect("power the host off");
    progress.finish_step("the primary's host loses power");
    boot(cluster, primary);
    wait_for(cluster, 1, State::Protected, "");
    progress.finish_step("that host returns");

    cluster.run_ok(0, &["cluster", "store", "move", cluster.store().url()]);
    progress.finish_step("the store moves to etcd");

    cluster.power_off(&[1]).expect("power the host off");
    cluster.run_ok(0, &["test-failover", WORKLOAD]);
    progress.finish_step("a failover without the store's earlier host");
    cluster.run_ok(2, &["cluster", "store", "move", "host3"]);
    progress.finish_step("the store moves from etcd to a host");
}

#[test]
#[ignore = "needs root, iproute2, Podman, etcd, psql and Debian packages"]
fn project_grows_from_podman_to_three_hosts_and_etcd() {
    pollux_testing::require!(root, "ip", "psql", "etcd");
    let podman = Podman::new();
    podman.import_postgres();
    let protection = match pollux_testbed::scaled_failure_timeout() {
        Some(timeout) => format!(", protection: {{ failure-timeout: {timeout} }}"),
        None => String::new(),
    };
    podman.write_project(5432, &[&format!("x-pollux: {{ ip: 10.79.0.50/24{protection} }}")]);
    let count = "select count(*), max(n) from t";
    let create =
        format!("create table t (n int primary key); insert into t select generate_series(1, {ROWS_IN_PODMAN})");
    let mut session = podman.start_project(([127, 0, 0, 1], free_port()).into());
    assert_eq!(session.query(&format!("{create}; {count}")), Some(format!("{ROWS_IN_PODMAN}|{ROWS_IN_PODMAN}")));
    podman.run_ok(&["stop", CONTAINER]);

    // No host is in a cluster, and etcd is unused until the last steps.
    let network = host_network("growth");
    let layout = Layout::namespaces(release_binary().as_ref(), network.clone());
    let cluster = Cluster::create(Layout { store: StoreKind::SingleEtcd, ..layout });
    successful_output(&mut podman.compose(cluster.command(0), &["up", "-d", "--copy-volumes"]));
    let connect = || Session::open(&network.exec_prefix(HUB), ([10, 79, 0, 50], 5432).into(), podman.dir());
    let mut session = connect();
    let backend = session.query("select pg_backend_pid()");
    let client = session.process.child.id();
    let progress = Progress { rows: ROWS_IN_PODMAN.into(), ..Progress::default() };
    std::thread::scope(|scope| {
        let steps = scope.spawn(|| {
            let result = catch_unwind(AssertUnwindSafe(|| grow(&cluster, &progress)));
            // The client would wait for ever.
            result.inspect_err(|_| signal_process(client, Signal::KILL)).expect("all steps succeed");
        });
        while !steps.is_finished() {
            let row = progress.rows.load(Ordering::Relaxed) + 1;
            let started = Instant::now();
            assert_eq!(session.query(&format!("insert into t values ({row}) returning n")), Some(row.to_string()));
            progress.longest_ms.fetch_max(started.elapsed().as_millis() as u64, Ordering::Relaxed);
            progress.rows.store(row, Ordering::Relaxed);
        }
    });
    let rows = progress.rows.into_inner();
    let expected = Some(format!("{rows}|{rows}"));
    assert_eq!((session.query("select pg_backend_pid()"), session.query(count)), (backend, expected.clone()));
    // The rows are in the volume, and not only in memory.
    cluster.run_ok(0, &["restart", "--force", WORKLOAD]);
    assert_eq!(connect().query(count), expected);
}
