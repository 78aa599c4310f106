//! Primary election, without I/O: the rules, and the stored format of a claim.
//!
//! A *generation* is a workload's failover number. To become primary, a replica writes a *claim* on the next generation
//! to the *store*, the shared storage (see `pollux-store`). The replica whose claim is recorded is the
//! generation's *holder*. [`Arbiter`] is the store's election interface: an atomic test-and-set on (workload,
//! generation).
//!
//! Invariant: at most one holder wins each generation (Scales et al. 2010, 2.4). The store provides atomicity; the
//! directory store in `pollux-store` uses `link(2)`. [`decide`] makes the decision. It is idempotent, so a holder can
//! retry after a lost response.
//!
//! A generation is never granted twice, even after the workload has exited. Otherwise a replica that was suspended
//! during the exit could win it and resume from stale state. On exit, the primary therefore keeps its claims and writes
//! a tombstone in the next generation ([`Claim::tombstone`]). The next start uses the generation after the tombstone
//! ([`first_generation`]).
//!
//! Each claim names the holder of the previous generation ([`Claim::predecessor`]). A store without that claim
//! ([`has_predecessor`]) is the wrong store, for example an empty mount point, a different directory or an old copy.
//! Such a store makes no decision.
//!
//! A replica deletes the claims that are more than [`RETAINED_CLAIMS`] generations older than its own. A claimant that was
//! suspended meanwhile could record such a generation again, so [`Arbiter::claim`] also looks at the newest one.
//!
//! `pollux-protocol` decides when to claim. [`relocation`] moves a store, and [`grace`] defers a claim to one that may
//! have been restored.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

pub mod conformance;
pub mod grace;
mod identity;
pub mod kv;
pub mod relocation;

pub use identity::{ArbiterId, Epoch, Location, Marker, MarkerState, Secret, decode_marker, encode_marker};

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use crc::{CRC_32_ISCSI, Crc};
use pollux_types::Generation;

/// First line of a stored claim.
const HEADER: &str = "pollux-claim 2";
/// Maximum length of a workload name or holder ID in bytes.
pub const MAX_NAME_BYTES: usize = 100;
/// Highest accepted generation. A higher value indicates corruption or an attack, and could make the counter
/// overflow.
pub const MAX_GENERATION: Generation = Generation(u64::MAX >> 1);
/// How many claims before a workload's newest one are never deleted.
pub const RETAINED_CLAIMS: u64 = 64;
/// Holder of a tombstone. It cannot collide with a real holder ID, because those never start with a dot.
const TOMBSTONE_HOLDER: &str = ".ended";
/// Stored in place of the predecessor in a workload's first claim.
const NO_PREDECESSOR: &str = ".nothing";

/// A replica's request to become primary for one generation of a workload.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Claim {
    /// Name of the workload.
    pub vm: String,
    pub generation: Generation,
    /// ID of the claiming replica, unique for each process start on any host.
    pub holder: String,
    /// Holder of the previous generation as known to the claimant; `None` for the first generation.
    pub predecessor: Option<String>,
    /// Shared secret with which the replicas authenticate each other. Only hosts that can read the store know it.
    pub secret: Secret,
}

impl Claim {
    /// Returns the tombstone that follows generation `newest`, which `holder` holds.
    #[must_use]
    pub fn tombstone(vm: &str, newest: Generation, holder: &str) -> Self {
        let predecessor = Some(holder.into());
        Self {
            vm: vm.into(),
            generation: newest.next(),
            holder: TOMBSTONE_HOLDER.into(),
            predecessor,
            secret: Secret::default(),
        }
    }

    /// Returns whether this claim records that the workload has exited.
    #[must_use]
    pub fn is_tombstone(&self) -> bool {
        self.holder == TOMBSTONE_HOLDER
    }
}

/// Returns the generation in which a workload may start, given its newest claim. Fails if that claim is not a
/// tombstone.
pub fn first_generation(newest: Option<&Claim>) -> Result<Generation, HeldError> {
    match newest {
        None => Ok(Generation(1)),
        Some(claim) if claim.is_tombstone() => Ok(claim.generation.next()),
        Some(claim) => Err(HeldError { generation: claim.generation, holder: claim.holder.clone() }),
    }
}

/// The result of a claim.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Decision {
    /// The claimant holds the generation.
    Won,
    /// Another holder has the generation.
    Lost { holder: String },
    /// No decision: this store does not contain the claim's predecessor.
    WrongStore,
}

/// Why a stored claim cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ClaimError {
    /// The data is not in the expected text format.
    #[error("malformed record: {0}")]
    Malformed(&'static str),
    /// The checksum or the canonical encoding does not match.
    #[error("checksum mismatch")]
    Corrupt,
    /// The claim contains an invalid name.
    #[error("invalid name {0:?}: {1}")]
    Name(String, NameError),
    /// The format version is not supported.
    #[error("written by another version of Pollux: {0:?}")]
    Version(String),
}

/// Why a name is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NameError {
    /// Empty, or too long.
    #[error("a name must be 1 to {MAX_NAME_BYTES} bytes long")]
    Length,
    /// The name contains a character that is unsafe in a file name.
    #[error(
        "invalid character {0:?}: a name consists of letters, digits, '-', '_' and '.', and must \
         not start with '.'"
    )]
    Character(char),
}

/// The workload cannot start because its newest generation is still held.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("generation {generation} is held by {holder}: the VM is running elsewhere or did not shut down cleanly")]
pub struct HeldError {
    /// The newest generation.
    pub generation: Generation,
    pub holder: String,
}

/// The store's primary-election interface: decides atomically which claim on a generation came first. `pollux-store` has
/// the implementations.
///
/// An error means that the outcome is unknown, not that the claim was denied. The claim may have been recorded, in
/// which case a retry with the same claim wins. Only [`Decision::Lost`] means that another holder has the generation.
/// Every implementation must pass the `conformance` suite, which the feature of that name enables.
///
/// An operation fails if the store cannot be reached or refuses it, or if a claim that it reads is damaged.
pub trait Arbiter {
    /// A failure that leaves the outcome unknown.
    type Error;

    /// Returns the unique ID of the store, which is the same on every host.
    fn id(&self) -> ArbiterId;

    /// Test-and-set: records the claim if its generation is free and its predecessor is in this store. Only
    /// [`Arbiter::claim`] makes a replica the primary.
    ///
    /// Fails as described at [`Arbiter`].
    fn record_claim(&mut self, requested: &Claim) -> Result<Decision, Self::Error>;

    /// Like [`Arbiter::record_claim`], but a generation that is so old that it may have been deleted is lost.
    ///
    /// Fails as described at [`Arbiter`].
    fn claim(&mut self, requested: &Claim) -> Result<Decision, Self::Error> {
        let decision = self.record_claim(requested)?;
        if matches!(decision, Decision::Lost { .. }) {
            return Ok(decision);
        }
        match self.latest_claim(&requested.vm)? {
            Some(latest) if is_expired(requested.generation, latest.generation) => {
                Ok(Decision::Lost { holder: latest.holder })
            }
            _ => Ok(decision),
        }
    }

    /// Returns the claim with the highest generation, if any.
    ///
    /// Fails as described at [`Arbiter`].
    fn latest_claim(&mut self, vm: &str) -> Result<Option<Claim>, Self::Error>;

    /// Returns the claim on `generation`, if any.
    ///
    /// Fails as described at [`Arbiter`].
    fn get_claim(&mut self, vm: &str, generation: Generation) -> Result<Option<Claim>, Self::Error>;

    /// Checks that a claim for `vm` could be written now: connects anew, and takes a write through every check that a
    /// claim must pass. It changes no claim and no entry.
    ///
    /// Fails if the store cannot be reached, or would refuse the write.
    fn probe(&mut self, vm: &str) -> Result<(), Self::Error>;

    /// Records the clean exit of a workload that `holder` ran in generation `owned`. Writes a tombstone in the next
    /// generation, so that a suspended replica cannot win it.
    ///
    /// Returns `Won` on success, `Lost` if another replica has taken over, and `WrongStore` if `holder` does not hold
    /// `owned` in this store. Nothing is written in the last two cases.
    ///
    /// Fails as described at [`Arbiter`].
    fn retire(&mut self, vm: &str, owned: Generation, holder: &str) -> Result<Decision, Self::Error> {
        let mut owned = owned;
        let mut is_first = true;
        loop {
            match self.get_claim(vm, owned)? {
                Some(claim) if claim.holder == holder => {}
                Some(claim) if !is_first => return Ok(Decision::Lost { holder: claim.holder }),
                _ => return Ok(Decision::WrongStore),
            }
            match self.claim(&Claim::tombstone(vm, owned, holder))? {
                // This holder may have won the next generation too, without receiving the response in time.
                Decision::Lost { .. } => {
                    owned = owned.next();
                    is_first = false;
                }
                decision => return Ok(decision),
            }
        }
    }

    /// Makes `holder` the last primary of `vm`: claims each generation after `latest` up to `generation`, and retires
    /// that one. A start then uses a generation that no disk of an abandoned or forgotten run has.
    ///
    /// Does not return `Won` if `latest` is no longer the newest claim. The holder of `latest` is not asked, so it must
    /// not be running.
    ///
    /// Fails as described at [`Arbiter`]. Some of the generations may then have been claimed.
    fn reassign(
        &mut self,
        vm: &str,
        latest: Option<&Claim>,
        generation: Generation,
        holder: &str,
    ) -> Result<Decision, Self::Error> {
        match claim_all(self, vm, latest, generation, holder)? {
            Decision::Won => self.retire(vm, generation, holder),
            decision => Ok(decision),
        }
    }

    /// Writes the claim `lost` again, whose predecessor is ignored, into a store that has lost it.
    /// `placeholder` becomes the
    /// holder of the lost generations before it. It must differ from every real holder, so that a replica which was left
    /// behind in one of them finds no predecessor.
    ///
    /// Returns `Won` if its holder has its generation afterwards. The caller must know that no later one was granted.
    ///
    /// Fails as described at [`Arbiter`]. Some of the generations may then have been claimed.
    fn restore(&mut self, lost: &Claim, placeholder: &str) -> Result<Decision, Self::Error> {
        let Claim { vm, generation, .. } = lost;
        let mut latest = self.latest_claim(vm)?;
        if latest.as_ref().is_none_or(|latest| latest.generation < *generation) {
            let previous = Generation(generation.0.saturating_sub(1));
            claim_all(self, vm, latest.as_ref(), previous, placeholder)?;
            latest = self.get_claim(vm, previous)?;
            self.claim(&Claim { predecessor: latest.map(|claim| claim.holder), ..lost.clone() })?;
        }
        // Both replicas may restore the claim of their primary, and only the primary knows its secret.
        Ok(match self.get_claim(vm, *generation)? {
            Some(claim) if claim.holder == lost.holder => Decision::Won,
            Some(claim) => Decision::Lost { holder: claim.holder },
            None => Decision::WrongStore,
        })
    }
}

/// Claims each generation after `latest` up to `last` for `holder`, until one is not won.
fn claim_all<A: Arbiter + ?Sized>(
    arbiter: &mut A,
    vm: &str,
    latest: Option<&Claim>,
    last: Generation,
    holder: &str,
) -> Result<Decision, A::Error> {
    let first = latest.map_or(1, |claim| claim.generation.0 + 1);
    let mut predecessor = latest.map(|claim| claim.holder.clone());
    for generation in (first..=last.0).map(Generation) {
        let predecessor = predecessor.replace(holder.into());
        let claim = Claim { vm: vm.into(), generation, holder: holder.into(), predecessor, secret: Secret::default() };
        match arbiter.record_claim(&claim)? {
            Decision::Won => {}
            decision => return Ok(decision),
        }
    }
    Ok(Decision::Won)
}

/// An in-memory arbiter, used by the witness and the simulator.
#[derive(Clone, Hash, Debug, Default)]
pub struct MemoryArbiter {
    id: ArbiterId,
    claims: BTreeMap<(String, Generation), Claim>,
}

impl MemoryArbiter {
    /// Creates an arbiter without claims.
    #[must_use]
    pub fn new(id: ArbiterId) -> Self {
        Self { id, claims: BTreeMap::new() }
    }

    /// Returns the claim on the workload's newest generation.
    #[must_use]
    pub fn latest_claim(&self, vm: &str) -> Option<&Claim> {
        let first = (vm.to_string(), Generation(0));
        let last = (vm.to_string(), Generation(u64::MAX));
        self.claims.range(first..=last).next_back().map(|(_, claim)| claim)
    }
}

impl Arbiter for MemoryArbiter {
    type Error = core::convert::Infallible;

    fn id(&self) -> ArbiterId {
        self.id
    }

    fn record_claim(&mut self, requested: &Claim) -> Result<Decision, Self::Error> {
        let previous = requested.generation.0.checked_sub(1).map(Generation);
        let previous = previous.and_then(|previous| self.claims.get(&(requested.vm.clone(), previous)));
        if !has_predecessor(previous, requested) {
            return Ok(Decision::WrongStore);
        }
        let key = (requested.vm.clone(), requested.generation);
        Ok(decide(self.claims.entry(key).or_insert_with(|| requested.clone()), requested))
    }

    fn latest_claim(&mut self, vm: &str) -> Result<Option<Claim>, Self::Error> {
        Ok(Self::latest_claim(self, vm).cloned())
    }

    fn get_claim(&mut self, vm: &str, generation: Generation) -> Result<Option<Claim>, Self::Error> {
        Ok(self.claims.get(&(vm.to_string(), generation)).cloned())
    }

    fn probe(&mut self, _: &str) -> Result<(), Self::Error> {
        Ok(())
    }
}

/// Returns the oldest generation whose claim stays while the store has one on `newest`.
#[must_use]
pub fn oldest_retained(newest: Generation) -> Generation {
    Generation(newest.0.saturating_sub(RETAINED_CLAIMS))
}

/// Returns whether the claim on `generation`, or its predecessor, may have been deleted.
#[must_use]
pub fn is_expired(generation: Generation, newest: Generation) -> bool {
    generation <= oldest_retained(newest)
}

/// Returns whether `previous`, the stored claim on the previous generation, is the predecessor that
/// `requested` names.
#[must_use]
pub fn has_predecessor(previous: Option<&Claim>, requested: &Claim) -> bool {
    match &requested.predecessor {
        Some(holder) => previous.is_some_and(|previous| previous.holder == *holder),
        None => previous.is_none() && requested.generation == Generation(1),
    }
}

/// Decides between the existing claim on a generation and a requested one.
#[must_use]
pub fn decide(existing: &Claim, requested: &Claim) -> Decision {
    if existing == requested { Decision::Won } else { Decision::Lost { holder: existing.holder.clone() } }
}

/// Checks that a workload name is safe to use in file names.
///
/// Fails with `Length` if the name is empty or too long, and with `Character` if it starts with `.` or has anything
/// but ASCII letters, digits, `-`, `_` and `.`.
pub fn validate_name(name: &str) -> Result<(), NameError> {
    if name.is_empty() || name.len() > MAX_NAME_BYTES {
        return Err(NameError::Length);
    }
    if name.starts_with('.') {
        return Err(NameError::Character('.'));
    }
    match name.chars().find(|c| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_' | '.')) {
        Some(c) => Err(NameError::Character(c)),
        None => Ok(()),
    }
}

/// The checksum of all records. As a static, its table is computed once, at compile time.
static CRC32C: Crc<u32> = Crc::<u32>::new(&CRC_32_ISCSI);

/// Encodes a claim as text with one field per line. The last line is the CRC32C of the other lines.
#[must_use]
pub fn encode(claim: &Claim) -> Vec<u8> {
    let Claim { vm, generation, holder, predecessor, secret } = claim;
    let predecessor = predecessor.as_deref().unwrap_or(NO_PREDECESSOR);
    let secret = identity::encode_hex(&secret.0);
    let text = alloc::format!(
        "{HEADER}\nvm {vm}\ngeneration {generation}\nholder {holder}\nafter {predecessor}\nsecret {secret}\n"
    );
    let checksum = CRC32C.checksum(text.as_bytes());
    alloc::format!("{text}check {checksum:08x}\n").into_bytes()
}

/// Decodes a stored claim. Accepts only the exact output of [`encode`].
///
/// Fails with `Version` for another version's header, with `Malformed` if a line is missing or cannot be parsed, with
/// `Name` for an invalid name, and with `Corrupt` for any other difference.
pub fn decode(bytes: &[u8]) -> Result<Claim, ClaimError> {
    let text = core::str::from_utf8(bytes).map_err(|_| ClaimError::Malformed("not valid UTF-8"))?;
    let mut lines = text.split_terminator('\n');
    match lines.next() {
        Some(HEADER) => {}
        Some(other) if other.starts_with("pollux-claim ") => {
            return Err(ClaimError::Version(other.to_string()));
        }
        _ => return Err(ClaimError::Malformed("missing claim header")),
    }
    let mut field = |name: &'static str| {
        lines
            .next()
            .and_then(|line| line.strip_prefix(name))
            .and_then(|rest| rest.strip_prefix(' '))
            .ok_or(ClaimError::Malformed("missing line"))
    };
    let vm = field("vm")?.to_string();
    let number = field("generation")?;
    let holder = field("holder")?.to_string();
    let predecessor =
        Some(field("after")?).filter(|predecessor| *predecessor != NO_PREDECESSOR).map(ToString::to_string);
    let secret = identity::decode_hex(field("secret")?).ok_or(ClaimError::Malformed("invalid secret"))?;
    let generation = Generation(number.parse().map_err(|_| ClaimError::Malformed("invalid generation"))?);
    let claim = Claim { vm, generation, holder, predecessor, secret: Secret(secret) };
    // Re-encoding detects truncation, corruption, trailing bytes and non-canonical forms.
    if encode(&claim) != bytes {
        return Err(ClaimError::Corrupt);
    }
    let holders = [Some(&claim.holder), claim.predecessor.as_ref()].into_iter().flatten();
    for name in holders.filter(|name| *name != TOMBSTONE_HOLDER).chain([&claim.vm]) {
        validate_name(name).map_err(|error| ClaimError::Name(name.clone(), error))?;
    }
    Ok(claim)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(holder: &str) -> Claim {
        claim_for_generation(3, holder)
    }

    fn claim_for_generation(generation: u64, holder: &str) -> Claim {
        let predecessor = (generation > 1).then(|| "before".into());
        let secret = Secret([0xa5; 32]);
        Claim { vm: "castor".into(), generation: Generation(generation), holder: holder.into(), predecessor, secret }
    }

    /// Returns an arbiter in which holder "before" has generations 1 and 2.
    fn arbiter() -> MemoryArbiter {
        let mut arbiter = MemoryArbiter::default();
        for generation in [1, 2] {
            assert_eq!(arbiter.claim(&claim_for_generation(generation, "before")), Ok(Decision::Won));
        }
        arbiter
    }

    #[test]
    fn claim_round_trips() {
        assert_eq!(decode(&encode(&claim("a-1"))), Ok(claim("a-1")));
    }

    #[test]
    fn truncated_claim_is_rejected() {
        let bytes = encode(&claim("a-1"));
        for length in 0..bytes.len() {
            assert!(decode(&bytes[..length]).is_err(), "{length} bytes");
        }
    }

    #[test]
    fn corrupted_claim_is_rejected() {
        let bytes = encode(&claim("a-1"));
        for index in 0..bytes.len() {
            for bit in 0..8 {
                let mut corrupted = bytes.clone();
                corrupted[index] ^= 1 << bit;
                assert!(decode(&corrupted).is_err(), "byte {index}, bit {bit}");
            }
        }
        let longer = [&bytes[..], b"more"].concat();
        assert_eq!(decode(&longer), Err(ClaimError::Corrupt), "trailing bytes are rejected");
    }

    #[test]
    fn claim_with_invalid_name_is_rejected() {
        let bad = Claim { vm: "a/b".into(), ..claim("a") };
        assert!(matches!(decode(&encode(&bad)), Err(ClaimError::Name(name, _)) if name == "a/b"));
        let forged = claim("a\ncheck 0");
        assert!(decode(&encode(&forged)).is_err(), "a holder ID cannot inject lines");
    }

    #[test]
    fn each_generation_is_granted_once() {
        let mut arbiter = arbiter();
        let won = Ok(Decision::Won);
        assert_eq!(arbiter.claim(&claim("a")), won);
        assert_eq!(arbiter.claim(&claim("b")), Ok(Decision::Lost { holder: "a".into() }));
        assert_eq!(arbiter.claim(&claim("a")), won, "a retry after a lost response wins again");
        assert_eq!(arbiter.claim(&Claim { vm: "other".into(), ..claim_for_generation(1, "b") }), won);
        assert_eq!(arbiter.claim(&Claim { predecessor: Some("a".into()), ..claim_for_generation(4, "b") }), won);
        assert_eq!(arbiter.latest_claim("castor").map(|c| c.generation), Some(Generation(4)));
    }

    #[test]
    fn stale_replica_loses_to_tombstone() {
        let mut arbiter = arbiter();
        let [primary, backup] = ["p", "b"].map(claim);
        assert_eq!(arbiter.claim(&primary), Ok(Decision::Won));
        let tombstone = Claim::tombstone("castor", primary.generation, "p");
        assert_eq!(arbiter.claim(&tombstone), Ok(Decision::Won));
        let predecessor = Some("p".into());
        let late = Claim { generation: backup.generation.next(), predecessor, ..backup };
        assert!(matches!(arbiter.claim(&late), Ok(Decision::Lost { .. })));
        assert_eq!(decode(&encode(&tombstone)), Ok(tombstone));
    }

    #[test]
    fn missing_predecessor_yields_wrong_store() {
        let wrong_store = Ok(Decision::WrongStore);
        let mut arbiter = arbiter();
        assert_eq!(MemoryArbiter::default().claim(&claim("b")), wrong_store, "empty store");
        assert_eq!(
            arbiter.claim(&Claim { predecessor: Some("c".into()), ..claim("b") }),
            wrong_store,
            "different store"
        );
        assert_eq!(arbiter.claim(&claim_for_generation(4, "b")), wrong_store, "old copy of the store");
        assert_eq!(
            arbiter.claim(&Claim { predecessor: None, ..claim_for_generation(2, "b") }),
            wrong_store,
            "no predecessor, but not generation 1"
        );
        assert_eq!(
            MemoryArbiter::default().claim(&Claim { predecessor: None, ..claim("b") }),
            wrong_store,
            "no predecessor, in an empty store"
        );
        assert_eq!(arbiter.latest_claim("castor").map(|c| c.generation), Some(Generation(2)), "no claim was recorded");
        assert_eq!(arbiter.claim(&claim("b")), Ok(Decision::Won));
    }

    #[test]
    fn vm_restarts_only_after_tombstone() {
        assert_eq!(first_generation(None), Ok(Generation(1)));
        let tombstone = Claim::tombstone("castor", Generation(3), "a");
        assert_eq!(first_generation(Some(&tombstone)), Ok(Generation(5)));
        let held = first_generation(Some(&claim("a"))).expect_err("the generation is held");
        assert_eq!((held.generation, held.holder.as_str()), (Generation(3), "a"));
    }

    #[test]
    fn unsupported_version_is_reported() {
        assert_eq!(decode(b"pollux-claim 1\n"), Err(ClaimError::Version("pollux-claim 1".into())));
    }

    #[test]
    fn only_existing_holder_wins() {
        assert_eq!(decide(&claim("a"), &claim("a")), Decision::Won);
        assert_eq!(decide(&claim("a"), &claim("b")), Decision::Lost { holder: "a".into() });
    }

    #[test]
    fn unsafe_file_names_are_rejected() {
        for bad in ["", ".", "..", ".x", "a/b", "a b", "ä", &"x".repeat(101)] {
            assert!(validate_name(bad).is_err(), "{bad:?}");
        }
        for good in ["vm", "redis-1", "a.b_c"] {
            assert_eq!(validate_name(good), Ok(()));
        }
    }
}
