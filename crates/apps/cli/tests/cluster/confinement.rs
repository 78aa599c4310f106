//! An attacker who runs code in a replica or in the gateway. `pollux_replica::confinement::intruder` plays that part.

use super::gateway::run_service;
use crate::common::cluster::{Cluster, copy_programs, host_network, signal_process};
use crate::common::{POLLUX, Signal, TINY_VM, eventually};
use pollux_daemon::HostDir;
use pollux_sandbox::KernelSupport;
use pollux_testbed::{Layout, StoreKind};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// A cluster with the workloads `db`, `vm` and `other`, whose replicas and gateways obey the files in `control`.
struct Target {
    cluster: Cluster,
    control: TempDir,
}

/// A process of host 0.
struct Process {
    pid: u32,
    log: PathBuf,
}

impl Target {
    fn start(name: &str, is_confined: bool) -> Self {
        let control = tempfile::tempdir().expect("create a temporary directory");
        if !is_confined {
            std::fs::write(control.path().join("unconfined"), "").expect("write the file");
        }
        let mut layout =
            Layout { store: StoreKind::Witness, ..Layout::namespaces(POLLUX.as_ref(), host_network(name)) };
        layout.hosts.truncate(2);
        for host in &mut layout.hosts {
            host.wrapper = vec!["env".into(), format!("POLLUX_INTRUDER_FAULT={}", control.path().display())];
        }
        let cluster = Cluster::start_with(layout);
        run_service(&cluster, 0, "db", "-p 80:7000");
        run_service(&cluster, 0, "other", "-v secrets:/data");
        cluster.run_detached(0, &[&["--name", "vm"][..], &TINY_VM].concat()).expect("start the VM");
        for name in ["db", "other", "vm"] {
            cluster.wait_protected(name).expect("the workload becomes protected");
        }
        Self { cluster, control }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.host_dir(0).join(name)
    }

    fn volume(&self, workload: &str) -> PathBuf {
        self.cluster.volume_file(0, workload).expect("the host has a copy")
    }

    fn replica(&self, name: &str) -> Process {
        let pid = self.cluster.replica(0, name).status().expect("query the replica").pid;
        Process { pid, log: self.path(&format!("workloads/{name}/log")) }
    }

    fn gateway(&self) -> Process {
        let is_gateway = |pid: &i32| read(format!("/proc/{pid}/comm").as_ref()) == "pollux-gateway\n";
        let pid = self.cluster.processes(0).into_iter().find(is_gateway).expect("the gateway runs");
        Process { pid: pid as u32, log: self.path("network/log") }
    }

    fn succeeds(&self, process: &Process, attempt: &str) -> bool {
        let file = self.control.path().join(format!("{}.attempt", process.pid));
        pollux_fs::replace(&file, 0o600, attempt.as_bytes()).expect("write the attempt");
        let prefix = format!("{}: {attempt}: ", process.pid);
        eventually(attempt, || Some(read(&process.log).split_once(&prefix)?.1.starts_with("succeeded")))
    }

    /// Returns each attempt, and whether this kernel can prevent it.
    fn attempts(&self, process: &Process) -> Vec<(String, bool)> {
        let support = KernelSupport::detect();
        let has_landlock = support.landlock_version > 0;
        let daemon = self.cluster.daemon_pid(0);
        let on_file = |verb: &str, name: &str| {
            assert!(verb == "write" || self.path(name).exists(), "{name} is missing");
            format!("{verb} {}", self.path(name).display())
        };
        let link = process.log.with_file_name("link");
        let other_volume = self.volume("other");
        vec![
            (on_file("read", "trust/key.pem"), has_landlock),
            (on_file("read", "record.key"), has_landlock),
            (format!("read {}", other_volume.display()), has_landlock),
            (format!("write {}", other_volume.with_file_name("planted").display()), has_landlock),
            (on_file("write", "workloads/other/planted"), has_landlock),
            (format!("read /proc/{daemon}/environ"), true),
            (on_file("chmod", "record.key"), true),
            (format!("symlink {}", link.display()), true),
            (on_file("connect", "daemon.sock"), true),
            ("run true".into(), has_landlock),
            (format!("trace {daemon}"), true),
            (format!("signal {daemon}"), support.limits_signals()),
            ("route 198.51.100.7".into(), true),
        ]
    }
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn children_of(pid: u32) -> Vec<u32> {
    let pids = std::fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.filter(|child| read(format!("/proc/{child}/status").as_ref()).contains(&format!("PPid:\t{pid}\n"))).collect()
}

#[test]
#[ignore = "needs root and iproute2"]
fn compromised_replica_and_gateway_gain_nothing() {
    pollux_testing::require!(root, "ip");
    let target = Target::start("confined", true);
    let other_daemon =
        HostDir(target.cluster.host_dir(1)).read_config().unwrap().expect("the host is a member").address;
    for process in [target.replica("db"), target.replica("vm"), target.gateway()] {
        assert!(!read(&process.log).contains("the sandbox has refused"), "{}", read(&process.log));
        for (attempt, is_prevented) in target.attempts(&process) {
            assert!(!(is_prevented && target.succeeds(&process, &attempt)), "{}: {attempt}", process.log.display());
        }
        assert!(target.succeeds(&process, &format!("read {}", process.log.display())));
        assert!(read(&process.log).contains("the sandbox has refused the syscall ptrace"));
        assert!(!target.succeeds(&process, &format!("dial {other_daemon}")));
        assert!(!target.succeeds(&process, "claims other"));
        for thread in std::fs::read_dir(format!("/proc/{}/task", process.pid)).unwrap() {
            // A thread may have exited.
            let status = read(&thread.unwrap().path().join("status"));
            // Only the gateway has a capability: CAP_NET_BIND_SERVICE.
            let capabilities = if process.pid == target.gateway().pid { 1 << 10 } else { 0 };
            let expected = [format!("CapPrm:\t{capabilities:016x}"), "Seccomp:\t2".into(), "NoNewPrivs:\t1".into()];
            assert!(status.is_empty() || expected.iter().all(|line| status.contains(line)), "{status}");
        }
    }
    // The attempts that this kernel cannot prevent were left out, so `doctor` must report that.
    let is_complete = target.attempts(&target.gateway()).iter().all(|(_, is_prevented)| *is_prevented);
    let doctor = target.cluster.command(0).arg("doctor").output().expect("run doctor");
    let report = String::from_utf8_lossy(&doctor.stdout);
    assert_eq!(report.contains("Landlock confine replicas and the gateway\n"), is_complete, "{report}");
    assert!(target.succeeds(&target.replica("db"), "claims db"));
    // A replica gets the directory of its volume's data, and not the records beside it.
    let data = target.volume("other").with_file_name("");
    assert!(target.succeeds(&target.replica("other"), &format!("write {}", data.join("own").display())));
    let is_writable =
        target.succeeds(&target.replica("other"), &format!("write {}", data.join("../user.json").display()));
    assert_eq!(is_writable, KernelSupport::detect().landlock_version == 0);
    // `other` has a link to the same file.
    assert!(
        !target.succeeds(&target.replica("db"), &format!("write {}", target.path("workloads/db/rootfs.tar").display()))
    );

    // A replica that has made its daemon believe in its death does not outlive its workload.
    let hidden = target.replica("db").pid;
    signal_process(hidden, Signal::STOP);
    for name in ["workloads/db/lock", "run/db.sock"] {
        std::fs::remove_file(target.path(name)).expect("remove the file");
    }
    target.cluster.run_ok(0, &["rm", "--force", "db"]);
    eventually("the replica is killed", || (!Path::new(&format!("/proc/{hidden}")).exists()).then_some(()));

    // A replica needs no daemon to take over, but it cannot be without its broker.
    let primary = super::gateway::primary_of(&target.cluster, "vm");
    let pid = target.cluster.status(primary).pid;
    let [broker] = children_of(pid)[..] else { panic!("the only child of a VM's replica is its broker") };
    for host in 0..2 {
        signal_process(target.cluster.daemon_pid(host), Signal::STOP);
    }
    signal_process(broker, Signal::KILL);
    eventually("the backup takes over", || target.cluster.status(1 - primary).role.is_primary().then_some(()));
}

#[test]
#[ignore = "needs root and iproute2"]
fn every_attempt_succeeds_without_the_sandbox() {
    pollux_testing::require!(root, "ip");
    let target = Target::start("unconfined", false);
    for process in [target.replica("db"), target.replica("vm"), target.gateway()] {
        for (attempt, _) in target.attempts(&process) {
            assert!(target.succeeds(&process, &attempt), "{attempt}: {}", read(&process.log));
        }
    }
}

#[test]
fn fork_server_and_detector_are_confined() {
    let cluster = Cluster::start(1);
    // More processes than a replica starts without its fork server.
    let script = "for i in 1 2 3 4 5 6; do for j in 1 2 3 4; do while sleep 0.1; do :; done & done; done; wait";
    let root = cluster.directory().join("root");
    std::fs::create_dir(&root).unwrap();
    copy_programs(&root, "/bin/sh /bin/sleep");
    cluster
        .run_ok(0, &["run", "-d", "--name", "vm", "--rootfs", root.to_str().unwrap(), "--", "/bin/sh", "-c", script]);
    let child = cluster.command(0).args(["observe", "vm", "watch"]).spawn().expect("start the observer");
    let watcher = crate::common::Process { child, log: Default::default() };
    let count_filters = |pid: u32| {
        let status = read(format!("/proc/{pid}/status").as_ref());
        status.lines().find_map(|line| line.strip_prefix("Seccomp_filters:\t")?.parse::<u32>().ok())
    };
    for (parent, name) in [(cluster.status(0).pid, "pollux-launcher\n"), (watcher.child.id(), "pollux-detector\n")] {
        eventually(name, || {
            let is_named = |pid: &u32| read(format!("/proc/{pid}/comm").as_ref()) == name;
            let pid = children_of(parent).into_iter().find(is_named)?;
            let has_no_capability = read(format!("/proc/{pid}/status").as_ref()).contains("CapPrm:\t0000000000000000");
            (has_no_capability && count_filters(pid)? > count_filters(parent)?).then_some(())
        });
    }
}
