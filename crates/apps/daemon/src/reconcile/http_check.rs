//! The request of an HTTP health check.
//!
//! Like the kubelet's probes, it does not authenticate a TLS server: the connection leads straight to the workload,
//! whose certificate rarely names its address.
//!
//! Source: RFC 9112; Kubernetes' documentation, "HTTP probes".

use crate::network::GuestStream;
use pollux_api::spec::{HealthCheck, HttpTarget};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{self, ClientConfig, ClientConnection, DigitallySignedStruct, SignatureScheme};

/// How much a server may send before its final status.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
const MAX_INTERIM_HEADERS: usize = 128;

/// Sends a GET request to `target` with the headers of `check`, and checks the status code of the response. `host` is
/// the default of the header `Host`. The error is the cause of the failure.
pub(super) fn get(
    mut connection: impl GuestStream,
    check: &HealthCheck,
    target: &HttpTarget,
    host: &str,
) -> Result<(), String> {
    let request = request(&target.path, host, &check.headers);
    if !check.tls {
        return exchange(connection, &request, target.port);
    }
    let session = handshake(&mut connection);
    let session = session.map_err(|error| format!("cannot use TLS with port {}: {error}", target.port))?;
    exchange(rustls::StreamOwned::new(session, connection), &request, target.port)
}

/// Each of `headers` replaces the default header with its name.
fn request(path: &str, host: &str, headers: &[String]) -> String {
    let mut request = format!("GET {path} HTTP/1.1\r\n");
    let names = Vec::from_iter(headers.iter().filter_map(|header| Some(header.split_once(':')?.0)));
    for (name, value) in [("Host", host), ("User-Agent", "pollux"), ("Connection", "close")] {
        if !names.iter().any(|other| other.eq_ignore_ascii_case(name)) {
            request += &format!("{name}: {value}\r\n");
        }
    }
    for header in headers {
        request += &format!("{header}\r\n");
    }
    request + "\r\n"
}

fn exchange(mut connection: impl GuestStream, request: &str, port: u16) -> Result<(), String> {
    let no_response = |_| format!("port {port} has sent no HTTP response");
    connection.write_all(request.as_bytes()).map_err(no_response)?;
    let mut received = Vec::new();
    let mut buffer = [0; 1024];
    while received.len() < MAX_RESPONSE_BYTES {
        let len = connection.read(&mut buffer).map_err(no_response)?;
        if len == 0 {
            break;
        }
        received.extend_from_slice(&buffer[..len]);
        match final_status(&received).map_err(|_| format!("port {port} does not speak HTTP"))? {
            Some(200..=399) => return Ok(()),
            Some(code) => return Err(format!("the HTTP status is {code}")),
            None => {}
        }
    }
    Err(format!("port {port} has sent no HTTP response"))
}

/// Returns the status code that follows any interim responses (RFC 9110, 15.2), or `None` if it has not arrived yet.
fn final_status(mut received: &[u8]) -> Result<Option<u16>, httparse::Error> {
    loop {
        let mut headers = [httparse::EMPTY_HEADER; MAX_INTERIM_HEADERS];
        let mut response = httparse::Response::new(&mut headers);
        let result = response.parse(received);
        // Only the status line of the final response matters.
        if response.code.is_some_and(|code| !(100..200).contains(&code)) {
            return Ok(response.code);
        }
        match result? {
            httparse::Status::Complete(len) => received = &received[len..],
            httparse::Status::Partial => return Ok(None),
        }
    }
}

fn handshake(connection: &mut impl GuestStream) -> io::Result<ClientConnection> {
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds with only a C compiler")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider.clone());
    let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
    let config = builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyServer(provider)));
    // With an address as its name, the client sends no server name indication. Neither does the kubelet.
    let name = ServerName::from(Ipv4Addr::UNSPECIFIED);
    let mut session = ClientConnection::new(config.with_no_client_auth().into(), name).map_err(io::Error::other)?;
    session.complete_io(connection)?;
    Ok(session)
}

/// Accepts every certificate. A signature with an unknown key proves nothing, and checking it would refuse the
/// certificates of X.509 version 1 that OpenSSL creates without extensions.
#[derive(Debug)]
struct AnyServer(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader, Write};
    use std::os::unix::net::UnixStream;
    use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;

    fn get_from_server_that_sends(response: &str, check: &HealthCheck) -> Result<(), String> {
        let (client, mut server) = UnixStream::pair().unwrap();
        server.write_all(response.as_bytes()).unwrap();
        server.shutdown(std::net::Shutdown::Write).unwrap();
        get(client, check, &"80/up".parse().unwrap(), "web")
    }

    #[test]
    fn http_check_accepts_only_success_and_redirection() {
        for (response, is_healthy) in [
            ("HTTP/1.0 200 OK\r\n", true),
            ("HTTP/1.1 302 Found", true),
            ("HTTP/1.1 503 Busy", false),
            ("HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 \r\n", true),
            ("HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 500 Error\r\n", false),
            ("HTTP/1.1 103 Early Hints\r\n\r\n", false),
            ("HTTP/1.1 2", false),
            ("-ERR unknown command", false),
            ("HTTP/1.1 \u{20ac}", false),
        ] {
            assert_eq!(get_from_server_that_sends(response, &HealthCheck::default()).is_ok(), is_healthy, "{response}");
        }
    }

    #[test]
    fn https_check_accepts_any_certificate_and_sends_its_headers() {
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::new(["other".into()]).unwrap().self_signed(&key).unwrap();
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        #[allow(deprecated, reason = "see `handshake`")]
        let builder = rustls::ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config = builder.with_single_cert(vec![certificate.der().clone()], key.into()).unwrap();
        let (client, server) = UnixStream::pair().unwrap();
        let server = std::thread::spawn(move || {
            let mut stream = rustls::StreamOwned::new(rustls::ServerConnection::new(config.into()).unwrap(), server);
            let lines = BufReader::new(&mut stream).lines().map(Result::unwrap);
            let request = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
            request
        });
        let headers = vec!["host: example.org".into(), "X-Probe: a: b".into()];
        let check = HealthCheck { headers, tls: true, ..HealthCheck::default() };
        assert_eq!(get(client, &check, &"443/up".parse().unwrap(), "web"), Ok(()));
        let expected =
            ["GET /up HTTP/1.1", "User-Agent: pollux", "Connection: close", "host: example.org", "X-Probe: a: b"];
        assert_eq!(server.join().unwrap(), expected);
        let error = get_from_server_that_sends("HTTP/1.1 200 OK\r\n", &check).unwrap_err();
        assert!(error.contains("cannot use TLS with port 80"), "{error}");
    }
}
