//! How registries are reached: mirrors, certificates and logins. Docker's own files supply the last two.

use crate::RegistryError;
use crate::name::DOCKER_HUB;
use base64::prelude::{BASE64_STANDARD, Engine};
use docker_credential::{CredentialRetrievalError, DockerCredential};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;
use ureq::tls::{Certificate, PemItem, parse_pem};

const MIRRORS: &str = "POLLUX_REGISTRY_MIRRORS";
const INSECURE: &str = "POLLUX_INSECURE_REGISTRIES";
const TIMEOUT: &str = "POLLUX_REGISTRY_TIMEOUT";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The name under which `docker login` stores the login for Docker Hub.
const DOCKER_HUB_LOGIN: &str = "https://index.docker.io/v1/";

/// The settings for all registries. A registry or a mirror is written `HOST[:PORT]`.
#[derive(Clone, Debug)]
pub struct RegistrySettings {
    /// Pairs of a registry and one of its mirrors.
    mirrors: Vec<(String, String)>,
    insecure: Vec<String>,
    /// How long a registry may be silent, and how long a manifest or a login may take.
    pub(crate) timeout: Duration,
    /// A file in the format of Docker's `config.json`, which replaces this user's logins.
    pub login_file: Option<PathBuf>,
}

fn invalid(setting: impl Into<String>, cause: impl Into<String>) -> RegistryError {
    RegistryError::InvalidSetting { setting: setting.into(), cause: cause.into() }
}

fn parse_host(variable: &str, text: &str) -> Result<String, RegistryError> {
    let is_valid = !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-:[]".contains(c));
    // The text is not repeated, because it may be a URL with a password.
    is_valid.then(|| text.into()).ok_or_else(|| invalid(variable, "an entry is not HOST[:PORT]"))
}

impl RegistrySettings {
    /// Reads the environment variables that docs/reference/container-images.md lists.
    ///
    /// Fails with `InvalidSetting` if a host is not `HOST[:PORT]`, or if the timeout is not from 1 ms to 1 day.
    pub fn from_env() -> Result<Self, RegistryError> {
        let read = |variable| std::env::var_os(variable).unwrap_or_default().to_string_lossy().into_owned();
        let mirror = |entry: &str| {
            let (registry, mirror) = entry.split_once('=').unwrap_or((DOCKER_HUB, entry));
            Ok((parse_host(MIRRORS, registry)?, parse_host(MIRRORS, mirror)?))
        };
        let timeout = match &*read(TIMEOUT) {
            "" => Some(DEFAULT_TIMEOUT),
            text => {
                let timeout = jiff::fmt::friendly::SpanParser::new().parse_unsigned_duration(text);
                timeout.ok().filter(|timeout| (1..=86_400_000).contains(&timeout.as_millis()))
            }
        };
        Ok(Self {
            mirrors: read(MIRRORS).split_terminator(',').map(mirror).collect::<Result<_, RegistryError>>()?,
            insecure: read(INSECURE)
                .split_terminator(',')
                .map(|host| parse_host(INSECURE, host))
                .collect::<Result<_, _>>()?,
            timeout: timeout.ok_or_else(|| invalid(TIMEOUT, "it is not a duration from 1ms to 24h"))?,
            login_file: None,
        })
    }

    /// The mirrors of `registry`, in the order in which they are tried.
    pub(crate) fn mirrors_of<'a>(&'a self, registry: &'a str) -> impl Iterator<Item = &'a str> {
        self.mirrors.iter().filter(move |(mirrored, _)| mirrored == registry).map(|(_, mirror)| &**mirror)
    }

    /// Whether `registry` may be used without TLS. As with Docker, a loopback address may.
    pub(crate) fn allows_http(&self, registry: &str) -> bool {
        is_loopback(registry) || self.insecure.iter().any(|other| other == registry)
    }
}

pub(crate) fn is_loopback(registry: &str) -> bool {
    let host = registry.rsplit_once(':').map_or(registry, |(host, _)| host);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Reads the host's CAs, and those of `registry`: the files `certs.d/REGISTRY/*.crt` of Docker and Podman.
pub(crate) fn certificates(registry: &str) -> Result<Vec<Certificate<'static>>, RegistryError> {
    let home = std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".docker"));
    let own = std::env::var_os("DOCKER_CONFIG").map(PathBuf::from).or(home);
    let directories = own.into_iter().chain(["/etc/docker", "/etc/containers"].map(PathBuf::from));
    let entries =
        directories.filter_map(|base| base.join("certs.d").join(registry).read_dir().ok()).flatten().flatten();
    let files =
        entries.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|extension| extension == "crt"));
    let system = rustls_native_certs::load_native_certs().certs;
    let mut certificates: Vec<_> = system.iter().map(|der| Certificate::from_der(der).to_owned()).collect();
    for path in files {
        let error = |cause: String| invalid(path.display().to_string(), cause);
        let text = std::fs::read(&path).map_err(|cause| error(cause.to_string()))?;
        let count = certificates.len();
        certificates.extend(parse_pem(&text).map_while(Result::ok).filter_map(|item| match item {
            PemItem::Certificate(certificate) => Some(certificate),
            _ => None,
        }));
        if certificates.len() == count {
            return Err(error("it has no certificate in PEM format".into()));
        }
    }
    Ok(certificates)
}

/// What `docker login` has stored.
pub(crate) enum Login {
    /// A user and a password, as the value of an `Authorization` header.
    Basic(String),
    /// An OAuth2 refresh token.
    IdentityToken(String),
}

/// Returns the login for `registry`, and its description for an error message. A credential helper that fails does not
/// prevent the pull of a public image.
pub(crate) fn find_login(registry: &str, file: Option<PathBuf>) -> (Option<Login>, String) {
    use CredentialRetrievalError::{ConfigNotFound, ConfigReadError, HelperFailure, NoCredentialConfigured};
    let key = if registry == DOCKER_HUB { DOCKER_HUB_LOGIN } else { registry };
    let login = match file.map(std::fs::File::open) {
        Some(Ok(file)) => docker_credential::get_credential_from_reader(file, key),
        Some(Err(_)) => Err(ConfigNotFound),
        None => docker_credential::get_credential(key)
            .or_else(|error| docker_credential::get_podman_credential(registry).map_err(|_| error)),
    };
    let cause = match login {
        Ok(DockerCredential::UsernamePassword(user, password)) => {
            let header = format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}")));
            return (Some(Login::Basic(header)), "with the stored login".into());
        }
        Ok(DockerCredential::IdentityToken(token)) => {
            return (Some(Login::IdentityToken(token)), "with the stored identity token".into());
        }
        Err(ConfigNotFound | ConfigReadError | NoCredentialConfigured) => String::new(),
        // The helper's output may contain a secret.
        Err(HelperFailure { helper, .. }) => format!(" (the credential helper {helper} has none, or has failed)"),
        Err(error) => format!(" ({error})"),
    };
    (None, format!("without a login{cause}"))
}
