//! Two machines on a link that delays, loses, reorders and duplicates frames.

use super::frames::{self, TCP};
use super::machine::{EAGAIN, MS, Machine, STREAM};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The properties of each direction. Probabilities are in thousandths.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link {
    pub(crate) delay_ns: u64,
    pub(crate) ns_per_byte: u64,
    /// A frame that would wait longer than this for the link is dropped.
    pub(crate) max_queue_ns: u64,
    pub(crate) loss: u64,
    /// Such a frame takes up to half as long again.
    pub(crate) reordering: u64,
    pub(crate) duplication: u64,
    pub(crate) mtu: usize,
    pub(crate) reports_mtu: bool,
    pub(crate) hides_sack: bool,
}

/// 100 MB/s, and a round trip of 20 ms.
pub(crate) const WAN: Link = Link {
    delay_ns: 10 * MS,
    ns_per_byte: 10,
    max_queue_ns: 20 * MS,
    loss: 0,
    reordering: 0,
    duplication: 0,
    mtu: 1500,
    reports_mtu: true,
    hides_sack: false,
};
pub(crate) const LAN: Link = Link { delay_ns: MS / 10, ..WAN };

pub(crate) struct Network {
    /// The server, with number 1, and the client, with number 2.
    pub(crate) machines: [Machine; 2],
    pub(crate) link: Link,
    pub(crate) now: u64,
    /// The receiver and the frame, by time of arrival and number.
    in_transit: BTreeMap<(u64, u64), (usize, Vec<u8>)>,
    frame_count: u64,
    busy_until: [u64; 2],
    random: u64,
}

impl Network {
    pub(crate) fn new(link: Link, seed: u64) -> Self {
        let machines = [1, 2].map(Machine::new);
        let random = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        Self { machines, link, now: 0, in_transit: BTreeMap::new(), frame_count: 0, busy_until: [0; 2], random }
    }

    /// Returns the server's and the client's descriptor of a new connection.
    pub(crate) fn connect(&mut self, to: IpAddr) -> [u64; 2] {
        let link = self.link;
        self.link.loss = 0;
        let listener = self.machines[0].serve(STREAM);
        let client = self.machines[1].connect(STREAM, to);
        self.run_for(10 * link.delay_ns);
        let server = self.machines[0].accept(listener);
        assert_ne!(server, EAGAIN, "no connection");
        self.link = link;
        [server, client]
    }

    fn random_below(&mut self, limit: u64) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random >> 16) % limit
    }

    fn schedule(&mut self, time: u64, to: usize, frame: Vec<u8>) {
        self.frame_count += 1;
        self.in_transit.insert((time, self.frame_count), (to, frame));
    }

    fn transmit(&mut self, from: usize, mut frame: Vec<u8>) {
        let link = self.link;
        let start = self.busy_until[from].max(self.now);
        if frame.len() - 14 > link.mtu {
            if link.reports_mtu {
                self.schedule(self.now + link.delay_ns, from, frames::too_big(&frame, link.mtu as u16));
            }
            return;
        }
        if start - self.now > link.max_queue_ns || self.random_below(1000) < link.loss {
            return;
        }
        if link.hides_sack && frames::transport(&frame).is_some_and(|it| it.0 == TCP) && frame.ends_with(&[1, 1, 4, 2])
        {
            for byte in frame.iter_mut().rev().take(2) {
                *byte = 1;
            }
        }
        self.busy_until[from] = start + frame.len() as u64 * link.ns_per_byte;
        for _ in 0..1 + u64::from(self.random_below(1000) < link.duplication) {
            let extra =
                if self.random_below(1000) < link.reordering { self.random_below(link.delay_ns / 2) } else { 0 };
            self.schedule(self.busy_until[from] + link.delay_ns + extra, 1 - from, frame.clone());
        }
    }

    /// Advances to the next frame or alarm, but not beyond `limit`. Returns whether there was one.
    pub(crate) fn step(&mut self, limit: u64) -> bool {
        for from in 0..2 {
            self.machines[from].block();
            for frame in self.machines[from].take_frames() {
                self.transmit(from, frame);
            }
        }
        let alarms = self.machines.iter().filter_map(|machine| Some(machine.os.wake_time()?.0));
        let next = alarms.chain(self.in_transit.keys().next().map(|key| key.0)).min().filter(|&time| time <= limit);
        self.now = next.unwrap_or(limit).max(self.machines[0].backend.now).max(self.machines[1].backend.now);
        for machine in &mut self.machines {
            machine.advance(self.now - machine.backend.now);
        }
        while let Some(entry) = self.in_transit.first_entry().filter(|entry| entry.key().0 <= self.now) {
            let (to, frame) = entry.remove();
            self.machines[to].inject(frame);
        }
        next.is_some()
    }

    pub(crate) fn run_for(&mut self, ns: u64) {
        let end = self.now + ns;
        while self.step(end) {}
    }
}
