//! The arbiter's storage: the shipped rules on a ledger, reached by messages that take their time and get lost.
//!
//! A process asks as in production: one thing after the other on each host; a claim is one at rest that is written and
//! read with the shipped encoding. A storage that does not answer may have done its work. A host that does not reach it
//! finds another in its place ([`Elsewhere`]): the shipped rules must decide nothing there.

use crate::check::Broken;
use crate::check::rules::ANOTHERS;
use crate::fault::{HostId, NAMES};
use crate::random::Random;
use pollux_arbiter::{Arbiter, ArbiterId, Claim, Decision, Ledger, Secret, decode, encode, first_generation};
use pollux_protocol::Verdict;
use pollux_protocol::pairing::Found;
use pollux_types::Generation;
use std::collections::BTreeMap;

/// The VM's name.
pub(crate) const VM: &str = "vm";
/// Who ran it before: it ended in good order, so the pair starts in its third generation.
const EARLIER: &str = "earlier";
/// The pair's first generation.
const FIRST: Generation = Generation(3);
/// Which arbiter this is.
const ID: ArbiterId = ArbiterId([1; 16]);
const ANOTHER_ID: ArbiterId = ArbiterId([2; 16]);

/// A process, as it names itself in its claims.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Process {
    pub(crate) host: HostId,
    /// Its how-manieth process.
    pub(crate) life: u64,
}

impl Process {
    pub(crate) fn name(self) -> String {
        format!("{}-{}", NAMES[self.host], self.life)
    }

    /// What only readers of its claims know.
    pub(crate) fn secret(self) -> Secret {
        let mut secret = [self.host as u8; 32];
        secret[..8].copy_from_slice(&self.life.to_le_bytes());
        Secret(secret)
    }
}

/// What a host finds that does not reach the storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Elsewhere {
    /// Nothing: a mount that is gone, or a store that was emptied.
    Emptied,
    /// The store of another pair whose VM has the same name and past.
    Swapped,
    /// A copy from before the VM was started: it had run, and ended, once before.
    OldCopy,
}

/// What becomes of a question that has arrived, or would have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fate {
    Answered,
    /// It is done, and nobody hears so.
    Unheard,
    /// It is asked in another place.
    Elsewhere,
    Nowhere,
}

/// Storage that all hosts reach, mostly.
#[derive(Debug)]
pub(crate) struct Storage {
    ledger: Ledger,
    kind: Elsewhere,
    /// What each host finds that does not reach it.
    elsewhere: Vec<Ledger>,
    /// To whom each generation went: what the checkers believe.
    granted: BTreeMap<u64, Process>,
    pub(crate) down_until_ns: u64,
    /// A host does not reach the storage until then; `true`: it does, and hears no answer.
    pub(crate) cut_until_ns: Vec<(u64, bool)>,
    /// Each host asks one thing at a time.
    busy_until_ns: Vec<u64>,
    random: Random,
}

/// What became of a question, and when its answer is there.
pub(crate) type Answered<T> = (u64, T);

impl Elsewhere {
    fn store(self) -> Ledger {
        let mut store = Ledger::new(if matches!(self, Self::Swapped) { ANOTHER_ID } else { ID });
        let claim = |generation, holder: &str, after| Claim {
            vm: VM.into(),
            generation,
            holder: holder.into(),
            after,
            secret: Secret::default(),
        };
        // A store that is empty up to there gives to whoever asks.
        if !matches!(self, Self::Emptied) {
            let _ = store.claim(&claim(Generation(1), EARLIER, None));
            let _ = store.claim(&Claim::end(VM, Generation(1), EARLIER));
        }
        if matches!(self, Self::Swapped) {
            let end = store.newest(VM).map(|end| end.holder.clone());
            let _ = store.claim(&claim(FIRST, "stranger", end));
        }
        store
    }
}

impl Storage {
    pub(crate) fn new(hosts: usize, mut random: Random) -> Self {
        let kind = random.pick(&[Elsewhere::Emptied, Elsewhere::Swapped, Elsewhere::OldCopy]);
        Self {
            ledger: Elsewhere::OldCopy.store(),
            kind,
            elsewhere: vec![kind.store(); hosts],
            granted: BTreeMap::new(),
            down_until_ns: 0,
            cut_until_ns: vec![(0, false); hosts],
            busy_until_ns: vec![0; hosts],
            random,
        }
    }

    /// When something that is asked now reaches the storage.
    pub(crate) fn arrival_ns(&mut self, now_ns: u64, host: HostId) -> u64 {
        let at = now_ns.max(self.busy_until_ns[host]) + self.random.log_between(50_000, 5_000_000);
        self.busy_until_ns[host] = at;
        at
    }

    /// When the answer to something that has arrived is there; or, without one, when the host gives it up.
    fn answer_ns(&mut self, now_ns: u64, host: HostId, heard: bool) -> u64 {
        let range = if heard { (50_000, 5_000_000) } else { (1_000_000, 200_000_000) };
        let at = now_ns + self.random.log_between(range.0, range.1);
        self.busy_until_ns[host] = at;
        at
    }

    fn fate(&mut self, now_ns: u64, host: HostId) -> Fate {
        let (cut_until, silent) = self.cut_until_ns[host];
        match (now_ns < cut_until, now_ns < self.down_until_ns) {
            (true, _) if !silent => Fate::Elsewhere,
            (_, true) if self.random.chance(300) => Fate::Unheard,
            (_, true) => Fate::Nowhere,
            (true, false) => Fate::Unheard,
            (false, false) => Fate::Answered,
        }
    }

    /// The store that such a question finds, if that looks like an arbiter at all.
    fn place(&self, fate: Fate, host: HostId) -> Option<&Ledger> {
        match fate {
            Fate::Answered => Some(&self.ledger),
            Fate::Elsewhere if self.kind != Elsewhere::Emptied => Some(&self.elsewhere[host]),
            _ => None,
        }
    }

    /// A claim has arrived, or would have. `after`: who holds the generation before, as the claimant knows; `starts`: it is
    /// the first of a VM that is to be started.
    pub(crate) fn claim(
        &mut self,
        now_ns: u64,
        claimant: Process,
        generation: Generation,
        after: Option<String>,
        starts: bool,
    ) -> Result<Answered<Verdict>, Broken> {
        let (holder, secret) = (claimant.name(), claimant.secret());
        let claim = Claim { vm: VM.into(), generation, holder, after, secret };
        let fate = self.fate(now_ns, claimant.host);
        let verdict = match fate {
            Fate::Answered => self.decide(claimant, &claim, false)?,
            Fate::Unheard => {
                self.decide(claimant, &claim, false)?;
                Verdict::Unreachable
            }
            // Rule: an old copy may start a VM for which there is no other process. It makes no pair.
            Fate::Elsewhere if starts => match self.elsewhere[claimant.host].claim(&claim) {
                Ok(Decision::Won) => Verdict::Won,
                Ok(_) => Verdict::Unreachable,
            },
            Fate::Elsewhere => match self.decide(claimant, &claim, true)? {
                Verdict::Won => Verdict::Won,
                _ => Verdict::Unreachable,
            },
            Fate::Nowhere => Verdict::Unreachable,
        };
        let at = self.answer_ns(now_ns, claimant.host, verdict != Verdict::Unreachable);
        Ok((at, verdict))
    }

    fn decide(&mut self, claimant: Process, claim: &Claim, lost: bool) -> Result<Verdict, Broken> {
        let generation = claim.generation;
        let broken = |what: String| Broken("a claim survives being written down", what);
        let written = decode(&encode(claim)).map_err(|error| broken(error.to_string()))?;
        let ledger = if lost { &mut self.elsewhere[claimant.host] } else { &mut self.ledger };
        match ledger.claim(&written) {
            Ok(Decision::Won) => {}
            Ok(Decision::Lost { .. }) => return Ok(Verdict::Lost),
            Ok(Decision::Elsewhere) => return Ok(Verdict::Unreachable),
        }
        let first = *self.granted.entry(generation.0).or_insert(claimant);
        if first != claimant {
            let (first, second) = (first.name(), claimant.name());
            let what = format!("generation {generation} was given to {first} and to {second}");
            return Err(Broken("a generation is given once", what));
        }
        Ok(Verdict::Won)
    }

    /// In which generation a process on this host may start the VM, as it finds, and what its claim then stands on.
    pub(crate) fn find(&mut self, now_ns: u64, host: HostId) -> Option<(Generation, Option<String>)> {
        let fate = self.fate(now_ns, host);
        let newest = self.place(fate, host)?.newest(VM);
        let generation = first_generation(newest).ok()?;
        Some((generation, newest.map(|claim| claim.holder.clone())))
    }

    /// What a backup on this host finds of a generation, and the secret of its claim.
    pub(crate) fn look_up(
        &mut self,
        now_ns: u64,
        host: HostId,
        generation: Generation,
    ) -> Answered<Result<(Found, Option<Secret>), String>> {
        let fate = self.fate(now_ns, host);
        let found = self.place(fate, host).cloned().map(|mut place| {
            let Ok(held) = place.standing(VM, generation);
            let Ok(next) = place.standing(VM, generation.next());
            let held = held.filter(|claim| !claim.is_end());
            let secret = held.as_ref().map(|claim| claim.secret);
            let holder = held.map(|claim| claim.holder);
            (Found { arbiter: place.id().0, holder, is_spent: next.is_some() }, secret)
        });
        let at = self.answer_ns(now_ns, host, found.is_some());
        (at, found.ok_or_else(|| "the arbiter is not reached".into()))
    }

    /// The generation behind this process's own is to be nobody's. False: it has not heard that it is.
    pub(crate) fn end(&mut self, now_ns: u64, process: Process, own: Generation) -> Result<bool, Broken> {
        let fate = self.fate(now_ns, process.host);
        let holder = self.newest_holder();
        let place = match fate {
            Fate::Answered | Fate::Unheard => &mut self.ledger,
            Fate::Elsewhere => &mut self.elsewhere[process.host],
            Fate::Nowhere => return Ok(false),
        };
        let Ok(_) = place.end(VM, own, &process.name());
        match holder {
            Some(holder) if holder != process && self.may_start() => {
                Err(Broken(ANOTHERS, format!("{} has ended the VM of {}", process.name(), holder.name())))
            }
            _ => Ok(fate == Fate::Answered),
        }
    }

    /// `pollux cluster store forget`, by somebody who knows that no process of the VM is left.
    pub(crate) fn forget(&mut self) {
        self.ledger = Ledger::new(ID);
        self.granted.clear();
    }

    /// What everybody may know of the newest generation: whose it is.
    pub(crate) fn overheard(&self) -> (Generation, String) {
        let newest = self.ledger.newest(VM);
        newest.map_or((FIRST, EARLIER.into()), |claim| (claim.generation, claim.holder.clone()))
    }

    /// Which arbiter this is.
    pub(crate) fn id(&self) -> [u8; 16] {
        ID.0
    }

    /// Somebody starts the VM: may they?
    pub(crate) fn may_start(&self) -> bool {
        first_generation(self.ledger.newest(VM)).is_ok()
    }

    /// Who holds a generation.
    pub(crate) fn holder(&self, generation: u64) -> Option<Process> {
        self.granted.get(&generation).copied()
    }

    /// Who holds the newest; `None` if the VM has ended.
    pub(crate) fn newest_holder(&self) -> Option<Process> {
        let newest = self.ledger.newest(VM).filter(|claim| !claim.is_end())?;
        self.holder(newest.generation.0)
    }
}
