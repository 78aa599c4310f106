//! A copy of a VM that runs without external I/O, for `pollux debug what-if`, Orbit tasks and `pollux-lab`.
//!
//! Invariants: packets are dropped, and disk writes go to an in-memory overlay. The clock advances with the
//! step count, so a run gives the same result on every host.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use pollux_machine::{Freeze, HeapMemory, Machine, Restore, RestoreBuilder, SnapshotChunks, StopReason};
use pollux_riscv::Computer;
use pollux_riscv::engine::Engine;
use pollux_riscv::snapshot::SnapshotError;
use pollux_types::{ClockRate, ConsoleId, DiskOp, DiskRequest, DiskStatus, Icount, Input, Output, SlotId, VirtTime};

/// The block size of the write overlay.
const BLOCK_BYTES: usize = 4096;
/// The number of steps between deliveries of console input.
const SLICE_STEPS: u64 = 5_000_000;
/// Older unread console output is dropped.
const MAX_OUTPUT_BYTES: usize = 1 << 20;
/// Further writes fail with an I/O error.
const MAX_WRITTEN_BLOCKS: usize = 1 << 22;
/// The guest time per step: 100 million steps a second.
pub const STEP_NS: u64 = 10;

/// Read access to the disks as they were when the copy was made.
pub trait BaseDisks {
    /// Reads from a disk. Returns false on an error.
    #[must_use]
    fn read(&self, slot: SlotId, offset: u64, to: &mut [u8]) -> bool;
}

impl BaseDisks for () {
    fn read(&self, _: SlotId, _: u64, _: &mut [u8]) -> bool {
        false
    }
}

type Written = BTreeMap<(SlotId, u64), Arc<[u8; BLOCK_BYTES]>>;

/// Why [`IsolatedVm::run_for`] returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RunResult {
    /// The time has passed.
    Reached,
    /// The step limit was reached.
    StepLimit,
    /// The guest has powered off.
    Halted,
}

/// A saved state from which any number of copies can resume.
#[derive(Clone)]
pub struct SavedVm<D> {
    machine: Arc<Vec<Vec<u8>>>,
    disks: D,
    written: Written,
    random: u64,
}

/// A running copy of a VM.
pub struct IsolatedVm<D> {
    machine: Computer,
    disks: D,
    written: Written,
    /// The latency of each disk request.
    disk_ns: u64,
    completions: VecDeque<(VirtTime, Input)>,
    /// The console for input and output.
    console: ConsoleId,
    console_input: VecDeque<u8>,
    console_output: Vec<u8>,
    random: u64,
    rate: ClockRate,
    /// The icount at which the copy was created.
    start_icount: Icount,
}

impl<D: BaseDisks> IsolatedVm<D> {
    /// Takes over `machine`. `seed` determines the entropy that the guest receives.
    pub fn new(machine: Computer, disks: D, seed: u64) -> Self {
        let rate = ClockRate(STEP_NS << 32);
        let start_icount = machine.icount();
        let mut idle_vm = Self {
            machine,
            disks,
            written: Written::new(),
            disk_ns: 0,
            completions: VecDeque::new(),
            console: ConsoleId::Uart,
            console_input: VecDeque::new(),
            console_output: Vec::new(),
            random: seed | 1,
            rate,
            start_icount,
        };
        let now = idle_vm.machine.time();
        idle_vm.machine.apply(&Input::Clock { time: now, rate });
        for output in idle_vm.machine.pending_requests() {
            idle_vm.handle_output(output);
        }
        idle_vm
    }

    pub fn machine(&mut self) -> &mut Computer {
        &mut self.machine
    }

    #[must_use]
    pub fn time(&self) -> VirtTime {
        self.machine.time()
    }

    /// Returns the number of steps since the copy was created.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.machine.icount().since(self.start_icount)
    }

    /// Uses `console` instead of the UART.
    pub(crate) fn select_console(&mut self, console: ConsoleId) {
        self.console = console;
    }

    /// Returns the number of 4 KiB blocks in the write overlay.
    pub(crate) fn written_blocks(&self) -> usize {
        self.written.len()
    }

    /// Queues console input.
    pub fn write_console(&mut self, text: &[u8]) {
        self.console_input.extend(text);
    }

    /// Sets the latency of later disk requests, in nanoseconds.
    pub fn set_disk_latency(&mut self, ns: u64) {
        self.disk_ns = ns;
    }

    /// Returns the console output since the last call.
    pub fn take_console_output(&mut self) -> Vec<u8> {
        core::mem::take(&mut self.console_output)
    }

    /// Runs for `ns` of guest time, or at most `max_steps` steps.
    pub fn run_for(&mut self, ns: u64, max_steps: u64) -> RunResult {
        let until = VirtTime(self.time().0.saturating_add(ns));
        let last = self.machine.icount().after(max_steps);
        while self.time() < until {
            if self.machine.icount() >= last {
                return RunResult::StepLimit;
            }
            self.feed_console();
            while self.completions.front().is_some_and(|(at, _)| *at <= self.machine.time()) {
                self.completions.pop_front().iter().for_each(|(_, done)| self.machine.apply(done));
            }
            let next = self.completions.front().map_or(until, |(at, _)| (*at).min(until));
            let left_ns = next.0.saturating_sub(self.time().0);
            let steps = (left_ns / STEP_NS + 1).min(SLICE_STEPS);
            match self.machine.run(self.machine.icount().after(steps).min(last)) {
                StopReason::Limit => {}
                StopReason::Output => self.take_outputs(),
                StopReason::Idle { wake } => {
                    self.take_outputs();
                    let next = wake.map_or(next, |wake| wake.min(next));
                    // Deliver pending console input before advancing the clock.
                    let has_room = self.machine.console_capacity(self.console) > 0;
                    let time = if self.console_input.is_empty() || !has_room { next } else { self.time() };
                    self.machine.apply(&Input::Clock { time, rate: self.rate });
                }
                StopReason::Halted => {
                    self.take_outputs();
                    return RunResult::Halted;
                }
            }
        }
        RunResult::Reached
    }

    fn feed_console(&mut self) {
        let room = self.machine.console_capacity(self.console).min(self.console_input.len());
        if room > 0 {
            let bytes = self.console_input.drain(..room).collect();
            self.machine.apply(&Input::Console { console: self.console, bytes });
        }
    }

    fn take_outputs(&mut self) {
        while let Some(output) = self.machine.take_output() {
            self.handle_output(output);
        }
    }

    fn handle_output(&mut self, output: Output) {
        match output {
            Output::Disk(request) => {
                let done = self.serve_disk(request);
                if self.disk_ns == 0 {
                    self.machine.apply(&done);
                } else {
                    let at = VirtTime(self.time().0.saturating_add(self.disk_ns));
                    self.completions.push_back((at, done));
                }
            }
            Output::EntropyWanted { slot, request, len } => {
                let bytes = (0..len).map(|_| self.random_byte()).collect();
                self.machine.apply(&Input::Entropy { slot, request, bytes });
            }
            Output::Console { console, bytes } if console == self.console => {
                self.console_output.extend(bytes);
                let old = self.console_output.len().saturating_sub(MAX_OUTPUT_BYTES);
                self.console_output.drain(..old);
            }
            // Other outputs are dropped.
            Output::Console { .. } | Output::Packet { .. } | Output::PowerOff { .. } | Output::Reset => {}
        }
    }

    /// Xorshift; the entropy need not be secure.
    fn random_byte(&mut self) -> u8 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random >> 32) as u8
    }

    fn serve_disk(&mut self, DiskRequest { slot, request, op }: DiskRequest) -> Input {
        let (mut data, mut succeeded) = (Vec::new(), true);
        match op {
            DiskOp::Read { offset, len } => {
                data.resize(len as usize, 0);
                succeeded = self.read(slot, offset, &mut data);
            }
            DiskOp::Write { offset, data } => succeeded = self.write(slot, offset, &data),
            DiskOp::Zero { offset, len, .. } => {
                // All full blocks share one zero block, because a guest may discard its whole disk.
                let (zeros, end) = (Arc::new([0; BLOCK_BYTES]), offset.saturating_add(len));
                let mut at = offset;
                while at < end && succeeded {
                    let count = (end - at).min(BLOCK_BYTES as u64 - at % BLOCK_BYTES as u64);
                    if count == BLOCK_BYTES as u64 {
                        succeeded = self.put((slot, at / BLOCK_BYTES as u64), zeros.clone());
                    } else {
                        succeeded = self.write(slot, at, &zeros[..count as usize]);
                    }
                    at += count;
                }
            }
            DiskOp::Flush => {}
        }
        let status = if succeeded { DiskStatus::Ok } else { DiskStatus::IoError };
        let data = if succeeded { data } else { Vec::new() };
        Input::DiskDone { slot, request, status, data }
    }

    fn read(&self, slot: SlotId, offset: u64, to: &mut [u8]) -> bool {
        let is_readable = self.disks.read(slot, offset, to);
        let (first, last) = (offset / BLOCK_BYTES as u64, (offset + to.len() as u64).div_ceil(BLOCK_BYTES as u64));
        for ((_, block), written) in self.written.range((slot, first)..(slot, last)) {
            let start = block * BLOCK_BYTES as u64;
            let (from, to_at) = (offset.saturating_sub(start), start.saturating_sub(offset) as usize);
            let count = (BLOCK_BYTES - from as usize).min(to.len() - to_at);
            to[to_at..to_at + count].copy_from_slice(&written[from as usize..from as usize + count]);
        }
        is_readable
    }

    fn write(&mut self, slot: SlotId, offset: u64, data: &[u8]) -> bool {
        let mut done = 0;
        while done < data.len() {
            let at = offset + done as u64;
            let (block, from) = (at / BLOCK_BYTES as u64, (at % BLOCK_BYTES as u64) as usize);
            let count = (BLOCK_BYTES - from).min(data.len() - done);
            let mut buffer = [0; BLOCK_BYTES];
            // The disk may end inside a block.
            let is_partial = count < BLOCK_BYTES;
            if is_partial {
                let known = self.written.get(&(slot, block));
                let is_readable = known.map(|known| buffer = **known).is_some();
                let first = block * BLOCK_BYTES as u64;
                if !is_readable && !self.disks.read(slot, first, &mut buffer) {
                    for (index, sector) in (0u64..).zip(buffer.chunks_mut(512)) {
                        let _ = self.disks.read(slot, first + index * 512, sector);
                    }
                }
            }
            buffer[from..from + count].copy_from_slice(&data[done..done + count]);
            if !self.put((slot, block), Arc::new(buffer)) {
                return false;
            }
            done += count;
        }
        true
    }

    /// Returns false if the overlay is full.
    fn put(&mut self, at: (SlotId, u64), block: Arc<[u8; BLOCK_BYTES]>) -> bool {
        let has_room = self.written.len() < MAX_WRITTEN_BLOCKS;
        if has_room {
            self.written.insert(at, block);
        }
        has_room
    }
}

impl<D: BaseDisks + Clone> IsolatedVm<D> {
    /// Saves the current state.
    pub fn save(&mut self) -> SavedVm<D> {
        let machine = Arc::new(SnapshotChunks::new(&mut self.machine).collect());
        SavedVm { machine, disks: self.disks.clone(), written: self.written.clone(), random: self.random }
    }
}

impl<D: BaseDisks + Clone> SavedVm<D> {
    /// Starts a new copy from the saved state.
    pub fn resume(&self, engine: Option<Box<dyn Engine>>) -> Result<IsolatedVm<D>, SnapshotError> {
        let mut builder = Computer::builder(Box::new(HeapMemory));
        self.machine.iter().try_for_each(|chunk| builder.push(chunk))?;
        let mut machine = builder.finish()?;
        machine.set_engine(engine);
        machine.thaw();
        let mut idle_vm = IsolatedVm::new(machine, self.disks.clone(), self.random);
        idle_vm.written = self.written.clone();
        Ok(idle_vm)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_machine::Replayable;
    use pollux_riscv::{Boot, Config};

    /// The disk ends inside its third block.
    const BYTES: usize = 2 * BLOCK_BYTES + 512;

    #[derive(Clone)]
    struct Disk;

    impl BaseDisks for Disk {
        fn read(&self, slot: SlotId, offset: u64, to: &mut [u8]) -> bool {
            let end = offset as usize + to.len();
            to.fill(slot);
            end <= BYTES
        }
    }

    fn idle_vm() -> IsolatedVm<Disk> {
        // A loop around `wfi`.
        let image: Vec<u8> = [0x1050_0073u32, 0xffdf_f06f].iter().flat_map(|word| word.to_le_bytes()).collect();
        let config = Config { ram_bytes: 4 << 20, ..Config::default() };
        let boot = Boot::Firmware { image: &image, kernel: None, initrd: None, command_line: "" };
        IsolatedVm::new(Computer::new(&config, boot).expect("a machine"), Disk, 7)
    }

    #[test]
    fn writes_are_private_to_a_copy() {
        let mut one = idle_vm();
        let saved = one.save();
        let mut other = saved.resume(None).expect("a copy");
        assert!(one.write(3, 4000, &[9; 200]) && one.write(3, BYTES as u64 - 512, &[8; 512]));
        let mut seen = [0; 1024];
        assert!(one.read(3, 3584, &mut seen));
        let expected = [[3; 416].as_slice(), &[9; 200], &[3; 408]].concat();
        assert_eq!(seen.as_slice(), expected);
        assert!(one.read(3, BYTES as u64 - 1024, &mut seen));
        assert_eq!(seen.as_slice(), [[3; 512], [8; 512]].concat());
        assert!(other.read(3, 3584, &mut seen) && seen == [3; 1024]);
        let further = one.save().resume(None).expect("a copy");
        assert!(
            further.read(3, 4000, &mut seen[..200]) && seen[..200] == [9; 200],
            "a copy of a copy inherits its writes"
        );
        assert!(!one.read(3, BYTES as u64, &mut seen), "beyond the end of the disk");
        other.serve_disk(DiskRequest { slot: 3, request: 1, op: DiskOp::Zero { offset: 0, len: 5000, unmap: true } });
        assert!(other.read(3, 4608, &mut seen) && seen[..392] == [0; 392] && seen[392..] == [3; 632]);
    }

    #[test]
    fn idle_time_is_skipped_deterministically() {
        let saved = idle_vm().save();
        let [one, other] = [(); 2].map(|()| {
            let mut idle_vm = saved.resume(None).expect("a copy");
            assert_eq!(idle_vm.run_for(3_600_000_000_000, 1000), RunResult::Reached);
            (idle_vm.time(), idle_vm.steps(), idle_vm.machine().digest())
        });
        assert_eq!(one, other);
        assert!(one.0.0 >= 3_600_000_000_000 && one.1 < 10);
    }
}
