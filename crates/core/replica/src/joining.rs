//! Taking a backup while the VM runs: the instant at which the machine is copied.
//!
//! ```text
//!  driver: begin_join ──► Begun(copied): freezes machine and disks, here and now, and sends them while steps go on
//!          joiner_built ─► the log since then goes to the joiner; the protocol says when it is a backup
//! ```
//!
//! Invariant: the machine stands still between [`Node::begin_join`] and the freeze, behind a flush, so that every output that
//! it has made by then is sealed, and none is missing in both the copy and the log.
//!
//! Not here: how the copy travels (`pollux-host`), when the joiner counts (`pollux-protocol`).

use crate::live::Live;
use crate::ports::Ports;
use crate::{DIGEST_PAGES_MAX, Node};
use alloc::vec::Vec;
use pollux_machine::Replayable;
use pollux_protocol::{HostTime, JoinEnd, PeerId, Role};
use pollux_types::{Digest, Generation, Lsn, RecordBody};

/// Host nanoseconds that pages may be hashed ahead for an instant; a guest that writes faster waits for the rest.
const HASH_AHEAD_NS_MAX: u64 = 500_000_000;

/// What a joiner is told of the instant that its machine is copied at.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Copied {
    /// In which the VM runs.
    pub generation: Generation,
    /// The newest record that the machine has seen.
    pub lsn: Lsn,
    /// The machine, as it must come out.
    pub digest: Digest,
}

/// What came of wanting an instant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Begun {
    /// It is now: freeze the machine and its disks before the next step.
    Now(Copied),
    /// Not yet: take a step, and ask again.
    Soon,
    /// This side takes no backup: it does not run the VM, or one joins.
    Not,
}

impl<M: Replayable> Node<M> {
    /// A replica is to be made of this one. Call between two steps, until it is no longer `Soon`; `wanted_at`: when that
    /// began.
    pub fn begin_join(&mut self, ports: &mut impl Ports, wanted_at: HostTime) -> Begun {
        match self {
            Self::Live(live) => live.begin_join(ports, wanted_at),
            Self::Standby(_) | Self::Moving => Begun::Not,
        }
    }

    /// Whether the machine stands between two steps, so that an image of it is of an instant. If not, it will soon.
    pub fn is_at_rest(&mut self) -> bool {
        let is_amid = self.machine().is_amid();
        if let Self::Live(live) = self {
            live.wants_rest |= is_amid;
            live.must_rest |= is_amid;
        }
        !is_amid
    }

    /// The backups that count.
    #[must_use]
    pub fn backups(&self) -> Vec<PeerId> {
        match self {
            Self::Live(live) => live.protocol.backups().collect(),
            Self::Standby(_) | Self::Moving => Vec::new(),
        }
    }

    /// The replica that was made is built; its link is `id`'s.
    pub fn joiner_built(&mut self, now: HostTime, id: PeerId) {
        if let Self::Live(live) = self {
            live.protocol.handle_joiner_built(now, id);
        }
    }

    /// The replica that is being made is not wanted any more.
    pub fn cancel_join(&mut self) {
        if let Self::Live(live) = self {
            live.protocol.cancel_join();
        }
    }

    /// The same, with why.
    pub fn end_join(&mut self, why: JoinEnd) {
        if let Self::Live(live) = self {
            live.protocol.end_join(why);
        }
    }

    /// Whether a replica has caught up, and waits for the place of the backup that the VM has ([`crate::Event::MakeRoom`]).
    #[must_use]
    pub fn joiner_waits(&self) -> bool {
        matches!(self, Self::Live(live) if live.protocol.joiner_waits())
    }

    /// Bytes of log that wait for the replica that is being made; `None`: none is, or it is a backup by now.
    #[must_use]
    pub fn joiner_log_bytes(&self) -> Option<u64> {
        match self {
            Self::Live(live) => live.protocol.joiner_log_bytes(),
            Self::Standby(_) | Self::Moving => None,
        }
    }
}

impl<M: Replayable> Live<M> {
    fn begin_join(&mut self, ports: &mut impl Ports, wanted_at: HostTime) -> Begun {
        let role = self.protocol.report().state;
        if !matches!(role, Role::Solo | Role::Primary) || self.ending.has_ended() {
            return Begun::Not;
        }
        if self.machine.is_amid() {
            (self.wants_rest, self.must_rest) = (true, true);
            return Begun::Soon;
        }
        // What a side that has just gone live repeats leaves with its next step.
        if role == Role::Solo && self.protocol.report().held > 0 {
            return Begun::Soon;
        }
        let now = ports.now();
        let late = now.since(wanted_at) >= HASH_AHEAD_NS_MAX;
        if !self.machine.prepare_digest(DIGEST_PAGES_MAX) && !late {
            return Begun::Soon;
        }
        let digest = self.machine.digest();
        ports.digest(self.machine.icount(), &digest);
        // A recording is replayed through it, as through any other.
        self.admit(ports, RecordBody::Digest(digest.clone()));
        self.protocol.flush(now, self.machine.icount(), self.machine.time());
        let generation = self.protocol.report().generation;
        match self.protocol.begin_join(now) {
            Some(lsn) => Begun::Now(Copied { generation, lsn, digest }),
            None => Begun::Not,
        }
    }
}
