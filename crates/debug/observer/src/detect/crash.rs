//! A kernel that has given up, or has gone on after a fault of its own; a guest without its first process, or with a
//! processor less; and what the kernel itself has said of programs, disks and file systems that failed.
//!
//! Source: Linux, `kernel/panic.c`, `Documentation/admin-guide/tainted-kernels.rst`, `mm/oom_kill.c`.

use super::{Detector, Finding, Sight};
use crate::kernel::Kernel;
use crate::log::Line;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// `panic_cpu` of a kernel that is well.
const NO_CPU: u64 = 0xffff_ffff;
/// `TAINT_DIE`: there was an oops or a bug.
const TAINT_DIE: u64 = 1 << 7;
/// How such a line of the log begins, or goes on behind the CPU.
const LAST_WORDS: [&str; 5] = ["Kernel panic", "Oops", "BUG:", "Unable to handle kernel", "kernel BUG at"];
/// Lines that are shown.
const LINES_MAX: usize = 4;
/// What was said longer ago is history, nanoseconds.
const RECENT_NS: u64 = 600_000_000_000;
/// What the kernel says of others: a word, a part of its line, and what that means.
const SAID: [(&str, &str, &str); 8] = [
    ("out-of-memory", "ut of memory: Killed process", "a process was killed, for there was no memory left"),
    ("program-fault", "unhandled signal", "a program has crashed"),
    ("file-system", "EXT4-fs error", "a file system is damaged"),
    ("file-system", "XFS (", "a file system is damaged"),
    ("file-system", "BTRFS error", "a file system is damaged"),
    ("file-system", "Remounting filesystem read-only", "a file system takes no writes any more"),
    ("disk", "I/O error, dev ", "a disk fails"),
    ("disk", "Buffer I/O error on", "a disk fails"),
];

pub(super) struct Crash;

impl Detector for Crash {
    fn name(&self) -> &'static str {
        "crash"
    }

    fn look(&self, sight: &Sight<'_>, found: &mut Vec<Finding>) {
        let kernel = sight.kernel;
        let word = |name| kernel.symbol(name).and_then(|at| kernel.word(at));
        let has_panicked = word("panic_cpu").is_some_and(|cpu| cpu & NO_CPU != NO_CPU);
        if has_panicked {
            let what = "the kernel has panicked: nothing runs any more";
            found.push(Finding::of("panic", what).by(last_words(kernel)).closer("dmesg"));
        } else if word("tainted_mask").is_some_and(|mask| mask & TAINT_DIE != 0) {
            let what = "the kernel has gone on after a fault of its own (oops): restart the guest soon";
            found.push(Finding::of("oops", what).by(last_words(kernel)).closer("dmesg"));
        }
        let init = sight.leaders().iter().find(|task| task.num("tgid") == Some(1));
        if init.is_none_or(|init| init.num("exit_state").is_some_and(|state| state != 0)) {
            found.push(Finding::of("no-init", "the guest's first process has ended"));
        }
        let masks = word("__cpu_present_mask").zip(word("__cpu_online_mask"));
        // A kernel that panics turns all others off.
        let off =
            masks.filter(|_| sight.is_up() && !has_panicked).map_or(0, |(present, online)| present & !online);
        for cpu in (0..u64::BITS).filter(|cpu| off >> cpu & 1 != 0) {
            let what = format!("processor {cpu} is turned off");
            found.push(Finding::of("processor-off", what).about(cpu.into()));
        }
        said(kernel, found);
    }
}

/// What the kernel has said lately; of each kind the newest alone.
fn said(kernel: &Kernel<'_>, found: &mut Vec<Finding>) {
    let now = kernel.clocks("clock").into_iter().max().unwrap_or(0);
    let log = kernel.log();
    let is_recent = |line: &&Line| line.time_ns.saturating_add(RECENT_NS) > now;
    for (index, (kind, part, what)) in SAID.iter().enumerate() {
        let is_meant = |line: &&Line| line.text.contains(part) && (*part != "XFS (" || line.level < 3);
        let is_known = SAID[..index].iter().any(|(other, ..)| other == kind)
            && found.iter().any(|finding| finding.kind == *kind);
        if let Some(line) = log.iter().rev().filter(is_recent).find(is_meant).filter(|_| !is_known) {
            let said = Finding::of(kind, *what).by(alloc::vec![line.text.clone()]).about(line.seq);
            found.push(said.closer("dmesg"));
        }
    }
}

fn last_words(kernel: &Kernel<'_>) -> Vec<String> {
    let lines = kernel.log().into_iter().map(|line| line.text);
    lines.filter(|text| LAST_WORDS.iter().any(|word| text.contains(word))).take(LINES_MAX).collect()
}
