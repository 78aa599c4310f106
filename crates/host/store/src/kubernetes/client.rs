//! A synchronous client for the API server of Kubernetes, with the credentials of a service account.
//!
//! Invariant: every request has a timeout, and a dead server delays it only briefly. The address usually leads to one of
//! several servers. While no response has arrived, the request is sent again on new connections, and the first response
//! wins (Dean and Barroso, *The Tail at Scale*, 2013: hedged requests).

use super::transport::KeepaliveConnector;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use ureq::http::{self, StatusCode};
use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{Connector, RustlsConnector};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// When each attempt but the first starts, unless the one before it has failed earlier.
const HEDGE_DELAYS: [Duration; 3] = [Duration::from_millis(200), Duration::from_millis(500), Duration::from_secs(1)];
/// The same for a list that may make the server decode every object of the namespace. That can take longer than all of
/// [`HEDGE_DELAYS`], and each further attempt would slow down the first.
const SCAN_HEDGE_DELAYS: [Duration; 1] = [Duration::from_millis(1500)];
/// How long the server keeps one watch open. Each client adds a random part of this again.
const WATCH_DURATION: Duration = Duration::from_secs(300);
const MAX_RESPONSE_BYTES: u64 = 256 << 20;
/// The limit of one event. The API server stores no object of more than 3 MiB.
const MAX_EVENT_BYTES: u64 = 4 << 20;

/// A failed request. Its outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    #[error("the API server has not responded: {0}")]
    NoResponse(String),
    #[error("the API server has responded with status {status}: {message}")]
    Refused { status: u16, message: String },
    #[error("the API server has sent an invalid response: {0}")]
    InvalidResponse(#[from] serde_json::Error),
    /// The token or the CA cannot be loaded.
    #[error("cannot load {path}: {reason}")]
    File { path: PathBuf, reason: String },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Method {
    Get,
    Post,
    Put,
    /// With a JSON merge patch (RFC 7386).
    Patch,
    Delete,
}

/// A response with any status.
#[derive(Debug)]
pub struct ApiResponse {
    status: StatusCode,
    pub(super) body: Vec<u8>,
    /// The request was sent more than once, so another attempt may have applied it.
    pub is_repeated: bool,
}

impl ApiResponse {
    /// Whether the object exists already, or has changed since it was read.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        self.status == StatusCode::CONFLICT
    }

    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.status == StatusCode::NOT_FOUND
    }

    /// Fails with the server's message unless the request has succeeded.
    pub fn check(&self) -> Result<(), ApiError> {
        if self.status.is_success() {
            return Ok(());
        }
        let status = serde_json::from_slice::<Value>(&self.body).unwrap_or_default();
        let message = status["message"].as_str().or(self.status.canonical_reason()).unwrap_or_default();
        Err(ApiError::Refused { status: self.status.as_u16(), message: message.into() })
    }

    /// Like [`ApiResponse::check`], and parses the body.
    ///
    /// Fails with `Refused` unless the request has succeeded, and with `InvalidResponse` if the body is not a `T`.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, ApiError> {
        self.check()?;
        Ok(serde_json::from_slice(&self.body)?)
    }
}

/// The objects of a collection at one moment.
#[derive(Debug)]
pub struct ObjectList<T> {
    pub items: Vec<T>,
    /// Where a watch continues.
    pub resource_version: u64,
}

/// A change in a collection.
#[derive(Debug)]
pub struct WatchEvent<T> {
    /// `None` if the event only reports the resource version.
    pub object: Option<T>,
    pub is_deleted: bool,
    pub resource_version: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct VersionMetadata {
    #[serde(deserialize_with = "crate::number_from_string")]
    resource_version: u64,
}

impl<T: DeserializeOwned> WatchEvent<T> {
    fn parse(line: &[u8]) -> Result<Self, ApiError> {
        #[derive(Deserialize)]
        struct Message {
            #[serde(rename = "type")]
            kind: String,
            object: Value,
        }
        let Message { kind, object } = serde_json::from_slice(line)?;
        if kind == "ERROR" {
            return Err(ApiError::NoResponse(format!("the watch has failed: {}", object["message"])));
        }
        let resource_version = VersionMetadata::deserialize(&object["metadata"])?.resource_version;
        let object = if kind == "BOOKMARK" { None } else { Some(T::deserialize(object)?) };
        Ok(Self { object, is_deleted: kind == "DELETED", resource_version })
    }
}

/// Clones share their connections.
#[derive(Clone, Debug)]
pub struct ApiClient(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    server: String,
    credentials: PathBuf,
    /// The pool of connections.
    agent: Mutex<ureq::Agent>,
}

fn read_file(path: PathBuf) -> Result<String, ApiError> {
    std::fs::read_to_string(&path).map_err(|error| ApiError::File { path, reason: error.to_string() })
}

/// Returns an empty pool of connections, which trusts the CA in `credentials` as it is now.
fn new_agent(credentials: &Path) -> Result<ureq::Agent, ApiError> {
    let path = credentials.join("ca.crt");
    let mut roots = Vec::new();
    for item in parse_pem(read_file(path.clone())?.as_bytes()) {
        if let Ok(PemItem::Certificate(certificate)) = item {
            roots.push(certificate);
        }
    }
    if roots.is_empty() {
        return Err(ApiError::File { path, reason: "no certificate found".into() });
    }
    #[allow(deprecated, reason = "deprecated for its lack of post-quantum key exchange alone")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = TlsConfig::builder().unversioned_rustls_crypto_provider(provider).root_certs(RootCerts::from(roots));
    let config = ureq::Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        .proxy(None)
        .user_agent(concat!("pollux/", env!("CARGO_PKG_VERSION")))
        .tls_config(tls.build());
    let connector = KeepaliveConnector { timeout: CONNECT_TIMEOUT }.chain(RustlsConnector::default());
    Ok(ureq::Agent::with_parts(config.build(), connector, DefaultResolver::default()))
}

fn no_response(error: impl std::fmt::Display) -> ApiError {
    ApiError::NoResponse(error.to_string())
}

/// Sends `request` once. `timeout` covers the whole body of the response.
fn send(
    agent: &ureq::Agent,
    request: http::Request<Vec<u8>>,
    timeout: Duration,
) -> Result<http::Response<ureq::Body>, ApiError> {
    agent.run(agent.configure_request(request).timeout_global(Some(timeout)).build()).map_err(no_response)
}

fn receive(mut response: http::Response<ureq::Body>) -> Result<ApiResponse, ApiError> {
    let body = response.body_mut().with_config().limit(MAX_RESPONSE_BYTES).read_to_vec().map_err(no_response)?;
    Ok(ApiResponse { status: response.status(), body, is_repeated: false })
}

impl ApiClient {
    /// `server` is `HOST:PORT`, and the directory `credentials` has the files `token` and `ca.crt`. The token is read for
    /// each request.
    ///
    /// Fails with `File` if `ca.crt` cannot be read or has no certificate.
    pub fn new(server: &str, credentials: &Path) -> Result<Self, ApiError> {
        let agent = Mutex::new(new_agent(credentials)?);
        Ok(Self(Arc::new(Shared { server: server.into(), credentials: credentials.into(), agent })))
    }

    fn agent(&self) -> MutexGuard<'_, ureq::Agent> {
        self.0.agent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the next request open a new connection. Requests in progress keep theirs.
    pub(super) fn close_connections(&self) -> Result<(), ApiError> {
        *self.agent() = new_agent(&self.0.credentials)?;
        Ok(())
    }

    fn build(&self, method: Method, path: &str, body: Option<&Value>) -> Result<http::Request<Vec<u8>>, ApiError> {
        let token = read_file(self.0.credentials.join("token"))?;
        let content_type = if method == Method::Patch { "application/merge-patch+json" } else { "application/json" };
        let method = match method {
            Method::Get => http::Method::GET,
            Method::Post => http::Method::POST,
            Method::Put => http::Method::PUT,
            Method::Patch => http::Method::PATCH,
            Method::Delete => http::Method::DELETE,
        };
        http::Request::builder()
            .method(method)
            .uri(format!("https://{}{path}", self.0.server))
            .header(http::header::AUTHORIZATION, format!("Bearer {}", token.trim()))
            .header(http::header::CONTENT_TYPE, content_type)
            .body(body.map(|body| body.to_string().into_bytes()).unwrap_or_default())
            .map_err(no_response)
    }

    /// Sends a request, and returns the first response within three seconds. `path` may end with a query.
    ///
    /// Fails with `File` if the credentials cannot be read, and with `NoResponse` if no response arrives, in which
    /// case the request may have been applied. A response with an error status is `Ok`.
    pub fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<ApiResponse, ApiError> {
        self.send_hedged(&self.build(method, path, body)?, &HEDGE_DELAYS)
    }

    fn send_hedged(&self, request: &http::Request<Vec<u8>>, delays: &[Duration]) -> Result<ApiResponse, ApiError> {
        let (sender, results) = channel();
        let started = Instant::now();
        let mut last_error = no_response("timed out");
        let mut failures = 0;
        for (attempt, next_delay) in delays.iter().chain([&RESPONSE_TIMEOUT]).enumerate() {
            let agent = if attempt == 0 { self.agent().clone() } else { new_agent(&self.0.credentials)? };
            let request = request.clone();
            let sender = sender.clone();
            let timeout = RESPONSE_TIMEOUT.saturating_sub(started.elapsed());
            let run = move || sender.send((send(&agent, request, timeout).and_then(receive), agent));
            std::thread::Builder::new().name("api-request".into()).spawn(run).map_err(no_response)?;
            while failures <= attempt {
                match results.recv_timeout(next_delay.saturating_sub(started.elapsed())) {
                    Ok((Ok(response), agent)) => {
                        *self.agent() = agent;
                        return Ok(ApiResponse { is_repeated: attempt > 0, ..response });
                    }
                    Ok((Err(error), _)) => {
                        last_error = error;
                        failures += 1;
                    }
                    Err(_) => break,
                }
            }
        }
        Err(last_error)
    }

    /// Reads an object. Returns `None` if it does not exist.
    ///
    /// Fails as [`ApiClient::request`] and [`ApiResponse::parse`] do.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, ApiError> {
        let response = self.request(Method::Get, path, None)?;
        if response.is_not_found() { Ok(None) } else { response.parse().map(Some) }
    }

    /// Reads the current objects of `selection`, the path of a collection with a query.
    ///
    /// Fails as [`ApiClient::request`] and [`ApiResponse::parse`] do.
    pub fn list<T: DeserializeOwned>(&self, selection: &str) -> Result<ObjectList<T>, ApiError> {
        self.read_list(selection, &HEDGE_DELAYS)
    }

    /// Like [`ApiClient::list`], for a collection that may be large.
    pub(super) fn scan<T: DeserializeOwned>(&self, selection: &str) -> Result<ObjectList<T>, ApiError> {
        // A cheap request finds a server that responds, and leaves its connection to the next one.
        self.request(Method::Get, "/version", None)?;
        self.read_list(selection, &SCAN_HEDGE_DELAYS)
    }

    /// Like [`ApiClient::list`], but from the server's cache. That is cheap, and may show any earlier moment.
    pub(super) fn list_cached<T: DeserializeOwned>(&self, selection: &str) -> Result<ObjectList<T>, ApiError> {
        self.read_list(&format!("{selection}&resourceVersion=0"), &HEDGE_DELAYS)
    }

    fn read_list<T: DeserializeOwned>(&self, path: &str, delays: &[Duration]) -> Result<ObjectList<T>, ApiError> {
        #[derive(Deserialize)]
        struct List<T> {
            metadata: VersionMetadata,
            items: Vec<T>,
        }
        let List { metadata, items } = self.send_hedged(&self.build(Method::Get, path, None)?, delays)?.parse()?;
        Ok(ObjectList { items, resource_version: metadata.resource_version })
    }

    /// Passes each change of `selection` after `resource_version` to `on_event`, until that returns false. After an
    /// error, the caller must list the objects again.
    ///
    /// Fails with `NoResponse` if the connection fails or the server reports an error in the watch or ends it at once,
    /// with `Refused` for an error status, with `InvalidResponse` for an invalid event, and with `File` if the
    /// credentials cannot be read.
    pub fn watch<T: DeserializeOwned>(
        &self,
        selection: &str,
        mut resource_version: u64,
        mut on_event: impl FnMut(WatchEvent<T>) -> bool,
    ) -> Result<(), ApiError> {
        loop {
            // Clients that have started together must not renew their watches together.
            let [jitter] = crate::random::random_bytes().map_err(no_response)?;
            let duration = WATCH_DURATION + WATCH_DURATION * u32::from(jitter) / u32::from(u8::MAX);
            let options = format!("resourceVersion={resource_version}&timeoutSeconds={}", duration.as_secs());
            let path = format!("{selection}&watch=true&allowWatchBookmarks=true&{options}");
            let started = Instant::now();
            let agent = new_agent(&self.0.credentials)?;
            let response = send(&agent, self.build(Method::Get, &path, None)?, duration + RESPONSE_TIMEOUT)?;
            if !response.status().is_success() {
                return receive(response)?.check();
            }
            let mut reader = BufReader::new(response.into_body().into_reader());
            let mut line = Vec::new();
            while reader.by_ref().take(MAX_EVENT_BYTES).read_until(b'\n', &mut line).map_err(no_response)? > 0 {
                let event = WatchEvent::parse(&line)?;
                line.clear();
                resource_version = event.resource_version;
                if !on_event(event) {
                    return Ok(());
                }
            }
            if started.elapsed() < RESPONSE_TIMEOUT {
                return Err(no_response("the watch has ended at once"));
            }
        }
    }
}
