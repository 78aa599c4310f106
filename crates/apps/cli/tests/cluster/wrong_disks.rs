//! Disks that are wrong instead of missing: damaged, older than they should be, or cloned.

use super::recovery::{Counter, copies, copy_directory, name, power_off};
use crate::common::cluster::{Cluster, signal_process};
use crate::common::{Signal, eventually, path_in};
use pollux_api::State;
use pollux_api::spec::MachineKind;
use pollux_storage::volume::Volume;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

/// The volume's cold files. Each is one block of its own letter.
const FILES: [&str; 2] = ["a", "b"];

/// Starts the counter on a volume that also has the [`FILES`].
fn start_with_files(cluster: &Cluster) -> Counter<'_> {
    let files = cluster.directory().join("files");
    std::fs::create_dir(&files).unwrap();
    for file in FILES {
        std::fs::write(files.join(file), file.repeat(4096)).unwrap();
    }
    let image = path_in(cluster.directory(), "data.img");
    cluster.run_ok(0, &["volume", "create", &image, "--size", "16M", "--from", files.to_str().unwrap()]);
    Counter::start(cluster, "")
}

fn image(cluster: &Cluster, host: usize) -> PathBuf {
    cluster.volume_file(host, "vm").expect("the host has a copy")
}

/// Returns the path of [`image`] in the state directory.
fn relative_volume_file(cluster: &Cluster, host: usize) -> String {
    image(cluster, host).strip_prefix(cluster.host_dir(host)).unwrap().display().to_string()
}

/// Returns the offset of the intact block of `file` in the image of `host`.
fn find_block(cluster: &Cluster, host: usize, file: &str) -> Option<u64> {
    let mut start = vec![0; 1 << 20];
    File::open(image(cluster, host)).ok()?.read_exact_at(&mut start, 0).ok()?;
    let block = start.chunks(4096).position(|block| block == file.repeat(4096).as_bytes())?;
    Some(block as u64 * 4096)
}

/// Changes three bytes as a disk does: the time stamps stay.
fn damage_at(cluster: &Cluster, host: usize, offset: u64) {
    let image = File::options().write(true).open(image(cluster, host)).unwrap();
    let modified = image.metadata().unwrap().modified().unwrap();
    image.write_all_at(b"ROT", offset + 40).unwrap();
    image.set_modified(modified).unwrap();
}

fn damage(cluster: &Cluster, host: usize, file: &str) {
    damage_at(cluster, host, find_block(cluster, host, file).expect("the file is intact"));
}

fn is_intact(cluster: &Cluster, host: usize) -> bool {
    FILES.iter().all(|file| find_block(cluster, host, file).is_some())
}

/// Runs `volume verify`, and returns what it has printed if it has found a fault.
fn verify(cluster: &Cluster) -> Option<String> {
    let output = cluster.command(0).args(["volume", "verify", "@vm"]).output().expect("run the command");
    (!output.status.success()).then(|| String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
}

#[test]
fn copy_is_recovered_after_a_power_failure_during_its_resync() {
    let cluster = Cluster::start(2);
    let mut counter = Counter::start(&cluster, "--join-bandwidth 2M");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    counter.check(primary);
    let icount = cluster.status(primary).machine.icount;
    eventually("the backup has caught up", || (cluster.status(backup).machine.icount > icount).then_some(()));
    power_off(&cluster, &[backup]);

    // These blocks are unused, and make the resync last four seconds.
    let source = File::options().write(true).open(image(&cluster, primary)).unwrap();
    source.write_all_at(&vec![1; 8 << 20], 4 << 20).unwrap();
    let target = image(&cluster, backup);
    std::fs::remove_file(target.with_extension("img.pollux-changes")).unwrap();
    cluster.restart(backup);
    eventually("the resync writes", || pollux_storage::label::read(&target).ok()?.filter(|label| label.unfinished));
    power_off(&cluster, &[primary, backup]);

    cluster.restart(backup);
    counter.wait_for(backup, State::Down, "which is down");
    cluster.run_ok(backup, &["cluster", "recover", "vm", "--from", &name(backup), "--yes"]);
    counter.check(backup);
}

#[test]
#[ignore = "too slow for CI"]
fn soak_damage_is_repaired_by_a_resync_and_by_the_scrub_or_else_reported() {
    let cluster = Cluster::start(2);
    let mut counter = start_with_files(&cluster);
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let mut session = counter.session(primary);

    // After a power failure the dirty map is not trusted, so the resync sees the difference.
    power_off(&cluster, &[backup]);
    damage(&cluster, primary, "a");
    damage(&cluster, backup, "b");
    std::fs::remove_file(image(&cluster, backup).with_added_extension("pollux-changes")).unwrap();
    counter.check(primary);
    cluster.restart(backup);
    assert_eq!(cluster.wait_for_primary_and_backup(), [primary, backup]);
    assert!(is_intact(&cluster, primary) && is_intact(&cluster, backup));
    assert_eq!(verify(&cluster), None);

    // No command is needed, and no replica is replaced.
    let pids = [primary, backup].map(|host| cluster.status(host).pid);
    damage(&cluster, primary, "b");
    damage(&cluster, backup, "a");
    eventually("the scrub has repaired both", || (is_intact(&cluster, 0) && is_intact(&cluster, 1)).then_some(()));
    eventually("the status counts it", || (cluster.status(backup).devices.repaired_blocks == 1).then_some(()));

    for strategy in ["journal", "lockstep"] {
        cluster.run_ok(0, &["protect", "vm", "--strategy", strategy]);
        for host in [primary, backup] {
            damage_at(&cluster, host, 0);
            damage_at(&cluster, host, 4096);
            assert!(verify(&cluster).is_some());
            eventually("the metadata is written again", || Volume::open(&image(&cluster, host)).ok());
            eventually("the replicas are equal", || verify(&cluster).is_none().then_some(()));
        }
    }

    // The copies are equal, and both are wrong.
    damage(&cluster, primary, "a");
    damage(&cluster, backup, "a");
    let report = verify(&cluster).expect("the checksums show the damage");
    assert!(report.contains("\"/a\" is DAMAGED"), "{report}");
    counter.wait_for(0, State::Degraded, "/data/a is damaged");
    counter.check(primary);
    session.check();
    assert_eq!([primary, backup].map(|host| cluster.status(host).pid), pids);
}

#[test]
fn backup_whose_disk_has_lost_writes_takes_over_and_destroys_nothing() {
    let cluster = Cluster::start(2);
    let mut counter = start_with_files(&cluster);
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let read_when_equal = || {
        eventually("the replicas are equal", || verify(&cluster).is_none().then_some(()));
        std::fs::read(image(&cluster, backup)).unwrap()
    };
    counter.check(backup);
    let old = read_when_equal();
    counter.check(backup);
    let new = read_when_equal();
    let file = File::options().write(true).open(image(&cluster, backup)).unwrap();
    for (index, (old, new)) in old.chunks(4096).zip(new.chunks(4096)).enumerate() {
        if old != new {
            file.write_all_at(old, index as u64 * 4096).unwrap();
        }
    }
    // Only a resync without the dirty map sends the older blocks. The workload writes nothing from here on.
    power_off(&cluster, &[primary]);
    std::fs::remove_file(image(&cluster, primary).with_added_extension("pollux-changes")).unwrap();
    let log = cluster.host_dir(backup).join("workloads/vm/log");
    eventually("the new primary has noticed it", || {
        std::fs::read_to_string(&log).ok()?.contains("lacks commits that were flushed").then_some(())
    });
    let commit = |host| Volume::open(&image(&cluster, host)).ok()?.commit_number();
    eventually("it has written its log again", || (commit(backup)? > commit(primary)?).then_some(()));
    cluster.restart(primary);
    assert_eq!(cluster.wait_for_primary_and_backup(), [backup, primary]);
    eventually("the data is intact", || verify(&cluster).is_none().then_some(()));
    cluster.run_ok(backup, &["restart", "vm"]);
    counter.check(backup);
}

/// Copies `files` of the state directory of `host` beside the hosts, while its daemon is paused and its replica idle.
fn save(cluster: &Cluster, host: usize, files: &[&str]) {
    let daemon = cluster.daemon_pid(host);
    signal_process(daemon, Signal::STOP);
    for (index, file) in files.iter().enumerate() {
        copy_directory(cluster, &format!("{}/{file}", name(host)), &format!("saved{index}"));
    }
    signal_process(daemon, Signal::CONT);
}

fn restore(cluster: &Cluster, host: usize, files: &[&str]) {
    for (index, file) in files.iter().enumerate() {
        copy_directory(cluster, &format!("saved{index}"), &format!("{}/{file}", name(host)));
    }
}

/// A backup acknowledges the log before it executes it.
fn wait_for_equal_disks(cluster: &Cluster) {
    eventually("the backup has written its disk", || verify(cluster).is_none().then_some(()));
}

/// Checks that the workload stays down, and continues it from the copy that the cluster proposes.
fn recover_from(cluster: &Cluster, backup: usize) {
    let cause = eventually("the workload is down", || {
        let diagnosis = cluster.client(backup).workload("vm").ok()?.info().ok()?.diagnosis;
        Some(diagnosis.cause).filter(|cause| diagnosis.state == State::Down && cause.contains("has lost writes"))
    });
    assert_eq!(cause.matches("has commit ").count(), 2, "{cause}");
    let listed = copies(cluster, backup);
    assert_eq!(listed[0].host.0, name(backup));
    assert!(listed[1].losses.iter().any(|loss| loss.contains("with writes that this one lacks")), "{listed:?}");
    cluster.run_ok(backup, &["cluster", "recover", "vm", "--from", &name(backup), "--yes"]);
}

#[test]
fn restored_host_and_disk_that_has_lost_writes_roll_nothing_back() {
    let cluster = Cluster::start(2);
    let mut counter = Counter::start(&cluster, "");
    for is_whole_host in [true, false] {
        let [primary, backup] = cluster.wait_for_primary_and_backup();
        let volume = relative_volume_file(&cluster, primary);
        let files: &[&str] = if is_whole_host { &["workloads", "volumes", "store.json"] } else { &[&volume] };
        counter.check(0);
        save(&cluster, primary, files);
        counter.check(0);
        wait_for_equal_disks(&cluster);
        power_off(&cluster, &[0, 1]);
        restore(&cluster, primary, files);
        cluster.restart(0);
        cluster.restart(1);
        // The host may have reported since, and then notices the restore by itself.
        counter.wait_for(backup, State::Down, "");
        eventually("the copies are compared", || {
            let listed = copies(&cluster, backup);
            listed.iter().all(|info| info.copy.as_ref().is_some_and(|copy| copy.commits().is_some())).then_some(())
        });
        if files.len() == 1 {
            recover_from(&cluster, backup);
        } else {
            assert!(copies(&cluster, backup).iter().all(|info| !info.losses.is_empty()));
            cluster.run_ok(backup, &["cluster", "recover", "vm", "--from", &name(backup), "--yes"]);
        }
        counter.check(0);
    }
}

#[test]
fn older_disk_of_a_vm_rolls_nothing_back() {
    let cluster = Cluster::start(2);
    let mut client = cluster.run_workload(MachineKind::Riscv);
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let disk = relative_volume_file(&cluster, primary);
    let files = [&*disk, &format!("{disk}.pollux-commit")];
    let flushes = || pollux_storage::commit::read(&cluster.host_dir(primary).join(files[0]), Default::default());
    save(&cluster, primary, &files);
    let saved = flushes().expect("read the count");
    eventually("the guest has flushed a few times", || {
        client.check();
        flushes().filter(|count| *count > saved + 1)
    });
    wait_for_equal_disks(&cluster);
    power_off(&cluster, &[0, 1]);
    restore(&cluster, primary, &files);
    cluster.restart(0);
    cluster.restart(1);
    recover_from(&cluster, backup);
    client.check_restarted();
}

#[test]
fn clone_of_a_running_host_does_not_act() {
    let cluster = Cluster::start(1);
    let mut counter = Counter::start(&cluster, "--no-protect");
    counter.check(0);
    let mut session = counter.session(0);
    let clone = cluster.directory().join("clone");
    std::fs::create_dir(&clone).unwrap();
    for file in ["host.json", "record.key", "store.json", "trust", "workloads", "volumes"] {
        copy_directory(&cluster, &format!("{}/{file}", name(0)), &format!("clone/{file}"));
    }
    let dir = pollux_daemon::HostDir(clone.clone());
    let mut config = dir.read_config().unwrap().expect("the host is a member");
    config.address = pollux_testbed::free_address().expect("find a free port");
    config.network.publish_address = Some([127, 0, 9, 9].into());
    dir.set_config(Some(&config)).unwrap();
    dir.create().unwrap();
    let mut daemon = cluster.helper_command(crate::common::release_binary());
    daemon.args(["serve", "daemon", "--host-dir"]).arg(&clone).stderr(std::process::Stdio::null());
    let mut daemon = daemon.spawn().expect("start the clone's daemon");
    eventually("the clone gives up", || {
        let stale = pollux_api::DaemonClient::local(&clone).hosts().ok()?.stale?;
        stale.contains("another daemon with this name").then_some(())
    });
    assert!(cluster.run_ok(0, &["events", "--until=0s"]).contains("that host was cloned"));
    counter.wait_for(0, State::Unprotected, "");
    session.check();
    daemon.kill().and_then(|()| daemon.wait()).expect("kill the clone's daemon");
}
