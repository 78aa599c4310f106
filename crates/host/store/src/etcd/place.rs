//! Where an etcd is, as a person says it: `HOST:PORT,HOST:PORT/PREFIX?ca=FILE&cert=FILE&key=FILE`.
//!
//! Invariant: what is said again ([`fmt::Display`]) names the same place, and no password is ever in it.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// Where Pollux keeps its keys unless it is told.
const PREFIX: &str = "pollux";

/// Members of one etcd, and how they are spoken to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EtcdPlace {
    /// `HOST:PORT` of every member that is known.
    pub endpoints: Vec<String>,
    /// What all of Pollux's keys begin with, without slashes around it.
    pub prefix: String,
    /// Certificates of who may vouch for the members (PEM). With one, everything is said over TLS.
    pub ca: Option<PathBuf>,
    /// The own certificate and its key (PEM), for members that want one.
    pub cert: Option<(PathBuf, PathBuf)>,
    /// A user of etcd, and the file with the password.
    pub user: Option<(String, PathBuf)>,
}

/// Why a text names no etcd.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum EtcdPlaceError {
    /// A member's address makes no sense.
    #[error("{0:?} is no HOST:PORT; an etcd is named by those of its members, joined by commas")]
    Endpoint(String),
    /// A part of the prefix makes no sense.
    #[error("the prefix {0:?} is none: it consists of names, joined by '/'")]
    Prefix(String),
    /// An option that is none.
    #[error(
        "{0:?} is no option of an etcd; there are ca=FILE, cert=FILE, key=FILE, user=NAME and password=FILE"
    )]
    Option(String),
    /// Only one of two that belong together.
    #[error("{0} and {1} are given together or not at all")]
    Half(&'static str, &'static str),
    /// A secret without a way to keep it one.
    #[error("{0} needs ca=FILE: without TLS it would be read on the way")]
    Plain(&'static str),
}

fn is_endpoint(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let host_is_one = match bare {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)),
    };
    host_is_one && port.parse::<u16>().is_ok_and(|port| port != 0)
}

fn both<A, B>(
    a: (Option<A>, &'static str),
    b: (Option<B>, &'static str),
) -> Result<Option<(A, B)>, EtcdPlaceError> {
    match (a.0, b.0) {
        (Some(x), Some(y)) => Ok(Some((x, y))),
        (None, None) => Ok(None),
        _ => Err(EtcdPlaceError::Half(a.1, b.1)),
    }
}

impl FromStr for EtcdPlace {
    type Err = EtcdPlaceError;

    fn from_str(text: &str) -> Result<Self, EtcdPlaceError> {
        let (place, options) = text.split_once('?').unwrap_or((text, ""));
        let (endpoints, prefix) = place.split_once('/').unwrap_or((place, PREFIX));
        let endpoints: Vec<String> = endpoints.split(',').map(Into::into).collect();
        if let Some(bad) = endpoints.iter().find(|endpoint| !is_endpoint(endpoint)) {
            return Err(EtcdPlaceError::Endpoint(bad.clone()));
        }
        if prefix.split('/').any(|name| pollux_arbiter::validate_name(name).is_err()) {
            return Err(EtcdPlaceError::Prefix(prefix.into()));
        }
        let (mut ca, mut cert, mut key, mut user, mut password) = (None, None, None, None, None);
        for option in options.split('&').filter(|option| !option.is_empty()) {
            let known = match option.split_once('=') {
                Some(("ca", file)) => ca.replace(file.into()).is_none(),
                Some(("cert", file)) => cert.replace(file.into()).is_none(),
                Some(("key", file)) => key.replace(file.into()).is_none(),
                Some(("user", name)) => user.replace(name.into()).is_none(),
                Some(("password", file)) => password.replace(file.into()).is_none(),
                _ => false,
            };
            if !known {
                return Err(EtcdPlaceError::Option(option.into()));
            }
        }
        let cert = both((cert, "cert"), (key, "key"))?;
        let user = both((user, "user"), (password, "password"))?;
        let secret = cert.as_ref().map(|_| "cert").or(user.as_ref().map(|_| "user"));
        if let (None, Some(secret)) = (&ca, secret) {
            return Err(EtcdPlaceError::Plain(secret));
        }
        Ok(Self { endpoints, prefix: prefix.into(), ca, cert, user })
    }
}

impl fmt::Display for EtcdPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.endpoints.join(","), self.prefix)?;
        let file = |path: &PathBuf| path.display().to_string();
        let mut options = Vec::new();
        options.extend(self.ca.as_ref().map(|ca| format!("ca={}", file(ca))));
        options.extend(self.cert.iter().map(|(cert, key)| format!("cert={}&key={}", file(cert), file(key))));
        options.extend(self.user.iter().map(|(user, word)| format!("user={user}&password={}", file(word))));
        if options.is_empty() { Ok(()) } else { write!(f, "?{}", options.join("&")) }
    }
}

impl EtcdPlace {
    /// The files that its hosts need, by what they are for.
    #[must_use]
    pub fn files(&self) -> Vec<(&'static str, &Path)> {
        let mut files: Vec<(_, &Path)> = self.ca.iter().map(|ca| ("ca", ca.as_path())).collect();
        files.extend(self.cert.iter().flat_map(|(cert, key)| [("cert", cert.as_path()), ("key", key)]));
        files.extend(self.user.iter().map(|(_, word)| ("password", word.as_path())));
        files
    }

    /// The same place with every file's path changed.
    #[must_use]
    pub fn with_files(self, change: impl Fn(&Path) -> PathBuf) -> Self {
        Self {
            ca: self.ca.map(|ca| change(&ca)),
            cert: self.cert.map(|(cert, key)| (change(&cert), change(&key))),
            user: self.user.map(|(user, password)| (user, change(&password))),
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_etcd_is_named_by_its_members_and_said_again_as_it_was() {
        for text in [
            "a:2379/pollux",
            "a:2379,10.0.0.2:2379,[::1]:2379/vms/test",
            "a:1/x?ca=/etc/ca.pem",
            "a:1/x?ca=ca.pem&cert=own.pem&key=own.key&user=pollux&password=/run/word",
        ] {
            assert_eq!(text.parse::<EtcdPlace>().expect(text).to_string(), text);
        }
        assert_eq!("a:1".parse::<EtcdPlace>().expect("short").to_string(), "a:1/pollux");
    }

    #[test]
    fn what_names_no_etcd_is_refused_and_says_why() {
        for (text, why) in [
            ("", "no HOST:PORT"),
            ("a", "no HOST:PORT"),
            ("a:1,", "no HOST:PORT"),
            ("a:0", "no HOST:PORT"),
            ("http://a:1", "no HOST:PORT"),
            ("a b:1", "no HOST:PORT"),
            ("a:1/", "the prefix"),
            ("a:1/x//y", "the prefix"),
            ("a:1/x?tls", "no option"),
            ("a:1/x?ca=1&ca=2", "no option"),
            ("a:1/x?ca=1&cert=2", "together"),
            ("a:1/x?user=u&password=f", "without TLS"),
        ] {
            let error = text.parse::<EtcdPlace>().expect_err(text).to_string();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
