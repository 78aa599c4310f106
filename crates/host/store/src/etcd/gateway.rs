//! An etcd client that uses the HTTP/JSON gateway, which every member serves next to gRPC.
//!
//! Invariant: every request has a timeout, and a dead member delays it only briefly. The member that responded last is
//! asked first. While no response has arrived, the request is also sent to the next member, and the first response wins
//! (Dean and Barroso, *The Tail at Scale*, 2013: hedged requests).
//!
//! After an error the outcome is unknown, because a member may have applied a request without responding. See
//! [`Reply::maybe_applied`].
//!
//! The certificates and the key are loaded again whenever one of their files has changed.
//!
//! Source: etcd API v3 (etcdserverpb), as mapped by the gateway: bytes are base64, 64-bit numbers are
//! strings, and zero or empty fields are omitted.

use super::url::EtcdUrl;
use super::versions::{VersionSupport, classify_version};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use pollux_fs::FileVersion;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use ureq::tls::{Certificate, ClientCert, PemItem, PrivateKey, RootCerts, TlsConfig, parse_pem};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the cluster may take to respond. A leader election takes one to two seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a read waits for a member before it is also sent to the next one.
const READ_HEDGE_DELAY: Duration = Duration::from_millis(40);
/// The same for a write, which includes a sync and follows a read that has found a live member. Also the interval at
/// which a request is repeated once all members have it, because they drop requests during a leader election.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long a member may take to report its status.
const STATUS_TIMEOUT: Duration = Duration::from_millis(700);
/// Maximum duration of one watch, because its member may fail unnoticed.
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: u64 = 256 << 20;
/// Maximum length of a non-JSON response body that is quoted in an error.
const MAX_ERROR_TEXT_BYTES: usize = 200;

/// A failed etcd request. Its outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    /// No member returned a valid response.
    #[error("no etcd member responded: {0}")]
    NoResponse(String),
    /// A certificate or key file cannot be loaded.
    #[error("cannot load {path}: {reason}")]
    File { path: PathBuf, reason: String },
}

/// A response, and whether the request was retried.
pub(super) struct Reply<T> {
    pub(super) response: T,
    /// The request was sent more than once, so another attempt may have applied it.
    pub(super) maybe_applied: bool,
}

/// The header of every etcd response.
#[derive(Clone, Copy, Deserialize, Debug, Default)]
pub(super) struct Header {
    #[serde(default, deserialize_with = "crate::number_from_string")]
    pub(super) cluster_id: u64,
    #[serde(default, deserialize_with = "crate::number_from_string")]
    pub(super) revision: u64,
}

/// A stored key with its value and revision.
#[derive(Clone, Deserialize, Debug)]
pub(super) struct KeyValue {
    #[serde(deserialize_with = "bytes")]
    pub(super) key: Vec<u8>,
    #[serde(default, deserialize_with = "bytes")]
    pub(super) value: Vec<u8>,
    #[serde(default, deserialize_with = "crate::number_from_string")]
    pub(super) mod_revision: u64,
}

/// The response to one operation of a transaction. Only range responses are parsed.
#[derive(Deserialize, Debug, Default)]
struct ResponseOp {
    #[serde(default)]
    response_range: Range,
}

#[derive(Deserialize, Debug, Default)]
struct Range {
    #[serde(default)]
    kvs: Vec<KeyValue>,
    #[serde(default, deserialize_with = "crate::number_from_string")]
    count: u64,
}

/// The response to a status request.
#[derive(Deserialize, Debug)]
pub(super) struct MemberStatus {
    #[serde(default, rename = "dbSize", deserialize_with = "crate::number_from_string")]
    pub(super) db_bytes: u64,
    /// Reported since etcd 3.6.
    #[serde(default, rename = "dbSizeQuota", deserialize_with = "crate::number_from_string")]
    pub(super) quota_bytes: u64,
    /// Alarms, and the lack of a leader.
    #[serde(default)]
    pub(super) errors: Vec<String>,
}

/// A transaction response in the gateway's format.
#[derive(Deserialize, Debug)]
struct TxnResponse {
    header: Header,
    #[serde(default)]
    succeeded: bool,
    #[serde(default)]
    responses: Vec<ResponseOp>,
}

/// The result of a transaction.
pub(super) struct Txn {
    pub(super) header: Header,
    pub(super) succeeded: bool,
    /// The key-value pairs that each operation returned.
    pub(super) results: Vec<Vec<KeyValue>>,
    /// The number of keys in the range of each operation.
    pub(super) counts: Vec<u64>,
}

fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    STANDARD.decode(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

/// Encodes bytes as base64, as the gateway requires.
pub(super) fn encode_bytes(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}

#[derive(Debug)]
struct Member {
    endpoint: String,
    /// The member's etcd version has been checked and is acceptable.
    is_version_checked: AtomicBool,
}

/// A client for all members of one etcd cluster. Clones share their connections, and the choice of member.
#[derive(Clone, Debug)]
pub(super) struct Gateway {
    shared: Arc<Members>,
    /// No workload waits for the requests of this clone. All replicas make such requests, and repeating them would
    /// keep a slow etcd overloaded.
    pub(super) is_background: bool,
}

#[derive(Debug)]
struct Members {
    scheme: &'static str,
    members: Vec<Member>,
    /// The index of the member that responded last.
    preferred: AtomicUsize,
    url: EtcdUrl,
    connections: Mutex<Connections>,
    /// The cached authentication token.
    token: Mutex<Option<String>>,
}

/// The pool of connections, and the TLS settings with which it opens new ones.
#[derive(Debug)]
struct Connections {
    agent: ureq::Agent,
    /// The state of the TLS files when they were last read.
    files: Vec<Option<FileVersion>>,
}

fn file_versions(url: &EtcdUrl) -> Vec<Option<FileVersion>> {
    url.files().into_iter().map(|(_, path)| FileVersion::of(path).ok()).collect()
}

fn new_agent(tls: TlsConfig) -> ureq::Agent {
    let config = ureq::Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        // Connect directly, ignoring proxy settings in the environment.
        .proxy(None)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .tls_config(tls);
    config.build().into()
}

impl Gateway {
    pub(super) fn new(url: &EtcdUrl) -> Result<Self, GatewayError> {
        let files = file_versions(url);
        let agent = new_agent(tls_config(url)?);
        let member = |endpoint: &String| Member { endpoint: endpoint.clone(), is_version_checked: false.into() };
        let members = Members {
            scheme: if url.ca.is_some() { "https" } else { "http" },
            members: url.endpoints.iter().map(member).collect(),
            preferred: 0.into(),
            url: url.clone(),
            connections: Mutex::new(Connections { agent, files }),
            token: Mutex::default(),
        };
        Ok(Self { shared: Arc::new(members), is_background: false })
    }

    /// Makes the next request open a new connection. Requests in progress keep theirs.
    pub(super) fn close_connections(&self) {
        let mut connections = self.shared.connections.lock().unwrap_or_else(PoisonError::into_inner);
        connections.agent = new_agent(connections.agent.config().tls_config().clone());
    }

    /// Runs a transaction: `then` if all conditions in `compare` hold, and `otherwise` if not.
    pub(super) fn txn(
        &self,
        compare: &[Value],
        then: &[Value],
        otherwise: &[Value],
    ) -> Result<Reply<Txn>, GatewayError> {
        let body_json = json!({ "compare": compare, "success": then, "failure": otherwise });
        let is_read = then.iter().chain(otherwise).all(|operation| operation.get("request_range").is_some());
        let Reply { response, maybe_applied } = self.call::<TxnResponse>("kv/txn", &body_json, is_read)?;
        let TxnResponse { header, succeeded, responses } = response;
        let (results, counts) =
            responses.into_iter().map(|op| (op.response_range.kvs, op.response_range.count)).unzip();
        Ok(Reply { response: Txn { header, succeeded, results, counts }, maybe_applied })
    }

    /// Sends a request to one member after another, and returns the first response. A request that `is_repeatable`
    /// does no harm if several members apply it.
    pub(super) fn call<T: DeserializeOwned>(
        &self,
        path: &'static str,
        body_json: &Value,
        is_repeatable: bool,
    ) -> Result<Reply<T>, GatewayError> {
        let body = Arc::<str>::from(body_json.to_string());
        let (sender, responses) = channel();
        let count = self.shared.members.len();
        let first = self.shared.preferred.load(Ordering::Relaxed);
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let mut failures = vec![None; count];
        let mut attempts = 0;
        while Instant::now() < deadline && failures.iter().any(Option::is_none) {
            let index = (first + attempts) % count;
            let members = self.shared.clone();
            let body = body.clone();
            let sender = sender.clone();
            let attempt = move || sender.send((index, members.call(index, path, &body, RESPONSE_TIMEOUT)));
            let spawned = std::thread::Builder::new().name("etcd".into()).spawn(attempt);
            spawned.map_err(|error| GatewayError::NoResponse(error.to_string()))?;
            attempts += 1;
            let delay = if count == 1 || self.is_background {
                // Each member gets the request once.
                RESPONSE_TIMEOUT / count as u32
            } else if is_repeatable && attempts < count {
                READ_HEDGE_DELAY
            } else {
                RETRY_INTERVAL
            };
            let next_at = deadline.min(Instant::now() + delay);
            while let Ok((index, result)) = responses.recv_timeout(next_at.saturating_duration_since(Instant::now())) {
                let parse =
                    |body: Vec<u8>| serde_json::from_slice(&body).map_err(|error| format!("invalid response: {error}"));
                match result.and_then(parse) {
                    Ok(response) => {
                        self.shared.preferred.store(index, Ordering::Relaxed);
                        return Ok(Reply { response, maybe_applied: attempts > 1 });
                    }
                    Err(reason) => failures[index] = Some(reason),
                }
                if attempts < count || failures.iter().all(Option::is_some) {
                    break;
                }
            }
        }
        let describe = |(member, failure): (&Member, Option<String>)| {
            format!("{}: {}", member.endpoint, failure.as_deref().unwrap_or("timed out"))
        };
        Err(GatewayError::NoResponse(
            self.shared.members.iter().zip(failures).map(describe).collect::<Vec<_>>().join("; "),
        ))
    }

    /// Asks all members for their status in parallel. Returns each endpoint, and its status if it responds.
    pub(super) fn statuses(&self) -> Vec<(String, Option<MemberStatus>)> {
        let status = |index| {
            serde_json::from_slice(&self.shared.call(index, "maintenance/status", "{}", STATUS_TIMEOUT).ok()?).ok()
        };
        std::thread::scope(|scope| {
            let spawn = |index| std::thread::Builder::new().spawn_scoped(scope, move || status(index)).ok();
            let threads: Vec<_> = (0..self.shared.members.len()).map(spawn).collect();
            let statuses = threads.into_iter().map(|thread| thread?.join().ok()?);
            self.shared.members.iter().map(|member| member.endpoint.clone()).zip(statuses).collect()
        })
    }

    /// Reads the quota of the member at `index` from its metrics, which every version of etcd serves.
    pub(super) fn quota_bytes(&self, index: usize) -> Option<u64> {
        let metrics = self.shared.get(index, "metrics", STATUS_TIMEOUT).ok()?;
        let metrics = String::from_utf8(metrics).ok()?;
        let value = metrics.lines().find_map(|line| line.strip_prefix("etcd_server_quota_backend_bytes "))?;
        value.parse::<f64>().ok().map(|bytes| bytes as u64)
    }

    /// Asks one member after another for how long its process has run, beginning with the one that responded last. Leaves
    /// out those that do not say.
    pub(super) fn uptimes(&self) -> impl Iterator<Item = Duration> {
        let count = self.shared.members.len();
        let first = self.shared.preferred.load(Ordering::Relaxed);
        (0..count).filter_map(move |offset| self.shared.uptime((first + offset) % count))
    }

    /// Waits until a key in `key..end` changes after `last_revision`, or until `timeout`. Watches the member that
    /// responded last. Returns the revision for the next wait.
    pub(super) fn wait(
        &self,
        (key, end): (&[u8], &[u8]),
        last_revision: u64,
        timeout: Duration,
    ) -> Result<u64, GatewayError> {
        #[derive(Deserialize)]
        struct WatchMessage {
            result: WatchResponse,
        }
        #[derive(Deserialize)]
        struct WatchResponse {
            header: Header,
            #[serde(default)]
            events: Vec<serde::de::IgnoredAny>,
            #[serde(default)]
            canceled: bool,
        }
        let index = self.shared.preferred.load(Ordering::Relaxed);
        let timeout = timeout.clamp(Duration::from_millis(1), WATCH_TIMEOUT);
        let failed =
            |reason: &str| GatewayError::NoResponse(format!("{}: {reason}", self.shared.members[index].endpoint));
        let create = json!({ "key": encode_bytes(key), "range_end": encode_bytes(end), "start_revision": (last_revision + 1).to_string() });
        let deadline = Instant::now() + timeout;
        let response =
            match self.shared.request(index, "watch", timeout).send(json!({ "create_request": create }).to_string()) {
                Ok(response) => response,
                Err(ureq::Error::Timeout(_)) if Instant::now() >= deadline => return Ok(last_revision),
                Err(error) => return Err(failed(&error.to_string())),
            };
        let mut revision = last_revision;
        for line in BufReader::new(response.into_body().into_reader()).lines().map_while(Result::ok) {
            if line.is_empty() {
                continue;
            }
            let message =
                serde_json::from_str::<WatchMessage>(&line).map_err(|_| failed("the watch has failed"))?.result;
            if message.canceled {
                // The history was compacted. The first message has named the current revision.
                return if revision == last_revision { Err(failed("the watch was canceled")) } else { Ok(revision) };
            }
            revision = message.header.revision;
            // A revision below `last_revision` means that the cluster was restored. The watch would report nothing
            // until that revision is reached again.
            if !message.events.is_empty() || revision < last_revision {
                return Ok(revision);
            }
        }
        if Instant::now() < deadline { Err(failed("the watch has ended")) } else { Ok(last_revision) }
    }
}

impl Members {
    /// Returns the pool of connections, or a new one if the TLS files have changed.
    fn agent(&self) -> ureq::Agent {
        let files = file_versions(&self.url);
        let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        if connections.files != files {
            connections.files = files;
            match tls_config(&self.url) {
                Ok(tls) => connections.agent = new_agent(tls),
                // The operator may be in the middle of replacing the files.
                Err(error) => tracing::warn!(%error, "keeping the earlier certificates for etcd"),
            }
        }
        connections.agent.clone()
    }

    fn token(&self) -> std::sync::MutexGuard<'_, Option<String>> {
        self.token.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request to one member, and returns the body of a successful response.
    fn call(&self, index: usize, path: &str, body: &str, timeout: Duration) -> Result<Vec<u8>, String> {
        self.check_version(index, timeout)?;
        for _ in 0..2 {
            if self.url.user.is_some() && self.token().is_none() {
                let token = self.authenticate(index, timeout)?;
                *self.token() = Some(token);
            }
            let (status, response) = self.post(index, path, body, timeout)?;
            if status == 200 {
                return Ok(response);
            }
            // A token expires after some minutes, or when the member restarts.
            let reason = error_message(status, &response);
            if self.url.user.is_none() || !(reason.contains("auth token") || reason.contains("user name is empty")) {
                return Err(reason);
            }
            *self.token() = None;
        }
        Err("the member rejected a token that it just issued".into())
    }

    /// Checks a member's etcd version before its first request.
    fn check_version(&self, index: usize, timeout: Duration) -> Result<(), String> {
        #[derive(Deserialize)]
        struct Version {
            etcdserver: String,
        }
        let member = &self.members[index];
        if member.is_version_checked.load(Ordering::Relaxed) {
            return Ok(());
        }
        let body = self.get(index, "version", timeout)?;
        let version: Version = serde_json::from_slice(&body).map_err(|_| "not an etcd server".to_owned())?;
        match classify_version(&version.etcdserver) {
            VersionSupport::Supported => {}
            VersionSupport::Warning(reason) => {
                tracing::warn!(member = member.endpoint, "etcd {}: {reason}", version.etcdserver);
            }
            VersionSupport::Unsupported(reason) => return Err(format!("etcd {}: {reason}", version.etcdserver)),
        }
        member.is_version_checked.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn url(&self, index: usize, path: &str) -> String {
        format!("{}://{}/{path}", self.scheme, self.members[index].endpoint)
    }

    fn get(&self, index: usize, path: &str, timeout: Duration) -> Result<Vec<u8>, String> {
        let request = self.agent().get(self.url(index, path)).config().timeout_global(Some(timeout)).build();
        request.call().and_then(|mut response| response.body_mut().read_to_vec()).map_err(|error| error.to_string())
    }

    /// Both times are from the member's own clock. The result is never too long, and at most two seconds too short.
    fn uptime(&self, index: usize) -> Option<Duration> {
        let request =
            self.agent().get(self.url(index, "metrics")).config().timeout_global(Some(STATUS_TIMEOUT)).build();
        let mut response = request.call().ok()?;
        let now = httpdate::parse_http_date(response.headers().get("date")?.to_str().ok()?).ok()?;
        let metrics = response.body_mut().read_to_string().ok()?;
        let started = metrics.lines().find_map(|line| line.strip_prefix("process_start_time_seconds "))?;
        let started = Duration::try_from_secs_f64(started.parse().ok()?).ok()?;
        // The start is derived from the time of the boot, which the kernel rounds down to seconds (proc_stat(5)).
        let latest_start = started.saturating_add(Duration::from_secs(1));
        Some(now.duration_since(SystemTime::UNIX_EPOCH).ok()?.saturating_sub(latest_start))
    }

    fn request(&self, index: usize, path: &str, timeout: Duration) -> ureq::RequestBuilder<ureq::typestate::WithBody> {
        let mut request = self.agent().post(self.url(index, &format!("v3/{path}")));
        if let Some(token) = &*self.token() {
            request = request.header("Authorization", token);
        }
        request.config().timeout_global(Some(timeout)).build()
    }

    fn post(&self, index: usize, path: &str, body: &str, timeout: Duration) -> Result<(u16, Vec<u8>), String> {
        let mut response = self.request(index, path, timeout).send(body).map_err(|error| error.to_string())?;
        let body = response.body_mut().with_config().limit(MAX_RESPONSE_BYTES).read_to_vec();
        Ok((response.status().as_u16(), body.map_err(|error| error.to_string())?))
    }

    fn authenticate(&self, index: usize, timeout: Duration) -> Result<String, String> {
        #[derive(Deserialize)]
        struct AuthResponse {
            token: String,
        }
        let Some((name, file)) = &self.url.user else { return Err("no user is configured".into()) };
        let password = std::fs::read_to_string(file).map_err(|error| format!("{}: {error}", file.display()))?;
        let body_json = json!({ "name": name, "password": password.trim_end_matches('\n') });
        let (status, body) = self.post(index, "auth/authenticate", &body_json.to_string(), timeout)?;
        let response = serde_json::from_slice::<AuthResponse>(&body);
        response.map(|response| response.token).map_err(|_| error_message(status, &body))
    }
}

/// Extracts the error message from a failed response.
fn error_message(status: u16, body: &[u8]) -> String {
    #[derive(Deserialize)]
    struct ErrorResponse {
        message: String,
    }
    let message = serde_json::from_slice::<ErrorResponse>(body).map(|error| error.message);
    message.unwrap_or_else(|_| {
        let text = String::from_utf8_lossy(&body[..body.len().min(MAX_ERROR_TEXT_BYTES)]);
        format!("HTTP status {status}: {}", text.trim())
    })
}

fn tls_config(url: &EtcdUrl) -> Result<TlsConfig, GatewayError> {
    // etcd offers no key exchange that needs another provider.
    #[allow(deprecated, reason = "deprecated for its lack of post-quantum key exchange alone")]
    let provider = rustls::crypto::ring::default_provider();
    let builder = TlsConfig::builder().unversioned_rustls_crypto_provider(Arc::new(provider));
    let Some(ca) = &url.ca else {
        // Without a CA the client does not use TLS, so it trusts no root certificate.
        return Ok(builder.root_certs(RootCerts::Specific(Arc::new(Vec::new()))).build());
    };
    let client_cert = url
        .cert
        .as_ref()
        .map(|(cert, key)| Ok(ClientCert::new_with_certs(&load_certificates(cert)?, load_private_key(key)?)));
    let roots = RootCerts::Specific(Arc::new(load_certificates(ca)?));
    Ok(builder.root_certs(roots).client_cert(client_cert.transpose()?).build())
}

fn read_pem(path: &Path) -> Result<Vec<PemItem<'static>>, GatewayError> {
    let file_error = |reason: String| GatewayError::File { path: path.into(), reason };
    let text = std::fs::read(path).map_err(|error| file_error(error.to_string()))?;
    parse_pem(&text).collect::<Result<_, _>>().map_err(|error| file_error(error.to_string()))
}

fn load_certificates(path: &Path) -> Result<Vec<Certificate<'static>>, GatewayError> {
    let found: Vec<_> = read_pem(path)?
        .into_iter()
        .filter_map(|item| match item {
            PemItem::Certificate(certificate) => Some(certificate),
            _ => None,
        })
        .collect();
    if found.is_empty() {
        return Err(GatewayError::File { path: path.into(), reason: "no certificate found".into() });
    }
    Ok(found)
}

fn load_private_key(path: &Path) -> Result<PrivateKey<'static>, GatewayError> {
    let found = read_pem(path)?.into_iter().find_map(|item| match item {
        PemItem::PrivateKey(key) => Some(key),
        _ => None,
    });
    found.ok_or_else(|| GatewayError::File { path: path.into(), reason: "no private key found".into() })
}
