//! Checks one replica repeatedly, for a daemon or for `pollux observe watch`.
//!
//! ```text
//!  a session at each interval ────┐
//!  one at each reboot or exit ────┴─► pollux-detector ─────────────┐
//!  a user's program ◄─ reads ─► a pollux-detector of its own ──────┴─► WatchEvents
//! ```
//!
//! Invariant: each [`Source`] has its own threads and processes, so that none waits for another that hangs. A process
//! that ends is started again.

use crate::detector::{Check, Detector, DetectorSettings};
use crate::program;
use pollux_api::{Connection, Error, ReplicaRequest, WorkloadClient, spec};
use pollux_replica::ErrorExt;
use pollux_replica::inspect::InspectClient;
use std::fmt;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

const AT_EXIT: ReplicaRequest = ReplicaRequest::Observe { at_exit: true };
const RECONNECT_PAUSE: Duration = Duration::from_secs(1);
/// The checks pause while this many events are unread.
const MAX_QUEUED_EVENTS: usize = 16;

/// What a [`Watcher`] does.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchPlan {
    /// Each of its `programs` that is not empty is run. Its `on` is for the caller.
    pub settings: spec::Watch,
    /// Otherwise only the last state before a reboot or an exit is checked, and no program runs.
    pub is_periodic: bool,
    /// The [`Check::service_ports`] of an earlier observer.
    pub service_ports: Vec<u16>,
}

/// What makes findings.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Source {
    /// The built-in detectors.
    Detector,
    /// The entry of `watch.programs` with this index.
    Program(usize),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Detector => f.write_str("the detector"),
            Self::Program(index) => write!(f, "entry {} of watch.programs", index + 1),
        }
    }
}

/// The result of one check of a [`Source`]. A guest may control each text.
#[derive(Debug)]
pub enum WatchEvent {
    Checked(Check),
    /// The guest could not be read, for this reason.
    Failed(String),
    /// The source's process has ended, for this reason. The next one reports the findings that persist again, and does not
    /// resolve the others.
    Ended(String),
}

pub(crate) type EventSender = SyncSender<(Source, WatchEvent)>;

/// Tells the threads of a [`Watcher`] to end. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct StopSignal(Arc<(Mutex<bool>, Condvar)>);

impl StopSignal {
    pub fn raise(&self) {
        *self.0.0.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.0.1.notify_all();
    }

    /// Sleeps for `time`, or until the signal is raised. Returns whether it is.
    #[must_use]
    pub fn wait(&self, time: Duration) -> bool {
        let is_raised = self.0.0.lock().unwrap_or_else(PoisonError::into_inner);
        let result = self.0.1.wait_timeout_while(is_raised, time, |is_raised| !*is_raised);
        *result.unwrap_or_else(PoisonError::into_inner).0
    }

    #[must_use]
    pub fn is_raised(&self) -> bool {
        self.wait(Duration::ZERO)
    }
}

/// The running checks. They end when this is dropped. If the replica disappears, they wait for it to return.
#[derive(Debug)]
pub struct Watcher {
    events: Receiver<(Source, WatchEvent)>,
    stop: StopSignal,
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.stop();
    }
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<(), Error> {
    std::thread::Builder::new().name(name.into()).spawn(work).map(drop).map_err(|error| Error::from_chain(&error))
}

impl Watcher {
    /// Fails if the replica cannot be reached now, or if a thread cannot be started.
    pub fn start(workload: &WorkloadClient, plan: WatchPlan) -> Result<Self, Error> {
        let (event_sender, events) = sync_channel(MAX_QUEUED_EVENTS);
        let watcher = Self { events, stop: StopSignal::default() };
        let (session_sender, sessions) = sync_channel(0);
        let opener = SessionOpener { workload: workload.clone(), sender: session_sender, stop: watcher.stop.clone() };
        if plan.is_periodic {
            let periodic = opener.clone();
            let interval = plan.settings.interval();
            spawn("sample", move || periodic.open_periodically(interval))?;
            for (index, _) in plan.settings.programs.iter().enumerate().filter(|(_, command)| !command.is_empty()) {
                let service = program::Service {
                    workload: workload.clone(),
                    settings: plan.settings.clone(),
                    index,
                    events: event_sender.clone(),
                    stop: watcher.stop.clone(),
                };
                spawn("program", move || service.run())?;
            }
        }
        let first = workload.open(AT_EXIT)?;
        spawn("await-exit", move || opener.open_at_exits(first))?;
        let settings = DetectorSettings::new(&plan.settings, plan.service_ports);
        spawn("inspect", move || check_sessions(settings, &sessions, &event_sender))?;
        Ok(watcher)
    }

    /// Waits for the next event. Fails with `Disconnected` once the checks have ended after [`Watcher::stop`].
    pub fn receive(&self, timeout: Duration) -> Result<(Source, WatchEvent), RecvTimeoutError> {
        self.events.recv_timeout(timeout)
    }

    /// Starts no further check. One that runs, such as that of a guest that has exited, still yields its event.
    pub fn stop(&self) {
        self.stop.raise();
    }
}

#[derive(Clone)]
struct SessionOpener {
    workload: WorkloadClient,
    sender: SyncSender<Result<InspectClient, Error>>,
    stop: StopSignal,
}

impl SessionOpener {
    fn open_periodically(&self, interval: Duration) {
        while self.sender.send(InspectClient::observe(&self.workload)).is_ok() && !self.stop.wait(interval) {}
    }

    fn open_at_exits(&self, first: Connection) {
        let mut connection = Some(first);
        while !self.stop.is_raised() {
            let Some(mut waiting) = connection.take().or_else(|| self.workload.open(AT_EXIT).ok()) else {
                // The other thread reports a replica that is unavailable.
                let _ = self.stop.wait(RECONNECT_PAUSE);
                continue;
            };
            match waiting.receive() {
                Ok((Some(state), _)) => _ = self.sender.send(Ok(InspectClient::resume(waiting, state))),
                Ok((None, _)) => connection = Some(waiting),
                Err(_) => _ = self.stop.wait(RECONNECT_PAUSE),
            }
        }
    }
}

fn check_sessions(
    mut settings: DetectorSettings,
    sessions: &Receiver<Result<InspectClient, Error>>,
    events: &EventSender,
) {
    let mut detector = None;
    for session in sessions {
        let event = match session {
            Ok(session) => check_session(&mut detector, &settings, &session),
            Err(error) => WatchEvent::Failed(error.message),
        };
        if let WatchEvent::Checked(check) = &event {
            settings.service_ports.clone_from(&check.service_ports);
        }
        if events.send((Source::Detector, event)).is_err() {
            return;
        }
    }
}

fn check_session(slot: &mut Option<Detector>, settings: &DetectorSettings, session: &InspectClient) -> WatchEvent {
    let mut detector = match slot.take().map_or_else(|| Detector::spawn(settings), Ok) {
        Ok(detector) => detector,
        Err(error) => return WatchEvent::Ended(format!("cannot start it: {error}")),
    };
    match detector.check(session) {
        Ok(result) => {
            *slot = Some(detector);
            result.map_or_else(|error| WatchEvent::Failed(error.message), WatchEvent::Checked)
        }
        Err(error) => WatchEvent::Ended(error.to_string()),
    }
}
