//! An operator undoes a mistake with a snapshot and the histories of several hosts.

use crate::common::cluster::{Cluster, ServiceClient};
use crate::common::{CounterClient, PublishedPort, Signal, eventually, free_port, path_in, spawn_release, strings};
use pollux_api::spec::MachineKind;
use pollux_api::{ReplicaRequest, StorageRequest};
use pollux_replica::history::recording::RecordingReader;
use pollux_replica::history::recordings;
use pollux_testbed::LocalCluster;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Sends requests until the replica on `host` has recorded some.
fn wait_for_recording(history: &Path, host: usize, client: &mut ServiceClient) {
    let directory = history.join(LocalCluster::host_name(host).0);
    let now = UNIX_EPOCH.elapsed().unwrap().as_nanos();
    eventually("the replica records", || {
        client.check();
        let mut log = RecordingReader::open(&directory.join(recordings(&directory, "vm").pop()?), |_| Ok(())).ok()?;
        let mut records = std::iter::from_fn(|| log.next_record().ok()?);
        records.find(|it| matches!(it.body, pollux_types::RecordBody::WallClock { ns } if u128::from(ns) > now))
    });
}

fn restore_after_two_failovers(kind: MachineKind) {
    let cluster = Cluster::start(3);
    let (dir, address) = cluster.prepare_workload(kind, "workload");
    let [history, snapshot, restored] = ["history", "snapshot", "restored"].map(|name| path_in(&dir, name));
    // The embedded guest has a fixed address. The other one is outside the network of a foreground workload's default.
    let ip = if kind == MachineKind::Riscv { "10.0.2.15/23" } else { "10.0.3.77/23" };
    let net = format!("--net=cluster,ip={ip}");
    cluster.run_ok(0, &["run", "-d", &path_in(&dir, "vm.toml"), "--history-dir", &history, &net]);
    let mut client = ServiceClient::connect(kind, address);
    let first_hosts = cluster.wait_for_primary_and_backup();
    wait_for_recording(history.as_ref(), first_hosts[1], &mut client);
    cluster.run_ok(0, &["snapshot", "create", "vm", &snapshot]);
    // Afterwards, no replica remains that has run at the time of the snapshot.
    for _ in 0..2 {
        let [primary, _] = cluster.wait_for_primary_and_backup();
        let hosts = cluster.wait_for_new_pair_after(|| cluster.signal_replica(primary, Signal::KILL));
        for host in hosts.into_iter().rev() {
            wait_for_recording(history.as_ref(), host, &mut client);
        }
    }
    let (count, written) = match &client {
        ServiceClient::Riscv(client) => (client.expected_count, client.written.clone()),
        ServiceClient::Native(client, _) => (client.expected_count, Vec::new()),
    };
    if let ServiceClient::Native(counter, _) = &mut client {
        // The copy could not serve another connection while it has this one.
        counter.close();
    }
    let resolution = Duration::from_nanos(pollux_types::WALL_CLOCK_PERIOD_NS);
    std::thread::sleep(2 * resolution);
    let instant = SystemTime::now();
    // The mistake follows the instant at once.
    if kind == MachineKind::Native {
        client = ServiceClient::connect(kind, address);
    }
    wait_for_recording(history.as_ref(), cluster.wait_for_primary_and_backup()[0], &mut client);

    let at = format!("@{}", instant.duration_since(UNIX_EPOCH).unwrap().as_secs_f64());
    let restore = ["snapshot", "restore", &restored, "--snapshot", &snapshot, "--at", &at, "--history"];
    let one_host = format!("{history}/{}", LocalCluster::host_name(first_hosts[1]).0);
    let error = cluster.run_expect_err(0, &[&restore[..], &[&one_host]].concat());
    assert!(error.message.contains("before the requested instant"), "{error}");
    let result = cluster.run_json(0, &[&restore[..7], &["--workload", "vm"]].concat());
    let reached = SystemTime::from(result["time"].as_str().unwrap().parse::<jiff::Timestamp>().unwrap());
    assert!((instant - 2 * resolution..instant + Duration::from_micros(1)).contains(&reached), "{result} for {at}");

    let port = PublishedPort::new(if kind == MachineKind::Riscv { "7000/udp" } else { "7000" });
    let args = ["run", &format!("{restored}/spec.toml"), &port.flag, "--ip", ip, "--console", "none"];
    let _copy = spawn_release(&dir, "copy", &strings(&args));
    if kind == MachineKind::Native {
        return assert_eq!(CounterClient::connect(port.address).expected_count, count + 1);
    }
    let mut client = crate::common::Client::new(port.address, 2);
    client.wait_ready();
    client.expected_count = count;
    client.written = written;
    client.verify().expect("memory and disk are as they were at the instant");
}

#[test]
fn vm_is_restored_after_two_failovers() {
    restore_after_two_failovers(MachineKind::Riscv);
}

#[test]
#[cfg(target_arch = "x86_64")]
fn native_workload_is_restored_after_two_failovers() {
    restore_after_two_failovers(MachineKind::Native);
}

/// A database, and the statements that create a table, add a row, drop the table and count its rows.
struct Database {
    flags: Vec<String>,
    port: &'static str,
    connect: fn(SocketAddr, &Path) -> Connection,
    statements: [&'static str; 4],
}

type Connection = Box<dyn FnMut(&str) -> String>;

fn undo_dropped_table(Database { flags, port, connect, statements: [create, insert, drop, count] }: Database) {
    let cluster = Cluster::start(3);
    let dir = cluster.directory();
    let [history, restored] = ["history", "restored"].map(|name| path_in(dir, name));
    let host_port = free_port();
    let own_flags = format!("-p {host_port}:{port} --history-dir {history} --snapshot-interval 1h");
    let args: Vec<&str> = own_flags.split(' ').chain(flags.iter().map(String::as_str)).collect();
    cluster.run_detached(0, &args).expect("start the database");
    let mut query = connect(cluster.published(0, host_port), dir);
    query(create);
    for failovers in 0..=2 {
        let [primary, _] = cluster.wait_for_primary_and_backup();
        eventually("each primary has taken a snapshot", || {
            query(insert);
            (scheduled_snapshots(&history).len() > failovers).then_some(())
        });
        if failovers < 2 {
            cluster.wait_for_new_pair_after(|| cluster.signal_replica(primary, Signal::KILL));
        }
    }
    query(insert);
    let rows = query(count);
    std::thread::sleep(Duration::from_millis(1100));
    let at = format!("{:.3}", jiff::Timestamp::now() - Duration::from_secs(1));
    query(drop);
    cluster.run_ok(0, &["stop", "--force", "vm"]);

    cluster.run_ok(0, &["snapshot", "restore", &restored, "--workload", "vm", "--at", &at]);
    let copy_port = PublishedPort::new(port);
    let args = ["run", &format!("{restored}/spec.toml"), &copy_port.flag, "--console=none"];
    let _copy = spawn_release(restored.as_ref(), "copy", &strings(&args));
    assert_eq!(connect(copy_port.address, dir)(count), rows);
    assert!(rows.trim_start_matches(':').parse::<u64>().is_ok_and(|rows| rows >= 4), "{rows}");
}

#[test]
#[cfg(target_arch = "x86_64")]
#[ignore = "needs psql and Debian packages"]
fn soak_dropped_table_of_native_postgresql_is_restored_after_two_failovers() {
    use crate::common::postgres::{SCRIPT, Session};
    pollux_testing::require!("psql");
    let root = crate::common::build_root("postgresql", &[]).display().to_string();
    undo_dropped_table(Database {
        flags: strings(&[
            "--name=vm",
            "--rootfs",
            &root,
            "-u",
            "65534:65534",
            "-v",
            "/data",
            "--",
            "bash",
            "-ec",
            SCRIPT,
        ]),
        port: "5432",
        connect: |address, dir| {
            let mut session = Session::open(&[], address, dir);
            Box::new(move |sql| session.query(sql).expect("the statement succeeds"))
        },
        statements: [
            "create table t (n int); select 1",
            "insert into t values (1) returning n",
            "drop table t; select 1",
            "select count(*) from t",
        ],
    });
}

#[test]
#[ignore = "needs Debian packages"]
fn soak_dropped_list_of_redis_in_a_vm_is_restored_after_two_failovers() {
    use crate::common::guest::{BOOT_TIMEOUT, image, kernel_args};
    undo_dropped_table(Database {
        flags: [kernel_args(image(), &image().disk), strings(&["--memory=256M"])].concat(),
        port: "6379",
        connect: |address, _| {
            let mut stream = crate::debian::connect(address, BOOT_TIMEOUT);
            Box::new(move |command| crate::debian::redis(&mut stream, command).expect("the command succeeds"))
        },
        statements: ["PING", "RPUSH t 1", "DEL t", "LLEN t"],
    });
}

/// Returns the complete snapshots of all hosts.
fn scheduled_snapshots(history: &str) -> Vec<PathBuf> {
    let entries = |path: PathBuf| path.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    entries(history.into()).flat_map(entries).filter(|path| path.join("index.json").exists()).collect()
}

#[test]
#[ignore = "too slow for CI"]
fn soak_snapshots_are_pruned_and_a_gap_is_reported() {
    let cluster = Cluster::start(2);
    let (dir, address) = cluster.prepare_workload(MachineKind::Riscv, "workload");
    let [spec, history, first, second] = ["vm.toml", "history", "first", "second"].map(|name| path_in(&dir, name));
    // This backup executes nothing, so it records nothing.
    cluster.run_ok(
        0,
        &["run", "-d", &spec, "--history-dir", &history, "--strategy=checkpoint", "--checkpoint-interval=10ms"],
    );
    let mut client = ServiceClient::connect(MachineKind::Riscv, address);
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    wait_for_recording(history.as_ref(), primary, &mut client);
    eventually("the backup has skipped a part of the log", || {
        client.check();
        let status = cluster.status(backup);
        (status.machine.icount > 0 && !status.history.is_recording).then_some(())
    });
    cluster.run_ok(0, &["snapshot", "create", "vm", &first]);
    wait_for_recording(history.as_ref(), primary, &mut client);
    let warns = || cluster.run_ok(0, &["status", "vm"]).contains("has a gap");
    assert!(!warns() && cluster.run_json(0, &["snapshot", "ls", &history, &first])["until_ms"].is_u64());
    let icount = cluster.status(primary).machine.icount;
    eventually("the backup has a later checkpoint", || {
        client.check();
        (cluster.status(backup).machine.icount > icount).then_some(())
    });
    cluster.wait_for_new_pair_after(|| cluster.signal_replica(primary, Signal::KILL));
    wait_for_recording(history.as_ref(), backup, &mut client);
    let survivor = path_in(history.as_ref(), &LocalCluster::host_name(backup).0);
    assert!(
        warns() && cluster.run_ok(0, &["snapshot", "ls", &survivor, &first]).contains("the snapshot only, then a gap")
    );
    cluster.run_ok(0, &["snapshot", "create", "vm", &second]);
    eventually("the snapshot ends the warning", || (!warns()).then_some(()));
    std::fs::write(dir.join("first/index.json"), "{").unwrap();
    assert!(
        crate::common::pollux(&dir, &["snapshot", "ls", &first]).1.contains("first/index.json: the index is damaged")
    );

    cluster.run_ok(0, &["apply", "--name", "vm", "--snapshot-interval", "1s", "--keep-snapshots", "1"]);
    // The new backup records until its first checkpoint, so it may have a snapshot too.
    let [primary, _] = cluster.wait_for_primary_and_backup();
    let part = path_in(history.as_ref(), &LocalCluster::host_name(primary).0);
    let own_snapshots = || {
        let mut snapshots = scheduled_snapshots(&history);
        snapshots.retain(|path| path.starts_with(&part));
        snapshots
    };
    let oldest = eventually("a snapshot is taken", || own_snapshots().pop());
    eventually("it is replaced", || (!oldest.exists() && own_snapshots().len() == 1).then_some(()));
}

fn move_backup_during_snapshot(cluster: &Cluster, primary: usize, to: usize) {
    // This receiver never responds.
    let receiver = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = receiver.local_addr().unwrap().to_string();
    let request = ReplicaRequest::Snapshot { address, secret: Default::default(), bandwidth: None };
    eventually("the snapshot starts", || cluster.replica(primary, "vm").call(request.clone()).ok());
    let started = std::time::Instant::now();
    cluster.run_ok(primary, &["migrate", "vm", "--backup", "--to", &LocalCluster::host_name(to).0]);
    assert!(started.elapsed() < Duration::from_secs(8), "the new backup has not preempted the snapshot");
}

/// Restores from the history of `host` alone, whose backup has started after the time `at`.
fn restore_copied_snapshot(cluster: &Cluster, history: &str, host: usize, at: &str) {
    let part = path_in(history.as_ref(), &LocalCluster::host_name(host).0);
    eventually("the backup has its own snapshot and an earlier one", || {
        let count = scheduled_snapshots(history).iter().filter(|path| path.starts_with(&part)).count();
        (count == 2).then_some(())
    });
    let restored = path_in(cluster.directory(), "from-copy");
    let error = cluster.run_expect_err(host, &["snapshot", "restore", &restored, "--history", &part, "--at", at]);
    let hint = error.hint.expect("the error has a hint");
    let own_time = hint.split('`').find_map(|text| text.strip_prefix("--at ")).expect("the hint has an instant");
    cluster.run_ok(host, &["snapshot", "restore", &restored, "--history", &part, "--at", own_time]);
}

#[test]
fn history_comes_from_all_reachable_hosts_and_the_others_are_named() {
    let cluster = Cluster::start(3);
    let (dir, address) = cluster.prepare_workload(MachineKind::Riscv, "workload");
    let [spec, history, restored] = ["vm.toml", "history", "restored"].map(|name| path_in(&dir, name));
    cluster.run_ok(0, &["run", "-d", &spec, "--history-dir", &history, "--snapshot-interval=1h"]);
    let mut client = ServiceClient::connect(MachineKind::Riscv, address);
    let both = || Some(scheduled_snapshots(&history)).filter(|found| found.len() == 2);
    let snapshot = eventually("each replica has a snapshot", both).into_iter().min().unwrap();
    // The primary serves one copy at a time, so these wait for each other.
    let copies = ["a", "b", "c"].map(|name| path_in(&dir, name));
    std::thread::scope(|scope| {
        for copy in copies.iter() {
            _ = scope.spawn(|| cluster.run_ok(0, &["snapshot", "create", "vm", copy]));
        }
    });
    let at = format!("{:.3}", jiff::Timestamp::now());
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    wait_for_recording(history.as_ref(), backup, &mut client);
    let third = 3 - primary - backup;
    move_backup_during_snapshot(&cluster, primary, third);
    restore_copied_snapshot(&cluster, &history, third, &at);
    cluster.run_ok(0, &["stop", "--force", "vm"]);

    let name = snapshot.file_name().unwrap().to_str().unwrap();
    assert!(cluster.run_ok(2, &["snapshot", "ls", "--workload=vm"]).contains(&format!("host1:{name}")));
    std::os::unix::fs::symlink(&spec, snapshot.join("link")).unwrap();
    std::fs::write(snapshot.with_file_name("other"), "").unwrap();
    for path in [spec, "other".into(), "../../vm.toml".into(), format!("{name}/../other"), format!("{name}/link")] {
        let request = StorageRequest::ReadHistory { host: LocalCluster::host_name(0), path };
        assert!(cluster.client(2).daemon().storage("vm", &request).is_err(), "{request:?}");
    }

    cluster.signal(0, Signal::KILL);
    let listed = cluster.command(2).args(["snapshot", "ls", "--workload=vm"]).output().unwrap();
    assert!(listed.status.success() && String::from_utf8_lossy(&listed.stderr).contains("host1"), "{listed:?}");
    let restore = ["snapshot", "restore", &restored, "--workload=vm", "--at", &at, "--snapshot"];
    let too_early = [&restore[..5], &["@1"]].concat();
    assert!(cluster.run_expect_err(2, &too_early).message.contains("host1"));
    // The backup's host has all that a restore needs.
    cluster.run_ok(2, &restore[..6]);
    std::fs::remove_dir_all(&restored).unwrap();
    std::fs::remove_file(dir.join("a/disk0.img")).unwrap();
    assert!(cluster.run_expect_err(2, &[&restore[..], &[&copies[0]]].concat()).message.contains("a/disk0.img"));
    cluster.run_ok(2, &[&restore[..], &[snapshot.to_str().unwrap()]].concat());
}

#[test]
fn status_has_the_cause_of_a_failed_history() {
    let cluster = Cluster::start(2);
    let (dir, _) = cluster.prepare_workload(MachineKind::Riscv, "workload");
    let [spec, history] = ["vm.toml", "history"].map(|name| path_in(&dir, name));
    cluster.run_ok(0, &["run", "-d", &spec, "--history-dir", &history, "--snapshot-interval=1s"]);
    eventually("a snapshot is taken", || scheduled_snapshots(&history).pop());
    std::fs::rename(&history, dir.join("moved")).unwrap();
    // The recording's writer or the next snapshot notices it first.
    let cause = eventually("the history fails", || {
        let history = cluster.status(0).history;
        history.error.or(history.snapshot_error)
    });
    assert!(cause.contains("No such file"), "{cause}");
    eventually("the workload is degraded", || {
        let diagnosis = cluster.info(0).diagnosis;
        (diagnosis.state == pollux_api::State::Degraded && diagnosis.cause.contains("history")).then_some(())
    });
}

#[test]
fn workload_runs_while_its_history_cannot_be_written() {
    let cluster = Cluster::start(2);
    let (dir, address) = cluster.prepare_workload(MachineKind::Riscv, "workload");
    let [spec, history] = ["vm.toml", "history"].map(|name| path_in(&dir, name));
    std::fs::write(&history, "not a directory").unwrap();
    cluster.run_ok(0, &["run", "-d", &spec, "--history-dir", &history]);
    let mut client = ServiceClient::connect(MachineKind::Riscv, address);
    client.check();
    eventually("the status has the cause", || {
        cluster.info(0).diagnosis.cause.contains("cannot be written: Not a directory").then_some(())
    });
    std::fs::remove_file(&history).unwrap();
    eventually("the history is written", || {
        client.check();
        (cluster.info(0).diagnosis.state == pollux_api::State::Protected).then_some(())
    });
}
