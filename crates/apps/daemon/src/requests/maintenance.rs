//! What a host does before it goes down, and the connections that would end with it.

use crate::host::process::ReplicaProcess;
use crate::host::remote;
use crate::network::gateway_connections;
use crate::requests::handler::{Handler, require_known_host};
use crate::store::records::Store;
use pollux_api::{Error, ErrorCode, HostConnections, Request};
use pollux_cluster::{ClusterView, Departure, HostName};
use pollux_replica::error_line;
use rustix::process::Signal;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a shutdown waits for a store that fails. Without it no replica can move, but it may be electing a leader.
const STORE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a move that was in progress must stay blocked before it is given up. A busy host may miss a few heartbeats.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(4);
/// How often the state of a move that is in progress is shown.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How long a replica may take to exit, in addition to its workload's stop timeout.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long it may take in all if the disk hangs. No guest can write its data back then.
const HUNG_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long after the start of a shutdown the clients of published ports may finish their requests.
const CLIENT_GRACE_PERIOD: Duration = Duration::from_secs(5);

impl<S: Store> Handler<S> {
    /// Requests the connections of the gateway on `host`.
    pub(crate) fn connections(&self, host: &HostName) -> Result<HostConnections, Error> {
        if *host == self.config.name {
            return gateway_connections(&self.dir);
        }
        let view = self.shared.wait_fresh_or_stale().view;
        require_known_host(&view, host)?;
        let unreachable = |cause: String| {
            Error::new(ErrorCode::Unreachable, format!("cannot list the connections of {host}: {cause}"))
        };
        if !view.is_alive(host) {
            return Err(unreachable("it is down".into()));
        }
        let response = remote::query(&self.dir, &view.hosts[host].address, Request::GatewayConnections);
        Ok(response.map_err(|error| unreachable(error_line(&error)))?.0)
    }

    /// Drains this host until it returns, for at most `drain_timeout`. Then hands its remaining primaries over or stops
    /// them, and waits until all replicas have exited or are overdue.
    pub(crate) fn shut_down_host(&self, drain_timeout: Duration) {
        let started = Instant::now();
        self.shared.update(|state| {
            state.is_leaving = true;
            state.failed_store_move = None;
        });
        self.wait_for_store_move(started, drain_timeout);
        self.wait_for_moves(started, drain_timeout);
        self.wait_for_accepted_store(started, drain_timeout);
        // The store may have arrived meanwhile, or a host may have returned.
        self.wait_for_store_move(started, drain_timeout);
        self.show_store_loss();
        while started.elapsed() < CLIENT_GRACE_PERIOD.min(drain_timeout)
            && gateway_connections(&self.dir).is_ok_and(|connections| connections.inbound > 0)
        {
            std::thread::sleep(POLL_INTERVAL);
        }
        self.stop_replicas();
    }

    fn show_progress(&self, line: String) {
        tracing::info!("shutdown: {line}");
        self.shared.lock().shutdown_progress.push(line);
    }

    /// Refuses further moves of the built-in store to this host, and waits for the one that it has accepted. The store's
    /// host may have chosen this one before it could read of the shutdown.
    fn wait_for_accepted_store(&self, started: Instant, timeout: Duration) {
        self.shared.lock().refuses_store = true;
        while started.elapsed() < timeout {
            let accepted_at = self.shared.lock().store_accepted_at;
            if accepted_at.is_none_or(|at| at.elapsed() > STORE_TIMEOUT) {
                return;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits while the reconcile loop can move the built-in store off this host.
    fn wait_for_store_move(&self, started: Instant, timeout: Duration) {
        if self.store_mover.store_host().as_ref() != Some(&self.config.name) {
            return;
        }
        while let Some(host) = self.store_mover.store_host() {
            if host != self.config.name {
                return self.show_progress(format!("the store has moved to {host}"));
            }
            // A host that has refused the store is no longer the successor in a view that is read afterwards.
            let failed_host = self.shared.lock().failed_store_move.clone().map(|failure| failure.to);
            let snapshot = self.shared.wait_fresh_or_stale();
            let successor = snapshot.view.store_successor();
            let has_failed = snapshot.error.is_some() || successor == failed_host.as_ref();
            let is_blocked = successor.is_none() || has_failed || started.elapsed() >= timeout;
            if is_blocked && self.store_mover.store_host() == Some(host) {
                return;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn show_store_loss(&self) {
        let state = self.shared.lock();
        let has_peers = state.snapshot.view.hosts.len() > 1;
        let failure = state.failed_store_move.as_ref();
        let cause = failure.map_or("no other host can take it".into(), |failure| failure.error.to_line());
        drop(state);
        if has_peers && self.store_mover.store_host().as_ref() == Some(&self.config.name) {
            self.show_progress(format!("the cluster has no store until this host returns: {cause}"));
        }
    }

    fn wait_for_moves(&self, started: Instant, timeout: Duration) {
        let mut read_at = started;
        let mut shown = String::new();
        let mut shown_at = None::<Instant>;
        let mut moving_at = None::<Instant>;
        while started.elapsed() < timeout {
            let snapshot = self.shared.wait_fresh_or_stale();
            let view = &snapshot.view;
            let Some(name) = view.delays_shutdown(&self.config.name, started.elapsed()) else {
                let is_done = |workload| view.departure(workload, &self.config.name, timeout) == Departure::Done;
                let may_resume = moving_at.is_some_and(|at| at.elapsed() < BLOCKED_TIMEOUT);
                if view.workloads.values().all(is_done) || !may_resume {
                    return self.show_losses(view, started, "");
                }
                std::thread::sleep(POLL_INTERVAL);
                continue;
            };
            moving_at = Some(Instant::now());
            match &snapshot.error {
                None => read_at = Instant::now(),
                Some(_) if self.shared.lock().is_disk_hung() => {
                    // The view is as old as the fault, and the replicas may have been replaced since.
                    return self.show_progress("no move is awaited, because this host's disk does not respond".into());
                }
                Some(_) if read_at.elapsed() < STORE_TIMEOUT => {}
                Some(error) => return self.show_losses(view, started, &error.to_line()),
            }
            let line = format!("waiting for {name} to move: {}", view.diagnose(&view.workloads[name]).cause);
            if line != shown && shown_at.is_none_or(|at| at.elapsed() > PROGRESS_INTERVAL) {
                self.show_progress(line.clone());
                shown = line;
                shown_at = Some(Instant::now());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let view = self.shared.lock().snapshot.view.clone();
        self.show_losses(&view, started, &format!("its replica has not moved within {timeout:?}"));
    }

    /// Shows what each workload loses whose replica is still needed here. `interruption` is why the moves are not awaited.
    fn show_losses(&self, view: &ClusterView, started: Instant, interruption: &str) {
        let host = &self.config.name;
        for workload in view.workloads.values() {
            let cause = match view.departure(workload, host, started.elapsed()) {
                Departure::Done => continue,
                Departure::Moving => interruption.into(),
                Departure::Blocked(cause) => cause,
            };
            self.show_progress(format!("{}: {cause}", view.shutdown_loss(workload, host)));
        }
    }

    fn stop_replicas(&self) {
        self.shared.update(|state| state.is_shutting_down = true);
        // The loop starts no replica after it has seen the flag, and the other hosts learn of it.
        self.shared.wait_fresh_or_stale();
        let replicas: Vec<_> =
            self.dir.list_workloads().unwrap_or_default().iter().map(|name| self.dir.replica(name)).collect();
        for replica in &replicas {
            replica.signal(None, Signal::TERM);
        }
        let stop_timeouts = replicas.iter().filter_map(|replica| Some(replica.saved_record()?.spec.stop_timeout.0));
        let exit_timeout = stop_timeouts.max().unwrap_or_default().saturating_add(EXIT_TIMEOUT);
        let timeout = || if self.shared.lock().is_disk_hung() { HUNG_EXIT_TIMEOUT } else { exit_timeout };
        let signalled_at = Instant::now();
        while signalled_at.elapsed() < timeout() && !replicas.iter().all(ReplicaProcess::is_dead) {
            std::thread::sleep(POLL_INTERVAL);
        }
        for replica in replicas.iter().filter(|replica| !replica.is_dead()) {
            self.show_progress(format!("the replica of {} has not exited in time, and is killed", replica.name()));
            replica.signal(None, Signal::KILL);
        }
    }
}
