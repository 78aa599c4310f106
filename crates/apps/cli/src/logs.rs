//! Logging to standard error through an [`OutputQueue`], so that a blocked terminal or pipe never stalls a thread.
//!
//! A process must have one thread when it confines itself, so lines are written directly until [`start_queue`].
//!
//! If the queue is full, lines are dropped and counted. Standard output carries only the guest's console or results.

use crate::errors::invalid_argument;
use pollux_io::queue::{ItemKind, OutputQueue};
use std::io::{self, Write};
use std::sync::{Mutex, MutexGuard, PoisonError};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::prelude::*;

/// The default log level and format of a kind of command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// For commands that share the terminal with the guest's output: only warnings and errors, without timestamps.
    Foreground,
    /// For interactive commands: progress messages without timestamps.
    Client,
    /// For unattended services: informational messages with timestamps.
    Service,
}

struct Timestamps(bool);

impl FormatTime for Timestamps {
    fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
        if self.0 { SystemTime.format_time(writer) } else { Ok(()) }
    }
}

/// Where the lines go.
enum Sink {
    Direct,
    Queue(OutputQueue),
    /// After [`Log::close`].
    Closed,
}

static SINK: Mutex<Sink> = Mutex::new(Sink::Direct);

fn sink() -> MutexGuard<'static, Sink> {
    SINK.lock().unwrap_or_else(PoisonError::into_inner)
}

fn write_directly(bytes: &[u8]) {
    // A write error must not stop the workload, and may be temporary.
    let _ = io::stderr().write_all(bytes);
}

/// Starts the thread that writes the lines from now on. If it cannot be started, they are still written directly.
pub fn start_queue() {
    let write = |lines: Vec<Vec<u8>>| {
        write_directly(&lines.concat());
        true
    };
    if let Ok(queue) = OutputQueue::spawn("log".into(), ItemKind::Lines, write) {
        *sink() = Sink::Queue(queue);
    }
}

/// The installed subscriber.
#[derive(Clone, Copy)]
pub struct Log;

impl Log {
    /// Installs the global subscriber. Each `--verbose` raises the level. `POLLUX_LOG` overrides the level, and an
    /// invalid value is an error.
    pub fn init(style: Style, verbose: u8) -> Result<Self, pollux_api::Error> {
        let level = usize::from(verbose) + usize::from(style != Style::Foreground);
        let default = ["warn", "info,gdbstub=warn", "debug", "trace"][level.min(3)];
        let env_filter = std::env::var("POLLUX_LOG").ok().filter(|filter| !filter.is_empty());
        let filter: Targets = env_filter.as_deref().unwrap_or(default).parse().map_err(|error| {
            let hint = "use a level such as `debug`, or a list of CRATE=LEVEL";
            invalid_argument(format!("cannot parse POLLUX_LOG: {error}"), hint)
        })?;
        tracing_subscriber::fmt()
            .with_max_level(tracing::Level::TRACE)
            .with_target(false)
            .with_timer(Timestamps(style == Style::Service || verbose > 0 || env_filter.is_some()))
            .with_ansi(crate::colour::Stream::Stderr.has_colours())
            .with_writer(Self)
            .finish()
            .with(filter)
            .init();
        Ok(Self)
    }

    /// Prints a line after the queued log lines, regardless of the log level.
    pub fn print(&self, line: &str) {
        self.try_enqueue(format!("{line}\n").into_bytes());
    }

    /// Waits briefly for the queued lines to be written. Later lines are dropped.
    pub fn close(&self) {
        let queue = std::mem::replace(&mut *sink(), Sink::Closed);
        drop(queue);
    }

    fn try_enqueue(&self, line: Vec<u8>) {
        match &*sink() {
            Sink::Direct => write_directly(&line),
            Sink::Queue(queue) => _ = queue.try_push(line),
            Sink::Closed => {}
        }
    }
}

/// The writer for one event. The subscriber writes each event with a single call.
pub struct LineWriter(Log);

impl Write for LineWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_enqueue(bytes.to_vec());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MakeWriter<'_> for Log {
    type Writer = LineWriter;

    fn make_writer(&self) -> LineWriter {
        LineWriter(*self)
    }
}
