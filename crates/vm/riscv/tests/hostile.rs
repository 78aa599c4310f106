//! A seeded hostile guest that writes random registers, rings and descriptors, with a host that responds
//! randomly. The board must not panic, must keep its outputs and memory bounded, and must be deterministic.
//!
//! A failure prints the seed. `HOSTILE_SEED=n cargo test -p pollux-riscv hostile::` reruns it.

use crate::harness::driver::*;
use crate::harness::{Random, bounds};
use pollux_riscv::board::{CLINT_BASE, FINISHER_BASE, PLIC_BASE, RTC_BASE, UART_BASE};
use pollux_riscv::{DeviceConfig, RAM_BASE};
use pollux_types::{ClockRate, ConsoleId, DiskRequest, DiskStatus, GuestAddr, Input, Output, VirtTime};

const SEEDS: u64 = 5000;
const ACTIONS: u64 = 60;
const SLOTS: u64 = 5;
const QUEUE_SIZES: [u16; 6] = [1, 2, 4, 8, 16, 256];
const DISK_BYTES: u64 = 1 << 20;

fn devices() -> Vec<DeviceConfig> {
    vec![
        DeviceConfig::Block { bytes: DISK_BYTES, read_only: false, serial: "hostile".into() },
        DeviceConfig::Net { mac: [2; 6] },
        DeviceConfig::Rng,
        DeviceConfig::Console,
        DeviceConfig::Empty,
    ]
}

/// FNV-1a. The choice of hash is arbitrary.
fn hash(seed: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(seed, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

/// The hostile guest and its simulated host.
struct HostileGuest {
    fixture: BoardFixture,
    random: Random,
    rings: Vec<Ring>,
    host: bounds::SimulatedHost,
    output_hash: u64,
    last_output: Option<Output>,
}

impl HostileGuest {
    fn new(seed: u64) -> Self {
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        let mut fixture = BoardFixture::new(devices());
        let mut rings = Vec::new();
        for (slot, queues) in [(0, 1), (1, 2), (2, 1), (3, 2)] {
            let size = QUEUE_SIZES[random.below(6) as usize];
            rings.extend(fixture.init_device(slot, queues, size));
        }
        Self { fixture, random, rings, host: bounds::SimulatedHost::default(), output_hash: 0, last_output: None }
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.random.below(n) == 0
    }

    /// Returns a random address, usually in RAM, with a bias towards the rings and the edges.
    fn random_addr(&mut self) -> u64 {
        match self.random.below(16) {
            0 => self.random.below(u64::MAX),
            1 => u64::MAX - self.random.below(64),
            2 => RAM_BASE.wrapping_add(self.random.below(64)).wrapping_sub(32),
            3 => RAM_END + 32 - self.random.below(64),
            4 => self.random.below(RAM_BASE),
            5..8 => RAM_BASE + self.random.below(0x2_0000),
            _ => RAM_BASE + self.random.below(RAM_BYTES - 0x1000),
        }
    }

    /// Returns a random length, usually small or sector-sized and occasionally huge.
    fn random_len(&mut self) -> u32 {
        match self.random.below(12) {
            0 => self.random.below(1 << 32) as u32,
            1 => u32::MAX - self.random.below(16) as u32,
            2 => self.random.below(1 << 20) as u32,
            3 => 0,
            4..7 => 512 * self.random.below(8) as u32 + self.random.below(2) as u32,
            _ => self.random.below(64) as u32,
        }
    }

    fn write_random_bytes(&mut self) {
        let addr = self.random_addr();
        let bytes: Vec<u8> = (0..=self.random.below(24)).map(|_| self.random.below(256) as u8).collect();
        // Outside RAM nothing is written, as a hart's store would fault.
        let _ = self.fixture.ram.write(GuestAddr(addr), &bytes);
    }

    fn write_desc(&mut self, index: usize) {
        let size = u64::from(self.rings[index].size);
        let flags = match self.random.below(8) {
            0 => self.random.below(1 << 16) as u16,
            1 => DESC_INDIRECT,
            2..6 => DESC_NEXT,
            _ => 0,
        };
        let buf = Buf { addr: self.random_addr(), len: self.random_len(), writable: self.one_in(2) };
        let next = if self.one_in(20) { self.random.below(1 << 16) } else { self.random.below(size) };
        let at = self.random.below(size) as u16;
        self.rings[index].write_desc(&mut self.fixture.ram, at, buf, flags, next as u16);
    }

    /// Submits a disk request with a valid header, so that some requests pass validation.
    fn submit_valid_disk_request(&mut self) {
        let kind = [0u32, 1, 1, 4, 8, 3, 11, 13][self.random.below(8) as usize];
        let mut header = [&kind.to_le_bytes()[..], &[0; 4], &self.random.below(2100).to_le_bytes()].concat();
        if matches!(kind, 11 | 13) {
            // The range to zero follows the header.
            let sectors = self.random.below(200) as u32;
            let flags = self.random.below(3) as u32;
            let range = [self.random.below(2100), u64::from(sectors) | u64::from(flags) << 32];
            header.extend(range.iter().flat_map(|word| word.to_le_bytes()));
        }
        let at = RAM_BASE + 0x20_0000 + 32 * self.random.below(64);
        self.fixture.ram.write(GuestAddr(at), &header).unwrap();
        let len = 512 * (1 + self.random.below(4)) as u32;
        let data = Buf { addr: RAM_BASE + self.random.below(RAM_BYTES / 2), len, writable: kind != 1 };
        let status = Buf { addr: self.random_addr(), len: 1, writable: true };
        if self.rings[0].size >= 4 {
            let head = Buf { addr: at, len: header.len() as u32, writable: false };
            let bufs = if header.len() > 16 { vec![head, status] } else { vec![head, data, status] };
            self.rings[0].offer(&mut self.fixture, &bufs);
            self.rings[0].kick(&mut self.fixture);
        }
    }

    /// Submits a chain of valid buffers on a random queue.
    fn submit_valid_chain(&mut self) {
        let index = self.random.below(self.rings.len() as u64) as usize;
        let writable = self.one_in(2);
        let count = 1 + self.random.below(3).min(u64::from(self.rings[index].size) - 1);
        let buf = |random: &mut Random| {
            let len = 10 + random.below(700) as u32;
            Buf { addr: RAM_BASE + 0x20_0000 + random.below(0x10_0000), len, writable }
        };
        let bufs: Vec<Buf> = (0..count).map(|_| buf(&mut self.random)).collect();
        self.rings[index].offer_and_kick(&mut self.fixture, &bufs);
    }

    fn kick_with_random_descriptors(&mut self) {
        let index = self.random.below(self.rings.len() as u64) as usize;
        for _ in 0..self.random.below(4) {
            self.write_desc(index);
        }
        for _ in 0..self.random.below(6) {
            let size = u64::from(self.rings[index].size);
            let head = if self.one_in(20) { self.random.below(1 << 16) } else { self.random.below(size) };
            self.rings[index].offer_head(&mut self.fixture.ram, head as u16);
        }
        if self.one_in(30) {
            let at = self.rings[index].avail + 2;
            self.fixture.ram.write_u16(GuestAddr(at), self.random.below(1 << 16) as u16).unwrap();
        }
        self.rings[index].kick(&mut self.fixture);
    }

    fn reinitialize_device(&mut self) {
        let (slot, queues) = [(0, 1), (1, 2), (2, 1), (3, 2)][self.random.below(4) as usize];
        let size = QUEUE_SIZES[self.random.below(6) as usize];
        self.rings.retain(|ring| ring.slot != slot);
        let rings = self.fixture.init_device(slot, queues, size);
        // The disk's ring must stay at index 0.
        let at = if slot == 0 { 0 } else { self.rings.len() };
        self.rings.splice(at..at, rings);
    }

    fn access_virtio_register(&mut self) {
        let offset = if self.one_in(4) { self.random.below(0x200) } else { 4 * self.random.below(0x42) };
        let addr = pollux_riscv::board::VIRTIO_BASE + 0x1000 * self.random.below(SLOTS) + offset;
        let value = match self.random.below(4) {
            0 => self.random.below(1 << 32),
            1 => self.random_addr(),
            _ => self.random.below(16),
        };
        self.load_or_store(addr, value);
    }

    fn access_platform_device(&mut self) {
        let base =
            [CLINT_BASE, PLIC_BASE, UART_BASE, RTC_BASE, FINISHER_BASE, 0, 0x1000][self.random.below(7) as usize];
        let window = [16, 0x100, 0x1_0000, 0x60_0000][self.random.below(4) as usize];
        let addr = base + self.random.below(window);
        let value = self.random.below(u64::MAX);
        // The finisher halts the machine, so access it rarely.
        if base != FINISHER_BASE || self.one_in(50) {
            self.load_or_store(addr, value);
        }
    }

    fn load_or_store(&mut self, addr: u64, value: u64) {
        let bytes = [1, 2, 4, 4, 4, 8][self.random.below(6) as usize];
        if self.one_in(2) {
            self.output_hash = hash(self.output_hash, &self.fixture.load(addr, bytes).unwrap_or(!0).to_le_bytes());
        } else {
            self.fixture.store(addr, bytes, value);
        }
    }

    /// Applies a random input, which may be unsolicited.
    fn inject_input(&mut self) {
        let bytes = |random: &mut Random, max: u64| -> Vec<u8> {
            (0..random.below(max)).map(|_| random.below(256) as u8).collect()
        };
        let slot = self.random.below(9) as u8;
        let input = match self.random.below(8) {
            0 => Input::Packet { slot, frame: bytes(&mut self.random, 2000) },
            1 => Input::Packet { slot: 1, frame: bytes(&mut self.random, 100) },
            2 => Input::Console { console: ConsoleId::Virtio(slot), bytes: bytes(&mut self.random, 300) },
            3 => Input::Console { console: ConsoleId::Uart, bytes: bytes(&mut self.random, 100) },
            4 => {
                let request = self.random.below(40);
                let data = bytes(&mut self.random, 600);
                Input::DiskDone { slot, request, status: DiskStatus::Ok, data }
            }
            5 => Input::Entropy { slot, request: self.random.below(40), bytes: bytes(&mut self.random, 600) },
            6 => Input::Clock { time: VirtTime(self.random.below(u64::MAX)), rate: ClockRate::default() },
            _ => return self.complete_request(),
        };
        self.host.remove_completed(&input);
        self.fixture.apply(&input);
    }

    /// Completes a pending or already completed request, sometimes with an error or a wrong length.
    fn complete_request(&mut self) {
        let nth = self.random.below(1 << 32) as usize;
        let is_duplicate = self.one_in(5);
        let fill = self.random.below(256) as u8;
        let status = if self.one_in(8) { DiskStatus::IoError } else { DiskStatus::Ok };
        let has_wrong_length = self.one_in(10);
        let len = |requested: u32| if has_wrong_length { requested / 2 + 1 } else { requested };
        if let Some(input) = self.host.next_completion(nth, is_duplicate, status, fill, len) {
            self.fixture.apply(&input);
        }
    }

    /// Checks that the outputs are within bounds.
    fn check_outputs(&mut self) {
        for output in bounds::take_checked_outputs(&mut self.fixture, DISK_BYTES) {
            match &output {
                Output::Packet { slot: 1, .. }
                | Output::Disk(DiskRequest { slot: 0, .. })
                | Output::EntropyWanted { slot: 2, .. }
                | Output::Console { .. }
                | Output::PowerOff { .. }
                | Output::Reset => {}
                other => panic!("output from a nonexistent device: {other:?}"),
            }
            self.output_hash = hash(self.output_hash, format!("{output:?}").as_bytes());
            self.last_output = Some(output.clone());
            self.host.record_request(&output);
        }
        self.host.assert_pending_matches(&self.fixture);
    }

    fn perform_random_action(&mut self) {
        match self.random.below(24) {
            0..3 => self.kick_with_random_descriptors(),
            3..7 => self.submit_valid_chain(),
            7..10 => self.submit_valid_disk_request(),
            10..14 => self.inject_input(),
            14..16 => self.complete_request(),
            16..18 => self.access_virtio_register(),
            18..20 => self.access_platform_device(),
            20 => self.write_random_bytes(),
            21 => self.fixture.save_and_restore(),
            22 => {
                _ = (
                    self.fixture.board.can_receive_packet(&self.fixture.ram, 1),
                    self.fixture.board.pending_interrupts(0),
                )
            }
            _ => self.reinitialize_device(),
        }
        self.fixture.now = VirtTime(self.fixture.now.0 + self.random.below(1 << 40));
        self.check_outputs();
    }

    /// Hashes the outputs, the board state and the rings.
    fn digest(&self) -> u64 {
        let state = self.fixture.board.save().into_iter().fold(self.output_hash, |h, (_, _, bytes)| hash(h, &bytes));
        // Hash only the start of RAM, which holds the rings. Hashing all of RAM would cost more than the rest of the
        // test.
        hash(state, self.fixture.ram.slice(GuestAddr(RAM_BASE), 0x4_0000).unwrap())
    }
}

fn run(seed: u64) -> u64 {
    let mut guest = HostileGuest::new(seed);
    for _ in 0..ACTIONS {
        guest.perform_random_action();
    }
    guest.digest()
}

#[test]
fn hostile_guest_cannot_break_board() {
    if let Some(seed) = std::env::var("HOSTILE_SEED").ok().and_then(|seed| seed.parse().ok()) {
        run(seed);
        return;
    }
    for seed in 0..SEEDS {
        if std::panic::catch_unwind(|| run(seed)).is_err() {
            panic!("to reproduce: HOSTILE_SEED={seed} cargo test -p pollux-riscv hostile::");
        }
    }
}

#[test]
fn same_seed_gives_same_state() {
    for seed in (0..SEEDS).step_by(10) {
        assert_eq!(run(seed), run(seed), "seed {seed}");
    }
    assert_ne!(run(1), run(2), "different seeds must give different digests");
}

#[test]
fn generator_exercises_every_device() {
    let mut frames = 0;
    let mut disk = 0;
    let mut entropy = 0;
    let mut console = 0;
    let mut completed = 0;
    let mut needs_reset = [0; 4];
    for seed in 0..SEEDS / 10 {
        let mut guest = HostileGuest::new(seed);
        for _ in 0..ACTIONS {
            guest.perform_random_action();
            let last = guest.last_output.take();
            match last {
                Some(Output::Packet { .. }) => frames += 1,
                Some(Output::Disk(_)) => disk += 1,
                Some(Output::EntropyWanted { .. }) => entropy += 1,
                Some(Output::Console { .. }) => console += 1,
                _ => {}
            }
        }
        for (slot, count) in needs_reset.iter_mut().enumerate() {
            *count += u32::from(guest.fixture.status(slot as u8) & STATUS_NEEDS_RESET != 0);
        }
        completed += guest.rings.iter_mut().map(|ring| ring.take_used(&guest.fixture).len()).sum::<usize>();
    }
    let counts = [frames, disk, entropy, console, completed];
    assert!(counts.iter().all(|count| *count > 50), "{counts:?}");
    assert!(needs_reset.iter().all(|count| *count > 50), "{needs_reset:?}");
}
