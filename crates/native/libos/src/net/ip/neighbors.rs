//! The neighbor table of both IP versions. Each entry has its own timer and queue, so that none can delay another.
//!
//! Source: RFC 1122, 2.3.2; RFC 4861, 7.2 and 7.3.

use crate::net::address::Ip;
use crate::net::ip::SECOND;
use crate::net::ip::packet::{Frame, Mac};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use serde::{Deserialize, Serialize};

const MAX_NEIGHBORS: usize = 4096;
/// How long an entry is used before it is verified. It stays in use during the verification.
const REACHABLE_TIME: u64 = 30 * SECOND;
const REQUEST_INTERVAL: u64 = SECOND;
const MAX_REQUESTS: u8 = 3;
/// Limits on the frames that wait for one neighbor and for all. One ordinary frame may always wait.
const MAX_QUEUE_BYTES: usize = 208 << 10;
const MAX_TOTAL_QUEUE_BYTES: usize = 4 << 20;
const MIN_QUEUE_BYTES: usize = 2 << 10;

#[derive(Default, Serialize, Deserialize)]
struct Neighbor {
    mac: Option<Mac>,
    stale_at: u64,
    /// When the last request times out, and how many were sent.
    request: Option<(u64, u8)>,
    queue: VecDeque<Frame>,
    queue_bytes: usize,
}

pub(super) enum Expiry {
    /// The caller must send another request.
    Request(Ip),
    /// The neighbor has not responded, and these frames were waiting for it.
    Unreachable(Ip, VecDeque<Frame>),
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Neighbors {
    entries: BTreeMap<Ip, Neighbor>,
    timers: BTreeSet<(u64, Ip)>,
    queue_bytes: usize,
}

impl Neighbors {
    /// Returns the neighbor's address if it is known, and whether the caller must send a request for it.
    pub(super) fn resolve(&mut self, ip: Ip, now: u64) -> (Option<Mac>, bool) {
        if let Some(entry) = self.entries.get(&ip).filter(|entry| entry.stale_at > now || entry.request.is_some()) {
            return (entry.mac, false);
        }
        let time = now.saturating_add(REQUEST_INTERVAL);
        let entry = self.entry(ip);
        entry.request = Some((time, 1));
        let mac = entry.mac;
        self.timers.insert((time, ip));
        (mac, true)
    }

    fn entry(&mut self, ip: Ip) -> &mut Neighbor {
        if self.entries.len() >= MAX_NEIGHBORS
            && !self.entries.contains_key(&ip)
            && let Some((old_ip, mut old)) = super::evict_near(&mut self.entries, ip)
        {
            self.end_request(old_ip, &mut old);
        }
        self.entries.entry(ip).or_default()
    }

    fn end_request(&mut self, ip: Ip, entry: &mut Neighbor) -> VecDeque<Frame> {
        if let Some((time, _)) = entry.request.take() {
            self.timers.remove(&(time, ip));
        }
        self.queue_bytes -= core::mem::take(&mut entry.queue_bytes);
        core::mem::take(&mut entry.queue)
    }

    /// Keeps a frame until its neighbor is resolved, or drops it if the queue is full.
    pub(super) fn enqueue(&mut self, ip: Ip, frame: Frame) {
        let Some(entry) = self.entries.get_mut(&ip) else { return };
        let limit = if self.queue_bytes < MAX_TOTAL_QUEUE_BYTES { MAX_QUEUE_BYTES } else { MIN_QUEUE_BYTES };
        let bytes = frame.bytes.capacity();
        if entry.queue_bytes + bytes <= limit {
            entry.queue_bytes += bytes;
            self.queue_bytes += bytes;
            entry.queue.push_back(frame);
        }
    }

    pub(super) fn contains(&self, ip: Ip) -> bool {
        self.entries.contains_key(&ip)
    }

    pub(super) fn mac(&self, ip: Ip) -> Option<Mac> {
        self.entries.get(&ip)?.mac
    }

    /// Returns each neighbor, with its address if that is known.
    pub(super) fn list(&self) -> impl Iterator<Item = (Ip, Option<Mac>)> {
        self.entries.iter().map(|(ip, entry)| (*ip, entry.mac))
    }

    /// Records an address. Returns the frames that were waiting for it.
    pub(super) fn learn(&mut self, ip: Ip, mac: Mac, now: u64) -> VecDeque<Frame> {
        let new = Neighbor { mac: Some(mac), stale_at: now.saturating_add(REACHABLE_TIME), ..Neighbor::default() };
        let mut old = core::mem::replace(self.entry(ip), new);
        self.end_request(ip, &mut old)
    }

    /// Makes each entry be verified at its next use, and repeats the outstanding requests at once.
    pub(super) fn restart(&mut self, now: u64) {
        self.timers.clear();
        for (&ip, entry) in &mut self.entries {
            entry.stale_at = 0;
            if entry.request.is_some() {
                entry.request = Some((now, 0));
                self.timers.insert((now, ip));
            }
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<u64> {
        self.timers.first().map(|(time, _)| *time)
    }

    pub(super) fn poll_expiry(&mut self, now: u64) -> Option<Expiry> {
        self.poll_timeout().filter(|&time| time <= now)?;
        let (_, ip) = self.timers.pop_first()?;
        if let Some((time, count @ ..MAX_REQUESTS)) = &mut self.entries.get_mut(&ip)?.request {
            *time = now.saturating_add(REQUEST_INTERVAL);
            *count += 1;
            self.timers.insert((*time, ip));
            return Some(Expiry::Request(ip));
        }
        let mut entry = self.entries.remove(&ip)?;
        Some(Expiry::Unreachable(ip, self.end_request(ip, &mut entry)))
    }
}
