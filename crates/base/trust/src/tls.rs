//! TLS configuration: TLS 1.3 only, raw Ed25519 keys on both sides (RFC 7250), no resumption or tickets.
//!
//! A successful TLS handshake proves only which key the peer holds. The `handshake` module then checks
//! whether that key is known.
//!
//! [`provider`] is the only place that selects the crypto provider.

use crate::key::{HostKey, PublicKey};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::ring::cipher_suite;
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, ClientConnection, Connection, DigitallySignedStruct, DistinguishedName, Error,
    ServerConfig, ServerConnection, SignatureScheme,
};
use std::io::{self, Read, Write};
use std::net::{IpAddr, TcpStream};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

/// Exporter label for channel binding (RFC 8446, section 7.5).
const BINDING_LABEL: &[u8] = b"EXPORTER-pollux-binding";

/// Returns the crypto provider. AES-128 is preferred because it is fastest and strong enough.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange; see docs/internals/decisions/0009-pinned-keys.md"
)]
fn provider() -> &'static Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        let cipher_suites = vec![
            cipher_suite::TLS13_AES_128_GCM_SHA256,
            cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
            cipher_suite::TLS13_AES_256_GCM_SHA384,
        ];
        Arc::new(CryptoProvider { cipher_suites, ..rustls::crypto::ring::default_provider() })
    });
    &PROVIDER
}

/// A verifier that accepts any Ed25519 key whose possession the peer proves.
#[derive(Debug)]
struct AnyKey;

impl AnyKey {
    fn check(spki: &[u8]) -> Result<(), Error> {
        let key = PublicKey::from_spki(spki);
        key.map(drop).ok_or(Error::InvalidCertificate(CertificateError::BadEncoding))
    }
}

/// Signature verification methods shared by the client and server verifiers.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            // Unreachable in practice: only TLS 1.3 is offered.
            Err(Error::General("only TLS 1.3 is supported".into()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let key = SubjectPublicKeyInfoDer::from(key.as_ref());
            let algorithms = &provider().signature_verification_algorithms;
            verify_tls13_signature_with_raw_key(message, &key, signed, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for AnyKey {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Self::check(key).map(|()| ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for AnyKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Self::check(key).map(|()| ClientCertVerified::assertion())
    }

    verify_signatures!();
}

fn certified_key(key: &HostKey) -> Result<Arc<CertifiedKey>, Error> {
    let signing = provider().key_provider.load_private_key(key.for_tls())?;
    Ok(Arc::new(CertifiedKey::new(vec![CertificateDer::from(key.public().to_spki())], signing)))
}

/// Creates a client session for the protocol `alpn`.
pub(crate) fn client(key: &HostKey, alpn: &[u8], ip: IpAddr) -> Result<Connection, Error> {
    let mut config = ClientConfig::builder_with_provider(provider().clone())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyKey))
        .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(certified_key(key)?)));
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_sni = false;
    Ok(ClientConnection::new(Arc::new(config), ServerName::IpAddress(ip.into()))?.into())
}

/// Creates a server session that accepts any protocol in `alpn`.
pub(crate) fn server(key: &HostKey, alpn: &[&[u8]]) -> Result<Connection, Error> {
    let mut config = ServerConfig::builder_with_provider(provider().clone())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(AnyKey))
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(certified_key(key)?)));
    config.alpn_protocols = alpn.iter().map(|alpn| alpn.to_vec()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(ServerConnection::new(Arc::new(config))?.into())
}

/// Returns the peer's authenticated key.
pub(crate) fn peer_key(tls: &Connection) -> Option<PublicKey> {
    PublicKey::from_spki(tls.peer_certificates()?.first()?)
}

/// Returns a value that only the two ends of this session know. Fails before the end of the handshake.
pub(crate) fn binding(tls: &Connection) -> io::Result<[u8; 32]> {
    tls.export_keying_material([0; 32], BINDING_LABEL, None).map_err(io::Error::other)
}

/// A socket whose reads and writes share one deadline.
#[derive(Debug)]
pub(crate) struct DeadlineSocket<'a> {
    pub(crate) socket: &'a TcpStream,
    pub(crate) deadline: Instant,
}

impl DeadlineSocket<'_> {
    fn remaining(&self) -> io::Result<Option<Duration>> {
        match self.deadline.saturating_duration_since(Instant::now()) {
            Duration::ZERO => Err(io::ErrorKind::TimedOut.into()),
            remaining => Ok(Some(remaining)),
        }
    }
}

/// Maps `WouldBlock` to `TimedOut`, so that callers do not retry after the deadline.
fn timed_out(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::WouldBlock { io::ErrorKind::TimedOut.into() } else { error }
}

impl Read for DeadlineSocket<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.socket.set_read_timeout(self.remaining()?)?;
        self.socket.read(buffer).map_err(timed_out)
    }
}

impl Write for DeadlineSocket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.socket.set_write_timeout(self.remaining()?)?;
        self.socket.write(bytes).map_err(timed_out)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
