//! Bulk transfers: the data arrives intact, and at the rate that the link allows in virtual time.

use super::frames::{ipv4, ipv6, transport};
use super::link::{LAN, Link, Network, WAN};
use super::machine::{BUFFER_BYTES, MS, SECOND, SHUTDOWN, pattern};
use linux_raw_sys::errno::EAGAIN;
use linux_raw_sys::net::{SO_RCVBUF, SOL_SOCKET, SOL_TCP, TCP_INFO};
use pollux_types::Input;

const MB: usize = 1_000_000;

/// Offsets in `tcp_info`.
const SEND_MSS: usize = 16;
const RTT_US: usize = 68;
const CONGESTION_WINDOW: usize = 80;
const TOTAL_RETRANSMITTED: usize = 100;
const BYTES_ACKNOWLEDGED: usize = 120;

/// One connection, on which each side sends a number of bytes and then shuts down.
struct Transfer {
    network: Network,
    fds: [u64; 2],
    stream: Vec<u8>,
    totals: [usize; 2],
    sent: [usize; 2],
    received: [usize; 2],
    has_ended: [bool; 2],
}

impl Transfer {
    /// Odd seeds use IPv6.
    fn new(link: Link, seed: u64, totals: [usize; 2]) -> Self {
        let mut network = Network::new(link, seed);
        let fds = network.connect(if seed.is_multiple_of(2) { ipv4(1) } else { ipv6(0xfe80, 1) });
        let stream = pattern(0, totals[0].max(totals[1]));
        Self { network, fds, stream, totals, sent: [0; 2], received: [0; 2], has_ended: [false; 2] }
    }

    fn write(&mut self, side: usize) {
        let machine = &mut self.network.machines[side];
        let fd = self.fds[side];
        let total = self.totals[side];
        while self.sent[side] < total {
            let start = self.sent[side];
            match machine.send(fd, &self.stream[start..total.min(start + BUFFER_BYTES)]) {
                Ok(len) => self.sent[side] += len,
                Err(errno) => return assert_eq!(errno, EAGAIN),
            }
            if self.sent[side] == total {
                machine.syscall(SHUTDOWN, &[fd, 1]);
            }
        }
    }

    fn read(&mut self, side: usize) {
        while !self.has_ended[side] {
            match self.network.machines[side].read(self.fds[side], BUFFER_BYTES) {
                Ok(bytes) => {
                    assert!(self.stream[self.received[side]..].starts_with(&bytes), "wrong data");
                    self.received[side] += bytes.len();
                    self.has_ended[side] = bytes.is_empty();
                }
                Err(errno) => return assert_eq!(errno, EAGAIN),
            }
        }
    }

    /// Returns whether the transfer is complete.
    fn run_for(&mut self, ns: u64) -> bool {
        let end = self.network.now + ns;
        loop {
            for side in 0..2 {
                self.write(side);
                self.read(side);
            }
            if (0..2).all(|side| self.totals[1 - side] == 0 || self.has_ended[side]) {
                assert_eq!(self.received, [self.totals[1], self.totals[0]]);
                return true;
            }
            if !self.network.step(end) {
                return false;
            }
        }
    }

    /// Returns the server's goodput in MB/s.
    fn finish(&mut self) -> f64 {
        let start = self.network.now;
        assert!(self.run_for(600 * SECOND), "stalled at {:?} on {:?}", self.received, self.network.link);
        self.totals[0] as f64 * 1000.0 / (self.network.now - start) as f64
    }

    fn info(&mut self, offset: usize) -> u32 {
        self.network.machines[0].option(self.fds[0], SOL_TCP, TCP_INFO, offset)
    }
}

#[test]
fn goodput_is_near_the_bound_of_each_link() {
    // Reno's bound is 1.22 MSS / (RTT sqrt(p)): 0.89 MB/s for 20 ms and 1 % loss.
    for (link, megabytes, min) in [
        (WAN, 60, 60.0),
        (Link { loss: 10, ..WAN }, 8, 0.75),
        (Link { loss: 10, ..LAN }, 10, 25.0),
        (Link { loss: 10, hides_sack: true, ..WAN }, 4, 0.5),
        (Link { reordering: 20, ..WAN }, 10, 8.0),
        (Link { duplication: 100, ..WAN }, 10, 30.0),
        (Link { ns_per_byte: 1000, ..WAN }, 4, 0.85),
    ] {
        let goodput = Transfer::new(link, 0, [megabytes * MB, 0]).finish();
        println!("{goodput:.2} MB/s on {link:?}");
        assert!(goodput >= min, "{goodput:.2} MB/s on {link:?}");
    }
}

#[test]
fn data_survives_all_faults_at_once_in_both_directions() {
    for seed in 0..std::env::var("POLLUX_SEEDS").map_or(48, |seeds| seeds.parse().expect("parse POLLUX_SEEDS")) {
        println!("seed {seed}");
        let mtu = [1500, 1280][seed as usize / 2 % 2];
        let reports_mtu = seed & 4 == 0;
        let hides_sack = seed % 3 == 0;
        let link = Link { loss: seed % 5 * 25, reordering: 100, duplication: 50, mtu, reports_mtu, hides_sack, ..WAN };
        let mut transfer = Transfer::new(link, seed, [300_000, 200_000]);
        if seed % 7 < 2 {
            transfer.network.machines[1].set_option(transfer.fds[1], SOL_SOCKET, SO_RCVBUF, 3000);
        }
        transfer.finish();
        transfer.network.run_for(1000 * SECOND);
        assert!(transfer.network.machines.iter().all(|machine| machine.os.wake_time().is_none()));
    }
}

#[test]
fn path_mtu_is_found_with_and_without_icmp() {
    for (seed, mtu, reports_mtu, mss, limit_ms) in [
        (0, 1420, true, 1380, 150),
        (1, 1420, true, 1360, 150),
        (0, 1420, false, 1240, 1500),
        (0, 600, false, 512, 2500),
    ] {
        let mut transfer = Transfer::new(Link { mtu, reports_mtu, ..WAN }, seed, [50_000, 0]);
        assert!(transfer.run_for(limit_ms * MS), "MTU {mtu}, ICMP {reports_mtu}");
        assert_eq!(transfer.info(SEND_MSS), mss);
    }
}

#[test]
fn lost_tail_is_repaired_before_the_timeout() {
    let mut transfer = Transfer::new(WAN, 0, [5000, 0]);
    transfer.write(0);
    transfer.network.machines[0].take_frames();
    assert!(transfer.run_for(100 * MS));
}

#[test]
fn link_up_resumes_a_transfer_at_once_with_its_window() {
    let mut transfer = Transfer::new(Link { ns_per_byte: 100, ..WAN }, 0, [20 * MB, 0]);
    transfer.run_for(SECOND);
    let window = transfer.info(CONGESTION_WINDOW);
    transfer.network.link.loss = 1000;
    transfer.run_for(4 * SECOND);
    assert_eq!(transfer.info(CONGESTION_WINDOW), 1);
    let before = transfer.received[1];
    transfer.network.link.loss = 0;
    transfer.network.machines[0].apply(&Input::LinkUp { slot: 0 });
    assert!(transfer.info(CONGESTION_WINDOW) >= window);
    assert_eq!(transfer.info(SEND_MSS), 1460, "an outage is no black hole");
    transfer.run_for(100 * MS);
    assert!(transfer.received[1] - before > 500_000, "{} bytes in 100 ms", transfer.received[1] - before);
    transfer.finish();
}

#[test]
fn closed_window_is_probed_until_the_reader_returns() {
    let mut transfer = Transfer::new(WAN, 0, [4 * MB, 0]);
    for _ in 0..20 {
        transfer.write(0);
        transfer.network.run_for(100 * SECOND);
    }
    assert!(transfer.sent[0] < 2 * MB, "the buffers of a stalled connection must not grow");
    // The window update is lost.
    transfer.read(1);
    transfer.network.machines[1].block();
    assert_eq!(transfer.network.machines[1].take_frames().iter().filter_map(|frame| transport(frame)).count(), 1);
    transfer.finish();
}

#[test]
fn tcp_info_describes_the_connection() {
    let mut transfer = Transfer::new(Link { loss: 10, ..WAN }, 0, [MB, 0]);
    transfer.finish();
    transfer.network.run_for(10 * SECOND);
    assert!((20_000..23_000).contains(&transfer.info(RTT_US)));
    assert!((1..30).contains(&transfer.info(TOTAL_RETRANSMITTED)));
    // The FIN counts as one byte.
    assert_eq!(transfer.info(BYTES_ACKNOWLEDGED) as usize, MB + 1);
    assert_eq!(transfer.info(0) as u8, 5, "FIN-WAIT-2");
}
