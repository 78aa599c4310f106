//! `pollux debug gdb` and `last-write` on a native workload (`victim.c`).

use crate::common::*;
use std::process::Command;
use tempfile::TempDir;

/// Returns a directory, and the path of the dynamically linked program in it.
fn compile_victim() -> (TempDir, String) {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/native_machine/victim.c");
    let program = path_in(dir.path(), "victim");
    assert!(
        Command::new("cc").args(["-g", "-w", "-pthread", source, "-o", &program]).status().expect("run cc").success()
    );
    (dir, program)
}

/// Returns a directory, and the path of a recording in it. Only the recording has the program.
fn record_victim() -> (TempDir, String) {
    let (dir, program) = compile_victim();
    let log = path_in(dir.path(), "victim.rec");
    assert_eq!(pollux(dir.path(), &["run", "--record", &log, "--", &program]).0, Some(139));
    std::fs::remove_file(program).unwrap();
    (dir, log)
}

#[track_caller]
fn assert_in_order(output: &str, expected: &[&str]) {
    let mut rest = output;
    for text in expected {
        rest = rest.split_once(text).unwrap_or_else(|| panic!("{text} is missing:\n{output}")).1;
    }
}

#[test]
fn last_write_names_the_instruction_or_the_syscall() {
    let (dir, log) = record_victim();
    let find = |args: &[&str]| run_ok(dir.path(), &[&["debug", "last-write", &log], args].concat());
    let output = find(&["account", "--bytes", "40", "--count", "9"]);
    assert_eq!(output.matches("victim (3), at scribble+0x").count(), 5, "{output}");
    assert_in_order(output.lines().nth(5).expect(&output), &["victim (1), at main+0x", "64000", "became", "65000"]);
    assert_in_order(&find(&["account", "--bytes", "40", "--pid", "2"]), &["victim (2), at main+0x", "became", "07000"]);
    assert_in_order(&find(&["token"]), &["a syscall", "victim (1)", "libc", ": 0x0 became"]);
    assert_eq!(pollux(dir.path(), &["debug", "last-write", &log, "missing"]).0, Some(1));
}

#[test]
#[ignore = "needs gdb-multiarch"]
fn gdb_goes_back_from_a_crash_to_the_write_of_another_thread() {
    pollux_testing::require!("gdb-multiarch");
    let (_dir, log) = record_victim();
    let commands = "continue; backtrace; reverse-stepi; watch -l account.balance; reverse-continue; backtrace; info threads; \
        delete; break scribble; reverse-continue; delete; break audit; continue; monitor ps";
    let expected = [
        "0x0000000000000000 in ??",
        "in audit ()",
        "in main (",
        "Old value = 2989",
        "New value = 101",
        "scribble (",
        "in worker (",
        "Thread 1.1",
        "Thread 1.3",
        "Breakpoint 2, scribble",
        "Breakpoint 3, audit",
        "COMMAND",
    ];
    assert_in_order(&gdb(&log, &commands.split("; ").collect::<Vec<_>>()).join("\n"), &expected);
}

#[test]
#[ignore = "needs gdb-multiarch"]
fn gdb_shows_all_threads_of_a_running_workload() {
    pollux_testing::require!("gdb-multiarch");
    let (dir, program) = compile_victim();
    let mut vm = spawn(dir.path(), "vm", &[], &strings(&["run", "--name=vm", "--", &program, "sleep"]));
    eventually("the program is asleep", || vm.log().contains("asleep").then_some(()));
    let output = gdb_in(dir.path(), "vm", &["thread apply all backtrace", "print account.balance"]).join("\n");
    assert_in_order(&output, &["in worker (", "in main (", "$1 = 2989"]);
    assert!(vm.is_running());
}
