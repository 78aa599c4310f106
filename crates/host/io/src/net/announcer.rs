//! Decides when a primary announces a guest on a TAP device again, and whether the network delivers to that guest.
//!
//! Any announcement may be lost, and a switch may later learn a wrong port, so announcements never end. Each comes with
//! ARP requests from the guest's address to its neighbors. Each neighbor that replies gets an echo request, because a
//! switch may pass ARP and drop IP. Its reply proves both directions. Performs no I/O.

use pollux_gateway::echo;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

/// The time between announcements until one is confirmed, and afterwards.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// After this many announcements without a reply, the address counts as unreachable.
const MAX_UNANSWERED: u32 = 10;
/// How many announcements follow each other at [`RETRY_INTERVAL`] if there is no neighbor to ask.
const UNVERIFIED_RETRIES: u32 = 60;

/// What to do with a frame for the guest.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Reaction {
    /// Pass it to the guest.
    Deliver,
    /// Also send this frame.
    Send(Vec<u8>),
    /// Drop it: it responds to an echo request of the announcer.
    Consume {
        /// Whether it ends a period in which frames were lost.
        has_recovered: bool,
    },
}

/// The announcements of one guest since its replica has become the primary.
#[derive(Debug)]
pub(super) struct Announcer {
    pub(super) due_at: Instant,
    count: u32,
    /// The neighbors that the last announcement has asked, until one replies.
    asked: Vec<Ipv4Addr>,
    /// Whether one of them has replied to its ARP request.
    has_arp_reply: bool,
    /// The number of consecutive announcements that no neighbor has confirmed.
    unanswered: u32,
}

impl Announcer {
    pub(super) fn new(now: Instant) -> Self {
        Self { due_at: now + RETRY_INTERVAL, count: 0, asked: Vec::new(), has_arp_reply: false, unanswered: 0 }
    }

    /// Records an announcement that has asked `neighbors`.
    pub(super) fn handle_sent(&mut self, neighbors: Vec<Ipv4Addr>, now: Instant) {
        self.count = self.count.saturating_add(1);
        self.unanswered = if neighbors.is_empty() { 0 } else { self.unanswered.saturating_add(1) };
        let is_urgent = !neighbors.is_empty() || self.count < UNVERIFIED_RETRIES;
        self.due_at = now + if is_urgent { RETRY_INTERVAL } else { REFRESH_INTERVAL };
        self.asked = neighbors;
        self.has_arp_reply &= self.unanswered > 1;
    }

    /// Processes a frame for the guest with `mac` and `address`.
    pub(super) fn handle_frame(&mut self, frame: &[u8], mac: [u8; 6], address: Ipv4Addr) -> Reaction {
        if !frame.starts_with(&mac) {
            return Reaction::Deliver;
        }
        if let Some(neighbor) = echo::parse_reply(frame) {
            if !self.asked.contains(&neighbor) {
                return Reaction::Consume { has_recovered: false };
            }
            self.asked.clear();
            self.due_at += REFRESH_INTERVAL - RETRY_INTERVAL;
            return Reaction::Consume { has_recovered: std::mem::take(&mut self.unanswered) > 1 };
        }
        match echo::parse_arp_reply(frame) {
            Some(neighbor) if self.asked.contains(&neighbor.1) => {
                self.has_arp_reply = true;
                Reaction::Send(echo::request((mac, address), neighbor))
            }
            _ => Reaction::Deliver,
        }
    }

    /// Returns why the address counts as unreachable.
    pub(super) fn fault(&self) -> Option<String> {
        if self.unanswered <= MAX_UNANSWERED {
            return None;
        }
        let asked: Vec<_> = self.asked.iter().map(Ipv4Addr::to_string).collect();
        let requests = if self.has_arp_reply { "pings of" } else { "ARP requests for" };
        Some(format!("the floating address gets no reply to its {requests} {}", asked.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GUEST: ([u8; 6], Ipv4Addr) = ([2, 0, 0, 0, 0, 1], Ipv4Addr::new(192, 0, 2, 50));
    const ROUTER: ([u8; 6], Ipv4Addr) = ([2, 0, 0, 0, 0, 2], Ipv4Addr::new(192, 0, 2, 1));

    #[test]
    fn only_an_echo_reply_confirms_an_announcement() {
        let header = [8, 6, 0, 1, 8, 0, 6, 4, 0, 2];
        let arp_reply =
            [&GUEST.0[..], &ROUTER.0, &header, &ROUTER.0, &ROUTER.1.octets(), &GUEST.0, &GUEST.1.octets()].concat();
        let now = Instant::now();
        let mut announcer = Announcer::new(now);
        for _ in 0..=MAX_UNANSWERED {
            assert_eq!(announcer.fault(), None);
            announcer.handle_sent(vec![ROUTER.1], now);
            let reaction = announcer.handle_frame(&arp_reply, GUEST.0, GUEST.1);
            assert_eq!(reaction, Reaction::Send(echo::request(GUEST, ROUTER)));
        }
        assert!(announcer.fault().is_some_and(|fault| fault.ends_with("pings of 192.0.2.1")));

        // The type of an ICMP message follows the Ethernet and IPv4 headers.
        let mut echo_reply = echo::request(ROUTER, GUEST);
        assert_eq!(announcer.handle_frame(&echo_reply, GUEST.0, GUEST.1), Reaction::Deliver);
        echo_reply[34] = 0;
        assert_eq!(announcer.handle_frame(&echo_reply, GUEST.0, GUEST.1), Reaction::Consume { has_recovered: true });
        assert_eq!(announcer.fault(), None);
    }
}
