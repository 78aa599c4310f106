//! The routes for the API itself: its description, its tokens and its listener; and for the exit of the daemon.

use super::audit::Detail;
use super::caller::{Caller, ConnectionPermit};
use super::listener::SavedSettings;
use super::routing::routes;
use super::{ApiError, App, Reply};
use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::{Extension, Json};
use pollux_api::{Error, ErrorCode, ListenerInfo, ListenerSettings, NewToken, TokenInfo, TokenRole};
use serde::Deserialize;

pub(super) const DOCUMENT: &str = include_str!("../../../../../docs/reference/openapi.json");

routes! {
    get "/v1/openapi.json" => get_document,
    get "/v1/role" => get_role,
    get "/v1/tokens" => list_tokens,
    post "/v1/tokens" => create_token,
    delete "/v1/tokens/{name}" => revoke_token,
    get "/v1/listener" => get_listener,
    put "/v1/listener" => set_listener,
    delete "/v1/listener" => close_listener,
    get "/v1/shutdown" => get_shutdown_progress,
    post "/v1/shutdown" => shut_down,
}

/// Read this document.
#[utoipa::path(get, path = "/v1/openapi.json", tag = "api", responses((status = 200, description = "OpenAPI 3.1.", content_type = "application/json", body = Object)))]
async fn get_document() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], DOCUMENT)
}

/// Show the role of the request's sender.
#[utoipa::path(get, path = "/v1/role", tag = "api", responses((status = 200, description = "`admin` on the Unix socket.", body = TokenRole)))]
async fn get_role(Extension(caller): Extension<Caller>) -> Json<TokenRole> {
    Json(if caller.is_admin() { TokenRole::Admin } else { TokenRole::Read })
}

/// List the tokens.
#[utoipa::path(get, path = "/v1/tokens", tag = "api", responses((status = 200, description = "Sorted by name.", body = Vec<TokenInfo>)))]
async fn list_tokens(State(app): State<App>) -> Reply<Vec<TokenInfo>> {
    let snapshot = app.run(|handler| handler.shared.wait_fresh()).await?;
    Ok(Json(snapshot.records.tokens.values().map(|(_, record)| record.info.clone()).collect()))
}

/// Create a token that every host accepts.
#[utoipa::path(post, path = "/v1/tokens", tag = "api", request_body = TokenInfo, responses((status = 201, description = "The token cannot be read again.", body = NewToken)))]
async fn create_token(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Json(info): Json<TokenInfo>,
) -> impl IntoResponse {
    let subject = Detail::Subject(info.name.chars().take(64).collect());
    let token: Result<NewToken, _> = match caller.check_expiry(&info) {
        Ok(()) => app.run(move |handler| handler.create_token(info, caller.digest())).await,
        Err(error) => Err(error.into()),
    };
    (Extension(subject), token.map(|token| (StatusCode::CREATED, Json(token))))
}

/// Revoke a token other than the request's own.
///
/// The tokens that it has created are revoked too, and so are theirs. Their open streams and sessions end.
/// A host that cannot read the store accepts the token until it can.
#[utoipa::path(delete, path = "/v1/tokens/{name}", tag = "api", responses((status = 204, description = "Revoked.")))]
async fn revoke_token(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    app.run(move |handler| handler.revoke_token(&name, caller.digest())).await.map(|()| StatusCode::NO_CONTENT)
}

/// Show how clients reach this daemon on TCP.
#[utoipa::path(get, path = "/v1/listener", tag = "api", responses((status = 200, description = "The URL and the CA.", body = ListenerInfo)))]
async fn get_listener(State(app): State<App>) -> Reply<ListenerInfo> {
    let ca = app.run(|handler| handler.authority()).await?.chain;
    let url = app.handler().shared.lock().api_url.clone();
    Ok(Json(ListenerInfo { url, ca }))
}

/// Serve the API on TCP, now and after each start. Only on the Unix socket.
#[utoipa::path(put, path = "/v1/listener", tag = "api", request_body = ListenerSettings, responses((status = 200, description = "The daemon listens.", body = ListenerInfo)))]
async fn set_listener(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Json(settings): Json<ListenerSettings>,
) -> Reply<ListenerInfo> {
    caller.require_local()?;
    let is_name = |name: &&String| tokio_rustls::rustls::pki_types::ServerName::try_from(name.as_str()).is_ok();
    if let Some(name) = settings.names.iter().find(|name| !is_name(name)) {
        return Err(Error::new(
            ErrorCode::InvalidSpec,
            format!("cannot listen: {name:?} is no DNS name or IP address"),
        )
        .into());
    }
    let authority = app.run(|handler| handler.authority()).await?;
    app.set_listener(Some(SavedSettings { settings, authority })).await?;
    get_listener(State(app)).await
}

/// Stop serving the API on TCP. Only on the Unix socket.
#[utoipa::path(delete, path = "/v1/listener", tag = "api", responses((status = 204, description = "The daemon accepts no TCP connection.")))]
async fn close_listener(State(app): State<App>, Extension(caller): Extension<Caller>) -> Result<StatusCode, ApiError> {
    caller.require_local()?;
    app.set_listener(None).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
struct ShutdownQuery {
    /// First hand this host's workloads over, and shut down those without a backup until the host returns.
    #[serde(default)]
    stop_replicas: bool,
    /// Before that, wait at most this many seconds for the replicas to move to other hosts.
    #[serde(default)]
    drain_timeout_s: u32,
}

/// Show what the shutdown of this host has waited for, and what it has given up.
#[utoipa::path(get, path = "/v1/shutdown", tag = "api", responses((status = 200, description = "Lines for an operator, oldest first. Empty if the host is not shutting down.", body = Vec<String>)))]
async fn get_shutdown_progress(State(app): State<App>) -> Reply<Vec<String>> {
    Ok(Json(app.handler().shared.lock().shutdown_progress.clone()))
}

/// Make the daemon exit. Only on the Unix socket.
#[utoipa::path(post, path = "/v1/shutdown", tag = "api", params(ShutdownQuery), responses((status = 200, description = "The replicas have exited, and the daemon is about to. The body has all lines of the progress.", body = Vec<String>), (status = 204, description = "The daemon is about to exit.")))]
async fn shut_down(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Extension(connection): Extension<ConnectionPermit>,
    Query(query): Query<ShutdownQuery>,
) -> Result<impl IntoResponse, ApiError> {
    caller.require_local()?;
    if query.drain_timeout_s > 0 && !query.stop_replicas {
        let message = "cannot wait for the replicas to move: `stop_replicas` is not set";
        return Err(pollux_api::Error::new(pollux_api::ErrorCode::InvalidArgument, message).into());
    }
    app.run(move |handler| {
        if query.stop_replicas {
            handler.shut_down_host(std::time::Duration::from_secs(query.drain_timeout_s.into()));
        }
        Ok(())
    })
    .await?;
    let progress = app.handler().shared.lock().shutdown_progress.clone();
    // The audit log and the response are written before the connection ends, however long that takes.
    tokio::spawn(async move {
        while ConnectionPermit::strong_count(&connection) > 1 {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
        // A thread that is blocked on the disk keeps the process and its sockets open, and the client waits for this one.
        if app.handler().shared.lock().is_disk_hung() {
            // After a failure, the client reports that the daemon has not exited.
            _ = rustix::net::shutdown(&app.0.local_socket, rustix::net::Shutdown::Both);
        }
        std::process::exit(0)
    });
    let response =
        if query.stop_replicas { Json(progress).into_response() } else { StatusCode::NO_CONTENT.into_response() };
    Ok(([(header::CONNECTION, "close")], response))
}
