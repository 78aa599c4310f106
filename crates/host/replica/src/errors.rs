//! Finds the code and the hint of an error whose type is not known, such as a cause in an `anyhow::Error`.
//!
//! Stable Rust cannot ask a `dyn Error` for another trait, so this file lists the types that have either.
//! `cargo xtask tidy` checks that it has every public type that implements [`Hint`]. The user of a private type calls
//! [`Hint`] directly.

use pollux_api::{Error, ErrorCode};
use pollux_replay::SeekError;
use pollux_types::Hint;
use std::io;
use std::sync::Arc;

type AnyError = dyn std::error::Error + 'static;

/// An error type of a library.
struct KnownError {
    is_type_of: fn(&AnyError) -> bool,
    /// The stable code that users see. Without one, the code of a cause applies.
    code: Option<ErrorCode>,
    hint: fn(&AnyError) -> Option<String>,
}

const fn known<E: Hint + std::error::Error + 'static>(code: Option<ErrorCode>) -> KnownError {
    KnownError { is_type_of: AnyError::is::<E>, code, hint: hint_of::<E> }
}

const fn without_hint<E: std::error::Error + 'static>(code: ErrorCode) -> KnownError {
    KnownError { is_type_of: AnyError::is::<E>, code: Some(code), hint: |_| None }
}

const KNOWN_ERRORS: &[KnownError] = &[
    without_hint::<pollux_arbiter::NameError>(ErrorCode::InvalidArgument),
    without_hint::<pollux_gateway::SwitchError>(ErrorCode::NetworkError),
    known::<pollux_codec::frame::FrameError>(None),
    known::<pollux_codec::logfile::LogError>(Some(ErrorCode::InvalidFile)),
    known::<pollux_codec::record::RecordError>(None),
    known::<pollux_codec::snapshot::ContainerError>(Some(ErrorCode::InvalidFile)),
    known::<pollux_image::ImageError>(Some(ErrorCode::ImageError)),
    known::<pollux_image::oci::OciError>(None),
    known::<pollux_io::link::LinkError>(Some(ErrorCode::NetworkError)),
    known::<pollux_io::net::NetError>(Some(ErrorCode::NetworkError)),
    known::<pollux_io::outfile::OutFileError>(Some(ErrorCode::InvalidArgument)),
    #[cfg(target_arch = "x86_64")]
    known::<pollux_kvm::SnapshotError>(None),
    known::<pollux_native::BuildError>(None),
    known::<pollux_native::SnapshotError>(None),
    known::<pollux_runner_interface::runner::RunnerError>(None),
    known::<pollux_observer::InspectError>(None),
    known::<pollux_protocol::HaltReason>(None),
    known::<pollux_riscv::board::BootError>(Some(ErrorCode::InvalidFile)),
    known::<pollux_riscv::snapshot::SnapshotError>(Some(ErrorCode::InvalidFile)),
    known::<pollux_storage::image::DiskError>(Some(ErrorCode::DiskError)),
    known::<pollux_storage::label::LabelError>(Some(ErrorCode::DiskError)),
    known::<pollux_storage::resync::ResyncError>(None),
    known::<pollux_storage::volume::VolumeError>(Some(ErrorCode::DiskError)),
    known::<pollux_store::StoreError>(Some(ErrorCode::StoreUnavailable)),
    known::<pollux_store::directory::DirectoryError>(Some(ErrorCode::StoreUnavailable)),
    known::<pollux_store::etcd::EtcdError>(None),
    known::<pollux_store::kubernetes::KubernetesError>(None),
    known::<pollux_store::witness::WitnessError>(None),
    known::<pollux_gateway::PortError>(Some(ErrorCode::NetworkError)),
    known::<pollux_gateway::WireError>(None),
    known::<pollux_trust::AcceptError>(None),
    known::<pollux_trust::ConnectError>(Some(ErrorCode::TrustError)),
    known::<pollux_trust::JoinError>(Some(ErrorCode::TrustError)),
    known::<pollux_trust::KnownPeersError>(None),
    known::<pollux_trust::TokenError>(Some(ErrorCode::InvalidArgument)),
    known::<pollux_trust::TokenRejection>(None),
    known::<pollux_trust::TrustError>(Some(ErrorCode::TrustError)),
];

fn find_known(error: &AnyError) -> Option<&'static KnownError> {
    KNOWN_ERRORS.iter().find(|known| (known.is_type_of)(error))
}

/// The code for one error of a chain, or `None` if its type has no specific code.
pub fn error_code(error: &AnyError) -> Option<ErrorCode> {
    // The user's path was acceptable.
    if let Some(pollux_io::outfile::OutFileError::Write { .. }) = error.downcast_ref() {
        return None;
    }
    find_known(error)?.code
}

/// The hint of `error`, if it is an `E` and has one.
pub fn hint_of<E: Hint + std::error::Error + 'static>(error: &AnyError) -> Option<String> {
    error.downcast_ref::<E>()?.hint()
}

/// The outermost hint of `error` and its causes.
fn find_hint(error: &AnyError) -> Option<String> {
    if let Some(error) = error.downcast_ref::<Error>() {
        return error.hint.clone();
    }
    // The `source` of these two types skips the error that they contain.
    if let Some(error) = error.downcast_ref::<io::Error>() {
        return find_hint(error.get_ref()?);
    }
    if let Some(error) = error.downcast_ref::<Arc<io::Error>>() {
        return find_hint(error.get_ref()?);
    }
    match error.downcast_ref::<SeekError<anyhow::Error>>() {
        Some(SeekError::RecordSource(cause)) => return find_hint(cause.as_ref()),
        Some(SeekError::Snapshot(cause)) => return cause.hint(),
        Some(SeekError::Diverged(_)) | None => {}
    }
    if let Some(hint) = find_known(error).and_then(|known| (known.hint)(error)) {
        return Some(hint);
    }
    find_hint(error.source()?)
}

/// The methods of [`Error`] that need to know the error types of the libraries.
pub trait ErrorExt {
    /// Flattens `error` and its causes as [`Error::without_hint`] does, and keeps the outermost hint.
    fn from_chain(error: &AnyError) -> Self;

    /// Takes the hint of `cause`, unless there is a hint already.
    #[must_use]
    fn with_hint_of(self, cause: &AnyError) -> Self;
}

impl ErrorExt for Error {
    fn from_chain(error: &AnyError) -> Self {
        Self::without_hint(error).with_hint_of(error)
    }

    fn with_hint_of(mut self, cause: &AnyError) -> Self {
        if self.hint.is_none() {
            self.hint = find_hint(cause);
        }
        self
    }
}

/// An error, its causes and its hint on one line, for a log or a field that has no hint beside it.
pub fn error_line(error: &AnyError) -> String {
    Error::from_chain(error).to_line()
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_storage::image::DiskError;
    use pollux_storage::volume::VolumeError;

    fn in_use() -> DiskError {
        DiskError::InUse { path: "disk".into() }
    }

    #[test]
    fn hint_is_found_in_every_kind_of_wrapper() {
        let hint = in_use().hint().unwrap();
        let wrappers: [anyhow::Error; 6] = [
            in_use().into(),
            VolumeError::Image(in_use()).into(),
            VolumeError::File { path: "disk".into(), source: io::Error::other(in_use()) }.into(),
            io::Error::other(in_use()).into(),
            Arc::new(io::Error::other(in_use())).into(),
            io::Error::other(Error::from_chain(&in_use())).into(),
        ];
        for wrapper in wrappers {
            let error = Error::from_chain(wrapper.context("cannot start").as_ref());
            assert_eq!(error.hint.as_ref(), Some(&hint), "{error}");
            assert!(!error.message.contains(&hint), "{error}");
        }
    }

    #[test]
    fn outer_hint_is_kept() {
        let error = Error::new(ErrorCode::Failed, "locked").hint("wait").with_hint_of(&in_use());
        assert_eq!(error_line(&error), "locked; wait");
    }
}
