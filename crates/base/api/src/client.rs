//! Clients for the sockets of replicas and gateways, and the choice between those and a daemon.

use crate::daemon::{DaemonClient, Remote};
use crate::error::{Error, ErrorCode};
use crate::management::Job;
use crate::request::{ReplicaRequest, Request, Side, StreamRequest};
use crate::response::Returns;
use crate::spec::Spec;
use crate::status::{ReplicaStatus, WorkloadInfo};
use crate::units::Interval;
use crate::{paths, wire};
use serde::de::DeserializeOwned;
use std::io::{self, BufReader, ErrorKind};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a response may take by default.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// The socket of a replica or a gateway.
#[derive(Clone, Debug)]
pub struct Endpoint {
    socket: PathBuf,
    timeout: Option<Duration>,
}

/// A connection on which a request was sent.
#[derive(Debug)]
pub struct Connection {
    pub(crate) reader: BufReader<UnixStream>,
    /// The path or the URL of the server.
    pub(crate) peer: String,
}

impl Endpoint {
    /// An endpoint that waits 30 s for a response.
    #[must_use]
    pub fn new(socket: &Path) -> Self {
        Self { socket: socket.into(), timeout: Some(DEFAULT_TIMEOUT) }
    }

    /// Changes how long each response may take; `None` for no limit.
    #[must_use]
    pub fn with_timeout(self, timeout: Option<Duration>) -> Self {
        Self { timeout, ..self }
    }

    /// Whether a process listens on the socket, even a suspended one. The file alone proves nothing, because a killed
    /// process leaves it behind.
    #[must_use]
    pub fn is_listening(&self) -> bool {
        match pollux_fs::socket::connect_within(&self.socket, Duration::ZERO) {
            Ok(_) => true,
            Err(error) => error.kind() == ErrorKind::TimedOut,
        }
    }

    fn connect(&self, request: &Request) -> Result<Connection, Error> {
        let connect = || {
            let stream = pollux_fs::socket::connect_within(&self.socket, self.timeout.unwrap_or(DEFAULT_TIMEOUT))?;
            stream.set_read_timeout(self.timeout)?;
            wire::send(&stream, request, &[])?;
            Ok(stream)
        };
        let peer = self.socket.display().to_string();
        Ok(Connection::new(connect().map_err(|error| unreachable_error(&peer, &error))?, peer))
    }

    /// Sends a request without a [`Returns`], and waits until it is done.
    ///
    /// Fails as [`Connection::receive`] does.
    pub fn call(&self, request: &Request) -> Result<(), Error> {
        self.connect(request)?.into_response()
    }

    /// Sends a request, such as `Request::Get`, and returns its response.
    ///
    /// Fails as [`Connection::receive`] does.
    pub fn query<T: DeserializeOwned>(&self, request: impl FnOnce(Returns<T>) -> Request) -> Result<T, Error> {
        self.connect(&request(Returns::default()))?.into_response()
    }
}

pub(crate) fn unreachable_error(peer: &str, error: &io::Error) -> Error {
    let cause = match error.kind() {
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => {
            "the connection was closed".into()
        }
        ErrorKind::WouldBlock | ErrorKind::TimedOut => "timed out".into(),
        _ => error.to_string(),
    };
    Error::new(ErrorCode::Unreachable, format!("cannot reach {peer}: {cause}"))
}

impl Connection {
    /// Wraps a socket on which a request was sent. `peer` names the server in errors.
    #[must_use]
    pub fn new(stream: UnixStream, peer: String) -> Self {
        Self { reader: BufReader::new(stream), peer }
    }

    /// Reads the server's next message and its payload.
    ///
    /// Fails with the server's error, with `Unreachable` if the connection is closed or times out, and with `Failed` if
    /// the message is no `T`.
    pub fn receive<T: DeserializeOwned>(&mut self) -> Result<(T, Vec<u8>), Error> {
        wire::receive_response(&mut self.reader).map_err(|error| unreachable_error(&self.peer, &error))?
    }

    /// Reads the last message. Fails as [`Connection::receive`] does.
    pub fn into_response<T: DeserializeOwned>(mut self) -> Result<T, Error> {
        Ok(self.receive()?.0)
    }

    /// Waits until the requested session has started. Fails as [`Connection::receive`] does.
    pub fn into_session(mut self) -> Result<Self, Error> {
        self.receive::<()>()?;
        Ok(self)
    }

    /// Sends a message in a streaming session (console, logs, exec or inspection).
    ///
    /// Fails with `Unreachable` if the message cannot be written.
    pub fn send(&self, request: &StreamRequest, payload: &[u8]) -> Result<(), Error> {
        wire::send(self.reader.get_ref(), request, payload).map_err(|error| unreachable_error(&self.peer, &error))
    }

    /// The socket, to send from other threads or to shut down.
    #[must_use]
    pub fn stream(&self) -> &UnixStream {
        self.reader.get_ref()
    }
}

/// What serves the requests for a workload.
#[derive(Clone, Debug)]
pub enum Route {
    Replica(Endpoint),
    Daemon(DaemonClient),
}

/// A client for one workload.
///
/// A request fails with `Unreachable` if the connection cannot be made, is closed or times out, and with the error
/// that the daemon or the replica returns. It fails with `Failed` if the response has another type.
#[derive(Clone, Debug)]
pub struct WorkloadClient {
    pub name: String,
    /// The replica that [`ReplicaRequest`]s go to, if the route is a daemon.
    pub side: Side,
    pub route: Route,
}

impl WorkloadClient {
    /// Returns a client for the replica that listens on `socket`. The workload's name is the stem of the socket file.
    #[must_use]
    pub fn for_socket(socket: &Path) -> Self {
        let name = socket.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        Self { name, side: Side::Primary, route: Route::Replica(Endpoint::new(socket)) }
    }

    /// See [`Endpoint::with_timeout`].
    #[must_use]
    pub fn with_timeout(self, timeout: Option<Duration>) -> Self {
        let route = match self.route {
            Route::Replica(endpoint) => Route::Replica(endpoint.with_timeout(timeout)),
            Route::Daemon(daemon) => Route::Daemon(daemon.with_timeout(timeout)),
        };
        Self { route, ..self }
    }

    /// The daemon that manages the workload. Fails with `NotInCluster` if the workload is reached directly.
    pub fn daemon(&self) -> Result<&DaemonClient, Error> {
        match &self.route {
            Route::Daemon(daemon) => Ok(daemon),
            Route::Replica(_) => {
                let message = format!("cannot manage {}: the request needs a daemon", self.name);
                Err(Error::new(ErrorCode::NotInCluster, message).hint(
                    "start the workload with `pollux run -d`; if you did, start the daemon with `pollux serve daemon --detach`",
                ))
            }
        }
    }

    fn connect(&self, request: ReplicaRequest) -> Result<Connection, Error> {
        match &self.route {
            Route::Daemon(daemon) => daemon.connect_replica((&self.name, self.side), &request),
            Route::Replica(endpoint) => endpoint.connect(&Request::Replica { name: self.name.clone(), request }),
        }
    }

    /// Starts a session with the replica.
    ///
    /// Fails as described at [`WorkloadClient`].
    pub fn open(&self, request: ReplicaRequest) -> Result<Connection, Error> {
        self.connect(request)?.into_session()
    }

    /// Sends a request without a [`Returns`], and waits until it is done.
    ///
    /// Fails as described at [`WorkloadClient`].
    pub fn call(&self, request: ReplicaRequest) -> Result<(), Error> {
        self.connect(request)?.into_response()
    }

    /// Sends a request, such as `ReplicaRequest::VerifyDisks`, and returns its response.
    ///
    /// Fails as described at [`WorkloadClient`].
    pub fn query<T: DeserializeOwned>(&self, request: impl FnOnce(Returns<T>) -> ReplicaRequest) -> Result<T, Error> {
        let request = request(Returns::default());
        // These have endpoints of their own, for which the role *read* is enough.
        match (&self.route, &request) {
            (Route::Daemon(daemon), ReplicaRequest::Status(_)) => daemon.get_replica((&self.name, self.side), ""),
            (Route::Daemon(daemon), ReplicaRequest::Unsupported(_)) => {
                daemon.get_replica((&self.name, self.side), "/unsupported")
            }
            _ => self.connect(request)?.into_response(),
        }
    }

    /// The state of the workload.
    ///
    /// Fails as described at [`WorkloadClient`].
    pub fn info(&self) -> Result<WorkloadInfo, Error> {
        match &self.route {
            Route::Daemon(daemon) => daemon.workload(&self.name),
            Route::Replica(endpoint) => endpoint.query(Request::Get),
        }
    }

    /// Asks the guest to shut down, and stops it after `timeout`. Returns the job if a daemon manages the workload.
    ///
    /// Fails as described at [`WorkloadClient`].
    pub fn stop(&self, timeout: Option<Interval>) -> Result<Option<Job>, Error> {
        match &self.route {
            Route::Daemon(daemon) => daemon.stop(&self.name, timeout).map(Some),
            Route::Replica(endpoint) => endpoint.call(&Request::Stop { timeout }).map(|()| None),
        }
    }

    /// The status of the replica.
    ///
    /// Fails as described at [`WorkloadClient`].
    pub fn status(&self) -> Result<ReplicaStatus, Error> {
        self.query(ReplicaRequest::Status)
    }

    /// The specification that the replica runs with.
    ///
    /// Fails as described at [`WorkloadClient`].
    pub fn spec(&self) -> Result<Spec, Error> {
        self.query(ReplicaRequest::Spec)
    }
}

/// Finds the daemon and the replicas of this host, or those of a remote cluster.
#[derive(Clone, Debug)]
pub struct Client {
    /// The daemon's state directory.
    pub host_dir: PathBuf,
    /// If set, no process of this host is used.
    pub remote: Option<Remote>,
}

impl Client {
    /// The client for the daemon, whether or not it runs.
    #[must_use]
    pub fn daemon(&self) -> DaemonClient {
        self.remote.clone().map_or_else(|| DaemonClient::local(&self.host_dir), DaemonClient::remote)
    }

    /// Whether there is a remote cluster, or `pollux cluster init` or `join` has made this host a member of one.
    #[must_use]
    pub fn is_in_cluster(&self) -> bool {
        self.remote.is_some() || self.host_dir.join("host.json").exists()
    }

    /// Finds a workload, first among those that this user runs in the foreground, then through the daemon. While the
    /// daemon is not running, its replicas on this host are reached directly.
    ///
    /// Fails with `NotFound` if the name is invalid, or if there is neither such a replica nor a cluster. It does not
    /// ask the daemon whether the workload exists. For a local client, it also fails as [`paths::trusted_run_dir`]
    /// does.
    pub fn workload(&self, name: &str) -> Result<WorkloadClient, Error> {
        let not_found = || {
            Error::new(ErrorCode::NotFound, format!("cannot find workload {name:?}"))
                .hint("`pollux ls` lists the workloads")
        };
        pollux_arbiter::validate_name(name).map_err(|_| not_found())?;
        let replica = |directory: &Path| {
            let endpoint = Endpoint::new(&paths::socket(directory, name));
            endpoint.is_listening().then_some(Route::Replica(endpoint))
        };
        let foreground = if self.remote.is_none() { replica(&paths::trusted_run_dir()?) } else { None };
        let route = foreground
            .or_else(|| Some(self.daemon()).filter(DaemonClient::is_listening).map(Route::Daemon))
            .or_else(|| replica(&paths::host_run_dir(&self.host_dir)))
            .or_else(|| self.is_in_cluster().then(|| Route::Daemon(self.daemon())));
        Ok(WorkloadClient { name: name.into(), side: Side::Primary, route: route.ok_or_else(not_found)? })
    }

    /// Whether `workload` is a process of this user in the foreground, whose specification no daemon has supplied.
    #[must_use]
    pub fn is_foreground(&self, workload: &WorkloadClient) -> bool {
        let Route::Replica(endpoint) = &workload.route else { return false };
        let directory = paths::run_dir();
        endpoint.socket == paths::socket(&directory, &workload.name)
            && directory != paths::host_run_dir(&self.host_dir)
            && paths::check_private(&directory, rustix::process::geteuid().as_raw()).is_ok()
    }

    /// This user's foreground workloads, sorted by name. A remote cluster has none.
    ///
    /// Fails as [`paths::trusted_run_dir`] does.
    pub fn foreground_workloads(&self) -> Result<Vec<WorkloadClient>, Error> {
        if self.remote.is_some() {
            return Ok(Vec::new());
        }
        Ok(listening_sockets(&paths::trusted_run_dir()?).iter().map(|path| WorkloadClient::for_socket(path)).collect())
    }

    /// All replicas on this host: the foreground workloads, then those of the daemon.
    ///
    /// Fails as [`Client::foreground_workloads`] does.
    pub fn local_replicas(&self) -> Result<Vec<WorkloadClient>, Error> {
        let mut replicas = self.foreground_workloads()?;
        let daemon_run_dir = paths::host_run_dir(&self.host_dir);
        if daemon_run_dir != paths::run_dir() {
            replicas.extend(listening_sockets(&daemon_run_dir).iter().map(|path| WorkloadClient::for_socket(path)));
        }
        Ok(replicas)
    }
}

fn listening_sockets(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut sockets: Vec<_> = entries.map(|entry| entry.path()).collect();
    sockets.retain(|path| {
        path.extension() == Some(paths::REPLICA_EXTENSION.as_ref()) && Endpoint::new(path).is_listening()
    });
    sockets.sort();
    sockets
}
