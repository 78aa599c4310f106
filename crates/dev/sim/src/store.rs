//! The simulated store: the production primary-election logic (`MemoryArbiter`), reached by requests that can be
//! delayed or lost. A process submits a *claim* to become the primary (the *holder*) for a *generation* (failover
//! number).
//!
//! As in production, each host sends one request at a time, and claims pass through the production encoding. A request
//! without a response may still have taken effect. A host that is cut off finds a different store ([`WrongStore`]),
//! where the production logic must not grant a takeover.

use crate::check::Failure;
use crate::check::rules::RETIRE_OWN_GENERATION;
use crate::fault::{HOST_NAMES, HostId};
use crate::random::Rng;
use pollux_arbiter::{Arbiter, ArbiterId, Claim, Decision, MemoryArbiter, Secret, decode, encode, first_generation};
use pollux_protocol::ClaimResult;
use pollux_protocol::pairing::ClaimLookup;
use pollux_types::Generation;
use std::collections::BTreeMap;

/// The VM's name.
pub(crate) const VM_NAME: &str = "vm";
/// Holder of an earlier run that shut down cleanly, so that the pair starts in generation 3.
const PREVIOUS_HOLDER: &str = "earlier";
const FIRST_GENERATION: Generation = Generation(3);
/// ID of the correct store.
const STORE_ID: ArbiterId = ArbiterId([1; 16]);
const FOREIGN_STORE_ID: ArbiterId = ArbiterId([2; 16]);

/// Identity of a process in its claims.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ProcessId {
    pub(crate) host: HostId,
    /// Number of the process on that host.
    pub(crate) incarnation: u64,
}

impl ProcessId {
    pub(crate) fn name(self) -> String {
        format!("{}-{}", HOST_NAMES[self.host], self.incarnation)
    }

    /// Returns the secret stored in the process's claims.
    pub(crate) fn secret(self) -> Secret {
        let mut secret = [self.host as u8; 32];
        secret[..8].copy_from_slice(&self.incarnation.to_le_bytes());
        Secret(secret)
    }
}

/// The store that a host finds when it cannot reach the correct one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WrongStore {
    /// An empty store, as after a lost mount.
    Empty,
    /// The store of another pair with the same VM name and history.
    Foreign,
    /// A stale copy that contains only the earlier run.
    OldCopy,
}

/// Outcome of sending a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Delivery {
    Delivered,
    /// The request takes effect, but the response is lost.
    ResponseLost,
    /// The request reaches the wrong store.
    Misrouted,
    Dropped,
}

/// The store that all hosts share.
#[derive(Debug)]
pub(crate) struct SimStore {
    arbiter: MemoryArbiter,
    wrong_store_kind: WrongStore,
    /// The wrong store of each host.
    wrong_stores: Vec<MemoryArbiter>,
    /// Winner of each generation, as ground truth for the checkers.
    granted: BTreeMap<u64, ProcessId>,
    /// The holder that each process expects to count it as a backup.
    pub(crate) successors: BTreeMap<ProcessId, String>,
    pub(crate) down_until_ns: u64,
    /// For each host, the end of its outage, and whether only responses are lost.
    pub(crate) cut_until_ns: Vec<(u64, bool)>,
    /// Each host has one request in flight at a time.
    busy_until_ns: Vec<u64>,
    random: Rng,
}

/// A response and its arrival time.
pub(crate) type TimedResponse<T> = (u64, T);

impl WrongStore {
    fn create(self) -> MemoryArbiter {
        let mut store = MemoryArbiter::new(if matches!(self, Self::Foreign) { FOREIGN_STORE_ID } else { STORE_ID });
        let claim = |generation, holder: &str, predecessor| Claim {
            vm: VM_NAME.into(),
            generation,
            holder: holder.into(),
            predecessor,
            secret: Secret::default(),
        };
        // The store is empty, so these claims succeed.
        if !matches!(self, Self::Empty) {
            let _ = store.claim(&claim(Generation(1), PREVIOUS_HOLDER, None));
            let _ = store.claim(&Claim::tombstone(VM_NAME, Generation(1), PREVIOUS_HOLDER));
        }
        if matches!(self, Self::Foreign) {
            let tombstone = store.latest_claim(VM_NAME).map(|tombstone| tombstone.holder.clone());
            let _ = store.claim(&claim(FIRST_GENERATION, "foreign", tombstone));
        }
        store
    }
}

impl SimStore {
    pub(crate) fn new(hosts: usize, mut random: Rng) -> Self {
        let kind = random.pick(&[WrongStore::Empty, WrongStore::Foreign, WrongStore::OldCopy]);
        Self {
            arbiter: WrongStore::OldCopy.create(),
            wrong_store_kind: kind,
            wrong_stores: vec![kind.create(); hosts],
            granted: BTreeMap::new(),
            successors: BTreeMap::new(),
            down_until_ns: 0,
            cut_until_ns: vec![(0, false); hosts],
            busy_until_ns: vec![0; hosts],
            random,
        }
    }

    /// Returns the arrival time of a request sent now.
    pub(crate) fn arrival_ns(&mut self, now_ns: u64, host: HostId) -> u64 {
        let at = now_ns.max(self.busy_until_ns[host]) + self.random.log_between(50_000, 5_000_000);
        self.busy_until_ns[host] = at;
        at
    }

    /// Returns the arrival time of the response, or the time at which the host gives up.
    fn response_ns(&mut self, now_ns: u64, host: HostId, has_response: bool) -> u64 {
        let range = if has_response { (50_000, 5_000_000) } else { (1_000_000, 200_000_000) };
        let at = now_ns + self.random.log_between(range.0, range.1);
        self.busy_until_ns[host] = at;
        at
    }

    /// Returns whether `host` gets responses from the store.
    pub(crate) fn is_reachable(&self, now_ns: u64, host: HostId) -> bool {
        now_ns >= self.cut_until_ns[host].0.max(self.down_until_ns)
    }

    fn delivery(&mut self, now_ns: u64, host: HostId) -> Delivery {
        let (cut_until, silent) = self.cut_until_ns[host];
        match (now_ns < cut_until, now_ns < self.down_until_ns) {
            (true, _) if !silent => Delivery::Misrouted,
            (_, true) if self.random.chance(300) => Delivery::ResponseLost,
            (_, true) => Delivery::Dropped,
            (true, false) => Delivery::ResponseLost,
            (false, false) => Delivery::Delivered,
        }
    }

    /// Returns the arbiter that a read reaches, if it reaches an initialized store.
    fn arbiter_for(&self, delivery: Delivery, host: HostId) -> Option<&MemoryArbiter> {
        match delivery {
            Delivery::Delivered => Some(&self.arbiter),
            Delivery::Misrouted if self.wrong_store_kind != WrongStore::Empty => Some(&self.wrong_stores[host]),
            _ => None,
        }
    }

    /// Processes a claim. `predecessor` is the previous holder as known to the claimant; `is_start` marks the first
    /// claim of a VM start.
    pub(crate) fn claim(
        &mut self,
        now_ns: u64,
        claimant: ProcessId,
        generation: Generation,
        predecessor: Option<String>,
        is_start: bool,
    ) -> Result<TimedResponse<ClaimResult>, Failure> {
        let holder = claimant.name();
        let secret = claimant.secret();
        let claim = Claim { vm: VM_NAME.into(), generation, holder, predecessor, secret };
        let delivery = self.delivery(now_ns, claimant.host);
        let claim_result = match delivery {
            Delivery::Delivered => self.decide(claimant, &claim, false)?,
            Delivery::ResponseLost => {
                self.decide(claimant, &claim, false)?;
                ClaimResult::Unreachable
            }
            // A stale copy may grant a start, but the backup's lookup then fails, so no pair forms.
            Delivery::Misrouted if is_start => match self.wrong_stores[claimant.host].claim(&claim) {
                Ok(Decision::Won) => ClaimResult::Won,
                Ok(_) => ClaimResult::Unreachable,
            },
            Delivery::Misrouted => match self.decide(claimant, &claim, true)? {
                ClaimResult::Won => ClaimResult::Won,
                _ => ClaimResult::Unreachable,
            },
            Delivery::Dropped => ClaimResult::Unreachable,
        };
        let at = self.response_ns(now_ns, claimant.host, claim_result != ClaimResult::Unreachable);
        Ok((at, claim_result))
    }

    fn decide(&mut self, claimant: ProcessId, claim: &Claim, misrouted: bool) -> Result<ClaimResult, Failure> {
        let generation = claim.generation;
        let to_failure = |description: String| Failure("a claim survives encoding and decoding", description);
        let decoded = decode(&encode(claim)).map_err(|error| to_failure(error.to_string()))?;
        let arbiter = if misrouted { &mut self.wrong_stores[claimant.host] } else { &mut self.arbiter };
        match arbiter.claim(&decoded) {
            Ok(Decision::Won) => {}
            Ok(Decision::Lost { holder }) => {
                let successor = self.successors.get(&claimant).map(String::as_str);
                return Ok(ClaimResult::lost_to(&holder, claim.predecessor.as_deref(), successor));
            }
            Ok(Decision::WrongStore) => return Ok(ClaimResult::Unreachable),
        }
        let first = *self.granted.entry(generation.0).or_insert(claimant);
        if first != claimant {
            let first = first.name();
            let second = claimant.name();
            let description = format!("generation {generation} was given to {first} and to {second}");
            return Err(Failure("a generation is granted only once", description));
        }
        Ok(ClaimResult::Won)
    }

    /// Returns the generation in which `host` may start the VM, and the previous holder.
    pub(crate) fn find_free_generation(&mut self, now_ns: u64, host: HostId) -> Option<(Generation, Option<String>)> {
        let delivery = self.delivery(now_ns, host);
        let newest = self.arbiter_for(delivery, host)?.latest_claim(VM_NAME);
        let generation = first_generation(newest).ok()?;
        Some((generation, newest.map(|claim| claim.holder.clone())))
    }

    /// Looks up the claim for `generation`, and its secret, for a backup on `host`.
    pub(crate) fn look_up(
        &mut self,
        now_ns: u64,
        host: HostId,
        generation: Generation,
    ) -> TimedResponse<Result<(ClaimLookup, Option<Secret>), String>> {
        let delivery = self.delivery(now_ns, host);
        let found = self.arbiter_for(delivery, host).cloned().map(|mut arbiter| {
            let Ok(claim_record) = arbiter.get_claim(VM_NAME, generation);
            let Ok(next_claim) = arbiter.get_claim(VM_NAME, generation.next());
            let claim_record = claim_record.filter(|claim| !claim.is_tombstone());
            let secret = claim_record.as_ref().map(|claim| claim.secret);
            let holder = claim_record.map(|claim| claim.holder);
            (ClaimLookup { arbiter: arbiter.id().0, holder, is_superseded: next_claim.is_some() }, secret)
        });
        let at = self.response_ns(now_ns, host, found.is_some());
        (at, found.ok_or_else(|| "the store is unreachable".into()))
    }

    /// Writes a tombstone after `generation`, to record that the VM has stopped. Returns false if the process gets no
    /// confirmation.
    pub(crate) fn retire(&mut self, now_ns: u64, process: ProcessId, generation: Generation) -> Result<bool, Failure> {
        let delivery = self.delivery(now_ns, process.host);
        let holder = self.newest_holder();
        let arbiter = match delivery {
            Delivery::Delivered | Delivery::ResponseLost => &mut self.arbiter,
            Delivery::Misrouted => &mut self.wrong_stores[process.host],
            Delivery::Dropped => return Ok(false),
        };
        let Ok(_) = arbiter.retire(VM_NAME, generation, &process.name());
        match holder {
            Some(holder) if holder != process && self.may_start() => Err(Failure(
                RETIRE_OWN_GENERATION,
                format!("{} retired the generation of {}", process.name(), holder.name()),
            )),
            _ => Ok(delivery == Delivery::Delivered),
        }
    }

    /// Clears the store like `pollux cluster store forget`. No process of the VM may be running.
    pub(crate) fn clear(&mut self) {
        self.arbiter = MemoryArbiter::new(STORE_ID);
        self.granted.clear();
    }

    /// Returns the public part of the newest claim: its generation and holder.
    pub(crate) fn public_claim(&self) -> (Generation, String) {
        let newest = self.arbiter.latest_claim(VM_NAME);
        newest.map_or((FIRST_GENERATION, PREVIOUS_HOLDER.into()), |claim| (claim.generation, claim.holder.clone()))
    }

    /// Returns the store's ID.
    pub(crate) fn id(&self) -> [u8; 16] {
        STORE_ID.0
    }

    /// Returns whether the VM may be started.
    pub(crate) fn may_start(&self) -> bool {
        first_generation(self.arbiter.latest_claim(VM_NAME)).is_ok()
    }

    /// Returns the holder of `generation`.
    pub(crate) fn holder(&self, generation: u64) -> Option<ProcessId> {
        self.granted.get(&generation).copied()
    }

    /// Returns the holder of the newest generation, or `None` if the VM has shut down.
    pub(crate) fn newest_holder(&self) -> Option<ProcessId> {
        let newest = self.arbiter.latest_claim(VM_NAME).filter(|claim| !claim.is_tombstone())?;
        self.holder(newest.generation.0)
    }
}
