//! The child of `pollux observe watch` that parses a guest's data (`pollux detector`). It is a confined process of its
//! own, because its parent runs commands.
//!
//! ```text
//!  watch ── standard input: the settings, then each session's socket ──► detector
//!        ◄─ standard output: one line of JSON for each session ─────────
//! ```
//!
//! Invariant: the parent trusts nothing in a [`Check`]. A guest may have taken the detector over.

use crate::guest::{age_ms, thresholds};
use crate::native_guest::LibraryOs;
use crate::remote::RemoteView;
use crate::views::{finding_lines, sanitize};
use anyhow::{Context, Result};
use pollux_api::{Connection, InspectSnapshotInfo, describe, spec};
use pollux_fs::broker::Channel;
use pollux_observer::detect::watch::{Change, Watch};
use pollux_replica::inspect::InspectClient;
use pollux_sandbox::{Job, Sandbox};
use rustix::process::{Signal, set_parent_process_death_signal};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdout, Command, Stdio};

const MAX_LINE_BYTES: u64 = 64 << 20;
/// Limits for the findings in the replica's status: characters per finding, and total bytes.
const MAX_STATUS_CHARS: usize = 200;
const MAX_STATUS_BYTES: usize = 3000;

/// What has happened to a finding since the previous check.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Event {
    Found,
    Resolved,
}

/// A [`Change`], ready for output.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) event: Event,
    /// For a terminal.
    pub(crate) text: String,
    /// The fields of the finding.
    pub(crate) finding: Map<String, Value>,
}

/// The result for one session.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Check {
    pub(crate) reports: Vec<Report>,
    /// The messages of all current findings, for the replica's status.
    pub(crate) active: Vec<String>,
    pub(crate) age_ms: u64,
}

/// The parent's handle. The process exits when this is dropped.
pub(crate) struct Detector {
    child: Child,
    input: Channel,
    output: BufReader<ChildStdout>,
}

impl Detector {
    /// Starts the process, which is killed when the calling thread exits.
    pub(crate) fn spawn(settings: &spec::Watch) -> io::Result<Self> {
        let (input, other) = Channel::pair()?;
        let mut command = Command::new("/proc/self/exe");
        command.arg0("pollux").arg("detector").stdin(OwnedFd::from(other)).stdout(Stdio::piped());
        // Its environment could have a token, and a signal from the terminal is for the parent.
        let mut child = command.env_clear().process_group(0).spawn()?;
        let output = BufReader::new(child.stdout.take().expect("the output is a pipe"));
        let detector = Self { child, input, output };
        detector.input.send(&spec::Watch { on: Vec::new(), ..settings.clone() }, &[])?;
        Ok(detector)
    }

    /// Has `session` checked. The inner error is that of the session, and the outer one that of the process.
    pub(crate) fn check(&mut self, session: InspectClient) -> io::Result<Result<Check, String>> {
        self.input.send(&session.state, &[session.socket().as_fd()])?;
        let mut line = Vec::new();
        (&mut self.output).take(MAX_LINE_BYTES).read_until(b'\n', &mut line)?;
        if line.is_empty() {
            return Err(io::Error::other("it has exited"));
        }
        Ok(serde_json::from_slice(&line)?)
    }
}

impl Drop for Detector {
    fn drop(&mut self) {
        // Both fail only if the process is gone.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs `pollux detector`, until its parent closes the standard input.
///
/// Fails if that input is not its parent's, or if the sandbox cannot be entered.
pub fn run_detector() -> Result<()> {
    let input = Channel::from(io::stdin().as_fd().try_clone_to_owned()?);
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let (settings, _): (spec::Watch, _) = input.receive().context("cannot read the detector's settings")?;
    Sandbox::new(Job::Observer).enter().context("cannot confine the detector")?;
    let mut watch = Watch::new(thresholds(&settings), None);
    watch.ignored = settings.ignore;
    while let Ok((state, mut descriptors)) = input.receive::<InspectSnapshotInfo>() {
        let socket = descriptors.pop().context("the session has no socket")?;
        let session = InspectClient::resume(Connection::new(socket.into(), "the replica".into()), state);
        let result = check(&mut watch, session).map_err(|error| describe(&error));
        writeln!(io::stdout(), "{}", serde_json::to_string(&result)?)?;
    }
    Ok(())
}

fn check(watch: &mut Watch, session: InspectClient) -> Result<Check> {
    let age_ms = age_ms(&session.state);
    watch.age_ms = Some(age_ms);
    let mut reports = Vec::new();
    for change in find_changes(watch, session)? {
        let (event, text, finding) = match change {
            Change::Found(finding) => (Event::Found, finding_lines(&finding), finding),
            Change::Resolved(finding) => (Event::Resolved, format!("resolved: {}", finding.message), finding),
        };
        reports.push(Report { event, text, finding: serde_json::from_value(serde_json::to_value(finding)?)? });
    }
    Ok(Check { reports, active: active_findings(watch), age_ms })
}

fn find_changes(watch: &mut Watch, mut session: InspectClient) -> Result<Vec<Change>> {
    if session.is_native() {
        let view = session.view()?;
        // The clock of a paused guest also stands still, but its threads are not late.
        let mut threads = view.programs.iter().flat_map(|program| &program.threads);
        let is_idle = view.icount == session.state.icount && threads.all(|thread| thread.state != 'R');
        let idle_ns = if is_idle { session.state.idle_ns } else { 0 };
        return Ok(watch.check_view(&view, view.system.up_ns.saturating_add(idle_ns)));
    }
    let view = RemoteView::new(session);
    let changes = watch.check(&view);
    // Report a session error first, because it would be the cause of any detector error.
    view.take_error()?;
    Ok(changes?)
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
