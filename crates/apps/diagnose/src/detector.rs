//! The child that parses a guest's data for a daemon or for `pollux observe watch` (`pollux detector`). It is a confined
//! process of its own, because its parent runs commands and may have the host's key.
//!
//! ```text
//!  parent ── standard input: the settings, then each task with a session's socket ──► detector
//!         ◄─ standard output: one line of JSON for each task ───────────────────────
//! ```
//!
//! Invariant: the parent trusts nothing in a response. A guest may have taken the detector over.

use crate::guest::{age_ms, thresholds};
use crate::native_guest::LibraryOs;
use crate::read::{self, KernelMemory, NativeMemory};
use crate::remote::{ChunkCache, RemoteView};
use crate::views::{finding_lines, sanitize};
use anyhow::{Context, Result};
use pollux_api::{Connection, Error, ErrorCode, InspectSnapshotInfo, ReadRequest, ReadResponse, spec};
use pollux_fs::broker::Channel;
use pollux_observer::detect::watch::{Change, Watch};
use pollux_observer::{Kernel, KernelInfo};
use pollux_replica::inspect::InspectClient;
use pollux_sandbox::{Job, Sandbox};
use pollux_view::FINDING_NAMES;
use rustix::process::{Signal, set_parent_process_death_signal};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::rc::Rc;
use std::time::Duration;

const MAX_LINE_BYTES: u64 = 64 << 20;
/// Several times the longest session.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(40);
/// Limits for the findings in the replica's status: characters per finding, and total bytes.
const MAX_STATUS_CHARS: usize = 200;
const MAX_STATUS_BYTES: usize = 3000;
/// The largest finding that fits into a pipe, so that a command which does not read cannot block the write.
const MAX_JSON_BYTES: usize = 60_000;

/// What has happened to a finding since the previous check.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Event {
    Found,
    Resolved,
}

/// A finding that has appeared or disappeared.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    pub event: Event,
    /// Together with the kind, it identifies the finding at different instants.
    pub subject: u64,
    /// For a terminal.
    pub(crate) text: String,
    /// The fields of the finding.
    finding: Map<String, Value>,
}

impl Report {
    pub(crate) fn new(change: Change) -> Self {
        let (event, text, finding) = match change {
            Change::Found(finding) => (Event::Found, finding_lines(&finding), finding),
            Change::Resolved(finding) => (Event::Resolved, format!("resolved: {}", finding.message), finding),
        };
        let fields = json!(finding).as_object().cloned().unwrap_or_default();
        Self { event, subject: finding.subject, text, finding: fields }
    }

    /// Returns only a name that Pollux knows, because a kind becomes part of a path.
    fn known_name(&self, field: &str) -> &'static str {
        let is_equal = |name: &&str| self.finding.get(field).is_some_and(|value| value == name);
        FINDING_NAMES.split(' ').find(is_equal).unwrap_or("unknown")
    }

    /// Returns a name such as `deadlock`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        self.known_name("kind")
    }

    pub(crate) fn detector(&self) -> &'static str {
        self.known_name("detector")
    }

    #[must_use]
    pub fn message(&self) -> &str {
        self.finding.get("message").and_then(Value::as_str).unwrap_or_default()
    }

    pub(crate) fn to_json(&self, workload: &str) -> String {
        json!({ "event": self.event, "workload": workload, "finding": self.finding }).to_string()
    }

    /// Like [`Self::to_json`], but a finding that is too long keeps only its names and the start of its message.
    pub(crate) fn to_short_json(&self, workload: &str) -> String {
        let whole = self.to_json(workload);
        if whole.len() <= MAX_JSON_BYTES {
            return whole;
        }
        let message = String::from_iter(self.message().chars().take(MAX_STATUS_CHARS));
        let finding = json!({ "detector": self.detector(), "kind": self.kind(), "message": message, "evidence": [] });
        json!({ "event": self.event, "workload": workload, "finding": finding }).to_string()
    }
}

/// The result of one check.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Check {
    pub reports: Vec<Report>,
    /// The ports whose listener's exit is a finding. A program has none.
    pub service_ports: Vec<u16>,
    /// The messages of all current findings, for the replica's status.
    pub(crate) active: Vec<String>,
    pub(crate) age_ms: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct DetectorSettings {
    watch: spec::Watch,
    /// From an earlier detector.
    pub service_ports: Vec<u16>,
}

impl DetectorSettings {
    /// Leaves out the commands, which may contain secrets.
    pub(crate) fn new(watch: &spec::Watch, service_ports: Vec<u16>) -> Self {
        Self { watch: spec::Watch { on: Vec::new(), programs: Vec::new(), ..watch.clone() }, service_ports }
    }
}

/// What to do with a session.
#[derive(Debug, Serialize, Deserialize)]
enum Task {
    Check,
    Read(ReadRequest),
}

/// The parent's handle. The process exits when this is dropped.
///
/// The inner error of a request is that of the session, and the outer one that of the process.
#[derive(Debug)]
pub(crate) struct Detector {
    child: Child,
    input: Channel,
    output: BufReader<UnixStream>,
}

impl Detector {
    /// Starts the process, which is killed when the calling thread exits.
    pub(crate) fn spawn(settings: &DetectorSettings) -> io::Result<Self> {
        let (input, other_input) = Channel::pair()?;
        let (output, other_output) = UnixStream::pair()?;
        output.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        let mut command = Command::new("/proc/self/exe");
        command.arg0("pollux").arg("detector").stdin(OwnedFd::from(other_input)).stdout(OwnedFd::from(other_output));
        // Its environment could have a token, and a signal from the terminal is for the parent.
        let child = command.env_clear().process_group(0).spawn()?;
        let detector = Self { child, input, output: BufReader::new(output) };
        detector.input.send(settings, &[])?;
        Ok(detector)
    }

    pub(crate) fn check(&mut self, session: &InspectClient) -> io::Result<Result<Check, Error>> {
        self.request(Task::Check, session)
    }

    fn request<T: DeserializeOwned>(&mut self, task: Task, session: &InspectClient) -> io::Result<Result<T, Error>> {
        self.input.send(&(task, &session.state), &[session.socket().as_fd()])?;
        let mut line = Vec::new();
        match (&mut self.output).take(MAX_LINE_BYTES).read_until(b'\n', &mut line) {
            Ok(0) => Err(io::Error::other("it has exited")),
            Ok(_) => Ok(serde_json::from_slice(&line)?),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Err(io::Error::other("it does not respond")),
            Err(error) => Err(error),
        }
    }
}

impl Drop for Detector {
    fn drop(&mut self) {
        // Both fail only if the process is gone.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Reads values of one workload's processes for a caller that must not parse guest data itself. It keeps its detector,
/// which then knows the guest's kernel.
#[derive(Debug, Default)]
pub struct MemoryReader(Option<Detector>);

impl MemoryReader {
    /// Reads from the session that `open` returns.
    ///
    /// Fails with `InvalidArgument` if an expression is malformed, and if the session cannot be opened or the process
    /// does not exist. A value that cannot be read has an error of its own.
    pub fn read(
        &mut self,
        open: impl Fn() -> Result<InspectClient, Error>,
        request: &ReadRequest,
    ) -> Result<ReadResponse, Error> {
        read::parse(request)?;
        // A kept detector may have ended, with the thread that has started it.
        if let Some(mut detector) = self.0.take()
            && let Ok(result) = detector.request(Task::Read(request.clone()), &open()?)
        {
            self.0 = Some(detector);
            return result;
        }
        let failed =
            |error| Error::new(ErrorCode::Failed, format!("cannot read the memory: the detector has failed: {error}"));
        let detector = self.0.insert(Detector::spawn(&DetectorSettings::default()).map_err(failed)?);
        detector.request(Task::Read(request.clone()), &open()?).map_err(failed)?
    }
}

/// Runs `pollux detector`, until its parent closes the standard input.
///
/// Fails if that input is not its parent's, or if the sandbox cannot be entered.
pub fn run_detector() -> Result<()> {
    let input = Channel::from(io::stdin().as_fd().try_clone_to_owned()?);
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let (settings, _): (DetectorSettings, _) = input.receive().context("cannot read the detector's settings")?;
    Sandbox::new(Job::Observer).enter().context("cannot confine the detector")?;
    let mut watch = Watch::new(thresholds(&settings.watch), None);
    watch.ignored = settings.watch.ignore;
    watch.inherited_ports = settings.service_ports;
    let mut state = State { watch, kernel_info: None, cache: ChunkCache::default() };
    while let Ok(((task, snapshot), mut descriptors)) = input.receive::<(Task, InspectSnapshotInfo)>() {
        let socket = descriptors.pop().context("the session has no socket")?;
        let session = InspectClient::resume(Connection::new(socket.into(), "the replica".into()), snapshot);
        let response = match task {
            Task::Check => encode(state.check(session)),
            Task::Read(request) => encode(state.read(session, &request)),
        };
        writeln!(io::stdout(), "{response}")?;
    }
    Ok(())
}

fn encode(result: Result<impl Serialize>) -> Value {
    let convert = |error: anyhow::Error| {
        error.downcast().unwrap_or_else(|error| Error::new(ErrorCode::Failed, pollux_api::describe(&error)))
    };
    json!(result.map_err(convert))
}

/// What the detector keeps between sessions.
struct State {
    watch: Watch,
    /// For reads.
    kernel_info: Option<Rc<KernelInfo>>,
    cache: ChunkCache,
}

impl State {
    fn check(&mut self, session: InspectClient) -> Result<Check> {
        let age_ms = age_ms(&session.state);
        self.watch.age_ms = Some(age_ms);
        let reports = self.find_changes(session)?.into_iter().map(Report::new).collect();
        Ok(Check { reports, service_ports: self.watch.service_ports(), active: active_findings(&self.watch), age_ms })
    }

    fn find_changes(&mut self, mut session: InspectClient) -> Result<Vec<Change>> {
        if session.is_native() {
            let view = session.view()?;
            // The clock of a paused guest also stands still, but its threads are not late.
            let mut threads = view.programs.iter().flat_map(|program| &program.threads);
            let is_idle = view.icount == session.state.icount && threads.all(|thread| thread.state != 'R');
            let idle_ns = if is_idle { session.state.idle_ns } else { 0 };
            return Ok(self.watch.check_view(&view, view.system.up_ns.saturating_add(idle_ns)));
        }
        let view = RemoteView::new(session, &mut self.cache);
        let changes = self.watch.check(&view);
        // Report a session error first, because it would be the cause of any detector error.
        view.take_error()?;
        Ok(changes?)
    }

    fn read(&mut self, mut session: InspectClient, request: &ReadRequest) -> Result<ReadResponse> {
        let age_ms = Some(age_ms(&session.state));
        if session.is_native() {
            return read::read(&mut NativeMemory(&mut session), request, age_ms);
        }
        let view = RemoteView::new(session, &mut self.cache);
        let kernel = match self.kernel_info.take().filter(|kernel_info| kernel_info.matches(&view)) {
            Some(kernel_info) => Ok(kernel_info.open_at(&view)),
            None => Kernel::open(&view),
        };
        let response = kernel.map_err(Into::into).and_then(|kernel| {
            self.kernel_info = Some(kernel.info());
            read::read(&mut KernelMemory::new(&kernel), request, age_ms)
        });
        view.take_error().and(response)
    }
}

/// Returns the messages of the current findings, truncated to the limits of a status.
fn active_findings(watch: &Watch) -> Vec<String> {
    let mut remaining_bytes = MAX_STATUS_BYTES;
    let messages =
        watch.active().map(|finding| sanitize(&finding.message).chars().take(MAX_STATUS_CHARS).collect::<String>());
    let fits = |text: &String| {
        let bytes = serde_json::to_string(text).map_or(usize::MAX, |json| json.len() + 1);
        remaining_bytes.checked_sub(bytes).map(|rest| remaining_bytes = rest).is_some()
    };
    messages.take_while(fits).collect()
}
