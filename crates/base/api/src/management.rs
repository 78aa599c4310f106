//! The types that only the HTTP API of a daemon uses: jobs, hosts as a list, tokens, the listener and the webhook.

use crate::error::Error;
use crate::spec::Strategy;
use crate::status::{HostInfo, WorkloadInfo};
use pollux_cluster::HostName;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// The progress of a request that the cluster has accepted. Only the daemon that has accepted the request knows its
/// job, and only until it exits. The cluster carries out the request in any case.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Job {
    pub id: u64,
    /// What was requested, as a verb such as `switch over`.
    pub action: String,
    /// The name of the workload or host.
    pub subject: String,
    pub state: JobState,
    /// What the cluster is doing for the job, as a phrase.
    pub progress: String,
    /// Why the job has failed.
    pub error: Option<Error>,
    /// Whether the request can be withdrawn now.
    pub is_cancellable: bool,
    /// Milliseconds since 1970.
    pub created_ms: u64,
    /// The last known state of the workload that the job waits for, without the values that may be secret.
    pub workload: Option<WorkloadInfo>,
}

/// The state of a job. All but `running` are final, except that a failed migration can still be cancelled.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum JobState {
    Running,
    Succeeded,
    /// The requested state cannot be reached without an operator. The cluster keeps the request.
    Failed,
    Cancelled,
}

/// The result of replacing a specification.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Applied {
    pub changes: Vec<Change>,
    /// `null` for a dry run, and if nothing has changed.
    pub job: Option<Job>,
}

/// A key whose value differs between two specifications.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Change {
    /// The dotted path of the key.
    pub key: String,
    /// The value as text, if the key is set. Values of environment variables are not shown.
    pub old: Option<String>,
    pub new: Option<String>,
    pub needs_restart: bool,
}

/// The protection that a workload is to have.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ProtectionRequest {
    pub enabled: bool,
    /// The default keeps the current strategy.
    pub strategy: Option<Strategy>,
}

/// The copy of a workload's disks from which it is to continue.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoveryRequest {
    pub from: HostName,
    /// The request fails unless this has each of the copy's `losses`.
    pub accepted_losses: Vec<String>,
}

/// The members of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostList {
    /// The host that has responded.
    pub local: HostName,
    pub hosts: Vec<HostInfo>,
    /// Why the list may be out of date, if the store does not work.
    pub stale: Option<String>,
    /// How long ago the store was last read, in milliseconds.
    pub age_ms: u64,
}

/// What would happen if a host failed now. Each list has names of workloads.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostLoss {
    /// A backup would take over.
    pub fails_over: Vec<String>,
    /// The primary would continue, and get a new backup if a host is eligible.
    pub loses_backup: Vec<String>,
    pub stops: Vec<String>,
    /// They would continue, but the clients that dial this host's published ports would get no reply.
    #[serde(default)]
    pub loses_clients: Vec<String>,
    /// Whether the store would fail too, and so decide no failover.
    pub stops_store: bool,
}

/// What a token allows.
#[derive(
    clap::ValueEnum, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum TokenRole {
    /// Read states, events, metrics and the workloads' output
    Read,
    /// Also change everything, run programs, and read environment variables and command lines
    Admin,
}

/// A token of the HTTP API, without its secret.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenInfo {
    /// Unique in the cluster, and shown in the audit log. Letters, digits, `-`, `_` and `.`.
    pub name: String,
    pub role: TokenRole,
    /// When the token expires, in seconds since 1970. The default is never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_s: Option<u32>,
}

/// A token that has just been created.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NewToken {
    /// The value for `Authorization: Bearer`. The cluster keeps only its digest.
    pub token: String,
}

/// Where and how a daemon serves the HTTP API on TCP.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ListenerSettings {
    /// `IP:PORT`. With port 0, a free port is chosen once.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// DNS names or IP addresses by which clients reach the host. The first is used in its URL.
    #[serde(default)]
    pub names: Vec<String>,
    /// The default is a certificate from the cluster's CA.
    pub certificate: Option<Certificate>,
}

/// A certificate chain and its private key, both as PEM text (RFC 7468).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Certificate {
    pub chain: String,
    pub key: String,
}

/// How clients reach a daemon on TCP.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ListenerInfo {
    /// `null` if the daemon serves only its Unix socket.
    pub url: Option<String>,
    /// The certificate of the cluster's CA, as PEM text.
    pub ca: String,
}

/// Where the cluster's store is, and what a forced move would leave behind.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StoreInfo {
    pub url: String,
    /// The host that serves the store, if it is built in.
    pub host: Option<HostName>,
    /// Why this host cannot use the store.
    pub fault: Option<String>,
    /// The members that do not respond to this host.
    pub silent_hosts: Vec<HostName>,
    /// Whether so many hosts respond that the silent ones cannot resume the old store by themselves after a forced move.
    pub is_forced_move_noticed: bool,
}

/// A request to move the cluster's store.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StoreMoveRequest {
    /// The name of a host, an absolute directory, `witness:HOST:PORT` or `etcd:HOST:PORT,...`. The default is this host,
    /// but a forced move leaves a store that works where it is.
    #[serde(default)]
    pub to: Option<String>,
    /// Forces the move, and confirms that these hosts are off, and that a store which fails stays off.
    #[serde(default)]
    pub off_hosts: Option<Vec<HostName>>,
}

/// Where the cluster posts its events.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WebhookSettings {
    /// `http[s]://[USER:PASSWORD@]HOST[:PORT][/PATH][?QUERY]`, of at most 2,048 bytes. It cannot be read again.
    pub url: String,
}

/// The cluster's webhook, without the parts of its URL that may be secret.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct WebhookInfo {
    /// `SCHEME://HOST[:PORT]` of the URL.
    pub origin: String,
    /// The host that posts the events.
    pub sender: HostName,
    /// The number of events that the receiver has not accepted yet.
    pub pending: u64,
    /// Why the last attempt has failed. `null` if it has succeeded.
    pub error: Option<String>,
}
