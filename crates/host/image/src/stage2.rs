//! The second stage of an installation: follows the guest in which dpkg runs.
//!
//! No package code runs on the host, which needs neither root nor binfmt emulation. Console output is
//! untrusted: it is bounded, and only the status markers determine the result.

use crate::{ImageError, Progress, io_error};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{LineWriter, Write};
use std::path::PathBuf;

/// Runs dpkg by the plan in the script's own directory, and then the script `finish` there.
pub const STEPS_SCRIPT: &str = include_str!("guest/steps");
/// Console lines included in an error.
const ERROR_TAIL_LINES: usize = 15;
/// The log is truncated at this size.
const MAX_LOG_BYTES: u64 = 32 << 20;
/// The guest's last line after a successful installation.
const DONE_MARKER: &str = "pollux-stage2: done";

/// Calls `run` for a guest that installs `packages` packages, and logs its console. Fails unless it reports success.
pub(crate) fn supervise(
    log_path: PathBuf,
    packages: usize,
    progress: &mut dyn Progress,
    run: impl FnOnce(&mut dyn FnMut(&str)) -> Result<(), String>,
) -> Result<(), ImageError> {
    let log = File::create(&log_path).map_err(io_error("cannot create", &log_path))?;
    let mut console = ConsoleLog::new(LineWriter::new(log), 2 * packages as u64);
    let run_result = run(&mut |line| console.push_line(line, progress));
    let guest_result = console.result();
    // An error that the guest has reported says more than its exit status.
    let result = if console.first_error.is_some() { guest_result } else { run_result.and(guest_result) };
    result.map_err(|context| ImageError::SecondStage { context, log: log_path, output: console.tail() })
}

/// Logs the guest's console and tracks progress and status.
struct ConsoleLog<W: Write> {
    log: W,
    logged_bytes: u64,
    last_lines: VecDeque<String>,
    done: bool,
    first_error: Option<String>,
    failed_package: Option<String>,
    steps: u64,
    steps_total: u64,
}

impl<W: Write> ConsoleLog<W> {
    fn new(log: W, steps_total: u64) -> Self {
        Self {
            log,
            logged_bytes: 0,
            last_lines: VecDeque::new(),
            done: false,
            first_error: None,
            failed_package: None,
            steps: 0,
            steps_total,
        }
    }

    fn push_line(&mut self, line: &str, progress: &mut dyn Progress) {
        let line = line.trim_end();
        self.logged_bytes += line.len() as u64 + 1;
        if self.logged_bytes <= MAX_LOG_BYTES {
            // Ignore write errors, because the result does not depend on the log.
            let _ = writeln!(self.log, "{line}");
        }
        // dpkg prints both lines once per package.
        if line.starts_with("Unpacking ") || line.starts_with("Setting up ") {
            self.steps += 1;
            progress.advance(self.steps.min(self.steps_total), self.steps_total);
        }
        if let Some(rest) = line.strip_prefix("dpkg: error processing ") {
            // `package NAME (--configure):` or `archive FILE (--unpack):`
            self.failed_package = rest.split_whitespace().nth(1).map(str::to_owned);
        }
        if let Some(message) = line.strip_prefix("pollux-stage2: ") {
            self.done = line == DONE_MARKER;
            if !self.done && self.first_error.is_none() {
                // The step's own message names all of its packages.
                let package = self.failed_package.take().map(|name| format!("dpkg failed to install {name}"));
                self.first_error = package.or_else(|| Some(message.to_owned()));
            }
            return;
        }
        if !line.is_empty() {
            self.last_lines.push_back(line.to_owned());
        }
        if self.last_lines.len() > ERROR_TAIL_LINES {
            self.last_lines.pop_front();
        }
    }

    /// Fails unless the guest reported success and no error.
    fn result(&mut self) -> Result<(), String> {
        let _ = self.log.flush();
        if self.done && self.first_error.is_none() {
            return Ok(());
        }
        Err(self.first_error.clone().unwrap_or_else(|| "the guest stopped before the installation finished".into()))
    }

    fn tail(&self) -> String {
        Vec::from_iter(self.last_lines.iter().map(String::as_str)).join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn console_with(lines: &[&str]) -> ConsoleLog<Vec<u8>> {
        let mut console = ConsoleLog::new(Vec::new(), 4);
        for line in lines.iter() {
            console.push_line(line, &mut ());
        }
        console
    }

    #[test]
    fn success_requires_done_marker() {
        assert!(console_with(&["Setting up a (1) ...\r", "pollux-stage2: done\r"]).result().is_ok());
        assert!(console_with(&["Setting up a (1) ..."]).result().is_err(), "the done marker is missing");
        let failed = console_with(&["pollux-stage2: cannot configure x", "pollux-stage2: failed"]).result();
        assert_eq!(failed.expect_err("the guest reported a failure"), "cannot configure x");
        let both = console_with(&["pollux-stage2: cannot configure x", "pollux-stage2: done"]).result();
        assert!(both.is_err(), "the done marker does not clear a failure");
    }

    #[test]
    fn error_names_the_failed_package() {
        let lines = ["dpkg: error processing package b (--configure):", "pollux-stage2: cannot configure a b c"];
        assert_eq!(console_with(&lines).result(), Err("dpkg failed to install b".into()));
    }

    #[test]
    fn console_log_is_bounded() {
        let mut console = ConsoleLog::new(std::io::sink(), 1);
        let long = "x".repeat(1 << 20);
        for _ in 0..64 {
            console.push_line(&long, &mut ());
        }
        assert!(console.last_lines.len() <= ERROR_TAIL_LINES);
        assert!(console.logged_bytes > MAX_LOG_BYTES, "the log limit was exceeded");
    }
}
