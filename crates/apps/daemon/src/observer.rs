//! The observer of one workload on this host. It turns what a [`Watcher`] finds into the workload's record, events and
//! actions.
//!
//! ```text
//!  local replica ─► Watcher ─► finding ─► added to the record? ── yes ─► event, actions
//!                                                 └── it was there: an earlier observer has acted
//! ```
//!
//! Invariants: an action runs only after the store has its finding, and so at most once. One that uses this host runs only
//! with its administrator's [`Consent`].

use crate::host::config::{Config, HostDir};
use crate::host::consent::Consent;
use crate::state::SharedState;
use crate::store::events;
use crate::store::record_key::RecordKey;
use crate::store::records::{self, Store};
use pollux_api::spec::{Action, Watch};
use pollux_api::{DaemonClient, Error, ErrorCode, ReplicaRequest, Route, Side, WorkloadClient};
use pollux_cluster::{
    DesiredState, Event, EventKind, FindingId, Observation, ObserverDuty, ObserverReport, OpenFinding, Opening,
    OperationNumber, RecordId, WorkloadName,
};
use pollux_diagnose::{
    ActionHooks, ActionRunner, ActionTarget, Check, Report, Source, StopSignal, WatchEvent, WatchPlan, Watcher,
    actions_for,
};
use pollux_io::rate::TokenBucket;
use pollux_replica::ErrorExt;
use pollux_replica::control::termination::Cancellation;
use pollux_replica::history::snapshot::SnapshotOptions;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A source counts as failed after this time. Single checks fail whenever a VM is being copied.
const FAILURE_TOLERANCE: Duration = Duration::from_secs(5);
/// Without a successful check for this long beyond the interval, the workload is not being observed.
const CHECK_TOLERANCE: Duration = Duration::from_secs(12);
/// How often [`ObserverDuty::Assist`] makes sure of a checkpoint. An older state would soon be the finding `stale-view`.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// How long an observer that has been stopped tries to store its last findings.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// The guest controls how often its findings change. These bound the memory, the load on the store, and the share of the
/// event log. The first limit is for each kind, so that a flood of one kind keeps no other out.
const MAX_OF_KIND: usize = 64;
const WRITES: TokenBucket = TokenBucket::new(30, Duration::from_secs(5));
const EVENTS: TokenBucket = TokenBucket::new(30, Duration::from_secs(60));
/// A finding that every run has would otherwise restart the workload about once a second.
const RESTARTS: TokenBucket = TokenBucket::new(10, Duration::from_secs(60));
const RESTART_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Replaces a program that this host does not allow, so that the others keep their numbers.
const NO_PROGRAM: String = String::new();

/// What an observer does. After any change, another one replaces it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Assignment {
    pub(crate) name: WorkloadName,
    pub(crate) record_id: RecordId,
    /// See [`FindingId::run`].
    pub(crate) run: OperationNumber,
    /// The number of the local replica.
    pub(crate) process: OperationNumber,
    pub(crate) duty: ObserverDuty,
    pub(crate) settings: Watch,
    /// For each of `settings.programs`.
    pub(crate) allowed_programs: Vec<bool>,
}

/// What an observer needs of its daemon.
#[derive(Clone, Debug)]
pub(crate) struct ObserverHost<S> {
    pub(crate) config: Config,
    pub(crate) dir: HostDir,
    pub(crate) store: S,
    pub(crate) key: RecordKey,
    pub(crate) shared: SharedState,
}

/// Stops the observer when it is dropped. A check or an action that has started still finishes.
#[derive(Debug)]
pub(crate) struct ObserverHandle {
    pub(crate) assignment: Assignment,
    report: Arc<Mutex<ObserverReport>>,
    stop: StopSignal,
    thread: JoinHandle<()>,
}

impl Drop for ObserverHandle {
    fn drop(&mut self) {
        self.stop.raise();
    }
}

impl ObserverHandle {
    pub(crate) fn spawn<S: Store>(host: ObserverHost<S>, assignment: Assignment) -> std::io::Result<Self> {
        let stop = StopSignal::default();
        let report = Arc::<Mutex<ObserverReport>>::default();
        let mut observer = Observer {
            host,
            assignment: assignment.clone(),
            report: report.clone(),
            failures: BTreeMap::new(),
            checked_at: None,
            active: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            changes: Vec::new(),
            service_ports: None,
            writes: WRITES,
            events: EVENTS,
        };
        let own_stop = stop.clone();
        let thread = std::thread::Builder::new().name("observer".into()).spawn(move || {
            if let Err(error) = observer.run(&own_stop) {
                observer.publish(ObserverReport { is_observing: false, warning: Some(error.message) });
                // The reconcile loop starts the next one when this thread has ended.
                let _ = own_stop.wait(FAILURE_TOLERANCE);
            }
        })?;
        Ok(Self { assignment, report, stop, thread })
    }

    pub(crate) fn report(&self) -> ObserverReport {
        self.report.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }
}

/// What the record does not have yet.
#[derive(Debug)]
enum Change {
    Open(OpenFinding, Report),
    Close(FindingId),
    ServicePorts(Vec<u16>),
}

impl Change {
    fn finding_kind(&self) -> Option<&str> {
        match self {
            Self::Open(OpenFinding { id, .. }, _) | Self::Close(id) => Some(id.kind.as_str()),
            Self::ServicePorts(_) => None,
        }
    }

    fn closes(&self, id: &FindingId) -> bool {
        matches!(self, Self::Close(closed) if closed == id)
    }
}

/// Since when a source fails, and why it has last.
#[derive(Debug)]
struct Failure {
    since: Instant,
    cause: String,
}

struct Observer<S> {
    host: ObserverHost<S>,
    assignment: Assignment,
    report: Arc<Mutex<ObserverReport>>,
    failures: BTreeMap<Source, Failure>,
    /// When the last periodic check has succeeded.
    checked_at: Option<Instant>,
    /// What the sources find now.
    active: BTreeMap<FindingId, Source>,
    /// The other findings of the record, and since when the sources could have made them.
    unconfirmed: BTreeMap<FindingId, Instant>,
    changes: Vec<Change>,
    /// Those of the last check.
    service_ports: Option<Vec<u16>>,
    writes: TokenBucket,
    events: TokenBucket,
}

fn action_failure(host: &Config, name: &WorkloadName, kind: &str, verb: &str, cause: &str) -> Event {
    let text = format!("cannot run {verb} for the finding {kind} in {name} on {}: {cause}", host.name);
    Event::new(EventKind::ActionFailed, text)
}

/// Decides whether an action may still run.
struct ActionGuard<S> {
    host: ObserverHost<S>,
    assignment: Assignment,
}

impl<S: Store> ActionGuard<S> {
    /// This also writes the event to the daemon's log.
    fn log(&mut self, event: &Event) {
        let _ = events::log(&mut self.host.store, &self.assignment.name.0, event);
    }

    /// Returns whether the observed run continues, and nothing is about to end it.
    fn is_run_current(&mut self) -> Result<bool, Error> {
        let record = records::get_known(&mut self.host.store, &self.host.key, &self.assignment.name.0)?;
        let is_same_run = record.id == self.assignment.record_id && record.state.ended_number == self.assignment.run;
        let is_ending = record.state.requested.desired != DesiredState::Running || record.state.phase.start().is_some();
        Ok(is_same_run && !is_ending)
    }

    fn try_take_restart(&self) -> bool {
        let mut state = self.host.shared.lock();
        state.restart_budgets.entry(self.assignment.name.clone()).or_insert(RESTARTS).try_take()
    }

    /// Delays a restart that exceeds [`RESTARTS`]. Skipping it would leave the workload hanging. Returns whether the
    /// run is still current.
    fn wait_until_due(&mut self, action: &Action) -> Result<bool, Error> {
        while self.is_run_current()? {
            if *action != Action::Restart || self.try_take_restart() {
                return Ok(true);
            }
            std::thread::sleep(RESTART_POLL_INTERVAL);
        }
        Ok(false)
    }
}

impl<S: Store> ActionHooks for ActionGuard<S> {
    fn may_run(&mut self, kind: &str, action: &Action) -> bool {
        if !Consent::read(&self.host.dir).allows_action(action) {
            self.handle_failure(kind, action, &format!("{} does not allow it", self.host.dir.consent_path().display()));
            return false;
        }
        if action.uses_host() {
            return true;
        }
        // A late `restart` must not hit the next run, or undo an operator's `stop`.
        match self.wait_until_due(action) {
            Ok(false) => false,
            Ok(true) => {
                let Assignment { name, .. } = &self.assignment;
                let text =
                    format!("the observer on {} runs `{action} {name}` for the finding {kind}", self.host.config.name);
                self.log(&Event::new(EventKind::ActionStarted, text));
                true
            }
            Err(error) => {
                self.handle_failure(kind, action, &error.message);
                false
            }
        }
    }

    fn handle_failure(&mut self, kind: &str, action: &Action, cause: &str) {
        self.log(&action_failure(&self.host.config, &self.assignment.name, kind, action.verb(), cause));
    }
}

/// Makes the local primary send a checkpoint whenever it has sent none for [`CHECKPOINT_INTERVAL`], until `stop`.
fn request_checkpoints(primary: &WorkloadClient, stop: &StopSignal) {
    let mut last_count = None;
    while !stop.wait(CHECKPOINT_INTERVAL) {
        let count = primary.status().ok().map(|status| status.checkpoints.count);
        // The observer of the backup reports a state that gets old.
        if count == last_count && primary.call(ReplicaRequest::Checkpoint).is_ok() {
            last_count = count.map(|count| count + 1);
        } else {
            last_count = count;
        }
    }
}

impl<S: Store> Observer<S> {
    fn run(&mut self, stop: &StopSignal) -> Result<(), Error> {
        let replica = WorkloadClient::for_socket(self.host.dir.replica(&self.assignment.name).socket());
        let mut actions = self.start_actions(&replica)?;
        let watcher = Watcher::start(&replica, self.plan())?;
        if self.assignment.duty == ObserverDuty::Assist {
            let stop = stop.clone();
            let thread = std::thread::Builder::new().name("checkpoints".into());
            thread.spawn(move || request_checkpoints(&replica, &stop)).map_err(|error| Error::from_chain(&error))?;
        }
        loop {
            match watcher.receive(POLL_INTERVAL) {
                Ok((source, event)) => self.handle_event(source, event),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            if stop.is_raised() {
                watcher.stop();
            }
            self.update_report();
            self.store_changes(&watcher, &mut actions);
        }
        let deadline = Instant::now() + FINAL_WRITE_TIMEOUT;
        while !self.changes.is_empty() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
            self.store_changes(&watcher, &mut actions);
        }
        Ok(())
    }

    /// Returns what the reconcile loop has last read.
    fn stored_observation(&self) -> Observation {
        let records = self.host.shared.lock().snapshot.records.clone();
        records.known_workload(&self.assignment.name).map(|record| record.observation.clone()).unwrap_or_default()
    }

    fn plan(&self) -> WatchPlan {
        let mut settings = self.assignment.settings.clone();
        for (command, is_allowed) in settings.programs.iter_mut().zip(&self.assignment.allowed_programs) {
            if !is_allowed {
                *command = NO_PROGRAM;
            }
        }
        let service_ports = self.stored_observation().service_ports(self.assignment.run).into();
        WatchPlan { settings, is_periodic: self.assignment.duty == ObserverDuty::Everything, service_ports }
    }

    fn start_actions(&self, replica: &WorkloadClient) -> Result<ActionRunner, Error> {
        let host = self.host.clone();
        let spec = replica.spec()?;
        let route = Route::Daemon(DaemonClient::local(host.dir.path()));
        let listen = host.config.address.parse().map_or(Ipv4Addr::LOCALHOST.into(), |address: SocketAddr| address.ip());
        let target = ActionTarget {
            primary: WorkloadClient { name: self.assignment.name.0.clone(), side: Side::Primary, route },
            history_dir: ActionTarget::history_dir_of(&spec),
            stop_timeout: ActionTarget::stop_timeout_of(&spec),
            passes_environment: false,
            snapshot: SnapshotOptions { listen, policy: host.dir.auth_policy(), bandwidth: None },
            cancel: Arc::new(Cancellation::never()),
        };
        let guard = ActionGuard { host, assignment: self.assignment.clone() };
        ActionRunner::spawn(target, guard).map_err(|error| Error::from_chain(&error))
    }

    fn handle_event(&mut self, source: Source, event: WatchEvent) {
        let now = Instant::now();
        match event {
            WatchEvent::Checked(check) => {
                self.failures.remove(&source);
                self.handle_check(source, check);
            }
            WatchEvent::Failed(cause) => {
                let since = self.failures.get(&source).map_or(now, |failure| failure.since);
                self.failures.insert(source, Failure { since, cause });
            }
            WatchEvent::Ended(cause) => {
                tracing::warn!(workload = %self.assignment.name, ?cause, "{source} has ended, and will be started again");
                self.active.retain(|_, finder| *finder != source);
                let since = now.checked_sub(FAILURE_TOLERANCE).unwrap_or(now);
                self.failures.insert(source, Failure { since, cause });
            }
        }
    }

    /// Handles the events that have arrived during a write, which can take seconds if the store is unavailable.
    fn handle_queued_events(&mut self, watcher: &Watcher) {
        while let Ok((source, event)) = watcher.receive(Duration::ZERO) {
            self.handle_event(source, event);
        }
    }

    fn handle_check(&mut self, source: Source, check: Check) {
        for report in check.reports {
            let id = FindingId { run: self.assignment.run, kind: report.kind().into(), subject: report.subject };
            if report.event == pollux_diagnose::Event::Resolved {
                self.active.remove(&id);
                self.add_change(Change::Close(id));
            } else if self.active.keys().filter(|active| active.kind == id.kind).count() < MAX_OF_KIND {
                self.active.insert(id.clone(), source);
                let finding = OpenFinding::new(id, report.message(), records::now_ms(), self.host.config.name.clone());
                self.add_change(Change::Open(finding, report));
            }
        }
        if source != Source::Detector || self.assignment.duty != ObserverDuty::Everything {
            return;
        }
        self.checked_at = Some(Instant::now());
        if self.service_ports.as_ref() != Some(&check.service_ports) {
            self.service_ports = Some(check.service_ports.clone());
            self.changes.retain(|change| !matches!(change, Change::ServicePorts(_)));
            self.add_change(Change::ServicePorts(check.service_ports));
        }
        self.close_unconfirmed();
    }

    fn add_change(&mut self, change: Change) {
        let kind = change.finding_kind();
        if self.changes.iter().filter(|queued| queued.finding_kind() == kind).count() < MAX_OF_KIND {
            self.changes.push(change);
        }
    }

    /// Closes the findings that have been resolved while no observer knew them.
    fn close_unconfirmed(&mut self) {
        let now = Instant::now();
        let earlier = std::mem::take(&mut self.unconfirmed);
        let settings = self.assignment.settings.clone();
        let has_failed_program = self.failures.keys().any(|source| *source != Source::Detector);
        let lacks_program = has_failed_program || self.assignment.allowed_programs.contains(&false);
        for OpenFinding { id, .. } in self.stored_observation().findings {
            if self.active.contains_key(&id) || (id.kind == pollux_diagnose::CUSTOM_KIND && lacks_program) {
                continue;
            }
            let since = earlier.get(&id).copied().unwrap_or(now);
            if now - since < id.refind_time(settings.interval(), settings.hung.map(|hung| hung.0)) {
                self.unconfirmed.insert(id, since);
            } else {
                self.add_change(Change::Close(id));
            }
        }
    }

    fn update_report(&self) {
        let max_age = self.assignment.settings.interval().saturating_add(CHECK_TOLERANCE);
        let is_observing = self.checked_at.is_some_and(|at| at.elapsed() < max_age);
        let mut report = ObserverReport { is_observing, warning: None };
        let mut warnings = Vec::new();
        for (source, Failure { since, cause }) in &self.failures {
            if since.elapsed() >= FAILURE_TOLERANCE {
                report.is_observing &= *source != Source::Detector;
                warnings.push(format!("{source} has failed: {cause}"));
            }
        }
        report.warning = (!warnings.is_empty()).then(|| warnings.join("; "));
        self.publish(report);
    }

    fn publish(&self, report: ObserverReport) {
        let previous =
            std::mem::replace(&mut *self.report.lock().unwrap_or_else(PoisonError::into_inner), report.clone());
        if previous != report {
            self.host.shared.notify_replica_changed(&self.assignment.name);
        }
    }

    /// Writes the changes to the record, and reacts to the new findings. After a failure, they stay for the next call.
    fn store_changes(&mut self, watcher: &Watcher, actions: &mut ActionRunner) {
        if self.changes.is_empty() || !self.writes.try_take() {
            return;
        }
        let Assignment { name, record_id, run, .. } = self.assignment.clone();
        let mut openings = Vec::new();
        let mut had_findings = false;
        let result =
            records::modify_observation(&mut self.host.store, &self.host.key, &name, record_id, |observation| {
                had_findings = observation.of_run(run).next().is_some();
                openings = self.changes.iter().map(|change| apply(observation, run, change)).collect();
            });
        let record = match result {
            Ok(record) => record,
            Err(Error { code: ErrorCode::NotFound, .. }) => return self.changes.clear(),
            Err(error) => {
                tracing::warn!(workload = %name, "cannot store the findings: {}", error.to_line());
                return self.handle_queued_events(watcher);
            }
        };
        self.host.shared.notify_store_changed();
        let stored = std::mem::take(&mut self.changes);
        self.handle_queued_events(watcher);
        for (index, (change, opening)) in stored.iter().zip(openings).enumerate() {
            match (change, opening) {
                (Change::Open(finding, report), Some(Opening::New)) => {
                    had_findings = true;
                    let has_ended = stored[index..].iter().chain(&self.changes).any(|later| later.closes(&finding.id));
                    self.react(finding, report, has_ended, actions);
                }
                (Change::Open(_, report), Some(Opening::NoRoom)) => {
                    tracing::warn!(workload = %name, kind = report.kind(), "skipped a finding: too many are open");
                }
                _ => {}
            }
        }
        if had_findings && record.observation.of_run(run).next().is_none() {
            self.log(&Event::new(EventKind::FindingsCleared, format!("all findings in {name} are resolved")));
        }
    }

    /// A finding that `has_ended` is still reported, but does not interrupt a workload that has recovered.
    fn react(&mut self, finding: &OpenFinding, report: &Report, has_ended: bool, runner: &mut ActionRunner) {
        let name = self.assignment.name.clone();
        let kind = report.kind();
        self.log(&Event::new(EventKind::Finding, format!("in {name}: {} [{kind}]", finding.message)));
        let mut actions = Vec::new();
        for action in actions_for(&self.assignment.settings.reactions(), report) {
            if has_ended && !action.uses_host() {
                self.log(&action_failure(&self.host.config, &name, kind, action.verb(), "the finding has ended"));
            } else {
                actions.push(action);
            }
        }
        if let Err(cause) = runner.enqueue(report, actions) {
            self.log(&action_failure(&self.host.config, &name, kind, "the actions", cause));
        }
    }

    fn log(&mut self, event: &Event) {
        if self.events.try_take()
            && let Err(error) = events::log(&mut self.host.store, &self.assignment.name.0, event)
        {
            tracing::warn!(workload = %self.assignment.name, "{}", error.to_line());
        }
    }
}

/// Returns the result of a [`Change::Open`].
fn apply(observation: &mut Observation, run: OperationNumber, change: &Change) -> Option<Opening> {
    match change {
        Change::Open(finding, _) => return Some(observation.open(finding)),
        Change::Close(id) => observation.close(id),
        Change::ServicePorts(ports) => observation.set_service_ports(run, ports),
    }
    None
}
