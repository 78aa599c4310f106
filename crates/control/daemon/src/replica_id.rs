//! The id by which a daemon recognises its replicas in the arbiter's claims.
//!
//! ```text
//!  at.HOST.NUMBER-PID-TIME      the holder of a claim
//!  └── the id ──┘
//! ```
//!
//! Invariant: an id fits into a claim unchanged, whatever its host is called.

use pollux_arbiter::{Claim, NAME_BYTES_MAX, NameError, validate_name};
use pollux_cluster::{HostName, Standing, Vm};
use std::fmt;

/// The longest name of a host, in bytes: the longest numbers fit into a claim beside it.
const HOST_NAME_BYTES_MAX: usize = 48;
/// The longest id.
const ID_BYTES_MAX: usize = PREFIX.len() + HOST_NAME_BYTES_MAX + 1 + 20;
/// What an id begins with.
const PREFIX: &str = "at.";

// A process id has at most 7 digits, and a time since the boot 19 within three centuries.
const _: () = assert!(ID_BYTES_MAX + 1 + 7 + 1 + 19 <= NAME_BYTES_MAX);

/// Why a host cannot be called so.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HostNameError {
    /// too long
    #[error("{0:?} is too long for the name of a host in a cluster: {HOST_NAME_BYTES_MAX} bytes at most")]
    Length(String),
    /// not a name
    #[error("{0:?} is no name for a host: {1}")]
    Name(String, NameError),
}

/// Checks what a host is to be called in its cluster.
pub fn check_host_name(name: &str) -> Result<(), HostNameError> {
    if name.len() > HOST_NAME_BYTES_MAX {
        return Err(HostNameError::Length(name.into()));
    }
    validate_name(name).map_err(|error| HostNameError::Name(name.into(), error))
}

/// The place of one process of a VM: its host, and its number there.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ReplicaId {
    pub(crate) host: HostName,
    pub(crate) number: u64,
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}.{}", self.host, self.number)
    }
}

impl ReplicaId {
    /// Of a holder that a daemon has started; others are nobody's to judge.
    pub(crate) fn of_holder(holder: &str) -> Option<Self> {
        // A process's id and its start follow.
        let id = holder.strip_prefix(PREFIX)?.rsplitn(3, '-').nth(2)?;
        let (host, number) = id.rsplit_once('.')?;
        Some(Self { host: HostName(host.into()), number: number.parse().ok()? })
    }

    /// Of who holds a claim, or held the VM when it ended.
    pub(crate) fn of_claim(claim: &Claim) -> Option<Self> {
        let holder = if claim.is_end() { claim.after.as_deref()? } else { &claim.holder };
        Self::of_holder(holder)
    }

    /// Whether this is the place of an earlier VM of the same name, which was deleted.
    pub(crate) fn is_before(&self, vm: &Vm) -> bool {
        self.number <= vm.born
    }
}

/// Who ran `vm` last, and whether that is known to be over, as the arbiter's newest claim says. `is_dead`: whether no process
/// of it lives on this host, which is `me`.
pub(crate) fn standing(
    newest: Option<&Claim>,
    vm: &Vm,
    me: &HostName,
    is_dead: impl FnOnce() -> bool,
) -> Standing {
    let Some(claim) = newest else { return Standing::Never };
    let id = ReplicaId::of_claim(claim);
    if id.as_ref().is_some_and(|id| id.is_before(vm)) {
        return Standing::Never;
    }
    let (by, number) = id.map_or((None, 0), |id| (Some(id.host), id.number));
    if claim.is_end() {
        return Standing::Ended { by, number };
    }
    let is_dead = by.as_ref() == Some(me) && is_dead();
    Standing::Held { by, is_dead }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_arbiter::{Secret, decode, encode};

    fn holder(id: &str, pid: u32, since_ns: u64) -> String {
        format!("{id}-{pid}-{since_ns}")
    }

    #[test]
    fn only_a_holder_that_a_daemon_has_started_names_a_host_of_the_cluster() {
        let host = |holder| ReplicaId::of_holder(holder).map(|id| (id.host.0, id.number));
        assert_eq!(host("at.rack-1.a.17-4711-99"), Some(("rack-1.a".into(), 17)));
        assert_eq!(host("rack-1-4711-99"), None, "somebody ran it by hand");
        assert_eq!(host("at.a-4711-99"), None);
        assert_eq!(host("at."), None);
    }

    #[test]
    fn a_host_is_known_again_by_its_claims_whatever_it_is_called() {
        for name in ["a", "rack_1.node-2", &"x".repeat(HOST_NAME_BYTES_MAX)] {
            assert_eq!(check_host_name(name), Ok(()));
            let id = ReplicaId { host: HostName(name.into()), number: u64::MAX };
            let holder = holder(&id.to_string(), 4_194_304, 9_000_000_000_000_000_000);
            let (vm, generation, secret) = ("castor".into(), Default::default(), Secret::default());
            let claim = Claim { vm, generation, holder, after: None, secret };
            let claim = decode(&encode(&claim)).expect("a claim that stands");
            assert_eq!(ReplicaId::of_claim(&claim), Some(id));
        }
        for bad in ["", ".a", "a b", &"x".repeat(HOST_NAME_BYTES_MAX + 1)] {
            assert!(check_host_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn what_the_arbiter_says_of_a_deleted_vm_says_nothing_of_its_successor() {
        let me = HostName("a".into());
        let holder = holder("at.a.7", 1, 2);
        let held = Claim {
            vm: "castor".into(),
            generation: Default::default(),
            holder: holder.clone(),
            after: None,
            secret: Secret::default(),
        };
        let ended = Claim::end("castor", held.generation, &holder);
        let says = |born, claim| standing(Some(claim), &Vm { born, ..Vm::default() }, &me, || true);
        let by = Some(me.clone());
        assert_eq!(says(6, &held), Standing::Held { by: by.clone(), is_dead: true });
        assert_eq!(says(6, &ended), Standing::Ended { by, number: 7 });
        for claim in [&held, &ended] {
            assert_eq!(says(7, claim), Standing::Never);
        }
    }
}
