//! Client for the HTTP API of a daemon, on its Unix socket or over TLS. docs/reference/openapi.json describes the API.

mod http;
mod remote;

pub use http::{MAX_JSON_BYTES, SESSION_PROTOCOL, fuzz_response};
pub use remote::{Remote, enable_keepalive};

use crate::archive::Archive;
use crate::client::Connection;
use crate::error::{Error, ErrorCode};
use crate::management::{
    Applied, HostList, Job, JobState, ListenerInfo, ListenerSettings, NewToken, ProtectionRequest, RecoveryRequest,
    StoreInfo, StoreMoveRequest, TokenInfo, TokenRole, WebhookInfo, WebhookSettings,
};
use crate::request::{ReplicaRequest, Side, Task};
use crate::response::Returns;
use crate::status::{Check, CopyInfo, LoggedEvent, WorkloadInfo};
use crate::units::Interval;
use crate::volume::{VolumeInfo, VolumeRequest, VolumeSettings};
use crate::{Endpoint, StorageRequest, paths};
use http::{Body, Transport};
use pollux_cluster::HostName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

/// How long a response may take by default. It covers a slow read of the store and a connection to another host.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a wait for a job continues while the daemon is unreachable, and how often it tries.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Writes the tar archive with a workload's specification and files.
type WriteArchive<'a> = &'a dyn Fn(&mut dyn Write) -> io::Result<()>;

/// A client for one cluster. `crates/base/api/examples/switchover.rs` is a complete program that uses it.
///
/// A request that takes time returns a [`Job`] when the cluster has accepted it. [`Self::wait`] returns its result.
///
/// Every request can fail with these [codes](ErrorCode), and each method names its other ones:
///
/// - `Unreachable` if no daemon responds in time, and `StoreUnavailable` if the store does not. A change may have been
///   made in both cases.
/// - `Unauthenticated` if a remote daemon refuses the token, and `PermissionDenied` if the token lacks the role.
/// - `NotFound` if the workload, volume, host, job or token that the request names does not exist.
/// - `Failed` if the response cannot be decoded.
#[derive(Clone, Debug)]
pub struct DaemonClient {
    transport: Transport,
    timeout: Option<Duration>,
}

/// Percent-encodes a path segment or a query value (RFC 3986, 2.1).
fn encode(text: &str) -> String {
    let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    text.bytes()
        .map(|byte| if is_unreserved(byte) { char::from(byte).into() } else { format!("%{byte:02X}") })
        .collect()
}

fn workload_path(name: &str, rest: impl std::fmt::Display) -> String {
    format!("/v1/workloads/{}{rest}", encode(name))
}

fn timeout_query(timeout: Option<Interval>) -> String {
    timeout.map(|timeout| format!("?timeout={}", encode(&timeout.to_string()))).unwrap_or_default()
}

fn json_body(value: &impl Serialize) -> Result<Body<'static>, Error> {
    serde_json::to_vec(value).map(Body::Json).map_err(|error| Error::without_hint(&error))
}

impl DaemonClient {
    /// A client for the daemon whose state directory is `host_dir`. It waits 30 s for a response.
    #[must_use]
    pub fn local(host_dir: &Path) -> Self {
        Self { transport: Transport::Unix(paths::daemon_socket(host_dir)), timeout: Some(DEFAULT_TIMEOUT) }
    }

    /// A client for the first host of `remote` that accepts a connection. It waits 30 s for a response.
    #[must_use]
    pub fn remote(remote: Remote) -> Self {
        Self { transport: Transport::Tls(remote), timeout: Some(DEFAULT_TIMEOUT) }
    }

    /// Changes how long each response may take; `None` for no limit.
    #[must_use]
    pub fn with_timeout(self, timeout: Option<Duration>) -> Self {
        Self { timeout, ..self }
    }

    /// Whether a local daemon listens on its socket, even a suspended one, or one that has been killed and has not
    /// exited yet. Always true for a remote one.
    #[must_use]
    pub fn is_listening(&self) -> bool {
        match &self.transport {
            Transport::Unix(socket) => Endpoint::new(socket).is_listening(),
            Transport::Tls(_) => true,
        }
    }

    /// Identifies the cluster by what the user has configured, because a daemon could claim to be another's.
    pub(crate) fn destination(&self) -> String {
        match &self.transport {
            Transport::Unix(socket) => serde_json::json!(socket.to_string_lossy()).to_string(),
            Transport::Tls(Remote { hosts, ca, token: _ }) => serde_json::json!([hosts, ca]).to_string(),
        }
    }

    fn send<T: DeserializeOwned>(&self, method: &str, target: &str, body: Body<'_>) -> Result<T, Error> {
        self.transport.call((method, target), body, self.timeout)
    }

    fn get<T: DeserializeOwned>(&self, target: &str) -> Result<T, Error> {
        self.send("GET", target, Body::None)
    }

    fn post<T: DeserializeOwned>(&self, target: &str) -> Result<T, Error> {
        self.send("POST", target, Body::None)
    }

    fn delete<T: DeserializeOwned>(&self, target: &str) -> Result<T, Error> {
        self.send("DELETE", target, Body::None)
    }

    /// The role that the daemon gives this client. A local daemon responds without the store.
    pub fn role(&self) -> Result<TokenRole, Error> {
        self.get("/v1/role")
    }

    /// All workloads of the cluster.
    pub fn list(&self) -> Result<Vec<WorkloadInfo>, Error> {
        self.get("/v1/workloads")
    }

    /// One workload.
    pub fn workload(&self, name: &str) -> Result<WorkloadInfo, Error> {
        self.get(&workload_path(name, ""))
    }

    /// Creates a stopped workload. Fails with `AlreadyExists` if the name is taken, with `InvalidSpec` if the
    /// specification cannot be used, and with `NoSpace` if the host has no room for its files.
    pub fn create(&self, archive: &Archive) -> Result<(), Error> {
        self.upload("POST", "/v1/workloads", archive)
    }

    /// Replaces a workload's specification, and restarts it if a change requires that. See
    /// [`Archive::spec_for_update`].
    ///
    /// Fails before anything stops: with `InvalidSpec` if the change is impossible, with `NetworkError` if a new port is
    /// taken, with `NoSpace` if a host lacks room, and with `WrongState` if another change came first.
    pub fn apply(&self, archive: &Archive, is_dry_run: bool) -> Result<Applied, Error> {
        self.upload("PUT", &workload_path(archive.name(), format_args!("?dry_run={is_dry_run}")), archive)
    }

    /// Returns a workload to its previous specification. Fails with `WrongState` if it has none, and otherwise like
    /// [`Self::apply`].
    pub fn roll_back(&self, name: &str) -> Result<Applied, Error> {
        self.transport.call(("POST", &workload_path(name, "/rollback")), Body::None, None)
    }

    /// Sends `archive` without the images that the daemon has.
    fn upload<T: DeserializeOwned>(&self, method: &str, target: &str, archive: &Archive) -> Result<T, Error> {
        let attempt = |stored_images: &[String]| {
            self.transport.call((method, target), Body::Tar(&|to| archive.write(stored_images, to)), None)
        };
        match attempt(&self.images()?) {
            // The daemon has just removed its copy, or has found it damaged.
            Err(error) if error.code == ErrorCode::ImageError => attempt(&[]),
            result => result,
        }
    }

    /// The SHA-256 digests of the images in the host's store, in hexadecimal.
    pub fn images(&self) -> Result<Vec<String>, Error> {
        self.get("/v1/images")
    }

    /// Starts a workload on the host that has its newest disks. Fails with `WrongState` while it is being removed.
    pub fn start(&self, name: &str) -> Result<Job, Error> {
        self.post(&workload_path(name, "/start"))
    }

    /// Asks the guest to shut down, and stops it after `timeout`. The default is the specification's. Fails with
    /// `WrongState` while the workload is being removed.
    pub fn stop(&self, name: &str, timeout: Option<Interval>) -> Result<Job, Error> {
        self.post(&workload_path(name, format_args!("/stop{}", timeout_query(timeout))))
    }

    /// Like [`Self::stop`] and then [`Self::start`], as one change. Fails as they do.
    pub fn restart(&self, name: &str, timeout: Option<Interval>) -> Result<Job, Error> {
        self.post(&workload_path(name, format_args!("/restart{}", timeout_query(timeout))))
    }

    /// Removes a stopped workload from all hosts. Its named volumes stay. Unless `delete_data` is true, so do its
    /// anonymous ones, and a VM's disks are set aside. Fails with `WrongState` if it is not stopped.
    pub fn remove(&self, name: &str, delete_data: bool) -> Result<Job, Error> {
        self.delete(&workload_path(name, format_args!("?delete_data={delete_data}")))
    }

    /// Sets `protection.enabled`, and the strategy if one is given. Fails with `WrongState` for a change of the
    /// strategy while the workload is paused.
    pub fn protect(&self, name: &str, request: ProtectionRequest) -> Result<Job, Error> {
        self.send("PUT", &workload_path(name, "/protection"), json_body(&request)?)
    }

    /// Queues a switchover, a migration or a kill. Fails with `WrongState` if another task is in progress, or if the
    /// workload's state does not allow this one.
    pub fn queue_task(&self, name: &str, task: &Task) -> Result<Job, Error> {
        let operation = match task {
            Task::Switchover => "/switchover".into(),
            Task::Migrate { side, to } => format!("/migrate?side={side}&to={}", encode(&to.0)),
            Task::Kill { side } => format!("/test-failover?side={side}"),
        };
        self.post(&workload_path(name, operation))
    }

    /// The copies of a workload's disks, also after its removal.
    pub fn copies(&self, name: &str) -> Result<Vec<CopyInfo>, Error> {
        self.get(&workload_path(name, "/copies"))
    }

    /// Starts a workload from one copy of its disks.
    pub fn recover(&self, name: &str, request: &RecoveryRequest) -> Result<Job, Error> {
        self.send("POST", &workload_path(name, "/recover"), json_body(request)?)
    }

    /// Reads the resource at `rest` below a replica.
    pub(crate) fn get_replica<T: DeserializeOwned>(&self, (name, side): (&str, Side), rest: &str) -> Result<T, Error> {
        self.get(&workload_path(name, format_args!("/replicas/{side}{rest}")))
    }

    /// Sends a request to a replica. The log has an endpoint of its own, for which the role *read* is enough.
    pub(crate) fn connect_replica(
        &self,
        (name, side): (&str, Side),
        request: &ReplicaRequest,
    ) -> Result<Connection, Error> {
        if let ReplicaRequest::Logs { follow, container } = request {
            return self.connect_logs(name, container.as_deref(), format_args!("follow={follow}"));
        }
        let target = workload_path(name, format_args!("/replicas/{side}/session"));
        self.transport.upgrade(("POST", &target), json_body(request)?, self.timeout)
    }

    /// Sends a request for the files that a host keeps for a workload, and waits until it is done or its session has
    /// started.
    pub fn storage(&self, name: &str, request: &StorageRequest) -> Result<Connection, Error> {
        self.connect_storage(name, request)?.into_session()
    }

    /// Like [`Self::storage`], for a request that returns a value.
    pub fn query_storage<T: DeserializeOwned>(
        &self,
        name: &str,
        request: impl FnOnce(Returns<T>) -> StorageRequest,
    ) -> Result<T, Error> {
        self.connect_storage(name, &request(Returns::default()))?.into_response()
    }

    fn connect_storage(&self, name: &str, request: &StorageRequest) -> Result<Connection, Error> {
        self.transport.upgrade(("POST", &workload_path(name, "/storage/session")), json_body(request)?, self.timeout)
    }

    fn connect_logs(
        &self,
        name: &str,
        container: Option<&str>,
        query: std::fmt::Arguments<'_>,
    ) -> Result<Connection, Error> {
        let container = container.map(|container| format!("&container={}", encode(container))).unwrap_or_default();
        self.transport.upgrade(
            ("GET", &workload_path(name, format_args!("/logs?{query}{container}"))),
            Body::None,
            self.timeout,
        )
    }

    /// Opens the output of the `back`-th last run that has ended, counted from 1.
    pub fn previous_logs(&self, name: &str, container: Option<&str>, back: usize) -> Result<Connection, Error> {
        self.connect_logs(name, container, format_args!("previous={back}"))?.into_session()
    }

    /// All volumes of the cluster. `with_usage` asks their hosts how full they are.
    pub fn volumes(&self, with_usage: bool) -> Result<Vec<VolumeInfo>, Error> {
        self.get(&format!("/v1/volumes?usage={with_usage}"))
    }

    /// One volume, with its usage.
    pub fn volume(&self, name: &str) -> Result<VolumeInfo, Error> {
        self.get(&format!("/v1/volumes/{}", encode(name)))
    }

    /// Creates an empty volume. Fails with `AlreadyExists` if the name is taken.
    pub fn create_volume(&self, settings: &VolumeSettings) -> Result<(), Error> {
        self.send("POST", "/v1/volumes", json_body(settings)?)
    }

    /// Deletes a volume that no workload uses. `abandon` also deletes that of a stopped workload. Fails with
    /// `WrongState` for any other volume.
    pub fn remove_volume(&self, name: &str, abandon: bool) -> Result<(), Error> {
        self.delete(&format!("/v1/volumes/{}?abandon={abandon}", encode(name)))
    }

    /// Sends a request for the files of a volume, and waits until it is done or its session has started.
    pub fn open_volume(&self, name: &str, request: &VolumeRequest) -> Result<Connection, Error> {
        self.connect_volume(name, request)?.into_session()
    }

    /// Like [`Self::open_volume`], for a request that returns a value.
    pub fn query_volume<T: DeserializeOwned>(
        &self,
        name: &str,
        request: impl FnOnce(Returns<T>) -> VolumeRequest,
    ) -> Result<T, Error> {
        self.connect_volume(name, &request(Returns::default()))?.into_response()
    }

    fn connect_volume(&self, name: &str, request: &VolumeRequest) -> Result<Connection, Error> {
        let target = format!("/v1/volumes/{}/session", encode(name));
        self.transport.upgrade(("POST", &target), json_body(request)?, self.timeout)
    }

    /// The members of the cluster.
    pub fn hosts(&self) -> Result<HostList, Error> {
        self.get("/v1/hosts")
    }

    /// Moves all replicas off a host.
    pub fn drain(&self, host: &HostName) -> Result<Job, Error> {
        self.send("PUT", &format!("/v1/hosts/{}/drain", encode(&host.0)), Body::None)
    }

    /// The connections that would end with a host. Fails with `Unreachable` if its daemon does not respond.
    pub fn connections(&self, host: &HostName) -> Result<crate::HostConnections, Error> {
        self.get(&format!("/v1/hosts/{}/connections", encode(&host.0)))
    }

    /// Allows replicas on a host again.
    pub fn undo_drain(&self, host: &HostName) -> Result<(), Error> {
        self.delete(&format!("/v1/hosts/{}/drain", encode(&host.0)))
    }

    /// Removes a host from the cluster. `force` abandons disks that exist only on this host. Fails with
    /// `WrongState` if the cluster still needs the host.
    pub fn remove_host(&self, host: &HostName, force: bool) -> Result<(), Error> {
        self.delete(&format!("/v1/hosts/{}?force={force}", encode(&host.0)))
    }

    /// The events that the cluster still retains and whose sequence numbers are greater than `after`.
    pub fn events(&self, after: u64) -> Result<Vec<LoggedEvent>, Error> {
        self.get(&format!("/v1/events?after={after}"))
    }

    /// The cluster's webhook; `None` if it has none.
    pub fn webhook(&self) -> Result<Option<WebhookInfo>, Error> {
        self.get("/v1/webhook")
    }

    /// Makes the cluster post its events to a URL, instead of any earlier one. Fails with `InvalidSpec` if the URL
    /// cannot be used.
    pub fn set_webhook(&self, settings: &WebhookSettings) -> Result<WebhookInfo, Error> {
        self.send("PUT", "/v1/webhook", json_body(settings)?)
    }

    /// Removes the cluster's webhook, and drops its pending events. Fails with `NotFound` if there is none.
    pub fn remove_webhook(&self) -> Result<(), Error> {
        self.delete("/v1/webhook")
    }

    /// Checks the cluster.
    pub fn checks(&self) -> Result<Vec<Check>, Error> {
        self.get("/v1/checks")
    }

    /// Returns the metrics of the daemon's host, in the text format of Prometheus.
    pub fn metrics(&self) -> Result<Vec<u8>, Error> {
        let (_, text, _) = self.transport.exchange(("GET", "/metrics"), ("", Body::None), self.timeout)?;
        Ok(text)
    }

    /// The running and the recent jobs of this daemon.
    pub fn jobs(&self) -> Result<Vec<Job>, Error> {
        self.get("/v1/jobs")
    }

    /// Withdraws the request of a job. Fails with `WrongState` if it cannot be withdrawn.
    pub fn cancel_job(&self, id: u64) -> Result<Job, Error> {
        self.post(&format!("/v1/jobs/{id}/cancel"))
    }

    /// Waits until `job` has ended, and calls `on_progress` every two seconds until then.
    ///
    /// Fails with the job's error, or with `StateNotReached` if the job was cancelled or its daemon has exited. A daemon
    /// may be unreachable for 8 s. After a failure of the daemon, the cluster continues with the request.
    pub fn wait(&self, mut job: Job, mut on_progress: impl FnMut(&Job)) -> Result<Job, Error> {
        let mut reached_at = Instant::now();
        let error = |job: &Job, cause: &str| {
            Error::new(ErrorCode::StateNotReached, format!("cannot {} {}: {cause}", job.action, job.subject))
        };
        while job.state == JobState::Running {
            match self.get::<Job>(&format!("/v1/jobs/{}?wait=true", job.id)) {
                Ok(current) => {
                    job = current;
                    reached_at = Instant::now();
                }
                Err(cause) if cause.code == ErrorCode::Unreachable && reached_at.elapsed() < UNREACHABLE_TIMEOUT => {
                    std::thread::sleep(RETRY_INTERVAL);
                    continue;
                }
                Err(cause) if cause.code == ErrorCode::NotFound => {
                    let hint = "the cluster continues with the request; `pollux ls` shows the result";
                    return Err(error(&job, "the daemon that has accepted the request has exited").hint(hint));
                }
                Err(cause) => return Err(cause),
            }
            if job.state == JobState::Running {
                on_progress(&job);
            }
        }
        match job.state {
            JobState::Succeeded => Ok(job),
            _ => Err(job.error.clone().unwrap_or_else(|| error(&job, "the job was cancelled"))),
        }
    }

    /// The tokens of the HTTP API.
    pub fn tokens(&self) -> Result<Vec<TokenInfo>, Error> {
        self.get("/v1/tokens")
    }

    /// Creates a token that every host accepts. Fails with `AlreadyExists` if the name is taken, and with `InvalidSpec`
    /// if it is not a valid name.
    pub fn create_token(&self, token: &TokenInfo) -> Result<NewToken, Error> {
        self.send("POST", "/v1/tokens", json_body(token)?)
    }

    /// Revokes a token. Fails with `WrongState` if the caller's own token descends from it.
    pub fn revoke_token(&self, name: &str) -> Result<(), Error> {
        self.delete(&format!("/v1/tokens/{}", encode(name)))
    }

    /// How clients reach this daemon on TCP.
    pub fn listener(&self) -> Result<ListenerInfo, Error> {
        self.get("/v1/listener")
    }

    /// Makes a local daemon serve the API on TCP, now and after each start. Fails with `PermissionDenied` for a remote
    /// daemon, and with `AddressInUse` or `NetworkError` if the daemon cannot listen.
    pub fn listen(&self, settings: &ListenerSettings) -> Result<ListenerInfo, Error> {
        self.send("PUT", "/v1/listener", json_body(settings)?)
    }

    /// Makes a local daemon serve only its Unix socket. Fails with `PermissionDenied` for a remote one.
    pub fn close_listener(&self) -> Result<(), Error> {
        self.delete("/v1/listener")
    }

    /// Where the store is, and which hosts do not respond. Fails with `PermissionDenied` for a remote daemon.
    pub fn store(&self) -> Result<StoreInfo, Error> {
        self.get("/v1/store")
    }

    /// Moves the store, and returns its URL. Fails with `Unreachable` if a host cannot use the target or a silent one is not
    /// confirmed to be off, with `AlreadyExists` if the target has another cluster's store, with `WrongState` during
    /// another move, and with `PermissionDenied` for a remote daemon.
    pub fn move_store(&self, request: &StoreMoveRequest) -> Result<String, Error> {
        self.transport.call(("POST", "/v1/store/move"), json_body(request)?, None)
    }

    /// Makes a local daemon exit. Its replicas keep running. Fails with `PermissionDenied` for a remote one.
    pub fn exit(&self) -> Result<(), Error> {
        self.post("/v1/shutdown")
    }

    /// Prepares a local daemon's host for going down, and makes the daemon exit. It waits at most `drain_timeout` for its
    /// replicas to move. It then hands the remaining primaries over, or shuts their workloads down until the host returns.
    /// Returns all lines of its [progress](Self::shutdown_progress). Fails with `PermissionDenied` for a remote daemon.
    pub fn shut_down(&self, drain_timeout: Duration) -> Result<Vec<String>, Error> {
        let timeout_s = drain_timeout.as_secs_f64().ceil();
        let progress: Option<_> = self.post(&format!("/v1/shutdown?stop_replicas=true&drain_timeout_s={timeout_s}"))?;
        Ok(progress.unwrap_or_default())
    }

    /// What a local daemon's shutdown has waited for so far, and what it has given up, as lines for an operator.
    pub fn shutdown_progress(&self) -> Result<Vec<String>, Error> {
        self.get("/v1/shutdown")
    }
}
