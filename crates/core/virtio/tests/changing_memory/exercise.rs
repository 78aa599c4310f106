//! Drives a device whose guest memory may change before every read. The fuzz target `virtio_race` shares this file.
//!
//! Invariants: no panic; bounded work for each event; valid outputs and state.

use pollux_types::{ConsoleId, DiskOp, DiskStatus, GuestAddr, Input, Output};
use pollux_virtio::queue::{MAX_CHAIN_LEN, MAX_QUEUE_SIZE};
use pollux_virtio::{BadAddress, DeviceConfig, GuestMemory, mmio::Slot, net::MAX_FRAME_BYTES};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;

const RAM_BYTES: usize = 0x2000;
const DISK_BYTES: u64 = 1 << 16;
/// Queue N has its descriptors at `N * QUEUE_BYTES`, followed by its rings.
const QUEUE_BYTES: usize = 0x100;
const AVAIL: usize = 0x40;
const USED: usize = 0x80;
const REQUEST: usize = 0x800;
const MAX_READS_PER_EVENT: usize = 8 * MAX_CHAIN_LEN * MAX_QUEUE_SIZE as usize;

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Access {
    Read(usize),
    Write(usize),
    Fence,
}

pub(crate) struct ChangingMemory<'a> {
    bytes: RefCell<Vec<u8>>,
    choices: Cell<&'a [u8]>,
    pub(crate) accesses: RefCell<Vec<Access>>,
}

impl<'a> ChangingMemory<'a> {
    pub(crate) fn new(choices: &'a [u8]) -> Self {
        Self { bytes: vec![0; RAM_BYTES].into(), choices: choices.into(), accesses: RefCell::default() }
    }

    fn choose(&self) -> u8 {
        let (first, rest) = self.choices.get().split_first().unwrap_or((&0, &[]));
        self.choices.set(rest);
        *first
    }

    /// Resets the device, and gives each queue a valid chain: 528 bytes to read, and 513 to write.
    pub(crate) fn start_driver(&mut self, slot: &mut Slot) {
        let mut writes = vec![(0x70, 0)];
        self.bytes.get_mut().fill(0);
        for queue in 0..slot.chip().queue_count() {
            let at = queue * QUEUE_BYTES;
            let chain = [REQUEST as u64, 528 | 1 << 32 | 1 << 48, 0x1000, 513 | 2 << 32].map(u64::to_le_bytes);
            self.bytes.get_mut()[at..at + 32].copy_from_slice(chain.as_flattened());
            self.bytes.get_mut()[at + AVAIL + 2] = 1;
            writes.extend([(0x30, queue), (0x38, 4), (0x80, at), (0x90, at + AVAIL), (0xa0, at + USED), (0x44, 1)]);
        }
        for (register, value) in writes.into_iter().chain([(0x70, 15)]) {
            slot.write(0, register, 4, value as u64, self, &mut VecDeque::new());
        }
    }
}

fn range(GuestAddr(addr): GuestAddr, len: u64) -> Result<Range<usize>, BadAddress> {
    let end = addr.checked_add(len).filter(|end| *end <= RAM_BYTES as u64);
    end.map(|end| addr as usize..end as usize).ok_or(BadAddress { addr, len })
}

impl GuestMemory for ChangingMemory<'_> {
    fn contains(&self, addr: GuestAddr, len: u64) -> bool {
        range(addr, len).is_ok()
    }

    fn read(&self, addr: GuestAddr, to: &mut [u8]) -> Result<(), BadAddress> {
        let bytes = &mut self.bytes.borrow_mut()[range(addr, to.len() as u64)?];
        if self.choose() >= 0xe0 && !bytes.is_empty() {
            bytes[usize::from(self.choose()) % bytes.len()] ^= self.choose() >> (self.choose() % 8);
        }
        to.copy_from_slice(bytes);
        self.accesses.borrow_mut().push(Access::Read(addr.0 as usize));
        assert!(self.accesses.borrow().len() < MAX_READS_PER_EVENT, "the device does not finish");
        Ok(())
    }

    fn write(&mut self, addr: GuestAddr, from: &[u8]) -> Result<(), BadAddress> {
        self.bytes.get_mut()[range(addr, from.len() as u64)?].copy_from_slice(from);
        self.accesses.get_mut().push(Access::Write(addr.0 as usize));
        Ok(())
    }

    fn fence(&self) {
        self.accesses.borrow_mut().push(Access::Fence);
    }
}

/// Returns the completion of the oldest request, or else an input that the device accepts.
fn next_input(slot: &Slot, config: &DeviceConfig, len: usize) -> Input {
    match (slot.chip().pending_requests(0).first(), config) {
        (Some(Output::Disk(pending)), _) => {
            let data = vec![1; if let DiskOp::Read { len, .. } = pending.op { len as usize } else { 0 }];
            Input::DiskDone { slot: 0, request: pending.request, status: DiskStatus::Ok, data }
        }
        (Some(&Output::EntropyWanted { request, .. }), _) => Input::Entropy { slot: 0, request, bytes: vec![1; len] },
        (_, DeviceConfig::Net { .. }) => Input::Packet { slot: 0, frame: vec![1; len] },
        (_, DeviceConfig::PowerButton) => Input::PowerButton,
        _ => Input::Console { console: ConsoleId::Virtio(0), bytes: vec![1; len] },
    }
}

/// Takes the device, the events and the changes of memory from `choices`. Returns the number of outputs.
pub(crate) fn exercise(choices: &[u8]) -> usize {
    let mut memory = ChangingMemory::new(choices);
    let config = match memory.choose() % 8 {
        0 => DeviceConfig::Console,
        1 => DeviceConfig::Rng,
        2 => DeviceConfig::PowerButton,
        3 => DeviceConfig::OrbitPort,
        4 | 5 => DeviceConfig::Net { mac: [2; 6] },
        _ => DeviceConfig::Block { bytes: DISK_BYTES, read_only: false, serial: "disk".into() },
    };
    let mut slot = Slot::new(&config);
    let mut outputs = VecDeque::new();
    while !memory.choices.get().is_empty() {
        let event = memory.choose();
        let value = memory.choose();
        let queue = usize::from(value) % slot.chip().queue_count();
        match event % 8 {
            _ if !slot.is_driver_ok() => memory.start_driver(&mut slot),
            0 => _ = slot.can_receive_packet(&memory),
            // A request type, and a length that suits it.
            1 => {
                let bytes = memory.bytes.get_mut();
                bytes[REQUEST] = value % 16;
                [bytes[8], bytes[9]] = if value % 16 > 8 { [32, 0] } else { [16, 2] };
            }
            2..=4 => {
                let index = &mut memory.bytes.get_mut()[queue * QUEUE_BYTES + AVAIL + 2];
                *index = index.wrapping_add(1);
                slot.write(0, 0x50, 4, queue as u64, &mut memory, &mut outputs);
            }
            _ => slot.handle_input(0, &next_input(&slot, &config, usize::from(value) * 4), &mut memory, &mut outputs),
        }
        // This includes the ranges and sizes of the disk's requests.
        assert!(slot.matches_config(&config), "a backup would reject this state");
        memory.accesses.get_mut().clear();
    }
    assert!(
        !outputs.iter().any(|output| matches!(output, Output::Packet { frame, .. } if frame.len() > MAX_FRAME_BYTES))
    );
    outputs.len()
}
