//! The signals that request an orderly shutdown.

use anyhow::{Context, Result};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

/// Registers handlers for SIGTERM, SIGINT and SIGHUP. SIGHUP is skipped if the parent left it ignored, as `nohup` does
/// so that a workload can outlive its terminal or shell.
///
/// Fails if a handler cannot be installed, or if the process has too many open files.
pub fn termination_signals() -> Result<Signals> {
    let hangup = (!is_ignored(SIGHUP, &read_proc_status())).then_some(SIGHUP);
    Signals::new([SIGTERM, SIGINT].into_iter().chain(hangup)).context("cannot install signal handlers")
}

/// The signal for a change of the terminal's size, which callers may add to [`termination_signals`].
pub const WINDOW_CHANGE: i32 = signal_hook::consts::SIGWINCH;

fn read_proc_status() -> String {
    std::fs::read_to_string("/proc/self/status").unwrap_or_default()
}

/// Returns whether `signal` is ignored according to `status`, the content of `/proc/PID/status`
/// (proc_pid_status(5), `SigIgn`).
fn is_ignored(signal: i32, status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (signal - 1) & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ignored_signal_mask() {
        let status = "Name:\tpollux\nSigBlk:\t0000000000000001\nSigIgn:\t0000000000001001\n";
        assert!(is_ignored(SIGHUP, status) && !is_ignored(SIGTERM, status));
        assert!(!is_ignored(SIGHUP, "") && !is_ignored(SIGHUP, "SigIgn:\tnonsense\n"));
        assert!(read_proc_status().contains("SigIgn:"), "the kernel must report SigIgn");
    }
}
