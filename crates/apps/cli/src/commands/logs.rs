//! `pollux logs`: the output of a workload as one stream of lines, across its runs and its failovers.
//!
//! The reader remembers the last run that it has finished, and its offset in the next one. Each new session starts with
//! the oldest output that is kept, and what lies before that offset is skipped.

use crate::global::GlobalArgs;
use crate::primary_watch::{PrimaryWatch, has_same_primary};
use crate::time_args::Timestamp;
use anyhow::Result;
use clap::Args;
use pollux_api::spec::{Machine, MachineKind};
use pollux_api::{
    Connection, Error, ErrorCode, HostName, LogEvent, LogStart, OutputHeader, OutputStream, ReplicaRequest, Run, State,
    WorkloadClient, WorkloadInfo,
};
use std::collections::VecDeque;
use std::io::{self, Write};
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

/// How soon the output of a workload without a primary is requested again.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a command that does not follow the log waits for a failover or a start to finish.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(5);
/// A longer line is passed on in parts.
const MAX_LINE_BYTES: usize = 64 << 10;

#[derive(Args, Debug)]
pub struct LogsArgs {
    /// The workload
    name: String,
    /// Show only the output of this container, without its name before each line
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
    #[command(flatten)]
    options: LogOptions,
    /// Show only the output of the last run that has ended, or of the N-th last
    #[arg(short, long, value_name = "N", num_args = 0..=1, require_equals = true, default_missing_value = "1", conflicts_with = "follow")]
    previous: Option<NonZeroUsize>,
}

#[derive(Args, Clone, Debug, Default)]
pub struct LogOptions {
    #[arg(skip)]
    pub container: Option<String>,
    /// Keep printing, also after a failover or a restart, until the workload has stopped
    #[arg(short, long)]
    pub follow: bool,
    /// Show only this many lines of the output so far [default: all]
    #[arg(short = 'n', long, value_name = "N|all", value_parser = parse_tail, allow_negative_numbers = true)]
    pub tail: Option<usize>,
    /// Show only the lines since a time (2026-01-02T13:23:37Z, or seconds since 1970) or an age (42m)
    #[arg(long, value_name = "TIME")]
    pub since: Option<Timestamp>,
    /// Show only the lines before a time or an age
    #[arg(long, value_name = "TIME")]
    pub until: Option<Timestamp>,
    /// Start each line with its time
    #[arg(short, long)]
    pub timestamps: bool,
}

fn parse_tail(text: &str) -> Result<usize, String> {
    match text {
        "all" | "-1" => Ok(usize::MAX),
        _ => text.parse().map_err(|_| "expected a number of lines, or `all`".into()),
    }
}

/// A line with its newline, or the last output of a run without one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Line {
    pub stream: OutputStream,
    /// When its first byte was written.
    pub time: Timestamp,
    pub bytes: Vec<u8>,
}

impl Line {
    pub fn to_json(&self) -> serde_json::Value {
        let text = String::from_utf8_lossy(&self.bytes);
        serde_json::json!({ "stream": self.stream, "time": self.time.to_string(), "text": text })
    }

    /// Returns the text as `options` ask for it.
    pub fn format(&self, options: &LogOptions) -> Vec<u8> {
        let prefix = if options.timestamps { format!("{} ", self.time) } else { String::new() };
        [prefix.as_bytes(), &self.bytes].concat()
    }
}

/// Assembles the lines of both streams, and prints those that the options select.
struct LineFilter<'a> {
    options: &'a LogOptions,
    print: &'a dyn Fn(&Line) -> io::Result<()>,
    /// The incomplete line of each stream.
    partial: [Option<Line>; 2],
    /// With `--tail`, the last lines until the end of the output so far is reached.
    held: Option<VecDeque<Line>>,
}

impl<'a> LineFilter<'a> {
    fn new(options: &'a LogOptions, print: &'a dyn Fn(&Line) -> io::Result<()>) -> Self {
        Self { options, print, partial: [None, None], held: options.tail.map(|_| VecDeque::new()) }
    }

    fn push(&mut self, header: OutputHeader, bytes: &[u8]) -> io::Result<()> {
        for part in bytes.split_inclusive(|&byte| byte == b'\n') {
            let slot = &mut self.partial[header.stream as usize];
            let new = || Line { stream: header.stream, time: Timestamp(header.time_ns), bytes: Vec::new() };
            slot.get_or_insert_with(new).bytes.extend(part);
            if let Some(line) = slot.take_if(|line| part.ends_with(b"\n") || line.bytes.len() >= MAX_LINE_BYTES) {
                self.emit(line)?;
            }
        }
        Ok(())
    }

    fn emit(&mut self, line: Line) -> io::Result<()> {
        let LogOptions { since, until, tail, .. } = *self.options;
        if since.is_some_and(|since| line.time < since) || until.is_some_and(|until| line.time > until) {
            return Ok(());
        }
        let Some(held) = &mut self.held else { return (self.print)(&line) };
        held.push_back(line);
        if tail.is_some_and(|tail| held.len() > tail) {
            held.pop_front();
        }
        Ok(())
    }

    /// Passes on the lines that will get no newline.
    fn end_lines(&mut self) -> io::Result<()> {
        std::mem::take(&mut self.partial).into_iter().flatten().try_for_each(|line| self.emit(line))
    }

    fn release_tail(&mut self) -> io::Result<()> {
        self.held.take().iter().flatten().try_for_each(self.print)
    }
}

/// A session with a log, after its first message.
struct LogSession {
    connection: Connection,
    /// The offset after the output at the start of the session.
    end: u64,
    /// The number of the run, if it has ended.
    run: Option<u64>,
}

impl LogSession {
    fn start(mut connection: Connection) -> Result<Self, Error> {
        let (LogStart { end, run }, _) = connection.receive()?;
        Ok(Self { connection, end, run })
    }
}

struct LogReader<'a> {
    workload: WorkloadClient,
    lines: LineFilter<'a>,
    /// The number of the last run whose output was read to its end, or 0.
    finished_run: u64,
    /// The offset of the next byte in the run after that one.
    offset: u64,
    /// The host whose offsets these are. That matters only for a VM.
    host: Option<HostName>,
}

impl LogReader<'_> {
    /// Whether to wait for further output.
    fn follows(&self) -> bool {
        let options = self.lines.options;
        options.follow && options.until.is_none_or(|until| until.remaining().is_some())
    }

    fn read_all(&mut self, mut info: WorkloadInfo) -> Result<()> {
        let created_ms = info.created_ms;
        let started = Instant::now();
        loop {
            let is_overdue = !self.follows() && started.elapsed() > PRIMARY_TIMEOUT;
            let follows = self.follows();
            match self.read_available(&info, is_overdue).map_err(anyhow::Error::downcast::<Error>) {
                Ok(true) => return Ok(()),
                Ok(false) if is_overdue => return Ok(()),
                Ok(false) => {}
                // The connection has ended at the time of --until.
                Err(Ok(_)) if follows && !self.follows() => return Ok(()),
                Err(Ok(error)) if is_transient(&error) && !is_overdue => tracing::debug!("{}", error.message),
                Err(Ok(error)) => return Err(error.into()),
                Err(Err(error)) => return Err(error),
            }
            std::thread::sleep(POLL_INTERVAL);
            match self.workload.info() {
                Ok(new) if new.created_ms == created_ms => info = new,
                // Another workload has the name now.
                Ok(_) => return Ok(()),
                // It was removed, or has run in the foreground and exited.
                Err(error) if error.code == ErrorCode::NotFound || self.workload.daemon().is_err() => return Ok(()),
                Err(error) if is_transient(&error) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Reads the runs that have ended, and then the current one. Returns whether that was all.
    fn read_available(&mut self, info: &WorkloadInfo, is_last_attempt: bool) -> Result<bool> {
        for (index, run) in info.runs.iter().enumerate() {
            if run.number.0 > self.finished_run && !self.read_ended_run(info, run, info.runs.len() - index)? {
                return Ok(false);
            }
        }
        if info.primary.is_some() || self.workload.daemon().is_err() {
            return self.read_current_run(info);
        }
        let state = info.diagnosis.state;
        let is_settled = matches!(state, State::Stopped | State::Down | State::Restarting | State::CrashLoop);
        if is_settled {
            self.lines.release_tail()?;
        }
        let is_over = state == State::Stopped || (!self.follows() && (is_settled || is_last_attempt));
        if is_over && info.runs.is_empty() {
            // The messages of the replica say why the workload has never run.
            let session =
                LogSession::start(self.workload.open(ReplicaRequest::Logs { follow: false, container: None })?)?;
            self.read_session(session)?;
        }
        Ok(is_over)
    }

    /// Reads the `back`-th last run. Returns false if another run has ended meanwhile.
    fn read_ended_run(&mut self, info: &WorkloadInfo, run: &Run, back: usize) -> Result<bool> {
        let since = self.lines.options.since;
        if run.exit.is_none_or(|exit| since.is_none_or(|since| Timestamp::from_ms(exit.at_ms + 1) >= since)) {
            let container = self.lines.options.container.as_deref();
            match self.workload.daemon()?.previous_logs(&info.name, container, back).and_then(LogSession::start) {
                Ok(session) if session.run != Some(run.number.0) => return Ok(false),
                Ok(session) => {
                    self.select_host(info, Some(&run.host));
                    self.read_session(session)?;
                }
                Err(error) if error.code == ErrorCode::NotFound => tracing::warn!("an earlier run: {}", error.message),
                Err(error) => return Err(error.into()),
            }
        }
        self.finished_run = run.number.0;
        self.offset = 0;
        self.lines.end_lines()?;
        Ok(true)
    }

    fn read_current_run(&mut self, info: &WorkloadInfo) -> Result<bool> {
        let follow = self.follows();
        let container = self.lines.options.container.clone();
        let connection = self.workload.open(ReplicaRequest::Logs { follow, container })?;
        let _watch = PrimaryWatch::start(&self.workload, Some(info.clone()), &connection)?;
        let session = LogSession::start(connection)?;
        // The run may have ended, and another may have started, since `info` was read.
        if session.run.is_some() || (self.workload.daemon().is_ok() && !has_same_primary(info, &self.workload.info()?))
        {
            return Ok(false);
        }
        self.select_host(info, info.primary.as_ref());
        self.read_session(session)?;
        Ok(true)
    }

    /// Each host of a VM has a log of its own, which starts at its takeover.
    fn select_host(&mut self, info: &WorkloadInfo, host: Option<&HostName>) {
        if info.kind != MachineKind::Native && self.host.as_ref() != host {
            self.offset = 0;
        }
        self.host = host.cloned();
    }

    /// Reads to the end of a session. Fails with `Unreachable` if the connection ends first.
    fn read_session(&mut self, mut session: LogSession) -> Result<()> {
        let waits = session.run.is_none() && self.follows();
        loop {
            if waits && self.offset >= session.end {
                self.lines.release_tail()?;
                let remaining = self.lines.options.until.map(|until| until.remaining().unwrap_or(POLL_INTERVAL));
                session.connection.stream().set_read_timeout(remaining)?;
            }
            let (LogEvent::Part(header), bytes) = session.connection.receive()? else { return Ok(()) };
            if header.offset > self.offset && self.offset > 0 {
                self.lines.end_lines()?;
                let lost = header.offset - self.offset;
                tracing::warn!("{}: {lost} bytes have left the log before they were read", self.workload.name);
            }
            let known = usize::try_from(self.offset.saturating_sub(header.offset)).unwrap_or(usize::MAX);
            self.lines.push(header, bytes.get(known..).unwrap_or_default())?;
            self.offset = self.offset.max(header.offset.saturating_add(bytes.len() as u64));
            if self.lines.options.until.is_some_and(|until| Timestamp(header.time_ns) > until) && waits {
                return Ok(());
            }
        }
    }
}

/// Whether a failover, a restart or a restart of the daemon can cause `error`.
fn is_transient(error: &Error) -> bool {
    matches!(error.code, ErrorCode::Unreachable | ErrorCode::WrongState | ErrorCode::StoreUnavailable)
}

/// The saved output of a run that lacks a container is empty, which would hide a wrong name.
fn check_container(info: &WorkloadInfo, name: Option<&str>) -> Result<(), Error> {
    let names = Vec::from_iter(info.spec.containers().iter().map(|container| container.name.as_str()));
    // A snapshot has containers that its specification does not list.
    let is_restored = matches!(&info.spec.machine, Machine::Native(native) if native.snapshot.is_some());
    let Some(name) = name.filter(|name| !is_restored && !names.contains(name)) else { return Ok(()) };
    let message = format!("cannot read the output of {}: it has no container {name:?}", info.name);
    Err(Error::new(ErrorCode::NotFound, message).hint(match names.is_empty() {
        true => "leave out --container".into(),
        false => format!("choose one with --container: {}", names.join(", ")),
    }))
}

/// Passes the selected lines of a workload to `print`, or with `previous` those of one run that has ended.
pub fn read_lines(
    workload: WorkloadClient,
    options: &LogOptions,
    previous: Option<NonZeroUsize>,
    print: &dyn Fn(&Line) -> io::Result<()>,
) -> Result<()> {
    let lines = LineFilter::new(options, print);
    let mut reader = LogReader { workload: workload.clone(), lines, finished_run: 0, offset: 0, host: None };
    let result = match previous {
        Some(back) => {
            let connection =
                workload.daemon()?.previous_logs(&workload.name, options.container.as_deref(), back.get())?;
            reader.read_session(LogSession::start(connection)?)
        }
        None => {
            let info = workload.info()?;
            check_container(&info, options.container.as_deref())?;
            reader.read_all(info)
        }
    };
    reader.lines.end_lines()?;
    reader.lines.release_tail()?;
    result
}

pub fn run(args: &LogsArgs, global: &GlobalArgs) -> Result<()> {
    let print = |line: &Line| match line.stream {
        _ if global.json => writeln!(io::stdout(), "{}", line.to_json()),
        OutputStream::Stdout => io::stdout().write_all(&line.format(&args.options)),
        OutputStream::Stderr => io::stderr().write_all(&line.format(&args.options)),
    };
    let options = LogOptions { container: args.container.clone(), ..args.options.clone() };
    read_lines(global.workload(&args.name)?, &options, args.previous, &print)?;
    Ok(io::stdout().flush()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    fn filter(options: &LogOptions) -> String {
        let printed = RefCell::new(String::new());
        let print = |line: &Line| {
            *printed.borrow_mut() += &format!("{}:{}", line.time.0, String::from_utf8_lossy(&line.bytes));
            Ok(())
        };
        let mut lines = LineFilter::new(options, &print);
        let [out, err] = [OutputStream::Stdout, OutputStream::Stderr];
        for (time_ns, stream, text) in [(1, out, "a\nb"), (2, err, "E\n"), (3, out, "b\nc\n"), (4, out, "d")] {
            lines.push(OutputHeader { offset: 0, time_ns, stream }, text.as_bytes()).unwrap();
        }
        lines.end_lines().and_then(|()| lines.release_tail()).unwrap();
        printed.take()
    }

    #[test]
    fn lines_are_assembled_for_each_stream_and_then_selected() {
        let all = LogOptions::default();
        assert_eq!(filter(&all), "1:a\n2:E\n1:bb\n3:c\n4:d");
        assert_eq!(filter(&LogOptions { tail: Some(2), ..all.clone() }), "3:c\n4:d");
        assert_eq!(filter(&LogOptions { tail: Some(0), ..all.clone() }), "");
        assert_eq!(filter(&LogOptions { since: Some(Timestamp(2)), until: Some(Timestamp(3)), ..all }), "2:E\n3:c\n");
    }
}
