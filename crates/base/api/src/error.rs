//! The error type of the control API, and the formatting of error chains for users.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::io::ErrorKind;

/// The class of an error. Programs match codes; messages may change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ErrorCode {
    /// A flag or argument is unknown, invalid, or conflicts with another.
    InvalidArgument,
    /// The specification has an unknown key, an invalid value or an impossible combination.
    InvalidSpec,
    /// The request is malformed, or is not served on this socket.
    InvalidRequest,
    /// The workload, host or file does not exist.
    NotFound,
    /// The name or path is already in use.
    AlreadyExists,
    /// The request needs a daemon, and the workload runs in the foreground or the host is in no cluster.
    NotInCluster,
    /// A daemon, replica or gateway does not respond.
    Unreachable,
    /// The cluster's store does not respond. A change may or may not have been made.
    StoreUnavailable,
    /// The workload is not in a state that allows the request.
    WrongState,
    /// This kind of machine does not support the request.
    Unsupported,
    /// Another replica holds the workload, or has written a newer disk.
    HeldElsewhere,
    /// The workload did not reach the requested state.
    StateNotReached,
    /// A recording, snapshot, kernel or firmware file is corrupt, or has an unsupported format or version.
    InvalidFile,
    /// A disk image or volume cannot be used: it is locked, corrupt or has the wrong size.
    DiskError,
    /// An image cannot be built or imported.
    ImageError,
    /// A published port, TAP device or replication link cannot be set up.
    NetworkError,
    /// A token or key was rejected, or the trust directory cannot be used.
    TrustError,
    /// A request to the HTTP API has no token, or one that is unknown, expired or revoked.
    Unauthenticated,
    /// The operating system denied access to a file, socket or device, or a token lacks the role for a request.
    PermissionDenied,
    /// Another process listens on the address.
    AddressInUse,
    /// A host's file system is full, or its free space is promised to other volumes and disks.
    NoSpace,
    /// Any other failure; the message gives the cause.
    Failed,
}

impl ErrorCode {
    /// The code for an error of the operating system, if it has a specific one.
    fn from_io(error: &std::io::Error) -> Option<Self> {
        match error.kind() {
            ErrorKind::NotFound => Some(Self::NotFound),
            ErrorKind::AlreadyExists => Some(Self::AlreadyExists),
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => Some(Self::PermissionDenied),
            ErrorKind::AddrInUse => Some(Self::AddressInUse),
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Some(Self::NoSpace),
            _ => None,
        }
    }
}

/// Writes the code as it appears in JSON, such as `not-found`.
impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// An error with a code, a message of the form `cannot VERB OBJECT: cause`, and what to do about it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Error {
    pub code: ErrorCode,
    pub message: String,
    /// The next step for the user, if there is one.
    pub hint: Option<String>,
}

impl Error {
    /// An error without a hint.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), hint: None }
    }

    /// Adds the next step for the user.
    #[must_use]
    pub fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// Returns the message and the hint on one line, for a field that has no hint beside it.
    #[must_use]
    pub fn to_line(&self) -> String {
        match &self.hint {
            Some(hint) => format!("{}; {hint}", self.message),
            None => self.message.clone(),
        }
    }

    /// Puts `context`, such as `cannot open x`, before the message.
    #[must_use]
    pub fn context(self, context: impl fmt::Display) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }

    /// Flattens `error` and its causes into one message. The code comes from the first [`Error`] in the chain, or else
    /// from an I/O error.
    ///
    /// This crate does not know the types that have hints. `pollux_replica::ErrorExt::from_chain` also finds the hint.
    pub fn without_hint(error: &(dyn std::error::Error + 'static)) -> Self {
        let mut message = String::new();
        for cause in error_chain(error) {
            let text = cause.to_string();
            // Many errors include their cause in their own text.
            if !message.contains(&text) {
                message = if message.is_empty() { text } else { format!("{message}: {text}") };
            }
        }
        let code = error_chain(error).find_map(|error| Some(error.downcast_ref::<Self>()?.code));
        let code = code.or_else(|| error_chain(error).find_map(|error| ErrorCode::from_io(error.downcast_ref()?)));
        Self { code: code.unwrap_or(ErrorCode::Failed), message, hint: None }
    }
}

fn error_chain<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> impl Iterator<Item = &'a (dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error), |error| error.source())
}

/// An error and its causes on one line, without the hint.
pub fn describe(error: &impl AsRef<dyn std::error::Error + 'static>) -> String {
    Error::without_hint(error.as_ref()).message
}

/// Writes only the message.
impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct WrapperError(&'static str, Error);

    impl fmt::Display for WrapperError {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(self.0)
        }
    }

    impl std::error::Error for WrapperError {
        fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
            Some(&self.1)
        }
    }

    #[test]
    fn hint_is_in_the_line_but_not_in_the_display_text() {
        let error = Error::new(ErrorCode::Failed, "locked").hint("stop the VM").context("cannot open x");
        assert_eq!(error.to_string(), "cannot open x: locked");
        assert_eq!(error.to_line(), "cannot open x: locked; stop the VM");
    }

    #[test]
    fn flattening_keeps_code_and_lists_each_cause_once() {
        let inner = Error::new(ErrorCode::NotFound, "no such file").hint("create it");
        for outer in ["cannot open x", "cannot open x: no such file"] {
            let flattened = Error::without_hint(&WrapperError(outer, inner.clone()));
            assert_eq!(flattened.code, ErrorCode::NotFound);
            assert_eq!(flattened.to_line(), "cannot open x: no such file");
        }
    }
}
