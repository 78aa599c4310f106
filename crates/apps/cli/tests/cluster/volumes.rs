//! Damage to one replica's volume, a resize while a host is away, and the volumes of a stopped workload.

use crate::common::cluster::{Cluster, ServiceClient};
use crate::common::{Signal, eventually, path_in};
use crate::volumes::data::damage;
use pollux_api::spec::MachineKind;
use pollux_api::{ErrorCode, VolumeRequest};

#[test]
fn workload_reads_intact_data_from_a_block_that_is_damaged_on_one_replica() {
    let cluster = Cluster::start(2);
    let (dir, address) = cluster.prepare_workload(MachineKind::Native, "workload");
    std::fs::create_dir(dir.join("seed")).unwrap();
    let names = ["on-backup", "on-primary"];
    for name in names.iter() {
        std::fs::write(dir.join("seed").join(name), format!("{name}\n")).unwrap();
    }
    cluster.run_ok(
        0,
        &["volume", "create", &path_in(&dir, "data.img"), "--size", "16M", "--from", &path_in(&dir, "seed")],
    );
    cluster.run_ok(0, &["run", "-d", &path_in(&dir, "vm.toml")]);
    let mut service = ServiceClient::connect(MachineKind::Native, address);
    for (name, side) in names.into_iter().zip([1, 0]) {
        let host = cluster.wait_for_primary_and_backup()[side];
        damage(&cluster.volume_file(host, "vm").expect("the host has a copy"), name.as_bytes());
        // The session ends if the primary does, so the program runs in the background.
        let script = format!("trap '' HUP; {{ read line < /data/{name}; echo $line > /{name}; }} > /dev/null 2>&1 &");
        _ = cluster.run(0, &["exec", "vm", "/bin/sh", "-c", &script]);
        let script = format!("read line < /{name} && echo $line");
        let read =
            eventually("the program has ended", || cluster.run(0, &["exec", "vm", "/bin/sh", "-c", &script]).ok());
        assert_eq!(read.trim(), name);
        eventually("both copies are intact", || cluster.run(0, &["volume", "verify", "@vm"]).ok());
        service.check();
    }
}

#[test]
fn disk_of_a_stopped_vm_gets_a_new_second_copy_and_outlives_the_vm() {
    let cluster = Cluster::start(3);
    let mut client = cluster.run_workload(MachineKind::Riscv);
    client.check();
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let spare = 3 - primary - backup;
    let name = cluster.run_ok(spare, &["volume", "ls", "-q"]);
    let name = name.trim();
    assert_eq!(cluster.run_expect_err(spare, &["volume", "ls", name]).code, ErrorCode::Unsupported);
    cluster.run_ok(spare, &["stop", "vm"]);
    cluster.signal(backup, Signal::KILL);
    let file =
        eventually("the third host has a copy", || cluster.volume_file(spare, "vm").filter(|file| file.exists()));
    let original = cluster.volume_file(primary, "vm").expect("the host has a copy");
    assert!(std::fs::read(&file).unwrap() == std::fs::read(original).unwrap());

    cluster.signal(primary, Signal::KILL);
    cluster.restart(backup);
    cluster.run_ok(spare, &["start", "--no-wait", "vm"]);
    eventually("another host runs it", || cluster.info(spare).primary);
    cluster.restart(primary);
    cluster.wait_for_primary_and_backup();
    client.check_restarted();

    assert!(cluster.run_ok(spare, &["rm", "--force", "vm"]).contains(&format!("its volumes stay: {name}")));
    assert!(file.exists());
    cluster.run_ok(spare, &["volume", "rm", name]);
    eventually("the copy is deleted", || (!file.exists()).then_some(()));
}

#[test]
fn host_that_has_missed_a_resize_becomes_backup_and_primary() {
    let cluster = Cluster::start(2);
    let (dir, mut address) = cluster.prepare_workload(MachineKind::Native, "workload");
    cluster.run_ok(0, &["run", "-d", &path_in(&dir, "vm.toml")]);
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    address.tcp_host = primary;
    let mut service = ServiceClient::connect(MachineKind::Native, address);
    cluster.signal(backup, Signal::KILL);
    service.check();
    cluster.run_ok(primary, &["volume", "resize", "@vm", "100M"]);
    cluster.restart(backup);
    cluster.wait_for_primary_and_backup();
    cluster.run_ok(0, &["switchover", "vm"]);
    service.check();
    cluster.run_ok(0, &["restart", "--force", "vm"]);
    service.check_restarted();
    assert_eq!(cluster.run_json(0, &["volume", "ls"])["usage"]["capacity"], 100 << 20);
}

#[test]
fn backup_with_checkpoints_follows_a_resize() {
    let cluster = Cluster::start(2);
    let mut service = cluster.run_workload(MachineKind::Native);
    cluster.run_ok(0, &["protect", "vm", "--strategy", "checkpoint"]);
    cluster.run_ok(0, &["volume", "resize", "@vm", "100M"]);
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let icount = cluster.status(primary).machine.icount;
    eventually("the backup has a later checkpoint", || {
        service.check();
        (cluster.status(backup).machine.icount > icount).then_some(())
    });
    cluster.wait_for_new_pair_after(|| cluster.signal_replica(primary, Signal::KILL));
    service.check();
    cluster.run_ok(0, &["volume", "verify", "@vm"]);
}

#[test]
fn only_the_newest_copy_of_a_stopped_volume_is_read_and_replaced() {
    let cluster = Cluster::start(2);
    let mut service = cluster.run_workload(MachineKind::Native);
    let run = |args: &str| cluster.run_ok(0, &Vec::from_iter(args.split(' ')));
    let fail = |args: &str| cluster.run_expect_err(0, &Vec::from_iter(args.split(' ')));
    let [archive, empty] = ["data.tar", "empty.img"].map(|name| path_in(cluster.directory(), name));
    let name = run("volume ls -q");
    let replace = || cluster.client(0).daemon().open_volume(name.trim(), &VolumeRequest::Replace);
    run("switchover vm");
    service.check();
    assert_eq!([fail("volume create -y @vm:/data").code, replace().unwrap_err().code], [ErrorCode::WrongState; 2]);
    run("stop --force vm");
    run(&format!("volume export @vm -o {archive}"));
    assert!(fail("volume create @vm:/data").message.contains("confirmation"));

    // A volume with the workload's name is another volume.
    assert!(fail("volume ls vm").hint.is_some_and(|hint| hint.contains("@vm")));
    run("volume create vm");
    assert_eq!(run("volume ls vm"), "");
    assert_eq!(fail("volume ls vm:/data/n").code, ErrorCode::NotFound);
    run("volume rm vm");

    // An upload replaces nothing if it is damaged, if it is no volume, or if the workload has run meanwhile.
    let [files, damaged] = ["files", "damaged.img"].map(|name| path_in(cluster.directory(), name));
    std::fs::create_dir(&files).unwrap();
    std::fs::write(format!("{files}/file"), [7; 8192]).unwrap();
    run(&format!("volume create {damaged} --size 4M --from {files}"));
    let mut bytes = std::fs::read(&damaged).unwrap();
    bytes.chunks_mut(4096).find(|block| **block == [7; 4096]).unwrap()[0] = 0;
    std::fs::write(&damaged, bytes).unwrap();
    let mut connection = replace().unwrap();
    pollux_api::send_file(&std::fs::File::open(damaged).unwrap(), connection.stream(), || Ok(())).unwrap();
    assert_eq!(connection.receive::<()>().unwrap_err().code, ErrorCode::DiskError);
    run(&format!("volume create {empty}"));
    let uploads =
        [(&archive, ErrorCode::DiskError), (&empty, ErrorCode::WrongState)].map(|it| (it, replace().unwrap()));
    run("start vm");
    cluster.run_ok(0, &["exec", "vm", "/bin/sh", "-c", "echo mistake > /data/mistake"]);
    run("stop vm");
    for ((path, code), mut connection) in uploads {
        pollux_api::send_file(&std::fs::File::open(path).unwrap(), connection.stream(), || Ok(())).unwrap();
        assert_eq!(connection.receive::<()>().unwrap_err().code, code);
    }
    run("volume ls @vm:/data/n");

    cluster.signal(1, Signal::KILL);
    eventually("the equal copy is read", || cluster.run(0, &["volume", "ls", "@vm:/data/n"]).ok());
    cluster.restart(1);
    eventually("the host is up", || cluster.run(0, &["volume", "verify", "@vm"]).ok());
    // The new image is shorter than the one that the workload was created with.
    run(&format!("volume import -y @vm:/data {archive} --size 4M"));
    for args in [
        "volume resize @vm 6M",
        "start vm",
        "volume verify @vm",
        "volume resize @vm 8M",
        "switchover vm",
        "restart --force vm",
    ] {
        _ = run(args);
    }
    service.check_restarted();
    assert_eq!(fail("volume ls @vm:/data/mistake").code, ErrorCode::NotFound);

    run("rm --force vm");
    let volume = run("volume ls -q");
    run(&format!("volume ls {}:/n", volume.trim()));
    run(&format!("volume rm {}", volume.trim()));
}
