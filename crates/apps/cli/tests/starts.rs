//! Starting on disk images from an earlier run, and the handling of signals.
//!
//! An image's *label* records the workload and the generation (failover number) that last used it, so that a stale
//! image can be rejected.

use crate::common::*;
use pollux_api::ProtectionState;
use std::fs;
use std::path::Path;

/// Starts a VM on `disk` in a new runtime directory, and stops it again. With `store` it is a replica; otherwise it
/// runs in the foreground. If the store or the disk's label prevents the start, returns the VM's log as the error.
fn try_start_on(disk: &str, name: &str, store: Option<&str>, allowed: Option<&str>) -> Result<(), String> {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let flags = [&TINY_VM[..], &["--name", name, "--disk", disk]].concat();
    let mut vm = match store {
        Some(store) => {
            let allow_stale_disks = allowed.map(|label| label.parse().unwrap()).into_iter().collect();
            let host = HostConfig { store: Some(store.into()), allow_stale_disks, ..HostConfig::default() };
            host.spawn_replica(dir, name, PRIMARY, &flags)
        }
        None => {
            let mut args = strings(&[&["run"], &flags[..]].concat());
            args.extend(allowed.map(|label| format!("--allow-stale-disk={label}")));
            spawn(dir, name, &[], &args)
        }
    };
    let is_running = eventually("the VM runs or exits", || match vm.is_running() {
        true => status(dir, name).ok().filter(|status| status.machine.icount > 0).map(|_| true),
        false => Some(false),
    });
    if is_running {
        vm.signal(Signal::INT);
    }
    vm.expect_exit(if is_running { 0 } else { 70 });
    if is_running { Ok(()) } else { Err(vm.log()) }
}

#[track_caller]
fn assert_rejected(start: Result<(), String>, expected: &[&str]) {
    let log = start.expect_err("the start is rejected");
    assert!(expected.iter().all(|text| log.contains(text)), "{expected:?}: {log}");
}

#[track_caller]
fn wait_for_label(disk: &str, generation: u64) {
    eventually("the label has the generation", || (label_generation(disk) == Some(generation)).then_some(()));
}

fn label_generation(disk: &str) -> Option<u64> {
    pollux_storage::label::read(Path::new(disk)).unwrap().map(|label| label.generation)
}

#[test]
fn stale_image_of_a_dead_primary_is_rejected() {
    let mut pair = Pair::start(&PairOptions::default());
    let [stale, newest] = &pair.disks.clone().map(|disk| disk.display().to_string());
    for disk in [stale, newest].iter() {
        wait_for_label(disk, 1);
    }
    pair.client();
    pair.primary.kill();
    wait_for_label(newest, 2);
    let survivor = wait_for_role(&pair.dir, "backup", Role::Unprotected);
    assert_eq!(survivor.protection, ProtectionState::TookOver);
    assert!(survivor.peer.is_some() && survivor.timeline.live_ns > survivor.timeline.started_ns);
    let store = store(&pair.dir);
    let store = Some(store.as_str());
    assert_rejected(
        try_start_on(stale, "vm", None, None),
        &["primary.img", "vm (generation 1", "--allow-stale-disk vm@1"],
    );
    assert_rejected(try_start_on(stale, "vm", store, None), &["is held by"]);
    pair.backup.signal(Signal::TERM);
    pair.backup.expect_exit(0);
    assert_rejected(try_start_on(stale, "vm", store, None), &["is stale", "--allow-stale-disk vm@1"]);
    assert_rejected(try_start_on(newest, "vm", None, Some("vm@1")), &["--allow-stale-disk vm@2"]);
    assert_rejected(try_start_on(newest, "other", store, None), &["does not belong to other"]);
    let record = ["run", "--record", &path_in(&pair.dir, "r.log"), "--kernel", TINY, "--disk", stale];
    let (status, error) = run_expect_err(&pair.dir, &record);
    assert_eq!((status, error.code), (Some(70), ErrorCode::HeldElsewhere), "{error}");
    assert_eq!(try_start_on(newest, "vm", store, None), Ok(()));
    assert_eq!(label_generation(newest), Some(4));
    assert_eq!(try_start_on(stale, "vm", None, Some("vm@1")), Ok(()));
    assert_eq!(label_generation(stale), None, "a start without a store removes the label");
}

#[test]
fn image_of_a_lost_backup_becomes_stale() {
    let mut pair = Pair::start(&PairOptions::default());
    assert_eq!(pair.primary_status().expect("query the status").protection, ProtectionState::Protected);
    let [newest, stale] = &pair.disks.clone().map(|disk| disk.display().to_string());
    wait_for_label(stale, 1);
    pair.backup.kill();
    wait_for_label(newest, 2);
    let status = wait_for_role(&pair.dir, "vm", Role::Unprotected);
    assert_eq!(status.protection, ProtectionState::BackupLost);
    assert!(status.timeline.won_ns > status.timeline.started_ns);
    pair.primary.signal(Signal::INT);
    pair.primary.expect_exit(0);
    let store = store(&pair.dir);
    assert_rejected(try_start_on(stale, "vm", Some(&store), None), &["is stale", "--allow-stale-disk vm@1"]);
    assert_eq!(try_start_on(newest, "vm", Some(&store), None), Ok(()));
}

#[test]
fn label_of_a_shared_image_follows_the_failover() {
    let mut pair = Pair::start(&PairOptions { shared: true, ..PairOptions::default() });
    let image = pair.disks[0].display().to_string();
    assert_eq!(label_generation(&image), Some(1));
    pair.primary.kill();
    wait_for_label(&image, 2);
    assert_rejected(try_start_on(&format!("{image},mode=shared"), "vm", None, None), &["--allow-stale-disk vm@2"]);
}

#[test]
fn vm_under_nohup_ignores_sighup() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let dir_path = dir.path();
    let args = ["run", "--name", "vm", "--kernel", TINY, "--memory", "16M", "--console", "none"];
    let mut vm = spawn(dir_path, "vm", &strings(&["nohup"]), &strings(&args));
    eventually("the VM is running", || status(dir_path, "vm").ok());
    vm.signal(Signal::HUP);
    assert!(vm.wait(ms(300)).is_none(), "nohup ignores SIGHUP:\n{}", vm.log());
    vm.signal(Signal::TERM);
    vm.expect_exit(0);
}

/// Returns all descendants of `pid`.
fn descendants(pid: u32) -> Vec<u32> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let children = tasks.filter_map(|task| fs::read_to_string(task.path().join("children")).ok());
    let children: Vec<u32> =
        children.flat_map(|list| list.split(' ').filter_map(|pid| pid.parse().ok()).collect::<Vec<_>>()).collect();
    children.iter().flat_map(|&child| [vec![child], descendants(child)].concat()).collect()
}

#[test]
fn killed_demo_leaves_no_process() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let dir_path = dir.path();
    let demo = spawn(dir_path, "demo", &[], &strings(&["demo", "--built-in", "--interval", "60s"]));
    let is_replica =
        |pid: &u32| fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|args| args.contains("\0replica\0"));
    let (processes, replica) = eventually("a pair runs", || {
        let all = descendants(demo.child.id());
        all.iter().copied().filter(is_replica).nth(1).map(|replica| (all.clone(), replica))
    });
    // A stopped process must be killed too.
    let stopped = rustix::process::Pid::from_raw(replica as i32).expect("the PID is valid");
    rustix::process::kill_process(stopped, Signal::STOP).expect("send SIGSTOP");
    demo.signal(Signal::KILL);
    let is_alive = |pid: &u32| fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "));
    eventually("all processes have exited", || (!processes.iter().any(is_alive)).then_some(()));
}
