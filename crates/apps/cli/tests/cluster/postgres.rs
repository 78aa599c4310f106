//! Debian's PostgreSQL on a volume, on three hosts in network namespaces, through every kind of host failure.
//!
//! A fourth namespace has the bridges, the witness and `psql`, which connects to a floating address.

use super::namespaces::{HUB, Network};
use super::stores::start_witness;
use crate::common::cluster::Cluster;
use crate::common::postgres::{SCRIPT, Session};
use crate::common::{Signal, eventually, path_in};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug)]
enum Failure {
    Kill,
    Terminate,
    /// The link goes down first, so the other hosts receive no TCP reset and must rely on timeouts.
    PowerOff,
}

/// Applies each failure to each host while it has the primary, and then to the backup's host. All timeouts are the defaults.
fn inject_host_failures(cluster: &Cluster, network: &Network, acknowledged: &AtomicU64) {
    for failure in [Failure::Kill, Failure::Terminate, Failure::PowerOff] {
        let first = cluster.wait_for_primary_and_backup();
        // Failovers usually move the primary through the hosts in this order, so a migration is rarely needed.
        for target in [Some(first[0]), Some(first[1]), Some(3 - first[0] - first[1]), None] {
            let [primary, backup] = cluster.wait_for_primary_and_backup();
            let host = target.unwrap_or(backup);
            if target.is_some_and(|target| target != primary) {
                cluster.run_ok(primary, &["migrate", "vm", "--to", &format!("host{}", host + 1)]);
            }
            if let Failure::PowerOff = failure {
                network.set_connected(host, false);
            }
            cluster.signal(host, if let Failure::Terminate = failure { Signal::TERM } else { Signal::KILL });
            assert!(!cluster.wait_for_primary_and_backup().contains(&host), "{failure:?}");
            let rows = acknowledged.load(Ordering::Relaxed);
            eventually("the session continues", || (acknowledged.load(Ordering::Relaxed) > rows + 10).then_some(()));
            network.set_connected(host, true);
            // As under systemd, the daemon is started again until its network is up.
            eventually("the daemon starts", || cluster.restart_host(host).ok());
        }
    }
}

#[test]
#[ignore = "needs root, iproute2, psql and Debian packages"]
fn postgresql_keeps_session_and_rows_through_host_failures() {
    pollux_testing::require!(root, "ip", "psql");
    let root = crate::common::build_root("postgresql", &[]).display().to_string();
    let (network, temp) = (Network::create("pg"), tempfile::tempdir().expect("create a temporary directory"));
    let dir = temp.path();
    (0..HUB).for_each(|host| network.add_bridge(host));
    let (_witness, token) = start_witness(dir, &network.exec_prefix(HUB), "10.78.0.4:7879");
    let cluster = network.start_cluster(&["--bridge", "br0"], Some(&token));

    let volume = format!("{}:/data,size=256M", path_in(dir, "data.img"));
    let flags = ["--name", "vm", "--ip", "10.79.0.50/24", "--rootfs", &root, "-u", "65534:65534", "-v", &volume];
    cluster.run_ok(0, &[&["run", "-d"], &flags[..], &["--", "bash", "-ec", SCRIPT]].concat());

    let connect = || Session::open(&network.exec_prefix(HUB), ([10, 79, 0, 50], 5432).into(), dir);
    let mut session = connect();
    let backend = session.query("create table t (n int primary key); select pg_backend_pid()");
    let (acknowledged, mut longest) = (AtomicU64::new(0), Duration::ZERO);
    std::thread::scope(|scope| {
        let failures = scope.spawn(|| inject_host_failures(&cluster, &network, &acknowledged));
        while !failures.is_finished() {
            let (row, started) = (acknowledged.load(Ordering::Relaxed) + 1, Instant::now());
            let response = session.query(&format!("insert into t values ({row}) returning n"));
            assert_eq!(response, Some(row.to_string()));
            acknowledged.store(row, Ordering::Relaxed);
            longest = longest.max(started.elapsed());
        }
    });
    let rows = acknowledged.into_inner();
    let (count, expected) = ("select count(*), max(n) from t", Some(format!("{rows}|{rows}")));
    assert_eq!((session.query("select pg_backend_pid()"), session.query(count)), (backend, expected.clone()));
    // The rows are in the volume, and not only in memory.
    cluster.run_ok(0, &["restart", "--force", "vm"]);
    assert_eq!(connect().query(count), expected);
    println!("12 host failures, {rows} rows; the longest insert took {longest:.2?}");
}
