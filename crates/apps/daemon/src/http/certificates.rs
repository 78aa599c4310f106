//! The cluster's certificate authority (CA) for the HTTP API, and the TLS configuration of a host.
//!
//! Browsers and Prometheus need X.509, so the raw keys of the hosts (RFC 7250) are not used here. The CA is the
//! encrypted entry `api-ca` in the store, so that a client trusts all hosts with one certificate.

use crate::requests::handler::Handler;
use crate::store::records::{self, Store, store_unavailable};
use pollux_api::{Certificate, Error, ErrorCode};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{self, ServerConfig};

/// The key of the CA in the store.
pub(super) const KEY: &str = "api-ca";
/// The longest validity that Apple's systems accept. A daemon issues a new certificate at each start.
const HOST_VALIDITY: Duration = Duration::from_secs(825 * 24 * 3600);
/// A certificate is valid from this long ago, for clients whose clock is behind.
const CLOCK_SKEW: Duration = Duration::from_secs(24 * 3600);

fn error(cause: impl std::fmt::Display) -> Error {
    Error::new(ErrorCode::TrustError, format!("cannot set up TLS: {cause}"))
}

fn parameters(common_name: &str, names: Vec<String>) -> Result<CertificateParams, rcgen::Error> {
    let mut parameters = CertificateParams::new(names)?;
    parameters.distinguished_name.push(DnType::CommonName, common_name);
    Ok(parameters)
}

fn authority_parameters() -> Result<CertificateParams, rcgen::Error> {
    let mut parameters = parameters("Pollux cluster CA", Vec::new())?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(parameters)
}

impl<S: Store> Handler<S> {
    /// Returns the cluster's CA, and creates it on first use.
    pub(super) fn authority(&mut self) -> Result<Certificate, Error> {
        loop {
            if let Some(entry) = self.store.get(KEY).map_err(store_unavailable)? {
                return records::decode_encrypted(&entry, &self.key).map_err(error);
            }
            let key = KeyPair::generate().map_err(error)?;
            let chain =
                authority_parameters().and_then(|parameters| parameters.self_signed(&key)).map_err(error)?.pem();
            let authority = Certificate { chain, key: key.serialize_pem() };
            if records::create_encrypted(&mut self.store, &self.key, KEY, &authority)? {
                return Ok(authority);
            }
        }
    }
}

/// Issues a certificate for the DNS names and IP addresses in `names`.
pub(super) fn issue(authority: &Certificate, host: &str, names: Vec<String>) -> Result<Certificate, Error> {
    let issue = || {
        let mut parameters = parameters(host, names)?;
        let key = KeyPair::generate()?;
        let not_before = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(records::now_ms()) - CLOCK_SKEW;
        parameters.not_before = not_before;
        parameters.not_after = not_before + HOST_VALIDITY;
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        parameters.use_authority_key_identifier_extension = true;
        let issuer = Issuer::new(authority_parameters()?, KeyPair::from_pem(&authority.key)?);
        Ok(Certificate { chain: parameters.signed_by(&key, &issuer)?.pem(), key: key.serialize_pem() })
    };
    issue().map_err(|cause: rcgen::Error| error(cause))
}

/// Fails if the certificate or the key is invalid, or if they do not belong together.
pub(super) fn server_config(certificate: &Certificate) -> Result<Arc<ServerConfig>, Error> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificate.chain.as_bytes()).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty()).ok_or_else(|| error("the certificate is not PEM text"))?;
    let key =
        PrivateKeyDer::from_pem_slice(certificate.key.as_bytes()).map_err(|_| error("the key is not PEM text"))?;
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds with only a C compiler")]
    let builder = ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let builder = builder.with_safe_default_protocol_versions().map_err(error)?;
    Ok(builder.with_no_client_auth().with_single_cert(chain, key).map_err(error)?.into())
}
