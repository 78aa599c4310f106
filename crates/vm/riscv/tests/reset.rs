//! Tests that in-place reboots (`guests/reboot`) are deterministic, regardless of where execution pauses. A *step* is
//! one attempted instruction.

use crate::harness::Random;
use pollux_riscv::{Boot, Config, DeviceConfig, Machine, OnPanic, OnReset, Replayable, RiscvMachine, StopReason};
use pollux_types::{DiskOp, DiskStatus, Icount, Input, Output};
use std::collections::BTreeMap;

const REBOOT_GUEST: &[u8] = include_bytes!("../../../../guests/reboot/reboot.elf");
const TINY_GUEST: &[u8] = include_bytes!("../../../../guests/tiny/tiny.elf");

fn config() -> Config {
    let disk = DeviceConfig::Block { bytes: 1 << 20, read_only: false, serial: String::new() };
    let devices = vec![disk, DeviceConfig::Rng];
    Config { ram_bytes: 8 << 20, devices, on_reset: OnReset::Restart, ..Config::default() }
}

fn new_machine(config: &Config, image: &[u8]) -> RiscvMachine {
    RiscvMachine::new(config, Boot::Kernel { image, initrd: None, command_line: "" }).expect("create the machine")
}

/// A simulated host with an in-memory disk and the captured console output.
#[derive(Default)]
struct TestHost {
    disk: BTreeMap<u64, Vec<u8>>,
    disk_requests: Vec<(u64, DiskOp)>,
    console: String,
    exit: Option<Output>,
}

impl TestHost {
    fn collect_outputs(&mut self, machine: &mut RiscvMachine) {
        while let Some(output) = machine.take_output() {
            match output {
                Output::Console { bytes, .. } => self.console += &String::from_utf8_lossy(&bytes),
                Output::Disk(request) => self.disk_requests.push((request.request, request.op)),
                other => self.exit = Some(other),
            }
        }
    }

    fn complete_requests(&mut self, machine: &mut RiscvMachine) {
        for (request, op) in core::mem::take(&mut self.disk_requests) {
            let data = match op {
                DiskOp::Write { offset, data } => {
                    self.disk.insert(offset, data);
                    Vec::new()
                }
                DiskOp::Read { offset, len } => {
                    self.disk.get(&offset).cloned().unwrap_or_else(|| vec![0; len as usize])
                }
                _ => Vec::new(),
            };
            machine.apply(&Input::DiskDone { slot: 0, request, status: DiskStatus::Ok, data });
        }
    }

    /// Runs to `until` in runs of at most `run_length()` steps. Disk requests complete at multiples of 10,000
    /// steps.
    fn run(&mut self, machine: &mut RiscvMachine, until: u64, mut run_length: impl FnMut() -> u64) {
        while machine.icount().0 < until && self.exit.is_none() {
            let next_completion = (machine.icount().0 / 10_000 + 1) * 10_000;
            let end = (machine.icount().0 + run_length()).min(next_completion).min(until);
            let stop = machine.run(Icount(end));
            self.collect_outputs(machine);
            assert!(!matches!(stop, StopReason::Idle { .. }), "the guest must never idle: {}", self.console);
            if machine.icount().0 == next_completion {
                self.complete_requests(machine);
            }
        }
    }

    fn boot_lines(&self) -> Vec<&str> {
        self.console.lines().filter(|line| line.starts_with("reboot: life")).collect()
    }
}

/// Enough steps for about twenty boots of 2 ms, at 10 ns per step.
const TWENTY_BOOTS_STEPS: u64 = 20 * 230_000;

#[test]
fn reboot_leaves_no_state_behind() {
    let mut machine = new_machine(&config(), REBOOT_GUEST);
    let mut host = TestHost::default();
    host.run(&mut machine, TWENTY_BOOTS_STEPS, || 1 << 20);
    assert_eq!(host.exit, None, "{}", host.console);
    let boots = host.boot_lines();
    assert!(boots.len() > 15 && machine.reboot_count() >= boots.len() as u64 - 1, "{}", host.console);
    assert!(!host.console.contains("left"), "{}", host.console);
    // The boot count persists on the disk, and each boot has its own seed.
    let is_numbered_in_order =
        boots.iter().zip(1..).all(|(line, n)| line.starts_with(&format!("reboot: life {n} seed ")));
    let seeds: std::collections::BTreeSet<_> = boots.iter().filter_map(|line| line.split(' ').nth(4)).collect();
    assert!(is_numbered_in_order && seeds.len() == boots.len(), "{}", host.console);
    assert_eq!(machine.icount(), Icount(TWENTY_BOOTS_STEPS), "the instruction count continues across reboots");
}

#[test]
fn reboot_is_independent_of_run_boundaries_and_snapshots() {
    let mut single_run = new_machine(&config(), REBOOT_GUEST);
    let mut host = TestHost::default();
    host.run(&mut single_run, TWENTY_BOOTS_STEPS, || 1 << 20);
    let mut random = Random(7);
    let mut split_run = new_machine(&config(), REBOOT_GUEST);
    let mut split_host = TestHost::default();
    for end in (1..=8).map(|n| n * TWENTY_BOOTS_STEPS / 8) {
        split_host.run(&mut split_run, end, || 1 + random.next() % 3000);
        if end == TWENTY_BOOTS_STEPS {
            break;
        }
        // Taking a digest or restoring a snapshot must have no effect.
        split_run.digest();
        let snapshot = split_run.snapshot();
        split_run = RiscvMachine::restore(&snapshot).expect("restore the snapshot");
    }
    assert_eq!(host.console, split_host.console);
    assert_eq!(single_run.reboot_count(), split_run.reboot_count());
    let a = single_run.digest();
    let b = split_run.digest();
    assert_eq!((a.harts, a.devices, a.ram), (b.harts, b.devices, b.ram));
    assert_eq!(single_run.snapshot(), split_run.snapshot());
}

#[test]
fn boot_image_pages_are_not_duplicated_in_snapshot() {
    let size_with_image = new_machine(&config(), REBOOT_GUEST).snapshot().len();
    let stop_config = Config { on_reset: OnReset::Stop, ..config() };
    let size_without_image = new_machine(&stop_config, REBOOT_GUEST).snapshot().len();
    assert!(
        size_with_image < size_without_image + 4096,
        "{size_with_image} bytes with the boot image, {size_without_image} without"
    );
}

#[test]
fn missing_or_invalid_boot_image_is_rejected() {
    use pollux_codec::snapshot as container;
    let snapshot = new_machine(&config(), REBOOT_GUEST).snapshot();
    let sections = container::decode(&snapshot).unwrap();
    let without_boot_image: Vec<_> = sections.iter().filter(|s| s.0 != 0xff04).copied().collect();
    assert!(RiscvMachine::restore(&container::encode(without_boot_image)).is_err());
    let boot = sections.iter().find(|s| s.0 == 0xff04).expect("find the boot image section").2;
    // A duplicate page, a page outside RAM, a truncated page, and a missing header.
    let entry = &boot[boot.len() - 4100..];
    let outside = [&boot[..boot.len() - 4100], &u32::MAX.to_le_bytes(), &entry[4..]].concat();
    for invalid in [[boot, entry].concat(), outside, boot[..boot.len() - 1].to_vec(), vec![]] {
        let forged = sections.iter().map(|s| if s.0 == 0xff04 { (s.0, s.1, invalid.as_slice()) } else { *s });
        assert!(RiscvMachine::restore(&container::encode(forged.collect::<Vec<_>>())).is_err());
    }
    let stop_config = Config { on_reset: OnReset::Stop, ..config() };
    let other = new_machine(&stop_config, REBOOT_GUEST).snapshot();
    let forged = container::decode(&other).unwrap().into_iter().chain([(0xff04, 1, boot)]);
    assert!(RiscvMachine::restore(&container::encode(forged.collect::<Vec<_>>())).is_err());
}

#[test]
fn reset_halts_with_on_reset_stop() {
    let stop_config = Config { on_reset: OnReset::Stop, ..config() };
    let mut machine = new_machine(&stop_config, REBOOT_GUEST);
    let mut host = TestHost::default();
    host.run(&mut machine, TWENTY_BOOTS_STEPS, || 1 << 20);
    assert_eq!((host.boot_lines().len(), host.exit), (1, Some(Output::Reset)));
}

#[test]
fn guest_failure_follows_on_panic() {
    let run_failing_guest = |on_panic| {
        let config = Config { ram_bytes: 8 << 20, on_panic, ..Config::default() };
        let mut machine = new_machine(&config, TINY_GUEST);
        let mut host = TestHost::default();
        for icount in (1..200).map(|n| n * 100_000) {
            loop {
                let stop = machine.run(Icount(icount));
                host.collect_outputs(&mut machine);
                match stop {
                    StopReason::Idle { wake: Some(time) } => {
                        machine.apply(&Input::Clock { time, rate: pollux_types::ClockRate::default() });
                    }
                    StopReason::Limit if machine.icount().0 >= icount => break,
                    StopReason::Halted | StopReason::Idle { wake: None } => return (machine.reboot_count(), host.exit),
                    _ => {}
                }
                if machine.reboot_count() > 0 {
                    return (machine.reboot_count(), host.exit);
                }
            }
            if icount == 5_000_000 {
                let console = pollux_types::ConsoleId::Uart;
                machine.apply(&Input::Console { console, bytes: b"fail 5\r".to_vec() });
            }
        }
        panic!("the guest did not stop: {}", host.console)
    };
    assert_eq!(run_failing_guest(OnPanic::Restart), (1, None));
    assert_eq!(run_failing_guest(OnPanic::Stop), (0, Some(Output::PowerOff { status: 5 })));
}

#[test]
fn batched_reboot_keeps_state_until_complete() {
    let initrd = vec![0x5a; 20 << 20];
    let config = Config { ram_bytes: 64 << 20, ..config() };
    let boot = || Boot::Kernel { image: REBOOT_GUEST, initrd: Some(&initrd), command_line: "" };
    let start = || RiscvMachine::new(&config, boot()).expect("create the machine");
    let run_to_newline = |machine: &mut RiscvMachine, host: &mut TestHost| {
        while !host.console.ends_with('\n') {
            host.run(machine, machine.icount().0 + 10_000, || 10_000);
        }
    };
    let mut machine = start();
    let mut host = TestHost::default();
    run_to_newline(&mut machine, &mut host);
    // The guest is about to reset. Count the runs that make no progress during the reboot.
    let mut stalled_runs = 0;
    while machine.reboot_count() == 0 {
        let before = machine.icount();
        let digest = if stalled_runs == 1 { Some(machine.digest()) } else { None };
        machine.run(before.after(100));
        host.collect_outputs(&mut machine);
        host.complete_requests(&mut machine);
        if machine.icount() == before {
            stalled_runs += 1;
            if let Some(digest) = digest {
                let now = machine.digest();
                assert_eq!((digest.harts, digest.devices, digest.ram), (now.harts, now.devices, now.ram));
                machine = RiscvMachine::restore(&machine.snapshot()).expect("restore the snapshot");
            }
        }
    }
    assert!(stalled_runs >= 4, "{stalled_runs} batches");
    assert!(!host.console.contains("left"), "{}", host.console);
}

#[test]
fn warm_reset_is_failure_only_with_panic_warm() {
    let request_reset = |reset_type: u32, command_line| {
        // a7 = SRST, a6 = 0, a0 = reset type, a1 = 0 (no reason); ecall.
        let code = [0x5352_58b7, 0x3548_8893, 0x0000_0813, reset_type << 20 | 0x513, 0x0000_0593, 0x0000_0073];
        let image: Vec<u8> = code.into_iter().flat_map(u32::to_le_bytes).collect();
        let config = Config { on_reset: OnReset::Restart, ..config() };
        let boot = Boot::Kernel { image: &image, initrd: None, command_line };
        let mut machine = RiscvMachine::new(&config, boot).expect("create the machine");
        machine.run(Icount(10));
        (machine.reboot_count(), machine.take_output())
    };
    let cold = 1;
    let warm = 2;
    assert_eq!(request_reset(warm, "quiet reboot=panic_warm"), (0, Some(Output::PowerOff { status: 1 })));
    assert_eq!(request_reset(cold, "quiet reboot=panic_warm"), (1, None));
    assert_eq!(request_reset(warm, "quiet"), (1, None));
}
