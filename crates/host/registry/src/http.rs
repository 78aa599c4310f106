//! Requests to one repository of a registry, with its authentication and redirects.
//!
//! Invariant: an `Authorization` header goes only to the origin that it is meant for, however many redirects follow.
//!
//! Source: RFC 9110, sections 11.6 and 15.4; the token and OAuth2 authentication specifications of CNCF Distribution.

use crate::name::{DOCKER_HUB, DOCKER_HUB_HOST};
use crate::retry::{RetryPolicy, parse_retry_after};
use crate::settings::{self, Login, RegistrySettings};
use crate::{ImageName, RegistryError};

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use ureq::http::{Response, Uri};
use ureq::tls::{RootCerts, TlsConfig};
use ureq::{Agent, Body, Proxy};

const MAX_REDIRECTS: usize = 10;
/// The largest token or error response.
const MAX_MESSAGE_BYTES: u64 = 1 << 20;
/// The longest `WWW-Authenticate` header. Its parameters become a URL, and `ureq` panics if that exceeds 64 KiB.
const MAX_CHALLENGE_BYTES: usize = 8 << 10;

/// Names and values.
type Pairs<'a> = &'a [(&'a str, &'a str)];

/// The value of the `Authorization` header, by origin.
type Authorizations = BTreeMap<String, String>;

/// The last response in a chain of redirects.
struct FinalResponse {
    response: Response<Body>,
    origin: String,
}

/// A client for the repository of an image, at its registry or at a mirror.
pub(crate) struct Session {
    login_file: Option<std::path::PathBuf>,
    agent: Agent,
    /// The registry or mirror, as `HOST[:PORT]`.
    pub(crate) registry: String,
    /// The repository's name there.
    repository: String,
    /// `https://HOST[:PORT]`, or `http://…` after a fallback.
    origin: String,
    /// Whether a failed connection may still be repeated without TLS.
    may_use_http: bool,
    /// For each origin, the response to its last challenge.
    authorizations: Authorizations,
    /// Describes the login for an error message.
    login: String,
    timeout: Duration,
    pub(crate) retry_policy: RetryPolicy,
}

/// Returns `SCHEME://AUTHORITY` of an absolute URL.
fn origin(url: &str) -> Option<String> {
    let url: Uri = url.parse().ok()?;
    Some(format!("{}://{}", url.scheme_str()?, url.authority()?))
}

/// Resolves the `Location` of a response from `url` (RFC 3986, section 5.2).
fn resolve(url: &str, location: &str) -> Option<String> {
    let without_query = url.split('?').next()?;
    Some(match location.as_bytes() {
        _ if origin(location).is_some() => location.into(),
        [b'/', b'/', ..] => format!("{}:{location}", url.split_once(':')?.0),
        [b'/', ..] => origin(url)? + location,
        [b'?', ..] => format!("{without_query}{location}"),
        _ => format!("{}/{location}", without_query.rsplit_once('/')?.0),
    })
}

/// Makes a registry's text fit on one line of an error.
fn shorten(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(200).collect()
}

fn header<'a>(response: &'a Response<Body>, name: &str) -> &'a str {
    response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Returns the header lines with a response's challenges (RFC 9110, section 11.6.1).
fn challenges(response: &Response<Body>) -> Vec<&str> {
    response.headers().get_all("www-authenticate").iter().filter_map(|value| value.to_str().ok()).collect()
}

impl Session {
    pub(crate) fn new(name: &ImageName, registry: &str, settings: &RegistrySettings) -> Result<Self, RegistryError> {
        #[allow(deprecated, reason = "deprecated for its lack of post-quantum key exchange alone")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let roots = RootCerts::Specific(Arc::new(settings::certificates(registry)?));
        let timeout = Some(settings.timeout);
        let config = Agent::config_builder()
            .tls_config(TlsConfig::builder().unversioned_rustls_crypto_provider(provider).root_certs(roots).build())
            .user_agent(concat!("pollux/", env!("CARGO_PKG_VERSION")))
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(if settings::is_loopback(registry) { None } else { Proxy::try_from_env() })
            .timeout_resolve(timeout)
            .timeout_connect(timeout)
            .timeout_send_request(timeout);
        let repository = name.path.clone();
        // Docker Hub's API has another host name than its images.
        let host = if registry == DOCKER_HUB { DOCKER_HUB_HOST } else { registry };
        Ok(Self {
            login_file: settings.login_file.clone(),
            agent: config.build().into(),
            registry: registry.into(),
            repository,
            origin: format!("https://{host}"),
            may_use_http: settings.allows_http(registry),
            authorizations: Authorizations::new(),
            login: "without a login".into(),
            timeout: settings.timeout,
            retry_policy: RetryPolicy::new(settings.timeout, registry != name.registry),
        })
    }

    /// Runs `work` on a thread that is abandoned after the timeout. `ureq` can limit only the time of a whole body, and
    /// not the time between its parts.
    pub(crate) fn with_timeout<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, ureq::Error> + Send + 'static,
    ) -> Result<T, RegistryError> {
        let (sender, receiver) = std::sync::mpsc::channel();
        std::thread::Builder::new().name("registry".into()).spawn(move || _ = sender.send(work()))?;
        let cause = match receiver.recv_timeout(self.timeout) {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(ureq::Error::BodyExceedsLimit(bytes))) => {
                return Err(self.response_error(&format!("its response has more than {bytes} bytes")));
            }
            // The text would quote the URL.
            Ok(Err(ureq::Error::BadUri(_) | ureq::Error::Http(_))) => {
                return Err(self.response_error("invalid URL or token"));
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {:?}", self.timeout),
        };
        Err(match cause.contains("certificate") {
            true => RegistryError::Certificate { registry: self.registry.clone(), cause },
            false => RegistryError::Connection { registry: self.registry.clone(), cause },
        })
    }

    fn response_error(&self, cause: &str) -> RegistryError {
        RegistryError::Response { registry: self.registry.clone(), cause: cause.into() }
    }

    /// Reads a body of at most `max_bytes`.
    pub(crate) fn read(&self, response: Response<Body>, max_bytes: u64) -> Result<Vec<u8>, RegistryError> {
        self.with_timeout(move || response.into_body().into_with_config().limit(max_bytes).read_to_vec())
    }

    fn read_json(&self, response: Response<Body>) -> Result<Value, RegistryError> {
        Ok(serde_json::from_slice(&self.read(response, MAX_MESSAGE_BYTES)?).unwrap_or_default())
    }

    /// Follows redirects from `url`.
    fn follow(
        &self,
        (url, mut query): (&str, Pairs<'_>),
        headers: Pairs<'_>,
        authorizations: &Authorizations,
    ) -> Result<FinalResponse, RegistryError> {
        let mut current = url.to_owned();
        for _ in 0..MAX_REDIRECTS {
            let origin = origin(&current).unwrap_or_default();
            let login = authorizations.get(&origin).map(|value| ("authorization", value.as_str()));
            let request = self.agent.get(&current).query_pairs(std::mem::take(&mut query).iter().copied());
            let request = headers
                .iter()
                .copied()
                .chain(login)
                .fold(request, |request, (name, value)| request.header(name, value));
            let response = self.with_timeout(move || request.call())?;
            match header(&response, "location") {
                location if response.status().is_redirection() && !location.is_empty() => {
                    current = resolve(&current, location).ok_or_else(|| self.response_error("invalid redirect"))?;
                }
                _ => return Ok(FinalResponse { response, origin }),
            }
        }
        Err(self.response_error("too many redirects"))
    }

    /// Requests `path` of the repository, such as `manifests/latest`. Returns only a successful response.
    pub(crate) fn get(&mut self, path: &str, headers: Pairs<'_>) -> Result<Response<Body>, RegistryError> {
        let send = |client: &Self| {
            let url = format!("{}/v2/{}/{path}", client.origin, client.repository);
            client.follow((&url, &[]), headers, &client.authorizations)
        };
        let mut last = match (send(self), std::mem::take(&mut self.may_use_http)) {
            (Err(RegistryError::Connection { .. }), true) => {
                self.origin = self.origin.replacen("https", "http", 1);
                send(self).inspect_err(|_| {
                    // The registry may be restarting, so the next attempt starts with TLS again.
                    self.origin = self.origin.replacen("http", "https", 1);
                    self.may_use_http = true;
                })?
            }
            (result, _) => result?,
        };
        // A token may also expire during a pull.
        let mut answered = BTreeSet::new();
        while last.response.status() == 401 && answered.len() < MAX_REDIRECTS && answered.insert(last.origin.clone()) {
            match self.answer(&last.origin, &challenges(&last.response))? {
                Some(authorization) => self.authorizations.insert(last.origin, authorization),
                None => self.authorizations.remove(&last.origin),
            };
            last = send(self)?;
        }
        self.check_status(last.response)
    }

    fn find_login(&mut self) -> Option<Login> {
        let registry = self.registry.clone();
        let file = self.login_file.clone();
        let found = self.with_timeout(move || Ok(settings::find_login(&registry, file)));
        let (login, description) =
            found.unwrap_or((None, "without a login (the credential helper does not respond)".into()));
        self.login = description;
        login
    }

    /// Returns the `Authorization` header for the `challenges` from `challenger`, which is an origin.
    fn answer(&mut self, challenger: &str, challenges: &[&str]) -> Result<Option<String>, RegistryError> {
        if challenges.iter().any(|line| line.len() > MAX_CHALLENGE_BYTES) {
            return Err(self.response_error(&format!("its challenge has more than {MAX_CHALLENGE_BYTES} bytes")));
        }
        // Another host must not be able to ask for the login. It gets an anonymous token.
        let login = if origin(&self.origin).as_deref() == Some(challenger) { self.find_login() } else { None };
        let basic = if let Some(Login::Basic(header)) = &login { Some(header.clone()) } else { None };
        let parsed = challenges.iter().flat_map(|line| http_auth::parse_challenges(line).unwrap_or_default());
        let challenges = Vec::from_iter(parsed);
        let Some(bearer) = challenges.iter().find(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer")) else {
            return Ok(basic);
        };
        let parameter = |name| {
            bearer.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.to_unescaped())
        };
        let realm = parameter("realm").unwrap_or_default();
        let service = parameter("service");
        if challenger.starts_with("https:") && !realm.starts_with("https://") {
            return Err(self.response_error("its token service has no TLS"));
        }
        // A registry may know the repository by another name, and some send only a placeholder.
        let own_scope = format!("repository:{}:pull", self.repository);
        let named_scope = parameter("scope").filter(|scope| !scope.is_empty() && *scope != own_scope);
        let scopes = Vec::from_iter([own_scope].into_iter().chain(named_scope));
        let service = service.as_deref().map(|service| ("service", service));
        let response = if let Some(Login::IdentityToken(token)) = &login {
            let scope = scopes.join(" ");
            self.refresh(&realm, &Vec::from_iter([("scope", scope.as_str())].into_iter().chain(service)), token)?
        } else {
            let query = Vec::from_iter(scopes.iter().map(|scope| ("scope", scope.as_str())).chain(service));
            self.follow((&realm, &query), &[], &Authorizations::from_iter(origin(&realm).zip(basic)))?.response
        };
        let response = self.check_status(response)?;
        let body = self.read_json(response)?;
        let token = body["token"].as_str().or(body["access_token"].as_str());
        token.map(|token| Some(format!("Bearer {token}"))).ok_or_else(|| self.response_error("it has sent no token"))
    }

    /// Exchanges an identity token for an access token (RFC 6749, section 6). Follows no redirect, because the body has
    /// the secret.
    fn refresh(&self, realm: &str, parameters: Pairs<'_>, token: &str) -> Result<Response<Body>, RegistryError> {
        let grant = [("grant_type", "refresh_token"), ("refresh_token", token), ("client_id", "pollux")];
        let form =
            Vec::from_iter(grant.iter().chain(parameters).map(|(name, value)| (name.to_string(), value.to_string())));
        let request = self.agent.post(realm);
        let response = self.with_timeout(move || request.send_form(form))?;
        // This is the status of `invalid_grant`.
        if response.status() == 400 {
            return Err(RegistryError::Denied { registry: self.registry.clone(), cause: self.login.clone() });
        }
        Ok(response)
    }

    fn check_status(&self, response: Response<Body>) -> Result<Response<Body>, RegistryError> {
        let registry = self.registry.clone();
        let status = match response.status().as_u16() {
            200 | 206 => return Ok(response),
            404 => return Err(RegistryError::NotFound { registry }),
            status => status,
        };
        let retry_after = parse_retry_after(header(&response, "retry-after"));
        let body = self.read_json(response).unwrap_or_default();
        let message =
            body["errors"][0]["message"].as_str().map(|text| format!(": {}", shorten(text))).unwrap_or_default();
        Err(match status {
            401 | 403 => RegistryError::Denied { registry, cause: format!("{}{message}", self.login) },
            408 | 429 | 500..=599 => {
                RegistryError::Unavailable { registry, cause: format!("HTTP status {status}{message}"), retry_after }
            }
            _ => self.response_error(&format!("HTTP status {status}{message}")),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_resolved_against_the_request() {
        for (location, expected) in [
            ("http://b:1/x?y", "http://b:1/x?y"),
            ("//b/x", "https://b/x"),
            ("/x", "https://a:5/x"),
            ("?z", "https://a:5/v2/blob?z"),
            ("x", "https://a:5/v2/x"),
        ] {
            assert_eq!(resolve("https://a:5/v2/blob?q=/", location).as_deref(), Some(expected));
        }
    }
}
