//! Decides who may send a request, and gives all responses the same error format and security headers.
//!
//! Invariants:
//! - On TCP, only the dashboard's static files and `/readyz` are served without a token, and only `GET` without the role
//!   *admin*.
//! - A web page of another origin can neither read a response nor cause a change. No response has a CORS header, and a
//!   browser never sends the token by itself, because it is no cookie.

use super::caller::{Caller, ConnectionPermit, Peer, denied};
use super::{ApiError, App, audit, dashboard, readiness};
use crate::requests::tokens;
use axum::Json;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use pollux_api::{Error, ErrorCode};
use pollux_replica::ErrorExt;
use std::time::Duration;

/// How long a client may take to send a JSON body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_REJECTION_BYTES: usize = 4096;
const SECURITY_HEADERS: [(&str, &str); 5] = [
    ("content-security-policy", "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
];

/// Whether a browser has sent the request for a page of another origin (RFC 6454, 7; W3C Fetch Metadata).
fn is_cross_origin(headers: &HeaderMap) -> bool {
    let host = headers.get(header::HOST).map(HeaderValue::as_bytes);
    let is_foreign = |origin: &HeaderValue| {
        origin.as_bytes().strip_prefix(b"https://").is_none_or(|authority| Some(authority) != host)
    };
    headers.get(header::ORIGIN).is_some_and(is_foreign)
        || headers.get("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none")
}

fn authenticate(app: &App, peer: Peer, headers: &HeaderMap) -> Result<Caller, Error> {
    if is_cross_origin(headers) {
        return Err(denied("it comes from a web page of another origin"));
    }
    let Peer::Tcp(_) = peer else { return Ok(Caller { peer, token: None }) };
    let credentials = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()?.split_once(' '));
    let digest = credentials
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
        .map(|(_, token)| tokens::digest(token.as_bytes()));
    let token = digest.and_then(|digest| Some((app.handler().shared.find_token(&digest)?, digest)));
    let unknown = || {
        Error::new(ErrorCode::Unauthenticated, "cannot serve the request: its token is missing, unknown or expired")
            .hint("create one with `pollux api token` on a host of the cluster")
    };
    Ok(Caller { peer, token: Some(token.ok_or_else(unknown)?) })
}

/// Gives the rejections of axum's router and extractors, which are plain text, the format of all other errors.
async fn to_json_error(response: Response) -> Response {
    let is_json = response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
    if is_json || response.status() < StatusCode::BAD_REQUEST {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let text = axum::body::to_bytes(body, MAX_REJECTION_BYTES).await.unwrap_or_default();
    let cause = if text.is_empty() { head.status.to_string() } else { String::from_utf8_lossy(&text).into() };
    // As for a value in a JSON body: the syntax is valid, and the value is not.
    if cause.starts_with("Failed to deserialize query string") {
        head.status = StatusCode::UNPROCESSABLE_ENTITY;
    }
    let code = if head.status == StatusCode::NOT_FOUND { ErrorCode::NotFound } else { ErrorCode::InvalidRequest };
    let error =
        Error::new(code, format!("cannot serve the request: {cause}")).hint("/v1/openapi.json describes the API");
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.remove(header::CONTENT_TYPE);
    (head, Json(error)).into_response()
}

fn is_read(request: &Request) -> bool {
    [Method::GET, Method::HEAD].contains(request.method())
}

async fn respond(app: App, mut request: Request, next: Next) -> Result<Response, ApiError> {
    let is_read = is_read(&request);
    if is_read && dashboard::is_static_file(request.uri().path()) {
        return Ok(next.run(request).await);
    }
    let peer = request.extensions().get::<Peer>().ok_or_else(|| denied("its sender is unknown"))?;
    let caller = authenticate(&app, *peer, request.headers())?;
    if let Some(connection) = request.extensions().get::<ConnectionPermit>() {
        connection.mark_authenticated()?;
    }
    request.extensions_mut().insert(caller.clone());
    if is_read {
        return Ok(next.run(request).await);
    }
    // A task of its own, because the change is made and must be recorded even if the client disconnects.
    let change = tokio::spawn(async move {
        let entry = audit::Entry::new(&caller, &request);
        let response = match caller.is_admin() {
            true => next.run(request.map(with_timeout)).await,
            false => ApiError(denied("it needs a token with the role admin")).into_response(),
        };
        app.handler().shared.notify_store_changed();
        entry.write(&app, &response).await;
        response
    });
    Ok(change.await.map_err(|error| Error::from_chain(&error))?)
}

/// Makes a body fail if the client sends nothing for [`BODY_TIMEOUT`].
fn with_timeout(body: axum::body::Body) -> axum::body::Body {
    use futures_util::StreamExt;
    axum::body::Body::from_stream(futures_util::stream::unfold(body.into_data_stream(), |mut chunks| async {
        let next = tokio::time::timeout(BODY_TIMEOUT, chunks.next()).await;
        Some((next.unwrap_or_else(|elapsed| Some(Err(axum::Error::new(elapsed))))?, chunks))
    }))
}

/// The middleware around all routes.
pub(super) async fn guard(State(app): State<App>, request: Request, next: Next) -> Response {
    let is_readiness_check =
        request.uri().path() == readiness::PATH && (is_read(&request) || request.method() == Method::OPTIONS);
    let connection = request.extensions().get::<ConnectionPermit>().cloned();
    let mut response = match is_readiness_check {
        true => next.run(request).await,
        false => to_json_error(respond(app, request, next).await.into_response()).await,
    };
    // The deadline of such a connection could otherwise interrupt a later request.
    if connection.is_some_and(|connection| !connection.is_authenticated()) {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    if response.status() == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
