//! Native workloads with several CPUs. Their course is not deterministic, so a takeover could contradict a response.

use super::gateway::{Session, run_service};
use crate::common::cluster::Cluster;
use crate::common::{ErrorCode, Signal, build_root, eventually, free_port, path_in, postgres, rounds, run_expect_err};
use crate::programs::compile_with_libc;
use pollux_testbed::LocalCluster;
use std::time::Duration;

/// The same protocol as `races.c`. The threads allocate, so that the collector runs.
const JAVA_SCRIPT: &str = r#"cd /tmp; cat > Races.java <<END
public class Races {
    static long[][] table = new long[256][1];
    static long value;
    static void race() {
        for (;; java.util.concurrent.locks.LockSupport.parkNanos(1000000)) {
            for (int i = 0; i < 500; i++) {
                value = value * 6364136223846793005L + table[i % 256].length;
                table[(int) (value >>> 56)] = new long[1 + (int) (value >>> 60)];
            }
        }
    }
    public static void main(String[] args) throws Exception {
        for (int i = 0; i < 3; i++) new Thread(Races::race).start();
        var listener = new java.net.ServerSocket(7000);
        System.out.println("listening");
        var client = listener.accept();
        var lines = new java.io.BufferedReader(new java.io.InputStreamReader(client.getInputStream()));
        for (long previous = 0; lines.readLine() != null;) {
            long current = value;
            client.getOutputStream().write((current + " " + previous + "\n").getBytes());
            previous = current;
        }
    }
}
END
exec java -Xmx64m Races.java"#;

/// Inserts a random value, and returns it with the one before.
const INSERT: &str = "insert into t (v) values (random() * 1e9) \
    returning v || ' ' || coalesce((select v from t order by n desc limit 1), 0)";

/// Runs a workload with two CPUs that listens on `guest_port`, and returns its published port.
fn start(cluster: &Cluster, guest_port: u16, args: &[&str]) -> u16 {
    let port = free_port();
    let publish = format!("--publish={port}:{guest_port}");
    cluster
        .run_detached(0, &[&["--name=vm", "--parallel-threads=2", &publish], args].concat())
        .expect("start the workload");
    port
}

fn open_when_listening(cluster: &Cluster, port: u16) -> Session {
    eventually("the server listens", || cluster.run_ok(0, &["logs", "vm"]).contains("listening").then_some(()));
    Session::open(0, port)
}

/// Kills the primary again and again, while `request` is called without a pause. That returns `VALUE PREVIOUS_VALUE`.
fn check_failovers(cluster: &Cluster, failovers: u64, mut request: impl FnMut() -> Option<String>) {
    let mut previous = "0".to_owned();
    let mut check_request = || {
        let response = request().expect("the connection stays open");
        let (value, remembered) = response.split_once(' ').expect("the response has two values");
        assert_eq!(remembered, previous, "the workload contradicts its last response");
        previous = value.to_owned();
    };
    check_request();
    let kill_primaries = || {
        for _ in 0..failovers {
            let [primary, backup] = cluster.wait_for_primary_and_backup();
            assert_eq!(cluster.wait_for_new_pair_after(|| cluster.signal_replica(primary, Signal::KILL))[0], backup);
        }
    };
    let mut requests = 0;
    std::thread::scope(|scope| {
        let kills = scope.spawn(kill_primaries);
        while !kills.is_finished() {
            check_request();
            requests += 1;
        }
    });
    check_request();
    println!("{failovers} failovers, {requests} requests");
}

#[test]
fn program_with_data_races_contradicts_no_response() {
    let cluster = Cluster::start(2);
    let program = compile_with_libc(cluster.directory(), "races", include_str!("races.c"));
    let port = start(&cluster, 7000, &["--memory=64M", "--", &program.to_string_lossy()]);
    let mut session = open_when_listening(&cluster, port);
    check_failovers(&cluster, rounds(3), || session.request(""));
}

#[test]
#[ignore = "needs Debian packages"]
fn soak_java_contradicts_no_response() {
    let cluster = Cluster::start(2);
    let root = format!("--rootfs={}", build_root("default-jdk-headless", &[]).display());
    let port = start(&cluster, 7000, &[&root, "--", "bash", "-ec", JAVA_SCRIPT]);
    let mut session = open_when_listening(&cluster, port);
    check_failovers(&cluster, rounds(20), || session.request(""));
}

#[test]
#[ignore = "needs psql and Debian packages"]
fn soak_postgresql_contradicts_no_response() {
    pollux_testing::require!("psql");
    let cluster = Cluster::start(2);
    let root = format!("--rootfs={}", build_root("postgresql", &[]).display());
    let volume = format!("--volume={}:/data,size=256M", path_in(cluster.directory(), "data.img"));
    let port = start(&cluster, 5432, &[&root, &volume, "--user=65534:65534", "--", "bash", "-ec", postgres::SCRIPT]);
    let connect = || postgres::Session::open(&[], (LocalCluster::publish_address(0), port).into(), cluster.directory());
    let mut session = connect();
    session.query("create table t (n serial primary key, v int); select 1").expect("create the table");
    let mut rows = 0;
    check_failovers(&cluster, rounds(20), || {
        rows += 1;
        session.query(INSERT)
    });
    // The rows are in the volume, and not only in memory.
    cluster.run_ok(0, &["restart", "--force", "vm"]);
    assert_eq!(connect().query("select count(*), max(n) from t"), Some(format!("{rows}|{rows}")));
}

/// Gives a backup to a workload that rewrites a file faster than the copy may send it. That backup then takes over.
fn check_join_of_a_busy_volume(file_mib: u32, bandwidth: &str) {
    let cluster = Cluster::start(2);
    let program = compile_with_libc(cluster.directory(), "scribble", include_str!("scribble.c"));
    let volume = format!("--volume={}:/data,size={}M", path_in(cluster.directory(), "data.img"), 2 * file_mib + 64);
    let bandwidth = format!("--join-bandwidth={bandwidth}");
    let args =
        ["--memory=32M", "--no-protect", &volume, &bandwidth, "--", &program.to_string_lossy(), &file_mib.to_string()];
    let port = start(&cluster, 7000, &args);
    let mut session = open_when_listening(&cluster, port);
    cluster.run_ok(0, &["protect", "vm"]);
    let [primary, _] = cluster.wait_for_primary_and_backup();
    assert_eq!(cluster.status(primary).join_error, None);
    cluster.signal_replica(primary, Signal::KILL);
    let written_mib = session.request("").unwrap_or_else(|| panic!("{}", cluster.run_ok(0, &["logs", "vm"])));
    println!("{written_mib} MiB were written");
}

#[test]
#[ignore = "too slow for CI"]
fn soak_volume_that_is_written_faster_than_it_is_copied_gets_a_backup() {
    check_join_of_a_busy_volume(40, "32M");
}

#[test]
#[ignore = "writes several GiB"]
fn soak_large_busy_volume_gets_a_backup() {
    check_join_of_a_busy_volume(1024, "100M");
}

#[test]
fn connections_and_volumes_survive_takeovers_with_two_backups() {
    let cluster = Cluster::start(3);
    let port = free_port();
    let volume = path_in(cluster.directory(), "data.img");
    let flags = "--parallel-threads 2 --backups 2 --digest-interval 20ms";
    run_service(&cluster, 0, "vm", &format!("--memory 64M -p {port}:7000 -v {volume}:/data,size=16M {flags}"));
    let mut session = Session::open(0, port);
    assert_eq!(session.request("cat /sys/devices/system/cpu/online").as_deref(), Some("0-1"));
    assert_eq!(cluster.run_expect_err(0, &["protect", "vm", "--strategy", "lockstep"]).code, ErrorCode::InvalidSpec);
    let mut counts = 1..;
    for command in ["test-failover vm", "switchover vm", "volume verify @vm", "test-failover vm"] {
        let [primary, _] = cluster.wait_for_primary_and_backup();
        let generation = cluster.status(primary).generation;
        for count in counts.by_ref().take(10) {
            session.check();
            assert_eq!(session.request("add"), Some(count.to_string()));
        }
        session.check_bulk();
        assert_eq!(cluster.status(primary).generation, generation, "a backup has left before `{command}`");
        cluster.run_ok(0, &Vec::from_iter(command.split(' ')));
    }
    session.check();

    let [primary, _] = cluster.wait_for_primary_and_backup();
    let checkpoint_count = || cluster.status(primary).checkpoints.count;
    eventually("an idle workload needs no checkpoints", || {
        let before = checkpoint_count();
        std::thread::sleep(Duration::from_millis(500));
        (checkpoint_count() == before).then_some(())
    });
}

#[test]
fn what_needs_replay_is_refused_by_name() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let seed = format!("--rng-seed={}", "ab".repeat(32));
    for (flag, key) in [
        ("--strategy=lockstep", "protection.strategy"),
        ("--strategy=checkpoint", "protection.strategy"),
        ("--history-dir=history", "history"),
        ("--clock=virtual", "clock"),
        (&seed, "rng-seed"),
        ("--orbit", "machine.native.orbit"),
    ] {
        let (_, error) =
            run_expect_err(dir.path(), &["run", "--dry-run", "--parallel-threads=2", flag, "--", "/bin/true"]);
        assert!(error.message.contains(key) && error.message.contains("several CPUs"), "{flag}: {error:?}");
    }
    let log = path_in(dir.path(), "recording");
    let (_, error) = run_expect_err(dir.path(), &["run", "--record", &log, "--parallel-threads=2", "--", "/bin/true"]);
    assert_eq!(error.code, ErrorCode::Unsupported, "{error:?}");
}
