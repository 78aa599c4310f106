//! Handlers for the API requests that a replica serves (`pollux_api::ReplicaRequest`). The guest's thread never waits
//! for a client.
//!
//! A *join* copies the running workload to a new backup or to a snapshot.

mod containers;
pub(crate) mod exec;
mod logs;
mod runner;
pub(crate) mod sessions;
pub(crate) mod shutdown;
pub mod termination;
mod volumes;

use crate::errors::ErrorExt;
use crate::host_io::join_state::{JoinRequest, JoinState};
use crate::inspect::{InspectSessions, Purpose};
use crate::runner_upgrade::UpgradeRequest;
use crate::settings::to_protocol;
use crate::status::SharedStatus;
use exec::ExecSessions;
use pollux_api::server::{self, HandlerResult};
use pollux_api::spec::{Console, MachineKind, Signal, Strategy};
use pollux_api::{
    DesiredState, Diagnosis, Error, ErrorCode, ExecEvent, ExitReason, JoinProgress, ProtectionState, ReplicaRequest,
    ReplicaStatus, Request, Response, Role, Spec, State, StreamRequest, WatchEvent, WorkloadInfo, wire,
};
use pollux_arbiter::Secret;
use pollux_io::console_clients::ConsoleClients;
use pollux_io::events::EventSender;
use pollux_libos::container::ContainerAction;
use pollux_protocol::MAX_BACKUPS;
use pollux_replication::{Event, HandoverCause, PeerId};
use pollux_storage::verify::Verifier;
use pollux_types::{ConsoleId, Generation};
use shutdown::Shutdown;
use signal_hook::consts::{SIGKILL, SIGTERM};
use std::io::BufReader;
use std::os::unix::net::UnixStream;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

/// Maximum number of guest problems, as reported by an observer process, in the status.
const MAX_FINDINGS: usize = 32;
/// How long the guest's thread may take to carry out a pause, and how often that is checked.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long the copy for a snapshot may take to end after it was cancelled.
const PREEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a watch compares the status, and how often it shows that this process still responds.
const WATCH_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// After a change, the next one often follows soon, so a watch compares more often for this long.
const WATCH_BUSY_PERIOD: Duration = Duration::from_millis(500);
const WATCH_BUSY_POLL_INTERVAL: Duration = Duration::from_millis(5);
const WATCH_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// The replica state that the request handlers use.
pub(crate) struct RequestHandler {
    pub(crate) status: SharedStatus,
    pub(crate) events: EventSender,
    pub(crate) join: JoinState,
    pub(crate) join_requests: Sender<JoinRequest>,
    pub(crate) upgrade_requests: Sender<UpgradeRequest>,
    pub(crate) has_store: bool,
    pub(crate) verifier: Verifier,
    pub(crate) console_clients: ConsoleClients,
    pub(crate) inspect: InspectSessions,
    /// `None` if the machine has no exec agent.
    pub(crate) exec: Option<ExecSessions>,
    pub(crate) sessions: sessions::GuestSessions,
    pub(crate) shutdown: Shutdown,
}

impl RequestHandler {
    pub(crate) fn handle(&self, request: Request, connection: &mut BufReader<&UnixStream>) -> HandlerResult {
        match request {
            Request::Get(returns) => returns.respond(&self.info()).map(Some),
            Request::Stop { timeout } => {
                self.stop(timeout.unwrap_or(self.status.spec().stop_timeout).0).map(|()| Some(Response::done()))
            }
            Request::Replica {
                request:
                    request @ (ReplicaRequest::Console
                    | ReplicaRequest::Logs { .. }
                    | ReplicaRequest::Exec(_)
                    | ReplicaRequest::TransferFiles(_)
                    | ReplicaRequest::Unsupported(_)),
                ..
            } => {
                let _session =
                    self.sessions.register(connection.get_ref()).map_err(|error| Error::from_chain(&error))?;
                self.serve(request, connection)
            }
            Request::Replica { request, .. } => self.serve(request, connection),
            _ => Err(self.error(ErrorCode::InvalidRequest, "manage", "a replica does not serve this request")),
        }
    }

    fn serve(&self, request: ReplicaRequest, connection: &mut BufReader<&UnixStream>) -> HandlerResult {
        match request {
            ReplicaRequest::Status(returns) => return returns.respond(&self.report_status()).map(Some),
            ReplicaRequest::Spec(returns) => return returns.respond(&self.status.spec()).map(Some),
            ReplicaRequest::Watch => return self.watch(connection.get_ref()),
            ReplicaRequest::Volume { slot, request } => return self.serve_volume(slot, request, connection),
            ReplicaRequest::VerifyDisks(returns) => return returns.respond(&self.verify_disks()?).map(Some),
            ReplicaRequest::UpgradeRunner { runner, is_checked, returns } => {
                return returns.respond(&self.upgrade_runner(runner.as_deref(), is_checked)?).map(Some);
            }
            ReplicaRequest::Inspect => return self.inspect.serve(Purpose::Copy, connection),
            ReplicaRequest::Observe { at_exit: false } => return self.inspect.serve(Purpose::Observe, connection),
            ReplicaRequest::Observe { at_exit: true } => return self.inspect.serve(Purpose::AwaitExit, connection),
            ReplicaRequest::Console => return self.attach(connection),
            ReplicaRequest::Logs { follow, container } => return self.logs(follow, container.as_deref(), connection),
            ReplicaRequest::Exec(exec) => {
                let (agent, container) = self.reach_container("run a program in", exec.container.as_deref())?;
                return agent.exec(container, exec, connection);
            }
            ReplicaRequest::TransferFiles(exec) => {
                let (agent, container) = self.reach_container("copy the files of", exec.container.as_deref())?;
                return agent.transfer_files(container, exec, connection);
            }
            ReplicaRequest::Signal { signal, container } => self.signal(signal, container.as_deref()),
            ReplicaRequest::Unsupported(_) => {
                return self.require_exec_agent("list the syscalls of")?.list_unsupported(connection);
            }
            ReplicaRequest::Stop { timeout } => self.stop(timeout.0),
            ReplicaRequest::SetStopPolicy { signal, timeout } => {
                self.status.set_spec(&Spec { stop_signal: signal, stop_timeout: timeout, ..self.status.spec() });
                Ok(())
            }
            ReplicaRequest::SetHistoryReserve { bytes } => {
                self.status.lock().history.reserved_bytes = bytes;
                Ok(())
            }
            ReplicaRequest::SetSpaceLimits { limits } => {
                self.status.set_space_limits(limits);
                Ok(())
            }
            ReplicaRequest::Container { name, action } => {
                self.control_container(&name, containers::to_guest_action(action))
            }
            ReplicaRequest::SetContainerHealth { name, starts, is_healthy } => {
                self.control_container(&name, ContainerAction::SetHealth { starts, is_healthy })
            }
            ReplicaRequest::Leave => self.leave(),
            ReplicaRequest::Pause { paused } => self.pause(paused),
            ReplicaRequest::AddBackup { address, has_boot_files } => self.add_backup(address, has_boot_files),
            ReplicaRequest::RemoveBackup { address } => self.remove_backup(&address),
            ReplicaRequest::Snapshot { address, secret, bandwidth } => {
                let bytes_per_s = bandwidth.map(|size| size.0);
                let snapshot_secret = Some(Secret(secret));
                self.start_join(
                    "snapshot",
                    JoinRequest { address, has_boot_files: false, bytes_per_s, snapshot_secret },
                )
            }
            ReplicaRequest::RestoreClaim { generation, placeholder } => self.restore_claim(generation, &placeholder),
            ReplicaRequest::SetAddress { address } => self.set_address(address),
            ReplicaRequest::CancelJoin => {
                self.join.cancelled.store(true, Ordering::Release);
                Ok(())
            }
            ReplicaRequest::RunWithoutBackup => self.run_without_backup(),
            ReplicaRequest::Unprotect => self.unprotect(),
            ReplicaRequest::Switchover { to } => self.switch_over(to.as_deref()),
            ReplicaRequest::SetHostFitness { fitness } => {
                self.status.lock().host_fitness = fitness;
                self.send(Event::Wakeup)
            }
            ReplicaRequest::SetStrategy { strategy } => self.set_strategy(strategy),
            ReplicaRequest::Checkpoint => self.send(Event::RequestCheckpoint),
            ReplicaRequest::Findings { mut findings, age_ms } => {
                findings.truncate(MAX_FINDINGS);
                self.status.set_findings(findings, age_ms);
                Ok(())
            }
        }
        .map(|()| Some(Response::done()))
    }

    fn error(&self, code: ErrorCode, verb: &str, cause: &str) -> Error {
        Error::new(code, format!("cannot {verb} {}: {cause}", self.status.lock().name))
    }

    fn send(&self, event: Event) -> Result<(), Error> {
        self.events.send(event).map_err(|_| self.error(ErrorCode::WrongState, "reach", "the replica is exiting"))
    }

    fn role(&self) -> Role {
        self.status.lock().role
    }

    fn awaits_backup(&self) -> bool {
        self.status.lock().protection == ProtectionState::AwaitingBackup
    }

    fn require_running(&self, verb: &str) -> Result<(), Error> {
        match self.role() {
            role if role.is_primary() => Ok(()),
            role => Err(self.error(ErrorCode::WrongState, verb, &format!("this replica is {role}, not the primary"))),
        }
    }

    fn require_backup(&self, verb: &str) -> Result<(), Error> {
        self.require_running(verb)?;
        match self.role() {
            Role::Primary => Ok(()),
            _ => Err(self.error(ErrorCode::WrongState, verb, "it has no backup")),
        }
    }

    /// Checks that the guest is executing, for requests that take effect only when it next runs.
    fn require_executing(&self, verb: &str) -> Result<(), Error> {
        self.require_running(verb)?;
        if self.awaits_backup() {
            return Err(self.error(ErrorCode::WrongState, verb, "it is waiting for its first backup"));
        }
        let is_paused = self.status.lock().paused;
        let paused = || self.error(ErrorCode::WrongState, verb, "it is paused").hint("use `pollux unpause`");
        if is_paused { Err(paused()) } else { Ok(()) }
    }

    /// Describes the workload for clients that connect without a daemon.
    fn info(&self) -> WorkloadInfo {
        let status = self.status.report();
        let spec = self.status.spec();
        let state = match status.role {
            // Only a daemon can tell whether the network, the disks and the store would allow a failover.
            role if role.is_paired() => State::Degraded,
            Role::Unprotected if status.join.is_some_and(|join| !join.for_snapshot) => State::Protecting,
            Role::Unprotected => State::Unprotected,
            _ => State::Starting,
        };
        let cause = match self.has_store {
            true => format!("no daemon responds; the replica on this host is {}", status.role),
            false => "it runs in the foreground".into(),
        };
        WorkloadInfo {
            name: status.name,
            kind: status.kind,
            desired: DesiredState::Running,
            diagnosis: Diagnosis { state, cause, hint: None },
            primary: None,
            backups: Vec::new(),
            is_changing: false,
            is_stale: false,
            processes: Vec::new(),
            task: None,
            address: spec.nets.iter().find_map(|net| Some(net.ip?.ip)),
            done: None,
            rollout: None,
            health: None,
            observer: None,
            runner: status.runner,
            has_old_runner: false,
            restarts: 0,
            failovers: 0,
            runs: Vec::new(),
            created_ms: None,
            spec,
        }
    }

    fn stop(&self, timeout: Duration) -> Result<(), Error> {
        let result = self.shutdown.request(ExitReason::Requested, timeout);
        result.map_err(|error| self.error(ErrorCode::WrongState, "stop", &error.to_string()))
    }

    fn signal(&self, signal: Signal, container: Option<&str>) -> Result<(), Error> {
        let spec = self.status.spec();
        if container.is_none() && signal == Signal(SIGKILL as u32) && !spec.containers().is_empty() {
            let agent = self.require_exec_agent("signal")?;
            self.shutdown.expect_exit();
            agent.shut_containers_down(Duration::ZERO);
            for container in 0..spec.containers().len() {
                agent.signal_first_process(container, signal.0);
            }
            return Ok(());
        }
        let (agent, container) = self.reach_container("signal", container)?;
        let stop_signal = spec.stop_signal.unwrap_or(Signal(SIGTERM as u32));
        if spec.containers().is_empty() && [stop_signal, Signal(SIGKILL as u32)].contains(&signal) {
            self.shutdown.expect_exit();
        }
        if !agent.signal_first_process(container, signal.0) {
            return Err(self.error(ErrorCode::WrongState, "signal", "the replica is exiting"));
        }
        Ok(())
    }

    fn report_status(&self) -> ReplicaStatus {
        let mut status = self.status.report();
        if status.kind != MachineKind::Native {
            status.usage.memory_bytes = resident_bytes().unwrap_or(0);
        }
        status
    }

    /// Notifies the client of each change of the status, until it disconnects.
    fn watch(&self, stream: &UnixStream) -> HandlerResult {
        if wire::send(stream, &(), &[]).is_err() {
            return Ok(None);
        }
        let mut sent = None;
        let mut sent_at = Instant::now();
        let mut changed_at = Instant::now();
        loop {
            let summary = self.status.report().summary();
            let is_due = sent_at.elapsed() >= WATCH_KEEPALIVE_INTERVAL;
            let has_changed = sent.as_ref() != Some(&summary) || (is_due && summary.join.is_some());
            if has_changed || is_due {
                let event = if has_changed { WatchEvent::Changed } else { WatchEvent::Unchanged };
                if wire::send(stream, &event, &[]).is_err() {
                    return Ok(None);
                }
                sent = Some(summary);
                sent_at = Instant::now();
                changed_at = if has_changed { sent_at } else { changed_at };
            }
            let is_busy = changed_at.elapsed() < WATCH_BUSY_PERIOD;
            std::thread::sleep(if is_busy { WATCH_BUSY_POLL_INTERVAL } else { WATCH_POLL_INTERVAL });
        }
    }

    fn leave(&self) -> Result<(), Error> {
        match self.role() {
            Role::Starting | Role::Waiting | Role::Joining | Role::Halted => self.send(Event::Stop),
            role => Err(self.error(ErrorCode::WrongState, "leave", &format!("this replica is {role}"))),
        }
    }

    fn pause(&self, paused: bool) -> Result<(), Error> {
        let verb = if paused { "pause" } else { "resume" };
        self.require_running(verb)?;
        if self.awaits_backup() {
            return self.require_executing(verb);
        }
        self.send(Event::Pause(paused))?;
        let started = Instant::now();
        while self.status.lock().paused != paused {
            if started.elapsed() > PAUSE_TIMEOUT {
                return Err(self.error(
                    ErrorCode::StateNotReached,
                    verb,
                    &format!("timed out after {PAUSE_TIMEOUT:?}"),
                ));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn find_backup(&self, verb: &str, address: &str) -> Result<PeerId, Error> {
        let unknown = || self.error(ErrorCode::WrongState, verb, &format!("it has no backup at {address}"));
        self.status.find_backup(address).ok_or_else(unknown)
    }

    fn switch_over(&self, to: Option<&str>) -> Result<(), Error> {
        let verb = "switch over";
        self.require_backup(verb)?;
        let to = to.map(|address| self.find_backup(verb, address)).transpose()?;
        self.send(Event::HandOver(HandoverCause::Operator(to)))
    }

    fn remove_backup(&self, address: &str) -> Result<(), Error> {
        let verb = "remove a backup of";
        self.require_backup(verb)?;
        let backup = self.find_backup(verb, address)?;
        self.require_store(verb)?;
        self.send(Event::RemoveBackup(backup))
    }

    /// Checks that the store responds, before a request that releases a backup.
    fn require_store(&self, verb: &str) -> Result<(), Error> {
        self.join.probe_arbiter(server::TIMEOUT).map_err(|cause| {
            self.error(ErrorCode::StoreUnavailable, verb, &format!("the store does not respond: {cause}")).hint(
                "retry when the store responds; the backup is kept, because a primary that releases one \
                 holds all output until then",
            )
        })
    }

    fn restore_claim(&self, generation: u64, placeholder: &str) -> Result<(), Error> {
        let verb = "restore the claim of";
        let is_current = self.status.lock().generation == generation;
        let probe = if is_current { self.join.probe() } else { None };
        let probe = probe.ok_or_else(|| self.error(ErrorCode::WrongState, verb, "it has another generation"))?;
        let result = probe.clone().restore_claim(Generation(generation), placeholder);
        result.map_err(|cause| self.error(ErrorCode::StoreUnavailable, verb, &cause))
    }

    /// A backup keeps its address, because its primary knows it by that.
    fn set_address(&self, address: String) -> Result<(), Error> {
        let mut status = self.status.lock();
        if !matches!(status.role, Role::Unprotected | Role::Primary) || status.listen.is_none() {
            drop(status);
            return Err(self.error(ErrorCode::WrongState, "change the address of", "it is not the primary"));
        }
        status.listen = Some(address);
        Ok(())
    }

    fn add_backup(&self, address: String, has_boot_files: bool) -> Result<(), Error> {
        if !self.has_store {
            return Err(self.error(ErrorCode::NotInCluster, "protect", "it runs without a store"));
        }
        if !self.status.lock().ports.is_empty() {
            return Err(self.error(ErrorCode::Unsupported, "protect", "its own process publishes its ports"));
        }
        if self.status.find_backup(&address).is_some() {
            return Err(self.error(ErrorCode::WrongState, "protect", &format!("it already has a backup at {address}")));
        }
        if self.status.backups().len() >= MAX_BACKUPS {
            let cause = format!("it has the maximum of {MAX_BACKUPS} backups");
            return Err(self.error(ErrorCode::WrongState, "protect", &cause).hint("remove one of them"));
        }
        self.start_join("protect", JoinRequest { address, has_boot_files, bytes_per_s: None, snapshot_secret: None })
    }

    fn start_join(&self, verb: &str, request: JoinRequest) -> Result<(), Error> {
        self.require_running(verb)?;
        let backup = request.address.clone();
        let for_snapshot = request.snapshot_secret.is_some();
        self.reserve_join(verb, JoinProgress { backup, for_snapshot, ..JoinProgress::default() })?;
        self.join_requests.send(request).map_err(|_| self.error(ErrorCode::WrongState, verb, "it is exiting"))
    }

    /// Shows `join` in the status, even before the response is sent. Fails with `WrongState` during another copy.
    fn reserve_join(&self, verb: &str, join: JoinProgress) -> Result<(), Error> {
        let mut status = self.status.lock();
        // A new backup preempts a snapshot, whose receiver may be slow or hung.
        let started = Instant::now();
        while !join.for_snapshot
            && status.join.as_ref().is_some_and(|join| join.for_snapshot)
            && started.elapsed() < PREEMPT_TIMEOUT
        {
            self.join.cancelled.store(true, Ordering::Release);
            drop(status);
            std::thread::sleep(POLL_INTERVAL);
            status = self.status.lock();
        }
        if let Some(other) = status.join.as_ref().map(|join| join.backup.clone()) {
            drop(status);
            return Err(self.error(ErrorCode::WrongState, verb, &format!("it is being copied to {other}")));
        }
        status.join = Some(join);
        status.join_error = None;
        self.join.cancelled.store(false, Ordering::Release);
        Ok(())
    }

    fn run_without_backup(&self) -> Result<(), Error> {
        self.require_running("run")?;
        let mut status = self.status.lock();
        if status.protection != ProtectionState::AwaitingBackup {
            return Ok(());
        }
        status.protection = ProtectionState::Unprotected;
        drop(status);
        self.send(Event::AwaitBackup(false))
    }

    fn unprotect(&self) -> Result<(), Error> {
        self.require_running("unprotect")?;
        let status = self.status.lock();
        if status.join.as_ref().is_some_and(|join| !join.for_snapshot) {
            self.join.cancelled.store(true, Ordering::Release);
        }
        let role = status.role;
        drop(status);
        self.run_without_backup()?;
        if role != Role::Primary {
            return Ok(());
        }
        self.require_store("unprotect")?;
        self.send(Event::Unprotect)
    }

    fn set_strategy(&self, strategy: Strategy) -> Result<(), Error> {
        strategy.validate()?;
        self.status.spec().validate_strategy(strategy.kind)?;
        self.require_executing("change the strategy of")?;
        self.send(Event::Strategy(to_protocol(strategy)))
    }

    fn verify_disks(&self) -> Result<Vec<pollux_api::DiskReport>, Error> {
        let verb = "compare the disks of";
        self.require_backup(verb)?;
        self.require_executing(verb)?;
        let backups = self.status.backups();
        let has_backups = || self.role() == Role::Primary && self.status.backups().starts_with(&backups);
        let reports = self.verifier.verify(&self.events, &backups, has_backups);
        reports.map_err(|error| self.error(ErrorCode::Failed, verb, &error.to_string()))
    }

    fn require_exec_agent(&self, verb: &str) -> Result<&ExecSessions, Error> {
        let agent = self.exec.as_ref().ok_or_else(|| {
            self.error(ErrorCode::Unsupported, verb, "it is a VM with its own kernel")
                .hint("use `pollux console` or `pollux vm ssh`")
        })?;
        self.require_executing(verb).map(|()| agent)
    }

    fn attach(&self, connection: &mut BufReader<&UnixStream>) -> HandlerResult {
        let verb = "attach to";
        self.require_running(verb)?;
        if let Some(console @ (Console::None | Console::File(_))) = self.status.spec().console {
            let error = self.error(ErrorCode::Unsupported, verb, &format!("its console is `{console}`"));
            return Err(error.hint("use `pollux logs`"));
        }
        let io_error = |error: std::io::Error| self.error(ErrorCode::Failed, verb, &error.to_string());
        let stream = *connection.get_ref();
        let writer = stream.try_clone().map_err(io_error)?;
        writer.set_write_timeout(None).and_then(|()| wire::send(stream, &(), &[])).map_err(io_error)?;
        let send_output = move |bytes: &[u8]| wire::send(&writer, &ExecEvent::Stdout, bytes).is_ok();
        let _subscription = self.console_clients.subscribe(send_output).map_err(io_error)?;
        while let Ok((StreamRequest::Stdin, bytes)) = wire::receive(connection) {
            if self.send(Event::Console { console: ConsoleId::Uart, bytes }).is_err() {
                break;
            }
        }
        // Interrupts a write that the subscription's thread may be blocked in.
        let _ = stream.shutdown(std::net::Shutdown::Both);
        Ok(None)
    }
}

/// Returns the resident size of this process (proc_pid_statm(5)).
fn resident_bytes() -> Option<u64> {
    let pages: u64 = std::fs::read_to_string("/proc/self/statm").ok()?.split(' ').nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::election::claim::ElectionState;
    use crate::election::probe::StoreProbe;
    use crate::inspect::Inspector;
    use pollux_io::events::{Inbox, inbox};

    fn control(role: Role) -> (RequestHandler, Inbox) {
        let (events, inbox) = inbox();
        let status = SharedStatus::default();
        let control = RequestHandler {
            sessions: sessions::GuestSessions::new(None, ConsoleClients::default()),
            shutdown: Shutdown::new(status.clone(), events.clone(), None, None),
            status,
            inspect: Inspector::new(events.clone()).1,
            events,
            join: JoinState::default(),
            join_requests: std::sync::mpsc::channel().0,
            upgrade_requests: std::sync::mpsc::channel().0,
            has_store: true,
            verifier: Verifier::default(),
            console_clients: ConsoleClients::default(),
            exec: None,
        };
        control.status.lock().role = role;
        (control, inbox)
    }

    #[test]
    fn leave_is_refused_when_workload_depends_on_replica() {
        for (role, may_leave) in
            [(Role::Waiting, true), (Role::Unprotected, false), (Role::Primary, false), (Role::Backup, false)]
        {
            let (control, inbox) = control(role);
            assert_eq!((control.leave().is_ok(), inbox.try_next()), (may_leave, may_leave.then_some(Event::Stop)));
        }
    }

    #[test]
    fn stop_presses_power_button_once_and_keeps_earliest_deadline() {
        let (control, inbox) = control(Role::Primary);
        for seconds in [3600.0, 3600.0, 0.01] {
            control.stop(Duration::from_secs_f64(seconds)).unwrap();
        }
        let next = || inbox.wait(Duration::from_secs(20));
        assert_eq!([next(), next()], [Some(Event::PowerButton), Some(Event::Stop)]);
    }

    #[test]
    fn repeated_stop_keeps_the_status_of_a_guest_that_has_exited() {
        let directory = tempfile::tempdir().unwrap();
        let (control, _inbox) = control(Role::Primary);
        let shutdown = Shutdown::new(control.status.clone(), control.events, None, Some(directory.path().into()));
        for role in [Role::Primary, Role::Halted] {
            control.status.lock().role = role;
            shutdown.request(ExitReason::Requested, Duration::from_secs(60)).unwrap();
        }
        assert!(shutdown.record_exit(0, &[]));
        let record = pollux_api::ExitRecord::read(directory.path()).unwrap();
        assert!(matches!(record, Some(pollux_api::ExitRecord::Exited(exit)) if exit.status == 0), "{record:?}");
    }

    #[test]
    fn only_unprotect_resumes_guest_awaiting_backup() {
        let (control, inbox) = control(Role::Unprotected);
        control.status.lock().protection = ProtectionState::AwaitingBackup;
        assert_eq!(control.pause(false).unwrap_err().code, ErrorCode::WrongState);
        control.stop(Duration::from_secs(60)).unwrap();
        assert_eq!(inbox.try_next(), Some(Event::Stop));
        control.unprotect().unwrap();
        assert_eq!(inbox.try_next(), Some(Event::AwaitBackup(false)));
    }

    #[test]
    fn unprotect_fails_while_arbiter_is_unreachable() {
        let (control, inbox) = control(Role::Primary);
        let directory = tempfile::tempdir().unwrap();
        let store = crate::election::store::ReplicaStore::for_test(directory.path(), "vm");
        let election = ElectionState::find(store, "vm", "a".into()).unwrap();
        let probe =
            StoreProbe::spawn(election.arbiter.clone(), election.claimant(), || (Role::Starting, Generation(0)));
        control.join.set_probe(probe.unwrap());
        let [id_file, hidden] =
            [pollux_store::directory::ID_FILE_NAME, "hidden"].map(|name| directory.path().join(name));
        std::fs::rename(&id_file, &hidden).unwrap();
        assert_eq!(control.unprotect().unwrap_err().code, ErrorCode::StoreUnavailable);
        assert_eq!(inbox.try_next(), None);
        std::fs::rename(&hidden, &id_file).unwrap();
        control.unprotect().unwrap();
        assert_eq!(inbox.try_next(), Some(Event::Unprotect));
    }
}
