//! Detects kernel panics and oopses, a missing init, offline CPUs, and failures that the kernel has logged.
//!
//! Source: Linux, `kernel/panic.c`, `Documentation/admin-guide/tainted-kernels.rst`, `mm/oom_kill.c`.

use super::{Detector, Finding, GuestState};
use crate::kernel::Kernel;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_view::{GuestView, LogRecord};

/// The value of `panic_cpu` if there was no panic.
const NO_CPU: u64 = 0xffff_ffff;
/// `TAINT_DIE`: there was an oops or a bug.
const TAINT_DIE: u64 = 1 << 7;
/// Text that identifies the log lines of a crash.
const CRASH_PATTERNS: [&str; 5] = ["Kernel panic", "Oops", "BUG:", "Unable to handle kernel", "kernel BUG at"];
const MAX_LINES: usize = 4;
/// Older log lines are ignored.
const RECENT_NS: u64 = 600_000_000_000;
/// Each entry has a finding's kind, the text to search for in the log, and the message.
const LOG_PATTERNS: [(&str, &str, &str); 9] = [
    ("out-of-memory", "ut of memory: Killed process", "the OOM killer has killed a process"),
    ("program-fault", "unhandled signal", "a program has crashed"),
    ("program-fault", "]: segfault at ", "a program has crashed"),
    ("file-system", "EXT4-fs error", "a file system is corrupt"),
    ("file-system", "XFS (", "a file system is corrupt"),
    ("file-system", "BTRFS error", "a file system is corrupt"),
    ("file-system", "Remounting filesystem read-only", "a file system was remounted read-only"),
    ("disk", "I/O error, dev ", "a disk reports I/O errors"),
    ("disk", "Buffer I/O error on", "a disk reports I/O errors"),
];

pub(super) struct Crash;

impl Detector for Crash {
    fn name(&self) -> &'static str {
        "crash"
    }

    fn detect(&self, guest_state: &GuestState<'_>, findings: &mut Vec<Finding>) {
        let kernel = guest_state.kernel;
        let word = |name| kernel.symbol(name).and_then(|at| kernel.read_u64(at));
        let has_panicked = word("panic_cpu").is_some_and(|cpu| cpu & NO_CPU != NO_CPU);
        if has_panicked {
            const PREFIX: &str = "Kernel panic - not syncing";
            let line = guest_state.view.log.iter().rev().find(|line| line.text.starts_with(PREFIX));
            let message = format!("the kernel has panicked{}", line.map_or("", |line| &line.text[PREFIX.len()..]));
            // The time tells this panic from that of the previous boot.
            let finding = Finding::new("panic", message).with_dedup_key(line.map_or(0, |line| line.time_ns));
            findings.push(finding.with_evidence(crash_lines(kernel)).suggest_command("dmesg"));
        } else if word("tainted_mask").is_some_and(|mask| mask & TAINT_DIE != 0) {
            let message = "the kernel has had an oops; restart the guest soon";
            findings.push(Finding::new("oops", message).with_evidence(crash_lines(kernel)).suggest_command("dmesg"));
        }
        let init = guest_state.thread_group_leaders().iter().find(|task| task.read_u64("tgid") == Some(1));
        if init.is_none_or(|init| init.read_u64("exit_state").is_some_and(|state| state != 0)) {
            findings.push(Finding::new("no-init", "the init process has exited"));
        }
        let masks = word("__cpu_present_mask").zip(word("__cpu_online_mask"));
        // A panic stops all other CPUs.
        let offline_mask = if guest_state.is_system_running() && !has_panicked {
            masks.map_or(0, |(present, online)| present & !online)
        } else {
            0
        };
        for cpu in (0..u64::BITS).filter(|cpu| offline_mask >> cpu & 1 != 0) {
            let message = format!("CPU {cpu} is offline");
            findings.push(Finding::new("cpu-offline", message).with_dedup_key(cpu.into()));
        }
    }
}

/// Reports the newest recent log line of each kind.
pub(super) fn find_logged_errors(view: &GuestView, findings: &mut Vec<Finding>) {
    let now = view.system.up_ns;
    let log = &view.log;
    let is_recent = |line: &&LogRecord| line.time_ns.saturating_add(RECENT_NS) > now;
    for (index, (kind, pattern, message)) in LOG_PATTERNS.iter().enumerate() {
        let matches_pattern =
            |line: &&LogRecord| line.text.contains(pattern) && (*pattern != "XFS (" || line.level < 3);
        let is_already_reported = LOG_PATTERNS[..index].iter().any(|(other, ..)| other == kind)
            && findings.iter().any(|finding| finding.kind == *kind);
        if let Some(line) = log.iter().rev().filter(is_recent).find(matches_pattern)
            && !is_already_reported
        {
            let finding =
                Finding::new(kind, *message).with_evidence(alloc::vec![line.text.clone()]).with_dedup_key(line.seq);
            findings.push(finding.suggest_command("dmesg"));
        }
    }
}

fn crash_lines(kernel: &Kernel<'_>) -> Vec<String> {
    let lines = kernel.log().into_iter().map(|line| line.text);
    lines.filter(|text| CRASH_PATTERNS.iter().any(|word| text.contains(word))).take(MAX_LINES).collect()
}
