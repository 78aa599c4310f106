//! The URL of an etcd store: `HOST:PORT,HOST:PORT/PREFIX?ca=FILE&cert=FILE&key=FILE`.
//!
//! Invariant: the [`fmt::Display`] output parses to the same URL, and never contains a password.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

const DEFAULT_PREFIX: &str = "pollux";

/// The members of an etcd cluster, and the credentials for connecting to them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EtcdUrl {
    /// `HOST:PORT` of each known member.
    pub endpoints: Vec<String>,
    /// The prefix of all Pollux keys, without leading or trailing slashes.
    pub prefix: String,
    /// CA certificates for verifying the members (PEM). Setting this enables TLS.
    pub ca: Option<PathBuf>,
    /// The client certificate and its private key (PEM).
    pub cert: Option<(PathBuf, PathBuf)>,
    /// An etcd user name, and the file that contains its password.
    pub user: Option<(String, PathBuf)>,
}

/// An invalid etcd URL.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ParseEtcdUrlError {
    /// A member's address is invalid.
    #[error("invalid endpoint {0:?}: expected a comma-separated list of HOST:PORT")]
    Endpoint(String),
    /// A component of the prefix is invalid.
    #[error("invalid prefix {0:?}: expected names separated by '/'")]
    Prefix(String),
    /// An option is unknown or repeated.
    #[error(
        "invalid option {0:?}: expected ca=FILE, cert=FILE, key=FILE, user=NAME or password=FILE, \
         each at most once"
    )]
    Option(String),
    /// Only one option of a pair is given.
    #[error("{0} and {1} must be given together")]
    UnpairedOption(&'static str, &'static str),
    /// Credentials are given without TLS.
    #[error("{0} requires ca=FILE, because credentials are not sent without TLS")]
    TlsRequired(&'static str),
}

fn is_endpoint(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let ipv6_literal = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_valid_host = match ipv6_literal {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)),
    };
    is_valid_host && port.parse::<u16>().is_ok_and(|port| port != 0)
}

fn zip_options<A, B>(
    a: (Option<A>, &'static str),
    b: (Option<B>, &'static str),
) -> Result<Option<(A, B)>, ParseEtcdUrlError> {
    match (a.0, b.0) {
        (Some(x), Some(y)) => Ok(Some((x, y))),
        (None, None) => Ok(None),
        _ => Err(ParseEtcdUrlError::UnpairedOption(a.1, b.1)),
    }
}

impl FromStr for EtcdUrl {
    type Err = ParseEtcdUrlError;

    fn from_str(text: &str) -> Result<Self, ParseEtcdUrlError> {
        let (location, options) = text.split_once('?').unwrap_or((text, ""));
        let (endpoints, prefix) = location.split_once('/').unwrap_or((location, DEFAULT_PREFIX));
        let endpoints: Vec<String> = endpoints.split(',').map(Into::into).collect();
        if let Some(bad) = endpoints.iter().find(|endpoint| !is_endpoint(endpoint)) {
            return Err(ParseEtcdUrlError::Endpoint(bad.clone()));
        }
        if prefix.split('/').any(|name| pollux_arbiter::validate_name(name).is_err()) {
            return Err(ParseEtcdUrlError::Prefix(prefix.into()));
        }
        let mut ca = None;
        let mut cert = None;
        let mut key = None;
        let mut user = None;
        let mut password = None;
        for option in options.split('&').filter(|option| !option.is_empty()) {
            let is_valid = match option.split_once('=') {
                Some(("ca", file)) => ca.replace(file.into()).is_none(),
                Some(("cert", file)) => cert.replace(file.into()).is_none(),
                Some(("key", file)) => key.replace(file.into()).is_none(),
                Some(("user", name)) => user.replace(name.into()).is_none(),
                Some(("password", file)) => password.replace(file.into()).is_none(),
                _ => false,
            };
            if !is_valid {
                return Err(ParseEtcdUrlError::Option(option.into()));
            }
        }
        let cert = zip_options((cert, "cert"), (key, "key"))?;
        let user = zip_options((user, "user"), (password, "password"))?;
        let credential_option = cert.as_ref().map(|_| "cert").or(user.as_ref().map(|_| "user"));
        if let (None, Some(credential_option)) = (&ca, credential_option) {
            return Err(ParseEtcdUrlError::TlsRequired(credential_option));
        }
        Ok(Self { endpoints, prefix: prefix.into(), ca, cert, user })
    }
}

impl fmt::Display for EtcdUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.endpoints.join(","), self.prefix)?;
        let file = |path: &PathBuf| path.display().to_string();
        let mut options = Vec::new();
        options.extend(self.ca.as_ref().map(|ca| format!("ca={}", file(ca))));
        options.extend(self.cert.iter().map(|(cert, key)| format!("cert={}&key={}", file(cert), file(key))));
        options.extend(
            self.user.iter().map(|(user, password_file)| format!("user={user}&password={}", file(password_file))),
        );
        if options.is_empty() { Ok(()) } else { write!(f, "?{}", options.join("&")) }
    }
}

impl EtcdUrl {
    /// Returns the files that the URL refers to, each with its option name.
    #[must_use]
    pub fn files(&self) -> Vec<(&'static str, &Path)> {
        let mut files: Vec<(_, &Path)> = self.ca.iter().map(|ca| ("ca", ca.as_path())).collect();
        files.extend(self.cert.iter().flat_map(|(cert, key)| [("cert", cert.as_path()), ("key", key)]));
        files.extend(self.user.iter().map(|(_, password_file)| ("password", password_file.as_path())));
        files
    }

    /// Applies `map` to the path of every file.
    #[must_use]
    pub fn map_files(self, map: impl Fn(&Path) -> PathBuf) -> Self {
        Self {
            ca: self.ca.map(|ca| map(&ca)),
            cert: self.cert.map(|(cert, key)| (map(&cert), map(&key))),
            user: self.user.map(|(user, password)| (user, map(&password))),
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_round_trips() {
        for text in [
            "a:2379/pollux",
            "a:2379,10.0.0.2:2379,[::1]:2379/vms/test",
            "a:1/x?ca=/etc/ca.pem",
            "a:1/x?ca=ca.pem&cert=own.pem&key=own.key&user=pollux&password=/run/word",
        ] {
            assert_eq!(text.parse::<EtcdUrl>().expect(text).to_string(), text);
        }
        assert_eq!("a:1".parse::<EtcdUrl>().expect("parse the URL").to_string(), "a:1/pollux");
    }

    #[test]
    fn invalid_url_is_rejected() {
        for (text, expected) in [
            ("", "invalid endpoint"),
            ("a", "invalid endpoint"),
            ("a:1,", "invalid endpoint"),
            ("a:0", "invalid endpoint"),
            ("http://a:1", "invalid endpoint"),
            ("a b:1", "invalid endpoint"),
            ("a:1/", "invalid prefix"),
            ("a:1/x//y", "invalid prefix"),
            ("a:1/x?tls", "invalid option"),
            ("a:1/x?ca=1&ca=2", "invalid option"),
            ("a:1/x?ca=1&cert=2", "together"),
            ("a:1/x?user=u&password=f", "without TLS"),
        ] {
            let error = text.parse::<EtcdUrl>().expect_err(text).to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
