//! Starts and monitors the replica process of one workload on this host.
//!
//! The process outlives the daemon that started it. Its standard input is a locked file in the workload's directory, so
//! it holds that lock for its whole lifetime. A free lock therefore proves that the process is dead, also after a
//! reboot, and no process ID has to be trusted.
//!
//! Each process has a *number* that is unique for its workload.
//!
//! Invariant: a host has at most one replica process of a workload.

use crate::host::cgroup::DelegatedGroup;
use crate::host::cleanup::warn_unless_missing;
use crate::host::config::HostDir;
use pollux_api::StoreFault;
use pollux_api::{
    Error, ErrorCode, ExitRecord, Launch, LaunchRole, ReplicaRequest, ReplicaStatus, Role, WorkloadClient, paths,
};
use pollux_cluster::{JoinProgress, OperationNumber, ReplicaFault, ReplicaReport, ReplicaState, WorkloadName};
use pollux_io::clock;
use pollux_types::Generation;
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, Signal, kill_process};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// How long a replica may take to report its status, and to respond to other requests.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
/// A process that does not listen this long after its start counts as hung.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Several times the largest record of a workload.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// The content of the file `last`, which describes the newest process that was started here.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct StartRecord {
    number: OperationNumber,
    is_backup: bool,
    /// Valid only while the lock is held.
    pid: u32,
    /// Start time on the host's monotonic clock.
    since_ns: u64,
}

/// The content of the file `end`, which has the exit status of a process. It is written only if the daemon was still
/// running then.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct WaitRecord {
    number: OperationNumber,
    /// `None` if a signal has killed the process.
    status: Option<i32>,
}

/// A workload's directory on this host, and its process.
#[derive(Clone, Debug)]
pub(crate) struct ReplicaProcess {
    name: WorkloadName,
    directory: PathBuf,
    socket: PathBuf,
    pub(super) host: HostDir,
}

impl HostDir {
    /// Returns the directory and the process of workload `name` on this host. Neither need exist.
    pub(crate) fn replica(&self, name: &WorkloadName) -> ReplicaProcess {
        let socket = paths::socket(&paths::host_run_dir(self.path()), &name.0);
        ReplicaProcess { name: name.clone(), directory: self.workload_dir(&name.0), socket, host: self.clone() }
    }
}

/// The file with the output of the run whose last primary had this number.
pub(crate) fn run_log_name(number: OperationNumber) -> String {
    format!("run-{number}.log")
}

impl ReplicaProcess {
    pub(crate) fn name(&self) -> &WorkloadName {
        &self.name
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }

    /// Reads the start of a file. The replica can make it as long as it likes.
    pub(super) fn read_file(&self, file: &str) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        File::open(self.directory.join(file))?.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    pub(crate) fn read_json<T: DeserializeOwned + Default>(&self, file: &str) -> T {
        serde_json::from_slice(&self.read_file(file).unwrap_or_default()).unwrap_or_default()
    }

    pub(crate) fn write_json(&self, file: &str, value: &impl Serialize) -> io::Result<()> {
        pollux_fs::replace(&self.directory.join(file), 0o600, &serde_json::to_vec(value)?)
    }

    /// The last `bytes` bytes of the newest process's log.
    pub(crate) fn log_tail(&self, bytes: usize) -> Vec<u8> {
        let read_tail = |mut log: File| {
            let start = log.metadata()?.len().saturating_sub(bytes as u64);
            log.seek(SeekFrom::Start(start))?;
            let mut tail = Vec::new();
            log.take(bytes as u64).read_to_end(&mut tail).map(|_| tail)
        };
        File::open(self.directory.join("log")).and_then(read_tail).unwrap_or_default()
    }

    /// Takes the lock, unless a process holds it.
    fn try_lock(&self, operation: FlockOperation) -> io::Result<Option<File>> {
        let path = self.directory.join("lock");
        // A lock needs no write access, which a file system that is read-only or frozen would not grant.
        let file = match File::open(&path) {
            Ok(file) if operation == FlockOperation::NonBlockingLockShared => file,
            _ => File::options().create(true).append(true).mode(0o600).open(path)?,
        };
        match flock(&file, operation) {
            Ok(()) => Ok(Some(file)),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Keeps a process from starting until the file is closed. Returns `None` if one runs.
    pub(crate) fn prevent_start(&self) -> io::Result<Option<File>> {
        // A shared lock, so that concurrent callers do not mistake each other for the process.
        self.try_lock(FlockOperation::NonBlockingLockShared)
    }

    /// Whether it is proven that no process of this workload runs here.
    pub(crate) fn is_dead(&self) -> bool {
        let is_free = || self.prevent_start().is_ok_and(|lock| lock.is_some());
        !self.directory.join("lock").try_exists().unwrap_or(true) || is_free()
    }

    /// Starts `pollux replica` as process `number`, unless a process is running.
    pub(crate) fn launch(&self, number: OperationNumber, launch: &Launch) -> Result<(), Error> {
        let failed = |error: io::Error| Error::new(ErrorCode::Failed, format!("cannot start a replica: {error}"));
        let file = self.directory.join(paths::LAUNCH_FILE);
        let digest = launch.write(&file).map_err(failed)?;
        // The binary may have been replaced by an upgrade; this path still names the running build.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("pollux").arg("replica").arg(file).args(["--sha256", &digest]);
        // The replica joins the group itself, before it starts a worker.
        match DelegatedGroup::find().and_then(|group| group.prepare(&launch.spec).map_err(|error| error.to_string())) {
            Ok(group) => _ = command.arg("--cgroup").arg(group),
            Err(cause) if launch.spec.has_cpu_quota() => {
                tracing::warn!(workload = %self.name, cause, "cannot enforce `cpus` without a control group");
            }
            Err(cause) => tracing::debug!(workload = %self.name, cause, "the replica gets no control group"),
        }
        self.start(number, matches!(launch.role, LaunchRole::Backup { .. }), command).map_err(failed)?;
        Ok(())
    }

    /// Starts `command` as process `number`. Returns false if a process is running.
    fn start(&self, number: OperationNumber, is_backup: bool, mut command: Command) -> io::Result<bool> {
        let Some(lock) = self.try_lock(FlockOperation::NonBlockingLockExclusive)? else { return Ok(false) };
        // The daemon keeps the lock until it has recorded the exit, so a free lock implies a current `end` file.
        let daemon_lock = lock.try_clone()?;
        if let Err(error) = fs::remove_file(self.directory.join(paths::EXIT_FILE))
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
        let mut started = StartRecord { number, is_backup, pid: 0, since_ns: clock::now().0 };
        self.write_json("last", &started)?;
        let old_log = self.directory.join("log");
        warn_unless_missing("rename", &old_log, fs::rename(&old_log, self.directory.join("log.1")));
        let log = File::options().create(true).append(true).mode(0o600).open(self.directory.join("log"))?;
        command.stdin(Stdio::from(lock)).stdout(Stdio::null()).stderr(log);
        // Signals from the daemon's terminal must not reach the replica.
        let child = command.process_group(0).spawn()?;
        started.pid = child.id();
        self.write_json("last", &started)?;
        let process = self.clone();
        std::thread::Builder::new().name("wait".into()).spawn(move || {
            process.record_exit(number, child);
            if let Ok(group) = DelegatedGroup::find() {
                group.remove(&process.name.0);
            }
            drop(daemon_lock);
        })?;
        Ok(true)
    }

    fn record_exit(&self, number: OperationNumber, mut child: Child) {
        let result =
            child.wait().and_then(|status| self.write_json("end", &WaitRecord { number, status: status.code() }));
        if let Err(error) = result {
            tracing::warn!(workload = %self.name, %error, "cannot record the exit of a replica");
        }
    }

    /// Returns how the dead process `number` has ended. A killed process has not failed: it is treated like one whose
    /// host has died.
    fn exit_record(&self, number: OperationNumber) -> Option<ExitRecord> {
        match ExitRecord::read(&self.directory) {
            Ok(Some(record)) => return Some(record),
            Ok(None) => {}
            Err(error) => tracing::debug!(workload = %self.name, %error, "cannot read the exit record of a replica"),
        }
        // A process that could not write a record has only its status.
        let waited: WaitRecord = self.read_json("end");
        match waited.status {
            Some(status) if waited.number == number && status != 0 => {
                let message = format!("the replica has exited with status {status}");
                Some(ExitRecord::Failed(Error::new(ErrorCode::Failed, message)))
            }
            _ => None,
        }
    }

    pub(crate) fn status(&self) -> Result<ReplicaStatus, Error> {
        WorkloadClient::for_socket(&self.socket).with_timeout(Some(STATUS_TIMEOUT)).status()
    }

    pub(crate) fn call(&self, request: ReplicaRequest) -> Result<(), Error> {
        WorkloadClient::for_socket(&self.socket).with_timeout(Some(REQUEST_TIMEOUT)).call(request).map(drop)
    }

    /// Whether the process listens on its socket. Until it does, it has not modified the workload.
    fn is_listening(&self) -> bool {
        pollux_api::Endpoint::new(&self.socket).is_listening()
    }

    /// Returns the state of the newest process, and its status if it responds.
    pub(crate) fn observe(&self) -> (ReplicaReport, Option<ReplicaStatus>) {
        let StartRecord { number, since_ns, .. } = self.read_json("last");
        let replica = |state| ReplicaReport { number, state, ..ReplicaReport::default() };
        if self.is_dead() {
            let output = self.directory.join(paths::OUTPUT_FILE);
            warn_unless_missing("rename", &output, fs::rename(&output, self.directory.join(run_log_name(number))));
            let report = match self.exit_record(number) {
                Some(ExitRecord::Exited(exit)) => ReplicaReport { exit: Some(exit), ..replica(ReplicaState::Absent) },
                Some(ExitRecord::Failed(error)) => replica(ReplicaState::Failed { cause: error.message }),
                None => replica(ReplicaState::Absent),
            };
            return (report, None);
        }
        let is_within_start_timeout = Duration::from_nanos(clock::now().0.saturating_sub(since_ns)) < START_TIMEOUT;
        match self.status() {
            Ok(status) => {
                let report = ReplicaReport {
                    address: status.listen.clone(),
                    runner: status.runner.clone(),
                    awaits_backup: status.protection == pollux_api::ProtectionState::AwaitingBackup,
                    faults: faults_of(&status),
                    store_error: store_error(&status),
                    damaged_file: status.devices.damaged_files.first().cloned(),
                    ..replica(state_of(&status))
                };
                (report, Some(status))
            }
            // A process that listens may run the workload, however slowly it responds.
            Err(_) if is_within_start_timeout && !self.is_listening() => (replica(ReplicaState::Starting), None),
            Err(_) => (replica(ReplicaState::Unresponsive), None),
        }
    }

    /// Whether the newest process was started as a backup.
    pub(crate) fn was_backup(&self) -> bool {
        self.read_json::<StartRecord>("last").is_backup
    }

    /// Asks process `number` to exit. The process refuses if the workload depends on it.
    pub(crate) fn request_exit(&self, number: OperationNumber) {
        match self.call(ReplicaRequest::Leave) {
            Err(error) if error.code == ErrorCode::Unreachable && !self.is_listening() => self.kill(number),
            response => tracing::debug!(workload = %self.name, ?response, "asked a replica to leave"),
        }
    }

    /// Sends SIGKILL to process `number`, if that is the running one.
    pub(crate) fn kill(&self, number: OperationNumber) {
        self.signal(Some(number), Signal::KILL);
    }

    /// Sends a signal to the running process, if it has this `number` or none is given.
    pub(crate) fn signal(&self, number: Option<OperationNumber>, signal: Signal) {
        let started: StartRecord = self.read_json("last");
        let pid = i32::try_from(started.pid).ok().and_then(Pid::from_raw);
        if let Some(pid) = pid
            && number.is_none_or(|number| started.number == number)
            && self.has_lock_as_input(pid)
        {
            let _ = kill_process(pid, signal);
        }
    }

    /// Whether `pid` is the running process. The replica can write any number to the file `last`.
    fn has_lock_as_input(&self, pid: Pid) -> bool {
        let identify = |path: &Path| path.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
        let lock = identify(&self.directory.join("lock"));
        lock.is_some() && lock == identify(format!("/proc/{pid}/fd/0").as_ref())
    }
}

/// Returns why the replica could not write a claim, unless that has a [`ReplicaFault`] of its own.
fn store_error(status: &ReplicaStatus) -> Option<String> {
    match status.store_fault.as_ref()? {
        StoreFault::Unusable(error) => Some(error.clone()),
        // The primary restores the claim.
        StoreFault::ClaimMissing => (status.role == Role::Backup).then(|| "it lacks the primary's claim".into()),
        StoreFault::ClaimDeferred => None,
    }
}

fn faults_of(status: &ReplicaStatus) -> Vec<ReplicaFault> {
    // The daemon checks the claim of a primary itself, because it must also tell whether that was superseded.
    let is_stuck = status.role == Role::Claiming && status.store_fault == Some(StoreFault::ClaimMissing);
    let faults = [
        (!status.devices.nets_down.is_empty(), ReplicaFault::NetworkDown),
        (!status.devices.disks_hung.is_empty(), ReplicaFault::DiskHung),
        (status.devices.hook_error.is_some(), ReplicaFault::HookFailed),
        (status.devices.address_error.is_some(), ReplicaFault::AddressUnreachable),
        (status.paused, ReplicaFault::Paused),
        (status.machine.stalled, ReplicaFault::Stalled),
        (!status.devices.damaged_files.is_empty(), ReplicaFault::DiskDamaged),
        (store_error(status).is_some(), ReplicaFault::StoreUnusable),
        (is_stuck, ReplicaFault::ClaimMissing),
        (status.store_fault == Some(StoreFault::ClaimDeferred), ReplicaFault::ClaimDeferred),
    ];
    faults.into_iter().filter_map(|(is_present, fault)| is_present.then_some(fault)).collect()
}

fn state_of(status: &ReplicaStatus) -> ReplicaState {
    let generation = Generation(status.generation);
    match status.role {
        Role::Starting | Role::Halted => ReplicaState::Starting,
        Role::Waiting => ReplicaState::Waiting,
        Role::Joining => ReplicaState::Joining,
        Role::Backup => ReplicaState::Backup { generation },
        Role::Claiming | Role::Draining => ReplicaState::TakingOver { generation },
        Role::Unprotected | Role::Primary | Role::HandingOver => {
            let join = status.join.as_ref().filter(|join| !join.for_snapshot).map(|join| JoinProgress {
                stage: join.stage.to_string(),
                sent_mib: (join.sent_bytes + join.disk_sent_bytes) >> 20,
                left_s: join.left_s,
                slowdown: join.slowdown.clone(),
            });
            ReplicaState::Primary {
                generation,
                backups: status.backups.clone(),
                slow_backups: status.slow_backups.clone(),
                join,
                failure: status.join_error.clone(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    fn process(directory: &Path) -> ReplicaProcess {
        ReplicaProcess {
            name: WorkloadName("castor".into()),
            directory: directory.into(),
            socket: directory.join("castor.sock"),
            host: HostDir(directory.into()),
        }
    }

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    fn wait_for(process: &ReplicaProcess, state: &ReplicaState) {
        let started = Instant::now();
        while process.observe().0.state != *state {
            assert!(started.elapsed() < Duration::from_secs(20), "not {state:?}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn lock_allows_one_process_and_survives_the_daemon() {
        let directory = tempfile::tempdir().unwrap();
        let first = process(directory.path());
        let second = process(directory.path());
        assert!(first.start(OperationNumber(3), false, shell("exec sleep 1000")).unwrap());
        assert!(!second.start(OperationNumber(4), false, shell("true")).unwrap());
        let (report, _) = second.observe();
        assert_eq!((report.number, report.state), (OperationNumber(3), ReplicaState::Starting));
        second.kill(OperationNumber(4));
        assert!(!second.is_dead());
        second.kill(OperationNumber(3));
        wait_for(&second, &ReplicaState::Absent);
    }

    #[test]
    fn replica_cannot_direct_a_signal_to_another_process() {
        let directory = tempfile::tempdir().unwrap();
        let process = process(directory.path());
        assert!(process.start(OperationNumber(1), false, shell("exec sleep 1000")).unwrap());
        let own: StartRecord = process.read_json("last");
        let mut other = shell("exec sleep 1000").spawn().unwrap();
        process.write_json("last", &StartRecord { pid: other.id(), ..own }).unwrap();
        process.kill(OperationNumber(1));
        kill_process(Pid::from_child(&other), Signal::TERM).unwrap();
        assert_eq!(std::os::unix::process::ExitStatusExt::signal(&other.wait().unwrap()), Some(Signal::TERM.as_raw()));
        process.write_json("last", &own).unwrap();
        process.kill(OperationNumber(1));
        wait_for(&process, &ReplicaState::Absent);
    }

    #[test]
    fn listening_process_without_response_is_unresponsive() {
        let directory = tempfile::tempdir().unwrap();
        let process = process(directory.path());
        assert!(process.start(OperationNumber(1), false, shell("exec sleep 1000")).unwrap());
        let socket = std::os::unix::net::UnixListener::bind(process.socket()).unwrap();
        assert_eq!(process.observe().0.state, ReplicaState::Unresponsive);
        drop(socket);
        wait_for(&process, &ReplicaState::Starting);
        process.request_exit(OperationNumber(1));
        wait_for(&process, &ReplicaState::Absent);
    }

    #[test]
    fn failed_process_reports_its_error_or_else_its_status() {
        let directory = tempfile::tempdir().unwrap();
        let process = process(directory.path());
        assert!(process.start(OperationNumber(1), false, shell("exit 101")).unwrap());
        wait_for(&process, &ReplicaState::Failed { cause: "the replica has exited with status 101".into() });
        ExitRecord::Failed(Error::new(ErrorCode::NotFound, "no kernel")).write(directory.path()).unwrap();
        assert_eq!(process.observe().0.state, ReplicaState::Failed { cause: "no kernel".into() });
        assert!(process.start(OperationNumber(2), false, shell("true")).unwrap());
        wait_for(&process, &ReplicaState::Absent);
    }
}
