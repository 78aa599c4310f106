//! No procedure destroys the newest copy of a workload's data.

use super::gateway::{Session, run_service};
use crate::common::cluster::{Cluster, signal_process};
use crate::common::free_port;
use crate::common::{ErrorCode, Signal, eventually, path_in};
use pollux_api::{CopyInfo, State, WorkloadInfo};
use pollux_testbed::LocalCluster;
use std::path::Path;
use std::process::Command;

/// `service.c` as the workload `vm`, with a counter on its volume.
pub struct Counter<'a> {
    cluster: &'a Cluster,
    pub port: u16,
    pub count: u64,
}

impl<'a> Counter<'a> {
    pub fn start(cluster: &'a Cluster, flags: &str) -> Self {
        let port = free_port();
        let volume = path_in(cluster.directory(), "data.img");
        run_service(cluster, 0, "vm", &format!("-p {port}:7000 -v {volume}:/data,size=16M {flags}"));
        Self { cluster, port, count: 0 }
    }

    /// Waits until the service responds through `host`.
    pub fn session(&self, host: usize) -> Session {
        eventually("the service responds", || {
            let mut session = Session::open(host, self.port);
            session.request("hello").map(|_| session)
        })
    }

    /// Checks through `host` that the volume has every acknowledged write, and adds some.
    #[track_caller]
    pub fn check(&mut self, host: usize) {
        let mut session = self.session(host);
        for _ in 0..3 {
            self.count += 1;
            assert_eq!(session.request("add"), Some(self.count.to_string()));
        }
    }

    /// Waits until `host` reports this state, with `cause` in its cause.
    #[track_caller]
    pub fn wait_for(&self, host: usize, state: State, cause: &str) -> WorkloadInfo {
        eventually(&format!("the workload is {state}: {cause}"), || {
            let info = self.cluster.client(host).workload("vm").and_then(|workload| workload.info()).ok()?;
            (info.diagnosis.state == state && info.diagnosis.cause.contains(cause)).then_some(info)
        })
    }
}

/// Cuts the power of `hosts` at the same instant.
pub fn power_off(cluster: &Cluster, hosts: &[usize]) {
    cluster.signal_all(hosts, Signal::STOP);
    // If a daemon died first, the kernel would continue its stopped replica with SIGHUP; see _exit(2).
    let arguments = |pid: &i32| std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let processes = hosts.iter().flat_map(|host| cluster.processes(*host));
    for pid in Vec::from_iter(processes.filter(|pid| arguments(pid).contains("\0replica\0"))) {
        signal_process(pid as u32, Signal::KILL);
    }
    cluster.signal_all(hosts, Signal::KILL);
}

pub fn name(host: usize) -> String {
    LocalCluster::host_name(host).0
}

pub fn copies(cluster: &Cluster, host: usize) -> Vec<CopyInfo> {
    let lines = cluster.run_ok(host, &["--json", "cluster", "recover", "vm"]);
    lines.lines().map(|line| serde_json::from_str(line).expect("parse the copy")).collect()
}

/// Replaces the file or directory `to` with a copy of `from`. Both are in the cluster's directory.
pub fn copy_directory(cluster: &Cluster, from: &str, to: &str) {
    let script = r#"rm -rf "$1" && cp -a "$0" "$1""#;
    let status = Command::new("sh").args(["-c", script, from, to]).current_dir(cluster.directory()).status();
    assert!(status.expect("run sh").success());
}

/// Saves the store while all hosts are paused, so that the copy is of one instant.
fn save_store(cluster: &Cluster) {
    cluster.signal_all(&[0, 1, 2], Signal::STOP);
    copy_directory(cluster, "store", "saved");
    cluster.signal_all(&[0, 1, 2], Signal::CONT);
}

#[test]
fn restored_store_costs_no_write() {
    let cluster = Cluster::start(3);
    let mut counter = Counter::start(&cluster, "");
    let [old, _] = cluster.wait_for_primary_and_backup();
    save_store(&cluster);
    cluster.run_ok(old, &["cluster", "drain", &name(old)]);
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    counter.check(primary);
    cluster.run_ok(old, &["stop", "vm"]);
    power_off(&cluster, &[0, 1, 2]);
    copy_directory(&cluster, "saved", "store");

    // The restored store names the old host, which has an old disk.
    cluster.restart(old);
    cluster.run_ok(old, &["start", "--no-wait", "vm"]);
    counter.wait_for(old, State::Down, "");
    cluster.restart(backup);
    counter.wait_for(old, State::Down, "the store was restored");
    cluster.restart(primary);
    counter.check(old);
    assert_eq!(cluster.wait_for_primary_and_backup()[0], primary);
    assert!(cluster.run_ok(old, &["events", "--until=0s"]).contains("nothing is lost"));
    cluster.signal(primary, Signal::KILL);
    counter.check(old);
}

#[test]
#[ignore = "too slow for CI"]
fn soak_workload_that_a_restored_store_lacks_is_registered_again() {
    for has_predecessor in [false, true] {
        let cluster = Cluster::start(3);
        if has_predecessor {
            Counter::start(&cluster, "");
        }
        save_store(&cluster);
        if has_predecessor {
            cluster.run_ok(0, &["rm", "--force", "vm"]);
        }
        let mut counter = Counter::start(&cluster, "");
        counter.check(0);
        power_off(&cluster, &[0, 1, 2]);
        copy_directory(&cluster, "saved", "store");
        for host in 0..3 {
            cluster.restart(host);
        }
        counter.check(0);
        cluster.wait_for_primary_and_backup();
    }
}

#[test]
fn restored_host_does_not_overwrite_the_newer_copy() {
    let cluster = Cluster::start(2);
    let mut counter = Counter::start(&cluster, "");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let files = ["workloads", "volumes", "store.json"].map(|file| (format!("{}/{file}", name(primary)), file));
    // The replica is idle, and would be replaced if it were stopped too.
    let daemon = cluster.daemon_pid(primary);
    signal_process(daemon, Signal::STOP);
    for (own, saved) in &files {
        copy_directory(&cluster, own, saved);
    }
    signal_process(daemon, Signal::CONT);
    counter.check(0);
    // Two reports must follow the copy.
    cluster.run_ok(0, &["pause", "vm"]);
    counter.wait_for(0, State::Degraded, "paused");
    cluster.run_ok(0, &["stop", "vm"]);
    cluster.signal(primary, Signal::KILL);
    for (own, saved) in files.iter() {
        copy_directory(&cluster, saved, own);
    }
    // While the workload is stopped, the host would repair its copy by itself.
    cluster.run_ok(backup, &["start", "--no-wait", "vm"]);
    cluster.restart(primary);
    // The stop has recorded the last commit, which proves that the backup's copy is complete.
    counter.wait_for(backup, State::Protected, &format!("runs on {}", name(backup)));
    counter.check(0);
}

#[test]
fn running_pair_is_protected_again_in_a_restored_store() {
    let cluster = Cluster::start(3);
    let mut counter = Counter::start(&cluster, "");
    save_store(&cluster);
    cluster.run_ok(0, &["switchover", "vm"]);
    counter.check(0);
    let mut session = counter.session(0);
    let daemons = [0, 1, 2].map(|host| cluster.daemon_pid(host));
    for daemon in daemons {
        signal_process(daemon, Signal::STOP);
    }
    std::fs::rename(cluster.directory().join("store"), cluster.directory().join("lost")).unwrap();
    std::fs::rename(cluster.directory().join("saved"), cluster.directory().join("store")).unwrap();
    for daemon in daemons {
        signal_process(daemon, Signal::CONT);
    }
    counter.wait_for(0, State::Degraded, "does not list its primary");
    let [primary, _] = cluster.wait_for_primary_and_backup();
    cluster.signal_replica(primary, Signal::KILL);
    session.check();
    counter.check(0);
}

#[test]
fn recover_continues_from_the_backup_and_sets_the_other_copy_aside() {
    let cluster = Cluster::start(3);
    let mut counter = Counter::start(&cluster, "");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    counter.check(primary);
    // A backup acknowledges the log before it executes it, so its disk may lack the last writes.
    let icount = cluster.status(primary).machine.icount;
    eventually("the backup has caught up", || (cluster.status(backup).machine.icount > icount).then_some(()));
    assert_eq!(
        cluster.run_expect_err(0, &["cluster", "recover", "vm", "--from", &name(backup), "-y"]).code,
        ErrorCode::WrongState
    );
    // The primary goes on alone, with writes that the operator will give up.
    let third = 3 - primary - backup;
    cluster.run_ok(0, &["cluster", "drain", &name(third)]);
    power_off(&cluster, &[backup]);
    let count = counter.count;
    counter.check(primary);
    counter.count = count;
    power_off(&cluster, &[primary]);
    cluster.restart(backup);
    cluster.run_ok(backup, &["cluster", "drain", "--undo", &name(third)]);
    let hint = counter.wait_for(backup, State::Down, "which is down").diagnosis.hint.expect("a hint");
    assert!(hint.contains("pollux cluster recover vm") && !hint.contains("pollux rm"), "{hint}");
    let listed = copies(&cluster, backup);
    assert_eq!(Vec::from_iter(listed.iter().map(|copy| copy.host.0.clone())), [name(primary), name(backup)]);
    assert!(listed[0].unusable.is_some() && !listed[1].losses.is_empty(), "{listed:?}");

    let recover = ["cluster", "recover", "vm", "--from", &name(backup)];
    assert!(cluster.run_expect_err(backup, &recover).message.contains(&listed[1].losses[0]));
    cluster.run_ok(backup, &[&recover[..], &["--yes"]].concat());
    counter.check(backup);
    cluster.restart(primary);
    cluster.run_ok(backup, &["migrate", "vm", "--to", &name(primary)]);
    counter.check(backup);
    let kept =
        eventually("the old copy is listed", || copies(&cluster, backup).into_iter().find_map(|copy| copy.set_aside));
    assert!(Path::new(&kept).starts_with(cluster.host_dir(primary)), "{kept}");
}

#[test]
fn idle_copy_is_deleted_after_many_failovers_and_its_host_gets_a_new_one() {
    let cluster = Cluster::start(3);
    let mut counter = Counter::start(&cluster, "");
    let [_, idle] = cluster.wait_for_primary_and_backup();
    counter.check(idle);
    cluster.run_ok(idle, &["cluster", "drain", &name(idle)]);
    let image = cluster.volume_file(idle, "vm").expect("the host has a copy");
    for _ in 0..8 {
        assert!(image.exists(), "a recent copy is kept");
        let [primary, _] = cluster.wait_for_primary_and_backup();
        cluster.wait_for_new_pair_after(|| cluster.signal_replica(primary, Signal::KILL));
    }
    eventually("the old copy is deleted", || (!image.exists()).then_some(()));
    cluster.run_ok(idle, &["cluster", "drain", "--undo", &name(idle)]);
    cluster.run_ok(idle, &["migrate", "vm", "--to", &name(idle)]);
    counter.check(idle);
    assert!(copies(&cluster, idle).iter().all(|copy| copy.set_aside.is_none()));
}

#[test]
fn lost_disk_is_not_replaced_by_an_empty_one() {
    let cluster = Cluster::start(2);
    let mut counter = Counter::start(&cluster, "");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    counter.check(0);
    std::fs::remove_file(cluster.volume_file(primary, "vm").expect("the host has a copy")).expect("delete the image");
    // A change of the record makes the daemon read the directory at once.
    cluster.run_ok(0, &["apply", "--name", "vm", "--restart", "always"]);
    counter.wait_for(0, State::Degraded, "was deleted");
    cluster.run_ok(0, &["stop", "vm"]);
    std::fs::remove_dir_all(cluster.host_dir(primary).join("workloads/vm")).expect("delete the workload's directory");
    cluster.run_ok(0, &["start", "--no-wait", "vm"]);
    counter.wait_for(0, State::Down, "are gone");

    cluster.run_ok(0, &["cluster", "recover", "vm", "--from", &name(backup), "--yes"]);
    counter.check(0);
}

#[test]
fn replica_whose_directory_is_deleted_leaves_the_workload_to_the_other() {
    let cluster = Cluster::start(3);
    let mut counter = Counter::start(&cluster, "");
    let mut session = counter.session(0);
    for deleted in 0..2 {
        let hosts = cluster.wait_for_primary_and_backup();
        let pid = cluster.status(hosts[deleted]).pid;
        let directory = cluster.host_dir(hosts[deleted]).join("workloads/vm");
        counter.check(0);
        // The daemon may create a file in the meantime.
        eventually("the directory is deleted", || std::fs::remove_dir_all(&directory).ok());
        eventually("the replica has exited", || {
            (!cluster.processes(hosts[deleted]).contains(&(pid as i32))).then_some(())
        });
        eventually("the other one runs it", || {
            (cluster.wait_for_primary_and_backup()[0] == hosts[1 - deleted]).then_some(())
        });
        session.check();
    }
    counter.check(0);
}

#[test]
fn rm_keeps_the_data_unless_its_deletion_is_confirmed() {
    let cluster = Cluster::start(2);
    let mut counter = Counter::start(&cluster, "");
    counter.check(0);
    let volume = cluster.run_ok(0, &["volume", "ls", "-q"]);
    assert!(cluster.run_ok(1, &["rm", "--force", "vm"]).contains(&format!("its volumes stay: {volume}")));
    run_service(&cluster, 0, "vm", &format!("-p {}:7000 -v {}:/data", counter.port, volume.trim()));
    counter.check(0);
    cluster.run_expect_err(0, &["rm", "--force", "--volumes", "vm"]);
    counter.check(0);
    cluster.run_ok(0, &["rm", "--force", "--volumes", "--yes", "vm"]);
    assert_eq!(cluster.run_ok(0, &["volume", "ls", "-q"]), "");
}
