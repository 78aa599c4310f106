//! `pollux observe watch` across failures, reverse debugging of the problems that it reports (*findings*), and `pollux
//! pause`.

use crate::common::guest::*;
use crate::common::*;
use pollux_api::spec::{Strategy, StrategyKind};
use pollux_replica::inspect::InspectClient;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const HUNG: &str = "touch has been in uninterruptible sleep";
const PANIC: &str = "the kernel has panicked";

/// Writes a specification file with a `[watch]` table, which no flag of `pollux run` can set. Returns its path as the
/// replica's arguments.
fn flags(dir: &Path) -> Vec<String> {
    let table = "[machine.riscv]\n[watch]\ninterval = '200ms'\nhung = '1s'\n";
    let text = format!("{table}on = ['panic=record:{}']\n", path_in(dir, "kept"));
    std::fs::write(dir.join("watch.toml"), text).unwrap();
    vec![path_in(dir, "watch.toml")]
}

fn backup_flags(dir: &Path) -> Vec<String> {
    strings(&["--history-dir", &path_in(dir, "history"), "--console", &format!("socket={}", path_in(dir, "survivor"))])
}

#[test]
#[ignore = "needs a Debian image"]
fn soak_watch_survives_failovers_and_replay_confirms_its_finding() {
    let image = image();
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let dir_path = dir.path();
    let (mut vm, first_backup) = start_debian_pair(dir_path, &flags(dir_path), &backup_flags(dir_path));
    vm.wait_for_shell();
    let saved = dir_path.join("kept");
    eventually("the history has its snapshot", || InspectClient::open(&replica(dir_path, "backup")).ok());
    // The watcher finds the recordings by the workload's name, which a replica's socket has on a host of its own.
    let backup_host = dir_path.join("backup-host");
    std::fs::create_dir(&backup_host).expect("create a directory");
    std::os::unix::fs::symlink("../backup.sock", backup_host.join("vm.sock")).expect("link the socket");
    let watcher = spawn(&backup_host, "watcher", &[], &strings(&["observe", "vm", "watch"]));
    let expect_finding = |message: &str, role: Role| {
        wait_for_role(dir_path, "backup", role);
        // Clear the findings, so that only a new check can satisfy the test.
        request(dir_path, "backup", ReplicaRequest::Findings { findings: Vec::new(), age_ms: 0 });
        wait_for(dir_path, "backup", message, |status| {
            status.findings.iter().flatten().any(|text| text.contains(message))
        });
    };
    vm.run_command("cat /usr/bin/touch > /dev/null; fsfreeze -f / && { touch /stuck & }");
    expect_finding(HUNG, Role::Backup);

    // Let the watcher's next request hang.
    first_backup.signal(Signal::STOP);
    std::thread::sleep(Duration::from_millis(500));
    drop(first_backup);
    wait_for_role(dir_path, "vm", Role::Unprotected);
    let _second_backup = start_synced_backup(
        dir_path,
        "vm",
        "backup",
        &[kernel_args(image, &dir_path.join("backup.img")), backup_flags(dir_path)].concat(),
    );
    expect_finding(HUNG, Role::Backup);
    wait_for(dir_path, "backup", "its history has a snapshot", |status| status.history.is_recording);

    vm.process.signal(Signal::KILL);
    expect_finding(HUNG, Role::Unprotected);
    let mut console = std::os::unix::net::UnixStream::connect(dir_path.join("survivor")).expect("open the console");
    std::io::Write::write_all(&mut console, b"echo c > /proc/sysrq-trigger\n").expect("write to the console");
    let saved = eventually("the recording is saved", || {
        Some(std::fs::read_dir(&saved).ok()?.next()?.ok()?.path())
            .filter(|saved| saved.join("finding.json").metadata().is_ok_and(|file| file.len() > 0))
    });
    assert!(watcher.log().contains(PANIC) && !watcher.log().contains("intrusion"), "{}", watcher.log());
    check_replay_of_finding(dir_path, &saved);
}

fn check_replay_of_finding(dir_path: &Path, saved: &Path) {
    let report: serde_json::Value =
        serde_json::from_slice(&std::fs::read(saved.join("finding.json")).unwrap()).expect("parse the JSON");
    let newest = saved.join(pollux_replica::history::recordings(saved, "vm").pop().expect("find a recording"));
    let args = ["observe", &newest.display().to_string(), "--at", &report["finding"]["icount"].to_string(), "check"];
    eventually("a replay confirms the finding", || pollux(dir_path, &args).1.contains(PANIC).then_some(()));
}

/// A program that overruns an array, and notices the corruption much later.
const VICTIM: &str = "
#include <stdlib.h>
#include <unistd.h>
struct { long slots[4], balance; } account = {.balance = 100};
void scribble(long *slots, int count) { while (count--) slots[count] = 0xbad; }
void audit(void) { exit(account.balance != 100); }
int main(void) { account.balance++; scribble(account.slots, 5); usleep(100000); audit(); }";

#[test]
#[ignore = "needs a Debian image and gdb-multiarch"]
fn soak_gdb_finds_the_writers_of_kernel_and_user_memory() {
    pollux_testing::require!("gdb-multiarch");
    let image = image();
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let dir_path = dir.path();
    let [log, victim, symbols] = ["log", "victim", "symbols"].map(|name| dir_path.join(name).display().to_string());
    std::fs::write(dir_path.join("victim.c"), VICTIM).unwrap();
    // Link at addresses that no other program in the guest uses.
    let script =
        "riscv64-linux-gnu-gcc -g -static -Wl,-Ttext-segment=0x7770000 -o victim victim.c && truncate -s 1M victim";
    assert!(Command::new("sh").args(["-c", script]).current_dir(dir_path).status().expect("run the shell").success());
    let args = [
        kernel_args(image, &fresh_disk(image, dir_path.join("disk.img"))),
        strings(&["--record", &log, "--disk", &victim]),
    ];
    let mut vm = Vm::start(dir_path, &args.concat());
    vm.wait_for_shell();
    assert_eq!(vm.run_command("echo 2989 > /proc/sys/kernel/panic; install /dev/vdb /victim; /victim; echo $?"), ["1"]);
    assert_eq!(pollux(dir_path, &["observe", "vm", "symbols", &symbols]).0, Some(0));
    let kernel = format!("symbol-file {symbols}");
    let program = format!("symbol-file {victim}");
    let output = gdb_in(dir_path, "vm", &[&kernel, "print *(int *) &panic_timeout", "info threads"]).join("\n");
    assert!(output.contains("$1 = 2989") && output.contains("redis-server ("), "gdb reads the running guest: {output}");
    assert_eq!(pollux(dir_path, &["stop", "vm", "--force"]).0, Some(0));
    assert!(vm.process.wait(TIMEOUT).is_some());
    let in_program =
        [&program, "break audit", "continue", "delete", "watch -l account.balance", "reverse-continue", "backtrace"];
    let in_kernel = ["delete", &kernel, "watch *(int *) &panic_timeout", "reverse-continue", "info threads 1"];
    let output = gdb_in(dir_path, &log, &[&in_program[..], &in_kernel].concat()).join("\n");
    for expected in ["New value = 101", "scribble (", "in main ()", "proc_dointvec", "(bash ("] {
        assert!(output.contains(expected), "{expected}: {output}");
    }
}

#[test]
fn paused_guest_stays_protected_and_loses_nothing() {
    let mut pair = Pair::start(&PairOptions::tiny(&["--stall-timeout", "3s"]));
    let dir = pair.dir.clone();
    let mut client = pair.client();
    let pause = |instance| {
        wait_for(&dir, instance, "the guest is running", |status| !status.paused && status.role.is_primary());
        run_ok(&dir, &["pause", instance]);
        wait_for(&dir, instance, "the guest is paused", |status| status.paused).machine.icount
    };
    assert_eq!(run_expect_err(&dir, &["pause", "backup"]).1.code, ErrorCode::WrongState);
    let at = pause("vm");
    std::thread::scope(|scope| {
        let work = scope.spawn(|| client.run_load(ms(200)));
        // Longer than both timeouts.
        std::thread::sleep(ms(3500));
        let status = pair.primary_status().map(|status| (status.machine.icount, status.role));
        assert_eq!((status, work.is_finished()), (Some((at, Role::Primary)), false));
        run_ok(&dir, &["unpause", "vm"]);
        work.join().expect("join the thread").expect("the client continues after the resume");
    });
    pause("vm");
    pair.primary.kill();
    client.verify().expect("a failover resumes the guest");
    pause("backup");
    let strategy = Strategy { kind: StrategyKind::Checkpoint, ..Strategy::default() };
    assert_eq!(request_error(&dir, "backup", ReplicaRequest::SetStrategy { strategy }), ErrorCode::WrongState);
    let _third = start_synced_backup(&dir, "backup", "third", &pair.flags_reusing_primary_disk());
    assert!(pair.backup_status().is_some_and(|status| status.paused), "a join does not resume the guest");
    run_ok(&dir, &["stop", "backup", "--force"]);
    pair.backup.expect_exit(0);
}
