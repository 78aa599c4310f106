//! Taking a backup while the VM runs: the first one, or another one in place of the one that it has.
//!
//! ```text
//!  nobody ── copied at record S ──► Kept ── built ──► Fed ── caught up ──► a backup, once the VM runs alone
//!    ▲          (the log since S is kept for it)   │     │
//!    └── given up: silent, lost, left, too slow, too far behind, this side hands over, loses its claim or ends
//! ```
//!
//! A VM that has a backup keeps it until the new one has caught up, and the driver, who knows whether the arbiter answers,
//! says that it may go ([`Primary::make_room`]). Then the old one is let go, this side claims the next generation, so that
//! nobody else can, and in that the new one counts: the VM runs alone for as long as the arbiter takes to answer. A joiner
//! stays through any claim of this side's; so it also goes on if the old backup dies meanwhile.
//!
//! Invariants: nothing waits for a joiner, so the VM is as it would be without it; and it may claim nothing. From the moment
//! that [`Message::Joined`] is queued for it, behind every record so far, it is a backup like any other: no output made
//! from then on leaves without its acknowledgement, and this side's lease is counted from its acknowledgements.
//! The arbiter is not asked: it has given this generation to this side, and who may take the next one is this side's to say
//! as long as nobody has claimed it.
//!
//! Mirrored by `backup/joining.rs`. Not here: how the machine is copied (`pollux-replica`), who is asked to join (`pollux-host`).

use super::{Cause, Command, Primary, State};
use crate::peer::{Peer, PeerId};
use crate::timer::{Timer, TimerTable};
use crate::types::{GoodbyeReason, HostTime, JoinEnd, Message, Settings, weight};
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use pollux_types::{Icount, Lsn, Record, RecordBody, VirtTime};

/// Log sent to a joiner at one flush, in bytes: what is queued holds up what comes behind it.
const FEED_BYTES: u64 = 4 << 20;
/// How often the VM's share is judged while a joiner catches up.
const JUDGE_EVERY_NS: u64 = 100_000_000;
/// The VM is never slowed below this for a joiner, in 1/1000.
const SHARE_MIN_PERMILLE: u16 = 400;
const SHARE_STEP_PERMILLE: u16 = 100;
/// How often it is judged whether the lowest share helps, and how many times that a joiner may take to catch up.
const HOPELESS_NS: u64 = 5_000_000_000;
const HOPELESS_TIMES: u64 = 24;

/// A replica that is to become a backup.
#[derive(Clone, Hash, Debug)]
pub(super) struct Joiner {
    /// The newest record when its machine was copied.
    since: Lsn,
    /// It, once its machine is built.
    peer: Option<Peer>,
    /// The log that it has not been sent.
    log: VecDeque<Record>,
    log_bytes: u64,
    /// Up to this record the log was sent later than it was written.
    late: Lsn,
    share: Share,
    /// It has caught up, and another one has its place.
    waits: bool,
}

/// How much the VM is slowed so that the joiner comes nearer.
#[derive(Clone, Hash, Debug)]
struct Share {
    permille: u16,
    judged_at: HostTime,
    lag_ns: u64,
    /// When it was last seen whether the lowest share helps, and how far behind the joiner was then.
    lowest: Option<(HostTime, u64)>,
}

impl Share {
    fn full(now: HostTime) -> Self {
        Self { permille: 1000, judged_at: now, lag_ns: 0, lowest: None }
    }

    /// Rule: a joiner that does not come nearer by a quarter of the time that passes slows the VM, in steps, to two fifths.
    fn judge(&mut self, now: HostTime, lag_ns: u64) {
        let passed_ns = now.since(self.judged_at);
        if passed_ns >= JUDGE_EVERY_NS {
            let comes_nearer = lag_ns.saturating_add(passed_ns / 4) <= self.lag_ns;
            if !comes_nearer && self.lag_ns > 0 {
                self.permille = self.permille.saturating_sub(SHARE_STEP_PERMILLE).max(SHARE_MIN_PERMILLE);
            }
            (self.judged_at, self.lag_ns) = (now, lag_ns);
        }
    }

    /// Rule: a joiner that would take more than two minutes to catch up, although the VM has its lowest share, is given up.
    fn is_hopeless(&mut self, now: HostTime) -> bool {
        if self.permille > SHARE_MIN_PERMILLE {
            return false;
        }
        let (since, before_ns) = *self.lowest.get_or_insert((now, self.lag_ns));
        let passed_ns = now.since(since);
        if passed_ns < HOPELESS_NS {
            return false;
        }
        self.lowest = Some((now, self.lag_ns));
        before_ns.saturating_sub(self.lag_ns) < self.lag_ns / HOPELESS_TIMES
    }
}

impl Joiner {
    /// A record that it is to get.
    pub(super) fn keep(&mut self, record: &Record) {
        self.log_bytes += weight(record);
        self.log.push_back(record.clone());
    }

    /// The next records for it, as far as it has room.
    fn take(&mut self, settings: &Settings) -> Vec<Record> {
        let mut records = Vec::new();
        let Some(peer) = &mut self.peer else { return records };
        let mut bytes = 0;
        // Half a window: a full one is a sign that it does not get on.
        while bytes < FEED_BYTES
            && !peer.is_window_full(settings.send_window_bytes / 2)
            && let Some(record) = self.log.pop_front()
        {
            let weight = weight(&record);
            bytes += weight;
            self.log_bytes -= weight;
            peer.handle_admitted(record.lsn, weight);
            records.push(record);
        }
        records
    }
}

impl Primary {
    /// The machine has just been copied, behind a flush: from here on the log is kept for a replica that is made of the
    /// copy. Returns the newest record, which the copy has seen. `None`: this side takes no backup now.
    ///
    /// Rule: who runs the VM may take a backup; one replica joins at a time.
    ///
    /// Rule: what the VM has said before it is copied has left before the replica counts. It is in no log that the replica
    /// gets, so nobody could repeat it.
    pub fn begin_join(&mut self, now: HostTime) -> Option<Lsn> {
        let may_copy = match self.state {
            State::Solo => self.gate.is_empty(),
            // What its backup has not acknowledged leaves later, and the joiner waits for that.
            State::Primary => !self.gate.has_unsealed(),
            _ => false,
        };
        if !may_copy || self.joiner.is_some() {
            return None;
        }
        let (since, share) = (self.lsn, Share::full(now));
        let (log, late) = (VecDeque::new(), since);
        self.joiner = Some(Joiner { since, peer: None, log, log_bytes: 0, late, share, waits: false });
        Some(since)
    }

    /// The replica that the log is kept for is built, and listens.
    pub fn handle_joiner_built(&mut self, now: HostTime, id: PeerId) {
        // Nothing hangs on it, so a silence need not be judged soon.
        let settings = Settings { failure_after_ns: self.settings.stall_after_ns, ..self.settings.clone() };
        if let Some(joiner) = &mut self.joiner {
            joiner.peer = Some(Peer::new(id, &settings, now, joiner.since));
            joiner.late = self.lsn;
        }
        self.invariants();
    }

    /// Whoever joins is not wanted any more.
    pub fn cancel_join(&mut self) {
        self.end_join(JoinEnd::Cancelled);
    }

    /// Nobody can join: this side's driver knows why.
    pub fn end_join(&mut self, why: JoinEnd) {
        self.give_joiner_up(why);
        self.invariants();
    }

    /// The VM is to run on without its backup, which is told so and never claims. The next generation is won all the same:
    /// what that side's disks hold is old from here on, and their marks say so.
    pub fn release_backup(&mut self, now: HostTime) {
        if matches!(self.state, State::Primary) {
            let goodbye = Message::Goodbye { generation: self.generation, reason: GoodbyeReason::Leaving };
            self.queue_for_all(now, goodbye);
            self.move_on(Cause::BackupGone(now));
        }
        self.invariants();
    }

    /// Whether a replica has caught up, and waits for the place of the backup that the VM has.
    #[must_use]
    pub fn joiner_waits(&self) -> bool {
        matches!(self.state, State::Primary) && self.joiner.as_ref().is_some_and(|joiner| joiner.waits)
    }

    /// The backup is let go if another one waits for its place. Until the arbiter has answered nothing leaves the VM, so
    /// ask before whether it does.
    pub fn make_room(&mut self, now: HostTime) {
        if self.joiner_waits() {
            self.release_backup(now);
        }
    }

    /// Whether a replica joins, and how far the machine is behind that it has or will have, in bytes of log.
    #[must_use]
    pub fn joiner_log_bytes(&self) -> Option<u64> {
        let in_flight = |joiner: &Joiner| joiner.peer.as_ref().map_or(0, Peer::in_flight_bytes);
        self.joiner.as_ref().map(|joiner| joiner.log_bytes + in_flight(joiner))
    }

    pub(super) fn is_joiner(&self, id: PeerId) -> bool {
        self.joiner_peer().is_some_and(|peer| peer.id == id)
    }

    fn joiner_peer(&self) -> Option<&Peer> {
        self.joiner.as_ref()?.peer.as_ref()
    }

    /// A message of this generation from it.
    pub(super) fn handle_joiner(&mut self, now: HostTime, message: &Message) {
        let Some(peer) = self.joiner.as_mut().and_then(|joiner| joiner.peer.as_mut()) else { return };
        peer.handle_received(now);
        match *message {
            Message::Ack { received, executed, icount, time, buffered_bytes, .. } => {
                peer.handle_position(icount, time, buffered_bytes);
                if !peer.handle_ack(now, received, executed) {
                    self.give_joiner_up(JoinEnd::Broken);
                }
            }
            Message::Network { reached, .. } => peer.serves = reached,
            Message::Goodbye { reason: GoodbyeReason::Diverged, .. } => {
                self.give_joiner_up(JoinEnd::Diverged)
            }
            Message::Goodbye { .. } => self.give_joiner_up(JoinEnd::Left),
            Message::Records { .. }
            | Message::Heartbeat { .. }
            | Message::Handover { .. }
            | Message::Checkpoint { .. }
            | Message::Taken { .. }
            | Message::Joined { .. } => {}
        }
    }

    /// Rule: a joiner that is lost costs nothing: no claim, and no generation.
    pub(super) fn give_joiner_up(&mut self, why: JoinEnd) {
        let Some(joiner) = self.joiner.take() else { return };
        let id = joiner.peer.map(|peer| peer.id);
        if let Some(id) = id {
            self.heartbeats.remove(&id);
            self.messages.retain(|(to, _)| *to != id);
            let reason = if why == JoinEnd::Ended { GoodbyeReason::Ended } else { GoodbyeReason::Leaving };
            self.messages.push_back((id, Message::Goodbye { generation: self.generation, reason }));
        }
        self.commands.push_back(Command::JoinEnded(why));
    }

    pub(super) fn tick_joiner(&mut self, now: HostTime) {
        let Some(Joiner { peer: Some(peer), log_bytes, .. }) = &mut self.joiner else { return };
        peer.handle_tick(now);
        if now >= peer.silence_deadline() {
            self.give_joiner_up(JoinEnd::Silent);
        } else if *log_bytes > self.settings.join_log_bytes {
            self.give_joiner_up(JoinEnd::TooFarBehind);
        } else if peer.is_stalled(now, self.settings.send_window_bytes, true) {
            self.give_joiner_up(JoinEnd::Stalled);
        } else if now >= peer.heartbeat_at(&self.settings) {
            peer.handle_queued(now);
            self.heartbeats.insert(peer.id);
        }
    }

    pub(super) fn joiner_timers(&self, table: TimerTable) -> TimerTable {
        self.joiner_peer().map_or(table, |peer| {
            let at = peer.heartbeat_at(&self.settings).min(peer.silence_deadline());
            table.with(Timer::Joiner, at)
        })
    }

    pub(super) fn joiner_share_permille(&self) -> u16 {
        self.joiner.as_ref().map_or(1000, |joiner| joiner.share.permille)
    }

    /// Behind a flush at `icount`: sends what the joiner has room for, and makes it the backup once it has caught up.
    pub(super) fn feed_joiner(&mut self, now: HostTime, icount: Icount, time: VirtTime) {
        let Some(joiner) = &mut self.joiner else { return };
        if icount > self.progress_icount && now.since(self.progress_at) >= self.settings.progress_every_ns {
            // The log has just said it.
            (self.progress_at, self.progress_icount) = (now, icount);
        }
        if joiner.log_bytes > self.settings.join_log_bytes {
            return self.give_joiner_up(JoinEnd::TooFarBehind);
        }
        let records = joiner.take(&self.settings);
        let Some(peer) = &mut joiner.peer else { return };
        if let Some(newest) = records.last().map(|record| record.lsn) {
            peer.handle_records_queued(now, newest);
            peer.handle_queued(now);
            self.heartbeats.remove(&peer.id);
            let (generation, released) = (self.generation, Lsn(0));
            self.messages.push_back((peer.id, Message::Records { generation, released, records }));
        }
        if !joiner.log.is_empty() {
            joiner.late = self.lsn;
        }
        // Rule: a joiner is a backup once it is as near as a backup is to be. How old the log is that it has not executed
        // tells that only of what was sent as it was written.
        let is_near =
            peer.executed >= joiner.late && peer.lag_ns(now, time) <= self.settings.lag_target_ns / 2;
        let has_left = self.gate.released() >= joiner.since;
        joiner.waits = joiner.log.is_empty() && is_near && has_left;
        if !joiner.waits {
            joiner.share.judge(now, peer.behind_ns(time));
            if joiner.share.is_hopeless(now) {
                self.give_joiner_up(JoinEnd::TooSlow);
            }
        } else if matches!(self.state, State::Solo) {
            self.join(now, icount);
        } else {
            // Rule: nobody is slowed for one who only waits.
            joiner.share = Share::full(now);
        }
    }

    /// Rule: before it counts, the joiner is sent the log to where the VM stands; so it replays every output that has left.
    fn join(&mut self, now: HostTime, icount: Icount) {
        self.admit(icount, RecordBody::Progress);
        self.open_gate();
        let Some(mut joiner) = self.joiner.take() else { return };
        let records: Vec<_> = joiner.log.drain(..).collect();
        let Some(mut peer) = joiner.peer else { return };
        let (id, generation, last) = (peer.id, self.generation, self.lsn);
        if !records.is_empty() {
            records.iter().for_each(|record| peer.handle_admitted(record.lsn, weight(record)));
            peer.handle_records_queued(now, last);
            self.messages.push_back((id, Message::Records { generation, released: Lsn(0), records }));
        }
        self.heartbeats.remove(&id);
        self.messages.push_back((id, Message::Joined { generation, last }));
        // It can count this side's silence from this message on, and no earlier.
        peer.begin_to_count(&self.settings, now);
        self.peers.push(peer);
        self.state = State::Primary;
        (self.progress_at, self.progress_icount) = (now, icount);
        self.commands.push_back(Command::Joined(id));
    }
}
