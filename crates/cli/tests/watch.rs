//! An observer outlives what it observes, and what it has found can be gone back to (`POLLUX_TEST_DEBIAN=1`).

mod common;

use common::guest::*;
use common::*;
use pollux_host::control;
use rustix::process::Signal;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const HUNG: &str = "touch has waited for";
const PANIC: &str = "the kernel has panicked";

/// It waits, and keeps a journal. Says where it listens.
fn backup(image: &pollux_image::Image, folder: &Path) -> (Process, String) {
    let path = |name: &str| folder.join(name).display().to_string();
    if !folder.join("backup.img").exists() {
        fresh_disk(image, folder.join("backup.img"));
    }
    let mut words = strings(&[
        "backup",
        "--listen",
        "127.0.0.1:0",
        "--instance",
        "backup",
        "--arbiter",
        &path("arbiter"),
    ]);
    words.extend(strings(&[
        "--disk",
        &path("backup.img"),
        "--disk-hang-ms",
        "60000",
        "--journal",
        &path("journal"),
    ]));
    words.extend(strings(&["--console", &format!("socket={}", path("survivor"))]));
    (
        spawn(folder, "backup", &[], &words),
        eventually("the backup listens", || status(folder, "backup").ok()?.listen),
    )
}

#[test]
fn a_watcher_outlives_its_backup_its_primary_and_the_guest_and_a_replay_finds_the_same() {
    let Some(image) = image() else { return };
    let folder = tempfile::tempdir().expect("a folder");
    let (f, arbiter) = (folder.path(), arbiter(folder.path()));
    let (first, listen) = backup(image, f);
    let pair = [
        "--backup",
        &listen,
        "--arbiter",
        &arbiter,
        "--failure-ms",
        "5000",
        "--stall-ms",
        "60000",
        "--disk-hang-ms",
        "60000",
    ];
    let mut vm = Vm::start(
        f,
        "run",
        &[strings(&pair), kernel_args(image, &fresh_disk(image, f.join("primary.img")))].concat(),
    );
    vm.wait_for_shell();
    let (file, kept) = (f.join("vm.toml").display().to_string(), f.join("kept"));
    let table = format!("[watch]\nevery = 0.2\nhung = 1\non = ['panic=record:{}']", kept.display());
    std::fs::write(&file, table).expect("room");
    eventually("the journal has its snapshot", || control::observe(&f.join("backup.sock")).ok());
    let watcher = spawn(f, "watcher", &[], &strings(&["watch", "backup", "--vm", &file]));
    let finds = |what: &str, role: &str| {
        let since_ms = eventually(role, || status(f, "backup").ok().filter(|s| s.role == role)).findings_ms;
        eventually(what, || {
            status(f, "backup")
                .ok()
                .filter(|s| s.findings_ms > since_ms && s.findings.concat().contains(what))
        });
    };
    vm.ask("cat /usr/bin/touch > /dev/null; fsfreeze -f / && { touch /stuck & }");
    finds(HUNG, "backup");

    // Its next look begins, and gets no answer.
    first.signal(Signal::STOP);
    std::thread::sleep(Duration::from_millis(500));
    drop(first);
    let (_second, listen) = backup(image, f);
    eventually("the VM is alone", || status(f, "vm").ok().filter(|status| status.role == "solo"));
    // It looks for a backup by itself, too, and takes one order at a time.
    eventually("it is protected again", || {
        (pollux(f, &["protect", "vm", "--backup", &listen]).0 == Some(0)).then_some(())
    });
    finds(HUNG, "backup");

    vm.process.signal(Signal::KILL);
    finds(HUNG, "solo");
    let mut console = std::os::unix::net::UnixStream::connect(f.join("survivor")).expect("a console");
    std::io::Write::write_all(
        &mut console,
        b"echo 0 > /proc/sys/kernel/panic; echo c > /proc/sysrq-trigger\n",
    )
    .expect("typed");
    finds(PANIC, "solo");
    let kept = eventually("the journal is kept", || {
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
    let newest = kept.join(pollux_host::journal::recordings(kept, "vm").pop().expect("a recording"));
    let words =
        ["observe", &newest.display().to_string(), "--at", &told["finding"]["icount"].to_string(), "check"];
    eventually("a replay confirms it", || pollux(f, &words).1.contains(PANIC).then_some(()));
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
fn gdb_goes_back_to_who_spoilt_a_word_of_the_kernel_and_one_of_a_program() {
    let Some(image) = image() else { return };
    let folder = tempfile::tempdir().expect("a folder");
    let f = folder.path();
    let [log, victim, symbols] = ["log", "victim", "symbols"].map(|name| f.join(name).display().to_string());
    std::fs::write(f.join("victim.c"), VICTIM).expect("room");
    // At addresses that no other program of the guest has.
    let script = "riscv64-linux-gnu-gcc -g -static -Wl,-Ttext-segment=0x7770000 -o victim victim.c && truncate -s 1M victim";
    assert!(Command::new("sh").args(["-c", script]).current_dir(f).status().expect("a shell").success());
    let args = [
        kernel_args(image, &fresh_disk(image, f.join("disk.img"))),
        strings(&["--log", &log, "--disk", &victim]),
    ];
    let mut vm = Vm::start(f, "record", &args.concat());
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
    assert!(vm.process.wait(PATIENCE).is_some());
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
fn a_paused_guest_answers_nobody_keeps_its_backup_and_loses_nothing() {
    let mut options = Options::default();
    options.primary_args.extend(strings(&["--failure-ms", "2000", "--stall-ms", "2000"]));
    let mut pair = Pair::start(&options);
    pair.wait_paired();
    let mut client = Client::new(pair.service, 1);
    client.wait_ready();
    let folder = pair.folder.clone();
    let pause = |instance| {
        let runs = |status: &pollux_host::status::Status| {
            !status.paused && ["solo", "primary"].contains(&status.role.as_str())
        };
        eventually("it runs", || status(&folder, instance).ok().filter(runs));
        assert_eq!(pollux(&folder, &["pause", instance]).0, Some(0));
        eventually("it stands", || status(&folder, instance).ok().filter(|status| status.paused)).icount
    };
    assert!(pollux(&folder, &["pause", "backup"]).1.contains("the one that runs the VM"));
    let at = pause("vm");
    std::thread::scope(|scope| {
        let work = scope.spawn(|| client.work(Duration::from_millis(200)));
        // For longer than either side waits for one that is silent.
        std::thread::sleep(Duration::from_millis(2500));
        assert_eq!(pair.primary_status().map(|status| (status.icount, status.protected)), Some((at, true)));
        assert_eq!(pollux(&folder, &["resume", "vm"]).0, Some(0));
        work.join().expect("no panic").expect("it goes on");
    });
    pause("vm");
    pair.primary.signal(Signal::KILL);
    client.check().expect("whoever takes it over runs it");
    pause("backup");
    assert!(pollux(&folder, &["strategy", "backup", "checkpoint"]).1.contains("is paused"));
    assert!(pair.primary.wait(PATIENCE).is_some());
    let [arbiter, disk] = [&folder.join("arbiter"), &pair.disks[0]].map(|path| path.display().to_string());
    let words =
        ["backup", "--listen", "127.0.0.1:0", "--instance", "third", "--arbiter", &arbiter, "--disk", &disk];
    let _third = spawn(&folder, "third", &[], &strings(&words));
    let listen = eventually("it listens", || status(&folder, "third").ok()?.listen);
    assert_eq!(pollux(&folder, &["protect", "backup", "--backup", &listen, "--no-wait"]).0, Some(0));
    eventually("a paused VM takes a backup", || {
        pair.backup_status().filter(|status| status.protected && status.paused)
    });
    assert_eq!(pollux(&folder, &["stop", "backup", "--force"]).0, Some(0));
    assert!(pair.backup.wait(PATIENCE).is_some(), "a paused VM can be stopped");
}
