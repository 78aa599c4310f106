//! One question to an etcd, over the HTTP and JSON that every member speaks beside gRPC.
//!
//! Invariant: no question waits longer than it is told to, whatever a member does. A member that does not answer is left
//! for the next one, and the one that answered last is asked first. Nothing is kept open in between that could die
//! unseen: no stream, no lease that must be kept alive.
//!
//! An error is "nothing is known": a member that was asked and did not answer may have done what it was asked for.
//! Therefore [`Told::in_doubt`].
//!
//! Source: etcd's API v3 (etcdserverpb), as its gateway maps it: bytes are base64, 64-bit numbers are strings, and what is
//! zero or empty is left out.

use super::place::EtcdPlace;
use super::versions::{Verdict, judge};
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

/// How long a member may take to accept a connection.
const CONNECT_PATIENCE: Duration = Duration::from_secs(1);
/// How long a member may take to answer before the next one is asked. An election takes about one second.
const ANSWER_PATIENCE: Duration = Duration::from_secs(3);
/// Longest wait for news of one member, which may die unseen meanwhile.
const NEWS_PATIENCE: Duration = Duration::from_secs(10);
/// Most bytes of an answer.
const ANSWER_BYTES_MAX: u64 = 256 << 20;
/// How much is shown of an answer in words of its own, bytes.
const TEXT_BYTES_MAX: usize = 200;

/// Why nothing is known.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    /// No member has answered.
    #[error("no member of the etcd answers: {0}")]
    Silent(String),
    /// A file that the place names cannot be used.
    #[error("cannot use {path}: {what}")]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        what: String,
    },
}

/// An answer, and what is not known of questions before it.
pub(super) struct Told<T> {
    pub(super) answer: T,
    /// Another member was asked the same before, and may have done it.
    pub(super) in_doubt: bool,
}

/// What every answer says of the store.
#[derive(Clone, Copy, Deserialize, Debug, Default)]
pub(super) struct Header {
    #[serde(default, deserialize_with = "number")]
    pub(super) cluster_id: u64,
    #[serde(default, deserialize_with = "number")]
    pub(super) revision: u64,
}

/// A key as it stands.
#[derive(Clone, Deserialize, Debug)]
pub(super) struct KeyValue {
    #[serde(deserialize_with = "bytes")]
    pub(super) key: Vec<u8>,
    #[serde(default, deserialize_with = "bytes")]
    pub(super) value: Vec<u8>,
    #[serde(default, deserialize_with = "number")]
    pub(super) mod_revision: u64,
}

/// The answer to one part of a transaction. Of a write there is nothing to know.
#[derive(Deserialize, Debug, Default)]
struct Part {
    #[serde(default)]
    response_range: Range,
}

#[derive(Deserialize, Debug, Default)]
struct Range {
    #[serde(default)]
    kvs: Vec<KeyValue>,
}

/// The answer to a transaction.
#[derive(Deserialize, Debug)]
struct TxnAnswer {
    header: Header,
    #[serde(default)]
    succeeded: bool,
    #[serde(default)]
    responses: Vec<Part>,
}

/// What became of a transaction.
pub(super) struct Txn {
    pub(super) header: Header,
    pub(super) succeeded: bool,
    /// What each of its parts has found.
    pub(super) found: Vec<Vec<KeyValue>>,
}

fn number<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    String::deserialize(from)?.parse().map_err(serde::de::Error::custom)
}

fn bytes<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
    STANDARD.decode(String::deserialize(from)?).map_err(serde::de::Error::custom)
}

/// Bytes as the gateway takes them.
pub(super) fn text(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}

/// A member of an etcd.
#[derive(Clone, Debug)]
struct Member {
    endpoint: String,
    /// It runs a version that may be used.
    is_known: bool,
}

/// A way to all members.
#[derive(Clone, Debug)]
pub(super) struct Gateway {
    scheme: &'static str,
    /// The one that answered last comes first.
    members: Vec<Member>,
    agent: ureq::Agent,
    user: Option<(String, PathBuf)>,
    /// What proves the user, from a member that was asked for it.
    token: Option<String>,
}

impl Gateway {
    pub(super) fn new(place: &EtcdPlace) -> Result<Self, GatewayError> {
        let agent = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            // Only who is named is asked, whatever the environment says.
            .proxy(None)
            .timeout_connect(Some(CONNECT_PATIENCE))
            .tls_config(tls(place)?)
            .build();
        let members = place.endpoints.iter();
        let members =
            members.map(|endpoint| Member { endpoint: endpoint.clone(), is_known: false }).collect();
        let scheme = if place.ca.is_some() { "https" } else { "http" };
        let user = place.user.clone();
        Ok(Self { scheme, members, agent: agent.into(), user, token: None })
    }

    /// All of `compare` or else: does `then`, or `otherwise`.
    pub(super) fn txn(
        &mut self,
        compare: &[Value],
        then: &[Value],
        otherwise: &[Value],
    ) -> Result<Told<Txn>, GatewayError> {
        let question = json!({ "compare": compare, "success": then, "failure": otherwise });
        let Told { answer, in_doubt } = self.ask::<TxnAnswer>("kv/txn", &question)?;
        let TxnAnswer { header, succeeded, responses } = answer;
        let found = responses.into_iter().map(|part| part.response_range.kvs).collect();
        Ok(Told { answer: Txn { header, succeeded, found }, in_doubt })
    }

    /// Asks one member after the other until one answers.
    pub(super) fn ask<T: DeserializeOwned>(
        &mut self,
        path: &str,
        question: &Value,
    ) -> Result<Told<T>, GatewayError> {
        let mut silent = Vec::new();
        for at in 0..self.members.len() {
            match self.ask_member(at, path, question) {
                Ok(answer) => {
                    self.members[..=at].rotate_right(1);
                    return Ok(Told { answer, in_doubt: !silent.is_empty() });
                }
                Err(why) => silent.push(format!("{}: {why}", self.members[at].endpoint)),
            }
        }
        Err(GatewayError::Silent(silent.join("; ")))
    }

    fn ask_member<T: DeserializeOwned>(
        &mut self,
        at: usize,
        path: &str,
        question: &Value,
    ) -> Result<T, String> {
        self.meet(at)?;
        for _ in 0..2 {
            if self.user.is_some() && self.token.is_none() {
                self.token = Some(self.authenticate(at)?);
            }
            let (status, body) = self.post(at, path, question)?;
            if status == 200 {
                return serde_json::from_slice(&body)
                    .map_err(|error| format!("it answers nonsense: {error}"));
            }
            let why = reason(status, &body);
            // A token lasts for minutes, and not over a member's restart.
            if self.token.take().is_none() || !why.contains("auth token") {
                return Err(why);
            }
        }
        Err("it refuses the token that it has just given".into())
    }

    /// Looks at what a member is before it is asked for anything.
    fn meet(&mut self, at: usize) -> Result<(), String> {
        #[derive(Deserialize)]
        struct Version {
            etcdserver: String,
        }
        if self.members[at].is_known {
            return Ok(());
        }
        let request = self.agent.get(self.url(at, "version")).config();
        let mut answer = request
            .timeout_global(Some(ANSWER_PATIENCE))
            .build()
            .call()
            .map_err(|error| error.to_string())?;
        let body = answer.body_mut().read_to_vec().map_err(|error| error.to_string())?;
        let version: Version = serde_json::from_slice(&body).map_err(|_| "it is no etcd".to_owned())?;
        match judge(&version.etcdserver) {
            Verdict::Good => {}
            Verdict::Doubtful(why) => {
                tracing::warn!(member = self.members[at].endpoint, "etcd {}: {why}", version.etcdserver);
            }
            Verdict::Refused(why) => return Err(format!("etcd {}: {why}", version.etcdserver)),
        }
        self.members[at].is_known = true;
        Ok(())
    }

    fn url(&self, at: usize, path: &str) -> String {
        format!("{}://{}/{path}", self.scheme, self.members[at].endpoint)
    }

    fn post(&self, at: usize, path: &str, question: &Value) -> Result<(u16, Vec<u8>), String> {
        let mut request = self.agent.post(self.url(at, &format!("v3/{path}")));
        if let Some(token) = &self.token {
            request = request.header("Authorization", token);
        }
        let request = request.config().timeout_global(Some(ANSWER_PATIENCE)).build();
        let mut answer = request.send(question.to_string()).map_err(|error| error.to_string())?;
        let body = answer.body_mut().with_config().limit(ANSWER_BYTES_MAX).read_to_vec();
        Ok((answer.status().as_u16(), body.map_err(|error| error.to_string())?))
    }

    fn authenticate(&self, at: usize) -> Result<String, String> {
        #[derive(Deserialize)]
        struct Answer {
            token: String,
        }
        let Some((name, file)) = &self.user else { return Err("no user".into()) };
        let password =
            std::fs::read_to_string(file).map_err(|error| format!("{}: {error}", file.display()))?;
        let question = json!({ "name": name, "password": password.trim_end_matches('\n') });
        let (status, body) = self.post(at, "auth/authenticate", &question)?;
        let answer = serde_json::from_slice::<Answer>(&body);
        answer.map(|answer| answer.token).map_err(|_| reason(status, &body))
    }

    /// Waits for news of keys since revision `seen`, from the member that answered last.
    pub(super) fn wait(
        &self,
        (key, end): (&[u8], &[u8]),
        seen: u64,
        patience: Duration,
    ) -> Result<(), GatewayError> {
        #[derive(Deserialize)]
        struct News {
            result: Option<Told>,
        }
        #[derive(Deserialize)]
        struct Told {
            header: Header,
            #[serde(default)]
            events: Vec<Value>,
            #[serde(default)]
            canceled: bool,
        }
        let until = Instant::now() + patience.min(NEWS_PATIENCE);
        let create =
            json!({ "key": text(key), "range_end": text(end), "start_revision": (seen + 1).to_string() });
        let mut request = self.agent.post(self.url(0, "v3/watch"));
        if let Some(token) = &self.token {
            request = request.header("Authorization", token);
        }
        let patience = until.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
        let request = request.config().timeout_global(Some(patience)).build();
        let answer = match request.send(json!({ "create_request": create }).to_string()) {
            Ok(answer) => answer,
            Err(ureq::Error::Timeout(_)) if Instant::now() >= until => return Ok(()),
            Err(error) => {
                return Err(GatewayError::Silent(format!("{}: {error}", self.members[0].endpoint)));
            }
        };
        let lines = BufReader::new(answer.into_body().into_reader()).lines();
        // Whatever else comes than "nothing yet" ends the wait: whoever waits reads again.
        for line in lines.map_while(Result::ok).filter(|line| !line.is_empty()) {
            let news = serde_json::from_str::<News>(&line).ok().and_then(|news| news.result);
            // A store that counts less than it did was restored from an old copy, and says nothing until it is there again.
            if news.is_none_or(|n| !n.events.is_empty() || n.canceled || n.header.revision < seen) {
                break;
            }
        }
        Ok(())
    }
}

/// What an answer says that is none.
fn reason(status: u16, body: &[u8]) -> String {
    #[derive(Deserialize)]
    struct Refusal {
        message: String,
    }
    let said = serde_json::from_slice::<Refusal>(body).map(|refusal| refusal.message);
    said.unwrap_or_else(|_| {
        let text = String::from_utf8_lossy(&body[..body.len().min(TEXT_BYTES_MAX)]);
        format!("it answers with status {status}: {}", text.trim())
    })
}

fn tls(place: &EtcdPlace) -> Result<TlsConfig, GatewayError> {
    // An etcd offers no key exchange that would need another provider.
    #[allow(deprecated, reason = "deprecated for its lack of post-quantum key exchange alone")]
    let provider = rustls::crypto::ring::default_provider();
    let builder = TlsConfig::builder().unversioned_rustls_crypto_provider(Arc::new(provider));
    let Some(ca) = &place.ca else {
        // Nothing is asked over TLS then, and nobody vouches for anybody.
        return Ok(builder.root_certs(RootCerts::Specific(Arc::new(Vec::new()))).build());
    };
    let own = place
        .cert
        .as_ref()
        .map(|(cert, key)| Ok(ClientCert::new_with_certs(&certificates(cert)?, private_key(key)?)));
    let roots = RootCerts::Specific(Arc::new(certificates(ca)?));
    Ok(builder.root_certs(roots).client_cert(own.transpose()?).build())
}

fn pem(path: &Path) -> Result<Vec<PemItem<'static>>, GatewayError> {
    let fault = |what: String| GatewayError::File { path: path.into(), what };
    let text = std::fs::read(path).map_err(|error| fault(error.to_string()))?;
    parse_pem(&text).collect::<Result<_, _>>().map_err(|error| fault(error.to_string()))
}

fn certificates(path: &Path) -> Result<Vec<Certificate<'static>>, GatewayError> {
    let found: Vec<_> = pem(path)?
        .into_iter()
        .filter_map(|item| match item {
            PemItem::Certificate(certificate) => Some(certificate),
            _ => None,
        })
        .collect();
    if found.is_empty() {
        return Err(GatewayError::File { path: path.into(), what: "there is no certificate in it".into() });
    }
    Ok(found)
}

fn private_key(path: &Path) -> Result<PrivateKey<'static>, GatewayError> {
    let found = pem(path)?.into_iter().find_map(|item| match item {
        PemItem::PrivateKey(key) => Some(key),
        _ => None,
    });
    found
        .ok_or_else(|| GatewayError::File { path: path.into(), what: "there is no private key in it".into() })
}
