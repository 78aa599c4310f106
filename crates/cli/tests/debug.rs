//! `pollux debug gdb` with a real gdb, and `pollux debug last-*`, in a recording of the embedded guest.

use crate::common::*;
use pollux_machine::{Build, OwnMemory, Restore};
use pollux_riscv::Computer;
use pollux_types::GuestAddr;
use serde_json::Value;
use std::path::Path;

/// A while of the embedded guest, which computes and computes.
fn record(dir: &Path) -> String {
    record_tiny(dir, &["--append", "load=1"], |status| status.machine.icount > 3 * AT)
}

/// An instant of the recording, and a word of memory that is written again and again around it.
const AT: u64 = 3_000_000;

fn busy_word(dir: &Path, log: &str) -> u64 {
    let machines = [AT, AT + 1_000_000].map(|until| {
        let path = dir.join(until.to_string());
        let words = ["debug", "replay", "--quiet", log, "--until", &until.to_string(), "--snapshot"];
        let (code, said) = pollux(dir, &[&words[..], &[&path.display().to_string()]].concat());
        assert_eq!(code, Some(0), "{said}");
        let mut builder = Computer::builder(Box::new(OwnMemory));
        builder.push(&std::fs::read(path).expect("it is there")).expect("a snapshot");
        builder.finish().expect("a machine")
    });
    let word = |machine: &Computer, at: u64| machine.ram().read_u64(GuestAddr(at)).expect("memory");
    let mut words = (0x8020_0000u64..0x8040_0000).step_by(8);
    words.find(|at| word(&machines[0], *at) != word(&machines[1], *at)).expect("it computes")
}

#[test]
#[ignore = "needs gdb-multiarch"]
fn gdb_goes_back_to_the_write_of_a_word_and_finds_the_same_on_its_way_forwards() {
    pollux_testing::require!("gdb-multiarch");
    let dir = tempfile::tempdir().expect("a directory");
    let log = record(dir.path());
    let word = busy_word(dir.path(), &log);
    let said = gdb(
        &log,
        &[
            &format!("monitor go {AT}"),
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
    let all = said.join("\n");
    let words = |what: &str| -> Vec<String> {
        let line =
            said.iter().find_map(|line| line.strip_prefix(what)).unwrap_or_else(|| panic!("{what}: {all}"));
        line.split_whitespace().map(str::to_owned).collect()
    };
    let (first, second) = (words("first "), words("second "));
    let (before, behind, again) = (words("before "), words("behind "), words("again "));
    assert_ne!(first[1], second[1], "the word has changed: {all}");
    assert_eq!(before[1], first[1], "what stood there before the second write: {all}");
    assert_eq!(behind, second, "one step is the write: {all}");
    assert_eq!(again, before, "{all}");
    assert!(said.iter().any(|line| line.starts_with("=> ") && line.contains("\ts")), "a store: {all}");
    assert_eq!(words("earlier "), before[..1], "{all}");
    assert!(all.contains("(kernel)") && all.contains("icount "), "{all}");
    assert!(all.contains("Usage: monitor"), "{all}");
    assert_ne!(words("control ")[1], "0", "{all}");
    assert!(all.contains("Could not write register"), "the past stays as it is: {all}");
    assert!(all.contains("No more reverse-execution history"), "the recording's beginning: {all}");
}

#[test]
fn last_write_names_the_last_writers_of_a_word_and_says_if_there_was_none() {
    let dir = tempfile::tempdir().expect("a directory");
    let log = record(dir.path());
    let f = dir.path();
    let word = format!("{:#x}", busy_word(f, &log));
    let before = (AT + 1_000_000).to_string();
    let look = |address: &str, more: &[&str]| {
        pollux(f, &[&["debug", "last-write", &log, address, "--before", &before][..], more].concat())
    };
    let (code, said) = look(&word, &["--count", "3", "--json"]);
    assert_eq!(code, Some(0), "{said}");
    let events: Vec<Value> = said.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert_eq!(events.len(), 3, "{said}");
    for pair in events.windows(2) {
        assert!(pair[0]["icount"].as_u64() > pair[1]["icount"].as_u64(), "newest first: {said}");
        assert_eq!(pair[0]["old"], pair[1]["new"], "nothing in between: {said}");
    }
    let (code, interpreted) = look(&word, &["--count", "3", "--json", "--engine", "interpreter"]);
    assert_eq!((code, interpreted), (Some(0), said), "whatever executes the recording");
    let (code, said) = look("0x80200000", &[]);
    assert!(code == Some(1) && said.contains("no such event"), "{said}");
    let (code, said) = look("0x10", &[]);
    assert!(code == Some(1) && said.contains("belongs to a device"), "{said}");
    let (code, said) = look("0x80200ffc", &[]);
    assert!(code == Some(1) && said.contains("one page"), "{said}");
    let (code, said) = pollux(f, &["debug", "last-call", &log, "do_exit"]);
    assert!(code == Some(1) && said.contains("page tables"), "no Linux: {said}");
}
