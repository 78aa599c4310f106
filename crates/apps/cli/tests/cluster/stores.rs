//! Clusters that keep their records in a witness or in etcd.

use super::check_host_failures;
use crate::common::cluster::Cluster;
use crate::common::{Process, Signal, eventually, path_in, rounds, spawn, store, strings};
use pollux_arbiter::kv::KvStore;
use pollux_store::StoreUrl;
use pollux_store::test_cluster::{EtcdCluster, MemberHost};
use pollux_testbed::StoreKind;
use std::path::Path;
use std::time::{Duration, Instant};

/// Starts a witness with its files in `dir`, and returns it with the token for `cluster init --store`.
pub fn start_witness(dir: &Path, listen: &str) -> (Process, String) {
    let [trust, tokens] = ["trust", "tokens"].map(|name| path_in(dir, name));
    let files = ["--dir", &store(dir), "--trust", &trust, "--token-file", &tokens];
    let process =
        spawn(dir, "witness", &[], &strings(&[&["serve", "witness", "--listen", listen], &files[..]].concat()));
    let token = || Some(std::fs::read_to_string(&tokens).ok()?.lines().next()?.to_owned());
    (process, eventually("the witness has written a token", token))
}

#[test]
fn witness_survives_restarts_and_rejects_a_removed_host() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let listen = pollux_testbed::free_address().expect("find a free port");
    let (mut process, token) = start_witness(dir.path(), &listen);
    let cluster = Cluster::with_store(StoreKind::External(token));
    check_host_failures(&cluster, rounds(2), || {
        process.kill();
        process = start_witness(dir.path(), &listen).0;
    });
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let removed = 3 - primary - backup;
    cluster.run_ok(primary, &["cluster", "remove", &format!("host{}", removed + 1)]);
    cluster.signal(removed, Signal::KILL);
    cluster.restart(removed);
    let error = cluster.run_expect_err(removed, &["ls"]);
    assert!(error.message.contains("rejected this host"), "{error:?}");
}

#[test]
#[ignore = "needs etcd"]
fn failover_works_while_the_etcd_leader_fails() {
    pollux_testing::require!("etcd");
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let mut etcd = EtcdCluster::start(dir.path(), vec![MemberHost::local(); 3]).expect("start etcd");
    let cluster = Cluster::with_store(StoreKind::External(StoreUrl::Etcd(etcd.url("pollux")).to_string()));
    let mut killed = None;
    check_host_failures(&cluster, rounds(2), || {
        if let Some(member) = killed.take() {
            etcd.spawn_member(member).and_then(|()| etcd.wait_until_healthy(member)).expect("restart the etcd member");
        }
        killed = etcd.leader();
        if let Some(leader) = killed {
            etcd.kill(leader);
        }
    });
}

/// Returns the CPU time of all threads that a process has had: fields 14 and 15 of proc_pid_stat(5), in units of 10 ms.
fn cpu_time(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("read the process's statistics");
    let ticks = stat.split(' ').skip(13).take(2).map(|ticks| ticks.parse::<u64>().expect("parse the CPU time"));
    Duration::from_millis(10 * ticks.sum::<u64>())
}

/// Runs for `POLLUX_IDLE_MINUTES`, and prints the daemons' CPU time and the size of etcd for each minute.
#[test]
#[ignore = "a measurement; needs etcd and x86-64"]
fn soak_idle_cluster_keeps_its_store_flat() {
    const SETTLE_TIMEOUT: Duration = Duration::from_secs(30 * 60);
    pollux_testing::require!("etcd");
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let etcd = EtcdCluster::start(dir.path(), vec![MemberHost::local(); 3]).expect("start etcd");
    let cluster = Cluster::with_store(StoreKind::External(StoreUrl::Etcd(etcd.url("pollux")).to_string()));
    // All 200 replicas share this machine's cores, so their timers follow the time scale. The daemons' timers do not.
    let timeout_flags = pollux_testbed::timeout_flags().join(" ");
    let heartbeat_ms = 25 * pollux_testbed::time_scale();
    let flags = format!("-m 32M --net none --heartbeat-interval {heartbeat_ms}ms --digest-interval 1m {timeout_flags}");
    for number in 0..100 {
        let args = format!("run -d --name w{number} {flags} -- sleep 1d");
        cluster.run_ok(0, &Vec::from_iter(args.split_whitespace()));
    }
    let is_settled = |info: &pollux_api::WorkloadInfo| info.has_requested_backups();
    let list = || cluster.client(0).daemon().list().ok().filter(|all| all.iter().all(is_settled));
    let daemons = [0, 1, 2].map(|host| cluster.daemon_pid(host));
    let mut store = pollux_store::EtcdStore::open(&etcd.url("pollux")).expect("open the store");
    let mut sample = || (store.list("-").expect("read the revision").1, store.health().usage.map(|usage| usage.0));
    // Wait until the primaries are spread over the hosts.
    let created = Instant::now();
    let mut previous = None;
    while previous.replace(sample()) != previous {
        assert!(created.elapsed() < SETTLE_TIMEOUT, "the cluster still writes to its store after {SETTLE_TIMEOUT:?}");
        std::thread::sleep(Duration::from_secs(60));
    }
    let started = Instant::now();
    let before = daemons.map(cpu_time);
    let first = sample();
    for minute in 1..=crate::common::env_number("POLLUX_IDLE_MINUTES", 60) {
        std::thread::sleep(Duration::from_secs(60));
        let percent =
            |host: usize| 100.0 * (cpu_time(daemons[host]) - before[host]).div_duration_f64(started.elapsed());
        println!("minute {minute}: {:.2?} % of a core; revision and bytes {:?}", [0, 1, 2].map(percent), sample());
    }
    let last = sample();
    let all = eventually("all workloads are protected", list);
    let primaries =
        |host| all.iter().filter(|info| cluster.host_index(info.primary.as_ref()).ok() == Some(host)).count();
    println!("primaries per host: {:?}", [0, 1, 2].map(primaries));
    assert!(last.0 == first.0 && last.1 <= first.1.map(|bytes| bytes + bytes / 10), "{first:?} has become {last:?}");
}
