//! Maps the error types of the libraries to the stable codes that users see.

use pollux_api::ErrorCode;
use std::error::Error;

/// The code for one error of a chain, or `None` if its type has no specific code.
pub fn error_code(error: &(dyn Error + 'static)) -> Option<ErrorCode> {
    macro_rules! classify {
        ($($code:ident: $($error:ty),+;)+) => {
            $(if $(error.is::<$error>())||+ {
                return Some(ErrorCode::$code);
            })+
        };
    }
    if let Some(pollux_io::outfile::OutFileError::Write { .. }) = error.downcast_ref() {
        return None;
    }
    classify! {
        InvalidArgument: pollux_trust::TokenError, pollux_io::outfile::OutFileError, pollux_arbiter::NameError;
        InvalidFile: pollux_codec::logfile::LogError, pollux_codec::snapshot::ContainerError,
            pollux_riscv::snapshot::SnapshotError, pollux_riscv::board::BootError;
        DiskError: pollux_storage::image::DiskError, pollux_storage::volume::VolumeError, pollux_storage::label::LabelError;
        ImageError: pollux_image::ImageError;
        NetworkError: pollux_io::net::NetError, pollux_io::link::LinkError, pollux_gateway::SwitchError,
            pollux_gateway::PortError;
        TrustError: pollux_trust::JoinError, pollux_trust::ConnectError, pollux_trust::TrustError;
        StoreUnavailable: pollux_store::StoreError, pollux_store::directory::DirectoryError;
    }
    None
}
