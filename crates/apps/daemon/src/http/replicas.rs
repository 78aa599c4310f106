//! The routes that lead to a workload's replicas, on whichever host they run.
//!
//! A *session* is an HTTP upgrade (RFC 9110, 7.8) to the framing of `pollux_api::wire`. The daemon relays it unparsed.

use super::audit::Detail;
use super::caller::{Caller, ConnectionPermit};
use super::routing::routes;
use super::{ApiError, App, Reply};
use crate::requests::forward::Destination;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response as HttpResponse};
use axum::{Extension, Json};
use futures_util::StreamExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use pollux_api::{
    Error, ErrorCode, LogEvent, LogStart, ReadRequest, ReadResponse, ReplicaRequest, ReplicaStatus, SESSION_PROTOCOL,
    Side, StorageRequest, UnsupportedSyscall,
};
use pollux_replica::ErrorExt;
use serde::Deserialize;
use std::net::Shutdown;
use std::num::NonZeroUsize;
use std::os::unix::net::UnixStream;
use std::pin::pin;

routes! {
    get "/v1/workloads/{name}/replicas/{side}" => get_replica,
    get "/v1/workloads/{name}/replicas/{side}/unsupported" => list_unsupported,
    post "/v1/workloads/{name}/replicas/{side}/read" => read_memory,
    post "/v1/workloads/{name}/replicas/{side}/session" => open_session,
    post "/v1/workloads/{name}/storage/session" => open_storage,
    get "/v1/workloads/{name}/logs" => get_logs,
}

/// Show the status of a replica, with its lag, output delay, join progress and findings.
#[utoipa::path(get, path = "/v1/workloads/{name}/replicas/{side}", tag = "replicas", responses((status = 200, description = "From the replica itself.", body = ReplicaStatus)))]
async fn get_replica(State(app): State<App>, Path((name, side)): Path<(String, Side)>) -> Reply<ReplicaStatus> {
    app.run(move |handler| handler.replica_status(&name, side)).await.map(Json)
}

/// List the syscalls that a native workload has used and that the library OS lacks.
#[utoipa::path(get, path = "/v1/workloads/{name}/replicas/{side}/unsupported", tag = "replicas", responses((status = 200, description = "From the replica itself.", body = Vec<UnsupportedSyscall>)))]
async fn list_unsupported(
    State(app): State<App>,
    Path((name, side)): Path<(String, Side)>,
) -> Reply<Vec<UnsupportedSyscall>> {
    let list = app.run(move |handler| {
        handler.query(name, |returns| Destination::Replica(side, ReplicaRequest::Unsupported(returns)))
    });
    list.await.map(Json)
}

/// Read values in the memory of a process, all at one instant, as `pollux observe read` does.
///
/// It changes nothing, but memory may hold secrets, so it needs the role `admin`. Read from the backup if there is one.
#[utoipa::path(post, path = "/v1/workloads/{name}/replicas/{side}/read", tag = "replicas", request_body = ReadRequest, responses((status = 200, description = "A value that cannot be read has an error.", body = ReadResponse)))]
async fn read_memory(
    State(app): State<App>,
    Path((name, side)): Path<(String, Side)>,
    Json(request): Json<ReadRequest>,
) -> Result<impl IntoResponse, ApiError> {
    let response = app.run(move |handler| handler.read_memory(&name, side, &request)).await?;
    Ok((Extension(Detail::Unchanged), Json(response)))
}

/// Returns the pending upgrade, if the request asks for a session.
fn take_upgrade(head: &mut Parts) -> Option<OnUpgrade> {
    head.headers.get(header::UPGRADE).filter(|protocol| *protocol == SESSION_PROTOCOL)?;
    head.extensions.remove()
}

pub(super) fn require_upgrade(head: &mut Parts) -> Result<OnUpgrade, Error> {
    let message = format!("cannot open a session: the request has no header `Upgrade: {SESSION_PROTOCOL}`");
    take_upgrade(head).ok_or_else(|| Error::new(ErrorCode::Unsupported, message))
}

/// Accepts the upgrade, and then relays between the client and `destination`.
pub(super) fn start_session(
    app: App,
    (upgrade, head): (OnUpgrade, Parts),
    name: String,
    destination: Destination,
) -> Result<HttpResponse, ApiError> {
    let connect = || {
        let socket = app.handler().spawn_forward(name, destination)?;
        socket.set_nonblocking(true)?;
        tokio::net::UnixStream::from_std(socket)
    };
    let replica = connect().map_err(|error| Error::from_chain(&error))?;
    let caller = head.extensions.get::<Caller>().cloned();
    let permit = head.extensions.get::<ConnectionPermit>().cloned();
    tokio::spawn(async move {
        let (Ok(client), Some(caller), _permit) = (upgrade.await, caller, permit) else { return };
        let mut client = TokioIo::new(client);
        let mut replica = replica;
        let relay = tokio::io::copy_bidirectional(&mut client, &mut replica);
        futures_util::future::select(pin!(relay), pin!(caller.revoked(app))).await;
    });
    let headers = [(header::CONNECTION, "Upgrade"), (header::UPGRADE, SESSION_PROTOCOL)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

/// Send a request to a replica, and turn the connection into a session with it.
///
/// This carries `pollux exec`, `console` and the observers. It needs the headers `Connection: Upgrade` and
/// `Upgrade: pollux-session`. Each message of the session is a line of JSON; if it has a payload, the line ends with a tab
/// and the payload's length. The messages may change between versions.
#[utoipa::path(post, path = "/v1/workloads/{name}/replicas/{side}/session", tag = "replicas", request_body = ReplicaRequest, responses((status = 101, description = "The session has started.")))]
async fn open_session(
    State(app): State<App>,
    Path((name, side)): Path<(String, Side)>,
    mut head: Parts,
    Json(request): Json<ReplicaRequest>,
) -> Result<impl IntoResponse, ApiError> {
    let upgrade = require_upgrade(&mut head)?;
    let detail = match &request {
        // An observer sends these every second.
        ReplicaRequest::Status(_)
        | ReplicaRequest::Spec(_)
        | ReplicaRequest::Findings { .. }
        | ReplicaRequest::Inspect
        | ReplicaRequest::Observe { .. } => Detail::Unchanged,
        other => variant_name(other),
    };
    Ok((Extension(detail), start_session(app, (upgrade, head), name, Destination::Replica(side, request))))
}

/// Read a host's part of a workload's history, or delete the disks that it has set aside.
///
/// The connection becomes a session, as with a replica.
#[utoipa::path(post, path = "/v1/workloads/{name}/storage/session", tag = "replicas", request_body = StorageRequest, responses((status = 101, description = "The session has started.")))]
async fn open_storage(
    State(app): State<App>,
    Path(name): Path<String>,
    mut head: Parts,
    Json(request): Json<StorageRequest>,
) -> Result<impl IntoResponse, ApiError> {
    let upgrade = require_upgrade(&mut head)?;
    let detail = match request {
        StorageRequest::ListHistory { .. } => Detail::Unchanged,
        _ => variant_name(&request),
    };
    Ok((Extension(detail), start_session(app, (upgrade, head), name, Destination::Storage(request))))
}

/// Leaves out the fields, because the arguments of a program may be secret.
pub(super) fn variant_name(request: &impl std::fmt::Debug) -> Detail {
    Detail::Subject(
        format!("{request:?}").chars().take_while(char::is_ascii_alphabetic).collect::<String>().to_lowercase(),
    )
}

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
struct LogsQuery {
    /// Keep sending until the workload exits or moves to another host.
    #[serde(default)]
    follow: bool,
    /// Send the output of the N-th last run that has ended, which has no continuation to follow.
    #[param(value_type = Option<u32>, minimum = 1)]
    previous: Option<NonZeroUsize>,
    /// Send only the output of this container, without its name before each line.
    container: Option<String>,
}

/// Ends the reader of a session when the client has disconnected.
struct ShutdownOnDrop(UnixStream);

impl Drop for ShutdownOnDrop {
    fn drop(&mut self) {
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

/// Read a workload's recent output.
///
/// With the upgrade headers of a session, the output comes as its messages.
#[utoipa::path(get, path = "/v1/workloads/{name}/logs", tag = "replicas", params(LogsQuery), responses(
    (status = 200, description = "The bytes as the workload has written them.", content_type = "text/plain", body = String),
    (status = 101, description = "The session has started.")
))]
async fn get_logs(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    Query(query): Query<LogsQuery>,
    mut head: Parts,
) -> Result<HttpResponse, ApiError> {
    let destination = match query.previous {
        Some(back) => Destination::EarlierRun { back: back.get(), container: query.container },
        None => Destination::Replica(
            Side::Primary,
            ReplicaRequest::Logs { follow: query.follow, container: query.container },
        ),
    };
    if let Some(upgrade) = take_upgrade(&mut head) {
        return start_session(app, (upgrade, head), name, destination);
    }
    let mut connection = app.run(move |handler| handler.open(name, destination)).await?;
    let socket = connection.stream().set_read_timeout(None).and_then(|()| connection.stream().try_clone());
    let socket = ShutdownOnDrop(socket.map_err(|error| Error::from_chain(&error))?);
    let (sender, chunks) = tokio::sync::mpsc::channel(1);
    tokio::task::spawn_blocking(move || {
        if connection.receive::<LogStart>().is_err() {
            return;
        }
        while let Ok((LogEvent::Part(_), bytes)) = connection.receive() {
            if sender.blocking_send(bytes).is_err() {
                break;
            }
        }
    });
    let output = futures_util::stream::unfold((chunks, socket), |(mut chunks, socket)| async {
        Some((Ok::<_, Error>(chunks.recv().await?), (chunks, socket)))
    });
    let body = Body::from_stream(output.take_until(caller.revoked(app)));
    Ok(([(header::CONTENT_TYPE, "text/plain; charset=utf-8")], body).into_response())
}
