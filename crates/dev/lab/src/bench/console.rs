//! Converts the markers that the guest's driver script prints on the console into timings.
//!
//! - `@ready`: the guest has booted.
//! - `@begin NAME ITERATION`: a run of a workload starts. Iteration 0 is a warm-up and is not counted.
//! - `@end NAME ITERATION STATUS RESULT`: the run has finished. `RESULT` must be the same on every system.
//! - `@done`: all workloads have finished.

use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// Number of console lines included in an error.
const ERROR_CONTEXT_LINES: usize = 6;

/// A marker line from the driver script.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Marker {
    Ready,
    Begin { name: String, iteration: u32 },
    End { name: String, iteration: u32, status: u32, result: String },
    Done,
}

/// Parses the marker in a console line, if any. Kernel output may precede it on the same line.
fn parse(line: &str) -> Option<Marker> {
    let mut fields = line[line.find('@')?..].split_whitespace();
    match fields.next()? {
        "@ready" => Some(Marker::Ready),
        "@begin" => Some(Marker::Begin { name: fields.next()?.into(), iteration: fields.next()?.parse().ok()? }),
        "@end" => Some(Marker::End {
            name: fields.next()?.into(),
            iteration: fields.next()?.parse().ok()?,
            status: fields.next()?.parse().ok()?,
            result: fields.collect::<Vec<_>>().join(" "),
        }),
        "@done" => Some(Marker::Done),
        _ => None,
    }
}

/// Measurements from one boot of one system.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct BootResult {
    /// Seconds from process start until the guest was ready.
    pub boot_s: Option<f64>,
    /// Duration of each run in seconds, by workload.
    pub times_s: BTreeMap<String, Vec<f64>>,
    /// Result printed by each workload.
    pub results: BTreeMap<String, String>,
    /// Descriptions of failed workloads.
    pub failures: Vec<String>,
}

/// Accumulates a [`BootResult`] line by line.
#[derive(Debug, Default)]
struct MarkerParser {
    result: BootResult,
    current_run: Option<(String, u32, f64)>,
}

impl MarkerParser {
    /// Processes a line received `at_s` seconds after the start. Returns true for the final marker.
    fn handle_line(&mut self, at_s: f64, line: &str) -> Result<bool> {
        match parse(line) {
            None => {}
            Some(Marker::Ready) => self.result.boot_s = Some(at_s),
            Some(Marker::Begin { name, iteration }) => self.current_run = Some((name, iteration, at_s)),
            Some(Marker::End { name, iteration, status, result }) => {
                let current_run = self.current_run.take().filter(|(n, t, _)| *n == name && *t == iteration);
                let (.., started_s) =
                    current_run.with_context(|| format!("end marker for {name} has no matching begin marker"))?;
                self.result.record_run(&name, iteration, status, result, at_s - started_s);
            }
            Some(Marker::Done) => return Ok(true),
        }
        Ok(false)
    }
}

impl BootResult {
    /// Records one completed run.
    pub fn record_run(&mut self, name: &str, iteration: u32, status: u32, result: String, seconds: f64) {
        if status != 0 || result.is_empty() {
            self.failures.push(format!("{name} exited with status {status} and printed {result:?}"));
            return;
        }
        let first = self.results.entry(name.into()).or_insert_with(|| result.clone());
        if *first != result {
            self.failures.push(format!("{name} printed {first:?} and then {result:?}"));
        }
        if iteration > 0 {
            self.times_s.entry(name.into()).or_default().push(seconds);
        }
    }
}

/// Reads the console until the final marker. `clock` returns the seconds since the start. Fails if no line
/// arrives for `timeout`.
pub fn read_markers(
    console: impl Read + Send + 'static,
    clock: impl Fn() -> f64 + Send + 'static,
    timeout: Duration,
) -> Result<BootResult> {
    let (sender, lines) = channel();
    std::thread::Builder::new().name("console".into()).spawn(move || {
        let mut console = BufReader::new(console);
        let mut line = Vec::new();
        while console.read_until(b'\n', &mut line).is_ok_and(|n| n > 0) {
            let text = String::from_utf8_lossy(&line).trim().to_owned();
            line.clear();
            if sender.send((clock(), text)).is_err() {
                break;
            }
        }
    })?;
    let mut parser = MarkerParser::default();
    let mut console_lines = Vec::new();
    loop {
        match lines.recv_timeout(timeout) {
            Ok((at_s, line)) => {
                if parser.handle_line(at_s, &line)? {
                    ensure!(parser.result.boot_s.is_some(), "the guest never reported that it was ready");
                    return Ok(parser.result);
                }
                console_lines.push(line);
            }
            Err(error) => {
                let tail = console_lines[console_lines.len().saturating_sub(ERROR_CONTEXT_LINES)..].join("\n  ");
                let cause = match error {
                    RecvTimeoutError::Timeout => format!("no console output for {} s", timeout.as_secs()),
                    RecvTimeoutError::Disconnected => "the console closed early".into(),
                };
                bail!("{cause}; last console lines:\n  {tail}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONSOLE_LOG: &str = "[    1.5] noise\nINIT: version 3.14 booting\r\n@ready\r\n@begin calls 0\r\n@end calls 0 0 ff\r\n\
                        @begin calls 1\r\n[ 9.9] late news @end calls 1 0 ff\r\n@begin gcc 0\n@end gcc 0 127\n@done\n";

    #[test]
    fn parses_markers_among_other_output() {
        assert_eq!(parse("@ready"), Some(Marker::Ready));
        assert_eq!(parse("x @begin fork 2"), Some(Marker::Begin { name: "fork".into(), iteration: 2 }));
        let end = Marker::End { name: "sqlite".into(), iteration: 1, status: 0, result: "off 7|8".into() };
        assert_eq!(parse("@end sqlite 1 0 off 7|8"), Some(end));
        for noise in ["", "root@pollux:~#", "@begin", "@begin fork", "@begin fork x", "@end fork 1", "@other"] {
            assert_eq!(parse(noise), None, "{noise}");
        }
    }

    #[test]
    fn skips_warm_up_and_reports_failure() {
        let mut parser = MarkerParser::default();
        let mut done = false;
        for (line_number, line) in CONSOLE_LOG.lines().enumerate() {
            done = parser.handle_line(line_number as f64, line).expect("parse the console line");
        }
        assert!(done);
        let result = parser.result;
        assert_eq!(result.boot_s, Some(2.0));
        assert_eq!(result.times_s, BTreeMap::from([("calls".into(), vec![1.0])]));
        assert_eq!(result.results["calls"], "ff");
        assert_eq!(result.failures.len(), 1);
        assert!(result.failures[0].contains("gcc") && result.failures[0].contains("127"), "{:?}", result.failures);
    }

    #[test]
    fn rejects_unmatched_end_and_changed_result() {
        assert!(MarkerParser::default().handle_line(0.0, "@end fork 1 0 ff").is_err());
        let mut result = BootResult::default();
        result.record_run("fork", 1, 0, "a".into(), 1.0);
        result.record_run("fork", 2, 0, "b".into(), 1.0);
        assert_eq!(result.failures.len(), 1);
    }

    #[test]
    fn early_exit_and_timeout_show_console_tail() {
        let timeout = Duration::from_secs(5);
        assert!(read_markers(CONSOLE_LOG.as_bytes(), || 0.0, timeout).is_ok());
        let error = read_markers("Kernel panic\n".as_bytes(), || 0.0, timeout)
            .expect_err("a console that closes early must be an error");
        assert!(error.to_string().contains("Kernel panic"), "{error}");
        let (_writer, reader) = std::os::unix::net::UnixStream::pair().expect("create a socket pair");
        let error =
            read_markers(reader, || 0.0, Duration::from_millis(10)).expect_err("a silent console must time out");
        assert!(error.to_string().contains("no console output"), "{error}");
    }
}
