//! Runs the health check of a workload whose primary is on this host. The rules are those of Docker's `HEALTHCHECK`.
//!
//! A failure does not count while the guest is paused, or while its outputs cannot reach any client, because a restart
//! would not help.
//!
//! In a workload with several containers, each has its own check. The guest learns the result, and restarts the container.
//! The workload's health is that of its worst container.

use super::http_check;
use crate::host::config::HostDir;
use crate::host::process::ReplicaProcess;
use crate::network::{GuestStream, dial_gateway};
use crate::state::SharedState;
use pollux_api::spec::{Container, HealthCheck};
use pollux_api::{ContainerState, ContainerStatus, Spec};
use pollux_api::{ExecEvent, ExecRequest, Health, ProtectionState, ReplicaRequest, StreamRequest, WorkloadClient};
use pollux_cluster::{OperationNumber, WorkloadName};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

const SIGKILL: u32 = 9;
/// Until a check has passed, further checks run this often, as with Docker's `--start-interval`. Their failures do not
/// count.
const START_INTERVAL: Duration = Duration::from_secs(1);

/// A container that has failed this often in quick succession is unhealthy.
const CRASH_LOOP_FAILURES: u32 = 3;

/// What a monitor checks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Subject {
    /// The number of the replica's process.
    number: OperationNumber,
    check: HealthCheck,
    /// The name of a container, and the number of its start.
    container: Option<(String, u32)>,
}

/// Returns the checks that apply now to the process `number`, whose containers are in these states.
pub(crate) fn subjects(number: OperationNumber, spec: &Spec, states: &[ContainerStatus]) -> Vec<Subject> {
    let mut subjects =
        Vec::from_iter(spec.health_check().map(|check| Subject { number, check: check.clone(), container: None }));
    for state in states.iter().filter(|state| state.state == ContainerState::Running) {
        let check =
            spec.containers().iter().find(|container| container.name == state.name).and_then(Container::health_check);
        let container = Some((state.name.clone(), state.starts));
        subjects.extend(check.map(|check| Subject { number, check: check.clone(), container }));
    }
    subjects
}

/// Returns the health of a workload, or `None` if it has no check and no problem.
pub(crate) fn workload_health(spec: &Spec, states: &[ContainerStatus], monitors: &[HealthMonitor]) -> Option<Health> {
    let result_for = |name: Option<&String>| {
        let monitor = monitors.iter().find(|monitor| monitor.subject.container.as_ref().map(|(name, _)| name) == name);
        monitor.map(HealthMonitor::health)
    };
    if states.is_empty() && !spec.containers().is_empty() {
        return Some(Health::Starting);
    }
    let severity = |health: &Health| match health {
        Health::Healthy => 0,
        Health::Starting => 1,
        Health::NotReady(_) => 2,
        Health::Unhealthy(_) => 3,
    };
    let containers = states.iter().filter_map(|state| container_health(state, result_for(Some(&state.name))));
    containers.chain(result_for(None)).max_by_key(severity)
}

/// Combines the state of a container with the result of its check, if that runs.
fn container_health(container: &ContainerStatus, result: Option<Health>) -> Option<Health> {
    let ContainerStatus { name, state, failures, .. } = container;
    let status = container.exit_status.unwrap_or(0);
    let start_error = container.start_error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
    let has_exited = format!("the container {name} has exited with status {status}{start_error}");
    Some(match (state, container.is_healthy, result) {
        (ContainerState::Stopped, ..) => return None,
        (ContainerState::Exited, ..) if status == 0 => return None,
        (ContainerState::Exited, ..) => Health::Unhealthy(has_exited),
        (_, _, Some(Health::Unhealthy(cause))) => Health::Unhealthy(format!("in the container {name}, {cause}")),
        (_, Some(false), _) => Health::Unhealthy(format!("the container {name} is unhealthy")),
        _ if *failures >= CRASH_LOOP_FAILURES => {
            Health::Unhealthy(format!("the container {name} keeps exiting{start_error}"))
        }
        _ if *failures > 0 => Health::NotReady(has_exited),
        (ContainerState::Waiting, ..) if container.starts == 0 => Health::Starting,
        (ContainerState::Starting, ..) => Health::Starting,
        // The guest's result also holds for a new primary, whose own check has not run yet.
        (_, Some(true), _) => Health::Healthy,
        (_, None, Some(Health::NotReady(cause))) => Health::NotReady(format!("in the container {name}, {cause}")),
        (_, None, result) => return result.map(|_| Health::Starting),
    })
}

/// Connects to a port of the workload. The timeout also applies to each read and write.
pub(crate) type Dial = Box<dyn Fn(u16, Duration) -> io::Result<Box<dyn GuestStream>> + Send>;

/// The thread that checks one run of a workload. Dropping the value ends it.
#[derive(Debug)]
pub(crate) struct HealthMonitor {
    pub(crate) subject: Subject,
    health: Arc<Mutex<Health>>,
    _stop: Sender<()>,
}

impl HealthMonitor {
    pub(crate) fn spawn(subject: Subject, process: ReplicaProcess, dial: Dial, state: SharedState) -> io::Result<Self> {
        let health = Arc::new(Mutex::new(Health::Starting));
        let (stop, stopped) = channel();
        let Subject { check, container, .. } = subject.clone();
        let shared = health.clone();
        let mut started = Some(Instant::now());
        let mut failures = 0;
        std::thread::Builder::new().name("health".into()).spawn(move || {
            let mut counted_at = Instant::now();
            let mut known_to_guest = None;
            loop {
                let remaining = check.interval.0.saturating_sub(counted_at.elapsed());
                let is_extra = started.is_some() && remaining > START_INTERVAL;
                let pause = if is_extra { START_INTERVAL } else { remaining };
                if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
                let could_serve = can_serve(&process);
                let outcome = run(&check, container.as_ref().map(|(name, _)| name), &process, &dial);
                if is_extra && outcome.is_err() {
                    continue;
                }
                counted_at = Instant::now();
                let result = match outcome {
                    Ok(()) => {
                        started = None;
                        failures = 0;
                        Health::Healthy
                    }
                    Err(_) if !could_serve || !can_serve(&process) => {
                        started = started.map(|_| Instant::now());
                        continue;
                    }
                    Err(cause) if started.is_some_and(|at| at.elapsed() < check.start_period.0) => {
                        Health::NotReady(cause)
                    }
                    Err(cause) => {
                        failures = check.retries.min(failures + 1);
                        match started {
                            _ if failures == check.retries => Health::Unhealthy(cause),
                            Some(_) => Health::NotReady(cause),
                            None => continue,
                        }
                    }
                };
                let is_healthy = result == Health::Healthy;
                if let (Some((name, starts)), Health::Healthy | Health::Unhealthy(_)) = (container.clone(), &result)
                    && known_to_guest != Some(is_healthy)
                {
                    // A request that fails is repeated after the next check.
                    let sent = process.call(ReplicaRequest::SetContainerHealth { name, starts, is_healthy });
                    known_to_guest = sent.ok().map(|()| is_healthy);
                }
                if std::mem::replace(&mut *shared.lock().unwrap_or_else(PoisonError::into_inner), result.clone())
                    != result
                {
                    state.notify_replica_changed(process.name());
                }
            }
        })?;
        Ok(Self { subject, health, _stop: stop })
    }

    fn health(&self) -> Health {
        self.health.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

fn can_serve(process: &ReplicaProcess) -> bool {
    process.status().is_ok_and(|status| {
        let is_waiting = status.paused || status.protection == ProtectionState::AwaitingBackup;
        status.role.is_primary() && !is_waiting && status.devices.nets_down.is_empty()
    })
}

/// Runs `check` once on the workload `name`, whose primary is on the host of `dir`, and which has `address` on the
/// cluster network. A command runs in `container`. The error is the cause of the failure.
pub fn check_health(
    check: &HealthCheck,
    dir: &HostDir,
    name: &str,
    container: &str,
    address: Ipv4Addr,
) -> Result<(), String> {
    let host_dir = dir.clone();
    let dial: Dial = Box::new(move |port, timeout| {
        Ok(Box::new(dial_gateway(&host_dir, SocketAddrV4::new(address, port), timeout)?))
    });
    run(check, Some(&container.to_owned()), &dir.replica(&WorkloadName(name.into())), &dial)
}

/// Runs the check once. The cause of a failure is kept in the store, so it contains no output of the workload.
fn run(check: &HealthCheck, container: Option<&String>, process: &ReplicaProcess, dial: &Dial) -> Result<(), String> {
    let connect = |port| dial(port, check.timeout.0).map_err(|error| format!("cannot connect to port {port}: {error}"));
    match (check.tcp, &check.http) {
        (Some(port), _) => connect(port).map(drop),
        (_, Some(target)) => http_check::get(connect(target.port)?, check, target, &process.name().0),
        (None, None) => exec(check, container.cloned(), process),
    }
}

fn exec(check: &HealthCheck, container: Option<String>, process: &ReplicaProcess) -> Result<(), String> {
    let client = WorkloadClient::for_socket(process.socket());
    let deadline = Instant::now() + check.timeout.0;
    let request =
        ReplicaRequest::Exec(ExecRequest { command: check.command.clone(), container, ..ExecRequest::default() });
    let mut connection = client.with_timeout(Some(check.timeout.0)).open(request).map_err(|error| error.message)?;
    let _ = connection.send(&StreamRequest::CloseStdin, &[]);
    // A timeout of zero is an error.
    while connection.stream().set_read_timeout(Some(deadline.saturating_duration_since(Instant::now()))).is_ok() {
        match connection.receive() {
            Ok((ExecEvent::Exited(0), _)) => return Ok(()),
            Ok((ExecEvent::Exited(status), _)) => return Err(format!("the command has exited with status {status}")),
            Ok(_) => {}
            Err(error) if error.code == pollux_api::ErrorCode::Unreachable => break,
            Err(error) => return Err(error.message),
        }
    }
    let _ = connection.send(&StreamRequest::Signal(SIGKILL), &[]);
    Err(format!("the command has not exited within {}", check.timeout))
}
