//! A hostile guest driver for one virtio device, and a host that responds arbitrarily. All virtio targets use
//! it.
//!
//! The input selects register accesses, the contents of rings, descriptors and buffers, the host's inputs,
//! and when the board is saved and restored. Valid chains and request headers take only a few input bytes, so
//! the fuzzer reaches the code behind them.
//!
//! Invariants: no panic; the output of one notification and the data that the device buffers are bounded;
//! disk requests lie within the disk; the board and the host agree on the pending requests across resets; a
//! restored board has the same state.

use crate::driver::*;
use crate::{Choices, bounds};
use pollux_riscv::board::{Board, VIRTIO_BASE};
use pollux_riscv::{DeviceConfig, RAM_BASE};
use pollux_types::{ClockRate, ConsoleId, DiskRequest, DiskStatus, GuestAddr, Input, Output, VirtTime};

/// The size of the disk.
pub const DISK_BYTES: u64 = 1 << 20;
/// The maximum number of actions per input. Longer inputs are slow and find nothing more.
const MAX_ACTIONS: usize = 200;
/// The address of the buffers of valid chains.
const BUFFER_BASE: u64 = RAM_BASE + 0x20_0000;

struct HostileDriver<'a> {
    choices: Choices<'a>,
    test_board: BoardFixture,
    queues: u32,
    rings: Vec<Ring>,
    host: bounds::SimulatedHost,
}

/// Runs the actions in `bytes` against a board with `device`, which has `queues` virtqueues, in slot 0.
pub fn run(bytes: &[u8], device: DeviceConfig, queues: u32) {
    let mut guest = HostileDriver {
        choices: Choices(bytes),
        test_board: BoardFixture::new(vec![device]),
        queues,
        rings: Vec::new(),
        host: bounds::SimulatedHost::default(),
    };
    guest.restart();
    for _ in 0..MAX_ACTIONS {
        if guest.choices.is_empty() {
            break;
        }
        guest.step();
        guest.check_outputs();
    }
    guest.check_restored();
}

impl HostileDriver<'_> {
    fn step(&mut self) {
        match self.choices.below(16) {
            0 => self.offer_valid_chain(),
            1 => self.offer_block_request(),
            2 => self.complete_request(),
            3 => self.inject_packet(),
            4 => self.inject_console_input(),
            5 => self.inject_entropy(),
            6 => self.write_descriptor(),
            7 => self.offer(),
            8 => self.kick(),
            9 => self.write_register(),
            10 => self.read_register(),
            11 => self.write_memory(),
            12 => self.test_board.save_and_restore(),
            13 => self.restart(),
            14 => self.inject_disk_completion(),
            _ => self.poll_board(),
        }
    }

    /// Resets the device and negotiates correctly, with a ring size from the input.
    fn restart(&mut self) {
        let size = 1 << self.choices.below(9);
        self.rings = self.test_board.init_device(0, self.queues, size);
    }

    fn choose_ring(&mut self) -> usize {
        self.choices.below(u64::from(self.queues)) as usize
    }

    /// Returns an address near a buffer, near a ring, at an edge of RAM, or anywhere.
    fn choose_addr(&mut self) -> u64 {
        match self.choices.below(8) {
            0..3 => BUFFER_BASE + self.choices.below(0x1_0000),
            3 | 4 => RAM_BASE + self.choices.below(0x1_0000),
            5 => RAM_END.wrapping_sub(self.choices.below(0x100)),
            6 => RAM_BASE.wrapping_sub(self.choices.below(0x100)),
            _ => self.choices.u64(),
        }
    }

    fn choose_len(&mut self) -> u32 {
        match self.choices.below(6) {
            0 => self.choices.u32(),
            1 => 512 * u32::from(self.choices.u8()),
            2 => u32::from(self.choices.u16()),
            _ => u32::from(self.choices.u8()),
        }
    }

    /// Offers a valid descriptor chain with arbitrary contents, and notifies the device.
    fn offer_valid_chain(&mut self) {
        let ring = self.choose_ring();
        let count = 1 + self.choices.below(4).min(u64::from(self.rings[ring].size) - 1);
        let readable = self.choices.below(count + 1);
        let buf = |i: u64, choices: &mut Choices<'_>| {
            let len = u32::from(choices.u16()) % 5000;
            Buf { addr: BUFFER_BASE + 0x1_0000 * i, len, writable: i >= readable }
        };
        let bufs: Vec<Buf> = (0..count).map(|i| buf(i, &mut self.choices)).collect();
        self.rings[ring].offer_and_kick(&mut self.test_board, &bufs);
    }

    /// Offers a block request, whose type and sector may be invalid.
    fn offer_block_request(&mut self) {
        let kind = self.choices.u8();
        let kind = if kind < 0x40 { [0u32, 1, 4, 8, 11, 13][usize::from(kind) % 6] } else { u32::from(kind) };
        let sector = match self.choices.below(8) {
            0 => self.choices.u64(),
            _ => self.choices.below(2100),
        };
        let header = [&kind.to_le_bytes()[..], &[0; 4], &sector.to_le_bytes()].concat();
        let at = BUFFER_BASE + 0x8_0000 + 16 * self.choices.below(16);
        self.write(at, &header);
        let head = Buf { addr: at, len: 16, writable: false };
        let addr = BUFFER_BASE + self.choices.below(0x1_0000);
        let len = self.choose_len();
        let mut data = Buf { addr, len, writable: kind != 1 };
        if matches!(kind, 11 | 13) {
            // The range of a discard or write-zeroes request.
            let sectors = u64::from(self.choices.u16());
            let flags = u64::from(self.choices.u8() % 3);
            let range = [self.choices.below(2100), sectors | flags << 32].map(u64::to_le_bytes).concat();
            data = Buf { addr: BUFFER_BASE + 0xa_0000, len: 16, writable: false };
            self.write(data.addr, &range);
        }
        let status = Buf { addr: BUFFER_BASE + 0x9_0000, len: 1 + self.choices.below(2) as u32, writable: true };
        let ring = self.choose_ring();
        if self.rings[ring].size >= 4 {
            let bufs = if len == 0 { vec![head, status] } else { vec![head, data, status] };
            self.rings[ring].offer_and_kick(&mut self.test_board, &bufs);
        }
    }

    fn write_descriptor(&mut self) {
        let ring = self.choose_ring();
        let size = u64::from(self.rings[ring].size);
        let index = self.choices.below(size) as u16;
        let flags = u16::from(self.choices.u8() & 15);
        let buf = Buf { addr: self.choose_addr(), len: self.choose_len(), writable: false };
        let next = if self.choices.one_in(8) { self.choices.u16() } else { self.choices.below(size) as u16 };
        // Sometimes write the descriptor to the buffer area, where it can serve as an indirect table.
        let at = if self.choices.one_in(3) { BUFFER_BASE } else { self.rings[ring].desc } + 16 * u64::from(index);
        let fields = [&buf.addr.to_le_bytes()[..], &buf.len.to_le_bytes(), &flags.to_le_bytes(), &next.to_le_bytes()];
        self.write(at, &fields.concat());
    }

    fn offer(&mut self) {
        let ring = self.choose_ring();
        let head = if self.choices.one_in(8) {
            self.choices.u16()
        } else {
            self.choices.below(u64::from(self.rings[ring].size)) as u16
        };
        self.rings[ring].offer_head(&mut self.test_board.ram, head);
    }

    fn kick(&mut self) {
        let ring = self.choose_ring();
        self.rings[ring].kick(&mut self.test_board);
    }

    /// A write outside RAM is dropped, as a hart's store would fault.
    fn write(&mut self, addr: u64, bytes: &[u8]) {
        let _ = self.test_board.ram.write(GuestAddr(addr), bytes);
    }

    fn write_memory(&mut self) {
        let addr = self.choose_addr();
        let bytes = self.choices.bytes();
        self.write(addr, bytes);
    }

    fn choose_register(&mut self) -> (u64, u8) {
        if self.choices.one_in(4) {
            (VIRTIO_BASE + self.choices.below(0x1000), 1 << self.choices.below(4))
        } else {
            (VIRTIO_BASE + 4 * self.choices.below(0x48), 4)
        }
    }

    fn write_register(&mut self) {
        let (addr, bytes) = self.choose_register();
        let value = match self.choices.below(3) {
            0 => u64::from(self.choices.u8()),
            1 => self.choose_addr(),
            _ => self.choices.u64(),
        };
        self.test_board.store(addr, bytes, value);
    }

    fn read_register(&mut self) {
        let (addr, bytes) = self.choose_register();
        self.test_board.load(addr, bytes);
    }

    fn poll_board(&mut self) {
        self.test_board.now = VirtTime(self.test_board.now.0.saturating_add(u64::from(self.choices.u32())));
        let board = &self.test_board.board;
        let _ = (
            board.can_receive_packet(&self.test_board.ram, 0),
            board.console_capacity(ConsoleId::Virtio(0)),
            board.pending_interrupts(0),
        );
        let rate = ClockRate(self.choices.u64());
        self.test_board.apply(&Input::Clock { time: self.test_board.now, rate });
    }

    fn inject_packet(&mut self) {
        let len = usize::from(self.choices.u16()) % 2000;
        let frame = vec![self.choices.u8(); len];
        self.test_board.apply(&Input::Packet { slot: 0, frame });
    }

    fn inject_console_input(&mut self) {
        let bytes = vec![b'x'; usize::from(self.choices.u16()) % 5000];
        self.test_board.apply(&Input::Console { console: ConsoleId::Virtio(0), bytes });
    }

    fn inject_entropy(&mut self) {
        let request = u64::from(self.choices.u8());
        let bytes = self.choices.bytes().to_vec();
        self.unsolicited_input(&Input::Entropy { slot: 0, request, bytes });
    }

    /// Completes a request that may not exist.
    fn inject_disk_completion(&mut self) {
        let request = u64::from(self.choices.u8());
        let data = self.choices.bytes().to_vec();
        let status = if self.choices.one_in(3) { DiskStatus::IoError } else { DiskStatus::Ok };
        self.unsolicited_input(&Input::DiskDone { slot: 0, request, status, data });
    }

    fn unsolicited_input(&mut self, input: &Input) {
        self.host.remove_completed(input);
        self.test_board.apply(input);
    }

    /// Completes a pending or an earlier request, possibly with the wrong length.
    fn complete_request(&mut self) {
        let nth = usize::from(self.choices.u8());
        let selector = self.choices.u8();
        let status = if selector & 6 == 6 { DiskStatus::IoError } else { DiskStatus::Ok };
        let len = |requested: u32| if selector & 0xc0 == 0xc0 { requested / 2 + 1 } else { requested };
        if let Some(input) = self.host.next_completion(nth, selector & 1 != 0, status, selector, len) {
            self.test_board.apply(&input);
        }
    }

    /// Checks that the device's outputs are valid and bounded.
    fn check_outputs(&mut self) {
        for output in bounds::take_checked_outputs(&mut self.test_board, DISK_BYTES) {
            match &output {
                Output::Packet { slot: 0, .. }
                | Output::Disk(DiskRequest { slot: 0, .. })
                | Output::EntropyWanted { slot: 0, .. }
                | Output::Console { console: ConsoleId::Virtio(0), .. } => {}
                other => panic!("unexpected output from this device: {other:?}"),
            }
            self.host.record_request(&output);
        }
        self.host.assert_pending_matches(&self.test_board);
    }

    fn check_restored(&mut self) {
        let before = self.test_board.board.save();
        self.test_board.save_and_restore();
        assert!(before == Board::save(&self.test_board.board), "the restored board differs");
    }
}
