//! Moves or stops this pod's replica when the pod is told to terminate.
//!
//! The deletion of a namespace removes the pods' token, Role and records along with the pods, so no replica can move.
//! Kubernetes then looks again only after half of the grace period, unless the pods are gone within a few seconds.
//!
//! Invariant: a workload that should run is not stopped for lack of the API server while another pod stays.

use crate::observation::Observation;
use crate::set::{self, ProtectedSet};
use crate::{Pod, http, lock};
use anyhow::{Context, Result};
use pollux_api::{HostInfo, Role};
use pollux_kubernetes::pod::{DRAIN_TIMEOUT_S, HTTP_PORT, PodConfig};
use pollux_replica::error_line;
use pollux_store::kubernetes::{ApiError, Method};
use rustix::process::Signal;
use signal_hook::iterator::Signals;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

/// How often the set is read during a drain.
const SET_POLL_INTERVAL: Duration = Duration::from_millis(500);
const REPLICA_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long another pod may take to say that it stays.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a replica may take to exit once it is neither the primary nor a backup. It may wait for the store for ever.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a guest may take to write its volumes back, after its stop timeout.
const WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(10);

/// What the API server says about the set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SetState {
    Running,
    /// It has no replicas, or its data is elsewhere.
    Stopped,
    /// The set or its namespace is being deleted, or is gone.
    Deleted,
    /// The pod's token or its permission is gone, by accident or with the set.
    Denied {
        has_staying_peer: bool,
    },
    Unreachable,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Action {
    /// Moves the replica to another pod.
    Drain,
    /// Keeps the replica until the store works again.
    Wait,
    /// Stops the workload through the store.
    Stop,
    /// Stops the guest through the replica's socket, and exits.
    Abandon,
    /// Shuts the daemon and the gateway down, and exits.
    Leave,
}

fn choose_action(set: SetState, has_replica: bool) -> Action {
    match set {
        SetState::Denied { has_staying_peer: true } | SetState::Unreachable if has_replica => Action::Wait,
        SetState::Deleted | SetState::Denied { .. } => Action::Abandon,
        SetState::Running if has_replica => Action::Drain,
        SetState::Stopped if has_replica => Action::Stop,
        SetState::Running | SetState::Stopped | SetState::Unreachable => Action::Leave,
    }
}

fn classify(config: &PodConfig, set: &ProtectedSet) -> SetState {
    if !set.owns(config) || set.metadata.deletion_timestamp.is_some() {
        SetState::Deleted
    } else if set.spec.replicas == Some(0) || set.is_data_elsewhere() {
        SetState::Stopped
    } else {
        SetState::Running
    }
}

fn read_set_state(pod: &Pod) -> SetState {
    match set::read(pod) {
        Ok(None) => SetState::Deleted,
        Ok(Some(_)) if is_namespace_terminating(pod) => SetState::Deleted,
        Ok(Some(set)) => classify(&pod.config, &set),
        Err(ApiError::Refused { status: 401 | 403, .. }) => {
            SetState::Denied { has_staying_peer: has_staying_peer(pod) }
        }
        Err(_) => SetState::Unreachable,
    }
}

/// Kubernetes may delete the pods of a namespace before their set. A pod cannot read its namespace, but the admission
/// controller `NamespaceLifecycle` then refuses each new object with this message.
fn is_namespace_terminating(pod: &Pod) -> bool {
    let path = format!("/api/v1/namespaces/{}/events?dryRun=All", pod.store.namespace);
    let event = serde_json::json!({ "metadata": { "name": pod.name.0 } });
    let result = pod.api.request(Method::Post, &path, Some(&event)).and_then(|response| response.check());
    matches!(result, Err(ApiError::Refused { status: 403, message }) if message.contains("is being terminated"))
}

/// Whether another pod responds that it has not been told to terminate. All pods of a deleted set are told at once.
fn has_staying_peer(pod: &Pod) -> bool {
    let peers = lock(&pod.peers).clone();
    let is_staying =
        |address: SocketAddr| http::client(PEER_TIMEOUT).get(format!("http://{address}/staying")).call().is_ok();
    std::thread::scope(|scope| {
        let requests = Vec::from_iter(peers.iter().map(|ip| scope.spawn(move || is_staying((*ip, HTTP_PORT).into()))));
        requests.into_iter().any(|request| request.join().unwrap_or(true))
    })
}

/// Registers the signals that images name as their `STOPSIGNAL`, which the container runtime sends to this process.
pub(crate) fn stop_signals() -> Result<Signals> {
    let signals = [Signal::TERM, Signal::INT, Signal::QUIT, Signal::HUP, Signal::USR1, Signal::USR2, Signal::WINCH];
    Signals::new(signals.map(Signal::as_raw)).context("cannot install signal handlers")
}

/// Waits for a signal, moves or stops the workload, and ends the process.
pub(crate) fn terminate_on_signal(pod: &Arc<Pod>, mut signals: Signals) {
    signals.forever().next();
    pod.is_terminating.store(true, Ordering::Relaxed);
    let deadline = Instant::now() + Duration::from_secs(DRAIN_TIMEOUT_S);
    let mut drain: Option<JoinHandle<()>> = None;
    let mut has_waited = false;
    while Instant::now() < deadline {
        // The state that is read after the end of a drain shows whether the API server has made it fail.
        let has_drained = drain.take_if(|drain| drain.is_finished()).is_some();
        match choose_action(read_set_state(pod), pod.replica().status().is_ok()) {
            Action::Drain if drain.is_some() => {}
            Action::Drain if has_drained && !has_waited => break,
            Action::Drain => {
                has_waited = false;
                let pod = pod.clone();
                drain = Some(std::thread::spawn(move || warn_on_error(move_replica(&pod))));
            }
            Action::Wait => has_waited = true,
            Action::Stop if stop_workload(pod).is_ok() => break,
            Action::Stop | Action::Abandon => abandon(pod),
            Action::Leave if drain.is_some() => {}
            Action::Leave => break,
        }
        sleep(SET_POLL_INTERVAL);
    }
    pod.has_stopped_daemon.store(true, Ordering::Relaxed);
    // A primary that is still here hands over to its backup, or else shuts its guest down.
    if let Err(error) = pod.daemon.clone().with_timeout(None).shut_down(Duration::ZERO) {
        tracing::warn!("cannot stop the daemon: {}", error.to_line());
    }
    if let Err(error) = pollux_daemon::network::stop_gateway(&pod.dir) {
        tracing::warn!("{}", error.to_line());
    }
    std::process::exit(0);
}

fn warn_on_error(result: Result<()>) {
    if let Err(error) = result {
        tracing::warn!("{}", error_line(error.as_ref()));
    }
}

fn stop_workload(pod: &Pod) -> Result<(), pollux_api::Error> {
    tracing::info!("stopping {}", pod.workload_name());
    let result = pod.daemon.stop(pod.workload_name(), None).and_then(|job| pod.daemon.wait(job, |_| {}));
    result.map(drop).inspect_err(|error| tracing::warn!("{}", error.to_line()))
}

/// Moves this pod's replica to the spare pod, so that the workload stays protected.
fn move_replica(pod: &Pod) -> Result<()> {
    // A new template with less memory restarts the workload anyway, and its pods have no room for the running one.
    let memory_bytes = pod.config.spec.memory_bytes();
    let is_smaller = |host: &HostInfo| host.memory_bytes.is_some_and(|bytes| bytes < memory_bytes);
    if Observation::read(pod).is_some_and(|observation| observation.hosts_up().any(is_smaller)) {
        return Ok(());
    }
    tracing::info!("moving the replica of {} to another pod", pod.workload_name());
    pod.daemon.wait(pod.daemon.drain(&pod.name)?, |_| {})?;
    Ok(())
}

/// Stops the guest in order without the store, and exits. A backup stays until its primary has ended it: a primary that
/// loses its backup needs the store, and its guest could write no more.
fn abandon(pod: &Pod) -> ! {
    let deadline = Instant::now() + pod.config.spec.stop_timeout.0 + WRITE_BACK_TIMEOUT;
    let mut active_at = Instant::now();
    let mut has_requested_stop = false;
    while Instant::now() < deadline
        && active_at.elapsed() < EXIT_TIMEOUT
        && let Ok(replica) = pod.replica().status()
    {
        if replica.role.is_primary() && !has_requested_stop {
            tracing::info!("stopping {}, which no other pod can take over", pod.workload_name());
            has_requested_stop = pod.replica().stop(None).is_ok();
        }
        if replica.role.is_primary() || replica.role == Role::Backup {
            active_at = Instant::now();
        }
        sleep(REPLICA_POLL_INTERVAL);
    }
    std::process::exit(0);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{config, without_workload};
    use pollux_kubernetes::DataPhase;

    #[test]
    fn workload_is_abandoned_only_if_no_pod_can_keep_it() {
        for (set, with_replica, without_replica) in [
            (SetState::Running, Action::Drain, Action::Leave),
            (SetState::Stopped, Action::Stop, Action::Leave),
            (SetState::Deleted, Action::Abandon, Action::Abandon),
            (SetState::Denied { has_staying_peer: false }, Action::Abandon, Action::Abandon),
            (SetState::Denied { has_staying_peer: true }, Action::Wait, Action::Abandon),
            (SetState::Unreachable, Action::Wait, Action::Leave),
        ] {
            assert_eq!(choose_action(set, true), with_replica, "{set:?}");
            assert_eq!(choose_action(set, false), without_replica, "{set:?}");
        }
    }

    #[test]
    fn set_whose_data_is_elsewhere_counts_as_stopped() {
        let mut set = without_workload().set;
        assert_eq!(classify(&config(), &set), SetState::Running);
        for phase in [DataPhase::Importing, DataPhase::Exporting, DataPhase::Released] {
            set.status.data = Some(phase);
            assert_eq!(classify(&config(), &set), SetState::Stopped);
        }
        set.metadata.deletion_timestamp = Some("now".into());
        assert_eq!(classify(&config(), &set), SetState::Deleted);
    }
}
