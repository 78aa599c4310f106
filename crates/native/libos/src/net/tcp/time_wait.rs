//! Connections in TIME-WAIT. They keep only two numbers, and expire without a timer.
//!
//! Source: RFC 9293, 3.6.1.

use crate::net::ip::SECOND;
use crate::net::tcp::Endpoints;
use crate::net::tcp::segment::{ACK, FIN, RST, SYN, Segment};
use alloc::collections::{BTreeMap, VecDeque};
use serde::{Deserialize, Serialize};

const DURATION: u64 = 60 * SECOND;
/// Beyond this, the oldest entry ends early.
const MAX_ENTRIES: usize = 16384;

/// The numbers of the last acknowledgement.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct TimeWait {
    pub(crate) sequence: u32,
    pub(super) ack: u32,
}

impl TimeWait {
    /// Returns whether the segment opens a connection that old segments cannot disturb.
    pub(crate) fn admits(&self, segment: &Segment) -> bool {
        segment.is_request() && segment.sequence.wrapping_sub(self.ack) as i32 >= 0
    }

    pub(crate) fn respond(&self, segment: &Segment, payload_len: usize) -> Option<Segment> {
        let needs_ack =
            !segment.has(RST) && (segment.has(SYN | FIN) || payload_len > 0 || segment.sequence != self.ack);
        needs_ack.then(|| segment.reply(self.sequence, self.ack, ACK))
    }

    /// Returns whether the peer has no such connection any more, as its response to [`Self::respond`] shows.
    pub(crate) fn is_reset_by(&self, segment: &Segment) -> bool {
        segment.has(RST) && segment.sequence == self.ack
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct TimeWaitTable {
    entries: BTreeMap<Endpoints, (TimeWait, u64)>,
    /// Expiry times, oldest first.
    order: VecDeque<(u64, Endpoints)>,
}

impl TimeWaitTable {
    pub(crate) fn insert(&mut self, endpoints: Endpoints, entry: TimeWait, now: u64) {
        while let Some(&(expiry, old)) = self.order.front().filter(|it| it.0 <= now || self.order.len() >= MAX_ENTRIES)
        {
            self.order.pop_front();
            if self.entries.get(&old).is_some_and(|entry| entry.1 == expiry) {
                self.entries.remove(&old);
            }
        }
        let expiry = now.saturating_add(DURATION);
        self.entries.insert(endpoints, (entry, expiry));
        self.order.push_back((expiry, endpoints));
    }

    pub(crate) fn get(&self, endpoints: &Endpoints, now: u64) -> Option<TimeWait> {
        self.entries.get(endpoints).filter(|(_, expiry)| *expiry > now).map(|(entry, _)| *entry)
    }

    pub(crate) fn count(&self, now: u64) -> usize {
        self.entries.values().filter(|(_, expiry)| *expiry > now).count()
    }

    pub(crate) fn remove(&mut self, endpoints: &Endpoints) {
        self.entries.remove(endpoints);
    }
}
