//! The ID by which a daemon recognises its replica processes in *claims*, the records in the shared store that make a
//! process the primary.
//!
//! ```text
//!  at.HOST.NUMBER-PID-TIME      the holder field of a claim
//!  └── the ID ──┘
//! ```
//!
//! Invariant: every valid host name gives an ID that fits into a claim without truncation.

use pollux_arbiter::{Claim, MAX_NAME_BYTES, NameError, validate_name};
use pollux_cluster::{ClaimState, HostName, OperationNumber, WorkloadState};
use pollux_types::Generation;
use std::fmt;

/// The longest host name in bytes. It leaves room in a claim for the largest numbers.
const MAX_HOST_NAME_BYTES: usize = 48;
/// The longest ID in bytes.
const MAX_ID_BYTES: usize = PREFIX.len() + MAX_HOST_NAME_BYTES + 1 + 20;
const PREFIX: &str = "at.";

// A process ID has at most 7 digits, and an uptime in nanoseconds at most 19.
const _: () = assert!(MAX_ID_BYTES + 1 + 7 + 1 + 19 <= MAX_NAME_BYTES);

/// Why a host name is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HostNameError {
    #[error("cannot use {0:?} as a host name: it is longer than {MAX_HOST_NAME_BYTES} bytes")]
    Length(String),
    #[error("cannot use {0:?} as a host name: {1}")]
    Name(String, NameError),
}

/// Checks that `name` is valid for a host in a cluster.
///
/// Fails with `Length` if it has more than 48 bytes, and with `Name` if it would not be valid for a workload.
pub fn check_host_name(name: &str) -> Result<(), HostNameError> {
    if name.len() > MAX_HOST_NAME_BYTES {
        return Err(HostNameError::Length(name.into()));
    }
    validate_name(name).map_err(|error| HostNameError::Name(name.into(), error))
}

/// Identifies a replica process by its host and its per-workload sequence number.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ReplicaId {
    pub(crate) host: HostName,
    pub(crate) number: OperationNumber,
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}.{}", self.host, self.number)
    }
}

impl ReplicaId {
    /// Parses the holder field of a claim. Returns `None` if the process was not started by a daemon.
    pub(crate) fn from_holder(holder: &str) -> Option<Self> {
        // The ID is followed by the process ID and the start time.
        let id = holder.strip_prefix(PREFIX)?.rsplitn(3, '-').nth(2)?;
        let (host, number) = id.rsplit_once('.')?;
        Some(Self { host: HostName(host.into()), number: OperationNumber(number.parse().ok()?) })
    }

    /// Returns the ID of the claim's holder, or of the last holder if the claim was released.
    pub(crate) fn from_claim(claim: &Claim) -> Option<Self> {
        let holder = if claim.is_tombstone() { claim.predecessor.as_deref()? } else { &claim.holder };
        Self::from_holder(holder)
    }

    /// Returns whether the ID belongs to a removed workload with the same name as `workload`.
    pub(crate) fn belongs_to_removed_workload(&self, workload: &WorkloadState) -> bool {
        self.number <= workload.base_number
    }
}

/// Interprets the newest claim for `workload`.
pub(crate) fn claim_state(latest_claim: Option<&Claim>, workload: &WorkloadState) -> ClaimState {
    let id = latest_claim.and_then(ReplicaId::from_claim);
    let Some(claim) = latest_claim else {
        return ClaimState::default();
    };
    if id.as_ref().is_some_and(|id| id.belongs_to_removed_workload(workload)) {
        return ClaimState::default();
    }
    let (host, number) = id.map_or((None, OperationNumber(0)), |id| (Some(id.host), id.number));
    let is_held = !claim.is_tombstone();
    let generation = Generation(claim.generation.0.saturating_sub(u64::from(!is_held)));
    let predecessor = if is_held { claim.predecessor.as_deref() } else { None };
    let previous_host = predecessor.and_then(ReplicaId::from_holder).map(|id| id.host);
    ClaimState { generation, host, number, is_held, previous_host }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_arbiter::{Secret, decode, encode};

    fn holder(id: &str, pid: u32, start_ns: u64) -> String {
        format!("{id}-{pid}-{start_ns}")
    }

    #[test]
    fn parses_only_holders_started_by_a_daemon() {
        let host = |holder| ReplicaId::from_holder(holder).map(|id| (id.host.0, id.number));
        assert_eq!(host("at.rack-1.a.17-4711-99"), Some(("rack-1.a".into(), OperationNumber(17))));
        assert_eq!(host("rack-1-4711-99"), None, "the process was started manually");
        assert_eq!(host("at.a-4711-99"), None);
        assert_eq!(host("at."), None);
    }

    #[test]
    fn id_round_trips_through_a_claim() {
        for name in ["a", "rack_1.node-2", &"x".repeat(MAX_HOST_NAME_BYTES)] {
            assert_eq!(check_host_name(name), Ok(()));
            let id = ReplicaId { host: HostName(name.into()), number: OperationNumber(u64::MAX) };
            let holder = holder(&id.to_string(), 4_194_304, 9_000_000_000_000_000_000);
            let workload = "castor".into();
            let generation = Default::default();
            let secret = Secret::default();
            let claim = Claim { vm: workload, generation, holder, predecessor: None, secret };
            let claim = decode(&encode(&claim)).expect("decode the claim");
            assert_eq!(ReplicaId::from_claim(&claim), Some(id));
        }
        for bad in ["", ".a", "a b", &"x".repeat(MAX_HOST_NAME_BYTES + 1)] {
            assert!(check_host_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn claims_of_a_removed_workload_are_ignored() {
        let local_host = HostName("a".into());
        let holder = holder("at.a.7", 1, 2);
        let held = Claim {
            vm: "castor".into(),
            generation: Default::default(),
            holder: holder.clone(),
            predecessor: None,
            secret: Secret::default(),
        };
        let tombstone = Claim::tombstone("castor", held.generation, &holder);
        let state_of =
            |base_number, claim| claim_state(Some(claim), &WorkloadState { base_number, ..WorkloadState::default() });
        let released = ClaimState {
            generation: Generation(0),
            host: Some(local_host),
            number: OperationNumber(7),
            is_held: false,
            previous_host: None,
        };
        assert_eq!(state_of(OperationNumber(6), &held), ClaimState { is_held: true, ..released.clone() });
        assert_eq!(state_of(OperationNumber(6), &tombstone), released);
        let successor = Claim { predecessor: Some("at.before.3-4711-99".into()), ..held.clone() };
        assert_eq!(state_of(OperationNumber(0), &successor).previous_host, Some(HostName("before".into())));
        for claim in [&held, &tombstone] {
            assert_eq!(state_of(OperationNumber(7), claim), ClaimState::default());
        }
    }
}
