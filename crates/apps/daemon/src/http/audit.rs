//! The audit log: `audit.log` in the state directory has one line of JSON for each authenticated request that would
//! change something. It has no bodies, because they may have secrets.
//!
//! Invariant: a caller that can change nothing cannot cause a rotation of that file. Its requests go to `denied.log`.

use super::App;
use super::caller::{Caller, Peer};
use crate::host::files;
use crate::store::records;
use axum::extract::Request;
use axum::response::Response;
use pollux_api::Error;
use pollux_replica::ErrorExt;
use serde::Serialize;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::PoisonError;
use std::time::Duration;

const FILE: &str = "audit.log";
const DENIED_FILE: &str = "denied.log";
/// A longer request target is cut, so that a caller cannot fill the log quickly.
const MAX_TARGET_CHARS: usize = 512;
/// So is a method, which can be any token (RFC 9110, 9.1).
const MAX_METHOD_CHARS: usize = 16;
/// How long a response waits for its entry. The entry is still written if the disk recovers.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// The two files. Of two concurrent rotations, the second would replace the older file with an empty one.
pub(super) struct AuditLog {
    pub(super) directory: PathBuf,
}

impl AuditLog {
    fn append(&mut self, file: &str, line: &str) -> io::Result<()> {
        let path = self.directory.join(file);
        files::rotate_log(&path);
        File::options().create(true).append(true).mode(0o600).open(path)?.write_all(line.as_bytes())
    }
}

/// What a handler adds to its response if the target does not say what the request did.
#[derive(Clone, Debug)]
pub(super) enum Detail {
    Subject(String),
    /// The request has changed nothing, and is not logged.
    Unchanged,
}

#[derive(Debug, Serialize)]
pub(super) struct Entry {
    #[serde(skip)]
    file: &'static str,
    at_ms: u64,
    /// `token:NAME` or `uid:NUMBER`.
    caller: String,
    /// `IP:PORT` or `unix`.
    from: String,
    method: String,
    target: String,
    subject: Option<String>,
    status: u16,
}

impl Entry {
    pub(super) fn new(caller: &Caller, request: &Request) -> Self {
        let (name, from) = match (caller.peer, &caller.token) {
            (Peer::Unix(uid), _) => (format!("uid:{uid}"), "unix".into()),
            (Peer::Tcp(address), token) => {
                (token.iter().map(|(info, _)| format!("token:{}", info.name)).collect(), address.to_string())
            }
        };
        let file = if caller.is_admin() { FILE } else { DENIED_FILE };
        let method = request.method().as_str().chars().take(MAX_METHOD_CHARS).collect();
        let target = request.uri().to_string().chars().take(MAX_TARGET_CHARS).collect();
        Self { file, at_ms: records::now_ms(), caller: name, from, method, target, subject: None, status: 0 }
    }

    /// Appends the entry. A failure is logged, and does not fail the request: a full disk must not prevent its repair.
    pub(super) fn write(mut self, app: &App, response: &Response) -> impl Future<Output = ()> + use<> {
        let app = app.clone();
        let detail = response.extensions().get::<Detail>().cloned();
        self.status = response.status().as_u16();
        async move {
            match detail {
                Some(Detail::Unchanged) => return,
                Some(Detail::Subject(subject)) => self.subject = Some(subject),
                None => {}
            }
            let line = serde_json::to_string(&self).unwrap_or_default() + "\n";
            let state = app.0.clone();
            let append = move |_: &mut crate::requests::handler::Handler<_>| {
                let mut log = state.audit_log.lock().unwrap_or_else(PoisonError::into_inner);
                log.append(self.file, &line).map_err(|error| Error::from_chain(&error))
            };
            match tokio::time::timeout(WRITE_TIMEOUT, app.run(append)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(entry = ?self, "cannot write to the audit log: {}", error.0),
                Err(_) => tracing::warn!(entry = ?self, "the audit log is late: the disk does not respond"),
            }
        }
    }
}
