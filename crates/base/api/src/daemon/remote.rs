//! The context file, and TLS connections to the daemons that it names.
//!
//! Invariant: the token is sent only to a server whose certificate was verified.

use crate::client::unreachable_error;
use crate::error::{Error, ErrorCode};
use rustix::net::sockopt;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use serde::{Deserialize, Serialize};
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// The port of a URL that names none.
const DEFAULT_PORT: u16 = 7878;
/// How long each host may take to accept a connection, and to respond during the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The largest plaintext of a TLS record (RFC 8446, 5.1).
const RECORD_BYTES: usize = 16 << 10;

/// A cluster that is reached over TLS. As TOML, this is the *context file*.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Remote {
    /// The daemons to try in order, each `[https://]HOST[:PORT]`.
    pub hosts: Vec<String>,
    pub token: String,
    /// The CA certificates to trust, as PEM text. The default is the system's.
    pub ca: Option<String>,
}

impl std::fmt::Debug for Remote {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Remote").field("hosts", &self.hosts).finish_non_exhaustive()
    }
}

/// Returns the host and the port of `[https://]HOST[:PORT][/]`.
fn parse_url(url: &str) -> Option<(ServerName<'static>, u16)> {
    let authority = url.strip_prefix("https://").unwrap_or(url).trim_end_matches('/');
    let (host, port) = match authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (authority, DEFAULT_PORT),
    };
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    Some((host.to_owned().try_into().ok()?, port))
}

impl Remote {
    /// Parses a context file. The error quotes nothing, because the file has a token.
    ///
    /// Fails with the number of the line if the text is not TOML, or does not have the expected keys.
    pub fn from_toml(text: &str) -> Result<Self, String> {
        toml::from_str(text).map_err(|error: toml::de::Error| {
            let line =
                text.bytes().take(error.span().map_or(0, |span| span.start)).filter(|byte| *byte == b'\n').count();
            format!("line {} is not valid; expected the keys `hosts`, `token` and `ca`", line + 1)
        })
    }

    /// Checks that there is a token, and that all URLs are valid. Fails with `InvalidArgument`.
    pub fn validate(&self) -> Result<(), Error> {
        let invalid = |cause: String, hint| {
            Err(Error::new(ErrorCode::InvalidArgument, format!("cannot reach the cluster: {cause}")).hint(hint))
        };
        if let Some(url) = self.hosts.iter().find(|url| parse_url(url).is_none()) {
            return invalid(format!("{url:?} is not https://HOST[:PORT]"), "the API is served only with TLS");
        }
        if self.hosts.is_empty() {
            return invalid("the context names no host".into(), "add --host");
        }
        if self.token.is_empty() || !self.token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return invalid("there is no valid token".into(), "set POLLUX_TOKEN, or name a file with --context");
        }
        Ok(())
    }

    fn tls_config(&self) -> Result<Arc<ClientConfig>, Error> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match &self.ca {
            Some(text) => CertificateDer::pem_slice_iter(text.as_bytes()).flatten().collect(),
            None => rustls_native_certs::load_native_certs().certs,
        });
        #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds with only a C compiler")]
        let builder = ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
        let builder = builder.with_safe_default_protocol_versions().map_err(|error| Error::without_hint(&error))?;
        Ok(builder.with_root_certificates(roots).with_no_client_auth().into())
    }

    /// Connects to the first host that responds. Returns a socket that carries the plaintext, the host's URL, and the
    /// headers of each request.
    pub(super) fn connect(&self) -> Result<(UnixStream, String, String), Error> {
        self.validate()?;
        let config = self.tls_config()?;
        let mut errors = Vec::new();
        for (url, (name, port)) in self.hosts.iter().filter_map(|url| Some((url, parse_url(url)?))) {
            let host = name.to_str();
            let host = if host.contains(':') { format!("[{host}]") } else { host.into() };
            match connect_tls(&config, name, port) {
                Ok(stream) => {
                    let headers = format!("Host: {host}:{port}\r\nAuthorization: Bearer {}\r\n", self.token);
                    return Ok((stream, url.clone(), headers));
                }
                Err(error) if error.kind() == io::ErrorKind::InvalidData => errors.push(
                    Error::new(ErrorCode::TrustError, format!("cannot trust {url}: {error}"))
                        .hint("use the context file from `pollux api token`, and an address from `pollux api listen`"),
                ),
                Err(error) => errors.push(unreachable_error(url, &error).hint("run `pollux api listen` on that host")),
            }
        }
        let message = errors.iter().map(|error| &*error.message).collect::<Vec<_>>().join("; ");
        Err(Error { message, ..errors.swap_remove(0) })
    }
}

/// Makes an idle TCP connection fail within 15 s after its peer has lost power.
///
/// Fails as `setsockopt(2)` does, for example if `socket` is not a TCP socket.
pub fn enable_keepalive(socket: &impl std::os::fd::AsFd) -> io::Result<()> {
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, Duration::from_secs(5))?;
    sockopt::set_tcp_keepintvl(socket, Duration::from_secs(2))?;
    Ok(sockopt::set_tcp_keepcnt(socket, 5)?)
}

fn connect_tls(config: &Arc<ClientConfig>, name: ServerName<'static>, port: u16) -> io::Result<UnixStream> {
    let mut result = Err(io::ErrorKind::HostUnreachable.into());
    for address in (&*name.to_str(), port).to_socket_addrs()? {
        result = result.or_else(|_: io::Error| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT));
    }
    let mut socket = result?;
    socket.set_nodelay(true)?;
    enable_keepalive(&socket)?;
    socket.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
    let mut session = ClientConnection::new(config.clone(), name).map_err(io::Error::other)?;
    while session.is_handshaking() {
        session.complete_io(&mut socket)?;
    }
    socket.set_read_timeout(None)?;
    let (caller, plain) = UnixStream::pair()?;
    let relay = Arc::new(Relay { session: Mutex::new(session), socket, plain });
    let other = relay.clone();
    std::thread::Builder::new().name("tls-send".into()).spawn(move || {
        // After a failed write, the server's last response is still to be read.
        let how = if other.encrypt().is_ok() { Shutdown::Both } else { Shutdown::Write };
        let _ = (other.socket.shutdown(how), other.plain.shutdown(Shutdown::Read));
    })?;
    std::thread::Builder::new().name("tls-receive".into()).spawn(move || {
        let _ = (relay.decrypt(), relay.plain.shutdown(Shutdown::Both));
    })?;
    Ok(caller)
}

/// Copies between a TLS connection and a local socket, so that sessions work the same on both transports. Each direction
/// has a thread, which does no I/O while it holds the lock.
struct Relay {
    session: Mutex<ClientConnection>,
    socket: TcpStream,
    plain: UnixStream,
}

impl Relay {
    fn encrypt(&self) -> io::Result<()> {
        let mut buffer = vec![0; RECORD_BYTES];
        let mut records = Vec::new();
        while let read @ 1.. = (&self.plain).read(&mut buffer)? {
            let mut session = self.session.lock().unwrap_or_else(PoisonError::into_inner);
            session.writer().write_all(&buffer[..read])?;
            while session.wants_write() {
                session.write_tls(&mut records)?;
            }
            drop(session);
            (&self.socket).write_all(&records)?;
            records.clear();
        }
        Ok(())
    }

    fn decrypt(&self) -> io::Result<()> {
        let mut buffer = vec![0; RECORD_BYTES];
        let mut plaintext = Vec::new();
        while let read @ 1.. = (&self.socket).read(&mut buffer)? {
            let mut session = self.session.lock().unwrap_or_else(PoisonError::into_inner);
            let mut records = &buffer[..read];
            while !records.is_empty() && session.read_tls(&mut records)? > 0 {
                let available = session.process_new_packets().map_err(io::Error::other)?.plaintext_bytes_to_read();
                session.reader().take(available as u64).read_to_end(&mut plaintext)?;
            }
            drop(session);
            (&self.plain).write_all(&plaintext)?;
            plaintext.clear();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_have_a_host_and_a_port_and_nothing_else() {
        for (url, host, port) in
            [("https://a.example:1/", "a.example", 1), ("10.0.0.1", "10.0.0.1", 7878), ("https://[::1]", "::1", 7878)]
        {
            assert_eq!(parse_url(url), Some((host.try_into().unwrap(), port)));
        }
        for url in ["", "http://a", "http://a:1", "https://a/v1", "https://u@a", "a:port", "a\r\nX: y"] {
            assert_eq!(parse_url(url), None, "{url}");
        }
    }

    #[test]
    fn invalid_context_is_not_quoted() {
        assert!(!Remote::from_toml("hosts = 'secret'").unwrap_err().contains("secret"));
    }
}
