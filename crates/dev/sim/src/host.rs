//! One host: its clock, its disk, the process that is on it, and what has been done to that.
//!
//! A process backs up, runs, or is about to do either; which hosts make a pair may change, so a host's peer is looked up
//! here.

use crate::check::asks::Asks;
use crate::check::endings::End;
use crate::clock::HostClock;
use crate::disk::Disk;
use crate::fault::HostId;
use crate::machines::{Observed, Tally};
use crate::pairing::{Door, Meeting};
use crate::random::Random;
use crate::storage::Process;
use pollux_protocol::Role;
use pollux_replica::{Event, Node};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// What one process has heard, and been told.
#[derive(Clone, Debug, Default)]
pub(crate) struct Past {
    /// In which turn of the world it first took in a message.
    pub(crate) heard_in: Option<u64>,
    /// That it is to end.
    pub(crate) ordered: bool,
    /// That it is to hand over.
    pub(crate) told: bool,
    /// That it had won, before it heard that it is to end.
    pub(crate) won_first: bool,
    /// It was made of a VM that ran.
    pub(crate) joins: bool,
    /// In which turn it took in that it counts as the backup of that.
    pub(crate) counts_in: Option<u64>,
    /// That it is not needed any more.
    pub(crate) let_go: bool,
}

/// One host.
pub(crate) struct Host {
    pub(crate) node: Option<Node<Observed>>,
    /// It starts the VM, or its VM meets a new backup.
    pub(crate) meeting: Option<Meeting>,
    /// It waits for a primary.
    pub(crate) door: Option<Door>,
    /// With whom its process is, or was, a pair.
    pub(crate) peer: Option<HostId>,
    /// How many processes have been started on it.
    pub(crate) life: u64,
    pub(crate) end: End,
    pub(crate) past: Past,
    /// Who held which generation, as its process knows.
    pub(crate) known: BTreeMap<u64, String>,
    pub(crate) tally: Rc<RefCell<Tally>>,
    pub(crate) inbox: VecDeque<Event>,
    pub(crate) clock: HostClock,
    pub(crate) disk: Disk,
    pub(crate) random: Random,
    pub(crate) is_backup: bool,
    /// The generation of its process, as of its last turn.
    pub(crate) generation: u64,
    pub(crate) stop_after_win_ns: Option<u64>,
    pub(crate) asks: Asks,
    /// Looks at the clock before it stands still in one, and how long it then does, in nanoseconds.
    pub(crate) stumble: Option<(u64, u64)>,
    pub(crate) paused_until_ns: u64,
    pub(crate) slow_until_ns: u64,
    pub(crate) slow_factor: u64,
    /// Effects until the process is killed.
    pub(crate) effects_left: Option<u64>,
    pub(crate) power: bool,
    /// No process is started on it before then.
    pub(crate) down_until_ns: u64,
    /// The next work of a start fails.
    pub(crate) fails_next: bool,
    /// A bit flips in the next machine that it builds.
    pub(crate) flips_next: bool,
    /// The last turn ended then.
    pub(crate) busy_until_ns: u64,
    /// The next turn, and its number: an older one is void.
    pub(crate) next_turn: (u64, u64),
    /// Machine steps of the processes before this one.
    earlier_steps: u64,
}

impl Host {
    /// A host on which nothing runs.
    pub(crate) fn new(clock: HostClock, random: Random, asks: Asks) -> Self {
        Self {
            node: None,
            meeting: None,
            door: None,
            peer: None,
            life: 0,
            end: End::Idle,
            past: Past::default(),
            known: BTreeMap::new(),
            tally: Rc::default(),
            inbox: VecDeque::new(),
            clock,
            disk: Disk::new(),
            random,
            is_backup: false,
            generation: 0,
            stop_after_win_ns: None,
            asks,
            stumble: None,
            paused_until_ns: 0,
            slow_until_ns: 0,
            slow_factor: 1,
            effects_left: None,
            power: false,
            down_until_ns: 0,
            fails_next: false,
            flips_next: false,
            busy_until_ns: 0,
            next_turn: (u64::MAX, 0),
            earlier_steps: 0,
        }
    }

    /// A process starts on it, and begins with what belongs to one; the rest is the host's.
    pub(crate) fn open(&mut self) {
        self.life += 1;
        (self.node, self.meeting, self.door, self.peer) = (None, None, None, None);
        self.end = End::Idle;
        self.past = Past::default();
        self.known.clear();
        self.inbox.clear();
        self.disk.restart();
        (self.stop_after_win_ns, self.stumble, self.effects_left) = (None, None, None);
        (self.paused_until_ns, self.busy_until_ns, self.power) = (0, 0, false);
        (self.fails_next, self.flips_next) = (false, false);
        self.next_turn.0 = u64::MAX;
    }

    /// Its process has this machine from here on.
    pub(crate) fn count(&mut self, tally: Rc<RefCell<Tally>>) {
        self.earlier_steps = self.steps();
        self.tally = tally;
    }

    /// That process is a replica from here on.
    pub(crate) fn run(&mut self, node: Node<Observed>, peer: HostId, asks: Asks) {
        self.is_backup = matches!(node, Node::Standby(_));
        self.end = End::Runs(node.report().state);
        self.node = Some(node);
        self.peer = Some(peer);
        self.asks = asks;
    }

    /// Its process, as that names itself.
    pub(crate) fn process(&self, host: HostId) -> Process {
        Process { host, life: self.life }
    }

    /// Whether events reach its process.
    pub(crate) fn hears(&self) -> bool {
        self.node.is_some() || self.door.as_ref().is_some_and(Door::is_plugged_in)
    }

    /// Whether a process is on it.
    pub(crate) fn is_in_use(&self) -> bool {
        self.node.is_some() || self.meeting.is_some() || self.door.is_some()
    }

    /// Whether its process has the VM to itself, and would like a backup.
    pub(crate) fn is_alone(&self) -> bool {
        self.end == End::Runs(Role::Solo) && matches!(self.node, Some(Node::Live(_)))
    }

    /// Whether its process runs the VM, with a backup.
    pub(crate) fn is_protected(&self) -> bool {
        self.end == End::Runs(Role::Primary) && matches!(self.node, Some(Node::Live(_)))
    }

    /// Machine steps on it.
    pub(crate) fn steps(&self) -> u64 {
        self.earlier_steps + self.tally.borrow().steps
    }
}
