//! A simulated host for tests: an in-memory disk, seeded entropy, a network with one client, and a terminal. It logs
//! every input with its *icount* (instruction count), so that other machines can replay the log.
//!
//! Delays are seeded and random, so completions are reordered and arrive at arbitrary points.

#![allow(dead_code, unreachable_pub, reason = "each test module uses only some of these helpers")]

pub mod bounds;
pub mod driver;
pub mod frames;
#[path = "../../../../../tests/prng.rs"]
mod prng;

use frames::{GUEST_MAC, udp_request};
use pollux_riscv::{Boot, Config, DeviceConfig, Machine, Replayable, RiscvMachine, StopReason};
use pollux_types::{ClockRate, ConsoleId, Digest, DiskOp, DiskRequest, DiskStatus, Icount, Input, Output, VirtTime};
pub use prng::Xorshift as Random;

/// The guest that [`boot_busy_guest`] runs.
pub const TINY: &[u8] = include_bytes!("../../../../../guests/tiny/tiny.elf");
/// Disk size and NIC slot of the machine that [`boot_busy_guest`] creates.
pub const DISK_BYTES: usize = 1 << 20;
pub const NET: u8 = 1;

/// Creates a two-hart machine with disk, NIC, entropy device and console, and runs it until a disk request is
/// in flight.
pub fn boot_busy_guest(command_line: &str) -> TestVm {
    let devices = vec![
        DeviceConfig::Block { bytes: DISK_BYTES as u64, read_only: false, serial: "tiny".into() },
        DeviceConfig::Net { mac: GUEST_MAC },
        DeviceConfig::Rng,
        DeviceConfig::Console,
    ];
    let config = Config { ram_bytes: 8 << 20, harts: 2, devices, rtc_base_ns: 0, ..Config::default() };
    let mut vm = TestVm::new(&config, TINY, command_line, vec![0; DISK_BYTES]);
    assert!(vm.run_until(|vm| vm.uart.contains("tiny: ready")), "{}", vm.uart);
    vm.schedule_input(Input::Packet { slot: NET, frame: udp_request("PUT 1 1 3 feed\n") });
    assert!(vm.run_until(|vm| !vm.machine.pending_requests().is_empty()), "the guest issues a disk request");
    vm
}

/// Instructions between logged digests. The odd value makes them fall at arbitrary points.
const DIGEST_INTERVAL: u64 = 300_007;
/// Instruction limit after which a test fails.
const MAX_STEPS: u64 = 200_000_000;
/// Consecutive timer-only idle waits after which the guest counts as finished.
const MAX_IDLE_WAITS: u32 = 3;

/// An input to replay, or a digest to compare.
#[derive(Clone, PartialEq, Debug)]
pub enum LogEntry {
    Input(Input),
    Digest(Digest),
}

/// A machine and its simulated host.
pub struct TestVm {
    pub machine: RiscvMachine,
    pub disk: Vec<u8>,
    pub disk_fails: bool,
    pub random: Random,
    /// Inputs and digests, with their icounts.
    pub log: Vec<(Icount, LogEntry)>,
    /// Outputs, with their icounts.
    pub outputs: Vec<(Icount, Output)>,
    /// Text output of the UART and the virtio console.
    pub uart: String,
    pub virtio_console: String,
    /// Frames from the guest that the test has not consumed.
    pub frames: Vec<Vec<u8>>,
    /// Scheduled inputs and their due icounts.
    scheduled: Vec<(Icount, Input)>,
    next_digest: Icount,
    idle_waits: u32,
}

impl TestVm {
    pub fn new(config: &Config, image: &[u8], command_line: &str, disk: Vec<u8>) -> Self {
        let boot = Boot::Kernel { image, initrd: None, command_line };
        Self {
            machine: RiscvMachine::new(config, boot).expect("create the machine"),
            disk,
            disk_fails: false,
            random: Random(0x5eed),
            log: Vec::new(),
            outputs: Vec::new(),
            uart: String::new(),
            virtio_console: String::new(),
            frames: Vec::new(),
            scheduled: Vec::new(),
            next_digest: Icount(DIGEST_INTERVAL),
            idle_waits: 0,
        }
    }

    /// Schedules an input after a random delay.
    pub fn schedule_input(&mut self, input: Input) {
        let delay = self.random.below(30_000);
        self.scheduled.push((self.machine.icount().after(delay), input));
        self.idle_waits = 0;
    }

    pub fn type_line(&mut self, line: &str) {
        let bytes = format!("{line}\r").into_bytes();
        self.schedule_input(Input::Console { console: ConsoleId::Uart, bytes });
    }

    /// Runs until `done` returns true. Returns false if the guest halts or stays idle first.
    pub fn run_until(&mut self, mut done: impl FnMut(&mut Self) -> bool) -> bool {
        self.idle_waits = 0;
        while !done(self) {
            assert!(
                self.machine.icount().0 < MAX_STEPS,
                "the condition was not met within {MAX_STEPS} instructions:\n{}",
                self.uart
            );
            let due = self.scheduled.iter().map(|event| event.0).min().unwrap_or(self.next_digest);
            match self.machine.run(due.min(self.next_digest)) {
                StopReason::Output => self.collect_outputs(),
                StopReason::Limit => self.run_due_events(),
                StopReason::Idle { wake } => {
                    if !self.skip_idle_time(wake) {
                        return false;
                    }
                }
                StopReason::Halted => return false,
            }
        }
        true
    }

    fn apply(&mut self, input: Input) {
        self.machine.apply(&input);
        self.log.push((self.machine.icount(), LogEntry::Input(input)));
    }

    fn collect_outputs(&mut self) {
        while let Some(output) = self.machine.take_output() {
            self.outputs.push((self.machine.icount(), output.clone()));
            match output {
                Output::Console { console: ConsoleId::Uart, bytes } => {
                    self.uart.push_str(&String::from_utf8_lossy(&bytes));
                }
                Output::Console { bytes, .. } => self.virtio_console.push_str(&String::from_utf8_lossy(&bytes)),
                Output::Packet { frame, .. } => self.frames.push(frame),
                Output::Frames { .. } => unreachable!("a VM sends single frames"),
                Output::Disk(request) => {
                    let input = self.execute_disk_request(&request);
                    self.schedule_input(input);
                }
                Output::EntropyWanted { slot, request, len } => {
                    let bytes = (0..len).map(|_| self.random.below(256) as u8).collect();
                    self.schedule_input(Input::Entropy { slot, request, bytes });
                }
                Output::Reset | Output::PowerOff { .. } => {}
            }
        }
    }

    fn execute_disk_request(&mut self, request: &DiskRequest) -> Input {
        let mut data = Vec::new();
        let mut status = DiskStatus::Ok;
        match &request.op {
            _ if self.disk_fails => status = DiskStatus::IoError,
            DiskOp::Read { offset, len } | DiskOp::ReadChecked { offset, len, .. } => {
                data = self.disk[*offset as usize..][..*len as usize].to_vec()
            }
            DiskOp::Write { offset, data } => self.disk[*offset as usize..][..data.len()].copy_from_slice(data),
            DiskOp::Zero { offset, len, .. } => self.disk[*offset as usize..][..*len as usize].fill(0),
            DiskOp::Flush => {}
        }
        Input::DiskDone { slot: request.slot, request: request.request, status, data }
    }

    /// Takes a digest if one is due, and delivers the due inputs.
    fn run_due_events(&mut self) {
        let now = self.machine.icount();
        if now >= self.next_digest {
            assert_eq!(
                self.machine.pending_requests().len(),
                self.scheduled_completions(),
                "the machine and the host agree on the pending requests"
            );
            let digest = self.machine.digest();
            self.log.push((now, LogEntry::Digest(digest)));
            self.next_digest = now.after(DIGEST_INTERVAL);
        }
        let (due, scheduled) = std::mem::take(&mut self.scheduled).into_iter().partition(|event| event.0 <= now);
        self.scheduled = scheduled;
        let due: Vec<(Icount, Input)> = due;
        for (_, input) in due {
            self.deliver(input);
        }
    }

    fn deliver(&mut self, input: Input) {
        match input {
            Input::Packet { slot, .. } if !self.machine.can_receive_packet(slot) => self.schedule_input(input),
            _ => self.apply(input),
        }
    }

    /// Advances an idle guest to the next event. Returns false if there is none.
    fn skip_idle_time(&mut self, wake: Option<VirtTime>) -> bool {
        let first = (0..self.scheduled.len()).min_by_key(|i| self.scheduled[*i].0);
        if let Some(first) = first {
            let input = self.scheduled.remove(first).1;
            self.deliver(input);
            return true;
        }
        self.idle_waits += 1;
        let Some(time) = wake else { return false };
        if self.idle_waits > MAX_IDLE_WAITS {
            return false;
        }
        self.apply(Input::Clock { time, rate: ClockRate::default() });
        true
    }

    /// Returns the number of requests whose completion is still scheduled.
    fn scheduled_completions(&self) -> usize {
        let is_completion = |input: &Input| matches!(input, Input::DiskDone { .. } | Input::Entropy { .. });
        self.scheduled.iter().filter(|event| is_completion(&event.1)).count()
    }

    /// Returns the exit status if the last output was a power-off.
    pub fn power_off_status(&self) -> Option<i32> {
        match self.outputs.last() {
            Some((_, Output::PowerOff { status })) => Some(*status),
            _ => None,
        }
    }
}

/// A disturbance during replay, which must not affect the result.
#[derive(Clone, Copy)]
pub enum Disturbance {
    None,
    /// Execution pauses at random points, chosen from this seed, and caches are sometimes dropped there.
    RandomPauses(u64),
    /// At every digest, the machine is replaced by one restored from its snapshot.
    RestoreSnapshots,
}

/// Replays the log of `vm` on `machine`, and checks that all digests and outputs match.
pub fn replay(mut machine: RiscvMachine, vm: &TestVm, disturbance: Disturbance) {
    let mut outputs = Vec::new();
    let mut random = Random(if let Disturbance::RandomPauses(seed) = disturbance { seed } else { 1 });
    for (at, entry) in &vm.log {
        run_to(&mut machine, *at, disturbance, &mut random, &mut outputs);
        assert_eq!(machine.icount(), *at, "replay must reach the icount of {entry:?}");
        match entry {
            LogEntry::Input(input) => machine.apply(input),
            LogEntry::Digest(digest) => {
                assert_same_digest(&machine.digest(), digest, *at);
                if let Disturbance::RestoreSnapshots = disturbance {
                    let pending = machine.pending_requests();
                    machine = RiscvMachine::restore(&machine.snapshot()).expect("restore the snapshot");
                    assert_eq!(machine.pending_requests(), pending);
                    assert_same_digest(&machine.digest(), digest, *at);
                }
            }
        }
    }
    let last = vm.machine.icount();
    run_to(&mut machine, last, disturbance, &mut random, &mut outputs);
    assert_eq!(outputs.len(), vm.outputs.len());
    for (actual, expected) in outputs.iter().zip(&vm.outputs) {
        assert_eq!(actual, expected);
    }
}

fn assert_same_digest(actual: &Digest, expected: &Digest, at: Icount) {
    assert_eq!(
        (&actual.harts, &actual.devices, actual.ram),
        (&expected.harts, &expected.devices, expected.ram),
        "at {at}"
    );
}

fn run_to(
    machine: &mut RiscvMachine,
    to: Icount,
    disturbance: Disturbance,
    random: &mut Random,
    outputs: &mut Vec<(Icount, Output)>,
) {
    loop {
        let mut until = to;
        if let Disturbance::RandomPauses(_) = disturbance {
            until = until.min(machine.icount().after(random.below(50_000)));
            if random.below(8) == 0 {
                machine.clear_caches();
            }
        }
        match machine.run(until) {
            StopReason::Output => {
                while let Some(output) = machine.take_output() {
                    outputs.push((machine.icount(), output));
                }
            }
            StopReason::Limit if machine.icount() < to => {}
            StopReason::Limit | StopReason::Idle { .. } | StopReason::Halted => return,
        }
    }
}
