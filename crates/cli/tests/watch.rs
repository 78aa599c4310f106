//! An observer outlives what it observes, and what it has found can be gone back to.

use crate::common::guest::*;
use crate::common::*;
use pollux_api::spec::{Strategy, StrategyKind};
use pollux_vmm::inspect::Window;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const HUNG: &str = "touch has waited for";
const PANIC: &str = "the kernel has panicked";

/// The flags of a replica: the file has the table `[watch]`, which no flag of `pollux run` sets.
fn flags(dir: &Path) -> Vec<String> {
    let table = "[machine.riscv]\n[watch]\ninterval = '200ms'\nhung = '1s'\n";
    let text = format!("{table}on = ['panic=record:{}']\n", path_in(dir, "kept"));
    std::fs::write(dir.join("watch.toml"), text).expect("room");
    vec![path_in(dir, "watch.toml")]
}

fn backup_flags(dir: &Path) -> Vec<String> {
    strings(&[
        "--history-dir",
        &path_in(dir, "history"),
        "--console",
        &format!("socket={}", path_in(dir, "survivor")),
    ])
}

#[test]
#[ignore = "needs a Debian image"]
fn a_watcher_outlives_its_backup_its_primary_and_the_guest_and_a_replay_finds_the_same() {
    let image = image();
    let dir = tempfile::tempdir().expect("a directory");
    let f = dir.path();
    let (mut vm, first) = debian_pair(f, &flags(f), &backup_flags(f));
    vm.wait_for_shell();
    let kept = f.join("kept");
    eventually("the history has its snapshot", || Window::open(&replica(f, "backup")).ok());
    let watcher = spawn(f, "watcher", &[], &strings(&["observe", "backup", "watch"]));
    let finds = |what: &str, role: Role| {
        wait_for_role(f, "backup", role);
        // Only a check from now on counts.
        request(f, "backup", ReplicaRequest::Findings { findings: Vec::new() });
        wait_for(f, "backup", what, |status| {
            status.findings.iter().flatten().any(|text| text.contains(what))
        });
    };
    vm.ask("cat /usr/bin/touch > /dev/null; fsfreeze -f / && { touch /stuck & }");
    finds(HUNG, Role::Backup);

    // Its next look begins, and gets no answer.
    first.signal(Signal::STOP);
    std::thread::sleep(Duration::from_millis(500));
    drop(first);
    wait_for_role(f, "vm", Role::Solo);
    let _second =
        protect(f, "vm", "backup", &[kernel_args(image, &f.join("backup.img")), backup_flags(f)].concat());
    finds(HUNG, Role::Backup);

    vm.process.signal(Signal::KILL);
    finds(HUNG, Role::Solo);
    let mut console = std::os::unix::net::UnixStream::connect(f.join("survivor")).expect("a console");
    std::io::Write::write_all(
        &mut console,
        b"echo 0 > /proc/sys/kernel/panic; echo c > /proc/sysrq-trigger\n",
    )
    .expect("typed");
    finds(PANIC, Role::Solo);
    let kept = eventually("the history is kept", || {
        Some(std::fs::read_dir(&kept).ok()?.next()?.ok()?.path())
            .filter(|kept| kept.join("finding.json").metadata().is_ok_and(|file| file.len() > 0))
    });
    assert!(watcher.log().contains(PANIC) && !watcher.log().contains("intrusion"), "{}", watcher.log());
    a_replay_confirms(f, &kept);
}

fn a_replay_confirms(f: &Path, kept: &Path) {
    let told: serde_json::Value =
        serde_json::from_slice(&std::fs::read(kept.join("finding.json")).expect("there")).expect("JSON");
    assert_eq!(pollux(f, &["stop", "backup", "--force"]).0, Some(0));
    let newest = kept.join(pollux_vmm::history::recordings(kept, "vm").pop().expect("a recording"));
    let words =
        ["observe", &newest.display().to_string(), "--at", &told["finding"]["icount"].to_string(), "check"];
    eventually("a replay confirms it", || pollux(f, &words).1.contains(PANIC).then_some(()));
}

#[test]
#[ignore = "needs a Debian image"]
fn a_watcher_takes_a_snapshot_of_a_guest_that_has_panicked_and_then_stops_it() {
    let keep = tempfile::tempdir().expect("a directory");
    let dir = keep.path();
    let mut vm = Vm::start(dir, &["run"], &kernel_args(image(), &fresh_disk(image(), dir.join("disk.img"))));
    vm.wait_for_shell();
    let snapshot = format!("panic=snapshot:{}", path_in(dir, "kept"));
    let args = ["observe", "vm", "watch", "--interval", "200ms", "--on", &snapshot, "--on", "panic=stop"];
    let mut watcher = spawn(dir, "watcher", &[], &strings(&args));
    vm.type_line("echo 0 > /proc/sys/kernel/panic; echo c > /proc/sysrq-trigger");
    vm.process.expect_exit(0);
    watcher.signal(Signal::INT);
    watcher.expect_exit(0);
    let kept =
        std::fs::read_dir(dir.join("kept")).expect("a directory").flatten().next().expect("a snapshot");
    let found = succeed(dir, &["observe", &path_in(&kept.path(), pollux_vmm::snapshot::MACHINE), "check"]);
    assert!(found.contains(PANIC), "{found}");
}

/// Overruns an array, and notices much later.
const VICTIM: &str = "
#include <stdlib.h>
#include <unistd.h>
struct { long slots[4], balance; } account = {.balance = 100};
void scribble(long *slots, int count) { while (count--) slots[count] = 0xbad; }
void audit(void) { exit(account.balance != 100); }
int main(void) { account.balance++; scribble(account.slots, 5); usleep(100000); audit(); }";

#[test]
#[ignore = "needs a Debian image and gdb-multiarch"]
fn gdb_goes_back_to_who_spoilt_a_word_of_the_kernel_and_one_of_a_program() {
    pollux_testing::require!("gdb-multiarch");
    let image = image();
    let dir = tempfile::tempdir().expect("a directory");
    let f = dir.path();
    let [log, victim, symbols] = ["log", "victim", "symbols"].map(|name| f.join(name).display().to_string());
    std::fs::write(f.join("victim.c"), VICTIM).expect("room");
    // At addresses that no other program of the guest has.
    let script = "riscv64-linux-gnu-gcc -g -static -Wl,-Ttext-segment=0x7770000 -o victim victim.c && truncate -s 1M victim";
    assert!(Command::new("sh").args(["-c", script]).current_dir(f).status().expect("a shell").success());
    let args = [
        kernel_args(image, &fresh_disk(image, f.join("disk.img"))),
        strings(&["--log", &log, "--disk", &victim]),
    ];
    let mut vm = Vm::start(f, &["debug", "record"], &args.concat());
    vm.wait_for_shell();
    assert_eq!(
        vm.ask("echo 2989 > /proc/sys/kernel/panic; install /dev/vdb /victim; /victim; echo $?"),
        ["1"]
    );
    assert_eq!(pollux(f, &["observe", "vm", "symbols", &symbols]).0, Some(0));
    let (kernel, program) = (format!("symbol-file {symbols}"), format!("symbol-file {victim}"));
    let said = gdb_in(f, "vm", &[&kernel, "print *(int *) &panic_timeout", "info threads"]).join("\n");
    assert!(said.contains("$1 = 2989") && said.contains("redis-server ("), "while it runs: {said}");
    assert_eq!(pollux(f, &["stop", "vm", "--force"]).0, Some(0));
    assert!(vm.process.wait(TIMEOUT).is_some());
    let in_program = [
        &program,
        "break audit",
        "continue",
        "delete",
        "watch -l account.balance",
        "reverse-continue",
        "backtrace",
    ];
    let in_kernel =
        ["delete", &kernel, "watch *(int *) &panic_timeout", "reverse-continue", "info threads 1"];
    let said = gdb_in(f, &log, &[&in_program[..], &in_kernel].concat()).join("\n");
    for words in ["New value = 101", "scribble (", "in main ()", "proc_dointvec", "(bash ("] {
        assert!(said.contains(words), "{words}: {said}");
    }
}

#[test]
fn a_paused_guest_sends_no_response_keeps_its_backup_and_loses_nothing() {
    let mut pair = Pair::start(&Options::tiny(&["--failure-timeout", "3s", "--stall-timeout", "3s"]));
    let (dir, mut client) = (pair.dir.clone(), pair.client());
    let pause = |instance| {
        wait_for(&dir, instance, "it runs", |status| !status.paused && status.role.is_running());
        succeed(&dir, &["vm", "pause", instance]);
        wait_for(&dir, instance, "it is paused", |status| status.paused).machine.icount
    };
    assert_eq!(fail(&dir, &["vm", "pause", "backup"]).1.code, ErrorCode::WrongState);
    let at = pause("vm");
    std::thread::scope(|scope| {
        let work = scope.spawn(|| client.work(ms(200)));
        // Longer than both timeouts.
        std::thread::sleep(ms(3500));
        let status = pair.primary_status().map(|status| (status.machine.icount, status.role));
        assert_eq!((status, work.is_finished()), (Some((at, Role::Primary)), false));
        succeed(&dir, &["vm", "resume", "vm"]);
        work.join().expect("no panic").expect("it continues");
    });
    pause("vm");
    pair.primary.kill();
    client.check().expect("a failover resumes the guest");
    pause("backup");
    let strategy = Strategy { kind: StrategyKind::Checkpoint, ..Strategy::default() };
    assert_eq!(refusal(&dir, "backup", ReplicaRequest::SetStrategy { strategy }), ErrorCode::WrongState);
    let _third = protect(&dir, "backup", "third", &pair.first_host_flags());
    assert!(pair.backup_status().is_some_and(|status| status.paused), "a join does not resume the guest");
    succeed(&dir, &["stop", "backup", "--force"]);
    pair.backup.expect_exit(0);
}
