//! [`ClusterStore`]: the store of a cluster, wherever it is now.
//!
//! A process learns of a move in two ways. Its host's daemon writes the new location to [`LOCATION_FILE`], and a store
//! that has moved names its successor in each refusal. The second way needs no daemon.
//!
//! Invariant: a process never returns to the location of an earlier epoch.

use crate::witness::WitnessError;
use crate::{AnyStore, BUILT_IN_NAME, DirectoryStore, EtcdStore, StoreError, StoreUrl};
use pollux_arbiter::kv::{ABSENT_KEY, Entry, KvStore, StoreHealth, StoreRevision, WriteOutcome};
use pollux_arbiter::{Arbiter, ArbiterId, Claim, Decision, Epoch, Location, Marker};
use pollux_fs::FileVersion;
use pollux_trust::Policy;
use pollux_types::{Generation, Hint};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The file in a host's state directory that has the store's location, once the store has moved.
pub const LOCATION_FILE: &str = "store-location.json";

/// How long a request waits for the end of a move, and how often it looks.
const MOVE_TIMEOUT: Duration = Duration::from_secs(2);
const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A host that has been off for more moves than this learns the location from the other hosts.
const MAX_REDIRECTS: usize = 8;

#[derive(Serialize, Deserialize)]
struct StoredLocation {
    epoch: u64,
    url: StoreUrl,
}

#[derive(Debug)]
struct State {
    epoch: Epoch,
    url: StoreUrl,
    /// The store at `url`. The clones copy it, and so share its connections to etcd.
    opened: Option<AnyStore>,
    /// The version of the file that was read last.
    file: Option<FileVersion>,
    /// See [`ClusterStore::suspend`].
    awaited_hosts: Option<String>,
}

impl State {
    fn advance(&mut self, epoch: Epoch, url: StoreUrl) {
        if epoch >= self.epoch && (epoch, &url) != (self.epoch, &self.url) {
            tracing::debug!(%url, "using the store at its new location");
            self.epoch = epoch;
            self.url = url;
            self.opened = None;
        }
    }
}

#[derive(Debug)]
struct Shared {
    policy: Policy,
    /// This host's state directory, if it is in a cluster.
    host_dir: Option<PathBuf>,
    state: Mutex<State>,
}

/// A store that this clone has opened.
#[derive(Clone, Debug)]
struct Connection {
    epoch: Epoch,
    url: StoreUrl,
    store: AnyStore,
}

/// A client of a cluster's store. It implements primary election (`Arbiter`) and `KvStore`. Clones refer to the same store;
/// each thread uses its own clone.
#[derive(Clone, Debug)]
pub struct ClusterStore {
    id: ArbiterId,
    shared: Arc<Shared>,
    connection: Option<Connection>,
    is_background: bool,
}

impl ClusterStore {
    /// Returns a client of the store `id`, without a connection. `url` applies unless `host_dir` has a [`LOCATION_FILE`].
    #[must_use]
    pub fn new(id: ArbiterId, url: &StoreUrl, policy: &Policy, host_dir: Option<&Path>) -> Self {
        let state = State { epoch: Epoch::default(), url: url.clone(), opened: None, file: None, awaited_hosts: None };
        let shared = Shared { policy: policy.clone(), host_dir: host_dir.map(Into::into), state: Mutex::new(state) };
        Self { id, shared: Arc::new(shared), connection: None, is_background: false }
    }

    /// Like [`ClusterStore::new`], with the ID that the store has.
    ///
    /// Fails as [`StoreUrl::open`] does.
    pub fn open(url: &StoreUrl, policy: &Policy, host_dir: Option<&Path>) -> Result<Self, StoreError> {
        let mut client = Self::new(ArbiterId::default(), url, policy, host_dir);
        let url = client.url();
        let store = client.resolve(&url).open(policy).map_err(|error| name_host(error, &url))?;
        client.id = store.id();
        client.keep_opened(&url, store);
        Ok(client)
    }

    /// Returns the state, after it has followed the file.
    fn state(&self) -> MutexGuard<'_, State> {
        let path = self.shared.host_dir.as_ref().map(|dir| dir.join(LOCATION_FILE));
        let version = path.as_ref().and_then(|path| FileVersion::of(path).ok());
        let mut state = self.shared.state.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(path) = path
            && version.is_some()
            && version != state.file
        {
            match read_location(&path) {
                Ok(StoredLocation { epoch, url }) => {
                    state.file = version;
                    state.advance(Epoch(epoch), url);
                }
                // `check_location_file` reports a lasting error.
                Err(error) => tracing::debug!(%error, "cannot read {}", path.display()),
            }
        }
        state
    }

    /// Checks that the [`LOCATION_FILE`] is missing or valid. Without it, a host could return to an earlier store.
    ///
    /// Fails with `LocationFile` if it is neither.
    pub fn check_location_file(&self) -> Result<(), StoreError> {
        let Some(path) = self.shared.host_dir.as_ref().map(|dir| dir.join(LOCATION_FILE)) else { return Ok(()) };
        match read_location(&path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => Err(StoreError::LocationFile { path, source }),
            _ => Ok(()),
        }
    }

    /// The newest location that this process knows.
    #[must_use]
    pub fn location(&self) -> Location {
        let state = self.state();
        Location { epoch: state.epoch, url: state.url.to_string() }
    }

    /// The URL of [`ClusterStore::location`].
    #[must_use]
    pub fn url(&self) -> StoreUrl {
        self.state().url.clone()
    }

    /// Makes this process, and the others on its host, use `location`, unless they know a later one.
    ///
    /// Fails if the URL is invalid. After `LocationFile`, only this process uses the location.
    pub fn set_location(&self, location: &Location) -> Result<(), StoreError> {
        // Two writers must not save their locations in the wrong order, and a disk that hangs must not block `state`.
        static SAVING: Mutex<()> = Mutex::new(());
        let url = location.url.parse()?;
        self.state().advance(location.epoch, url);
        let Some(path) = self.shared.host_dir.as_ref().map(|dir| dir.join(LOCATION_FILE)) else { return Ok(()) };
        let _saving = SAVING.lock().unwrap_or_else(PoisonError::into_inner);
        let state = self.state();
        let stored = StoredLocation { epoch: state.epoch.0, url: state.url.clone() };
        drop(state);
        let save = || pollux_fs::replace(&path, 0o600, &serde_json::to_vec(&stored)?);
        save().map_err(|source| StoreError::LocationFile { path, source })
    }

    /// With `Some`, makes all requests of this process to its host's built-in store fail. The text names the hosts that the
    /// store waits for.
    pub fn suspend(&self, awaited_hosts: Option<String>) {
        self.state().awaited_hosts = awaited_hosts;
    }

    /// Returns the directory of the built-in store if `url` names this host, which needs no daemon then, and else `url`.
    fn resolve(&self, url: &StoreUrl) -> StoreUrl {
        match (url.host(), &self.shared.host_dir) {
            (Some(name), Some(dir)) if name == self.shared.policy.trust().name() => {
                StoreUrl::Directory(dir.join(BUILT_IN_NAME))
            }
            _ => url.clone(),
        }
    }

    /// Opens `url` as the source or the target of a move. It may have no store.
    ///
    /// Fails if a directory is missing or a witness cannot be reached, and with `Immovable` for Kubernetes.
    pub fn open_for_move(&self, url: &StoreUrl) -> Result<AnyStore, StoreError> {
        match self.resolve(url) {
            StoreUrl::Directory(path) => Ok(AnyStore::Directory(DirectoryStore::open_directory(&path, self.id)?)),
            StoreUrl::Etcd(url) => Ok(AnyStore::Etcd(Box::new(EtcdStore::with_gateway(&url, self.id)?))),
            StoreUrl::Kubernetes(_) => Err(StoreError::Immovable),
            remote => remote.open(&self.shared.policy).map_err(|error| name_host(error, url)),
        }
    }

    fn open_at(&self, url: &StoreUrl) -> Result<AnyStore, StoreError> {
        let store = self.resolve(url).open(&self.shared.policy).map_err(|error| name_host(error, url))?;
        if store.id() != self.id {
            return Err(StoreError::OtherStore { url: url.to_string(), found: store.id(), expected: self.id });
        }
        Ok(store)
    }

    fn keep_opened(&self, url: &StoreUrl, store: AnyStore) {
        let mut state = self.state();
        if state.url == *url {
            state.opened = Some(store);
        }
    }

    fn connect(&mut self) -> Result<&mut Connection, StoreError> {
        let state = self.state();
        if let Some(hosts) = &state.awaited_hosts
            && self.resolve(&state.url) != state.url
        {
            return Err(StoreError::Suspended { hosts: hosts.clone() });
        }
        let is_current = |connection: &Connection| connection.epoch == state.epoch && connection.url == state.url;
        if !self.connection.as_ref().is_some_and(is_current) {
            let epoch = state.epoch;
            let url = state.url.clone();
            let opened = state.opened.clone();
            drop(state);
            let mut store = match opened {
                Some(store) => store,
                None => self.open_at(&url)?,
            };
            self.keep_opened(&url, store.clone());
            if self.is_background {
                store.set_background();
            }
            return Ok(self.connection.insert(Connection { epoch, url, store }));
        }
        drop(state);
        Ok(self.connection.as_mut().expect("checked above"))
    }

    /// Changes to the successor that `refusal` names, once that has all its content. Returns whether it has changed.
    fn follow(&self, refusal: &StoreError) -> bool {
        let Some(mut next) = refusal.inactive_marker().and_then(Marker::successor) else { return false };
        let started = Instant::now();
        let mut redirects = 0;
        while next.epoch > self.state().epoch && redirects < MAX_REDIRECTS {
            let Ok(url) = next.url.parse() else { return false };
            let Ok(mut store) = self.open_at(&url) else { return false };
            let Err(error) = store.get(ABSENT_KEY) else {
                self.state().advance(next.epoch, url.clone());
                self.keep_opened(&url, store);
                return true;
            };
            let Some(marker) = error.inactive_marker() else { return false };
            match marker.successor() {
                Some(later) if later.epoch > next.epoch => {
                    next = later;
                    redirects += 1;
                }
                _ if started.elapsed() > MOVE_TIMEOUT => return false,
                _ => std::thread::sleep(MOVE_POLL_INTERVAL),
            }
        }
        // Another thread may have followed meanwhile.
        self.connection.as_ref().is_some_and(|connection| connection.epoch < self.state().epoch)
    }

    fn send<T>(&mut self, request: impl Fn(&mut AnyStore) -> Result<T, StoreError>) -> Result<T, StoreError> {
        let connection = self.connect()?;
        request(&mut connection.store).map_err(|error| name_host(error, &connection.url))
    }

    /// Sends a request that may be repeated, and repeats it where the store has moved to.
    fn call<T>(&mut self, request: impl Fn(&mut AnyStore) -> Result<T, StoreError>) -> Result<T, StoreError> {
        match self.send(&request) {
            Err(error) if self.follow(&error) => self.send(&request),
            result => result,
        }
    }

    /// Says that no workload waits for the requests of this clone, which then repeats them less often.
    pub fn set_background(&mut self) {
        self.is_background = true;
        self.connection = None;
    }

    /// How often a replica should call [`Arbiter::probe`] while that succeeds.
    #[must_use]
    pub fn probe_interval(&self) -> Duration {
        match self.url() {
            // One API server is the store of every workload in its cluster, and has other clients.
            StoreUrl::Kubernetes(_) => Duration::from_secs(60),
            _ => Duration::from_secs(5),
        }
    }

    /// See [`AnyStore::has_run_for`].
    ///
    /// Fails if the store cannot be reached.
    pub fn has_run_for(&mut self, duration: Duration) -> Result<bool, StoreError> {
        self.call(|store| store.has_run_for(duration))
    }

    /// See [`AnyStore::forget`].
    ///
    /// Fails if the store cannot be reached or refuses a request.
    pub fn forget(&mut self, vm: &str) -> Result<usize, StoreError> {
        self.call(|store| store.forget(vm))
    }

    /// See [`AnyStore::remove_old_claims`].
    ///
    /// Fails if the store cannot be reached or refuses a request.
    pub fn remove_old_claims(&mut self, vm: &str, newest: Generation) -> Result<usize, StoreError> {
        self.call(|store| store.remove_old_claims(vm, newest))
    }
}

fn read_location(path: &Path) -> io::Result<StoredLocation> {
    Ok(serde_json::from_slice(&std::fs::read(path)?)?)
}

/// An operator knows a built-in store by its host, and not as a witness.
fn name_host(error: StoreError, url: &StoreUrl) -> StoreError {
    match (error, url.host()) {
        (StoreError::Witness(WitnessError::Unreachable { source, .. }), Some(host)) => {
            StoreError::HostUnreachable { host: host.into(), source }
        }
        (error, _) => error,
    }
}

impl Arbiter for ClusterStore {
    type Error = StoreError;

    fn id(&self) -> ArbiterId {
        self.id
    }

    fn record_claim(&mut self, requested: &Claim) -> Result<Decision, StoreError> {
        self.call(|store| store.record_claim(requested))
    }

    fn latest_claim(&mut self, vm: &str) -> Result<Option<Claim>, StoreError> {
        self.call(|store| store.latest_claim(vm))
    }

    fn get_claim(&mut self, vm: &str, generation: Generation) -> Result<Option<Claim>, StoreError> {
        self.call(|store| store.get_claim(vm, generation))
    }

    fn probe(&mut self, vm: &str) -> Result<(), StoreError> {
        self.call(|store| store.probe(vm))
    }
}

impl KvStore for ClusterStore {
    type Error = StoreError;

    fn get(&mut self, key: &str) -> Result<Option<Entry>, StoreError> {
        self.call(|store| store.get(key))
    }

    fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, StoreRevision), StoreError> {
        self.call(|store| store.list(prefix))
    }

    fn compare_and_swap(
        &mut self,
        key: &str,
        expected: Option<&Entry>,
        new_value: Option<&[u8]>,
    ) -> Result<WriteOutcome, StoreError> {
        let result = self.send(|store| store.compare_and_swap(key, expected, new_value));
        // The write may have been copied to the successor, which would then report a conflict. So it is not repeated.
        if let Err(error) = &result {
            self.follow(error);
        }
        result
    }

    fn wait(&mut self, prefix: &str, revision: StoreRevision, timeout: Duration) -> Result<StoreRevision, StoreError> {
        self.call(|store| store.wait(prefix, revision, timeout))
    }

    fn has_costly_entries(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.store.has_costly_entries())
    }

    fn compact(&mut self) -> Result<(), StoreError> {
        self.call(AnyStore::compact)
    }

    fn health(&mut self) -> StoreHealth {
        match self.connect() {
            Ok(connection) => connection.store.health(),
            Err(error) => StoreHealth { fault: Some(error.to_line()), ..StoreHealth::default() },
        }
    }
}
