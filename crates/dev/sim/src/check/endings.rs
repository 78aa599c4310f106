//! How processes may end: every replica that has given up had a reason that was a fault, and who has won does not give up.
//! And how a run may: whoever holds the newest generation runs the VM, or has died, or was ended; nobody waits for ever.
//!
//! Whether the VM then serves its clients is seen in the last questions that they ask (`client`).

use super::Broken;
use crate::fault::{HostId, NAMES};
use crate::host::Past;
use pollux_protocol::{HaltReason, Role};
use pollux_replica::{HaltCause, Outcome};

/// What became of a host's newest process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// It is no replica, or not yet.
    Idle,
    Runs(Role),
    Crashed,
    Finished(Outcome),
}

/// Whether the VM was ended there.
fn is_end_of_vm(end: &End) -> bool {
    matches!(end, End::Finished(Outcome::PoweredOff { .. } | Outcome::Reset))
}

/// A replica that has halted.
pub(crate) struct Halt<'a> {
    pub(crate) host: HostId,
    pub(crate) cause: &'a HaltCause,
    /// What it had heard, and been told.
    pub(crate) past: &'a Past,
    /// It had taken in a message before the turn in which it halted.
    pub(crate) heard: bool,
    /// And that it counts, if it was made of a VM that ran.
    pub(crate) counts: bool,
    /// The newest generation is its own.
    pub(crate) holds: bool,
    /// Its disk hangs.
    pub(crate) hangs: bool,
    /// Records to it were lost, and later ones were not.
    pub(crate) has_gap: bool,
    /// The VM has ended in good order.
    pub(crate) has_ended: bool,
    /// A disk has failed a request.
    pub(crate) disk_failed: bool,
}

impl Halt<'_> {
    pub(crate) fn judge(&self) -> Result<(), Broken> {
        let (name, cause, past) = (NAMES[self.host], self.cause, self.past);
        if !self.has_reason() {
            return Err(Broken(
                "who gives up has a reason",
                format!("{name} has halted without one: {cause:?}"),
            ));
        }
        // A write that failed on a host that then died, and a read from there: it cannot know what that gave.
        let knows_not = matches!(cause, HaltCause::DiskUnknown { .. }) && self.disk_failed;
        if self.holds && !knows_not && !self.has_ended && (!past.ordered || past.won_first) {
            return Err(Broken(
                "who has won runs",
                format!("{name} holds the VM, and has halted: {cause:?}"),
            ));
        }
        Ok(())
    }

    fn has_reason(&self) -> bool {
        let past = self.past;
        match self.cause {
            HaltCause::Diverged(_) => false,
            HaltCause::Protocol(HaltReason::PeerFault(_)) => self.has_gap,
            // A request that fails is asked again, and nothing is executed meanwhile.
            HaltCause::Protocol(HaltReason::Stalled) => self.hangs || self.disk_failed,
            HaltCause::DiskDiffers { .. } | HaltCause::DiskUnknown { .. } | HaltCause::DiskFault { .. } => {
                self.disk_failed
            }
            HaltCause::Protocol(HaltReason::LostClaim(_)) => !self.holds,
            // A disk that fails is a reason to hand over, too.
            HaltCause::Protocol(HaltReason::HandedOver(_)) => (past.told || self.disk_failed) && !self.holds,
            HaltCause::Protocol(HaltReason::NeverReceived) => !self.heard,
            HaltCause::Protocol(HaltReason::PeerEnded) => self.has_ended,
            HaltCause::Protocol(HaltReason::NotJoined) => past.joins && !self.counts,
            HaltCause::Protocol(HaltReason::Released) => past.let_go,
            HaltCause::Protocol(HaltReason::Left | HaltReason::LeftClaiming(_)) => past.ordered,
        }
    }
}

/// What became of a host, at the end of a run.
pub(crate) struct HostEnd<'a> {
    pub(crate) end: &'a End,
    /// With whom it was a pair at last.
    pub(crate) peer: Option<HostId>,
}

/// The end of a run.
pub(crate) struct Ending<'a> {
    pub(crate) hosts: Vec<HostEnd<'a>>,
    /// Who holds the newest generation; `None` for the end of the VM.
    pub(crate) holder: Option<HostId>,
}

impl Ending<'_> {
    pub(crate) fn judge(&self) -> Result<(), Broken> {
        let Some(holder) = self.holder else { return Ok(()) };
        let (name, at) = (NAMES[holder], &self.hosts[holder]);
        let stuck = |what: String| Err(Broken("nobody waits for ever", what));
        match (at.end, self.other_than(holder)) {
            (End::Runs(Role::Solo), Some((other, role))) => {
                stuck(format!("{name} runs alone, and {} is {role}", NAMES[other]))
            }
            (End::Runs(Role::Solo), None) => Ok(()),
            (End::Runs(Role::Primary), Some((other, Role::Backup))) if at.peer == Some(other) => Ok(()),
            (End::Runs(role), _) => stuck(format!("{name} holds the VM, and is {role}")),
            (End::Crashed, Some((other, role))) => {
                stuck(format!("{name} held the VM and died, and {} is {role}", NAMES[other]))
            }
            (end, Some((other, role))) if is_end_of_vm(end) => {
                stuck(format!("the VM has ended on {name}, and {} is {role}", NAMES[other]))
            }
            _ => Ok(()),
        }
    }

    /// Somebody else who runs; rather not the peer.
    fn other_than(&self, holder: HostId) -> Option<(HostId, Role)> {
        let peer = self.hosts[holder].peer;
        let others = self.hosts.iter().enumerate().filter(|(host, _)| *host != holder);
        let runs = others.filter_map(|(host, at)| match at.end {
            End::Runs(role) => Some((host, *role)),
            _ => None,
        });
        runs.min_by_key(|(host, _)| peer == Some(*host))
    }
}
