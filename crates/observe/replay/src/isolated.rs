//! A copy of a machine that runs without external I/O. It is used by Orbit tasks (guest functions that run in a forked
//! VM) and by `pollux-lab`.
//!
//! Invariants: packets are dropped, and disk writes go to an in-memory overlay. The clock advances with the number of
//! steps (instructions), so a run of a VM gives the same result on every host. A native machine counts no instructions, so
//! its clock advances with its CPU time.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Range;
use pollux_machine::{CowSnapshot, HeapMemory, Machine, Restore, RestoreBuilder, SnapshotChunks, StopReason};
use pollux_riscv::RiscvMachine;
use pollux_riscv::engine::Engine;
use pollux_riscv::snapshot::SnapshotError;
use pollux_types::{ClockRate, ConsoleId, DiskOp, DiskRequest, DiskStatus, Icount, Input, Output, SlotId, VirtTime};

/// The block size of the write overlay.
const BLOCK_BYTES: usize = 4096;
/// The number of steps between deliveries of console input.
const SLICE_STEPS: u64 = 5_000_000;
/// Limit on unread console output. Older output is dropped.
const MAX_OUTPUT_BYTES: usize = 1 << 20;
/// Limit on the blocks in the write overlay. Further writes fail with an I/O error.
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

type WriteOverlay = BTreeMap<(SlotId, u64), Arc<[u8; BLOCK_BYTES]>>;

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
    block_data: WriteOverlay,
    rng_state: u64,
}

/// A running copy of a machine.
pub struct IsolatedVm<D, M = RiscvMachine> {
    machine: M,
    /// Returns the CPU time in nanoseconds that the machine has used between its steps.
    cpu_clock: fn(&M) -> u64,
    /// Its first and its latest value.
    cpu_ns: Range<u64>,
    disks: D,
    block_data: WriteOverlay,
    /// The latency of each disk request.
    disk_latency_ns: u64,
    completions: VecDeque<(VirtTime, Input)>,
    /// The console for input and output.
    console: ConsoleId,
    console_input: VecDeque<u8>,
    console_output: Vec<u8>,
    rng_state: u64,
    rate: ClockRate,
    /// The icount at which the copy was created.
    start_icount: Icount,
}

impl<D: BaseDisks, M: Machine> IsolatedVm<D, M> {
    /// Takes over `machine`. `seed` determines the entropy that the guest receives.
    pub fn new(machine: M, disks: D, seed: u64) -> Self {
        let rate = ClockRate(STEP_NS << 32);
        let start_icount = machine.icount();
        let mut vm = Self {
            machine,
            cpu_clock: |_| 0,
            cpu_ns: 0..0,
            disks,
            block_data: WriteOverlay::new(),
            disk_latency_ns: 0,
            completions: VecDeque::new(),
            console: ConsoleId::Uart,
            console_input: VecDeque::new(),
            console_output: Vec::new(),
            rng_state: seed | 1,
            rate,
            start_icount,
        };
        let now = vm.machine.time();
        vm.machine.apply(&Input::Clock { time: now, rate });
        for output in vm.machine.pending_requests() {
            vm.handle_output(output);
        }
        vm
    }

    /// For a machine whose steps have no fixed duration. Each nanosecond of `cpu_clock` advances the guest's clock, and
    /// counts as a step.
    #[must_use]
    pub fn with_cpu_clock(self, cpu_clock: fn(&M) -> u64) -> Self {
        let now = cpu_clock(&self.machine);
        Self { cpu_clock, cpu_ns: now..now, ..self }
    }

    pub fn machine(&mut self) -> &mut M {
        &mut self.machine
    }

    #[must_use]
    pub fn time(&self) -> VirtTime {
        self.machine.time()
    }

    /// Returns the number of steps since the copy was created.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.machine.icount().since(self.start_icount).saturating_add(self.cpu_ns.end - self.cpu_ns.start)
    }

    /// Uses `console` instead of the UART.
    pub fn select_console(&mut self, console: ConsoleId) {
        self.console = console;
    }

    /// Returns the number of 4 KiB blocks in the write overlay.
    pub(crate) fn written_blocks(&self) -> usize {
        self.block_data.len()
    }

    /// Queues console input.
    pub fn write_console(&mut self, text: &[u8]) {
        self.console_input.extend(text);
    }

    /// Sets the latency of later disk requests, in nanoseconds.
    pub fn set_disk_latency(&mut self, ns: u64) {
        self.disk_latency_ns = ns;
    }

    /// Returns the console output since the last call.
    pub fn take_console_output(&mut self) -> Vec<u8> {
        core::mem::take(&mut self.console_output)
    }

    /// Runs for `ns` of guest time, or at most `max_steps` steps.
    pub fn run_for(&mut self, ns: u64, max_steps: u64) -> RunResult {
        let until = VirtTime(self.time().0.saturating_add(ns));
        let last = self.steps().saturating_add(max_steps);
        while self.time() < until {
            if self.steps() >= last {
                return RunResult::StepLimit;
            }
            self.feed_console();
            while self.completions.front().is_some_and(|(at, _)| *at <= self.machine.time()) {
                if let Some((_, done)) = &self.completions.pop_front() {
                    self.machine.apply(done);
                }
            }
            let next = self.completions.front().map_or(until, |(at, _)| (*at).min(until));
            let remaining_ns = next.0.saturating_sub(self.time().0);
            let steps = (remaining_ns / STEP_NS + 1).min(SLICE_STEPS);
            match self.run_steps(steps.min(last - self.steps())) {
                StopReason::Limit => {}
                StopReason::Output => self.take_outputs(),
                StopReason::Idle { wake } => {
                    self.take_outputs();
                    let next = wake.map_or(next, |wake| wake.min(next));
                    // Deliver pending console input before advancing the clock.
                    let has_space = self.machine.console_capacity(self.console) > 0;
                    let time = if self.console_input.is_empty() || !has_space { next } else { self.time() };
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

    /// Runs the machine until it accepts inputs again, and applies those that it generates itself.
    fn run_steps(&mut self, steps: u64) -> StopReason {
        let until = self.machine.icount().after(steps);
        let mut reason = self.machine.run(until);
        while self.machine.pipeline().is_some_and(|pipeline| pipeline.is_running()) {
            reason = self.machine.run(until);
        }
        let spent_ns = (self.cpu_clock)(&self.machine).saturating_sub(self.cpu_ns.end);
        if spent_ns > 0 {
            self.cpu_ns.end += spent_ns;
            self.machine
                .apply(&Input::Clock { time: VirtTime(self.time().0.saturating_add(spent_ns)), rate: self.rate });
        }
        while reason != StopReason::Halted
            && let Some(input) = self.machine.preemption_mut().and_then(|preemption| preemption.interrupt(false))
        {
            self.machine.apply(&input);
            // The input may end an idle period.
            reason = StopReason::Output;
        }
        reason
    }

    fn feed_console(&mut self) {
        let capacity = self.machine.console_capacity(self.console).min(self.console_input.len());
        if capacity > 0 {
            let bytes = self.console_input.drain(..capacity).collect();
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
                if self.disk_latency_ns == 0 {
                    self.machine.apply(&done);
                } else {
                    let at = VirtTime(self.time().0.saturating_add(self.disk_latency_ns));
                    self.completions.push_back((at, done));
                }
            }
            Output::EntropyWanted { slot, request, len } => {
                let bytes = (0..len).map(|_| self.random_byte()).collect();
                self.machine.apply(&Input::Entropy { slot, request, bytes });
            }
            Output::Console { console, bytes } if console == self.console => {
                self.console_output.extend(bytes);
                let excess = self.console_output.len().saturating_sub(MAX_OUTPUT_BYTES);
                self.console_output.drain(..excess);
            }
            // Other outputs are dropped.
            Output::Console { .. }
            | Output::Packet { .. }
            | Output::Frames { .. }
            | Output::PowerOff { .. }
            | Output::Reset => {}
        }
    }

    /// Xorshift; the entropy need not be secure.
    fn random_byte(&mut self) -> u8 {
        self.rng_state ^= self.rng_state << 13;
        self.rng_state ^= self.rng_state >> 7;
        self.rng_state ^= self.rng_state << 17;
        (self.rng_state >> 32) as u8
    }

    fn serve_disk(&mut self, DiskRequest { slot, request, op }: DiskRequest) -> Input {
        let mut data = Vec::new();
        let mut succeeded = true;
        match op {
            DiskOp::Read { offset, len } | DiskOp::ReadChecked { offset, len, .. } => {
                data.resize(len as usize, 0);
                succeeded = self.read(slot, offset, &mut data);
                // The original may have reused a block of its volume since the copy was made.
                if let DiskOp::ReadChecked { checksum, .. } = op {
                    succeeded &= pollux_volume::extent_checksum(&data) == checksum;
                }
            }
            DiskOp::Write { offset, data } => succeeded = self.write(slot, offset, &data),
            DiskOp::Zero { offset, len, .. } => {
                // All full blocks share one zero block, because a guest may discard its whole disk.
                let zeros = Arc::new([0; BLOCK_BYTES]);
                let end = offset.saturating_add(len);
                let mut at = offset;
                while at < end && succeeded {
                    let count = (end - at).min(BLOCK_BYTES as u64 - at % BLOCK_BYTES as u64);
                    if count == BLOCK_BYTES as u64 {
                        succeeded = self.insert_block((slot, at / BLOCK_BYTES as u64), zeros.clone());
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
        let first = offset / BLOCK_BYTES as u64;
        let last = (offset + to.len() as u64).div_ceil(BLOCK_BYTES as u64);
        for ((_, block), block_data) in self.block_data.range((slot, first)..(slot, last)) {
            let start = block * BLOCK_BYTES as u64;
            let from = offset.saturating_sub(start);
            let to_at = start.saturating_sub(offset) as usize;
            let count = (BLOCK_BYTES - from as usize).min(to.len() - to_at);
            to[to_at..to_at + count].copy_from_slice(&block_data[from as usize..from as usize + count]);
        }
        is_readable
    }

    fn write(&mut self, slot: SlotId, offset: u64, data: &[u8]) -> bool {
        let mut done = 0;
        while done < data.len() {
            let at = offset + done as u64;
            let block = at / BLOCK_BYTES as u64;
            let from = (at % BLOCK_BYTES as u64) as usize;
            let count = (BLOCK_BYTES - from).min(data.len() - done);
            let mut buffer = [0; BLOCK_BYTES];
            // The disk may end inside a block.
            let is_partial = count < BLOCK_BYTES;
            if is_partial {
                let overlay_block = self.block_data.get(&(slot, block));
                let is_in_overlay = overlay_block.map(|overlay_block| buffer = **overlay_block).is_some();
                let first = block * BLOCK_BYTES as u64;
                if !is_in_overlay && !self.disks.read(slot, first, &mut buffer) {
                    for (index, sector) in (0u64..).zip(buffer.chunks_mut(512)) {
                        let _ = self.disks.read(slot, first + index * 512, sector);
                    }
                }
            }
            buffer[from..from + count].copy_from_slice(&data[done..done + count]);
            if !self.insert_block((slot, block), Arc::new(buffer)) {
                return false;
            }
            done += count;
        }
        true
    }

    /// Returns false if the overlay is full.
    fn insert_block(&mut self, at: (SlotId, u64), block: Arc<[u8; BLOCK_BYTES]>) -> bool {
        let has_space = self.block_data.len() < MAX_WRITTEN_BLOCKS;
        if has_space {
            self.block_data.insert(at, block);
        }
        has_space
    }
}

impl<D: BaseDisks + Clone> IsolatedVm<D> {
    /// Saves the current state.
    pub fn save(&mut self) -> SavedVm<D> {
        let machine = Arc::new(SnapshotChunks::new(&mut self.machine).collect());
        SavedVm { machine, disks: self.disks.clone(), block_data: self.block_data.clone(), rng_state: self.rng_state }
    }
}

impl<D: BaseDisks + Clone> SavedVm<D> {
    /// Starts a new copy from the saved state.
    ///
    /// Fails if the saved state cannot be restored, for example with `NoMemory` if its RAM cannot be allocated.
    pub fn resume(&self, engine: Option<Box<dyn Engine>>) -> Result<IsolatedVm<D>, SnapshotError> {
        let mut builder = RiscvMachine::builder(Box::new(HeapMemory));
        self.machine.iter().try_for_each(|chunk| builder.push(chunk))?;
        let mut machine = builder.finish()?;
        machine.set_engine(engine);
        machine.discard_snapshot();
        let mut vm = IsolatedVm::new(machine, self.disks.clone(), self.rng_state);
        vm.block_data = self.block_data.clone();
        Ok(vm)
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
        IsolatedVm::new(RiscvMachine::new(&config, boot).expect("create the machine"), Disk, 7)
    }

    #[test]
    fn writes_are_private_to_a_copy() {
        let mut first = idle_vm();
        let saved = first.save();
        let mut second = saved.resume(None).expect("resume a copy");
        assert!(first.write(3, 4000, &[9; 200]) && first.write(3, BYTES as u64 - 512, &[8; 512]));
        let mut data = [0; 1024];
        assert!(first.read(3, 3584, &mut data));
        let expected = [[3; 416].as_slice(), &[9; 200], &[3; 408]].concat();
        assert_eq!(data.as_slice(), expected);
        assert!(first.read(3, BYTES as u64 - 1024, &mut data));
        assert_eq!(data.as_slice(), [[3; 512], [8; 512]].concat());
        assert!(second.read(3, 3584, &mut data) && data == [3; 1024]);
        let nested_copy = first.save().resume(None).expect("resume a copy of the copy");
        assert!(
            nested_copy.read(3, 4000, &mut data[..200]) && data[..200] == [9; 200],
            "a copy of a copy inherits its writes"
        );
        assert!(!first.read(3, BYTES as u64, &mut data), "a read beyond the end of the disk must fail");
        second.serve_disk(DiskRequest { slot: 3, request: 1, op: DiskOp::Zero { offset: 0, len: 5000, unmap: true } });
        assert!(second.read(3, 4608, &mut data) && data[..392] == [0; 392] && data[392..] == [3; 632]);
    }

    #[test]
    fn changed_block_of_a_volume_is_an_error() {
        for (byte, expected) in [(3, DiskStatus::Ok), (4, DiskStatus::IoError)] {
            let op =
                DiskOp::ReadChecked { offset: 0, len: 4096, checksum: pollux_volume::extent_checksum(&[byte; 4096]) };
            let done = idle_vm().serve_disk(DiskRequest { slot: 3, request: 1, op });
            assert!(matches!(done, Input::DiskDone { status, .. } if status == expected));
        }
    }

    #[test]
    fn idle_time_is_skipped_deterministically() {
        let saved = idle_vm().save();
        let [first, second] = [(); 2].map(|()| {
            let mut idle_vm = saved.resume(None).expect("resume a copy");
            assert_eq!(idle_vm.run_for(3_600_000_000_000, 1000), RunResult::Reached);
            (idle_vm.time(), idle_vm.steps(), idle_vm.machine().digest())
        });
        assert_eq!(first, second);
        assert!(first.0.0 >= 3_600_000_000_000 && first.1 < 10);
    }
}
