//! Finds the hint of an error whose type is not known, such as a cause in an `anyhow::Error`.
//!
//! Stable Rust cannot ask a `dyn Error` for another trait, so this file lists the types that implement [`Hint`].
//! `cargo xtask tidy` checks that it has every public one. The user of a private type calls [`Hint`] directly.

use pollux_api::Error;
use pollux_replay::SeekError;
use pollux_types::Hint;
use std::io;
use std::sync::Arc;

type AnyError = dyn std::error::Error + 'static;

const LOOKUPS: &[fn(&AnyError) -> Option<String>] = &[
    hint_of::<pollux_codec::frame::FrameError>,
    hint_of::<pollux_codec::logfile::LogError>,
    hint_of::<pollux_codec::record::RecordError>,
    hint_of::<pollux_codec::snapshot::ContainerError>,
    hint_of::<pollux_image::ImageError>,
    hint_of::<pollux_image::oci::OciError>,
    hint_of::<pollux_io::link::LinkError>,
    hint_of::<pollux_io::net::NetError>,
    hint_of::<pollux_io::outfile::OutFileError>,
    #[cfg(target_arch = "x86_64")]
    hint_of::<pollux_kvm::SnapshotError>,
    hint_of::<pollux_native::BuildError>,
    hint_of::<pollux_native::SnapshotError>,
    hint_of::<pollux_native::runner::RunnerError>,
    hint_of::<pollux_observer::InspectError>,
    hint_of::<pollux_protocol::HaltReason>,
    hint_of::<pollux_riscv::board::BootError>,
    hint_of::<pollux_riscv::snapshot::SnapshotError>,
    hint_of::<pollux_storage::image::DiskError>,
    hint_of::<pollux_storage::label::LabelError>,
    hint_of::<pollux_storage::resync::ResyncError>,
    hint_of::<pollux_storage::volume::VolumeError>,
    hint_of::<pollux_store::StoreError>,
    hint_of::<pollux_store::directory::DirectoryError>,
    hint_of::<pollux_store::etcd::EtcdError>,
    hint_of::<pollux_store::kubernetes::KubernetesError>,
    hint_of::<pollux_store::witness::WitnessError>,
    hint_of::<pollux_gateway::PortError>,
    hint_of::<pollux_gateway::WireError>,
    hint_of::<pollux_trust::AcceptError>,
    hint_of::<pollux_trust::ConnectError>,
    hint_of::<pollux_trust::JoinError>,
    hint_of::<pollux_trust::KnownPeersError>,
    hint_of::<pollux_trust::TokenError>,
    hint_of::<pollux_trust::TokenRejection>,
    hint_of::<pollux_trust::TrustError>,
];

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
    for lookup in LOOKUPS {
        if let Some(hint) = lookup(error) {
            return Some(hint);
        }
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
    use pollux_api::ErrorCode;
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
