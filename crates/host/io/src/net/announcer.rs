//! Decides when a primary announces a guest on a TAP device again, and whether the network delivers to that guest.
//!
//! Any announcement may be lost, and a switch may later learn a wrong port, so announcements never end. Each comes with
//! ARP requests from the guest's address to its neighbors. A reply is addressed to the guest's MAC address, and so
//! proves both directions. Performs no I/O.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

/// The time between announcements until one is confirmed, and afterwards.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// After this many announcements without a reply, the address counts as unreachable.
const MAX_UNANSWERED: u32 = 10;
/// How many announcements follow each other at [`RETRY_INTERVAL`] if there is no neighbor to ask.
const UNVERIFIED_RETRIES: u32 = 60;

/// The announcements of one guest since its replica has become the primary.
#[derive(Debug)]
pub(super) struct Announcer {
    pub(super) due_at: Instant,
    count: u32,
    /// The neighbors that the last announcement has asked, until one replies.
    asked: Vec<Ipv4Addr>,
    /// The number of consecutive announcements that no neighbor has confirmed.
    unanswered: u32,
}

impl Announcer {
    pub(super) fn new(now: Instant) -> Self {
        Self { due_at: now + RETRY_INTERVAL, count: 0, asked: Vec::new(), unanswered: 0 }
    }

    /// Records an announcement that has asked `neighbors`.
    pub(super) fn handle_sent(&mut self, neighbors: Vec<Ipv4Addr>, now: Instant) {
        self.count = self.count.saturating_add(1);
        self.unanswered = if neighbors.is_empty() { 0 } else { self.unanswered.saturating_add(1) };
        let is_urgent = !neighbors.is_empty() || self.count < UNVERIFIED_RETRIES;
        self.due_at = now + if is_urgent { RETRY_INTERVAL } else { REFRESH_INTERVAL };
        self.asked = neighbors;
    }

    /// Processes a frame for the guest with `mac`. Returns true if it ends a period in which frames were lost.
    pub(super) fn handle_frame(&mut self, frame: &[u8], mac: [u8; 6]) -> bool {
        // EtherType ARP; Ethernet, IPv4, lengths 6 and 4, "reply" (RFC 826).
        let is_reply = frame.starts_with(&mac) && frame.get(12..22) == Some(&[8, 6, 0, 1, 8, 0, 6, 4, 0, 2]);
        if !is_reply || !self.asked.iter().any(|neighbor| frame.get(28..32) == Some(&neighbor.octets())) {
            return false;
        }
        self.asked.clear();
        self.due_at += REFRESH_INTERVAL - RETRY_INTERVAL;
        std::mem::take(&mut self.unanswered) > 1
    }

    /// Returns why the address counts as unreachable.
    pub(super) fn fault(&self) -> Option<String> {
        if self.unanswered <= MAX_UNANSWERED {
            return None;
        }
        let asked: Vec<_> = self.asked.iter().map(Ipv4Addr::to_string).collect();
        Some(format!("the floating address gets no reply to its ARP requests for {}", asked.join(", ")))
    }
}
