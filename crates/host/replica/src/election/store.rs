//! A replica's access to the store, which goes through its broker.
//!
//! Invariant: a replica reads and writes only the claims of its own workload, whatever kind of store the cluster has. It
//! never holds a key, a certificate or a token of the store.
//!
//! Each clone of [`ReplicaStore`] has a channel of its own, and so a thread of the broker and a connection to the store.

use crate::errors::ErrorExt;
use pollux_api::{Error, ErrorCode};
use pollux_arbiter::{Arbiter, ArbiterId, Claim, Decision, Epoch, decode, encode};
use pollux_fs::broker::{Channel, Service};
use pollux_store::{ClusterStore, StoreUrl};
use pollux_trust::Policy;
use pollux_types::Generation;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

#[derive(Debug, Serialize, Deserialize)]
enum Operation {
    Locate,
    /// With a claim in its storage encoding.
    Record(Vec<u8>),
    Latest,
    Get {
        generation: u64,
    },
    Probe,
    HasRunFor(Duration),
    RemoveOld {
        newest: u64,
    },
}

#[derive(Debug, Serialize, Deserialize)]
struct Request {
    workload: String,
    is_background: bool,
    operation: Operation,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Location {
    id: [u8; 16],
    epoch: u64,
    url: StoreUrl,
    probe_interval: Duration,
}

#[derive(Debug, Serialize, Deserialize)]
enum Response {
    Location(Location),
    Won,
    Lost { holder: String },
    WrongStore,
    Claim(Option<Vec<u8>>),
    HasRun(bool),
    Done,
}

fn unavailable(error: &(dyn std::error::Error + 'static)) -> Error {
    Error { code: ErrorCode::StoreUnavailable, ..Error::from_chain(error) }
}

/// The broker's side.
#[derive(Debug)]
pub(crate) struct StoreServer {
    pub(crate) workload: String,
    pub(crate) url: StoreUrl,
    pub(crate) policy: Policy,
    /// See [`ClusterStore::open`].
    pub(crate) host_dir: Option<PathBuf>,
    /// Set by the first request that reaches the store.
    pub(crate) opened: Mutex<Option<ClusterStore>>,
}

impl StoreServer {
    /// Serves `channel` until it fails or is closed.
    pub(crate) fn serve(&self, channel: &Channel) -> io::Result<()> {
        let mut store = None;
        loop {
            let (request, _) = channel.receive()?;
            channel.send(&self.respond(&mut store, request), &[])?;
        }
    }

    fn open(&self, is_background: bool) -> Result<ClusterStore, Error> {
        let mut opened = self.opened.lock().unwrap_or_else(PoisonError::into_inner);
        let mut store = match &*opened {
            Some(store) => store.clone(),
            None => {
                ClusterStore::open(&self.url, &self.policy, self.host_dir.as_deref()).map_err(|e| unavailable(&e))?
            }
        };
        opened.get_or_insert_with(|| store.clone());
        if is_background {
            store.set_background();
        }
        Ok(store)
    }

    fn check_workload(&self, workload: &str) -> Result<(), Error> {
        if workload == self.workload {
            return Ok(());
        }
        let message = format!("a replica of {} has no access to the claims of {workload:?}", self.workload);
        Err(Error::new(ErrorCode::InvalidRequest, message))
    }

    fn respond(&self, store: &mut Option<ClusterStore>, request: Request) -> Result<Response, Error> {
        let store = match store {
            Some(store) => store,
            None => store.insert(self.open(request.is_background)?),
        };
        if !matches!(request.operation, Operation::Locate) {
            self.check_workload(&request.workload)?;
        }
        let workload = &self.workload;
        let to_response = |claim: Option<Claim>| Response::Claim(claim.as_ref().map(encode));
        let response = match request.operation {
            Operation::Locate => Ok(Response::Location(Location {
                id: store.id().0,
                epoch: store.location().epoch.0,
                url: store.url(),
                probe_interval: store.probe_interval(),
            })),
            Operation::Record(bytes) => {
                let claim = decode(&bytes).map_err(|error| unavailable(&error))?;
                self.check_workload(&claim.vm)?;
                store.record_claim(&claim).map(|decision| match decision {
                    Decision::Won => Response::Won,
                    Decision::Lost { holder } => Response::Lost { holder },
                    Decision::WrongStore => Response::WrongStore,
                })
            }
            Operation::Latest => store.latest_claim(workload).map(to_response),
            Operation::Get { generation } => store.get_claim(workload, Generation(generation)).map(to_response),
            Operation::Probe => store.probe(workload).map(|()| Response::Done),
            Operation::HasRunFor(duration) => store.has_run_for(duration).map(Response::HasRun),
            Operation::RemoveOld { newest } => {
                store.remove_old_claims(workload, Generation(newest)).map(|_| Response::Done)
            }
        };
        response.map_err(|error| unavailable(&error))
    }
}

/// Where the channels of a [`ReplicaStore`] lead.
#[derive(Clone, Debug)]
enum Route {
    Broker,
    #[cfg(test)]
    Thread(Arc<StoreServer>),
}

impl Route {
    fn open(&self) -> io::Result<Channel> {
        match self {
            Self::Broker => Channel::open(Service::Store),
            #[cfg(test)]
            Self::Thread(server) => {
                let (own, other) = Channel::pair()?;
                let server = server.clone();
                std::thread::spawn(move || server.serve(&other));
                Ok(own)
            }
        }
    }

    fn locate(&self) -> Result<Location, Error> {
        let request = Request { workload: String::new(), is_background: false, operation: Operation::Locate };
        match exchange(&self.open().map_err(broker_error)?, &request).map_err(broker_error)?? {
            Response::Location(location) => Ok(location),
            other => Err(unexpected(&other)),
        }
    }
}

fn exchange(channel: &Channel, request: &Request) -> io::Result<Result<Response, Error>> {
    channel.send(request, &[])?;
    Ok(channel.receive()?.0)
}

fn broker_error(error: io::Error) -> Error {
    unavailable(&error).context("cannot reach the store through the broker")
}

fn unexpected(response: &Response) -> Error {
    Error::new(ErrorCode::StoreUnavailable, format!("cannot use the broker's response {response:?}"))
}

/// The replica's side. An operation fails with `StoreUnavailable`, after which the outcome of a write is unknown, and with
/// `InvalidRequest` for another workload.
#[derive(Debug)]
pub(crate) struct ReplicaStore {
    route: Route,
    channel: Option<Channel>,
    is_background: bool,
    /// The last one that the broker has reported. Shared between clones.
    location: Arc<Mutex<Location>>,
}

impl Clone for ReplicaStore {
    fn clone(&self) -> Self {
        Self { route: self.route.clone(), channel: None, location: self.location.clone(), ..*self }
    }
}

impl ReplicaStore {
    /// Makes this process's broker open the store.
    pub(crate) fn open() -> Result<Self, Error> {
        Self::with_route(Route::Broker)
    }

    /// Serves the claims of `workload` in `directory` on threads of this process.
    #[cfg(test)]
    pub(crate) fn for_test(directory: &std::path::Path, workload: &str) -> Self {
        let url = StoreUrl::Directory(directory.into());
        let policy = Policy::default();
        url.init(&policy).expect("initialize the store");
        let server = StoreServer { workload: workload.into(), url, policy, host_dir: None, opened: Mutex::default() };
        Self::with_route(Route::Thread(Arc::new(server))).expect("open the store")
    }

    fn with_route(route: Route) -> Result<Self, Error> {
        let location = Arc::new(Mutex::new(route.locate()?));
        Ok(Self { route, channel: None, is_background: false, location })
    }

    fn known_location(&self) -> MutexGuard<'_, Location> {
        self.location.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn location(&self) -> Location {
        // The next request reports an error.
        if let Ok(location) = self.route.locate() {
            *self.known_location() = location;
        }
        self.known_location().clone()
    }

    /// See [`ClusterStore::url`].
    pub(crate) fn url(&self) -> StoreUrl {
        self.location().url
    }

    /// Increases when the store moves.
    pub(crate) fn epoch(&self) -> Epoch {
        Epoch(self.location().epoch)
    }

    /// See [`ClusterStore::probe_interval`]. No store moves to or from one with another interval.
    pub(crate) fn probe_interval(&self) -> Duration {
        self.known_location().probe_interval
    }

    /// See [`ClusterStore::set_background`].
    pub(crate) fn set_background(&mut self) {
        self.is_background = true;
        self.channel = None;
    }

    fn call(&mut self, workload: &str, operation: Operation) -> Result<Response, Error> {
        let channel = match self.channel.take() {
            Some(channel) => channel,
            None => self.route.open().map_err(broker_error)?,
        };
        let request = Request { workload: workload.into(), is_background: self.is_background, operation };
        let response = exchange(&channel, &request).map_err(broker_error)?;
        self.channel = Some(channel);
        response
    }

    fn read_claim(&mut self, workload: &str, operation: Operation) -> Result<Option<Claim>, Error> {
        match self.call(workload, operation)? {
            Response::Claim(bytes) => bytes.as_deref().map(decode).transpose().map_err(|error| unavailable(&error)),
            other => Err(unexpected(&other)),
        }
    }

    /// See [`ClusterStore::has_run_for`].
    pub(crate) fn has_run_for(&mut self, workload: &str, duration: Duration) -> Result<bool, Error> {
        match self.call(workload, Operation::HasRunFor(duration))? {
            Response::HasRun(has_run) => Ok(has_run),
            other => Err(unexpected(&other)),
        }
    }

    /// See [`ClusterStore::remove_old_claims`].
    pub(crate) fn remove_old_claims(&mut self, workload: &str, newest: Generation) -> Result<(), Error> {
        self.call(workload, Operation::RemoveOld { newest: newest.0 }).map(drop)
    }
}

impl Arbiter for ReplicaStore {
    type Error = Error;

    fn id(&self) -> ArbiterId {
        ArbiterId(self.known_location().id)
    }

    fn record_claim(&mut self, requested: &Claim) -> Result<Decision, Error> {
        match self.call(&requested.vm, Operation::Record(encode(requested)))? {
            Response::Won => Ok(Decision::Won),
            Response::Lost { holder } => Ok(Decision::Lost { holder }),
            Response::WrongStore => Ok(Decision::WrongStore),
            other => Err(unexpected(&other)),
        }
    }

    fn latest_claim(&mut self, vm: &str) -> Result<Option<Claim>, Error> {
        self.read_claim(vm, Operation::Latest)
    }

    fn get_claim(&mut self, vm: &str, generation: Generation) -> Result<Option<Claim>, Error> {
        self.read_claim(vm, Operation::Get { generation: generation.0 })
    }

    fn probe(&mut self, vm: &str) -> Result<(), Error> {
        self.call(vm, Operation::Probe).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_arbiter::Secret;

    #[test]
    fn replica_reads_and_writes_only_the_claims_of_its_workload() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let mut db = ReplicaStore::for_test(directory.path(), "db");
        let mut web = ReplicaStore::for_test(directory.path(), "web");
        let secret = Secret([7; 32]);
        let first = Claim { vm: "db".into(), generation: Generation(1), holder: "a".into(), predecessor: None, secret };
        assert_eq!(db.claim(&first), Ok(Decision::Won));
        let second = Claim { generation: Generation(2), predecessor: Some("a".into()), ..first.clone() };
        let errors = [
            web.latest_claim("db").err(),
            web.get_claim("db", Generation(1)).err(),
            web.record_claim(&second).err(),
            web.call("web", Operation::Record(encode(&second))).err(),
            web.remove_old_claims("db", Generation(1000)).err(),
        ];
        assert_eq!(errors.map(|error| error.map(|error| error.code)), [Some(ErrorCode::InvalidRequest); 5]);
        assert_eq!(db.latest_claim("db"), Ok(Some(first)));
    }
}
