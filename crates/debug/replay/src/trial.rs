//! A copy of a VM that runs on apart from the world: what would become of it, if this or that were done?
//!
//! ```text
//!  Saved (a machine and what was written to its disks) ─► Trial ─► type, let time pass, look into it ─► drop it
//! ```
//!
//! Invariants: what it says reaches nobody, and what it writes is kept beside its disks, which stay as they are. Its clock is
//! its own and goes by its steps, so that the same done to the same copy comes to the same, on any host. What it may take is
//! bounded by whoever lets it run.
//!
//! Not here: where the disks are, and what is made of it (`pollux debug what-if`, `pollux-lab`).

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use pollux_machine::{Build, Freeze, Machine, OwnMemory, Pieces, Restore, Stop};
use pollux_riscv::Computer;
use pollux_riscv::engine::Engine;
use pollux_riscv::snapshot::SnapshotError;
use pollux_types::{
    ClockRate, ConsoleId, DiskOp, DiskRequest, DiskStatus, Icount, Input, Output, SlotId, VirtTime,
};

/// Written blocks are kept in pieces of so many bytes.
const BLOCK: usize = 4096;
/// Steps between two looks at what was typed.
const SLICE_STEPS: u64 = 5_000_000;
/// Bytes that it has said and nobody has taken; older ones go.
const SAID_BYTES_MAX: usize = 1 << 20;
/// Blocks that may be written: more is an error to the guest.
const WRITTEN_MAX: usize = 1 << 22;
/// What its clock takes for a step: it is a machine of 100 million steps a second.
pub const STEP_NS: u64 = 10;

/// The disks as they were when the copy was made.
pub trait Disks {
    /// Copies what stands there. False: it cannot be read.
    #[must_use]
    fn read(&self, slot: SlotId, offset: u64, to: &mut [u8]) -> bool;
}

impl Disks for () {
    fn read(&self, _: SlotId, _: u64, _: &mut [u8]) -> bool {
        false
    }
}

type Written = BTreeMap<(SlotId, u64), Arc<[u8; BLOCK]>>;

/// Why a copy runs no further.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ended {
    /// The time has passed.
    Reached,
    /// It has taken as many steps as it may.
    Spent,
    /// Its guest has ended it.
    Halted,
}

/// A copy that stands still: as many as one likes go on from it.
#[derive(Clone)]
pub struct Saved<D> {
    machine: Arc<Vec<Vec<u8>>>,
    disks: D,
    written: Written,
    random: u64,
}

/// A copy that runs.
pub struct Trial<D> {
    machine: Computer,
    disks: D,
    written: Written,
    /// How long its disks take, and what they have done and not said yet.
    disk_ns: u64,
    done: VecDeque<(VirtTime, Input)>,
    /// Where it is typed on and listened to.
    console: ConsoleId,
    typed: VecDeque<u8>,
    said: Vec<u8>,
    random: u64,
    rate: ClockRate,
    /// Steps that it has taken as a copy.
    begun: Icount,
}

impl<D: Disks> Trial<D> {
    /// Of a machine that nobody else runs. What its guest takes for chance comes of `seed`.
    pub fn new(machine: Computer, disks: D, seed: u64) -> Self {
        let rate = ClockRate(STEP_NS << 32);
        let begun = machine.icount();
        let mut trial = Self {
            machine,
            disks,
            written: Written::new(),
            disk_ns: 0,
            done: VecDeque::new(),
            console: ConsoleId::Uart,
            typed: VecDeque::new(),
            said: Vec::new(),
            random: seed | 1,
            rate,
            begun,
        };
        let now = trial.machine.time();
        trial.machine.apply(&Input::Clock { time: now, rate });
        for output in trial.machine.pending() {
            trial.answer(output);
        }
        trial
    }

    /// The machine: to be looked into, and to be given an engine.
    pub fn machine(&mut self) -> &mut Computer {
        &mut self.machine
    }

    /// Its own time.
    #[must_use]
    pub fn time(&self) -> VirtTime {
        self.machine.time()
    }

    /// Steps that it has taken as a copy.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.machine.icount().since(self.begun)
    }

    /// Its console is this one from here on, and not the UART.
    pub(crate) fn turn_to(&mut self, console: ConsoleId) {
        self.console = console;
    }

    /// Blocks of 4 KiB that it has written to its disks.
    pub(crate) fn written_blocks(&self) -> usize {
        self.written.len()
    }

    /// Types on its console.
    pub fn say(&mut self, text: &[u8]) {
        self.typed.extend(text);
    }

    /// Has its disks take so long over each request from here on.
    pub fn slow_disks(&mut self, ns: u64) {
        self.disk_ns = ns;
    }

    /// What it has said on its console since the last call.
    pub fn take_said(&mut self) -> Vec<u8> {
        core::mem::take(&mut self.said)
    }

    /// Lets so much of its own time pass, in at most so many steps.
    pub fn pass(&mut self, ns: u64, steps_max: u64) -> Ended {
        let until = VirtTime(self.time().0.saturating_add(ns));
        let last = self.machine.icount().after(steps_max);
        while self.time() < until {
            if self.machine.icount() >= last {
                return Ended::Spent;
            }
            self.take_typed();
            while self.done.front().is_some_and(|(at, _)| *at <= self.machine.time()) {
                self.done.pop_front().iter().for_each(|(_, done)| self.machine.apply(done));
            }
            let next = self.done.front().map_or(until, |(at, _)| (*at).min(until));
            let left_ns = next.0.saturating_sub(self.time().0);
            let steps = (left_ns / STEP_NS + 1).min(SLICE_STEPS);
            match self.machine.run(self.machine.icount().after(steps).min(last)) {
                Stop::Until => {}
                Stop::Output => self.take_outputs(),
                Stop::Idle { wake } => {
                    self.take_outputs();
                    let next = wake.map_or(next, |wake| wake.min(next));
                    // One that waits for what was typed is given that first.
                    let has_room = self.machine.console_room(self.console) > 0;
                    let time = if self.typed.is_empty() || !has_room { next } else { self.time() };
                    self.machine.apply(&Input::Clock { time, rate: self.rate });
                }
                Stop::Halted => {
                    self.take_outputs();
                    return Ended::Halted;
                }
            }
        }
        Ended::Reached
    }

    fn take_typed(&mut self) {
        let room = self.machine.console_room(self.console).min(self.typed.len());
        if room > 0 {
            let bytes = self.typed.drain(..room).collect();
            self.machine.apply(&Input::Console { console: self.console, bytes });
        }
    }

    fn take_outputs(&mut self) {
        while let Some(output) = self.machine.take_output() {
            self.answer(output);
        }
    }

    fn answer(&mut self, output: Output) {
        match output {
            Output::Disk(request) => {
                let done = self.serve(request);
                if self.disk_ns == 0 {
                    self.machine.apply(&done);
                } else {
                    let at = VirtTime(self.time().0.saturating_add(self.disk_ns));
                    self.done.push_back((at, done));
                }
            }
            Output::EntropyWanted { slot, request, len } => {
                let bytes = (0..len).map(|_| self.chance()).collect();
                self.machine.apply(&Input::Entropy { slot, request, bytes });
            }
            Output::Console { console, bytes } if console == self.console => {
                self.said.extend(bytes);
                let old = self.said.len().saturating_sub(SAID_BYTES_MAX);
                self.said.drain(..old);
            }
            // Nobody is there.
            Output::Console { .. } | Output::Packet { .. } | Output::PowerOff { .. } | Output::Reset => {}
        }
    }

    /// Xorshift: a guest cannot tell.
    fn chance(&mut self) -> u8 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random >> 32) as u8
    }

    fn serve(&mut self, DiskRequest { slot, request, op }: DiskRequest) -> Input {
        let (mut data, mut is_done) = (Vec::new(), true);
        match op {
            DiskOp::Read { offset, len } => {
                data.resize(len as usize, 0);
                is_done = self.read(slot, offset, &mut data);
            }
            DiskOp::Write { offset, data } => is_done = self.write(slot, offset, &data),
            DiskOp::Zero { offset, len, .. } => {
                // One block for all that are whole: a guest gives back as much as its disk has.
                let (zeros, end) = (Arc::new([0; BLOCK]), offset.saturating_add(len));
                let mut at = offset;
                while at < end && is_done {
                    let count = (end - at).min(BLOCK as u64 - at % BLOCK as u64);
                    if count == BLOCK as u64 {
                        is_done = self.put((slot, at / BLOCK as u64), zeros.clone());
                    } else {
                        is_done = self.write(slot, at, &zeros[..count as usize]);
                    }
                    at += count;
                }
            }
            DiskOp::Flush => {}
        }
        let status = if is_done { DiskStatus::Ok } else { DiskStatus::IoError };
        let data = if is_done { data } else { Vec::new() };
        Input::DiskDone { slot, request, status, data }
    }

    fn read(&self, slot: SlotId, offset: u64, to: &mut [u8]) -> bool {
        let is_there = self.disks.read(slot, offset, to);
        let (first, last) = (offset / BLOCK as u64, (offset + to.len() as u64).div_ceil(BLOCK as u64));
        for ((_, block), written) in self.written.range((slot, first)..(slot, last)) {
            let start = block * BLOCK as u64;
            let (from, to_at) = (offset.saturating_sub(start), start.saturating_sub(offset) as usize);
            let count = (BLOCK - from as usize).min(to.len() - to_at);
            to[to_at..to_at + count].copy_from_slice(&written[from as usize..from as usize + count]);
        }
        is_there
    }

    fn write(&mut self, slot: SlotId, offset: u64, data: &[u8]) -> bool {
        let mut done = 0;
        while done < data.len() {
            let at = offset + done as u64;
            let (block, from) = (at / BLOCK as u64, (at % BLOCK as u64) as usize);
            let count = (BLOCK - from).min(data.len() - done);
            let mut whole = [0; BLOCK];
            // The end of a disk may lie within a block.
            let is_part = count < BLOCK;
            if is_part {
                let known = self.written.get(&(slot, block));
                let is_there = known.map(|known| whole = **known).is_some();
                let first = block * BLOCK as u64;
                if !is_there && !self.disks.read(slot, first, &mut whole) {
                    for (index, sector) in (0u64..).zip(whole.chunks_mut(512)) {
                        let _ = self.disks.read(slot, first + index * 512, sector);
                    }
                }
            }
            whole[from..from + count].copy_from_slice(&data[done..done + count]);
            if !self.put((slot, block), Arc::new(whole)) {
                return false;
            }
            done += count;
        }
        true
    }

    /// False: there is no room.
    fn put(&mut self, at: (SlotId, u64), block: Arc<[u8; BLOCK]>) -> bool {
        let has_room = self.written.len() < WRITTEN_MAX;
        if has_room {
            self.written.insert(at, block);
        }
        has_room
    }
}

impl<D: Disks + Clone> Trial<D> {
    /// Keeps it as it is.
    pub fn save(&mut self) -> Saved<D> {
        let machine = Arc::new(Pieces::of(&mut self.machine).collect());
        Saved { machine, disks: self.disks.clone(), written: self.written.clone(), random: self.random }
    }
}

impl<D: Disks + Clone> Saved<D> {
    /// One more that goes on from there.
    pub fn go_on(&self, engine: Option<Box<dyn Engine>>) -> Result<Trial<D>, SnapshotError> {
        let mut builder = Computer::builder(Box::new(OwnMemory));
        self.machine.iter().try_for_each(|piece| builder.push(piece))?;
        let mut machine = builder.finish()?;
        machine.set_engine(engine);
        machine.thaw();
        let mut trial = Trial::new(machine, self.disks.clone(), self.random);
        trial.written = self.written.clone();
        Ok(trial)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_machine::Replayable;
    use pollux_riscv::{Boot, Config};

    /// Two blocks and a half.
    const BYTES: usize = 2 * BLOCK + 512;

    #[derive(Clone)]
    struct Disk;

    impl Disks for Disk {
        fn read(&self, slot: SlotId, offset: u64, to: &mut [u8]) -> bool {
            let end = offset as usize + to.len();
            to.fill(slot);
            end <= BYTES
        }
    }

    fn trial() -> Trial<Disk> {
        // `wfi`, and back to it.
        let image: Vec<u8> =
            [0x1050_0073u32, 0xffdf_f06f].iter().flat_map(|word| word.to_le_bytes()).collect();
        let config = Config { ram_bytes: 4 << 20, ..Config::default() };
        let boot = Boot::Firmware { image: &image, kernel: None, initrd: None, command_line: "" };
        Trial::new(Computer::new(&config, boot).expect("a machine"), Disk, 7)
    }

    #[test]
    fn what_a_copy_writes_is_read_there_and_nowhere_else() {
        let mut one = trial();
        let saved = one.save();
        let mut other = saved.go_on(None).expect("a copy");
        assert!(one.write(3, 4000, &[9; 200]) && one.write(3, BYTES as u64 - 512, &[8; 512]));
        let mut seen = [0; 1024];
        assert!(one.read(3, 3584, &mut seen));
        let expected = [[3; 416].as_slice(), &[9; 200], &[3; 408]].concat();
        assert_eq!(seen.as_slice(), expected);
        assert!(one.read(3, BYTES as u64 - 1024, &mut seen));
        assert_eq!(seen.as_slice(), [[3; 512], [8; 512]].concat());
        assert!(other.read(3, 3584, &mut seen) && seen == [3; 1024]);
        let further = one.save().go_on(None).expect("a copy");
        assert!(further.read(3, 4000, &mut seen[..200]) && seen[..200] == [9; 200], "a copy's copy has them");
        assert!(!one.read(3, BYTES as u64, &mut seen), "behind the disk's end");
        other.serve(DiskRequest {
            slot: 3,
            request: 1,
            op: DiskOp::Zero { offset: 0, len: 5000, unmap: true },
        });
        assert!(other.read(3, 4608, &mut seen) && seen[..392] == [0; 392] && seen[392..] == [3; 632]);
    }

    #[test]
    fn an_idle_copys_hours_cost_no_steps_and_the_same_comes_to_the_same() {
        let saved = trial().save();
        let [one, other] = [(); 2].map(|()| {
            let mut trial = saved.go_on(None).expect("a copy");
            assert_eq!(trial.pass(3_600_000_000_000, 1000), Ended::Reached);
            (trial.time(), trial.steps(), trial.machine().digest())
        });
        assert_eq!(one, other);
        assert!(one.0.0 >= 3_600_000_000_000 && one.1 < 10);
    }
}
