//! The per-host daemon. It starts replicas as separate processes, reports their state to the cluster's shared store,
//! carries out the steps of the reconciler, and serves the API for the whole cluster.
//!
//! ```text
//!  pollux … ── daemon.sock ──► Handler ── records ──► store ◄── records, heartbeats ── reconcile loop of every host
//!                                 │                                                        │
//!                                 └── forwards, also through other daemons ──► replica ◄───┘ starts, instructs
//! ```
//!
//! Invariant: a running workload survives the exit of its daemon. A new daemon finds the replicas again by their locks
//! and sockets.
//!
//! `pollux-cluster` decides what to do next, `pollux-vmm` runs a replica, and `pollux-store` keeps the records.
#![forbid(unsafe_code)]

mod config;
mod findings;
mod forward;
#[doc(hidden)]
pub mod fuzz;
mod handler;
mod info;
mod members;
pub mod network;
mod peers;
mod process;
mod reconcile;
mod records;
mod remote;
mod replica_id;
mod state;

pub use config::{Config, HostDir};
pub use members::{fetch_membership, trust_members};
pub use records::Store;
pub use replica_id::{HostNameError, check_host_name};

use handler::Handler;
use pollux_api::{Error, paths, server};
use pollux_cluster::Host;
use reconcile::Daemon;
use state::ClusterStateCache;
use std::io;
use std::net::TcpListener;

/// Adds this host to the cluster's records. `key` is its public key.
pub fn register_host(config: &Config, key: &str, mut store: impl Store) -> Result<(), Error> {
    let Config { name, address, rack, .. } = config.clone();
    records::register_host(&mut store, &Host { name, address, rack, key: key.into(), ..Host::default() })
}

/// Runs this host's daemon until the process exits. Other hosts connect to `peers`. Returns only if it cannot start.
pub fn run(config: Config, dir: HostDir, store: impl Store + Sync, peers: TcpListener) -> io::Result<()> {
    // A host that was removed while this daemon was down must lose its access before any connection is accepted.
    if let Err(error) = trust_members(&dir.trust(), &mut store.clone()) {
        tracing::warn!(%error, "cannot read the list of members");
    }
    if !pollux_api::Endpoint::new(&paths::daemon_socket(dir.path())).is_listening() {
        let _ = std::fs::remove_dir_all(dir.path().join("staging"));
    }
    let state_cache = ClusterStateCache::default();
    let handler =
        Handler { config: config.clone(), dir: dir.clone(), store: store.clone(), state_cache: state_cache.clone() };
    let local_handler = handler.clone();
    let _server = server::serve(&paths::daemon_socket(dir.path()), move |request, connection| {
        local_handler.clone().handle(request, connection.get_ref())
    })?;
    peers::serve(peers, handler)?;
    let network = network::Network::start(config.clone(), dir.clone())?;
    Daemon::new(config, dir, store, state_cache, network).run()
}
