//! Checks how processes and runs terminate.
//!
//! The *holder* is the process that won the primary election for the newest generation (failover number). A replica may
//! halt only because of a fault, and never after it has won. At the end of a run, the holder must be running the VM,
//! have crashed or have been stopped, and no replica may still be waiting.
//!
//! The clients' final requests (`client`) check that the VM still serves them.

use super::Failure;
use crate::fault::{HOST_NAMES, HostId};
use crate::host::ProcessHistory;
use pollux_protocol::{HaltReason, Role};
use pollux_replication::{HaltCause, Outcome};

/// State of the newest process on a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProcessState {
    /// The process is not (yet) a replica.
    Idle,
    Running(Role),
    Crashed,
    Finished(Outcome),
}

/// Returns whether the VM powered off or reset in this process.
fn is_vm_exit(state: &ProcessState) -> bool {
    matches!(state, ProcessState::Finished(Outcome::PoweredOff { .. } | Outcome::Reset))
}

/// A replica that has halted.
pub(crate) struct HaltedReplica<'a> {
    pub(crate) host: HostId,
    pub(crate) cause: &'a HaltCause,
    /// Messages and commands that the process received.
    pub(crate) history: &'a ProcessHistory,
    /// The replica received a message before the loop iteration in which it halted.
    pub(crate) has_received_message: bool,
    /// The replica received `Joined`, which ends its join, before that iteration.
    pub(crate) has_joined: bool,
    /// The replica won the newest generation.
    pub(crate) is_holder: bool,
    pub(crate) disk_hangs: bool,
    /// Log records sent to the replica were lost while later ones arrived.
    pub(crate) has_log_gap: bool,
    /// The VM shut down cleanly.
    pub(crate) vm_exited: bool,
    /// A disk request failed.
    pub(crate) disk_failed: bool,
}

impl HaltedReplica<'_> {
    pub(crate) fn check(&self) -> Result<(), Failure> {
        let name = HOST_NAMES[self.host];
        let cause = self.cause;
        let history = self.history;
        if !self.has_valid_reason() {
            return Err(Failure(
                "a replica halts only for a valid reason",
                format!("{name} halted without a matching fault: {cause:?}"),
            ));
        }
        // If a write failed on a host that then crashed, the survivor cannot know what a later read returned
        // there.
        let disk_state_unknown = matches!(cause, HaltCause::DiskContentUnknown { .. }) && self.disk_failed;
        if self.is_holder
            && !disk_state_unknown
            && !self.vm_exited
            && (!history.stop_requested || history.won_before_stop)
        {
            return Err(Failure(
                "the election winner keeps running",
                format!("{name} halted although it had won the newest generation: {cause:?}"),
            ));
        }
        Ok(())
    }

    fn has_valid_reason(&self) -> bool {
        let history = self.history;
        match self.cause {
            HaltCause::Diverged(_) => false,
            HaltCause::Protocol(HaltReason::ProtocolViolation(_)) => self.has_log_gap,
            // Execution stalls while a failed request is retried.
            HaltCause::Protocol(HaltReason::Stalled) => self.disk_hangs || self.disk_failed,
            HaltCause::DiskMismatch { .. } | HaltCause::DiskContentUnknown { .. } | HaltCause::DiskFault { .. } => {
                self.disk_failed
            }
            HaltCause::Protocol(HaltReason::LostClaim(_)) => !self.is_holder,
            // A failing disk also triggers a handover.
            HaltCause::Protocol(HaltReason::HandedOver(_)) => {
                (history.handover_requested || self.disk_failed) && !self.is_holder
            }
            HaltCause::Protocol(HaltReason::NoMessageFromPrimary) => !self.has_received_message,
            HaltCause::Protocol(HaltReason::WorkloadExited) => self.vm_exited || history.was_told_of_stop,
            HaltCause::Protocol(HaltReason::NotJoined) => history.is_joining && !self.has_joined,
            HaltCause::Protocol(HaltReason::Dismissed) => history.was_dismissed,
            HaltCause::Protocol(HaltReason::Left | HaltReason::LeftDuringClaim(_)) => history.stop_requested,
        }
    }
}

/// State of a host at the end of a run.
pub(crate) struct FinalHostState<'a> {
    pub(crate) state: &'a ProcessState,
    /// The host's most recent peer.
    pub(crate) peer: Option<HostId>,
    /// The host's disk hangs, and no host of the deployment is without a fault.
    pub(crate) has_only_hung_disk: bool,
}

/// State of the deployment at the end of a run.
pub(crate) struct FinalState<'a> {
    pub(crate) hosts: Vec<FinalHostState<'a>>,
    /// Holder of the newest generation, or `None` if the VM has shut down.
    pub(crate) holder: Option<HostId>,
}

impl FinalState<'_> {
    pub(crate) fn check(&self) -> Result<(), Failure> {
        let Some(holder) = self.holder else { return Ok(()) };
        let name = HOST_NAMES[holder];
        let entry = &self.hosts[holder];
        let stuck = |description: String| Err(Failure("no replica waits forever", description));
        match (entry.state, self.other_running_host(holder)) {
            (ProcessState::Running(Role::Unprotected), Some((other, role))) => {
                stuck(format!("{name} runs unprotected while {} is {role}", HOST_NAMES[other]))
            }
            (ProcessState::Running(Role::Unprotected), None) => Ok(()),
            (ProcessState::Running(Role::Primary), Some((other, Role::Backup))) if entry.peer == Some(other) => Ok(()),
            // It waits for its disk and not for the protocol. It has every record, and finishes when the disk responds.
            (ProcessState::Running(Role::Draining), None) if entry.has_only_hung_disk => Ok(()),
            (ProcessState::Running(role), _) => stuck(format!("{name} won the newest generation but has role {role}")),
            (ProcessState::Crashed, Some((other, role))) => {
                stuck(format!("the primary {name} crashed but {} still has role {role}", HOST_NAMES[other]))
            }
            (state, Some((other, role))) if is_vm_exit(state) => {
                stuck(format!("the VM exited on {name} but {} is still {role}", HOST_NAMES[other]))
            }
            _ => Ok(()),
        }
    }

    /// Returns another host with a running replica, preferring one that is not the holder's peer.
    fn other_running_host(&self, holder: HostId) -> Option<(HostId, Role)> {
        let peer = self.hosts[holder].peer;
        let others = self.hosts.iter().enumerate().filter(|(host, _)| *host != holder);
        let running = others.filter_map(|(host, entry)| match entry.state {
            ProcessState::Running(role) => Some((host, *role)),
            _ => None,
        });
        running.min_by_key(|(host, _)| peer == Some(*host))
    }
}
