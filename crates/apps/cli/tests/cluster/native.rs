//! A native workload with a root file system and a volume in a cluster.

use super::gateway::{Session, run_service};
use crate::common::cluster::{Cluster, ServiceClient, signal_process};
use crate::common::free_port;
use crate::common::{ErrorCode, Signal, eventually, path_in, spawn, strings};
use pollux_api::spec::{MachineKind, StrategyKind};

#[test]
fn volume_survives_failover_and_restart_on_another_host() {
    let cluster = Cluster::start(3);
    let (dir, address) = cluster.prepare_workload(MachineKind::Native, "workload");
    let spec_path = path_in(&dir, "vm.toml");
    let mut foreground = spawn(&dir, "foreground", &[], &strings(&["run", &spec_path]));
    let mut service = ServiceClient::connect(MachineKind::Native, address);
    service.check();
    crate::common::run_ok(&dir, &["stop", "--force", "vm"]);
    foreground.wait(crate::common::TIMEOUT).expect("the process exits");

    cluster.run_ok(0, &["run", "-d", &spec_path]);
    // Delete the source files, because on a real cluster the other hosts would not have them.
    std::fs::remove_dir_all(&dir).expect("delete the source files");
    service.check_restarted();
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    cluster.signal(primary, Signal::KILL);
    service.check();
    assert_eq!(cluster.wait_for_primary_and_backup()[0], backup);
    cluster.run_ok(backup, &["stop", "vm"]);
    cluster.run_ok(backup, &["start", "vm"]);
    service.check_restarted();
    assert_eq!(
        cluster.run_expect_err(backup, &["rm", "--force", "--volumes", "vm"]).code,
        ErrorCode::WrongState,
        "deleting the last copy needs a confirmation"
    );
}

#[test]
fn needless_failover_keeps_the_files_of_the_old_primary() {
    use std::os::unix::fs::MetadataExt;
    let cluster = Cluster::start(2);
    let mut service = cluster.run_workload(MachineKind::Native);
    service.check();
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let machine = cluster.info(primary).spec.machine;
    let directory = cluster.host_dir(primary).join("workloads/vm");
    // An open file keeps its inode, so no replacement can get the same number.
    let mut files = Vec::new();
    let volume = cluster.volume_file(primary, "vm").expect("the host has a copy");
    for path in [directory.join(&machine.image_files()[0]), volume] {
        files.push((std::fs::File::open(&path).expect("open a file of the workload"), path));
    }
    let pid = cluster.status(primary).pid;
    let hosts = cluster.wait_for_new_pair_after(|| {
        signal_process(pid, Signal::STOP);
        eventually("the backup takes over", || cluster.status(backup).role.is_primary().then_some(()));
        service.check();
        // Its daemon may have ended the process by now.
        let _ = rustix::process::kill_process(rustix::process::Pid::from_raw(pid as i32).unwrap(), Signal::CONT);
    });
    assert_eq!(hosts, [backup, primary]);
    for (file, path) in files {
        assert_eq!(file.metadata().unwrap().ino(), path.metadata().unwrap().ino(), "{path:?} was replaced");
    }
    service.check();
}

#[test]
#[cfg(target_arch = "x86_64")]
fn killed_guest_process_is_reported_with_its_cause() {
    let cluster = Cluster::start(1);
    run_service(&cluster, 0, "vm", "--no-protect --restart no");
    let guest = eventually("the guest runs", || pollux_native::find_guest_process(cluster.status(0).pid.into()));
    signal_process(guest, Signal::KILL);
    let describe = || cluster.run_ok(0, &["--json", "ls"]);
    eventually("the cause is reported", || describe().contains("the guest process failed").then_some(()));
}

#[test]
#[cfg(target_arch = "x86_64")]
fn diverged_backup_is_replaced_and_the_second_one_changes_the_strategy() {
    use crate::programs::{UNTRAPPED_RDRAND, compile_with_libc};
    let cluster = Cluster::start(2);
    let (dir, address) = cluster.prepare_workload(MachineKind::Native, "workload");
    compile_with_libc(&dir.join("root"), "random", &UNTRAPPED_RDRAND.replace(" || pause()", ""));
    cluster.run_ok(0, &["run", "-d", &path_in(&dir, "vm.toml")]);
    let mut service = ServiceClient::connect(MachineKind::Native, address);
    let diverge = || {
        let output = cluster.command(0).args(["exec", "vm", "/random"]).output().expect("run the command");
        assert!(output.status.success() && output.stdout.len() == 8, "{output:?}");
    };
    let [primary, _] = cluster.wait_for_new_pair_after(diverge);
    assert_eq!(cluster.status(primary).strategy.kind, StrategyKind::Lockstep);
    cluster.wait_for_new_pair_after(diverge);
    eventually("the strategy changes", || (cluster.status(primary).strategy.kind == StrategyKind::Remus).then_some(()));
    eventually("an event says why", || {
        cluster.run_ok(0, &["events", "--until=0s"]).contains("have diverged").then_some(())
    });
    cluster.wait_for_primary_and_backup();
    let generation = cluster.status(primary).generation;
    diverge();
    service.check();
    assert_eq!(cluster.status(primary).generation, generation, "the backup has left again");
    cluster.signal(primary, Signal::KILL);
    service.check();
}

#[test]
fn workload_from_a_snapshot_survives_a_failover() {
    let cluster = Cluster::start(2);
    let port = free_port();
    let [volume, copy] = ["data.img", "copy"].map(|name| path_in(cluster.directory(), name));
    run_service(&cluster, 0, "vm", &format!("--memory 64M -p {port}:7000 -v {volume}:/data,size=16M"));
    assert_eq!(Session::open(1, port).request("add").as_deref(), Some("1"));
    let address = cluster.info(0).address.expect("the workload has an address");
    cluster.run_ok(0, &["snapshot", "create", "vm", &copy]);
    cluster.run_ok(0, &["rm", "--force", "--volumes", "--yes", "vm"]);

    let args =
        [format!("{copy}/spec.toml"), format!("--net=cluster,ip={address}/23"), format!("--publish={port}:7000")];
    cluster.run_detached(0, &args).expect("start the copy");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let mut session = Session::open(backup, port);
    assert_eq!(session.request("add").as_deref(), Some("2"));
    cluster.signal(primary, Signal::KILL);
    assert_eq!(session.request("add").as_deref(), Some("3"));
}

#[test]
fn failed_program_is_diagnosed_on_every_host() {
    let cluster = Cluster::start(2);
    let root = path_in(&cluster.prepare_workload(MachineKind::Native, "workload").0, "root");
    let error = cluster.run_expect_err(0, &["run", "-d", "--name", "typo", "--rootfs", &root, "--", "/nope"]);
    assert!(error.message.contains("cannot start /nope"), "{error:?}");
    // Whether this succeeds depends on how soon the program exits.
    let _ = cluster.run(
        0,
        &["run", "-d", "--restart", "no", "--name", "vm", "--rootfs", &root, "--", "/bin/sh", "-c", "echo bad; exit 3"],
    );
    eventually("the other host reports the cause", || {
        cluster.info(1).diagnosis.cause.ends_with("status 3").then_some(())
    });
    assert_eq!(cluster.run_ok(1, &["logs", "vm"]), "bad\n");
}

#[test]
fn leftover_files_are_neither_reused_nor_deleted() {
    let cluster = Cluster::start(2);
    let (dir, address) = cluster.prepare_workload(MachineKind::Native, "workload");
    let directories = [0, 1].map(|host| cluster.host_dir(host).join("workloads/vm"));
    let bytes = pollux_image::rootfs::pack_directory(&dir.join("root")).expect("pack the root file system").len();
    for directory in &directories {
        std::fs::create_dir(directory).unwrap();
        std::fs::write(directory.join("rootfs.tar"), vec![0; bytes]).unwrap();
    }
    cluster.run_ok(0, &["run", "-d", &path_in(&dir, "vm.toml")]);
    let mut service = ServiceClient::connect(MachineKind::Native, address);
    cluster.run_ok(0, &["switchover", "vm"]);
    cluster.run_ok(0, &["restart", "--force", "vm"]);
    service.check_restarted();
    let count = |host| cluster.host_dir(host).join("set-aside").read_dir().expect("list the directories").count();
    assert_eq!([0, 1].map(count), [1, 1]);
}

#[test]
fn switchover_keeps_both_processes_and_a_failover_still_works() {
    for kind in [MachineKind::Native, MachineKind::Riscv] {
        let cluster = Cluster::start(2);
        let mut service = cluster.run_workload(kind);
        let [mut primary, _] = cluster.wait_for_primary_and_backup();
        let pids = || [0, 1].map(|host| cluster.status(host).pid);
        let first_pids = pids();
        for _ in 0..3 {
            cluster.run_ok(0, &["switchover", "vm"]);
            primary = 1 - primary;
            assert_eq!(cluster.wait_for_primary_and_backup(), [primary, 1 - primary]);
            assert_eq!(pids(), first_pids);
            service.check();
        }
        cluster.run_ok(0, &["volume", "verify", "@vm"]);
        cluster.run_ok(0, &["test-failover", "vm"]);
        service.check();
        cluster.run_ok(0, &["restart", "--force", "vm"]);
        service.check_restarted();
        for host in [0, 1] {
            assert!(!cluster.host_dir(host).join("set-aside").exists(), "both copies have one lineage");
        }
    }
}

#[test]
fn switchover_keeps_two_backups_with_every_strategy() {
    let cluster = Cluster::start(3);
    let port = free_port();
    let volume = path_in(cluster.directory(), "data.img");
    run_service(&cluster, 0, "vm", &format!("--memory 64M -p {port}:7000 -v {volume}:/data,size=16M --backups 2"));
    let mut session = Session::open(0, port);
    let mut counts = 1..;
    cluster.wait_for_primary_and_backup();
    let pids = || [0, 1, 2].map(|host| cluster.status(host).pid);
    let first_pids = pids();
    for strategy in ["lockstep", "checkpoint", "remus"] {
        cluster.run_ok(0, &["protect", "vm", "--strategy", strategy]);
        for _ in 0..2 {
            let [old_primary, _] = cluster.wait_for_primary_and_backup();
            cluster.run_ok(0, &["switchover", "vm"]);
            assert_eq!(session.request("add"), counts.next().map(|count| count.to_string()));
            assert_ne!(cluster.wait_for_primary_and_backup()[0], old_primary);
            assert_eq!(pids(), first_pids, "{strategy}");
        }
    }
    cluster.run_ok(0, &["test-failover", "vm"]);
    assert_eq!(session.request("add"), counts.next().map(|count| count.to_string()));
}

#[test]
fn checkpoints_keep_connections_and_volumes_through_takeovers() {
    let cluster = Cluster::start(3);
    let port = free_port();
    let volume = path_in(cluster.directory(), "data.img");
    let strategy = "--backups 2 --strategy checkpoint --checkpoint-interval 2ms --digest-interval 20ms";
    run_service(&cluster, 0, "vm", &format!("--memory 64M -p {port}:7000 -v {volume}:/data,size=16M {strategy}"));
    let mut session = Session::open(0, port);
    let mut counts = 1..;
    for command in [
        "test-failover vm",
        "switchover vm",
        "protect vm --strategy journal --checkpoint-interval 5ms",
        "test-failover vm",
        "protect vm --strategy remus",
        "protect vm --strategy lockstep",
    ] {
        let [primary, _] = cluster.wait_for_primary_and_backup();
        let before = cluster.status(primary);
        eventually("the backups have installed several checkpoints", || {
            session.check();
            assert_eq!(session.request("add"), counts.next().map(|count| count.to_string()));
            (cluster.status(primary).checkpoints.count > before.checkpoints.count + 10).then_some(())
        });
        assert_eq!(cluster.status(primary).generation, before.generation, "a backup has left before `{command}`");
        cluster.run_ok(0, &Vec::from_iter(command.split(' ')));
    }
    cluster.run_ok(0, &["volume", "verify", "@vm"]);
    cluster.run_ok(0, &["test-failover", "vm"]);
    session.check();
}

#[test]
fn computing_workload_under_remus_joins_changes_its_strategy_and_stops() {
    let cluster = Cluster::start(2);
    let source = "int main(void) { for (volatile long count = 0;; count++) {} }";
    let program = crate::programs::compile_with_libc(cluster.directory(), "spin", source);
    let args = ["--name=vm", "--memory=64M", "--strategy=remus", "--", &program.to_string_lossy()];
    cluster.run_detached(0, &args).expect("start the workload");
    for command in ["test-failover vm", "protect vm --strategy lockstep", "protect vm --strategy remus", "kill vm"] {
        cluster.wait_for_primary_and_backup();
        cluster.run_ok(0, &Vec::from_iter(command.split(' ')));
    }
    assert_eq!(cluster.info(0).diagnosis.state, pollux_api::State::Stopped);
}
