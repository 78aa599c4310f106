//! Damage to one replica's volume, and a resize while a host is away.

use crate::common::cluster::{Cluster, ServiceClient};
use crate::common::{Signal, eventually, path_in};
use crate::volumes::data::damage;
use pollux_api::spec::MachineKind;

#[test]
fn damaged_block_ends_its_replica_and_is_repaired_from_the_other() {
    let cluster = Cluster::start(2);
    let (dir, address) = cluster.prepare_workload(MachineKind::Native, "workload");
    std::fs::create_dir(dir.join("seed")).unwrap();
    let names = ["on-backup", "on-primary"];
    names.iter().for_each(|name| std::fs::write(dir.join("seed").join(name), format!("{name}\n")).unwrap());
    cluster.run_ok(
        0,
        &["volume", "create", &path_in(&dir, "data.img"), "--size", "16M", "--from", &path_in(&dir, "seed")],
    );
    cluster.run_ok(0, &["run", "-d", &path_in(&dir, "vm.toml")]);
    let mut service = ServiceClient::connect(MachineKind::Native, address);
    for (name, side) in names.into_iter().zip([1, 0]) {
        let host = cluster.wait_for_primary_and_backup()[side];
        damage(&cluster.host_dir(host).join("vms/vm/volume0.img"), name.as_bytes());
        assert!(cluster.run(0, &["volume", "verify", "vm"]).is_err());
        // The session ends with the primary, so the program runs in the background.
        let script = format!("trap '' HUP; {{ read line < /data/{name}; echo $line > /{name}; }} > /dev/null 2>&1 &");
        let hosts = cluster.wait_for_new_pair_after(|| _ = cluster.run(0, &["exec", "vm", "/bin/sh", "-c", &script]));
        assert_eq!(hosts, [1 - host, host]);
        let read = cluster.run_ok(0, &["exec", "vm", "/bin/sh", "-c", &format!("read line < /{name}; echo $line")]);
        assert_eq!(read.trim(), name);
        cluster.run_ok(0, &["volume", "verify", "vm"]);
        service.check();
    }
}

#[test]
fn host_that_has_missed_a_resize_becomes_backup_and_primary() {
    let cluster = Cluster::start(2);
    let mut service = cluster.run_workload(MachineKind::Native);
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    cluster.signal(backup, Signal::KILL);
    service.check();
    cluster.run_ok(primary, &["volume", "resize", "vm", "100M"]);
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
    cluster.run_ok(0, &["volume", "resize", "vm", "100M"]);
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let icount = cluster.status(primary).machine.icount;
    eventually("the backup has a later checkpoint", || {
        service.check();
        (cluster.status(backup).machine.icount > icount).then_some(())
    });
    cluster.wait_for_new_pair_after(|| cluster.signal_replica(primary, Signal::KILL));
    service.check();
    cluster.run_ok(0, &["volume", "verify", "vm"]);
}
