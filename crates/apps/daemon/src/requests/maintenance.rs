//! What a host does before it goes down, and the connections that would end with it.

use crate::host::process::ReplicaProcess;
use crate::host::remote;
use crate::network::gateway_connections;
use crate::requests::handler::{Handler, require_known_host};
use crate::store::records::Store;
use pollux_api::{Error, ErrorCode, HostConnections, Request, Response};
use pollux_cluster::HostName;
use pollux_vmm::error_line;
use std::io::BufReader;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a shutdown waits for a store that fails. Without it no replica can move, but it may be electing a leader.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);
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
        let response = remote::send(&self.dir, &view.hosts[host].address, &Request::GatewayConnections)
            .and_then(|stream| remote::receive(&mut BufReader::new(stream)));
        match response.map_err(|error| unreachable(error_line(&error)))? {
            Response::Connections(connections) => Ok(connections),
            other => Err(other.into_unexpected_error()),
        }
    }

    /// Drains this host until it returns, for at most `drain_timeout`. Then hands its remaining primaries over or stops
    /// them, and waits until all replicas have exited.
    pub(crate) fn shut_down_host(&self, drain_timeout: Duration) {
        let started = Instant::now();
        self.shared.update(|state| state.is_leaving = true);
        self.wait_for_moves(started, drain_timeout);
        while started.elapsed() < CLIENT_GRACE_PERIOD.min(drain_timeout)
            && gateway_connections(&self.dir).is_ok_and(|connections| connections.inbound > 0)
        {
            std::thread::sleep(POLL_INTERVAL);
        }
        self.stop_replicas();
    }

    fn wait_for_moves(&self, started: Instant, timeout: Duration) {
        let mut read_at = started;
        let mut awaited = None;
        while started.elapsed() < timeout {
            let snapshot = self.shared.wait_fresh_or_stale();
            let Some(name) = snapshot.view.delays_shutdown(&self.config.name, started.elapsed()) else { return };
            if awaited.as_ref() != Some(name) {
                tracing::info!(workload = %name, "the shutdown waits until the replica has moved to another host");
                awaited = Some(name.clone());
            }
            match snapshot.error {
                None => read_at = Instant::now(),
                Some(_) if read_at.elapsed() < STORE_TIMEOUT => {}
                Some(error) => return tracing::warn!("the shutdown continues: {}", error.to_line()),
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        if let Some(name) = awaited {
            tracing::warn!(workload = %name, "the shutdown continues: the replica has not moved within {timeout:?}");
        }
    }

    fn stop_replicas(&self) {
        self.shared.update(|state| state.is_shutting_down = true);
        // The loop starts no replica after it has seen the flag, and the other hosts learn of it.
        self.shared.wait_fresh_or_stale();
        let replicas: Vec<_> =
            self.dir.list_workloads().unwrap_or_default().iter().map(|name| self.dir.replica(name)).collect();
        for replica in &replicas {
            replica.signal(None, rustix::process::Signal::TERM);
        }
        // Each replica exits after its stop timeout at the latest.
        while !replicas.iter().all(ReplicaProcess::is_dead) {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
