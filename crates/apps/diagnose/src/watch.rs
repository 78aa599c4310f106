//! `pollux observe watch`: checks a guest repeatedly, reports problems (findings) as they appear and disappear, and
//! reacts to them.
//!
//! One thread opens an inspection session per interval, and another waits for the session that starts when the guest
//! reboots or exits. The [`Detector`] checks both, the main thread reports, and a last thread runs the actions. If the
//! replica disappears, the command waits for it to return.
//!
//! Invariant: an action uses no command, URL or local path that only the cluster has named.

use crate::detector::{Check, Detector, Event, Report};
use crate::views::sanitize;
use crate::{Options, nonzero_interval, unsupported};
use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use pollux_api::allowlist::{Allowlist, AllowlistFile, Entry};
use pollux_api::{Error, ErrorCode, Interval, ReplicaRequest, Side, WorkloadClient, describe, spec};
use pollux_observer::detect::STALE_VIEW;
use pollux_replica::control::termination::Cancellation;
use pollux_replica::history::snapshot::{self, SnapshotOptions};
use pollux_replica::inspect::InspectClient;
use pollux_view::{FINDING_NAMES, is_finding_name};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::str::FromStr;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::time::{Duration, Instant};

/// How long an `exec:` command may run.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// The length of the action queue, and the minimum time before an action repeats for the same kind of finding. Both are
/// bounded because the guest controls the rate of findings.
const MAX_QUEUED_ACTIONS: usize = 16;
const ACTION_COOLDOWN: Duration = Duration::from_secs(60);
/// The largest finding that fits into a pipe, so that a command which does not read cannot block the write.
const MAX_JSON_BYTES: usize = 60_000;
/// How many times a webhook is tried, and how long one attempt may take.
const WEBHOOK_ATTEMPTS: u32 = 4;
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The kind that matches every fault of the guest.
const ANY: &str = "any";

#[derive(Args, Debug)]
pub(crate) struct WatchArgs {
    /// The time between two checks [default: the workload's watch.interval, or 1s]
    #[arg(long, value_name = "DURATION", value_parser = nonzero_interval)]
    interval: Option<Interval>,
    /// How long a task may be blocked before it counts as hung [default: watch.hung, or 10s]
    #[arg(long, value_name = "DURATION")]
    hung: Option<Interval>,
    /// Report when tasks stall on memory, I/O or CPU for this share of the time [default: watch.pressure, or 50]
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(1..=100))]
    pressure: Option<u32>,
    /// React to a finding; may be repeated. KIND is a finding's kind, its detector, or `any`. ACTION is exec:COMMAND,
    /// webhook:http://…, record:DIR, snapshot:DIR, pause or stop [default: watch.on]
    #[arg(long, value_name = "KIND=ACTION")]
    on: Vec<Reaction>,
    /// Let record:DIR read the history in this directory [default: the one that you have given the workload]
    #[arg(long, value_name = "DIR")]
    history_dir: Option<PathBuf>,
    /// Exit after this many checks
    #[arg(long, value_name = "N")]
    count: Option<u64>,
}

/// An action, and the kind of finding that triggers it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Reaction {
    kind: String,
    action: Action,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Action {
    Exec(String),
    Webhook(String),
    Snapshot(PathBuf),
    Record(PathBuf),
    Pause,
    Stop,
}

impl FromStr for Reaction {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (kind, action) = text.split_once('=').ok_or("expected KIND=ACTION")?;
        if kind != ANY && !is_finding_name(kind) {
            return Err(format!("unknown kind {kind}; expected one of: {ANY} {FINDING_NAMES}"));
        }
        let (verb, rest) = action.split_once(':').unwrap_or((action, ""));
        let action = match verb {
            "exec" if !rest.is_empty() => Action::Exec(rest.into()),
            "webhook" if rest.starts_with("http://") => Action::Webhook(rest.into()),
            "webhook" => {
                return Err("a webhook needs an http:// URL; for https use exec:'curl --json @- https://…'".into());
            }
            "snapshot" if !rest.is_empty() => Action::Snapshot(rest.into()),
            "record" if !rest.is_empty() => Action::Record(rest.into()),
            "pause" if rest.is_empty() => Action::Pause,
            "stop" if rest.is_empty() => Action::Stop,
            _ => {
                return Err("expected exec:COMMAND, webhook:http://…, record:DIR, snapshot:DIR, pause or stop".into());
            }
        };
        Ok(Self { kind: kind.into(), action })
    }
}

/// The names by which a reaction selects a finding.
#[derive(Clone, Copy, Debug)]
struct FindingNames {
    detector: &'static str,
    kind: &'static str,
}

impl FindingNames {
    /// Returns `None` for an unknown name. The kind becomes part of a path.
    fn of(report: &Report) -> Option<Self> {
        let known =
            |field| FINDING_NAMES.split(' ').find(|name| report.finding.get(field).is_some_and(|value| value == name));
        Some(Self { detector: known("detector").unwrap_or_default(), kind: known("kind")? })
    }
}

impl Reaction {
    fn matches(&self, finding: FindingNames) -> bool {
        if self.kind == ANY {
            return finding.kind != STALE_VIEW;
        }
        self.kind == finding.kind || self.kind == finding.detector
    }
}

/// The result of a check, or the failure of the detector's process.
type CheckResult = io::Result<Result<Check, String>>;
type SessionResult = Result<InspectClient, pollux_api::Error>;

/// Which local resources of the workload's specification the actions may use.
enum Allowed {
    /// The user runs the workload in the foreground.
    All,
    Only(Allowlist),
}

impl Allowed {
    fn of(workload: &WorkloadClient, history_dir: Option<&Path>, options: &Options) -> Result<Self> {
        if options.client.is_foreground(workload) {
            return Ok(Self::All);
        }
        let mut allowlist = AllowlistFile::of(&options.client.daemon(), &workload.name).read();
        allowlist.extend(history_dir.map(std::path::absolute).transpose()?.map(Entry::History));
        Ok(Self::Only(allowlist))
    }

    fn contains(&self, entry: &Entry) -> bool {
        match self {
            Self::All => true,
            Self::Only(allowlist) => allowlist.contains(entry),
        }
    }

    /// Parses an entry of `watch.on`.
    fn reaction(&self, text: &str) -> Result<Reaction> {
        let reaction: Reaction = text.parse().map_err(|cause| anyhow!("cannot use watch.on {text:?}: {cause}"))?;
        let is_local = !matches!(reaction.action, Action::Pause | Action::Stop);
        ensure!(
            !is_local || self.contains(&Entry::Action(text.into())),
            not_named(format_args!("watch.on {text:?}")).hint("name the actions that you want with --on")
        );
        Ok(reaction)
    }

    /// Returns the directory with the replica's recordings.
    fn history_dir<'a>(&self, spec: &'a spec::Spec) -> Result<&'a Path, Error> {
        let Some(spec::History { dir, .. }) = &spec.history else {
            let error = unsupported(format!("cannot record the findings of {}: it keeps no history", spec.name));
            return Err(error.hint("start it with --history-dir"));
        };
        // Under a daemon, a replica uses the subdirectory with its host's name. `..` is no file name.
        let parent = dir.file_name().and(dir.parent());
        if parent.into_iter().chain([dir.as_path()]).any(|path| self.contains(&Entry::History(path.into()))) {
            return Ok(dir);
        }
        Err(not_named(format_args!("the history in {dir:?}"))
            .hint("if it is the right one, name it with --history-dir"))
    }
}

fn not_named(what: impl std::fmt::Display) -> Error {
    let message = format!("cannot use {what}: it comes from the cluster, and you have not named it on this machine");
    Error::new(ErrorCode::PermissionDenied, message)
}

impl WatchArgs {
    /// Fills in the flags that are not given from `table`, and returns the table with the flags applied.
    fn merge(&mut self, table: spec::Watch, allowed: &Allowed) -> Result<spec::Watch> {
        if self.on.is_empty() {
            self.on = table.on.iter().map(|text| allowed.reaction(text)).collect::<Result<_>>()?;
        }
        Ok(spec::Watch {
            interval: self.interval.or(table.interval),
            hung: self.hung.or(table.hung),
            pressure: self.pressure.or(table.pressure),
            ..table
        })
    }
}

pub(crate) fn run(mut args: WatchArgs, workload: &WorkloadClient, options: &Options) -> Result<u8> {
    let spec = &workload.spec()?;
    ensure!(
        args.pressure.is_none() || spec.machine.kind() != spec::MachineKind::Native,
        unsupported(format!("cannot watch the pressure in {}: only a guest kernel measures it", workload.name))
            .hint("leave out --pressure")
    );
    let allowed = &Allowed::of(workload, args.history_dir.as_deref(), options)?;
    let settings = args.merge(spec.watch.clone().unwrap_or_default(), allowed)?;
    if args.on.iter().any(|on| matches!(on.action, Action::Record(_))) {
        allowed.history_dir(spec)?;
    }
    let cancel = &Cancellation::on_signals()?;
    let (action_sender, queue) = sync_channel::<(Action, &'static str, String)>(MAX_QUEUED_ACTIONS);
    // The scope lets queued actions finish, and lets an interrupted snapshot remove its directory.
    std::thread::scope(|scope| {
        std::thread::Builder::new().name("actions".into()).spawn_scoped(scope, move || {
            for (action, kind, json) in queue.iter().take_while(|_| cancel.check().is_ok()) {
                match run_action(&action, (workload, spec), allowed, (kind, &json), &options.snapshot, cancel) {
                    Ok(()) => tracing::info!(kind, ?action, "done"),
                    Err(error) => tracing::error!(kind, ?action, "{}", describe(&error)),
                }
            }
        })?;
        let mut actions = ActionQueue { sender: action_sender, last_run: BTreeMap::new() };
        let report = |report| print_and_react(&args, (&workload.name, options.json), &mut actions, report);
        check_repeatedly(workload, settings, args.count, cancel, report)
    })
}

fn check_repeatedly(
    workload: &WorkloadClient,
    settings: spec::Watch,
    limit: Option<u64>,
    cancel: &Cancellation,
    mut report: impl FnMut(Report) -> Result<()>,
) -> Result<u8> {
    let sessions = open_sessions(workload, settings.interval.map_or(Duration::from_secs(1), |interval| interval.0))?;
    let detector = Detector::spawn(&settings).context("cannot start the detector")?;
    let (result_sender, results) = channel();
    std::thread::Builder::new()
        .name("inspect".into())
        .spawn(move || check_sessions(detector, &sessions, &result_sender))?;
    let mut count = 0;
    let mut last_error = None;
    while limit.is_none_or(|limit| count < limit) && cancel.check().is_ok() {
        match results.recv_timeout(POLL_INTERVAL) {
            Err(RecvTimeoutError::Timeout) => continue,
            Err(RecvTimeoutError::Disconnected) => bail!("cannot watch {}: the observer has failed", workload.name),
            Ok(Err(error)) => bail!("cannot watch {}: the detector has failed: {error}", workload.name),
            Ok(Ok(Ok(Check { reports, active, age_ms }))) => {
                last_error = None;
                let _ = workload.call(ReplicaRequest::Findings { findings: active, age_ms });
                reports.into_iter().try_for_each(&mut report)?;
            }
            // Log each cause only once, because the replica may be unavailable for a long time.
            Ok(Ok(Err(cause))) => {
                if last_error.as_ref() != Some(&cause) {
                    tracing::warn!(workload = workload.name, "{}; retrying", sanitize(&cause));
                }
                last_error = Some(cause);
            }
        }
        count += 1;
    }
    Ok(0)
}

/// Starts the threads that open a session every `interval`, and at each reboot or exit of the guest. Only a failure of the
/// first request is fatal.
fn open_sessions(workload: &WorkloadClient, interval: Duration) -> Result<Receiver<SessionResult>> {
    const AT_EXIT: ReplicaRequest = ReplicaRequest::Observe { at_exit: true };
    let (sender, sessions) = sync_channel(0);
    let mut request = Ok(workload.open(AT_EXIT)?);
    let exit_sender = sender.clone();
    let client = workload.clone();
    std::thread::Builder::new().name("await-exit".into()).spawn(move || {
        loop {
            match request.and_then(InspectClient::wait_for_start).map(|session| exit_sender.send(Ok(session)).is_ok()) {
                Ok(true) => {}
                Ok(false) => return,
                // The other thread reports a replica that is unavailable.
                Err(_) => std::thread::sleep(interval),
            }
            request = client.open(AT_EXIT);
        }
    })?;
    let client = workload.clone();
    std::thread::Builder::new().name("sample".into()).spawn(move || {
        while sender.send(InspectClient::observe(&client)).is_ok() {
            std::thread::sleep(interval);
        }
    })?;
    Ok(sessions)
}

fn check_sessions(mut detector: Detector, sessions: &Receiver<SessionResult>, result_sender: &Sender<CheckResult>) {
    for session in sessions {
        let result = match session {
            Ok(session) => detector.check(session),
            Err(error) => Ok(Err(error.message)),
        };
        if result_sender.send(result).is_err() {
            return;
        }
    }
}

fn print_and_react(
    args: &WatchArgs,
    (name, as_json): (&str, bool),
    actions: &mut ActionQueue,
    mut report: Report,
) -> Result<()> {
    let to_json = |report: &Report| {
        serde_json::json!({ "event": report.event, "workload": name, "finding": report.finding }).to_string()
    };
    let mut json = to_json(&report);
    let mut out = io::stdout().lock();
    if as_json {
        writeln!(out, "{json}")?;
    } else {
        writeln!(out, "{}", sanitize(&report.text))?;
    }
    out.flush()?;
    if report.event == Event::Resolved {
        return Ok(());
    }
    if json.len() > MAX_JSON_BYTES {
        report.finding.insert("evidence".into(), serde_json::json!([]));
        json = to_json(&report);
    }
    ensure!(json.len() <= MAX_JSON_BYTES, "the detector has sent a finding that is too long");
    actions.enqueue(args, FindingNames::of(&report).context("the detector has sent an unknown finding")?, &json);
    Ok(())
}

/// The queue of the thread that runs the actions.
struct ActionQueue {
    sender: SyncSender<(Action, &'static str, String)>,
    /// When each reaction last ran for each kind.
    last_run: BTreeMap<(usize, &'static str), Instant>,
}

impl ActionQueue {
    fn enqueue(&mut self, args: &WatchArgs, finding: FindingNames, json: &str) {
        for (index, reaction) in args.on.iter().enumerate().filter(|(_, reaction)| reaction.matches(finding)) {
            let key = (index, finding.kind);
            let kind = finding.kind;
            if self.last_run.get(&key).is_some_and(|at| at.elapsed() < ACTION_COOLDOWN) {
                tracing::info!(kind, action = ?reaction.action, "skipped: the action ran for this kind within the last minute");
                continue;
            }
            match self.sender.try_send((reaction.action.clone(), kind, json.to_owned())) {
                Ok(()) => drop(self.last_run.insert(key, Instant::now())),
                Err(_) => {
                    tracing::warn!(kind, action = ?reaction.action, "skipped: too many actions are queued")
                }
            }
        }
    }
}

fn run_action(
    action: &Action,
    (workload, spec): (&WorkloadClient, &spec::Spec),
    allowed: &Allowed,
    (kind, json): (&str, &str),
    options: &SnapshotOptions,
    cancel: &Cancellation,
) -> Result<()> {
    let name = &workload.name;
    let path_in = |directory: &Path| -> Result<PathBuf> {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_secs();
        std::fs::create_dir_all(directory)?;
        Ok(directory.join(format!("{name}.{kind}.{now}")))
    };
    // Snapshot, pause and stop go to the primary, even if the backup is being watched.
    let primary = WorkloadClient { side: Side::Primary, ..workload.clone() };
    match action {
        Action::Exec(command) => run_command(command, name, kind, json),
        Action::Webhook(url) => post_webhook(url, json),
        // The replica may have exited.
        Action::Record(directory) => {
            let spec = workload.spec().unwrap_or_else(|_| spec.clone());
            preserve_recordings(allowed.history_dir(&spec)?, &spec.name, &path_in(directory)?, json)
        }
        Action::Snapshot(directory) => snapshot::create(&primary, &path_in(directory)?, options, cancel).map(drop),
        Action::Pause => Ok(primary.call(ReplicaRequest::Pause { paused: true }).map(drop)?),
        Action::Stop => {
            // Without a daemon, the request may reach a backup, which would stop only itself.
            let role = primary.status()?.role;
            ensure!(role.is_primary(), "cannot stop {name}: this replica is {role}, not the primary");
            // Use a zero timeout, because a crashed or hung guest would not react to the power button.
            primary.stop(Some(Interval::millis(0)))?;
            Ok(())
        }
    }
}

/// Links or copies the current and the previous recording to `to`, so that pruning does not remove them.
fn preserve_recordings(history: &Path, workload: &str, to: &Path, json: &str) -> Result<()> {
    let names = pollux_replica::history::recordings(history, workload);
    ensure!(!names.is_empty(), "there is no recording in {} yet", history.display());
    std::fs::create_dir(to)?;
    for name in names.iter().rev().take(2) {
        let from = history.join(name);
        let to = to.join(name);
        // A hard link also receives data that is recorded later.
        let result = std::fs::hard_link(&from, &to).or_else(|_| std::fs::copy(&from, &to).map(drop));
        result.with_context(|| format!("cannot keep {} as {}", from.display(), to.display()))?;
    }
    Ok(std::fs::write(to.join("finding.json"), json)?)
}

/// Runs a shell command with the finding on its standard input, for at most [`COMMAND_TIMEOUT`].
fn run_command(command: &str, name: &str, kind: &str, input: &str) -> Result<()> {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).env("POLLUX_WORKLOAD", name).env("POLLUX_KIND", kind);
    let mut child = shell.stdin(Stdio::piped()).spawn().context("cannot start sh")?;
    if let Some(mut stdin) = child.stdin.take() {
        // The command need not read its input.
        let _ = stdin.write_all(format!("{input}\n").as_bytes());
    }
    let start = Instant::now();
    while start.elapsed() < COMMAND_TIMEOUT {
        if let Some(status) = child.try_wait()? {
            ensure!(status.success(), "the command failed: {status}");
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let _ = child.kill();
    let _ = child.wait();
    bail!("the command was killed after {} s", COMMAND_TIMEOUT.as_secs())
}

fn post_webhook(url: &str, json: &str) -> Result<()> {
    let agent = ureq::Agent::config_builder().timeout_global(Some(WEBHOOK_TIMEOUT)).proxy(None).build();
    let agent = ureq::Agent::from(agent);
    let mut delay = Duration::from_secs(1);
    let mut last_error = None;
    for _ in 0..WEBHOOK_ATTEMPTS {
        match agent.post(url).header("content-type", "application/json").send(json) {
            Ok(_) => return Ok(()),
            Err(error) => last_error = Some(error),
        }
        std::thread::sleep(delay);
        delay *= 2;
    }
    Err(last_error.context("no attempt was made")?)
        .with_context(|| format!("cannot post to {url} after {WEBHOOK_ATTEMPTS} attempts"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_matches_reactions() {
        let parse = |text: &str| text.parse::<Reaction>();
        let finding = FindingNames { detector: "hang", kind: "hung-task" };
        for (text, matches) in
            [("hung-task=stop", true), ("hang=exec:true", true), ("any=snapshot:/x", true), ("crash=stop", false)]
        {
            assert_eq!(parse(text).expect("parse the reaction").matches(finding), matches, "{text}");
        }
        for text in ["stop", "any=exec:", "any=reboot", "any=webhook:ftp://x", "any=webhook:https://x"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn cluster_chooses_no_local_action_and_no_history() {
        let entries = [Entry::Action("any=exec:true".into()), Entry::History("/history".into())];
        let allowed = Allowed::Only(entries.into());
        for text in ["any=exec:true", "any=pause", "hang=stop"] {
            assert!(allowed.reaction(text).is_ok(), "{text}");
        }
        for text in ["any=exec:id", "hang=exec:true", "any=webhook:http://a", "any=record:/a", "any=snapshot:/a"] {
            assert!(allowed.reaction(text).is_err() && Allowed::All.reaction(text).is_ok(), "{text}");
        }
        for (dir, is_allowed) in
            [("/history", true), ("/history/a", true), ("/history/..", false), ("/history/../a", false), ("/a", false)]
        {
            let spec = spec::Spec { history: Some(spec::History::new(dir.into())), ..spec::Spec::default() };
            assert_eq!(allowed.history_dir(&spec).is_ok(), is_allowed, "{dir}");
        }
    }

    #[test]
    fn exec_passes_the_finding_and_reports_failure() {
        let directory = tempfile::tempdir().expect("create a directory");
        let path = directory.path().join("heard");
        let command = format!("cat > {}; test $POLLUX_KIND = panic", path.display());
        run_command(&command, "vm", "panic", "{\"a\":1}").expect("run the command");
        assert_eq!(std::fs::read_to_string(path).expect("read the output"), "{\"a\":1}\n");
        assert!(run_command(&command, "vm", "oops", "").is_err());
    }

    #[test]
    fn webhook_posts_json() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").expect("bind the test server");
        let url = format!("http://{}/found", server.local_addr().expect("get the address"));
        let request = std::thread::spawn(move || {
            use std::io::Read;
            let (mut stream, _) = server.accept().expect("accept the connection");
            let mut text = Vec::new();
            while !text.ends_with(b"{\"a\":1}") {
                let mut byte = [0];
                stream.read_exact(&mut byte).expect("read the request");
                text.extend(byte);
            }
            stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n").expect("write the response");
            String::from_utf8(text).expect("decode UTF-8")
        });
        post_webhook(&url, "{\"a\":1}").expect("post to the webhook");
        let request = request.join().expect("join the thread");
        assert!(request.starts_with("POST /found") && request.contains("application/json"), "{request}");
    }
}
