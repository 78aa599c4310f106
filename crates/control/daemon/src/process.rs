//! The process of one VM on this host: started, found again, looked at, ended.
//!
//! It is nobody's child for long: the daemon may die, be replaced, and find it again. What proves that it lives is a lock
//! on a file in the VM's folder. The process holds it from its first instant to its end, as its standard input, so that no
//! daemon can start a second one, and a free lock is proof of death: no process id is trusted, and a host that has booted
//! since has no locks.
//!
//! Invariant: a host has at most one process of a VM, whoever starts them.

use pollux_cluster::{Place, Progress, Replica, VmName};
use pollux_host::clock;
use pollux_host::control::{self, ControlError, Request};
use pollux_host::status::Status;
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, Signal, kill_process};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// How long an instance may take to answer.
const PATIENCE: Duration = Duration::from_secs(1);
/// A process that has not answered for so long since its start is not starting any more.
const START_PATIENCE: Duration = Duration::from_secs(60);
/// The end of a log that is shown as the reason of a failure, bytes.
const REASON_BYTES: usize = 600;

/// The newest process that was started here.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Last {
    number: u64,
    /// Worth something only while the lock is held.
    pid: u32,
    /// When it was started, by the host's clock, which counts on until the host boots; then the lock is free.
    #[serde(default)]
    since_ns: u64,
}

/// How a process ended, if its daemon was there to see it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct End {
    number: u64,
    failure: Option<String>,
}

/// A VM's folder on this host, and its process.
#[derive(Clone, Debug)]
pub struct Post {
    vm: VmName,
    folder: PathBuf,
    run: PathBuf,
}

impl Post {
    /// Of `vm`, with its files in `folder` and its sockets in `run`.
    #[must_use]
    pub fn new(vm: VmName, folder: PathBuf, run: PathBuf) -> Self {
        Self { vm, folder, run }
    }

    /// Where its files are.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Where its log is.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.folder.join("log")
    }

    fn socket(&self) -> PathBuf {
        self.run.join(format!("{}.sock", self.vm))
    }

    fn read<T: DeserializeOwned + Default>(&self, name: &str) -> T {
        let bytes = fs::read(self.folder.join(name)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// The lock, if nobody has it.
    fn lock(&self) -> io::Result<Option<File>> {
        let path = self.folder.join("lock");
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(file)),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Whether no process of this VM lives here. What cannot be known is no proof.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        !self.folder.exists() || self.lock().is_ok_and(|lock| lock.is_some())
    }

    /// Starts `command` as process `number`. False: there is one already.
    pub fn start(&self, number: u64, mut command: Command) -> io::Result<bool> {
        let Some(lock) = self.lock()? else { return Ok(false) };
        // Whoever finds it free finds written down how the process has ended.
        let held = lock.try_clone()?;
        let mut last = Last { number, pid: 0, since_ns: clock::now().0 };
        write_whole(&self.folder.join("last"), &last)?;
        let log = File::create(self.log())?;
        command.stdin(Stdio::from(lock)).stdout(Stdio::null()).stderr(log);
        // What is said to the daemon's terminal is not said to its VMs.
        let child = command.process_group(0).spawn()?;
        last.pid = child.id();
        write_whole(&self.folder.join("last"), &last)?;
        let post = self.clone();
        let wait = move || {
            post.see_end(number, child);
            drop(held);
        };
        std::thread::Builder::new().name("wait".into()).spawn(wait)?;
        Ok(true)
    }

    fn see_end(&self, number: u64, mut child: Child) {
        let Ok(status) = child.wait() else { return };
        // One that was killed has not failed: it is started again like one whose host has died.
        let failure = status.code().filter(|code| *code != 0).map(|code| {
            let log = fs::read(self.log()).unwrap_or_default();
            let text = String::from_utf8_lossy(&log[log.len().saturating_sub(REASON_BYTES)..]).into_owned();
            let last = text.lines().rfind(|line| !line.trim().is_empty()).unwrap_or_default().to_owned();
            format!("status {code}: {last}")
        });
        if let Err(error) = write_whole(&self.folder.join("end"), &End { number, failure }) {
            tracing::warn!(vm = %self.vm, %error, "cannot write down how a process ended");
        }
    }

    /// A process that was not even started, and why.
    pub fn fail(&self, number: u64, why: String) -> io::Result<()> {
        write_whole(&self.folder.join("last"), &Last { number, ..Last::default() })?;
        write_whole(&self.folder.join("end"), &End { number, failure: Some(why) })
    }

    /// What there is of the VM on this host. `None`: nothing.
    #[must_use]
    pub fn look(&self) -> Option<Replica> {
        if !self.folder.exists() {
            return None;
        }
        let last: Last = self.read("last");
        let mut replica = Replica { vm: self.vm.clone(), number: last.number, ..Replica::default() };
        if self.is_dead() {
            let end: End = self.read("end");
            let failure = end.failure.filter(|_| end.number == last.number);
            replica.place = failure.map_or(Place::Absent, |why| Place::Failed { why });
            return Some(replica);
        }
        let answer = control::ask_within(&self.socket(), Request::Status, PATIENCE);
        let age = Duration::from_nanos(clock::now().0.saturating_sub(last.since_ns));
        // One that has begun to listen may run the VM, however slow it is to answer.
        let is_starting = answer.as_ref().is_err_and(is_unserved) && age < START_PATIENCE;
        match answer.ok().and_then(|answer| serde_json::from_value::<Status>(answer).ok()) {
            Some(status) => {
                replica.place = place_of(&status);
                replica.findings = status.fresh_findings().map(<[_]>::to_vec);
                replica.address = status.listen;
            }
            None => replica.place = if is_starting { Place::Starting } else { Place::Silent },
        }
        Some(replica)
    }

    /// Tells the process something.
    pub fn tell(&self, request: Request) -> Result<(), String> {
        let answer =
            control::ask(&self.socket(), request).map_err(|error: ControlError| error.to_string())?;
        match answer.get("error").and_then(|error| error.as_str()) {
            Some(error) => Err(error.into()),
            None => Ok(()),
        }
    }

    /// Ends process `number`, unless the VM depends on it: that it knows best itself.
    pub fn leave(&self, number: u64) {
        match control::ask(&self.socket(), Request::Leave) {
            Err(error) if is_unserved(&error) => self.kill(number),
            answer => tracing::debug!(vm = %self.vm, ?answer, "a process was told to leave"),
        }
    }

    /// Kills process `number`, if it is the one that lives.
    pub fn kill(&self, number: u64) {
        let last: Last = self.read("last");
        let pid = i32::try_from(last.pid).ok().and_then(Pid::from_raw);
        if let Some(pid) = pid.filter(|_| last.number == number && !self.is_dead()) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

/// Whether nobody listens there: a process that has not come so far has done nothing yet.
fn is_unserved(error: &ControlError) -> bool {
    let kinds = [io::ErrorKind::NotFound, io::ErrorKind::ConnectionRefused];
    matches!(error, ControlError::Connect { source, .. } if kinds.contains(&source.kind()))
}

fn place_of(status: &Status) -> Place {
    let generation = status.generation;
    match status.role.as_str() {
        "waiting" => Place::Waiting,
        "joining" => Place::Joining,
        "solo" | "primary" | "handing-over" => {
            let backup = status.peer.clone().filter(|_| status.protected);
            let clone = status.join.as_ref().filter(|join| !join.for_snapshot).map(|join| Progress {
                stage: join.stage.clone(),
                sent_mib: (join.sent_bytes + join.disk_sent_bytes) >> 20,
                left_s: join.left_s,
            });
            Place::Live { generation, backup, clone, failure: status.join_failed.clone() }
        }
        "" | "halted" => Place::Starting,
        "backup" => Place::Backup { generation },
        _ => Place::Taking { generation },
    }
}

/// Writes a small file whole or not at all, and for good.
pub(crate) fn write_whole(path: &Path, what: &impl Serialize) -> io::Result<()> {
    let unfinished = path.with_extension("new");
    let mut file = File::create(&unfinished)?;
    file.write_all(&serde_json::to_vec_pretty(what)?)?;
    file.sync_all()?;
    fs::rename(&unfinished, path)?;
    path.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    fn post(folder: &Path) -> Post {
        Post::new(VmName("castor".into()), folder.into(), folder.into())
    }

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    fn wait_until(what: impl Fn() -> bool) {
        let begun = Instant::now();
        while !what() {
            assert!(begun.elapsed() < Duration::from_secs(20));
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn a_host_has_one_process_of_a_vm_and_any_daemon_finds_it_again_and_sees_it_die() {
        let folder = tempfile::tempdir().expect("a folder");
        let first = post(folder.path());
        assert!(first.start(3, shell("exec sleep 1000")).expect("a process"));
        let second = post(folder.path());
        assert!(!second.start(4, shell("true")).expect("no failure"), "there is one already");
        let found = second.look().expect("it is there");
        assert_eq!((found.number, found.place), (3, Place::Starting));
        second.kill(4);
        assert!(!second.is_dead(), "another one was meant");
        second.kill(3);
        wait_until(|| second.is_dead());
        wait_until(|| second.look().expect("its files are there").place == Place::Absent);
    }

    #[test]
    fn a_process_that_is_slow_to_answer_is_not_taken_for_one_that_has_not_begun() {
        let folder = tempfile::tempdir().expect("a folder");
        let post = post(folder.path());
        assert!(post.start(1, shell("exec sleep 1000")).expect("a process"));
        let socket = std::os::unix::net::UnixListener::bind(post.socket()).expect("free");
        assert_eq!(post.look().expect("there").place, Place::Silent);
        drop(socket);
        assert_eq!(post.look().expect("there").place, Place::Starting);
        // What nobody can ask has nothing to lose.
        post.leave(1);
        wait_until(|| post.is_dead());
    }

    #[test]
    fn a_process_that_fails_leaves_its_last_words() {
        let folder = tempfile::tempdir().expect("a folder");
        let post = post(folder.path());
        assert!(post.start(1, shell("echo no kernel >&2; exit 1")).expect("a process"));
        wait_until(|| post.is_dead());
        let place = post.look().expect("there").place;
        assert_eq!(place, Place::Failed { why: "status 1: no kernel".into() }, "at once");
        assert!(post.start(2, shell("exit 0")).expect("a process"));
        wait_until(|| post.look().expect("there").place == Place::Absent);
        assert_eq!(Post::new(VmName("x".into()), "/no/where".into(), "/".into()).look(), None);
    }
}
