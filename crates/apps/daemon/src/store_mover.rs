//! Moves the cluster's store, follows the moves of other hosts, and serves the built-in store.
//!
//! [`pollux_arbiter::relocation`] has the steps of a move, and [`pollux_cluster::StoreResumption`] the rule for a host that
//! returns. Each heartbeat names the epoch of its sender's store. A host with an earlier one asks the sender for the
//! location, so it needs no store to learn of a move.
//!
//! Invariant: a host that uses another store serves its own only after it has marked that as replaced.

use crate::host::config::{Config, HostDir};
use crate::host::{remote, store_access};
use crate::state::SharedState;
use crate::store::authenticated::Authenticated;
use crate::store::events;
use crate::store::record_key::RecordKey;
use crate::store::records::{self, store_unavailable};
use crate::store::webhook::{self, WebhookRecord};
use pollux_api::shared_port::{self, SharedListener};
use pollux_api::{Error, ErrorCode, Request, Returns, StoreAccess, StoreInfo, wire};
use pollux_arbiter::kv::{ABSENT_KEY, KvStore};
use pollux_arbiter::relocation::{self, Item, Movable, Move, MoveError};
use pollux_arbiter::{Arbiter, Epoch, Location, Marker, MarkerState};
use pollux_cluster::{Event, EventKind, Host, HostName, HostReport, StoreResumption};
use pollux_replica::{ErrorExt, error_line};
use pollux_store::random::random_bytes;
use pollux_store::{BUILT_IN_NAME, ClusterStore, DirectoryStore, StoreError, StoreUrl, witness};
use pollux_trust::ConnectError;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::Builder;
use std::time::{Duration, Instant};

/// How often the thread looks for work while the store works, and while it does not.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
const BUSY_INTERVAL: Duration = Duration::from_millis(20);
/// How often it looks for an interrupted move while the store fails, and repeats a change of the address.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A copy that has made no progress for this long was interrupted.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A host that does not respond in this time is silent.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a host tries to connect to the target of a move. The host that has asked must still be waiting afterwards.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle for the daemon's threads. All clones refer to the same state.
#[derive(Clone, Debug)]
pub(crate) struct StoreMover {
    host: HostName,
    /// The URL of this host's built-in store.
    own_url: StoreUrl,
    dir: HostDir,
    store: ClusterStore,
    key: RecordKey,
    shared: SharedState,
    /// The members when the daemon started.
    first_members: Arc<[Host]>,
    /// Whether other hosts may connect to the built-in store.
    is_serving: Arc<AtomicBool>,
    /// Whether the built-in store waits for the other hosts.
    is_suspended: Arc<AtomicBool>,
    /// Held during a move.
    moving: Arc<Mutex<()>>,
}

/// The target of a move that has not ended, and since when it has had this marker.
struct UnfinishedMove {
    marker: Option<Marker>,
    since: Instant,
}

fn move_error(code: ErrorCode, cause: impl std::fmt::Display) -> Error {
    Error::new(code, format!("cannot move the store: {cause}"))
}

fn source_error(error: StoreError) -> Error {
    move_error(ErrorCode::StoreUnavailable, &error).with_hint_of(&error)
}

fn target_error(error: StoreError) -> Error {
    move_error(ErrorCode::Unreachable, error).hint("repair the target, and run the command again")
}

fn step_error(error: MoveError<StoreError>) -> Error {
    match error {
        MoveError::Source(error) => source_error(error),
        MoveError::Target(error) => target_error(error),
        MoveError::TargetInUse => move_error(ErrorCode::AlreadyExists, error)
            .hint("use an empty directory, a new witness, or another prefix in etcd"),
        MoveError::Conflict => move_error(ErrorCode::WrongState, error).hint("run the command again"),
    }
}

fn random_number() -> Result<u64, Error> {
    random_bytes().map(u64::from_le_bytes).map_err(|error| move_error(ErrorCode::Failed, error))
}

fn join<'a>(hosts: impl IntoIterator<Item = &'a HostName>) -> String {
    Vec::from_iter(hosts.into_iter().map(|host| &*host.0)).join(" and ")
}

/// Returns the URL of the built-in store of `host`.
pub(crate) fn built_in_url(host: &HostName, address: &str) -> Result<StoreUrl, Error> {
    let invalid = |error| Error::new(ErrorCode::Failed, format!("{host} has the invalid address {address:?}: {error}"));
    Ok(StoreUrl::Host { name: host.0.clone(), address: address.parse().map_err(invalid)? })
}

impl StoreMover {
    /// Suspends the built-in store if it may have been replaced. Nothing may write to `store` before this call.
    pub(crate) fn new(
        config: &Config,
        dir: HostDir,
        store: ClusterStore,
        key: RecordKey,
        shared: SharedState,
        members: &[Host],
    ) -> io::Result<Self> {
        store.check_location_file().map_err(io::Error::other)?;
        let mover = Self {
            host: config.name.clone(),
            own_url: built_in_url(&config.name, &config.address).map_err(io::Error::other)?,
            dir,
            store,
            key,
            shared,
            first_members: members.into(),
            is_serving: Arc::default(),
            is_suspended: Arc::default(),
            moving: Arc::default(),
        };
        mover.shared.lock().store_epoch = mover.store.location().epoch;
        mover.abandon_own_store();
        let marker = mover.store.open_for_move(&mover.own_url).and_then(|mut store| store.marker());
        let is_active = marker.is_ok_and(|marker| marker.is_some_and(|marker| marker.state == MarkerState::Active));
        if is_active || mover.is_built_in_here() {
            mover.is_suspended.store(true, Ordering::SeqCst);
            mover.check_resumption(Duration::ZERO, false);
        } else {
            mover.resume();
        }
        Ok(mover)
    }

    /// Starts the threads. `has_stayed_on` is [`StoreResumption::has_stayed_on`].
    pub(crate) fn spawn(&self, has_stayed_on: bool) -> io::Result<()> {
        if matches!(self.store.url(), StoreUrl::Kubernetes(_)) {
            return Ok(());
        }
        // A host with a broken disk must still report that.
        if let Err(error) = self.spawn_server() {
            tracing::warn!(error = %error_line(&error), "this host cannot serve the store");
        }
        let mover = self.clone();
        Builder::new().name("store-mover".into()).spawn(move || mover.run(has_stayed_on)).map(drop)
    }

    fn create_own_directory(&self) -> Result<DirectoryStore, StoreError> {
        Ok(DirectoryStore::create(&self.dir.path().join(BUILT_IN_NAME), self.store.id())?)
    }

    fn spawn_server(&self) -> io::Result<()> {
        let directory = self.create_own_directory().map_err(io::Error::other)?;
        let listener = SharedListener::bind(self.dir.path(), BUILT_IN_NAME)?;
        let is_serving = self.is_serving.clone();
        let accept = move || {
            let accepted = listener.accept()?;
            if is_serving.load(Ordering::SeqCst) { Ok(accepted) } else { Err(io::ErrorKind::ConnectionAborted.into()) }
        };
        let policy = Arc::new(self.dir.auth_policy());
        let serve = move || {
            if let Err(error) = witness::serve(accept, &directory, policy) {
                tracing::error!(%error, "cannot serve the store");
            }
        };
        Builder::new().name("store".into()).spawn(serve).map(drop)
    }

    fn run(&self, has_stayed_on: bool) {
        let started = Instant::now();
        let mut retried_at = None::<Instant>;
        let mut unfinished = None;
        loop {
            if let Err(error) = self.follow_peers() {
                tracing::warn!(error = %error_line(&error), "cannot learn where the store is");
                std::thread::sleep(RETRY_INTERVAL);
            }
            if self.is_suspended() {
                self.check_resumption(started.elapsed(), has_stayed_on);
                std::thread::sleep(BUSY_INTERVAL);
                continue;
            }
            if retried_at.is_none_or(|at| at.elapsed() > RETRY_INTERVAL) {
                retried_at = Some(Instant::now());
                let has_failed = self.shared.lock().snapshot.error.is_some();
                if has_failed && let Err(error) = self.finish_interrupted_move(&mut unfinished) {
                    tracing::debug!("{}", error.to_line());
                }
                let has_new_address = self.is_built_in_here() && self.store.url() != self.own_url;
                if has_new_address && let Err(error) = self.move_to(&self.own_url) {
                    tracing::warn!("{}", error.to_line());
                }
            }
            std::thread::sleep(IDLE_INTERVAL);
        }
    }

    pub(crate) fn location(&self) -> Location {
        self.store.location()
    }

    /// The host whose built-in store the cluster uses.
    pub(crate) fn store_host(&self) -> Option<HostName> {
        self.store.url().host().map(|name| HostName(name.into()))
    }

    /// Says what an operator can do if the store fails.
    pub(crate) fn hint(&self) -> String {
        pollux_cluster::store_hint(self.store.url().host())
    }

    fn is_built_in_here(&self) -> bool {
        self.store_host().as_ref() == Some(&self.host)
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.is_suspended.load(Ordering::SeqCst)
    }

    fn lock_moves(&self) -> MutexGuard<'_, ()> {
        self.moving.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the other members, as far as this host knows them.
    fn peers(&self) -> Vec<Host> {
        let records = self.shared.lock().snapshot.records.clone();
        let members = if records.hosts.is_empty() { &self.first_members[..] } else { &records.hosts };
        members.iter().filter(|member| !member.is_removed && member.name != self.host).cloned().collect()
    }

    fn resume(&self) {
        self.store.suspend(None);
        self.is_suspended.store(false, Ordering::SeqCst);
        self.is_serving.store(true, Ordering::SeqCst);
        self.shared.notify_store_changed();
    }

    fn check_resumption(&self, waited: Duration, has_stayed_on: bool) {
        let own_epoch = self.store.location().epoch;
        let epochs = self.shared.lock().liveness.store_epochs();
        let heard = epochs.iter().filter(|(_, epoch)| **epoch <= own_epoch).map(|(host, _)| host.clone());
        let peers = self.peers().into_iter().map(|peer| peer.name).collect();
        let resumption = StoreResumption { peers, heard: heard.collect(), has_stayed_on, waited };
        let mut awaited = resumption.awaited_hosts();
        awaited.extend(epochs.iter().filter(|(_, epoch)| **epoch > own_epoch).map(|(host, _)| host));
        awaited.sort();
        awaited.dedup();
        if awaited.is_empty() {
            self.resume();
        } else {
            self.store.suspend(Some(join(awaited)));
        }
    }

    /// Marks the built-in store as replaced, if the cluster uses a later one. Returns whether that is done.
    fn abandon_own_store(&self) -> bool {
        if self.is_built_in_here() {
            return false;
        }
        let Ok(mut own) = self.store.open_for_move(&self.own_url) else { return true };
        let result = relocation::abandon(&mut own, self.store.id(), &self.store.location());
        if let Err(error) = &result {
            tracing::warn!(error = %error_line(error), "cannot mark this host's earlier store as replaced");
            self.is_serving.store(false, Ordering::SeqCst);
        }
        result.is_ok()
    }

    /// Makes this host use `location`, unless it knows a later one. A broken disk does not keep the daemon from that.
    fn adopt(&self, location: &Location) {
        if let Err(error) = self.store.set_location(location) {
            tracing::warn!(error = %error_line(&error), "cannot record where the store is");
        }
        self.shared.lock().store_epoch = self.store.location().epoch;
        self.shared.lock().store_accepted_at = None;
        if self.abandon_own_store() {
            self.resume();
        }
        self.shared.notify_store_changed();
    }

    /// Serves [`Request::Store`].
    pub(crate) fn exchange_access(&self, offered: Option<&StoreAccess>) -> io::Result<StoreAccess> {
        let saved_epoch = self.shared.lock().store_epoch;
        if let Some(offered) = offered.filter(|offered| Epoch(offered.epoch) > saved_epoch) {
            self.adopt(&store_access::install(&self.dir, offered)?);
        }
        store_access::describe(&self.dir, &self.store.location())
    }

    /// Serves [`Request::ProbeStore`]. A witness and etcd may not accept this host before the move, so a connection must do.
    pub(crate) fn probe_target(&self, url: &str) -> Result<(), Error> {
        let unreachable = |cause: String| Error::new(ErrorCode::Unreachable, cause);
        let url: StoreUrl = url.parse().map_err(|error| unreachable(error_line(&error)))?;
        if url == self.own_url {
            self.accept_store()?;
        }
        let addresses = match &url {
            StoreUrl::Host { address, .. } => vec![address.to_string()],
            StoreUrl::Witness(address) => vec![address.clone()],
            StoreUrl::Etcd(etcd) => etcd.endpoints.clone(),
            StoreUrl::Directory(_) | StoreUrl::Kubernetes(_) => {
                let marker = self.store.open_for_move(&url).and_then(|mut target| target.marker());
                let is_shared = marker.is_ok_and(|marker| marker.is_some_and(|marker| marker.id == self.store.id()));
                return if is_shared { Ok(()) } else { Err(unreachable("it does not see the same directory".into())) };
            }
        };
        let mut failures = Vec::new();
        for address in addresses {
            match shared_port::connect(&address, PROBE_TIMEOUT) {
                Ok(_) => return Ok(()),
                Err(error) => failures.push(format!("{address}: {error}")),
            }
        }
        Err(unreachable(failures.join("; ")))
    }

    /// Agrees to take the built-in store. A shutdown then waits for it, and passes it on.
    fn accept_store(&self) -> Result<(), Error> {
        let mut state = self.shared.lock();
        if state.refuses_store {
            return Err(Error::new(ErrorCode::WrongState, "it is shutting down"));
        }
        state.store_accepted_at = Some(Instant::now());
        Ok(())
    }

    /// The inner error is the peer's.
    fn send<T: DeserializeOwned>(
        &self,
        peer: &Host,
        request: &impl Fn(Returns<T>) -> Request,
    ) -> io::Result<Result<T, Error>> {
        let stream = remote::connect(&self.dir, &peer.address, PEER_TIMEOUT)?;
        wire::send(&stream, &request(Returns::default()), &[])?;
        Ok(wire::receive_response(&mut BufReader::new(stream))?.map(|(response, _)| response))
    }

    /// Sends `request` to all `peers` at once. Returns the response of each one that is not silent.
    fn broadcast<T: DeserializeOwned + Send>(
        &self,
        peers: &[Host],
        request: &(impl Fn(Returns<T>) -> Request + Sync),
    ) -> BTreeMap<HostName, Result<T, Error>> {
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for peer in peers {
                let send = move || Some((peer.name.clone(), self.send(peer, request).map_or_else(rejection, Some)?));
                threads.extend(Builder::new().name("store-peer".into()).spawn_scoped(scope, send));
            }
            threads.into_iter().filter_map(|thread| thread.join().ok()?).collect()
        })
    }

    /// Records a move that a request has followed, and asks a host whose heartbeat names a later epoch.
    fn follow_peers(&self) -> io::Result<()> {
        let location = self.store.location();
        let state = self.shared.lock();
        let saved_epoch = state.store_epoch;
        let newest = state.liveness.store_epochs().into_iter().max_by_key(|(_, epoch)| *epoch);
        drop(state);
        if location.epoch > saved_epoch {
            self.adopt(&location);
        }
        let Some((name, _)) = newest.filter(|(_, epoch)| *epoch > location.epoch) else { return Ok(()) };
        let Some(peer) = self.peers().into_iter().find(|peer| peer.name == name) else { return Ok(()) };
        let access = self.send(&peer, &|returns| Request::Store(None, returns))?.map_err(io::Error::other)?;
        self.exchange_access(Some(&access)).map(drop)
    }

    /// Completes a move whose host has failed. `watched` is what the last call has seen.
    fn finish_interrupted_move(&self, watched: &mut Option<UnfinishedMove>) -> Result<(), Error> {
        let mut source = self.store.open_for_move(&self.store.url()).map_err(source_error)?;
        let Some(to) = source.marker().map_err(source_error)?.as_ref().and_then(Marker::successor) else {
            return Ok(());
        };
        let url = to.url.parse().map_err(StoreError::from).map_err(target_error)?;
        let marker = self.store.open_for_move(&url).and_then(|mut target| target.marker()).map_err(target_error)?;
        watched.take_if(|watched| watched.marker != marker);
        if watched.get_or_insert(UnfinishedMove { marker, since: Instant::now() }).since.elapsed() > STALL_TIMEOUT {
            *watched = None;
            let _moving = self.lock_moves();
            self.finish()?;
        }
        Ok(())
    }

    /// Completes the move for which the current store is sealed, if it is.
    fn finish(&self) -> Result<(), Error> {
        let mut source = self.store.open_for_move(&self.store.url()).map_err(source_error)?;
        let marker = source.marker().map_err(source_error)?;
        let Some(to) = marker.as_ref().and_then(Marker::successor) else { return Ok(()) };
        let url = to.url.parse().map_err(StoreError::from).map_err(target_error)?;
        let lost_hint = "if the store's new location is lost, run `pollux cluster store move --force`";
        let mut target = self.store.open_for_move(&url).map_err(|error| target_error(error).hint(lost_hint))?;
        let request = Move { id: self.store.id(), to, attempt: random_number()? };
        relocation::finish(&mut source, &mut target, &request).map_err(step_error)?;
        self.announce(&request.to)
    }

    /// Makes all hosts that are up use the store at `location`, which is active. The others learn of it later.
    fn announce(&self, location: &Location) -> Result<(), Error> {
        self.adopt(location);
        let access = store_access::describe(&self.dir, location).map_err(|error| Error::from_chain(&error))?;
        self.broadcast(&self.live_peers(), &|returns| Request::Store(Some(access.clone()), returns));
        self.log_move(format!("the store has moved to {}", self.describe_location()));
        Ok(())
    }

    pub(crate) fn describe_location(&self) -> String {
        self.store_host().map_or_else(|| self.store.url().to_string(), |host| host.0)
    }

    fn log_move(&self, text: String) {
        let mut store = Authenticated::new(self.store.clone(), self.key);
        if let Err(error) = events::log(&mut store, &self.host.0, &Event::new(EventKind::StoreMoved, text)) {
            tracing::warn!("{}", error.to_line());
        }
    }

    fn live_peers(&self) -> Vec<Host> {
        let mut peers = self.peers();
        let state = self.shared.lock();
        peers.retain(|peer| state.liveness.is_heard(&peer.name, Instant::now()));
        peers
    }

    fn open_target(&self, url: &StoreUrl) -> Result<pollux_store::AnyStore, Error> {
        if let StoreUrl::Directory(path) = url {
            DirectoryStore::create(path, self.store.id()).map_err(|error| target_error(error.into()))?;
        } else if *url == self.own_url {
            self.create_own_directory().map_err(target_error)?;
        }
        self.store.open_for_move(url).map_err(target_error)
    }

    /// Checks that no host which is up would lose the store.
    fn check_reachable(&self, url: &StoreUrl) -> Result<(), Error> {
        for (host, response) in
            self.broadcast(&self.live_peers(), &|_: Returns<()>| Request::ProbeStore { url: url.to_string() })
        {
            if let Err(error) = response {
                let cause = format!("{host} could not use {url}: {}", error.message);
                return Err(
                    move_error(ErrorCode::Unreachable, cause).hint("nothing has changed; all hosts must reach it")
                );
            }
        }
        Ok(())
    }

    fn check_store(&self) -> Result<(), StoreError> {
        self.store.clone().get(ABSENT_KEY).map(drop)
    }

    /// Moves the store to `url`, unless it is there. A repeated call completes a move that has failed.
    pub(crate) fn move_to(&self, url: &StoreUrl) -> Result<(), Error> {
        let _moving = self.lock_moves();
        if let Err(error) = self.check_store() {
            if error.inactive_marker().is_none() {
                return Err(source_error(error));
            }
            self.finish()?;
        }
        let current = self.store.location();
        if current.url == url.to_string() {
            return Ok(());
        }
        let mut source = self.store.open_for_move(&self.store.url()).map_err(source_error)?;
        let stored_epoch = source.marker().map_err(source_error)?.map(|marker| marker.epoch).unwrap_or_default();
        let mut target = self.open_target(url)?;
        let epoch = stored_epoch.max(current.epoch).next(random_number()? as u32);
        let request =
            Move { id: self.store.id(), to: Location { epoch, url: url.to_string() }, attempt: random_number()? };
        let active = relocation::reserve(&mut source, &mut target, &request).map_err(step_error)?;
        self.check_reachable(url)?;
        relocation::relocate(&mut source, &active, &mut target, &request).map_err(step_error)?;
        self.announce(&request.to)
    }

    /// Asks the store and all other members.
    pub(crate) fn info(&self) -> StoreInfo {
        let peers = self.peers();
        let responses = self.broadcast(&peers, &|returns| Request::Store(None, returns));
        let silent_hosts = peers.iter().map(|peer| peer.name.clone()).filter(|name| !responses.contains_key(name));
        let silent_hosts = Vec::from_iter(silent_hosts);
        // Clients wait during a forced move, so a silent host is not asked twice.
        let fault = match self.store_host().filter(|host| silent_hosts.contains(host)) {
            Some(host) => Some(format!("its host {host} does not respond")),
            None => self.check_store().err().map(|error| error.to_string()),
        };
        StoreInfo {
            url: self.store.url().to_string(),
            host: self.store_host(),
            fault,
            is_forced_move_noticed: pollux_cluster::is_forced_move_noticed(peers.len() + 1, silent_hosts.len()),
            silent_hosts,
        }
    }

    /// Like [`Self::move_to`], also if the store fails. An operator has confirmed that a store which fails stays off, and
    /// that `off_hosts` are off. The default of `url` is this host, or the current location if the store works.
    pub(crate) fn force_to(&self, url: Option<&StoreUrl>, off_hosts: &[HostName]) -> Result<(), Error> {
        let peers = self.peers();
        let responses = self.broadcast(&peers, &|returns| Request::Store(None, returns));
        let silent = require_confirmed(&peers, &responses, off_hosts)?;
        for (host, response) in &responses {
            if let Err(error) = response {
                let hint = "if this host was removed, run `pollux cluster leave --force`, and join again";
                return Err(move_error(ErrorCode::WrongState, format!("{host} is up: {}", error.message)).hint(hint));
            }
            if let Ok(access) = response {
                self.exchange_access(Some(access)).map_err(|error| Error::from_chain(&error))?;
            }
        }
        // Its content is the newest that any host which is up knows of.
        if self.is_suspended() {
            self.resume();
        }
        let is_store_host_off = self.store_host().is_some_and(|host| silent.contains(&host));
        if is_store_host_off || !self.is_store_usable() {
            self.replace(url.unwrap_or(&self.own_url), &peers, &silent)?;
        } else if let Some(url) = url {
            self.move_to(url)?;
        }
        let mut store = Authenticated::new(self.store.clone(), self.key);
        silent.iter().try_for_each(|host| records::confirm_off(&mut store, host))
    }

    /// Returns whether the store works, after a move that has sealed it was completed.
    fn is_store_usable(&self) -> bool {
        let Err(error) = self.check_store() else { return true };
        if error.inactive_marker().is_none() {
            return false;
        }
        if let Err(error) = self.move_to(&self.store.url()) {
            tracing::warn!("{}", error.to_line());
        }
        self.check_store().is_ok()
    }

    /// Starts a new store at `url`. The hosts treat it as one that was restored.
    fn replace(&self, url: &StoreUrl, peers: &[Host], silent: &BTreeSet<HostName>) -> Result<(), Error> {
        let _moving = self.lock_moves();
        let previous = self.describe_location();
        let mut target = self.open_target(url)?;
        let marker = target.marker().map_err(target_error)?.filter(|marker| marker.id == self.store.id());
        let newest = marker.map(|marker| marker.epoch).unwrap_or_default().max(self.store.location().epoch);
        let epoch = relocation::replacement_epoch(newest, random_number()? as u32);
        let request =
            Move { id: self.store.id(), to: Location { epoch, url: url.to_string() }, attempt: random_number()? };
        let known = self.known_entries(silent)?;
        let content = relocation::reserve_replacement(&mut target, known, &request).map_err(step_error)?;
        self.check_reachable(url)?;
        // Each host that is up must know the new store before that decides, and then keeps the old one from resuming.
        self.adopt(&request.to);
        let access = store_access::describe(&self.dir, &request.to).map_err(|error| Error::from_chain(&error))?;
        let responding = Vec::from_iter(peers.iter().filter(|peer| !silent.contains(&peer.name)).cloned());
        let responses = self.broadcast(&responding, &|returns| Request::Store(Some(access.clone()), returns));
        require_confirmed(&responding, &responses, &[])?;
        let has_adopted =
            |response: &Result<StoreAccess, Error>| response.as_ref().is_ok_and(|access| access.epoch == epoch.0);
        if !responses.values().all(has_adopted) || self.store.location().epoch != epoch {
            return Err(step_error(MoveError::Conflict));
        }
        relocation::replace(&mut target, &content, &request).map_err(step_error)?;
        self.shared.notify_store_changed();
        self.log_move(format!("an operator has forced the store from {previous} to {}", self.describe_location()));
        Ok(())
    }

    /// Returns the records that this daemon has read last. Hosts that are up write their reports again, and all members.
    fn known_entries(&self, silent: &BTreeSet<HostName>) -> Result<Vec<Item>, Error> {
        let records = self.shared.lock().snapshot.records.clone();
        let signer = Authenticated::new((), self.key);
        let item = |key: &str, value: &[u8]| Item::Entry { key: key.into(), value: signer.to_stored(key, value) };
        let mut entries = Vec::from_iter(records.workloads.values().map(|(entry, _)| entry));
        entries.extend(records.volumes.values().map(|(entry, _)| entry));
        entries.extend(records.tokens.values().map(|(entry, _)| entry));
        let mut items = Vec::from_iter(entries.iter().map(|entry| item(&entry.key, &entry.value)));
        let last_webhook = self.shared.lock().webhook.clone();
        if let Some(last) = last_webhook {
            // The new store numbers its events from the start.
            let record = WebhookRecord { sender: self.host.clone(), delivered: 0, error: None, ..last };
            items.push(item(webhook::KEY, &records::encode_encrypted(&self.key, webhook::KEY, &record)?));
        }
        for (entry, report) in silent.iter().filter_map(|host| records.reports.get(host)) {
            // Without its sequence number, that host recognises a restore when it returns.
            let report =
                HostReport { sequence: 0, saved_sequence: 0, is_confirmed_off: true, ..HostReport::clone(report) };
            items.push(item(&entry.key, &serde_json::to_vec(&report).map_err(store_unavailable)?));
        }
        Ok(items)
    }
}

/// Returns a response that stands for `error`, if the peer has refused this host's key. Such a peer is not silent.
fn rejection<T>(error: io::Error) -> Option<Result<T, Error>> {
    let cause = error.get_ref()?.downcast_ref::<ConnectError>()?;
    let is_rejected = matches!(cause, ConnectError::Rejected { .. });
    is_rejected.then(|| Err(Error::new(ErrorCode::PermissionDenied, cause.to_string())))
}

/// Returns the `peers` without a response. Fails unless an operator has confirmed that they are off.
fn require_confirmed(
    peers: &[Host],
    responses: &BTreeMap<HostName, Result<StoreAccess, Error>>,
    off_hosts: &[HostName],
) -> Result<BTreeSet<HostName>, Error> {
    let names = peers.iter().map(|peer| peer.name.clone());
    let silent = BTreeSet::from_iter(names.filter(|name| !responses.contains_key(name)));
    match silent.iter().find(|host| !off_hosts.contains(host)) {
        Some(host) => Err(move_error(ErrorCode::Unreachable, format!("{host} does not respond"))
            .hint("bring it back, or switch it off; then run the command again")),
        None => Ok(silent),
    }
}
