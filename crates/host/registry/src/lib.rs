//! Container images by name: the client for registries, and a user's store of pulled and imported images.
//!
//! ```text
//!   name ─► mirrors, then the registry ─► blobs, verified ─► one root file system archive ◄─ `docker save` archive
//! ```
//!
//! Replicas and daemons do not use this crate: they get the archive.
//!
//! Source: OCI distribution specification 1.1.

mod client;
mod http;
mod name;
mod retry;
mod settings;
mod store;

pub use client::{RemoteImage, fetch_config, fetch_image};
pub use name::ImageName;
pub use settings::RegistrySettings;
pub use store::{ImageStore, StoredImage};

use pollux_image::oci::OciError;
use pollux_types::Hint;

/// Why an operation on an image has failed. No message contains a credential or a URL, which may be signed.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// The text is not the name of an image.
    #[error("invalid image name {name:?}: {cause}")]
    InvalidName { name: String, cause: String },
    /// An environment variable or a certificate cannot be used.
    #[error("cannot use {setting}: {cause}")]
    InvalidSetting { setting: String, cause: String },
    /// The registry has no such image.
    #[error("{registry} has no such image")]
    NotFound { registry: String },
    /// The store has no such image.
    #[error("this host has no such image")]
    NotStored,
    /// Neither the caller nor the archive gives the image a name.
    #[error("the archive has no name for the image")]
    Unnamed,
    /// The registry needs a login. Docker Hub also responds so for a repository that does not exist.
    #[error("{registry} denies access {cause}")]
    Denied { registry: String, cause: String },
    /// The registry's certificate has no known issuer, or is invalid.
    #[error("cannot verify {registry}: {cause}")]
    Certificate { registry: String, cause: String },
    /// The connection has failed or has timed out.
    #[error("the connection to {registry} has failed: {cause}")]
    Connection { registry: String, cause: String },
    /// The registry is overloaded, limits the rate of requests, or has an internal error.
    #[error("{registry} is unavailable: {cause}")]
    Unavailable { registry: String, cause: String, retry_after: Option<std::time::Duration> },
    /// The registry has reported another error, or has violated the protocol.
    #[error("{registry} has failed: {cause}")]
    Response { registry: String, cause: String },
    /// The registry has sent other bytes than the digest names.
    #[error("the content from {registry} does not match its digest")]
    DigestMismatch { registry: String },
    /// The image is invalid.
    #[error(transparent)]
    Image(#[from] OciError),
    /// The store cannot be read or written.
    #[error("cannot use the image store: {0}")]
    Store(#[from] std::io::Error),
    /// The list of the stored images cannot be parsed.
    #[error("cannot use the image store: {path} is damaged")]
    DamagedList { path: std::path::PathBuf },
}

impl Hint for RegistryError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::InvalidName { .. } => Some("write [REGISTRY/]NAME[:TAG]; a file must end in .toml".into()),
            Self::NotFound { .. } => Some("check the name and the tag; a program of this host goes after `--`".into()),
            Self::NotStored => Some("`pollux image ls` lists the images".into()),
            Self::Unnamed => Some("add --tag NAME".into()),
            Self::Denied { registry, .. } => {
                Some(format!("check the name; for a private image, run `docker login {registry}`"))
            }
            Self::Certificate { registry, .. } => {
                Some(format!("put a private CA's certificate in /etc/docker/certs.d/{registry}/ca.crt"))
            }
            Self::Connection { .. } => Some(
                "try again, which resumes a download; list a registry without TLS in POLLUX_INSECURE_REGISTRIES".into(),
            ),
            Self::Unavailable { .. } => Some("try again later, which resumes a download".into()),
            Self::DigestMismatch { .. } => Some("push the image again".into()),
            Self::DamagedList { .. } => Some("delete it, and pull the images again".into()),
            Self::Image(error) => error.hint(),
            _ => None,
        }
    }
}

impl std::str::FromStr for ImageName {
    type Err = RegistryError;

    fn from_str(text: &str) -> Result<Self, RegistryError> {
        Self::parse(text).map_err(|cause| RegistryError::InvalidName { name: text.into(), cause: cause.into() })
    }
}
