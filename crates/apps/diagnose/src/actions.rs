//! Runs the actions for findings, one after another on a thread of their own, so that none delays a check.

use crate::detector::Report;
use anyhow::{Context, Result, bail, ensure};
use pollux_api::spec::{Action, Reaction, Spec};
use pollux_api::{Interval, ReplicaRequest, WorkloadClient, describe};
use pollux_io::rate::TokenBucket;
use pollux_observer::detect::STALE_VIEW;
use pollux_replica::control::termination::Cancellation;
use pollux_replica::history::snapshot::{self, SnapshotOptions};
use rustix::process::{Pid, Signal, kill_process_group};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How long an `exec:` command may run.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// As in Docker.
const MAX_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The guest controls the rate of findings. These bound the queue, and how often one kind of finding causes actions.
const MAX_QUEUED_FINDINGS: usize = 64;
const FINDINGS_OF_KIND: TokenBucket = TokenBucket::new(10, Duration::from_secs(60));
/// How many times a webhook is tried, and how long one attempt may take.
const WEBHOOK_ATTEMPTS: u32 = 4;
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the actions of those `reactions` that match a finding.
#[must_use]
pub fn actions_for(reactions: &[Reaction], report: &Report) -> Vec<Action> {
    let is_match = |reaction: &&Reaction| {
        if reaction.kind == Reaction::ANY {
            return report.kind() != STALE_VIEW;
        }
        reaction.kind == report.kind() || reaction.kind == report.detector()
    };
    reactions.iter().filter(is_match).map(|reaction| reaction.action.clone()).collect()
}

/// What the actions act on.
#[derive(Debug)]
pub struct ActionTarget {
    /// Gets `snapshot`, `pause`, `stop` and `restart`, even if a backup is observed.
    pub primary: WorkloadClient,
    /// The directory with the observed replica's recordings, if `record` may use it.
    pub history_dir: Option<PathBuf>,
    pub snapshot: SnapshotOptions,
    /// How long `restart` waits for the guest, which probably hangs.
    pub stop_timeout: Interval,
    /// Whether a command gets all environment variables of this process, and not only `PATH`.
    pub passes_environment: bool,
    /// Interrupts a snapshot, and discards the queue.
    pub cancel: Arc<Cancellation>,
}

/// The decisions and reports of the caller, on the thread that runs the actions. `kind` is that of the finding.
pub trait ActionHooks: Send + 'static {
    /// Is asked just before each action, which may have waited long.
    fn may_run(&mut self, kind: &str, action: &Action) -> bool;
    fn handle_failure(&mut self, kind: &str, action: &Action, cause: &str);
}

impl ActionTarget {
    /// Returns the [`Self::stop_timeout`] for a specification.
    #[must_use]
    pub fn stop_timeout_of(spec: &Spec) -> Interval {
        Interval(spec.stop_timeout.0.min(MAX_STOP_TIMEOUT))
    }

    /// Returns the directory of the history in a replica's specification.
    #[must_use]
    pub fn history_dir_of(spec: &Spec) -> Option<PathBuf> {
        spec.history.as_ref().map(|history| history.dir.clone())
    }
}

/// The queue of the thread that runs the actions. Dropping it lets the thread finish the queue, and does not wait.
#[derive(Debug)]
pub struct ActionRunner {
    queue: SyncSender<(Report, Vec<Action>)>,
    budgets: BTreeMap<&'static str, TokenBucket>,
    thread: JoinHandle<()>,
}

impl ActionRunner {
    /// Fails if the thread cannot be started.
    pub fn spawn(target: ActionTarget, mut hooks: impl ActionHooks) -> io::Result<Self> {
        let (queue, findings) = sync_channel::<(Report, Vec<Action>)>(MAX_QUEUED_FINDINGS);
        let thread = std::thread::Builder::new().name("actions".into()).spawn(move || {
            // A command must not inherit a daemon's capabilities. They belong to a thread.
            let _ = rustix::thread::clear_ambient_capability_set();
            for (report, actions) in findings {
                for action in actions.iter().take_while(|_| target.cancel.check().is_ok()) {
                    if !hooks.may_run(report.kind(), action) {
                        continue;
                    }
                    match run_action(action, &target, &report) {
                        Ok(()) => tracing::info!(kind = report.kind(), action = action.verb(), "done"),
                        Err(error) => hooks.handle_failure(report.kind(), action, &describe(&error)),
                    }
                }
            }
        })?;
        Ok(Self { queue, budgets: BTreeMap::new(), thread })
    }

    /// Queues the actions for a finding. Returns why they are skipped, if there are too many.
    pub fn enqueue(&mut self, report: &Report, actions: Vec<Action>) -> Result<(), &'static str> {
        if actions.is_empty() {
            return Ok(());
        }
        if !self.budgets.entry(report.kind()).or_insert(FINDINGS_OF_KIND).try_take() {
            return Err("findings of this kind are too frequent");
        }
        self.queue.try_send((report.clone(), actions)).map_err(|_| "too many actions are queued")
    }

    /// Waits until the queue is empty.
    pub fn finish(self) {
        drop(self.queue);
        let _ = self.thread.join();
    }
}

fn run_action(action: &Action, target: &ActionTarget, report: &Report) -> Result<()> {
    let primary = &target.primary;
    let name = &primary.name;
    let kind = report.kind();
    let json = &report.to_short_json(name);
    let path_in = |directory: &Path| -> Result<PathBuf> {
        let now_ms = std::time::UNIX_EPOCH.elapsed()?.as_millis();
        std::fs::create_dir_all(directory)?;
        Ok(directory.join(format!("{name}.{kind}.{now_ms}")))
    };
    match action {
        Action::Exec(command) => {
            let mut shell = Command::new("sh");
            if !target.passes_environment {
                shell.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
            }
            run_command(shell.args(["-c", command]).env("POLLUX_WORKLOAD", name).env("POLLUX_KIND", kind), json)
        }
        Action::Webhook(url) => post_webhook(url, json),
        Action::Record(directory) => {
            let history = target.history_dir.as_ref().context("the workload keeps no history")?;
            preserve_recordings(history, name, &path_in(directory)?, json)
        }
        Action::Snapshot(directory) => {
            snapshot::create(primary, &path_in(directory)?, &target.snapshot, &target.cancel).map(drop)
        }
        Action::Pause => Ok(primary.call(ReplicaRequest::Pause { paused: true })?),
        Action::Restart => Ok(primary.daemon()?.restart(name, Some(target.stop_timeout)).map(drop)?),
        Action::Stop => {
            // Without a daemon, the request may reach a backup, which would stop only itself.
            if primary.daemon().is_err() {
                let role = primary.status()?.role;
                ensure!(role.is_primary(), "cannot stop {name}: this replica is {role}, not the primary");
            }
            // Use a zero timeout, because a crashed or hung guest would not react to the power button.
            Ok(primary.stop(Some(Interval::millis(0))).map(drop)?)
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
fn run_command(shell: &mut Command, input: &str) -> Result<()> {
    let mut child = shell.stdin(Stdio::piped()).process_group(0).spawn().context("cannot start sh")?;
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
    let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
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
    // The URL may contain a secret.
    Err(last_error.context("no attempt was made")?).with_context(|| format!("{WEBHOOK_ATTEMPTS} attempts have failed"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_observer::detect::Finding;
    use pollux_observer::detect::watch::Change;

    #[test]
    fn reaction_matches_a_kind_a_detector_or_any_fault() {
        let reactions =
            ["hung-task=stop", "hang=pause", "any=restart", "crash=exec:true"].map(|text| text.parse().unwrap());
        let actions = |detector, kind| {
            actions_for(&reactions, &Report::new(Change::Found(Finding { detector, kind, ..Finding::default() })))
        };
        assert_eq!(actions("hang", "hung-task"), [Action::Stop, Action::Pause, Action::Restart]);
        assert_eq!(actions("observer", STALE_VIEW), []);
    }

    #[test]
    fn exec_passes_the_finding_and_reports_failure() {
        let directory = tempfile::tempdir().expect("create a directory");
        let path = directory.path().join("heard");
        let run = |script: &str| run_command(Command::new("sh").args(["-c", script]), "{\"a\":1}");
        run(&format!("cat > {}", path.display())).expect("run the command");
        assert_eq!(std::fs::read_to_string(path).expect("read the output"), "{\"a\":1}\n");
        assert!(run("exit 3").is_err());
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
