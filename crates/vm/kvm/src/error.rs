//! The errors of creating, restoring and running a machine.

use pollux_codec::snapshot::ContainerError;
use pollux_types::Hint;
use std::fmt::Display;

/// This host cannot run the machine.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("cannot {action}: {cause}")]
pub struct HostError {
    action: &'static str,
    cause: String,
}

impl HostError {
    pub(crate) fn new(action: &'static str, cause: impl Display) -> Self {
        Self { action, cause: cause.to_string() }
    }
}

/// Returns an argument for `map_err`.
pub(crate) fn cannot<E: Display>(action: &'static str) -> impl Fn(E) -> HostError + Copy {
    move |cause| HostError::new(action, cause)
}

/// Why a machine was not created.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BootError {
    #[error(transparent)]
    Host(#[from] HostError),
    #[error("cannot create the VM: {0}")]
    Config(String),
    #[error("cannot load the kernel: {0}")]
    Kernel(String),
    #[error("cannot allocate {bytes} bytes of guest memory")]
    Memory { bytes: u64 },
}

/// Why a snapshot or a checkpoint was rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error(transparent)]
    Container(#[from] ContainerError),
    #[error("cannot read version {version} of snapshot section {kind:#06x}")]
    Version { kind: u16, version: u16 },
    /// The text names the invalid part.
    #[error("cannot restore the x86-64 VM: invalid {0}")]
    Malformed(&'static str),
    #[error("cannot allocate {bytes} bytes of guest memory")]
    Memory { bytes: u64 },
}

impl Hint for SnapshotError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Version { .. } => Some("use the version of Pollux that wrote the snapshot".into()),
            Self::Container(error) => error.hint(),
            _ => None,
        }
    }
}
