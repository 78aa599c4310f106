//! A state of the whole deployment: hosts, the links between them, the arbiter, what the world has been told, and the
//! faults that may still happen.
//!
//! Invariant: protocol and arbiter are the shipped types, held as they are; what stands beside them here is what
//! `pollux-replica` does around them (unconfirmed outputs, holders' names) and what no code decides (the link, the faults).
//!
//! Not here: what may happen (`actions`), what it does (`step`), what must hold (`judge`).

use super::bounds::{Bounds, FAILURE_UNITS, settings};
use super::joining::Copied;
use super::toy::{Toy, Word};
use crate::fault::host_of;
use pollux_arbiter::{Arbiter, Claim, Decision, Ledger, Secret};
use pollux_protocol::{Backup, HaltReason, HostTime, Message, PeerId, Primary, Role, Verdict};
use pollux_types::{CheckpointPart, Generation, Lsn};
use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// The VM that everybody is about.
pub const VM: &str = "castor";

/// One direction of the link between two hosts.
#[derive(Clone, Hash, Debug)]
pub struct Wire {
    /// Who sends.
    pub from: usize,
    /// Who receives.
    pub to: usize,
    /// Under way, oldest first.
    pub messages: Vec<Arc<Message>>,
    /// Whatever is sent is lost.
    pub cut: bool,
    /// A message has been lost or has been overtaken: there may be gaps.
    pub damaged: bool,
    /// The receiver's end is closed, or there never was a link.
    pub closed: bool,
    /// The sender's process is gone.
    pub over: bool,
}

impl Wire {
    /// A direction of a link that has just been made.
    #[must_use]
    pub fn new(from: usize, to: usize) -> Self {
        Self { from, to, messages: Vec::new(), cut: false, damaged: false, closed: false, over: false }
    }

    /// Whether the receiver is told that the link has ended, because the sender has.
    #[must_use]
    pub fn tells_end(&self, bounds: &Bounds) -> bool {
        bounds.closes && self.over && !self.closed && self.messages.is_empty()
    }

    /// The receiver hears nothing more.
    pub fn close(&mut self) {
        self.messages.clear();
        (self.closed, self.cut) = (true, false);
    }
}

/// Who claims: which start of a process on which host.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Holder {
    /// The host.
    pub host: u8,
    /// Its how-manieth process.
    pub life: u8,
}

/// A claim under way to the arbiter.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Asked {
    /// What is claimed.
    pub generation: Generation,
    /// By whom.
    pub holder: Holder,
    /// Whose claim of the generation before it stands on, if it is not the holder's own.
    pub primary: Option<Holder>,
}

/// An output that the backup's machine has made and that the primary may or may not have released.
#[derive(Clone, Hash, Debug)]
pub struct Unconfirmed {
    /// The mark that covers it, once that has been replayed.
    pub covering: Option<Lsn>,
    /// What.
    pub word: Word,
}

/// Why a host runs nothing.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Down {
    /// Nobody has started anything on it.
    NotStarted,
    /// It has crashed.
    Crashed,
    /// The arbiter's books say that the VM runs elsewhere.
    Refused,
    /// The protocol halted it.
    Halted(HaltReason),
}

/// What a host does.
#[derive(Clone, Hash, Debug)]
pub enum Side {
    /// Runs the VM.
    Live(Arc<Primary>),
    /// Replays it.
    Standby(Arc<Backup>),
    /// A process that has just been started, and wants to run the VM from its beginning.
    Starting {
        /// With the backup that waits on the other host.
        protected: bool,
        /// The generation that it found free, and has asked for.
        found: Option<Generation>,
    },
    /// Nothing.
    Down(Down),
}

/// One host.
#[derive(Clone, Hash, Debug)]
pub struct Host {
    /// What it does.
    pub side: Side,
    /// With whom it is a pair, or was last.
    pub peer: Option<usize>,
    /// Whom its process was started to back up.
    pub backs: Option<Holder>,
    /// It was made of a VM that ran.
    pub joined: bool,
    /// The VM was to go on without it, and it has heard so as a backup.
    pub let_go: bool,
    /// Its machine, copied for a replica that is not built yet.
    pub copied: Option<Arc<Copied>>,
    /// How many processes have been started on it.
    pub life: u8,
    /// Its own clock, in units. Nobody else reads it.
    pub clock: u64,
    /// It has slept and not looked at the clock since: it must, before it hears anything.
    pub drowsy: bool,
    /// A disk under it hangs: it replays nothing.
    pub hangs: bool,
    /// It reaches the service network.
    pub reaches: bool,
    /// It was told to take over.
    pub asked: bool,
    /// When it began to claim, by its own clock.
    pub claims_since: Option<u64>,
    /// It does not reach the service network, and is not to claim yet.
    pub waits: bool,
    /// It has told its backup to take over, and not won a generation since.
    pub handed: bool,
    /// The newest record of each message that its backup has not acknowledged, and when it left, by its own clock.
    pub sent: Vec<(u64, u64)>,
    /// When the newest message left, by its own clock, that its backup has acknowledged.
    pub confirmed_at: u64,
    /// Parts of a checkpoint that are not queued, the next one last.
    pub parts: Vec<CheckpointPart>,
    /// Its machine is one that a checkpoint was made of.
    pub passed_over: bool,
    /// Its machine.
    pub toy: Toy,
    /// Made, and not yet known to be released.
    pub unconfirmed: Vec<Unconfirmed>,
    /// A claim under way to the arbiter.
    pub asks: Option<Asked>,
    /// The answer under way back.
    pub answer: Option<(Generation, Verdict)>,
}

/// The VM's first generation.
const FIRST: Generation = Generation(1);

/// Where a deployment starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Start {
    /// With a pair that has just been made.
    Pair,
    /// With a primary that has yet to win its first generation, and its backup.
    Unclaimed,
    /// With a VM that runs alone.
    Alone,
}

/// Everything.
#[expect(clippy::derived_hash_with_manual_eq, reason = "equal is what hashes alike, as the checker has it")]
#[derive(Clone, Hash, Debug)]
pub struct World {
    /// Those that the VM starts on, and perhaps a spare one.
    pub hosts: Vec<Host>,
    /// Between hosts that are a pair, or may become one, both ways.
    pub wires: Vec<Wire>,
    /// The shipped arbiter.
    pub ledger: Arc<Ledger>,
    /// The newest generation in its books, and whose it is.
    pub newest: Option<(Generation, Holder)>,
    /// What stands in its place where it cannot be reached.
    pub elsewhere: Arc<Ledger>,
    /// What the clients have been told, once each.
    pub said: Vec<Word>,
    /// Who has spoken in which generation.
    pub owners: Vec<(Generation, Holder)>,
    /// Whom the holder of the newest generation has counted as its backup.
    pub backups: Vec<Holder>,
    /// What may still happen.
    pub left: Bounds,
    /// The rule that was broken, if one was.
    pub broken: Option<Broken>,
}

/// A rule that does not hold.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Broken {
    /// Two have released in one generation.
    TwoReleased(Generation),
    /// Two run alone, or somebody does in a generation that is spent.
    TwoRun,
    /// A client was told two things.
    Contradicted(Word),
    /// Who runs has never said what was released, or stands before it.
    Forgotten(Word),
    /// Who runs has said something that nobody was told, and holds nothing.
    Gap(Word),
    /// A primary that had been away, or silent, or that claims, released before it had won.
    SpokeUnasked,
    /// Who knew that clients cannot reach it has claimed without waiting for a side that they may reach.
    ClaimedUnserved,
    /// Somebody started the VM anew while it was another's.
    StartedTwice,
    /// Somebody has won who neither had the VM nor was its backup.
    Uncounted(Holder),
    /// Who runs alone has held something back, or asked for its place.
    NotAlone,
    /// A second replica joins, or one joins a VM that has a backup.
    TwoJoin,
    /// Who was let go has asked for the VM.
    ClaimedLetGo,
    /// Where a disk is shared, a side let something out after another one had gone live.
    SpokeLate,
    /// A replica has left a peer for a fault that it did not have: nothing was lost, and nothing came too early.
    Blamed,
    /// An assertion of the shipped code failed.
    Panicked(String),
    /// The faults stopped, and this is how it ended instead of well.
    Stuck(&'static str),
}

impl PartialEq for World {
    /// Equal are states that the checker cannot tell apart: it compares hashes, and so does this.
    fn eq(&self, other: &Self) -> bool {
        let hash = |world: &Self| {
            let mut hasher = DefaultHasher::new();
            world.hash(&mut hasher);
            hasher.finish()
        };
        hash(self) == hash(other)
    }
}

impl Host {
    /// A host with `side` on it.
    #[must_use]
    pub fn new(side: Side) -> Self {
        Self {
            side,
            peer: None,
            backs: None,
            joined: false,
            let_go: false,
            copied: None,
            life: 1,
            clock: 0,
            drowsy: false,
            hangs: false,
            reaches: true,
            asked: false,
            claims_since: None,
            waits: false,
            handed: false,
            sent: Vec::new(),
            confirmed_at: 0,
            parts: Vec::new(),
            passed_over: false,
            toy: Toy::default(),
            unconfirmed: Vec::new(),
            asks: None,
            answer: None,
        }
    }

    /// Its clock, as the protocol reads it.
    #[must_use]
    pub fn now(&self) -> HostTime {
        HostTime(self.clock)
    }

    /// There is nobody any more who could take its place.
    pub(super) fn forget_peer(&mut self) {
        self.sent.clear();
        self.confirmed_at = 0;
    }

    /// Whether its backup may have counted the failure timeout since it last heard of it, as far as this host can know.
    #[must_use]
    pub fn may_be_replaced(&self) -> bool {
        self.handed || self.clock - self.confirmed_at >= FAILURE_UNITS
    }

    /// Whether it is to hand over because clients do not reach it.
    #[must_use]
    pub fn wants_handover(&self) -> bool {
        matches!(&self.side, Side::Live(primary) if !self.drowsy && primary.wants_handover(self.now()))
    }

    /// Whether it would still let out what it has released, although it may have been replaced.
    #[must_use]
    pub fn is_sure_in_vain(&self) -> bool {
        match &self.side {
            Side::Live(primary) if !self.runs_alone() => {
                let until = HostTime(self.confirmed_at + FAILURE_UNITS);
                primary.lease() > if self.handed { HostTime(0) } else { until }
            }
            _ => false,
        }
    }

    /// Its part and generation, if it has one.
    #[must_use]
    pub fn role(&self) -> Option<(Role, Generation)> {
        let report = match &self.side {
            Side::Live(primary) => primary.report(),
            Side::Standby(backup) => backup.report(),
            Side::Starting { .. } | Side::Down(_) => return None,
        };
        Some((report.state, report.generation))
    }

    /// Whether it runs the VM and owes nobody anything.
    #[must_use]
    pub fn runs_alone(&self) -> bool {
        matches!(self.side, Side::Live(_)) && matches!(self.role(), Some((Role::Solo, _)))
    }

    /// Whether it runs the VM with a backup, or replays it, as one of a pair.
    #[must_use]
    pub fn is(&self, role: Role) -> bool {
        self.role().is_some_and(|(own, _)| own == role)
    }

    /// Whether it is the live side of a generation newer than this.
    #[must_use]
    pub fn is_live_since(&self, older: Generation) -> bool {
        matches!(self.side, Side::Live(_)) && self.role().is_some_and(|(_, own)| own > older)
    }

    /// Whether there is a process on it.
    #[must_use]
    pub fn is_up(&self) -> bool {
        !matches!(self.side, Side::Down(_))
    }
}

impl World {
    /// Where a deployment starts.
    #[must_use]
    pub fn new(start: Start, bounds: Bounds) -> Self {
        let backup = Backup::new(settings(&bounds), FIRST, HostTime(0), PeerId(0));
        let spare = || Host { life: 0, ..Host::new(Side::Down(Down::NotStarted)) };
        let mut hosts =
            vec![Host::new(Side::Starting { protected: start != Start::Alone, found: None }), spare()];
        if start != Start::Alone {
            hosts[0].peer = Some(1);
            hosts[1] = Host { peer: Some(0), ..Host::new(Side::Standby(Arc::new(backup))) };
            hosts[1].backs = Some(Holder { host: 0, life: hosts[0].life });
        }
        hosts.extend((bounds.starts + bounds.joins > 0 && start != Start::Alone).then(spare));
        let mut wires = vec![Wire::new(1, 0), Wire::new(0, 1)];
        if bounds.joins > 0 {
            let others = (2..hosts.len()).flat_map(|spare| (0..spare).map(move |other| (spare, other)));
            wires.extend(others.flat_map(|(one, other)| [Wire::new(one, other), Wire::new(other, one)]));
        }
        for wire in &mut wires {
            wire.closed = ![wire.from, wire.to].iter().all(|host| hosts[*host].is_up());
        }
        let mut world = Self {
            hosts,
            wires,
            ledger: Arc::default(),
            newest: None,
            elsewhere: Arc::new(elsewhere(&bounds)),
            said: Vec::new(),
            owners: Vec::new(),
            backups: Vec::new(),
            left: bounds,
            broken: None,
        };
        if start != Start::Unclaimed {
            world.grant(&world.asked(0, FIRST));
            world.begin(0, FIRST, Verdict::Won, start != Start::Alone);
        }
        world
    }

    /// The process on this host.
    #[must_use]
    pub fn holder(&self, host: usize) -> Holder {
        Holder { host: host as u8, life: self.hosts[host].life }
    }

    /// A claim of the process on this host.
    #[must_use]
    pub fn asked(&self, host: usize, generation: Generation) -> Asked {
        // Who is live claims behind its own.
        let primary = self.hosts[host].backs.filter(|_| !matches!(self.hosts[host].side, Side::Live(_)));
        Asked { generation, holder: self.holder(host), primary }
    }

    /// The arbiter's test-and-set.
    pub fn grant(&mut self, asked: &Asked) -> Verdict {
        let verdict = verdict(Arc::make_mut(&mut self.ledger), &claim(asked));
        let before = self.newest;
        if let Some(claim) = self.ledger.newest(VM) {
            let holder = before.map(|(_, holder)| holder).filter(|holder| name(*holder) == claim.holder);
            self.newest = Some((claim.generation, holder.unwrap_or(asked.holder)));
        }
        if let Some((_, holder)) = before.filter(|_| before.map(first) < self.newest.map(first)) {
            self.judge_winner(asked.holder, holder == asked.holder);
        }
        verdict
    }

    /// What a claim comes to that does not get to the arbiter but to another store in its place: an empty one (a mount that
    /// is gone, a copy from before the VM), or one that somebody else uses. A first claim does not get that far: such a
    /// store has no marker, or another one, and is not opened.
    pub fn grant_elsewhere(&mut self, asked: &Asked) -> Verdict {
        let claim = claim(asked);
        match claim.after {
            Some(_) => verdict(Arc::make_mut(&mut self.elsewhere), &claim),
            None => Verdict::Unreachable,
        }
    }

    /// The host on which the process is that holds the newest generation, if that is still there.
    #[must_use]
    pub fn heir(&self) -> Option<usize> {
        let (_, holder) = self.newest?;
        let host = usize::from(holder.host);
        self.hosts.get(host).filter(|at| at.is_up() && at.life == holder.life).map(|_| host)
    }

    /// Whether the newest generation belongs to the process on this host, or to the last that was there.
    #[must_use]
    pub fn holds_newest(&self, host: usize) -> bool {
        self.newest.is_some_and(|(_, holder)| holder == self.holder(host))
    }

    /// The primary and its backup, if two hosts are that.
    #[must_use]
    pub fn protected(&self) -> Option<(&Host, &Host)> {
        self.hosts.iter().find_map(|primary| {
            let backup = &self.hosts[primary.peer?];
            (primary.is(Role::Primary) && backup.is(Role::Backup)).then_some((primary, backup))
        })
    }

    /// Sends to another host, if there is a link.
    pub fn send(&mut self, from: usize, to: usize, message: Message) {
        let Some(wire) = self.wires.iter_mut().find(|wire| wire.from == from && wire.to == to) else {
            return;
        };
        if wire.closed {
            // Whoever is there hears nothing behind it either.
        } else if wire.cut {
            wire.damaged = true;
        } else if wire.messages.last().is_none_or(|last| **last != message) {
            wire.messages.push(Arc::new(message));
        }
    }

    /// Whether a host's next message can be sent.
    #[must_use]
    pub fn has_room(&self, from: usize) -> bool {
        let room = usize::from(self.left.link_room);
        let is_full = |wire: &Wire| !wire.cut && !wire.closed && wire.messages.len() >= room;
        let mut full = self.wires.iter().filter(|wire| wire.from == from && is_full(wire)).peekable();
        full.peek().is_none() || {
            let next = match &self.hosts[from].side {
                Side::Live(primary) => Primary::clone(primary).poll_message(),
                Side::Standby(backup) => Backup::clone(backup).poll_message(),
                Side::Starting { .. } | Side::Down(_) => None,
            };
            next.is_none_or(|(to, _)| full.all(|wire| wire.to != host_of(to)))
        }
    }

    /// The process on this host is gone: what is under way to it gets nowhere.
    pub fn unlink(&mut self, host: usize) {
        for wire in &mut self.wires {
            wire.over |= wire.from == host;
            if wire.to == host {
                wire.close();
            }
        }
    }
}

/// What stands where the arbiter is not reached.
fn elsewhere(bounds: &Bounds) -> Ledger {
    let mut store = Ledger::default();
    if bounds.swapped {
        let stranger = Holder { host: 9, life: 1 };
        verdict(&mut store, &claim(&Asked { generation: Generation(1), holder: stranger, primary: None }));
    }
    store
}

/// A claim, and what it stands on.
fn claim(asked: &Asked) -> Claim {
    let Asked { generation, holder, primary } = *asked;
    let after = (generation > Generation(1)).then(|| name(primary.unwrap_or(holder)));
    Claim { vm: VM.into(), generation, holder: name(holder), after, secret: Secret::default() }
}

fn verdict(ledger: &mut Ledger, claim: &Claim) -> Verdict {
    match ledger.claim(claim) {
        Ok(Decision::Won) => Verdict::Won,
        Ok(Decision::Lost { .. }) => Verdict::Lost,
        Ok(Decision::Elsewhere) => Verdict::Unreachable,
        Err(never) => match never {},
    }
}

fn first((generation, _): (Generation, Holder)) -> Generation {
    generation
}

/// A holder's name, as the arbiter has it.
fn name(holder: Holder) -> String {
    format!("host-{}-{}", holder.host, holder.life)
}
