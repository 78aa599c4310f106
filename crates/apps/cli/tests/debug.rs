//! `pollux debug gdb` with a real gdb, and `pollux debug last-*`, in a recording of the embedded guest.

use crate::common::*;
use pollux_machine::{HeapMemory, Restore, RestoreBuilder};
use pollux_riscv::RiscvMachine;
use pollux_types::GuestAddr;
use serde_json::Value;
use std::path::Path;

/// Records the embedded guest under a CPU load.
fn record(dir: &Path) -> String {
    record_tiny(dir, &["--append", "load=1"], |status| status.machine.icount > 3 * START_ICOUNT)
}

/// An instruction count at which the guest's CPU load is running.
const START_ICOUNT: u64 = 3_000_000;

/// The size of the buffer that the guest's CPU load writes again and again: `BLOCK` in `guests/tiny/tiny.h`.
const LOAD_BYTES: u64 = 4096;

/// Returns the address of a word in the load's buffer.
///
/// A word outside it, such as the count of timer interrupts, changes too rarely, and only in some recordings.
fn find_changing_word(dir: &Path, log: &str) -> u64 {
    let machines = [START_ICOUNT, START_ICOUNT + 1_000_000].map(|until| {
        let path = dir.join(until.to_string());
        let args = ["debug", "replay", "--quiet", log, "--until", &until.to_string(), "--snapshot"];
        let (code, output) = pollux(dir, &[&args[..], &[&path.display().to_string()]].concat());
        assert_eq!(code, Some(0), "{output}");
        let mut builder = RiscvMachine::builder(Box::new(HeapMemory));
        builder.push(&std::fs::read(path).unwrap()).expect("load the snapshot");
        builder.finish().expect("restore the machine")
    });
    let word = |machine: &RiscvMachine, at: u64| machine.ram().read_u64(GuestAddr(at)).expect("the address is in RAM");
    let has_changed = |at: u64| word(&machines[0], at) != word(&machines[1], at);
    let mut candidates = (0x8020_0000u64..0x8040_0000).step_by(8);
    let start = candidates.find(|&start| (start..start + LOAD_BYTES).step_by(8).all(has_changed));
    // The changed range can begin with a variable that precedes the buffer.
    start.expect("find the load's buffer") + LOAD_BYTES / 4
}

#[test]
#[ignore = "needs gdb-multiarch"]
fn gdb_watchpoints_work_forwards_and_backwards() {
    pollux_testing::require!("gdb-multiarch");
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let log = record(dir.path());
    let word = find_changing_word(dir.path(), &log);
    let output = gdb(
        &log,
        &[
            &format!("monitor go {START_ICOUNT}"),
            "maintenance flush register-cache",
            &format!("set $word = {word:#x}"),
            "watch *(long *) $word",
            "continue",
            "printf \"first %lx %lx\\n\", $pc, *(long *) $word",
            "continue",
            "printf \"second %lx %lx\\n\", $pc, *(long *) $word",
            "reverse-continue",
            "printf \"before %lx %lx\\n\", $pc, *(long *) $word",
            "x/i $pc",
            "delete",
            "stepi",
            "printf \"behind %lx %lx\\n\", $pc, *(long *) $word",
            "reverse-stepi",
            "printf \"again %lx %lx\\n\", $pc, *(long *) $word",
            "break *$pc",
            "reverse-continue",
            "printf \"earlier %lx\\n\", $pc",
            "info threads",
            "monitor where",
            "monitor nonsense",
            "printf \"control %lx %lx\\n\", $satp, $mstatus",
            "set $a0 = 1",
            "delete",
            "reverse-continue",
        ],
    );
    let text = output.join("\n");
    let fields = |prefix: &str| -> Vec<String> {
        let line =
            output.iter().find_map(|line| line.strip_prefix(prefix)).unwrap_or_else(|| panic!("{prefix}: {text}"));
        line.split_whitespace().map(str::to_owned).collect()
    };
    let first = fields("first ");
    let second = fields("second ");
    let before = fields("before ");
    let after = fields("behind ");
    let again = fields("again ");
    assert_ne!(first[1], second[1], "the word has changed: {text}");
    assert_eq!(before[1], first[1], "the value before the second write: {text}");
    assert_eq!(after, second, "one step executes the write: {text}");
    assert_eq!(again, before, "{text}");
    assert!(output.iter().any(|line| line.starts_with("=> ") && line.contains("\ts")), "a store: {text}");
    assert_eq!(fields("earlier "), before[..1], "{text}");
    assert!(text.contains("(kernel)") && text.contains("icount "), "{text}");
    assert!(text.contains("Usage: monitor"), "{text}");
    assert_ne!(fields("control ")[1], "0", "{text}");
    assert!(text.contains("Could not write register"), "a recording is read-only: {text}");
    assert!(text.contains("No more reverse-execution history"), "the start of the recording: {text}");
}

#[test]
fn last_write_finds_the_writers_of_a_word() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let log = record(dir.path());
    let dir_path = dir.path();
    let word = format!("{:#x}", find_changing_word(dir_path, &log));
    let before = (START_ICOUNT + 1_000_000).to_string();
    let last_write = |address: &str, extra_flags: &[&str]| {
        pollux(dir_path, &[&["debug", "last-write", &log, address, "--before", &before][..], extra_flags].concat())
    };
    let (code, output) = last_write(&word, &["--count", "3", "--json"]);
    assert_eq!(code, Some(0), "{output}");
    let events: Vec<Value> = output.lines().map(|line| serde_json::from_str(line).expect("parse the JSON")).collect();
    assert_eq!(events.len(), 3, "{output}");
    for pair in events.windows(2) {
        assert!(pair[0]["icount"].as_u64() > pair[1]["icount"].as_u64(), "newest first: {output}");
        assert_eq!(pair[0]["old"], pair[1]["new"], "no write is missed: {output}");
    }
    let (code, interpreted) = last_write(&word, &["--count", "3", "--json", "--engine", "interpreter"]);
    assert_eq!((code, interpreted), (Some(0), output), "both engines agree");
    let (code, output) = last_write("0x80200000", &[]);
    assert!(code == Some(1) && output.contains("no such event"), "{output}");
    let (code, output) = last_write("0x10", &[]);
    assert!(code == Some(1) && output.contains("belongs to a device"), "{output}");
    let (code, output) = last_write("0x80200ffc", &[]);
    assert!(code == Some(1) && output.contains("one page"), "{output}");
    let (code, output) = pollux(dir_path, &["debug", "last-call", &log, "do_exit"]);
    assert!(code == Some(1) && output.contains("paging enabled"), "the guest is not Linux: {output}");
}
