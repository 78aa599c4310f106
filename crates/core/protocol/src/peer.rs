//! What a primary knows of *one* backup: what it has of the log, how far it has come, when something was last
//! received from it, and whether clients reach it; and from that how long this side's lease runs towards it.
//!
//! The lease is counted from acknowledgements: a backup that has received a record waits for the failure timeout before
//! it takes the VM's place, and it received that record no earlier than it was queued here. So whatever became of later
//! messages, of this process or of the link, nobody has taken this side's place within a timeout of the newest queueing
//! that has been acknowledged. (A backup whose link breaks does not wait; `backup` says when it does all the same.)
//!
//! A [`PeerId`] is local: the driver gives one to each connection, and it never crosses the wire. `docs/protocol.md`
//! says what is written for one backup and what for any number.
//!
//! Not here: what follows for the VM (`primary`), how silence is measured (`silence`).

use crate::lag::Unexecuted;
use crate::silence::Silence;
use crate::stall::Stall;
use crate::timer::{Timer, TimerTable};
use crate::types::{HostTime, Settings};
use alloc::collections::VecDeque;
use core::fmt;
use pollux_types::{Icount, Lsn, VirtTime};

/// The lease may be shorter than it could be by one in so many parts of the failure timeout: not every record's time is
/// kept.
const LEASE_GRAINS: u64 = 32;

/// Another replica, as this host's driver numbers it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct PeerId(pub u16);

impl fmt::Display for PeerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A backup, as its primary knows it.
#[derive(Clone, Hash, Debug)]
pub(crate) struct Peer {
    pub(crate) id: PeerId,
    /// The newest record queued for it.
    pub(crate) sent: Lsn,
    /// The newest record that it has received.
    pub(crate) acked: Lsn,
    /// The newest that it has executed.
    pub(crate) executed: Lsn,
    in_flight: VecDeque<(Lsn, u64)>,
    in_flight_bytes: u64,
    /// Log that it holds and has not executed.
    buffered_bytes: u64,
    icount: Icount,
    time: VirtTime,
    /// Parts of checkpoints that were queued for it, that it has taken in, and the bytes of those between.
    parts_queued: u64,
    parts_taken: u64,
    parts: VecDeque<u64>,
    /// Clients reach it, as far as it has told.
    pub(crate) serves: bool,
    silence: Silence,
    /// When the newest message to it was queued.
    queued_at: HostTime,
    /// When records were queued that it has not acknowledged, oldest first: not of all, but often enough for the lease.
    unacked: VecDeque<(Lsn, HostTime)>,
    /// When a record was queued that it has acknowledged: it counts this side's silence from then, or later.
    confirmed_at: HostTime,
    unexecuted: Unexecuted,
    /// What it has executed, as long as that is not everything. What it has received says nothing: signs of life are
    /// records.
    executes: Stall<(Lsn, Icount, u64)>,
    /// The window, as long as it is full, and what it has taken in of a checkpoint that will make room.
    room: Stall<u64>,
}

impl Peer {
    /// A backup that holds the state that the log behind `lsn` starts from.
    pub(crate) fn new(id: PeerId, settings: &Settings, now: HostTime, lsn: Lsn) -> Self {
        let (stall_ns, step_ns) = (settings.stall_after_ns, settings.heartbeat_every_ns.saturating_mul(2));
        Self {
            id,
            sent: lsn,
            acked: lsn,
            executed: lsn,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            buffered_bytes: 0,
            icount: Icount(0),
            time: VirtTime(0),
            parts_queued: 0,
            parts_taken: 0,
            parts: VecDeque::new(),
            serves: true,
            silence: Silence::new(settings.failure_after_ns, settings.stall_after_ns, now),
            queued_at: now,
            unacked: VecDeque::new(),
            confirmed_at: now,
            unexecuted: Unexecuted::default(),
            executes: Stall::new(stall_ns, step_ns, now),
            room: Stall::new(stall_ns, step_ns, now),
        }
    }

    // ---- what is received from it ----

    /// A whole message of this generation.
    pub(crate) fn handle_received(&mut self, now: HostTime) {
        self.silence.handle_received(now);
    }

    /// Bytes that are no whole message yet.
    pub(crate) fn handle_bytes(&mut self, now: HostTime) {
        self.silence.handle_bytes(now);
    }

    /// How far its machine has come, and what it holds.
    pub(crate) fn handle_position(&mut self, icount: Icount, time: VirtTime, buffered_bytes: u64) {
        self.icount = self.icount.max(icount);
        self.time = self.time.max(time);
        self.buffered_bytes = buffered_bytes;
    }

    /// What it has received and executed. False: it cannot have.
    ///
    /// Rule: a peer that acknowledges what it cannot have is not believed in anything.
    pub(crate) fn handle_ack(&mut self, now: HostTime, received: Lsn, executed: Lsn) -> bool {
        if received > self.sent || executed > received {
            return false;
        }
        self.acked = self.acked.max(received);
        while let Some((lsn, queued_at)) = self.unacked.front().copied()
            && lsn <= received
        {
            self.confirmed_at = queued_at;
            self.unacked.pop_front();
        }
        self.unexecuted.handle_received(now, received);
        self.unexecuted.handle_executed(executed);
        self.executed = self.executed.max(executed);
        while self.in_flight.front().is_some_and(|(lsn, _)| *lsn <= received) {
            if let Some((_, bytes)) = self.in_flight.pop_front() {
                self.in_flight_bytes -= bytes;
            }
        }
        true
    }

    /// Time passes.
    pub(crate) fn handle_tick(&mut self, now: HostTime) {
        self.silence.handle_tick(now);
    }

    // ---- what is sent to it ----

    /// A record that it is to get.
    pub(crate) fn handle_admitted(&mut self, lsn: Lsn, bytes: u64) {
        self.in_flight.push_back((lsn, bytes));
        self.in_flight_bytes += bytes;
    }

    /// Records up to and including `newest` have been queued for it.
    pub(crate) fn handle_records_queued(&mut self, now: HostTime, newest: Lsn) {
        self.sent = newest;
        let grain_ns = self.silence.failure_after_ns() / LEASE_GRAINS;
        if self.unacked.back().is_none_or(|(_, queued_at)| now.since(*queued_at) > grain_ns) {
            self.unacked.push_back((newest, now));
        }
        self.unexecuted.handle_sent(now, newest);
    }

    /// A message has been queued for it.
    pub(crate) fn handle_queued(&mut self, now: HostTime) {
        self.queued_at = now;
    }

    /// It is a backup from here on, and may count this side's silence: not from any earlier moment.
    pub(crate) fn begin_to_count(&mut self, settings: &Settings, now: HostTime) {
        self.silence = Silence::new(settings.failure_after_ns, settings.stall_after_ns, now);
        self.unacked.clear();
        (self.queued_at, self.confirmed_at) = (now, now);
    }

    /// It gets nothing more.
    pub(crate) fn give_up(&mut self) {
        self.in_flight.clear();
        self.in_flight_bytes = 0;
        self.buffered_bytes = 0;
        self.unexecuted.clear();
        self.unacked.clear();
    }

    // ---- questions ----

    /// Rule: a lease is counted from what has been acknowledged. Until then it cannot have taken this side's place for
    /// want of a sign of life.
    pub(crate) fn lease(&self) -> HostTime {
        self.confirmed_at.after(self.silence.failure_after_ns())
    }

    /// Rule: liveness is not progress. A backup that has something to execute and executes nothing, or leaves no room in
    /// the window, for the bound, holds the VM up and protects nothing. One that does not execute owes no more than to take in
    /// what it is sent: how long its disk takes over a checkpoint is for that to say.
    pub(crate) fn is_stalled(&mut self, now: HostTime, window_bytes: u64, executes: bool) -> bool {
        let owes = if executes { !self.unexecuted.is_empty() } else { !self.parts.is_empty() };
        let at = owes.then_some((self.executed, self.icount, self.parts_taken));
        let full = self.is_window_full(window_bytes).then_some(self.parts_taken);
        self.executes.look(now, at) | self.room.look(now, full)
    }

    /// Whether it cannot take more log in.
    pub(crate) fn is_window_full(&self, window_bytes: u64) -> bool {
        self.held_bytes() > window_bytes
    }

    /// Bytes of checkpoints that are on their way to it; `None`: nothing is.
    pub(crate) fn part_bytes_under_way(&self) -> Option<u64> {
        (!self.parts.is_empty()).then(|| self.parts.iter().sum())
    }

    /// The next part is queued for it; returns its number.
    pub(crate) fn handle_part_queued(&mut self, bytes: u64) -> u64 {
        self.parts_queued += 1;
        self.parts.push_back(bytes);
        self.parts_queued
    }

    /// So many parts have come. False: they cannot have.
    pub(crate) fn handle_taken(&mut self, parts: u64) -> bool {
        let is_possible = parts <= self.parts_queued;
        while is_possible && self.parts_taken < parts {
            self.parts_taken += 1;
            self.parts.pop_front();
        }
        is_possible
    }

    /// Log that it has not acknowledged, or not executed.
    pub(crate) fn held_bytes(&self) -> u64 {
        self.in_flight_bytes.saturating_add(self.buffered_bytes)
    }

    /// Log that it has not acknowledged.
    pub(crate) fn in_flight_bytes(&self) -> u64 {
        self.in_flight_bytes
    }

    /// How far it lags behind a machine that stands at `time`: by virtual time, but by no more than its log is old.
    pub(crate) fn lag_ns(&self, now: HostTime, time: VirtTime) -> u64 {
        self.behind_ns(time).min(self.unexecuted.age_ns(now))
    }

    /// The same by virtual time alone, as far as it has told.
    pub(crate) fn behind_ns(&self, time: VirtTime) -> u64 {
        time.0.saturating_sub(self.time.0)
    }

    /// The same in steps.
    pub(crate) fn lag_steps(&self, icount: Icount) -> u64 {
        icount.since(self.icount)
    }

    /// When a sign of life is due, if nothing else is sent to it.
    pub(crate) fn heartbeat_at(&self, settings: &Settings) -> HostTime {
        self.queued_at.after(settings.heartbeat_every_ns)
    }

    /// When it counts as lost, if nothing more is received from it.
    pub(crate) fn silence_deadline(&self) -> HostTime {
        self.silence.deadline()
    }

    /// Its deadlines, into the table.
    pub(crate) fn timers(&self, table: TimerTable, settings: &Settings) -> TimerTable {
        table
            .with(Timer::Heartbeat, self.heartbeat_at(settings))
            .with(Timer::Silence, self.silence.deadline())
    }

    /// What must hold between any two calls.
    pub(crate) fn invariants(&self, newest: Lsn) {
        assert!(self.acked <= self.sent && self.sent <= newest, "acknowledged ≤ sent ≤ written");
        assert!(
            self.in_flight.is_empty() == (self.in_flight_bytes == 0),
            "bytes in flight belong to records in flight"
        );
    }
}
