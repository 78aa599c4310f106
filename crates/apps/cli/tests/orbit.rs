//! Orbit tasks: functions that a guest program runs in a throwaway copy of its machine, preferably on the backup's host.
//!
//! `guests/orbit/check.c` tests the guest library's API. These tests check which host runs a task,
//! and what happens when a process dies meanwhile.

use crate::common::guest::*;
use crate::common::*;
use pollux_api::spec::{Strategy, StrategyKind};
use rustix::process::{Pid, kill_process};
use std::path::{Path, PathBuf};
use std::process::Command;

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../guests/orbit");
const SUCCESS_LINE: &str = "all is as promised";

/// Builds the examples, and returns a tar archive of them for use as a disk.
fn build_examples(dir: &Path) -> PathBuf {
    let script = r#"cp -r "$0" . && make -s -C orbit CC=riscv64-linux-gnu-gcc && tar -cf orbit.tar orbit"#;
    let output = Command::new("sh").args(["-c", script, SOURCES]).current_dir(dir).output().expect("run the shell");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    dir.join("orbit.tar")
}

/// Starts a pair, and unpacks the examples in the guest.
fn start_pair(dir: &Path) -> (Process, Vm) {
    let common_flags =
        strings(&["--orbit", "--disk", &format!("{},readonly,mode=shared", build_examples(dir).display())]);
    let (mut vm, backup) =
        start_debian_pair(dir, &common_flags, &strings(&["--console", &format!("file={}", path_in(dir, "said"))]));
    vm.wait_for_shell();
    vm.run_command("cd /root; busybox tar -xf /dev/vdb; cd orbit");
    (backup, vm)
}

/// Returns the replica's child processes that run copies of the VM.
fn copy_processes(replica: &Process) -> Vec<Pid> {
    let parent = format!("PPid:\t{}\n", replica.child.id());
    let children = std::fs::read_dir("/proc").unwrap().flatten().filter(|entry| {
        let status = std::fs::read_to_string(entry.path().join("status")).unwrap_or_default();
        status.contains(&parent) && status.contains("pollux-orbit")
    });
    children.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)).collect()
}

/// Starts a task that never ends, and returns its process on the backup's host.
fn start_endless_task(vm: &mut Vm, backup: &Process) -> Pid {
    eventually("no copy outlives its call", || copy_processes(backup).is_empty().then_some(()));
    vm.type_line("./check outlive");
    let copy = eventually("the backup makes a copy", || copy_processes(backup).pop());
    assert_eq!(copy_processes(&vm.process), []);
    copy
}

fn run_examples(vm: &mut Vm) {
    let deadlock = [
        "transfer waits for journal, created by open_books, held by audit",
        "audit waits for accounts, created by open_books, held by transfer",
    ];
    assert_eq!(vm.run_command("./watchdog"), deadlock);
    let keys: std::collections::BTreeSet<_> = (1..=4).flat_map(|step| (0..10_000).map(move |n| n * step)).collect();
    let intact = format!("sound: the check has returned, {} entries can go, key 12 is 3", 40_000 - keys.len());
    assert_eq!(
        vm.run_command("./compaction"),
        [&intact, "damaged: the check has crashed, 0 entries can go, key 12 is 3"]
    );
    vm.run_command("redis-server --port 7 --loadmodule ./redis-save.so --save '' --enable-debug-command yes --daemonize yes --logfile log");
    vm.run_command("until redis-cli -p 7 ping; do sleep 0.1; done");
    let output = vm
        .run_command(r"printf 'debug populate 20000\norbit.save copy.rdb\nflushall\ndbsize\n' | redis-cli -p 7 | cat");
    assert_eq!(output, ["OK", "saving", "OK", "0"]);
    let output = vm.run_command("until grep copy.rdb log; do sleep 0.1; done; redis-check-rdb copy.rdb").join("\n");
    assert!(output.contains("RDB looks OK") && output.contains("20000 keys read"), "{output}");
    vm.run_command("redis-cli -p 7 shutdown; until ./compaction; do sleep 0.1; done");
}

#[test]
#[ignore = "needs a Debian image and a RISC-V cross compiler"]
fn tasks_run_on_the_backup_and_their_loss_is_reported() {
    pollux_testing::require!("make", "riscv64-linux-gnu-gcc");
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let (backup, mut vm) = start_pair(dir);
    assert_eq!(vm.run_command("./check"), [SUCCESS_LINE], "{}", backup.log());
    run_examples(&mut vm);
    kill_process(start_endless_task(&mut vm, &backup), Signal::KILL).unwrap();
    vm.wait_for(SUCCESS_LINE);
    let digests_agreed = || status(dir, "backup").expect("query the backup's status").log.digests_agreed;
    let before = digests_agreed();
    eventually("the replicas' digests still agree", || (digests_agreed() > before).then_some(()));
    start_endless_task(&mut vm, &backup);
    vm.process.signal(Signal::KILL);
    let output = || std::fs::read_to_string(dir.join("said")).ok();
    eventually("the survivor runs the tasks", || output().filter(|output| output.contains(SUCCESS_LINE)));
}

#[test]
#[ignore = "needs a Debian image and a RISC-V cross compiler"]
fn soak_primary_runs_tasks_without_an_executing_backup() {
    pollux_testing::require!("make", "riscv64-linux-gnu-gcc");
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let (backup, mut vm) = start_pair(dir);
    start_endless_task(&mut vm, &backup);
    let set_strategy =
        |kind| request(dir, "vm", ReplicaRequest::SetStrategy { strategy: Strategy { kind, ..Strategy::default() } });
    set_strategy(StrategyKind::Checkpoint);
    vm.wait_for(SUCCESS_LINE);
    assert_eq!(vm.run_command("./check"), [SUCCESS_LINE], "{}", vm.process.log());
    set_strategy(StrategyKind::Lockstep);
    eventually("the backup executes", || {
        status(dir, "backup").ok().filter(|s| s.strategy.kind == StrategyKind::Lockstep)
    });
    eventually("the primary's copies end", || copy_processes(&vm.process).is_empty().then_some(()));
    let copy = start_endless_task(&mut vm, &backup);
    backup.signal(Signal::KILL);
    vm.wait_for(SUCCESS_LINE);
    let program = format!("/proc/{}/exe", copy.as_raw_nonzero());
    eventually("a copy exits with its replica", || std::fs::read_link(&program).err());
}

/// Returns the flags of a native workload that waits, and has `/check`.
fn native_flags(dir: &Path) -> Vec<String> {
    std::fs::create_dir_all(dir.join("root/root")).unwrap();
    cluster::copy_shell(&dir.join("root"));
    let args = ["-O2", "-static", "-pthread", "check.c", "orbit.c", "-o", &path_in(dir, "root/check")];
    assert!(Command::new("cc").args(args).current_dir(SOURCES).status().expect("run cc").success());
    let spec = "[machine.native]\nrootfs = 'root'\ncommand = ['/bin/sh', '-c', 'read line < /dev/ptmx']\n";
    std::fs::write(dir.join("spec.toml"), spec).unwrap();
    strings(&[path_in(dir, "spec.toml").as_str(), "--orbit", "--digest-interval=200ms"])
}

#[test]
fn native_tasks_run_on_the_backup_and_after_a_failover() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let flags = native_flags(temp.path());
    let primary = HostConfig::default().start_unprotected_primary(dir, "vm", &flags);
    let backup = start_synced_backup(dir, "vm", "backup", &flags);
    let shell = |instance, script| run_ok(dir, &["exec", instance, "/bin/sh", "-c", script]);
    let start_endless_task = || {
        eventually("no copy outlives its call", || copy_processes(&backup).is_empty().then_some(()));
        shell("vm", "/check outlive > /tmp/said 2>&1 &");
        let copy = eventually("the backup makes a copy", || copy_processes(&backup).pop());
        assert_eq!(copy_processes(&primary), []);
        copy
    };
    let wait_for_retry = |instance| {
        eventually("the lost call is repeated", || {
            shell(instance, "read a < /tmp/said; echo $a").contains(SUCCESS_LINE).then_some(())
        });
    };
    assert!(shell("vm", "/check").contains(SUCCESS_LINE));
    let copy = start_endless_task();
    assert!(shell("vm", "/check 2>&1; :").contains("busy"));
    let worker = eventually("the copy has a worker", || pollux_native::find_guest_process(copy.as_raw_pid() as u64));
    kill_process(copy, Signal::KILL).unwrap();
    wait_for_retry("vm");
    eventually("the worker exits with its copy", || std::fs::read_link(format!("/proc/{worker}/exe")).err());
    let digests = status(dir, "backup").expect("query the status").log.digests_agreed;
    start_endless_task();
    wait_for(dir, "backup", "the replicas still agree", |status| status.log.digests_agreed > digests);
    primary.signal(Signal::KILL);
    eventually("the backup takes over", || {
        (pollux(dir, &["exec", "backup", "/bin/sh", "-c", ":"]).0 == Some(0)).then_some(())
    });
    wait_for_retry("backup");
}

#[test]
fn native_tasks_run_beside_a_computation_and_are_replayed() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let log = path_in(temp.path(), "orbit.rec");
    let spec = &native_flags(dir)[0];
    let script = "while :; do :; done & /check instants && kill $! && /check";
    run_ok(dir, &["run", spec, "--orbit", "--record", &log, "--", "/bin/sh", "-c", script]);
    assert!(pollux(dir, &["debug", "replay", &log]).1.contains(SUCCESS_LINE));
    assert!(pollux(dir, &["run", spec, "--", "/check"]).1.contains("no port for tasks"));
}

#[test]
fn native_tasks_see_each_kind_of_memory_as_it_was_at_the_call() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let spec = &native_flags(dir)[0];
    let volume = format!("{}:/data", path_in(dir, "data.img"));
    let output = run_ok(dir, &["run", spec, "--orbit", "--volume", &volume, "--", "/check", "large", "/data/file"]);
    assert!(output.contains(SUCCESS_LINE), "{output}");
}
