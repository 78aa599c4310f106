//! Who may have been replaced asks first: a primary lets nothing out that its lease does not cover, nor once it has claimed
//! or handed over, before it has been told that it has won. A lease runs for the failure timeout from when a record was
//! sent that has been acknowledged since: its backup counts silence from what it hears, so from then on it may be live.
//! And the output rule itself: what leaves is covered by a mark that its backup has acknowledged.
//!
//! What leaves late contradicts nothing if it had been acknowledged (`outputs`), so only the order of these events shows
//! that nobody asked. Where it does harm, on a disk that both hosts share, no request of an older generation begins once
//! one of a newer generation has ([`Turns`]).
//!
//! What it cannot ask for: that a process looks at its clock between the decision to let an output out and the output.

use super::Broken;
use crate::fault::{HostId, NAMES};
use pollux_protocol::Message;
use pollux_replica::HostTime;
use pollux_types::{Icount, RecordBody};
use std::collections::VecDeque;

const NAME: &str = "who may have been replaced asks first";

/// One host, as its ports see it.
#[derive(Clone, Debug)]
pub(crate) struct Asks {
    failure_ns: u64,
    /// What the clock showed when it was last looked at.
    looked_at: HostTime,
    /// The newest record of each message that has not been acknowledged, and what the clock showed before it left.
    sent: VecDeque<(u64, HostTime)>,
    /// Marks that have not been acknowledged, and what the machine had executed at each.
    marks: VecDeque<(u64, Icount)>,
    /// The same of the newest that has been.
    covered: Icount,
    /// Where in what its machine has said its next output is looked for.
    said: usize,
    /// What it showed before the newest message left that has been acknowledged.
    confirmed_at: HostTime,
    must: bool,
    has_won: bool,
}

impl Asks {
    pub(crate) fn new(failure_ns: u64, now: HostTime) -> Self {
        Self {
            failure_ns,
            looked_at: now,
            sent: VecDeque::new(),
            marks: VecDeque::new(),
            covered: Icount(0),
            said: 0,
            confirmed_at: now,
            must: false,
            has_won: false,
        }
    }

    /// The host has looked at its clock.
    pub(crate) fn handle_look(&mut self, now: HostTime) {
        self.looked_at = now;
    }

    /// It has sent a message.
    pub(crate) fn handle_sent(&mut self, message: &Message) {
        match message {
            Message::Records { records, .. } => {
                self.sent.extend(records.last().map(|newest| (newest.lsn.0, self.looked_at)));
                let marks = records.iter().filter(|record| record.body == RecordBody::Mark);
                self.marks.extend(marks.map(|mark| (mark.lsn.0, mark.icount)));
            }
            Message::Handover { .. } => self.must = true,
            // From here on somebody may take its place again.
            Message::Joined { .. } => {
                *self = Self { said: self.said, ..Self::new(self.failure_ns, self.looked_at) };
            }
            _ => {}
        }
    }

    /// It has taken in a message of its peer's.
    pub(crate) fn handle_heard(&mut self, message: &Message) {
        let Message::Ack { received, .. } = message else { return };
        while let Some((lsn, sent_at)) = self.sent.front().copied()
            && lsn <= received.0
        {
            self.confirmed_at = sent_at;
            self.sent.pop_front();
        }
        while let Some((lsn, icount)) = self.marks.front().copied()
            && lsn <= received.0
        {
            self.covered = icount;
            self.marks.pop_front();
        }
    }

    /// It has claimed.
    pub(crate) fn handle_claim(&mut self) {
        self.must = true;
    }

    /// It has heard that it has won: it has no other side any more.
    pub(crate) fn handle_won(&mut self) {
        self.has_won = true;
    }

    /// Whether it has claimed, or handed over.
    pub(crate) fn has_claimed(&self) -> bool {
        self.must
    }

    /// Whether it has heard that.
    pub(crate) fn has_won(&self) -> bool {
        self.has_won
    }

    /// Until when its peer cannot have taken its place for want of a sign of life.
    fn covered_until(&self) -> u64 {
        if self.must { 0 } else { self.confirmed_at.0.saturating_add(self.failure_ns) }
    }

    /// It has taken a turn, and its lease runs until then: what it has released may leave as long.
    pub(crate) fn handle_lease(&self, host: HostId, until: HostTime) -> Result<(), Broken> {
        if self.has_won || until.0 <= self.covered_until() {
            return Ok(());
        }
        let what = format!("{} has a lease for longer than what was acknowledged lasts", NAMES[host]);
        Err(Broken(NAME, what))
    }

    /// Its disk, which both hosts share, begins a request that waited: its clock shows `now`.
    pub(crate) fn handle_begin(&self, host: HostId, now: HostTime) -> Result<(), Broken> {
        if self.has_won || now.0 < self.covered_until() {
            return Ok(());
        }
        let what = format!("{} may have been replaced, and its disk begins what waited", NAMES[host]);
        Err(Broken(NAME, what))
    }

    /// That output, of all that its machine has `made`, is covered by a mark that its backup has.
    pub(crate) fn handle_output(
        &mut self,
        host: HostId,
        made: &[(Icount, u64)],
        print: u64,
    ) -> Result<(), Broken> {
        let rest = made.get(self.said..).unwrap_or_default();
        let Some(index) = rest.iter().position(|(_, made)| *made == print) else { return Ok(()) };
        let (icount, _) = rest[index];
        self.said += index + 1;
        if self.has_won || icount <= self.covered {
            return Ok(());
        }
        let what = format!(
            "{} lets out what it said at icount {icount}, and no mark of that is acknowledged",
            NAMES[host]
        );
        Err(Broken("no output leaves before its mark is acknowledged", what))
    }

    /// It lets an output out.
    pub(crate) fn handle_release(&self, host: HostId) -> Result<(), Broken> {
        if self.has_won || self.looked_at.0 < self.covered_until() {
            return Ok(());
        }
        let what = format!(
            "{} has no lease any more, has claimed or handed over, and lets an output out",
            NAMES[host]
        );
        Err(Broken(NAME, what))
    }
}

/// Whose turn it is at a disk that both hosts share.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Turns {
    newest: u64,
}

impl Turns {
    /// A host that runs in `generation` begins a request.
    pub(crate) fn handle_begin(&mut self, host: HostId, generation: u64) -> Result<(), Broken> {
        let late = generation < self.newest;
        self.newest = self.newest.max(generation);
        if !late {
            return Ok(());
        }
        let what = format!(
            "{} begins a request on the shared disk in generation {generation}, after one of generation {}",
            NAMES[host], self.newest
        );
        Err(Broken(NAME, what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_types::{Generation, Lsn, Record, VirtTime};

    fn records(lsn: u64) -> Message {
        let record = Record { lsn: Lsn(lsn), icount: Icount(0), body: RecordBody::Mark };
        Message::Records { generation: Generation(1), released: Lsn(0), records: vec![record] }
    }

    fn ack(received: u64) -> Message {
        let (generation, received, executed) = (Generation(1), Lsn(received), Lsn(0));
        let (icount, time) = (Icount(0), VirtTime(0));
        Message::Ack { generation, received, executed, icount, time, buffered_bytes: 0 }
    }

    #[test]
    fn only_what_was_acknowledged_lets_something_out_and_a_win_does() {
        let mut asks = Asks::new(100, HostTime(1_000));
        asks.handle_look(HostTime(1_050));
        asks.handle_sent(&records(7));
        asks.handle_look(HostTime(1_099));
        assert!(asks.handle_release(0).is_ok());
        asks.handle_look(HostTime(1_100));
        assert!(asks.handle_release(0).is_err(), "nobody has said that it got record 7");
        asks.handle_heard(&ack(6));
        assert!(asks.handle_release(0).is_err());
        asks.handle_heard(&ack(7));
        assert!(asks.handle_release(0).is_ok() && asks.handle_begin(0, HostTime(1_149)).is_ok());
        assert!(asks.handle_begin(0, HostTime(1_150)).is_err());
        assert!(
            asks.handle_lease(0, HostTime(1_150)).is_ok() && asks.handle_lease(0, HostTime(1_151)).is_err()
        );
        asks.handle_claim();
        assert!(asks.handle_release(0).is_err());
        asks.handle_won();
        assert!(asks.handle_release(0).is_ok());
    }

    #[test]
    fn nobody_of_an_older_generation_comes_after_one_of_a_newer() {
        let mut turns = Turns::default();
        assert!(turns.handle_begin(0, 1).is_ok() && turns.handle_begin(1, 2).is_ok());
        assert!(turns.handle_begin(0, 1).is_err() && turns.handle_begin(1, 2).is_ok());
    }
}
