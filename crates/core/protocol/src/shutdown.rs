//! Decides whether an exiting replica *retires* its generation (failover number): records in the shared store that the
//! workload has ended and may be started again.
//!
//! Invariant: after an exit, the store shows either that the workload has ended or which replica is its primary. An
//! exit never takes the workload away from that primary. Only the primary retires the generation, and only if the guest
//! exited or an operator stopped it. A replica that the protocol halted does not, because the workload may be running
//! elsewhere.
//!
//! [`crate::primary`] and [`crate::backup`] handle the goodbye message and the final replay. `pollux-arbiter` stores
//! the tombstone that records the exit.

use pollux_types::Generation;

/// How a replica exited.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ExitKind {
    /// The guest powered off or requested a reset, or an operator stopped it.
    Clean,
    /// The replica was forced to stop.
    Halted,
}

/// The role of a replica when it exited.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ReplicaRole {
    /// The replica was the primary.
    Primary,
    /// The replica was a backup.
    Backup,
}

/// Returns the generation to retire, or `None` if the workload may still be running elsewhere.
#[must_use]
pub fn generation_to_retire(role: ReplicaRole, exit: ExitKind, generation: Generation) -> Option<Generation> {
    match (role, exit) {
        (ReplicaRole::Primary, ExitKind::Clean) => Some(generation),
        (ReplicaRole::Primary, ExitKind::Halted) | (ReplicaRole::Backup, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cleanly_exited_primary_retires_generation() {
        let generation = Generation(4);
        assert_eq!(generation_to_retire(ReplicaRole::Primary, ExitKind::Clean, generation), Some(generation));
        for (role, exit) in [
            (ReplicaRole::Primary, ExitKind::Halted),
            (ReplicaRole::Backup, ExitKind::Clean),
            (ReplicaRole::Backup, ExitKind::Halted),
        ] {
            assert_eq!(
                generation_to_retire(role, exit, generation),
                None,
                "{role:?} {exit:?}: the workload may be running elsewhere"
            );
        }
    }
}
