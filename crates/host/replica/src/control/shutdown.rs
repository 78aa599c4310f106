//! Shuts a guest down gracefully, and records how its run has ended for the daemon.

use crate::control::exec::ExecSessions;
use crate::status::SharedStatus;
use pollux_api::spec::OnTerm;
use pollux_api::{Exit, ExitReason, ExitRecord, ProtectionState, Role, paths};
use pollux_io::clock;
use pollux_io::events::EventSender;
use pollux_replication::{Event, GuestState, HandoverCause};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The exit status of a guest that was stopped without its cooperation: 128 plus SIGKILL, as in Docker.
const KILLED: u8 = 137;
/// How long a terminating primary waits for a handover or an election, in addition to the failure timeout.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a terminating replica that executes no guest still waits for the store to decide a claim.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a killed native workload may take to write its volumes back. The daemon kills the process a little later.
const WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(8);
const SIGKILL: u32 = 9;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const DIRECTORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The shutdown of one replica. Clones share the state.
#[derive(Clone)]
pub(crate) struct Shutdown {
    status: SharedStatus,
    events: EventSender,
    exec: Option<ExecSessions>,
    /// The workload's directory, if a daemon runs this replica.
    state_dir: Option<PathBuf>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    reason: ExitReason,
    /// When the guest is stopped, once it was asked to shut down.
    deadline: Option<Instant>,
    is_forced: bool,
}

fn exiting<E>(_: E) -> io::Error {
    io::Error::other("the replica is exiting")
}

impl Shutdown {
    pub(crate) fn new(
        status: SharedStatus,
        events: EventSender,
        exec: Option<ExecSessions>,
        state_dir: Option<PathBuf>,
    ) -> Self {
        Self { status, events, exec, state_dir, state: Arc::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks the guest to shut down, and stops it after `timeout`. A repeated request can only make the deadline earlier.
    /// A backup exits at once.
    pub(crate) fn request(&self, reason: ExitReason, timeout: Duration) -> io::Result<()> {
        let status = self.status.report();
        // The daemon repeats its request until the process has exited. The guest's own exit status must stay.
        if status.role == Role::Halted {
            return self.events.send(Event::Stop).map_err(exiting);
        }
        let mut state = self.state();
        state.reason = reason;
        let has_guest = status.role.is_primary() || matches!(status.role, Role::Claiming | Role::HandingOver);
        let has_cache = self.exec.is_some() && !self.status.spec().machine.volumes().is_empty();
        let needs_no_time = timeout.is_zero() && !has_cache;
        if needs_no_time || !has_guest || status.protection == ProtectionState::AwaitingBackup {
            state.is_forced = true;
            return self.events.send(Event::Stop).map_err(exiting);
        }
        let deadline = Instant::now() + timeout;
        if state.deadline.is_some_and(|earlier| earlier <= deadline) {
            return Ok(());
        }
        let shutdown = self.clone();
        std::thread::Builder::new().name("stop".into()).spawn(move || shutdown.stop_after(timeout, has_cache))?;
        match (state.deadline.replace(deadline), self.status.spec().stop_signal, &self.exec) {
            _ if timeout.is_zero() => Ok(()),
            (Some(_), ..) => Ok(()),
            (None, _, Some(exec)) if !status.containers.is_empty() => {
                exec.shut_containers_down(timeout);
                self.events.send(Event::Pause(false)).map_err(exiting)
            }
            (None, Some(signal), Some(exec)) => {
                exec.signal_first_process(0, signal.0);
                self.events.send(Event::Pause(false)).map_err(exiting)
            }
            (None, ..) => self.events.send(Event::PowerButton).map_err(exiting),
        }
    }

    /// Stops the guest unless it exits within `timeout`.
    fn stop_after(&self, timeout: Duration, has_cache: bool) {
        // This process outlives its guest while it closes the disks and records the exit.
        let has_exited = || self.status.lock().role == Role::Halted;
        std::thread::sleep(timeout);
        if has_exited() {
            return;
        }
        if !timeout.is_zero() {
            tracing::warn!("the guest has not shut down within {timeout:?}; stopping it");
        }
        self.state().is_forced = true;
        if has_cache {
            self.kill_processes();
            std::thread::sleep(WRITE_BACK_TIMEOUT);
            if has_exited() {
                return;
            }
            tracing::warn!("the volumes were not written back in time; they keep what was synced");
        }
        let _ = self.events.send(Event::Stop);
    }

    /// Kills all processes of a native workload. Its library OS then writes its cache back and exits. Under Docker, too,
    /// a killed container loses nothing that it has written.
    fn kill_processes(&self) {
        let Some(exec) = &self.exec else { return };
        let container_count = self.status.lock().containers.len();
        if container_count > 0 {
            exec.shut_containers_down(Duration::ZERO);
        }
        for container in 0..container_count.max(1) {
            exec.signal_first_process(container, SIGKILL);
        }
        // A replica that has stopped listening is exiting anyway.
        let _ = self.events.send(Event::Pause(false));
    }

    /// Records that an operator's signal is meant to end the guest, so that its restart policy does not apply.
    pub(crate) fn expect_exit(&self) {
        self.state().reason = ExitReason::Requested;
    }

    /// Handles the first termination signal. Returns true if the workload may go on running here for a while.
    pub(crate) fn handle_signal(&self, is_interrupt: bool) -> bool {
        let hands_over = !is_interrupt && self.status.spec().protection.on_term == OnTerm::Handover;
        if self.state_dir.is_none() || is_interrupt {
            return hands_over && self.events.send(Event::HandOver(HandoverCause::Terminate)).is_ok();
        }
        let shutdown = self.clone();
        std::thread::Builder::new().name("terminate".into()).spawn(move || shutdown.terminate(hands_over)).is_ok()
    }

    /// Starts a thread that makes this process exit if the workload's directory is deleted or moved. The daemon then
    /// neither sees nor reaches the process, and the disks would not keep what the guest writes.
    pub(crate) fn watch_directory(&self) -> io::Result<()> {
        let Some(path) = self.state_dir.clone() else { return Ok(()) };
        // While the directory is open, a new one cannot get its inode number.
        let directory = std::fs::File::open(&path)?;
        let shutdown = self.clone();
        let is_gone = move || match path.metadata() {
            Ok(found) => directory
                .metadata()
                .is_ok_and(|metadata| (metadata.dev(), metadata.ino()) != (found.dev(), found.ino())),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        let watch = move || {
            while !is_gone() {
                std::thread::sleep(DIRECTORY_CHECK_INTERVAL);
            }
            tracing::error!("the workload's directory is gone; exiting as at a shutdown of the host");
            shutdown.terminate(true);
        };
        std::thread::Builder::new().name("directory".into()).spawn(watch).map(drop)
    }

    /// Records that a signal stops the guest at once.
    pub(crate) fn handle_forced_stop(&self) {
        let mut state = self.state();
        state.is_forced = true;
        if state.reason == ExitReason::Guest {
            state.reason = ExitReason::Requested;
        }
    }

    /// Makes this process exit because its host shuts down. A backup leaves, a primary hands over, and a replica that
    /// remains as the last one shuts the guest down.
    fn terminate(&self, hands_over: bool) {
        let reason = if hands_over { ExitReason::HostShutdown } else { ExitReason::Requested };
        // The guest may exit in any of the following states.
        self.state().reason = reason;
        if hands_over && self.status.backups().len() > 1 {
            self.exchange_roles();
        }
        let _ = self.events.send(Event::Leave);
        let started = Instant::now();
        let mut has_tried = !hands_over;
        let limit = HANDOVER_TIMEOUT + self.status.spec().protection.failure_timeout.0;
        while started.elapsed() < limit {
            let role = self.status.lock().role;
            match role {
                Role::Primary if !has_tried => {
                    has_tried = self.events.send(Event::HandOver(HandoverCause::Operator(None))).is_ok()
                }
                Role::Primary if !hands_over => break,
                Role::Starting | Role::Waiting | Role::Unprotected => break,
                _ => {}
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let timeout = self.status.spec().stop_timeout.0;
        let _ = self.request(reason, timeout);
        // No replica can finish while the store does not decide its claim, and the store may be shutting down too.
        let deadline = Instant::now() + timeout + HANDOVER_TIMEOUT;
        let mut has_run_guest = false;
        let mut needed_at = Instant::now();
        while Instant::now() < deadline && needed_at.elapsed() < CLAIM_TIMEOUT {
            let guest_state = self.status.guest_state();
            let is_undecided = matches!(self.status.lock().role, Role::Claiming | Role::HandingOver);
            has_run_guest = guest_state != GuestState::Elsewhere;
            if guest_state == GuestState::Running || !is_undecided {
                needed_at = Instant::now();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        if has_run_guest {
            self.record_exit(KILLED, &[]);
        }
        std::process::exit(crate::exit::FAILED.into());
    }

    /// Hands over as in a switchover, which keeps the other backup. Returns when that has ended, or after a timeout.
    fn exchange_roles(&self) {
        let generation = self.status.lock().generation;
        // An exiting replica needs no handover.
        let _ = self.events.send(Event::HandOver(HandoverCause::Operator(None)));
        let started = Instant::now();
        while self.status.lock().generation == generation && started.elapsed() < HANDOVER_TIMEOUT {
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Saves the guest's exit status and its encoded `OutputLog`, if a daemon runs this replica. Returns false otherwise.
    pub(crate) fn record_exit(&self, status: u8, output: &[u8]) -> bool {
        let Some(directory) = &self.state_dir else { return false };
        let State { reason, is_forced, .. } = *self.state();
        let status = if is_forced && status == 0 { KILLED } else { status };
        let save = |directory: &Path| {
            // On a full disk, the status may still fit.
            let is_saved = pollux_fs::replace(&directory.join(paths::OUTPUT_FILE), 0o600, output).is_ok();
            let log_bytes = if is_saved { output.len() as u64 } else { 0 };
            let exit = Exit { status, reason, at_ms: clock::wall_ms(clock::now()), log_bytes };
            ExitRecord::Exited(exit).write(directory)
        };
        save(directory).inspect_err(|error| tracing::warn!(%error, "cannot record the exit")).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exit_status_after_the_timeout(role: Role) -> u8 {
        let directory = tempfile::tempdir().unwrap();
        let (events, _inbox) = pollux_io::events::inbox();
        let shutdown = Shutdown::new(SharedStatus::default(), events, None, Some(directory.path().into()));
        shutdown.status.lock().role = role;
        shutdown.stop_after(Duration::from_millis(1), false);
        assert!(shutdown.record_exit(0, &[]));
        match ExitRecord::read(directory.path()).unwrap() {
            Some(ExitRecord::Exited(exit)) => exit.status,
            other => panic!("expected an exit: {other:?}"),
        }
    }

    #[test]
    fn guest_that_has_exited_in_time_keeps_its_status() {
        assert_eq!(exit_status_after_the_timeout(Role::Halted), 0);
        assert_eq!(exit_status_after_the_timeout(Role::Primary), KILLED);
    }
}
