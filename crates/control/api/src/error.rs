//! Errors that cross a socket, and how any error is shown to a user.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The class of an error. Programs match codes; messages may change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ErrorCode {
    /// The specification has an unknown key, an invalid value or an impossible combination.
    InvalidSpec,
    /// The request is malformed, or is not served on this socket.
    InvalidRequest,
    /// The workload, host or file does not exist.
    NotFound,
    /// The name is taken.
    AlreadyExists,
    /// The request needs a daemon, and the workload runs in the foreground or the host is in no cluster.
    NotInCluster,
    /// A daemon, replica or switch does not respond.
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
    /// Any other failure; the message gives the cause.
    Failed,
}

/// An error with a code, a message of the form `cannot VERB OBJECT: cause`, and what to do about it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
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

    /// Flattens `error` and its causes. Code and hint are those of the first [`Error`] among them.
    pub fn from_chain(error: &(dyn std::error::Error + 'static)) -> Self {
        let coded = chain(error).find_map(|error| error.downcast_ref::<Self>());
        let mut message = String::new();
        for cause in chain(error) {
            let text =
                cause.downcast_ref::<Self>().map_or_else(|| cause.to_string(), |own| own.message.clone());
            // Many errors include their cause in their own text.
            if !message.contains(&text) {
                message = if message.is_empty() { text } else { format!("{message}: {text}") };
            }
        }
        let code = coded.map_or(ErrorCode::Failed, |coded| coded.code);
        Self { code, message, hint: coded.and_then(|coded| coded.hint.clone()) }
    }
}

fn chain<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> impl Iterator<Item = &'a (dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error), |error| error.source())
}

/// An error and its causes on one line, without the hint.
pub fn describe(error: &impl AsRef<dyn std::error::Error + 'static>) -> String {
    Error::from_chain(error.as_ref()).message
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.hint.iter().try_for_each(|hint| write!(f, "\nhint: {hint}"))
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Outer(&'static str, Error);

    impl fmt::Display for Outer {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(self.0)
        }
    }

    impl std::error::Error for Outer {
        fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
            Some(&self.1)
        }
    }

    #[test]
    fn a_chain_keeps_the_code_and_hint_and_names_each_cause_once() {
        let inner = Error::new(ErrorCode::NotFound, "no such file").hint("create it");
        for outer in ["cannot open x", "cannot open x: no such file"] {
            let flat = Error::from_chain(&Outer(outer, inner.clone()));
            assert_eq!(flat.code, ErrorCode::NotFound);
            assert_eq!(flat.to_string(), "cannot open x: no such file\nhint: create it");
        }
    }
}
