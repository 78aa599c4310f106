//! Runs a user's own detector, an entry of `watch.programs`, as a service. It talks in lines of JSON on its standard input
//! and output, and needs no other access to the cluster.
//!
//! ```text
//!  to the program     {"workload": "db"}                                      starts a check
//!  from it            {"read": {"process": "redis-server", "values": […]}}    any number of times
//!  to it              {"pid": 1, "values": […], …}  or  {"error": "…"}
//!  from it            {"findings": [{"key": "…", "message": "…"}]}            ends the check
//! ```
//!
//! Invariant: a program holds no session of the replica, so one that hangs delays nothing.

use crate::detector::{Check, MemoryReader, Report};
use crate::watcher::{EventSender, Source, StopSignal, WatchEvent};
use anyhow::{Context, Result, anyhow, bail};
use pollux_api::{ReadRequest, WorkloadClient, describe, spec};
use pollux_observer::detect::Finding;
use pollux_observer::detect::watch::Change;
use pollux_replica::inspect::InspectClient;
use rustix::process::{Pid, Signal, getpid, getppid, kill_process_group};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

/// How long one check may take, including the program's start.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before a restart doubles between these, until a check succeeds.
const MIN_RESTART_DELAY: Duration = Duration::from_secs(1);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(30);
const SUPERVISION_INTERVAL: Duration = Duration::from_millis(500);
const MAX_LINE_BYTES: u64 = 64 << 10;
const MAX_READS_PER_CHECK: usize = 1000;
/// The kind and the detector of a program's findings.
pub const CUSTOM_KIND: &str = "custom";
/// The replicas get the CPU first.
const NICE: i32 = 10;

/// A line from the program.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
enum Message {
    Read(ReadRequest),
    /// All that hold now. One that is no longer listed is resolved.
    Findings(Vec<CustomFinding>),
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CustomFinding {
    /// Stays the same for as long as the problem lasts.
    key: String,
    message: String,
}

/// A running program. It is killed, with its children, when this is dropped.
struct Process {
    child: Child,
    socket: BufReader<UnixStream>,
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both fail only if the process is gone.
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        let _ = self.child.wait();
    }
}

impl Process {
    fn spawn(shell_command: &str) -> io::Result<Self> {
        let (socket, other) = UnixStream::pair()?;
        socket.set_write_timeout(Some(CHECK_TIMEOUT))?;
        let mut command = Command::new("/proc/self/exe");
        command.arg0("pollux").arg("detector").arg(format!("--program={shell_command}"));
        command.stdin(OwnedFd::from(other.try_clone()?)).stdout(OwnedFd::from(other));
        // The environment could have a token.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        Ok(Self { child: command.process_group(0).spawn()?, socket: BufReader::new(socket) })
    }

    fn send(&mut self, message: &Value) -> Result<()> {
        self.socket.get_mut().write_all(format!("{message}\n").as_bytes()).context("it has exited, or does not read")
    }

    fn receive(&mut self, deadline: Instant) -> Result<Message> {
        let mut line = Vec::new();
        while !line.ends_with(b"\n") {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                bail!("its check has taken more than {} s", CHECK_TIMEOUT.as_secs());
            }
            self.socket.get_ref().set_read_timeout(Some(remaining))?;
            // Only what has arrived is read, so that a program cannot extend its time by writing slowly.
            match self.socket.fill_buf().map(<[u8]>::len) {
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Ok(0) | Err(_) => bail!("it has exited"),
                Ok(len) => _ = (&mut self.socket).take(len as u64).read_until(b'\n', &mut line)?,
            }
            if line.len() as u64 > MAX_LINE_BYTES {
                bail!("it has written a line of more than {MAX_LINE_BYTES} bytes");
            }
        }
        serde_json::from_slice(&line).map_err(|error| {
            // It may quote the guest's memory, which `status` must not show.
            tracing::warn!(?error, "cannot parse the output of an entry of watch.programs");
            anyhow!("it has written a line that is neither `read` nor `findings`")
        })
    }
}

/// Runs `pollux detector --program`: the shell with `command`, without any privilege. When the shell or the parent exits, it
/// kills its process group, and so itself.
///
/// Fails if the shell cannot be started.
pub fn supervise_program(command: &str) -> Result<()> {
    let parent = getppid();
    rustix::thread::set_no_new_privs(true)?;
    rustix::thread::clear_ambient_capability_set()?;
    // Neither is essential. A program that leaks memory should be killed before a replica is.
    let _ = rustix::process::nice(NICE);
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    let mut shell = Command::new("sh").args(["-c", command]).spawn().context("cannot start sh")?;
    while shell.try_wait()?.is_none() && getppid() == parent {
        std::thread::sleep(SUPERVISION_INTERVAL);
    }
    Ok(kill_process_group(getpid(), Signal::KILL)?)
}

/// The thread that keeps one program running.
pub(crate) struct Service {
    pub workload: WorkloadClient,
    pub settings: spec::Watch,
    /// Of the program in `settings`.
    pub index: usize,
    pub events: EventSender,
    pub stop: StopSignal,
}

impl Service {
    pub(crate) fn run(&self) {
        let mut delay = MIN_RESTART_DELAY;
        while let Err(error) = self.run_process(&mut delay) {
            self.report(WatchEvent::Ended(describe(&error)));
            if self.stop.wait(delay) {
                return;
            }
            delay = MAX_RESTART_DELAY.min(2 * delay);
        }
    }

    fn command(&self) -> &str {
        &self.settings.programs[self.index]
    }

    fn report(&self, event: WatchEvent) {
        // A watcher that is gone has also raised the stop signal.
        let _ = self.events.send((Source::Program(self.index), event));
    }

    /// Runs checks until the watcher stops. Fails if the program does.
    fn run_process(&self, restart_delay: &mut Duration) -> Result<()> {
        let mut process = Process::spawn(self.command()).context("cannot start it")?;
        let mut reader = MemoryReader::default();
        let mut active = BTreeMap::new();
        loop {
            let current = self.check(&mut process, &mut reader)?;
            *restart_delay = MIN_RESTART_DELAY;
            let found = current.iter().filter(|(subject, _)| !active.contains_key(*subject));
            let mut changes = Vec::from_iter(found.map(|(_, finding)| Change::Found(finding.clone())));
            active.retain(|subject, _| !current.contains_key(subject));
            changes.extend(std::mem::replace(&mut active, current).into_values().map(Change::Resolved));
            let reports = changes.into_iter().map(Report::new).collect();
            self.report(WatchEvent::Checked(Check { reports, ..Check::default() }));
            if self.stop.wait(self.settings.interval()) {
                return Ok(());
            }
        }
    }

    /// Returns the program's findings by their subjects.
    fn check(&self, process: &mut Process, reader: &mut MemoryReader) -> Result<BTreeMap<u64, Finding>> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        process.send(&json!({ "workload": self.workload.name }))?;
        let mut template = Finding { detector: CUSTOM_KIND, kind: CUSTOM_KIND, ..Finding::default() };
        for _ in 0..=MAX_READS_PER_CHECK {
            match process.receive(deadline)? {
                Message::Findings(findings) => return Ok(self.convert(findings, &template)),
                Message::Read(request) => match reader.read(|| InspectClient::observe(&self.workload), &request) {
                    Ok(response) => {
                        template.icount = response.icount;
                        template.age_ms = response.age_ms;
                        process.send(&json!(response))?;
                    }
                    Err(error) => process.send(&json!({ "error": error.message }))?,
                },
            }
        }
        bail!("it has made more than {MAX_READS_PER_CHECK} reads in one check")
    }

    fn convert(&self, findings: Vec<CustomFinding>, template: &Finding) -> BTreeMap<u64, Finding> {
        let mut converted = BTreeMap::new();
        for CustomFinding { key, message } in findings {
            // The subject must be the same on every host.
            let digest = pollux_fs::digest(format!("{}\n{key}", self.command()).as_bytes());
            let subject = u64::from_str_radix(&digest[..16], 16).expect("a digest is hexadecimal");
            let finding = Finding { message, evidence: vec![key], subject, ..template.clone() };
            if !finding.is_ignored(&self.settings.ignore) {
                converted.insert(subject, finding);
            }
        }
        converted
    }
}
