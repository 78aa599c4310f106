//! Client for the control API of daemons, replicas and virtual network switches.

use crate::error::{Error, ErrorCode};
use crate::request::{ReplicaRequest, Request, Response, Side, StreamRequest};
use crate::spec::Spec;
use crate::status::{LoggedEvent, ReplicaStatus, SwitchStatus, WorkloadInfo};
use crate::{paths, wire};
use std::io::{self, BufReader, ErrorKind};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a response may take by default. It covers a slow read of the store and a connection to another host.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// The socket of a daemon, replica or switch.
#[derive(Clone, Debug)]
pub struct Endpoint {
    socket: PathBuf,
    timeout: Option<Duration>,
}

/// An open connection, after its first response.
#[derive(Debug)]
pub struct Connection {
    reader: BufReader<UnixStream>,
    socket: PathBuf,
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

    /// The socket's path.
    #[must_use]
    pub fn socket(&self) -> &Path {
        &self.socket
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

    /// Sends a request and returns the first response. An error response becomes `Err`; a failure of the connection has
    /// the code `Unreachable`.
    pub fn open(&self, request: &Request) -> Result<(Response, Connection), Error> {
        let connect = || {
            let stream = pollux_fs::socket::connect_within(&self.socket, self.timeout.unwrap_or(DEFAULT_TIMEOUT))?;
            stream.set_read_timeout(self.timeout)?;
            wire::send(&stream, request, &[])?;
            Ok(stream)
        };
        let stream = connect().map_err(|error| unreachable_error(&self.socket, &error))?;
        let mut connection = Connection { reader: BufReader::new(stream), socket: self.socket.clone() };
        Ok((connection.receive()?.0, connection))
    }

    /// Like [`Endpoint::open`], for a request that has one response.
    pub fn call(&self, request: &Request) -> Result<Response, Error> {
        Ok(self.open(request)?.0)
    }

    /// All workloads of the daemon's cluster.
    pub fn list(&self) -> Result<Vec<WorkloadInfo>, Error> {
        match self.call(&Request::List)? {
            Response::Workloads(workloads) => Ok(workloads),
            other => Err(other.into_unexpected_error()),
        }
    }

    /// The events that the daemon's cluster still retains and whose sequence numbers are greater than `after`.
    pub fn events(&self, after: u64) -> Result<Vec<LoggedEvent>, Error> {
        match self.call(&Request::Events { after })? {
            Response::Events(events) => Ok(events),
            other => Err(other.into_unexpected_error()),
        }
    }

    /// The counters of the switch.
    pub fn switch_status(&self) -> Result<SwitchStatus, Error> {
        match self.call(&Request::SwitchStatus)? {
            Response::Switch(status) => Ok(status),
            other => Err(other.into_unexpected_error()),
        }
    }
}

fn unreachable_error(socket: &Path, error: &io::Error) -> Error {
    let cause = match error.kind() {
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => {
            "the connection was closed".into()
        }
        ErrorKind::WouldBlock | ErrorKind::TimedOut => "timed out".into(),
        _ => error.to_string(),
    };
    let error = Error::new(ErrorCode::Unreachable, format!("cannot reach {}: {cause}", socket.display()));
    if socket.ends_with(paths::daemon_socket(Path::new(""))) {
        error.hint("if the daemon is not running, start it with `pollux serve daemon --detach`")
    } else {
        error
    }
}

impl Response {
    /// The error for a response that does not belong to the request.
    #[must_use]
    pub fn into_unexpected_error(self) -> Error {
        Error::new(ErrorCode::Failed, format!("cannot use the response {self:?}"))
            .hint("use the same version of Pollux for client and server")
    }
}

impl Connection {
    /// Reads the next response and its payload. An error response becomes `Err`.
    pub fn receive(&mut self) -> Result<(Response, Vec<u8>), Error> {
        match wire::receive(&mut self.reader).map_err(|error| unreachable_error(&self.socket, &error))? {
            (Response::Error(error), _) => Err(error),
            message => Ok(message),
        }
    }

    /// Sends a message in a streaming session (console, logs, exec or inspection).
    pub fn send(&self, request: &StreamRequest, payload: &[u8]) -> Result<(), Error> {
        wire::send(self.reader.get_ref(), request, payload).map_err(|error| unreachable_error(&self.socket, &error))
    }

    /// The socket, to send from other threads or to shut down.
    #[must_use]
    pub fn stream(&self) -> &UnixStream {
        self.reader.get_ref()
    }
}

/// A client for one workload: its name, and the endpoint that serves requests for it.
#[derive(Clone, Debug)]
pub struct WorkloadClient {
    pub name: String,
    /// The replica that [`ReplicaRequest`]s go to, if the endpoint is a daemon.
    pub side: Side,
    pub endpoint: Endpoint,
}

impl WorkloadClient {
    /// Returns a client for the replica that listens on `socket`. The workload's name is the stem of the socket file.
    #[must_use]
    pub fn for_socket(socket: &Path) -> Self {
        let name = socket.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        Self { name, side: Side::Primary, endpoint: Endpoint::new(socket) }
    }

    /// See [`Endpoint::with_timeout`].
    #[must_use]
    pub fn with_timeout(self, timeout: Option<Duration>) -> Self {
        Self { endpoint: self.endpoint.with_timeout(timeout), ..self }
    }

    /// Sends a request to the replica; see [`Endpoint::open`].
    pub fn open(&self, request: ReplicaRequest) -> Result<(Response, Connection), Error> {
        self.endpoint.open(&Request::Replica { name: self.name.clone(), side: self.side, request })
    }

    /// Like [`WorkloadClient::open`], for a request that has one response.
    pub fn call(&self, request: ReplicaRequest) -> Result<Response, Error> {
        Ok(self.open(request)?.0)
    }

    /// The state of the workload.
    pub fn info(&self) -> Result<WorkloadInfo, Error> {
        match self.endpoint.call(&Request::Get { name: self.name.clone() })? {
            Response::Workload(info) => Ok(*info),
            other => Err(other.into_unexpected_error()),
        }
    }

    /// The status of the replica.
    pub fn status(&self) -> Result<ReplicaStatus, Error> {
        match self.call(ReplicaRequest::Status)? {
            Response::Status(status) => Ok(*status),
            other => Err(other.into_unexpected_error()),
        }
    }

    /// The specification that the replica runs with.
    pub fn spec(&self) -> Result<Spec, Error> {
        match self.call(ReplicaRequest::Spec)? {
            Response::Spec(spec) => Ok(*spec),
            other => Err(other.into_unexpected_error()),
        }
    }
}

/// Finds the daemon, the replicas and the switches of this host.
#[derive(Clone, Debug)]
pub struct Client {
    /// The daemon's state directory.
    pub host_dir: PathBuf,
}

impl Client {
    /// The endpoint of this host's daemon, whether or not it runs.
    #[must_use]
    pub fn daemon(&self) -> Endpoint {
        Endpoint::new(&paths::daemon_socket(&self.host_dir))
    }

    /// Whether `pollux cluster init` or `join` has made this host a member.
    #[must_use]
    pub fn is_in_cluster(&self) -> bool {
        self.host_dir.join("host.json").exists()
    }

    /// Finds a workload, first among those that this user runs in the foreground, then through the daemon. While the
    /// daemon is not running, its replicas on this host are reached directly.
    pub fn workload(&self, name: &str) -> Result<WorkloadClient, Error> {
        let not_found = || {
            Error::new(ErrorCode::NotFound, format!("cannot find workload {name:?}"))
                .hint("`pollux ls` lists the workloads")
        };
        pollux_arbiter::validate_name(name).map_err(|_| not_found())?;
        let replica = |directory: &Path| Endpoint::new(&paths::socket(directory, name, paths::REPLICA_EXTENSION));
        let candidates =
            [replica(&paths::trusted_run_dir()?), self.daemon(), replica(&paths::host_run_dir(&self.host_dir))];
        let endpoint = candidates.into_iter().find(Endpoint::is_listening);
        let endpoint = endpoint.or_else(|| self.is_in_cluster().then(|| self.daemon())).ok_or_else(not_found)?;
        Ok(WorkloadClient { name: name.into(), side: Side::Primary, endpoint })
    }

    /// This user's foreground workloads, sorted by name.
    pub fn foreground_workloads(&self) -> Result<Vec<WorkloadClient>, Error> {
        Ok(listening_sockets(&paths::trusted_run_dir()?, paths::REPLICA_EXTENSION)
            .iter()
            .map(|path| WorkloadClient::for_socket(path))
            .collect())
    }

    /// All replicas on this host: the foreground workloads, then those of the daemon.
    pub fn local_replicas(&self) -> Result<Vec<WorkloadClient>, Error> {
        let mut replicas = self.foreground_workloads()?;
        let daemon_run_dir = paths::host_run_dir(&self.host_dir);
        if daemon_run_dir != paths::run_dir() {
            replicas.extend(
                listening_sockets(&daemon_run_dir, paths::REPLICA_EXTENSION)
                    .iter()
                    .map(|path| WorkloadClient::for_socket(path)),
            );
        }
        Ok(replicas)
    }

    /// This user's switches, sorted by name.
    pub fn switches(&self) -> Result<Vec<(String, Endpoint)>, Error> {
        let name_and_endpoint = |path: PathBuf| (WorkloadClient::for_socket(&path).name, Endpoint::new(&path));
        Ok(listening_sockets(&paths::trusted_run_dir()?, paths::SWITCH_EXTENSION)
            .into_iter()
            .map(name_and_endpoint)
            .collect())
    }
}

fn listening_sockets(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut sockets: Vec<_> = entries.map(|entry| entry.path()).collect();
    sockets.retain(|path| path.extension() == Some(extension.as_ref()) && Endpoint::new(path).is_listening());
    sockets.sort();
    sockets
}
