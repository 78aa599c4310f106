//! The per-host daemon. It starts replicas as separate processes, reports their state to the cluster's shared store,
//! carries out the steps of the reconciler, and serves the HTTP API for the whole cluster.
//!
//! ```text
//!  pollux … ───── HTTP ──────► Handler ── records ──► store ◄── records, reports ─── ── reconcile loop of every host
//!                                 │                                                        │
//!                                 └── forwards, also through other daemons ──► replica ◄───┘ starts, instructs
//! ```
//!
//! Invariant: a running workload survives the exit of its daemon. A new daemon finds the replicas again by their locks
//! and sockets.
//!
//! `pollux-cluster` decides what to do next, `pollux-replica` runs a replica, and `pollux-store` keeps the records.
//!
//! Each module imports only modules that follow it in this list:
//!
//! | Module | Job |
//! |---|---|
//! | `http` | the routes of the HTTP API, and the dashboard |
//! | `requests` | what the requests of clients and of other daemons do |
//! | `reconcile` | the loop that brings this host to the desired state |
//! | `observer` | the observer of a workload's `[watch]` |
//! | `webhook` | the delivery of events to a webhook |
//! | `store_mover` | the built-in store, and the moves of the store |
//! | [`network`] | the gateway and the floating addresses |
//! | `state` | what the loop shares with the other threads |
//! | `host` | this host's configuration, files and processes |
//! | `store` | the cluster's records in its shared store |
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod fuzz;
mod host;
mod http;
pub mod network;
mod observer;
mod reconcile;
mod requests;
mod state;
mod store;
mod store_mover;
mod webhook;

pub use host::config::{Config, HostDir, HostMount, NetworkConfig};
pub use host::members::{fetch_membership, trust_members};
pub use http::openapi_document;
pub use reconcile::health::check_health;
pub use requests::doctor;
pub use requests::metrics::describe_metrics;
pub use store::authenticated::Authenticated;
pub use store::record_key::RecordKey;
pub use store::records::Store;
pub use store::replica_id::{HostNameError, check_host_name};

use host::{cleanup, images, members};
use pollux_api::{Error, ErrorCode};
use pollux_arbiter::Arbiter;
use pollux_cluster::{Host, HostName};
use pollux_replica::ErrorExt;
use pollux_store::ClusterStore;
use reconcile::heartbeats::Heartbeats;
use reconcile::report::Written;
use reconcile::watch;
use reconcile::{Daemon, Services};
use requests::handler::Handler;
use requests::{jobs, peers};
use state::SharedState;
use std::io;
use std::net::TcpListener;
use store::records;
use store_mover::StoreMover;

/// Creates the key of a new cluster. Fails if `store` already has other members, because they have another key.
pub fn create_record_key(dir: &HostDir, local_host: &HostName, mut store: impl Store) -> Result<(), Error> {
    if let Some(other) =
        records::unverified_hosts(&mut store)?.iter().find(|host| !host.is_removed && host.name != *local_host)
    {
        let message = format!("cannot create a cluster in this store: it belongs to the cluster of {}", other.name);
        let hint = "use another store, or run `pollux cluster token` on that host and `pollux cluster join` here";
        return Err(Error::new(ErrorCode::AlreadyExists, message).hint(hint));
    }
    // A host that has left its cluster keeps the key, and so can still read the records.
    let key = dir.record_key().or_else(|_| RecordKey::generate());
    key.and_then(|key| dir.set_record_key(key)).map_err(|error| Error::from_chain(&error))
}

/// Adds this host to the cluster's records. `key` is its public key.
///
/// Fails with `AlreadyExists` if a host with another key has the name, with `StoreUnavailable` if the store fails, and
/// with `Failed` if the existing record is invalid or keeps changing.
pub fn register_host(config: &Config, key: &str, mut store: impl Store) -> Result<(), Error> {
    let Config { name, address, rack, .. } = config.clone();
    records::register_host(&mut store, &Host { name, address, rack, key: key.into(), ..Host::default() })
}

/// Like [`register_host`], for a host whose name an orchestrator has assigned. Its record replaces that of an earlier
/// host with this name, which may have had another key, and ends a drain.
///
/// Fails as [`register_host`] does, but never with `AlreadyExists`.
pub fn replace_host(config: &Config, key: &str, mut store: impl Store) -> Result<(), Error> {
    let Config { name, address, rack, .. } = config.clone();
    let host = Host { name, address, rack, key: key.into(), ..Host::default() };
    match records::register_host(&mut store, &host) {
        Err(error) if error.code == ErrorCode::AlreadyExists => {
            records::modify_host(&mut store, &host.name, |old| old.replace(host.clone(), records::now_ms()))
        }
        result => result,
    }
}

/// Runs this host's daemon until the process exits. Other hosts connect to `peers`. Returns only if it cannot start.
/// It also runs while the store fails, because only a daemon can learn of a forced move, or make one.
///
/// Fails if the record key or the store's location cannot be read, or if a socket, a thread or the network cannot be set up.
pub fn run(config: Config, dir: HostDir, cluster_store: ClusterStore, peers: TcpListener) -> io::Result<()> {
    let key = dir.record_key()?;
    let store = Authenticated::new(cluster_store.clone(), key);
    // A host that was removed while this daemon was down must lose its access before any connection is accepted.
    let written = Written::load(&dir, store.id().to_string());
    let stored = records::hosts(&mut store.clone());
    let known_hosts = written.correct_hosts(stored.as_deref().unwrap_or_default());
    let trust = |_| members::trust_hosts(&dir.trust(), &known_hosts).map_err(|error| Error::from_chain(&error));
    if let Err(error) = stored.clone().and_then(trust) {
        tracing::warn!(error = %error.to_line(), "cannot read the list of members");
    }
    let has_replica = |name| !dir.replica(&name).is_dead();
    let has_stayed_on = network::is_gateway_running(&dir) || dir.list_workloads()?.into_iter().any(has_replica);
    if !pollux_api::DaemonClient::local(dir.path()).is_listening() {
        let staging = dir.path().join("staging");
        cleanup::warn_unless_missing("remove", &staging, std::fs::remove_dir_all(&staging));
    }
    images::store_runner();
    let shared = SharedState::new(&dir, &config.name);
    let store_mover = StoreMover::new(&config, dir.clone(), cluster_store.clone(), key, shared.clone(), &known_hosts)?;
    reconcile::fitness::start(&config, &dir, &shared)?;
    let store_status = Default::default();
    let (jobs, submitted) = jobs::Jobs::new();
    let handler = Handler {
        config: config.clone(),
        dir: dir.clone(),
        store: store.clone(),
        key,
        shared: shared.clone(),
        store_status,
        store_mover: store_mover.clone(),
        jobs,
    };
    http::serve(handler.clone())?;
    let tracker = handler.clone();
    std::thread::Builder::new().name("jobs".into()).spawn(move || tracker.track_jobs(&submitted))?;
    store_mover.spawn(has_stayed_on)?;
    peers::serve(peers, handler)?;
    host::histories::spawn(dir.clone(), shared.space.clone())?;
    watch::watch_store(store.clone(), config.name.clone(), shared.clone())?;
    webhook::spawn(config.name.clone(), store.clone(), key, shared.clone())?;
    let mut heartbeats = Heartbeats::start(config.name.clone(), dir.clone(), shared.clone())?;
    if stored.is_err() || store_mover.is_suspended() {
        heartbeats.set_members(&known_hosts);
    }
    let network = network::Network::start(config.clone(), dir.clone(), cluster_store)?;
    Daemon::new(config, dir, store, key, shared, Services { network, heartbeats, store_mover }).run()
}
