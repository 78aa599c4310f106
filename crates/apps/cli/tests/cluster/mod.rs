//! Clusters of real daemons on one machine. A host failure is simulated by killing all of the host's processes.
//!
//! Modules: `stores` covers the store backends, `store_moves` the built-in store and moves between stores,
//! `security` attacks on a daemon, `native` volumes, `gateway` the
//! cluster network, `floating` and `postgres` hosts in network namespaces, `recovery` the copies of a workload's data,
//! `growth` the way from Podman to three hosts, `sessions` and `everyday` Docker's commands, `cpus` workloads with several CPUs,
//! `connections` which connection survives what, `computations` what programs do between syscalls,
//! `lifecycle` restarts and shutdowns, `changes` changes that fail, `containment` what a workload may reach,
//! `hostile_admin` what a specification can make a command do, `confinement` what a compromised process can do,
//! `hostile_guest` the memory that it can take, `partitions` networks that lose some frames, and `wrong_disks` and
//! `wrong_stores` data that is wrong instead of missing.

#[cfg(target_arch = "x86_64")]
mod changes;
#[cfg(target_arch = "x86_64")]
mod computations;
#[cfg(target_arch = "x86_64")]
mod confinement;
#[cfg(target_arch = "x86_64")]
mod connections;
#[cfg(target_arch = "x86_64")]
mod containment;
#[cfg(target_arch = "x86_64")]
mod cpus;
#[cfg(target_arch = "x86_64")]
mod everyday;
#[cfg(target_arch = "x86_64")]
mod floating;
#[cfg(target_arch = "x86_64")]
pub mod gateway;
#[cfg(target_arch = "x86_64")]
mod growth;
#[cfg(target_arch = "x86_64")]
mod hostile_admin;
#[cfg(target_arch = "x86_64")]
mod hostile_guest;
#[cfg(target_arch = "x86_64")]
mod lifecycle;
#[cfg(target_arch = "x86_64")]
mod load;
#[cfg(target_arch = "x86_64")]
mod native;
#[cfg(target_arch = "x86_64")]
mod newer_records;
#[cfg(target_arch = "x86_64")]
mod observers;
#[cfg(target_arch = "x86_64")]
mod partitions;
#[cfg(target_arch = "x86_64")]
mod pipeline;
#[cfg(target_arch = "x86_64")]
mod postgres;
#[cfg(target_arch = "x86_64")]
mod recovery;
mod security;
#[cfg(target_arch = "x86_64")]
mod sessions;
#[cfg(target_arch = "x86_64")]
mod store_moves;
mod stores;
mod undo;
#[cfg(target_arch = "x86_64")]
mod upgrade;
#[cfg(target_arch = "x86_64")]
mod volumes;
#[cfg(target_arch = "x86_64")]
mod wrong_disks;
#[cfg(target_arch = "x86_64")]
mod wrong_stores;

use crate::common::cluster::{Cluster, ServiceClient, signal_process};
use crate::common::{ErrorCode, Signal, eventually, path_in, rounds};
use pollux_api::State;
use pollux_api::spec::MachineKind;

/// Kills the primary's host `rounds` times, and checks that the workload fails over and gets a new backup. Calls
/// `before_kill` before each kill.
fn check_host_failures(cluster: &Cluster, rounds: u64, mut before_kill: impl FnMut()) {
    let mut service = cluster.run_workload(MachineKind::Riscv);
    for _ in 0..rounds {
        let [primary, backup] = cluster.wait_for_primary_and_backup();
        service.check();
        before_kill();
        cluster.signal(primary, Signal::KILL);
        service.check();
        assert_eq!(cluster.wait_for_primary_and_backup(), [backup, 3 - primary - backup]);
        cluster.restart(primary);
    }
}

#[test]
fn vm_gets_a_new_backup_after_each_host_failure() {
    check_host_failures(&Cluster::start(3), rounds(3), || {});
}

#[test]
fn sigterm_hands_over_before_and_after_a_failover() {
    let cluster = Cluster::start(3);
    let kind = if cfg!(target_arch = "x86_64") { MachineKind::Native } else { MachineKind::Riscv };
    let mut service = cluster.run_workload(kind);
    for signal in [Signal::TERM, Signal::KILL, Signal::TERM] {
        let [primary, backup] = cluster.wait_for_primary_and_backup();
        assert_eq!(cluster.wait_for_new_pair_after(|| cluster.signal_replica(primary, signal))[0], backup);
        service.check();
    }
}

#[test]
fn restarted_daemon_adopts_running_replicas() {
    let cluster = Cluster::start(2);
    let mut service = cluster.run_workload(MachineKind::Riscv);
    let before = cluster.wait_for_primary_and_backup();
    let replicas = [0, 1].map(|host| cluster.status(host).pid);
    for host in 0..2 {
        let daemon = cluster.daemon_pid(host);
        signal_process(daemon, Signal::KILL);
        eventually("the daemon has exited", || (!cluster.processes(host).contains(&(daemon as i32))).then_some(()));
    }
    service.check();
    for host in 0..2 {
        cluster.restart(host);
    }
    // A strategy change completes only after both daemons have reconciled.
    cluster.run_ok(1, &["protect", "vm", "--strategy", "epoch"]);
    assert_eq!(cluster.wait_for_primary_and_backup(), before);
    assert_eq!([0, 1].map(|host| cluster.status(host).pid), replicas);
    service.check();
}

#[test]
fn host_of_a_vm_returns_with_another_address() {
    check_change_of_address(MachineKind::Riscv);
}

#[test]
#[cfg(target_arch = "x86_64")]
fn host_of_a_native_workload_returns_with_another_address() {
    check_change_of_address(MachineKind::Native);
}

#[test]
fn settings_of_a_host_change_one_by_one() {
    let cluster = Cluster::start(1);
    let set = |flags: &str| cluster.run_json(0, &Vec::from_iter(format!("cluster set {flags}").split_whitespace()));
    let host = || Some(cluster.client(0).daemon().hosts().ok()?.hosts.remove(0));
    let before = set("");
    set("--rack b --publish-address 127.0.6.6");
    assert_eq!(set("--memory 1G")["rack"], "b");
    let changed = eventually("the cluster has the rack", || host().filter(|host| host.rack.as_deref() == Some("b")));
    assert_eq!(changed.memory_bytes, Some(1 << 30));
    assert_eq!(changed.publish_address, Some([127, 0, 6, 6].into()));
    for flags in ["--rack c --unset rack", "--rack c --interface absent0", "--bridge lo"] {
        let error = cluster.run_expect_err(0, &Vec::from_iter(format!("cluster set {flags}").split(' ')));
        assert_eq!(error.code, ErrorCode::InvalidArgument, "{flags}");
    }
    assert_eq!(set("")["rack"], "b");
    let publish_address = before["publish-address"].as_str().expect("the test bed sets the address");
    assert_eq!(set(&format!("--unset rack,memory --publish-address {publish_address}")), before);
    eventually("the cluster has no rack", || host().filter(|host| host.rack.is_none()));
}

/// Gives the backup's host another address, and then fails over to it.
fn check_change_of_address(kind: MachineKind) {
    let cluster = Cluster::start(2);
    let (dir, mut published) = cluster.prepare_workload(kind, "workload");
    cluster.run_ok(0, &["run", "-d", &path_in(&dir, "vm.toml")]);
    // The change restarts the other host's gateway.
    published.tcp_host = 0;
    let mut service = ServiceClient::connect(kind, published);
    assert_eq!(cluster.wait_for_primary_and_backup(), [0, 1]);
    let address = format!("127.0.5.5:{}", crate::common::free_port());
    let start_at = |address| ["serve", "daemon", "--detach", "--address", address];
    assert!(cluster.run_expect_err(1, &start_at(&address)).message.contains("the daemon is running"));
    // The gateway and the backup keep running.
    cluster.run_ok(1, &["serve", "daemon", "--stop"]);
    for unusable in ["192.0.2.1:7877", "0.0.0.0:7877"] {
        assert_eq!(cluster.run_expect_err(1, &start_at(unusable)).code, ErrorCode::InvalidArgument);
    }
    cluster.run_ok(1, &start_at(&address));
    eventually("the other host knows the address", || {
        cluster.run_ok(0, &["cluster", "hosts"]).contains(&address).then_some(())
    });
    assert_eq!(cluster.wait_for_new_pair_after(|| cluster.signal_replica(0, Signal::KILL)), [1, 0]);
    service.check();
    assert_eq!(cluster.run_json(0, &["status", "vm"])["replica"]["pid"], cluster.status(1).pid);
}

#[test]
fn cold_start_uses_the_newest_disk() {
    let cluster = Cluster::start(2);
    let mut service = cluster.run_workload(MachineKind::Riscv);
    assert_eq!(cluster.wait_for_primary_and_backup(), [0, 1]);
    for host in 0..2 {
        service.check();
        cluster.signal(host, Signal::KILL);
    }
    for host in 0..2 {
        cluster.restart(host);
    }
    service.check_restarted();
    assert_eq!(cluster.wait_for_primary_and_backup(), [1, 0]);
}

#[test]
fn workload_waits_for_its_first_backup() {
    let cluster = Cluster::start(2);
    cluster.signal(1, Signal::KILL);
    let (dir, address) = cluster.prepare_workload(MachineKind::Riscv, "workload");
    let error = cluster.run_expect_err(0, &["run", "-d", &path_in(&dir, "vm.toml")]);
    assert_eq!(error.code, ErrorCode::StateNotReached, "{error:?}");
    assert_eq!((cluster.info(0).diagnosis.state, cluster.status(0).machine.icount), (State::Blocked, 0));
    cluster.restart(1);
    ServiceClient::connect(MachineKind::Riscv, address).check();
    assert_eq!(cluster.wait_for_primary_and_backup(), [0, 1]);
}

#[test]
fn single_host_runs_workloads_and_rejects_protect() {
    let cluster = Cluster::start(1);
    cluster.run_workload(MachineKind::Riscv).check();
    assert_eq!(cluster.info(0).diagnosis.state, State::Unprotected);
    let error = cluster.run_expect_err(0, &["protect", "vm"]);
    assert!(error.code == ErrorCode::StateNotReached && error.hint.is_some(), "{error:?}");
    assert_eq!(cluster.run_expect_err(0, &["rm", "vm"]).code, ErrorCode::WrongState);
}
