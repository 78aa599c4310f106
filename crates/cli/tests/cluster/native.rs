//! A native workload with a root file system and a volume in a cluster.

use crate::common::cluster::{Cluster, Service};
use crate::common::{ErrorCode, Signal, eventually, path_in, spawn, strings};
use pollux_api::spec::MachineKind;

#[test]
fn volume_survives_failover_and_restart_on_another_host() {
    let cluster = Cluster::start(3);
    let (dir, address) = cluster.prepare(MachineKind::Native, "workload");
    let file = path_in(&dir, "vm.toml");
    let mut foreground = spawn(&dir, "foreground", &[], &strings(&["run", &file]));
    let mut service = Service::connect(MachineKind::Native, address);
    service.check();
    crate::common::succeed(&dir, &["stop", "--force", "vm"]);
    foreground.wait(crate::common::TIMEOUT).expect("it exits");

    cluster.succeed(0, &["run", "-d", &file]);
    // The other hosts would not have these files.
    std::fs::remove_dir_all(&dir).expect("removable");
    service.check_restarted();
    let [primary, backup] = cluster.protected();
    cluster.signal(primary, Signal::KILL);
    service.check();
    assert_eq!(cluster.protected()[0], backup);
    cluster.succeed(backup, &["stop", "vm"]);
    cluster.succeed(backup, &["start", "vm"]);
    service.check_restarted();
    assert_eq!(cluster.fail(backup, &["rm", "--force", "vm"]).code, ErrorCode::WrongState, "it has a volume");
}

#[test]
fn failed_program_is_diagnosed_on_every_host() {
    let cluster = Cluster::start(2);
    let root = path_in(&cluster.prepare(MachineKind::Native, "workload").0, "root");
    let missing = cluster.fail(0, &["run", "-d", "--name", "typo", "--rootfs", &root, "--", "/nope"]);
    assert!(missing.message.contains("cannot start /nope"), "{missing:?}");
    // Whether this succeeds depends on how soon the program exits.
    let _ =
        cluster.run(0, &["run", "-d", "--name", "vm", "--rootfs", &root, "--", "/bin/sh", "-c", "echo bad; exit 3"]);
    eventually("the cause is known", || cluster.info(1).diagnosis.cause.ends_with("status 3: bad").then_some(()));
    assert!(cluster.succeed(1, &["logs", "vm"]).contains("\nbad\n"));
}

#[test]
fn files_of_an_earlier_workload_are_kept_unused() {
    let cluster = Cluster::start(2);
    let (dir, address) = cluster.prepare(MachineKind::Native, "workload");
    let directories = [0, 1].map(|host| cluster.host_dir(host).join("vms/vm"));
    let bytes = pollux_image::rootfs::pack_directory(&dir.join("root")).expect("an archive").len();
    for directory in &directories {
        std::fs::create_dir(directory).unwrap();
        std::fs::write(directory.join("rootfs.tar"), vec![0; bytes]).unwrap();
    }
    cluster.succeed(0, &["run", "-d", &path_in(&dir, "vm.toml")]);
    let mut service = Service::connect(MachineKind::Native, address);
    cluster.succeed(0, &["switchover", "vm"]);
    cluster.succeed(0, &["restart", "--force", "vm"]);
    service.check_restarted();
    assert_eq!(directories.map(|directory| directory.with_file_name("").read_dir().expect("vms").count()), [2, 2]);
}
