//! Debian's PostgreSQL on a volume, on three hosts in network namespaces, through every kind of host failure.
//!
//! A fourth namespace has the bridges, the witness and `psql`, which connects to a floating address.

use crate::common::cluster::{Cluster, HUB, bridged_network};
use crate::common::postgres::{SCRIPT, Session};
use crate::common::{Signal, eventually, path_in, release_binary, strings};
use pollux_testbed::{Layout, StoreKind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug)]
enum Failure {
    Kill,
    Terminate,
    /// The link goes down first, so the other hosts receive no TCP reset and must rely on timeouts.
    PowerOff,
}

/// Applies each failure to `hosts` of the three hosts while they have the primary, and then to the backup's host.
fn inject_host_failures(cluster: &Cluster, hosts: usize, acknowledged: &AtomicU64) {
    for failure in [Failure::Kill, Failure::Terminate, Failure::PowerOff] {
        let first = cluster.wait_for_primary_and_backup();
        // Failovers usually move the primary through the hosts in this order, so a migration is rarely needed.
        let mut targets = vec![Some(first[0]), Some(first[1]), Some(3 - first[0] - first[1])];
        targets.truncate(hosts);
        targets.push(None);
        for target in targets {
            let [primary, backup] = cluster.wait_for_primary_and_backup();
            let host = target.unwrap_or(backup);
            if target.is_some_and(|target| target != primary) {
                cluster.run_ok(primary, &["migrate", "vm", "--to", &format!("host{}", host + 1)]);
            }
            match failure {
                Failure::Kill => cluster.signal(host, Signal::KILL),
                Failure::Terminate => cluster.signal(host, Signal::TERM),
                Failure::PowerOff => cluster.power_off(&[host]).expect("power the host off"),
            }
            assert!(!cluster.wait_for_primary_and_backup().contains(&host), "{failure:?}");
            let rows = acknowledged.load(Ordering::Relaxed);
            eventually("the session continues", || (acknowledged.load(Ordering::Relaxed) > rows + 10).then_some(()));
            cluster.power_on(host).expect("power the host on");
            // As under systemd, the daemon is started again until its network is up.
            eventually("the daemon starts", || cluster.restart_host(host).ok());
        }
    }
}

#[test]
#[ignore = "needs root, iproute2, psql and Debian packages"]
fn postgresql_keeps_session_and_rows_through_host_failures() {
    check_host_failures(1);
}

#[test]
#[ignore = "needs root, iproute2, psql and Debian packages"]
fn soak_postgresql_keeps_session_and_rows_through_failures_of_every_host() {
    check_host_failures(3);
}

fn check_host_failures(hosts: usize) {
    pollux_testing::require!(root, "ip", "psql");
    let root = crate::common::build_root("postgresql", &[]).display().to_string();
    let network = bridged_network(&format!("pg{hosts}"));
    let layout = Layout::namespaces(release_binary().as_ref(), network.clone());
    let cluster =
        Cluster::start_with(Layout { store: StoreKind::Witness, flags: strings(&["--bridge", "br0"]), ..layout });
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();

    let volume = format!("{}:/data,size=256M", path_in(dir, "data.img"));
    let flags = ["--name", "vm", "--ip", "10.79.0.50/24", "--rootfs", &root, "-u", "65534:65534", "-v", &volume];
    cluster.run_detached(0, &[&flags[..], &["--", "bash", "-ec", SCRIPT]].concat()).expect("start PostgreSQL");

    let connect = || Session::open(&network.exec_prefix(HUB), ([10, 79, 0, 50], 5432).into(), dir);
    let mut session = connect();
    let backend = session.query("create table t (n int primary key); select pg_backend_pid()");
    let acknowledged = AtomicU64::new(0);
    let mut longest = Duration::ZERO;
    std::thread::scope(|scope| {
        let failures = scope.spawn(|| inject_host_failures(&cluster, hosts, &acknowledged));
        while !failures.is_finished() {
            let row = acknowledged.load(Ordering::Relaxed) + 1;
            let started = Instant::now();
            let response = session.query(&format!("insert into t values ({row}) returning n"));
            assert_eq!(response, Some(row.to_string()));
            acknowledged.store(row, Ordering::Relaxed);
            longest = longest.max(started.elapsed());
        }
    });
    let rows = acknowledged.into_inner();
    let count = "select count(*), max(n) from t";
    let expected = Some(format!("{rows}|{rows}"));
    assert_eq!((session.query("select pg_backend_pid()"), session.query(count)), (backend, expected.clone()));
    // The rows are in the volume, and not only in memory.
    cluster.run_ok(0, &["restart", "--force", "vm"]);
    assert_eq!(connect().query(count), expected);
    println!("{rows} rows; the longest insert took {longest:.2?}");
}
