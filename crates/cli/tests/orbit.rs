//! Orbit's tasks, called by real programs through Debian's own driver.
//! What the library promises is tried by `guests/orbit/check.c`; here is where it runs, and what dies meanwhile.

use crate::common::guest::*;
use crate::common::*;
use pollux_api::spec::{Strategy, StrategyKind};
use rustix::process::{Pid, kill_process};
use std::path::{Path, PathBuf};
use std::process::Command;

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../guests/orbit");
const PROMISED: &str = "all is as promised";

/// A disk that is an archive of the examples.
fn examples(dir: &Path) -> PathBuf {
    let script = r#"cp -r "$0" . && make -s -C orbit CC=riscv64-linux-gnu-gcc && tar -cf orbit.tar orbit"#;
    let made = Command::new("sh").args(["-c", script, SOURCES]).current_dir(dir).output().expect("a shell");
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    dir.join("orbit.tar")
}

/// A backup, and its primary with the examples at hand.
fn pair(dir: &Path) -> (Process, Vm) {
    let both = strings(&[
        "--orbit",
        "--failure-timeout",
        "10s",
        "--stall-timeout",
        "60s",
        "--disk",
        &format!("{},readonly,mode=shared", examples(dir).display()),
    ]);
    let (mut vm, backup) =
        debian_pair(dir, &both, &strings(&["--console", &format!("file={}", path_in(dir, "said"))]));
    vm.wait_for_shell();
    vm.ask("cd /root; busybox tar -xf /dev/vdb; cd orbit");
    (backup, vm)
}

/// The copies that a replica has made.
fn copies(replica: &Process) -> Vec<Pid> {
    let parent = format!("PPid:\t{}\n", replica.child.id());
    let own = std::fs::read_dir("/proc").expect("there").flatten().filter(|entry| {
        let status = std::fs::read_to_string(entry.path().join("status")).unwrap_or_default();
        status.contains(&parent) && status.contains("pollux-orbit")
    });
    own.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)).collect()
}

/// Begins a task that never ends, and finds it on the backup's host.
fn endless_task(vm: &mut Vm, backup: &Process) -> Pid {
    eventually("no copy outlives its call", || copies(backup).is_empty().then_some(()));
    vm.type_line("./check outlive");
    let copy = eventually("the backup makes a copy", || copies(backup).pop());
    assert_eq!(copies(&vm.process), []);
    copy
}

fn run_examples(vm: &mut Vm) {
    let deadlock = [
        "transfer waits for journal, created by open_books, held by audit",
        "audit waits for accounts, created by open_books, held by transfer",
    ];
    assert_eq!(vm.ask("./watchdog"), deadlock);
    let keys: std::collections::BTreeSet<_> =
        (1..=4).flat_map(|step| (0..10_000).map(move |n| n * step)).collect();
    let sound = format!("sound: the check has returned, {} entries can go, key 12 is 3", 40_000 - keys.len());
    assert_eq!(
        vm.ask("./compaction"),
        [&sound, "damaged: the check has crashed, 0 entries can go, key 12 is 3"]
    );
    vm.ask("redis-server --port 7 --loadmodule ./redis-save.so --save '' --enable-debug-command yes --daemonize yes --logfile log");
    vm.ask("until redis-cli -p 7 ping; do sleep 0.1; done");
    let said = vm.ask(
        r"printf 'debug populate 20000\norbit.save copy.rdb\nflushall\ndbsize\n' | redis-cli -p 7 | cat",
    );
    assert_eq!(said, ["OK", "saving", "OK", "0"]);
    let said = vm.ask("until grep copy.rdb log; do sleep 0.1; done; redis-check-rdb copy.rdb").join("\n");
    assert!(said.contains("RDB looks OK") && said.contains("20000 keys read"), "{said}");
    vm.ask("redis-cli -p 7 shutdown; until ./compaction; do sleep 0.1; done");
}

#[test]
#[ignore = "needs a Debian image and a RISC-V cross compiler"]
fn tasks_run_on_the_backups_host_do_no_harm_and_are_lost_by_name_with_their_copy_or_their_primary() {
    pollux_testing::require!("make", "riscv64-linux-gnu-gcc");
    let keep = tempfile::tempdir().expect("a directory");
    let dir = keep.path();
    let (backup, mut vm) = pair(dir);
    assert_eq!(vm.ask("./check"), [PROMISED], "{}", backup.log());
    run_examples(&mut vm);
    kill_process(endless_task(&mut vm, &backup), Signal::KILL).expect("it is there");
    vm.wait_for(PROMISED);
    let agreed = || status(dir, "backup").expect("it lives").log.digests_agreed;
    let before = agreed();
    eventually("the backup is still the same machine", || (agreed() > before).then_some(()));
    endless_task(&mut vm, &backup);
    vm.process.signal(Signal::KILL);
    let said = || std::fs::read_to_string(dir.join("said")).ok();
    eventually("the survivor runs the tasks", || said().filter(|said| said.contains(PROMISED)));
}

#[test]
#[ignore = "needs a Debian image and a RISC-V cross compiler"]
fn a_vm_whose_backup_executes_nothing_or_has_died_runs_its_tasks_itself() {
    pollux_testing::require!("make", "riscv64-linux-gnu-gcc");
    let keep = tempfile::tempdir().expect("a directory");
    let dir = keep.path();
    let (backup, mut vm) = pair(dir);
    endless_task(&mut vm, &backup);
    let set = |kind| {
        request(dir, "vm", ReplicaRequest::SetStrategy { strategy: Strategy { kind, ..Strategy::default() } })
    };
    set(StrategyKind::Checkpoint);
    vm.wait_for(PROMISED);
    assert_eq!(vm.ask("./check"), [PROMISED], "{}", vm.process.log());
    set(StrategyKind::Lockstep);
    eventually("the backup executes", || {
        status(dir, "backup").ok().filter(|s| s.strategy.kind == StrategyKind::Lockstep)
    });
    eventually("the primary's copies end", || copies(&vm.process).is_empty().then_some(()));
    let copy = endless_task(&mut vm, &backup);
    backup.signal(Signal::KILL);
    vm.wait_for(PROMISED);
    let program = format!("/proc/{}/exe", copy.as_raw_nonzero());
    eventually("a copy ends with its replica", || std::fs::read_link(&program).err());
}
