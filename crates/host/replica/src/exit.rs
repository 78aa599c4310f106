//! The exit statuses of a process that runs a replica. They are stable, so that scripts and supervisors can rely on them.

use pollux_api::{Error, ErrorCode, ExitRecord};
use pollux_protocol::HaltReason;
use pollux_replication::{DiskFault, HaltCause, Outcome};
use pollux_types::Hint;
use std::io::Write;
use std::path::PathBuf;
use std::sync::OnceLock;

/// A failure outside the guest; the message gives the cause.
pub const FAILED: u8 = 1;
/// This replica must not continue, because another one is the workload's primary.
pub const HALTED: u8 = 70;
/// The replicas, or a recording and its replay, have diverged.
pub const DIVERGED: u8 = 71;
/// This host's disk has failed or hung, while the peer's disk works.
pub const DISK: u8 = 72;
/// The guest has requested a reset, and `on-reset` is `stop`.
pub const RESET: u8 = 73;

/// The workload's directory, if a daemon runs this process.
static STATE_DIR: OnceLock<PathBuf> = OnceLock::new();

/// Makes [`abort`] record its error in `state_dir`. A process runs one replica, so only the first call counts.
pub(crate) fn record_aborts_in(state_dir: PathBuf) {
    STATE_DIR.get_or_init(|| state_dir);
}

/// Ends the process from any thread, and tells the daemon why, unless the workload's exit is already recorded.
pub(crate) fn abort(status: u8, error: Error) -> ! {
    // Bypass the logger, whose thread would not run before the exit. A failed write cannot be reported anywhere.
    _ = writeln!(std::io::stderr(), "error: {}", error.message);
    if let Some(state_dir) = STATE_DIR.get()
        && matches!(ExitRecord::read(state_dir), Ok(None))
        && let Err(error) = ExitRecord::Failed(error).write(state_dir)
    {
        _ = writeln!(std::io::stderr(), "error: cannot record the failure: {error}");
    }
    pollux_io::console::restore_terminal();
    std::process::exit(status.into())
}

/// How a replica has ended.
#[derive(Clone, Debug)]
pub struct ReplicaExit {
    /// The exit status for the process.
    pub status: u8,
    /// Why the replica had to halt. It is already logged.
    pub failure: Option<Error>,
}

impl ReplicaExit {
    pub(crate) fn with_status(status: u8) -> Self {
        Self { status, failure: None }
    }
}

/// Logs why the replication loop has finished.
pub(crate) fn report(outcome: &Outcome) -> ReplicaExit {
    let (status, cause) = match outcome {
        Outcome::PoweredOff { status } => {
            tracing::info!("the workload has exited with status {status}");
            // The low eight bits, as for a process, except that a failure never becomes 0.
            let status = if *status != 0 && *status as u8 == 0 { FAILED } else { *status as u8 };
            return ReplicaExit::with_status(status);
        }
        Outcome::Reset => {
            tracing::warn!("the guest has requested a reset, and on-reset is `stop`");
            return ReplicaExit::with_status(RESET);
        }
        Outcome::Halted(HaltCause::Protocol(
            reason
            @ (HaltReason::WorkloadExited | HaltReason::Left | HaltReason::Dismissed | HaltReason::HandedOver(_)),
        )) => {
            tracing::info!("{reason}");
            return ReplicaExit::with_status(0);
        }
        Outcome::Halted(HaltCause::Protocol(reason @ HaltReason::Stalled)) => (DISK, reason.to_line()),
        Outcome::Halted(HaltCause::Protocol(reason)) => (HALTED, reason.to_line()),
        Outcome::Halted(HaltCause::Diverged(divergence)) => {
            (DIVERGED, format!("the replicas differ at icount {}: {}", divergence.icount, divergence.difference))
        }
        Outcome::Halted(HaltCause::DiskMismatch { slot, request, local, remote }) => (
            DISK,
            format!(
                "request {request} on disk {slot} completed with {local:?} on this host, but with \
                 {remote:?} on the primary"
            ),
        ),
        Outcome::Halted(HaltCause::DiskContentUnknown { slot, request }) => {
            (DISK, format!("request {request} on disk {slot} reads a range whose write failed on the primary"))
        }
        Outcome::Halted(HaltCause::DiskFault { slot, fault: DiskFault::Unlabeled }) => {
            (DISK, format!("the label of disk {slot} cannot be written on this host"))
        }
        Outcome::Halted(HaltCause::DiskFault { slot, fault: DiskFault::Hung }) => {
            (DISK, format!("disk {slot} of this host did not respond within disk-timeout"))
        }
    };
    tracing::error!("halted: {cause}");
    let code = match status {
        HALTED => ErrorCode::HeldElsewhere,
        DISK => ErrorCode::DiskError,
        _ => ErrorCode::Failed,
    };
    ReplicaExit { status, failure: Some(Error::new(code, format!("halted: {cause}"))) }
}
