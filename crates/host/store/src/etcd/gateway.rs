//! An etcd client that uses the HTTP/JSON gateway, which every member serves next to gRPC.
//!
//! Invariant: every request has a timeout. If a member does not respond, the next one is tried; the member
//! that responded last is tried first. The client keeps no stream or keep-alive lease open between requests,
//! so neither can fail unnoticed.
//!
//! After an error the outcome is unknown, because a member may have applied a request without responding. See
//! [`Reply::maybe_applied`].
//!
//! Source: etcd API v3 (etcdserverpb), as mapped by the gateway: bytes are base64, 64-bit numbers are
//! strings, and zero or empty fields are omitted.

use super::url::EtcdUrl;
use super::versions::{VersionSupport, classify_version};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use ureq::tls::{Certificate, ClientCert, PemItem, PrivateKey, RootCerts, TlsConfig, parse_pem};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a member may take to respond before the next one is tried. A leader election takes about one
/// second.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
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
    /// The request was first sent to another member, which may have applied it.
    pub(super) maybe_applied: bool,
}

/// The header of every etcd response.
#[derive(Clone, Copy, Deserialize, Debug, Default)]
pub(super) struct Header {
    #[serde(default, deserialize_with = "number")]
    pub(super) cluster_id: u64,
    #[serde(default, deserialize_with = "number")]
    pub(super) revision: u64,
}

/// A stored key with its value and revision.
#[derive(Clone, Deserialize, Debug)]
pub(super) struct KeyValue {
    #[serde(deserialize_with = "bytes")]
    pub(super) key: Vec<u8>,
    #[serde(default, deserialize_with = "bytes")]
    pub(super) value: Vec<u8>,
    #[serde(default, deserialize_with = "number")]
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
}

fn number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
}

fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    STANDARD.decode(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

/// Encodes bytes as base64, as the gateway requires.
pub(super) fn encode_bytes(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}

#[derive(Clone, Debug)]
struct Member {
    endpoint: String,
    /// The member's etcd version has been checked and is acceptable.
    version_checked: bool,
}

/// A client for all members of one etcd cluster.
#[derive(Clone, Debug)]
pub(super) struct Gateway {
    scheme: &'static str,
    /// The member that responded last comes first.
    members: Vec<Member>,
    agent: ureq::Agent,
    user: Option<(String, PathBuf)>,
    /// The cached authentication token.
    token: Option<String>,
}

impl Gateway {
    pub(super) fn new(url: &EtcdUrl) -> Result<Self, GatewayError> {
        let agent = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            // Connect directly, ignoring proxy settings in the environment.
            .proxy(None)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .tls_config(tls_config(url)?)
            .build();
        let members = url.endpoints.iter();
        let members = members.map(|endpoint| Member { endpoint: endpoint.clone(), version_checked: false }).collect();
        let scheme = if url.ca.is_some() { "https" } else { "http" };
        let user = url.user.clone();
        Ok(Self { scheme, members, agent: agent.into(), user, token: None })
    }

    /// Runs a transaction: `then` if all conditions in `compare` hold, and `otherwise` if not.
    pub(super) fn txn(
        &mut self,
        compare: &[Value],
        then: &[Value],
        otherwise: &[Value],
    ) -> Result<Reply<Txn>, GatewayError> {
        let body_json = json!({ "compare": compare, "success": then, "failure": otherwise });
        let Reply { response, maybe_applied } = self.call::<TxnResponse>("kv/txn", &body_json)?;
        let TxnResponse { header, succeeded, responses } = response;
        let results = responses.into_iter().map(|op| op.response_range.kvs).collect();
        Ok(Reply { response: Txn { header, succeeded, results }, maybe_applied })
    }

    /// Sends a request to each member in turn until one responds.
    pub(super) fn call<T: DeserializeOwned>(
        &mut self,
        path: &str,
        body_json: &Value,
    ) -> Result<Reply<T>, GatewayError> {
        let mut failures = Vec::new();
        for index in 0..self.members.len() {
            match self.call_member(index, path, body_json) {
                Ok(response) => {
                    self.members[..=index].rotate_right(1);
                    return Ok(Reply { response, maybe_applied: !failures.is_empty() });
                }
                Err(reason) => failures.push(format!("{}: {reason}", self.members[index].endpoint)),
            }
        }
        Err(GatewayError::NoResponse(failures.join("; ")))
    }

    fn call_member<T: DeserializeOwned>(&mut self, index: usize, path: &str, body_json: &Value) -> Result<T, String> {
        self.check_version(index)?;
        for _ in 0..2 {
            if self.user.is_some() && self.token.is_none() {
                self.token = Some(self.authenticate(index)?);
            }
            let (status, body) = self.post(index, path, body_json)?;
            if status == 200 {
                return serde_json::from_slice(&body).map_err(|error| format!("invalid response: {error}"));
            }
            let reason = error_message(status, &body);
            // A token expires after some minutes, or when the member restarts.
            if self.token.take().is_none() || !reason.contains("auth token") {
                return Err(reason);
            }
        }
        Err("the member rejected a token that it just issued".into())
    }

    /// Checks a member's etcd version before its first request.
    fn check_version(&mut self, index: usize) -> Result<(), String> {
        #[derive(Deserialize)]
        struct Version {
            etcdserver: String,
        }
        if self.members[index].version_checked {
            return Ok(());
        }
        let request = self.agent.get(self.url(index, "version")).config();
        let mut response =
            request.timeout_global(Some(RESPONSE_TIMEOUT)).build().call().map_err(|error| error.to_string())?;
        let body = response.body_mut().read_to_vec().map_err(|error| error.to_string())?;
        let version: Version = serde_json::from_slice(&body).map_err(|_| "not an etcd server".to_owned())?;
        match classify_version(&version.etcdserver) {
            VersionSupport::Supported => {}
            VersionSupport::Warning(reason) => {
                tracing::warn!(member = self.members[index].endpoint, "etcd {}: {reason}", version.etcdserver);
            }
            VersionSupport::Unsupported(reason) => return Err(format!("etcd {}: {reason}", version.etcdserver)),
        }
        self.members[index].version_checked = true;
        Ok(())
    }

    fn url(&self, index: usize, path: &str) -> String {
        format!("{}://{}/{path}", self.scheme, self.members[index].endpoint)
    }

    fn post(&self, index: usize, path: &str, body_json: &Value) -> Result<(u16, Vec<u8>), String> {
        let mut request = self.agent.post(self.url(index, &format!("v3/{path}")));
        if let Some(token) = &self.token {
            request = request.header("Authorization", token);
        }
        let request = request.config().timeout_global(Some(RESPONSE_TIMEOUT)).build();
        let mut response = request.send(body_json.to_string()).map_err(|error| error.to_string())?;
        let body = response.body_mut().with_config().limit(MAX_RESPONSE_BYTES).read_to_vec();
        Ok((response.status().as_u16(), body.map_err(|error| error.to_string())?))
    }

    fn authenticate(&self, index: usize) -> Result<String, String> {
        #[derive(Deserialize)]
        struct AuthResponse {
            token: String,
        }
        let Some((name, file)) = &self.user else { return Err("no user is configured".into()) };
        let password = std::fs::read_to_string(file).map_err(|error| format!("{}: {error}", file.display()))?;
        let body_json = json!({ "name": name, "password": password.trim_end_matches('\n') });
        let (status, body) = self.post(index, "auth/authenticate", &body_json)?;
        let response = serde_json::from_slice::<AuthResponse>(&body);
        response.map(|response| response.token).map_err(|_| error_message(status, &body))
    }

    /// Waits until a key in `key..end` changes after `last_revision`, or until `timeout`. Watches the member that
    /// responded last.
    pub(super) fn wait(
        &self,
        (key, end): (&[u8], &[u8]),
        last_revision: u64,
        timeout: Duration,
    ) -> Result<(), GatewayError> {
        #[derive(Deserialize)]
        struct WatchMessage {
            result: Option<Reply>,
        }
        #[derive(Deserialize)]
        struct Reply {
            header: Header,
            #[serde(default)]
            events: Vec<Value>,
            #[serde(default)]
            canceled: bool,
        }
        let deadline = Instant::now() + timeout.min(WATCH_TIMEOUT);
        let create = json!({ "key": encode_bytes(key), "range_end": encode_bytes(end), "start_revision": (last_revision + 1).to_string() });
        let mut request = self.agent.post(self.url(0, "v3/watch"));
        if let Some(token) = &self.token {
            request = request.header("Authorization", token);
        }
        let timeout = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
        let request = request.config().timeout_global(Some(timeout)).build();
        let response = match request.send(json!({ "create_request": create }).to_string()) {
            Ok(response) => response,
            Err(ureq::Error::Timeout(_)) if Instant::now() >= deadline => return Ok(()),
            Err(error) => {
                return Err(GatewayError::NoResponse(format!("{}: {error}", self.members[0].endpoint)));
            }
        };
        let lines = BufReader::new(response.into_body().into_reader()).lines();
        // Any message other than an empty progress message ends the wait. The caller then reads again.
        for line in lines.map_while(Result::ok).filter(|line| !line.is_empty()) {
            let message = serde_json::from_str::<WatchMessage>(&line).ok().and_then(|message| message.result);
            // A revision below `last_revision` means that the cluster was restored. The watch would report nothing
            // until that revision is reached again.
            if message.is_none_or(|n| !n.events.is_empty() || n.canceled || n.header.revision < last_revision) {
                break;
            }
        }
        Ok(())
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
