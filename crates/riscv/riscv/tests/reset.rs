//! Tests that in-place reboots (`guests/reboot`) are deterministic, however the machine is run.

use crate::world::Random;
use pollux_riscv::{Boot, Computer, Config, DeviceConfig, Machine, OnPanic, OnReset, Replayable, StopReason};
use pollux_types::{DiskOp, DiskStatus, Icount, Input, Output};
use std::collections::BTreeMap;

const REBOOT: &[u8] = include_bytes!("../../../../guests/reboot/reboot.elf");
const TINY: &[u8] = include_bytes!("../../../../guests/tiny/tiny.elf");

fn config() -> Config {
    let disk = DeviceConfig::Block { bytes: 1 << 20, read_only: false, serial: String::new() };
    let devices = vec![disk, DeviceConfig::Rng];
    Config { ram_bytes: 8 << 20, devices, on_reset: OnReset::Restart, ..Config::default() }
}

fn start(config: &Config, image: &[u8]) -> Computer {
    Computer::new(config, Boot::Kernel { image, initrd: None, command_line: "" }).expect("a machine")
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
    fn collect_outputs(&mut self, machine: &mut Computer) {
        while let Some(output) = machine.take_output() {
            match output {
                Output::Console { bytes, .. } => self.console += &String::from_utf8_lossy(&bytes),
                Output::Disk(request) => self.disk_requests.push((request.request, request.op)),
                other => self.exit = Some(other),
            }
        }
    }

    fn complete_requests(&mut self, machine: &mut Computer) {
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
    fn run(&mut self, machine: &mut Computer, until: u64, mut run_length: impl FnMut() -> u64) {
        while machine.icount().0 < until && self.exit.is_none() {
            let next_completion = (machine.icount().0 / 10_000 + 1) * 10_000;
            let end = (machine.icount().0 + run_length()).min(next_completion).min(until);
            let stop = machine.run(Icount(end));
            self.collect_outputs(machine);
            assert!(!matches!(stop, StopReason::Idle { .. }), "it never sleeps: {}", self.console);
            if machine.icount().0 == next_completion {
                self.complete_requests(machine);
            }
        }
    }

    fn boots(&self) -> Vec<&str> {
        self.console.lines().filter(|line| line.starts_with("reboot: life")).collect()
    }
}

/// Enough steps for about twenty boots of 2 ms, at 10 ns per step.
const TWENTY_BOOTS: u64 = 20 * 230_000;

#[test]
fn reboot_leaves_no_state_behind() {
    let (mut machine, mut host) = (start(&config(), REBOOT), TestHost::default());
    host.run(&mut machine, TWENTY_BOOTS, || 1 << 20);
    assert_eq!(host.exit, None, "{}", host.console);
    let boots = host.boots();
    assert!(boots.len() > 15 && machine.reboot_count() >= boots.len() as u64 - 1, "{}", host.console);
    assert!(!host.console.contains("left"), "{}", host.console);
    // The boot count persists on the disk, and each boot has its own seed.
    let numbers = boots.iter().zip(1..).all(|(line, n)| line.starts_with(&format!("reboot: life {n} seed ")));
    let seeds: std::collections::BTreeSet<_> = boots.iter().filter_map(|line| line.split(' ').nth(4)).collect();
    assert!(numbers && seeds.len() == boots.len(), "{}", host.console);
    assert_eq!(machine.icount(), Icount(TWENTY_BOOTS), "the icount continues across reboots");
}

#[test]
fn reboot_is_independent_of_run_boundaries_and_snapshots() {
    let (mut single_run, mut host) = (start(&config(), REBOOT), TestHost::default());
    host.run(&mut single_run, TWENTY_BOOTS, || 1 << 20);
    let mut random = Random(7);
    let (mut split_run, mut other) = (start(&config(), REBOOT), TestHost::default());
    for end in (1..=8).map(|n| n * TWENTY_BOOTS / 8) {
        other.run(&mut split_run, end, || 1 + random.next() % 3000);
        if end == TWENTY_BOOTS {
            break;
        }
        // Taking a digest or restoring a snapshot must have no effect.
        split_run.digest();
        let snapshot = split_run.snapshot();
        split_run = Computer::restore(&snapshot).expect("its own snapshot");
    }
    assert_eq!(host.console, other.console);
    assert_eq!(single_run.reboot_count(), split_run.reboot_count());
    let (a, b) = (single_run.digest(), split_run.digest());
    assert_eq!((a.harts, a.devices, a.ram), (b.harts, b.devices, b.ram));
    assert_eq!(single_run.snapshot(), split_run.snapshot());
}

#[test]
fn boot_image_pages_are_not_duplicated_in_snapshot() {
    let kept = start(&config(), REBOOT).snapshot().len();
    let stops = Config { on_reset: OnReset::Stop, ..config() };
    let bare = start(&stops, REBOOT).snapshot().len();
    assert!(kept < bare + 4096, "{kept} bytes with the boot image, {bare} without");
}

#[test]
fn missing_or_invalid_boot_image_is_rejected() {
    use pollux_codec::snapshot as container;
    let snapshot = start(&config(), REBOOT).snapshot();
    let sections = container::decode(&snapshot).unwrap();
    let without: Vec<_> = sections.iter().filter(|s| s.0 != 0xff04).copied().collect();
    assert!(Computer::restore(&container::encode(without)).is_err());
    let boot = sections.iter().find(|s| s.0 == 0xff04).expect("an image").2;
    // A duplicate page, a page outside RAM, a truncated page, and a missing header.
    let entry = &boot[boot.len() - 4100..];
    let outside = [&boot[..boot.len() - 4100], &u32::MAX.to_le_bytes(), &entry[4..]].concat();
    for invalid in [[boot, entry].concat(), outside, boot[..boot.len() - 1].to_vec(), vec![]] {
        let forged = sections.iter().map(|s| if s.0 == 0xff04 { (s.0, s.1, invalid.as_slice()) } else { *s });
        assert!(Computer::restore(&container::encode(forged.collect::<Vec<_>>())).is_err());
    }
    let stops = Config { on_reset: OnReset::Stop, ..config() };
    let other = start(&stops, REBOOT).snapshot();
    let forged = container::decode(&other).unwrap().into_iter().chain([(0xff04, 1, boot)]);
    assert!(Computer::restore(&container::encode(forged.collect::<Vec<_>>())).is_err());
}

#[test]
fn reset_halts_with_on_reset_stop() {
    let stops = Config { on_reset: OnReset::Stop, ..config() };
    let (mut machine, mut host) = (start(&stops, REBOOT), TestHost::default());
    host.run(&mut machine, TWENTY_BOOTS, || 1 << 20);
    assert_eq!((host.boots().len(), host.exit), (1, Some(Output::Reset)));
}

#[test]
fn guest_failure_follows_on_panic() {
    let fails = |on_panic| {
        let config = Config { ram_bytes: 8 << 20, on_panic, ..Config::default() };
        let mut machine = start(&config, TINY);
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
    assert_eq!(fails(OnPanic::Restart), (1, None));
    assert_eq!(fails(OnPanic::Stop), (0, Some(Output::PowerOff { status: 5 })));
}

#[test]
fn batched_reboot_keeps_state_until_complete() {
    let initrd = vec![0x5a; 20 << 20];
    let config = Config { ram_bytes: 64 << 20, ..config() };
    let boot = || Boot::Kernel { image: REBOOT, initrd: Some(&initrd), command_line: "" };
    let start = || Computer::new(&config, boot()).expect("a machine");
    let run_to_newline = |machine: &mut Computer, host: &mut TestHost| {
        while !host.console.ends_with('\n') {
            host.run(machine, machine.icount().0 + 10_000, || 10_000);
        }
    };
    let (mut machine, mut host) = (start(), TestHost::default());
    run_to_newline(&mut machine, &mut host);
    // The guest is about to reset. Count the runs that make no progress during the reboot.
    let mut returns = 0;
    while machine.reboot_count() == 0 {
        let before = machine.icount();
        let digest = if returns == 1 { Some(machine.digest()) } else { None };
        machine.run(before.after(100));
        host.collect_outputs(&mut machine);
        host.complete_requests(&mut machine);
        if machine.icount() == before {
            returns += 1;
            if let Some(digest) = digest {
                let now = machine.digest();
                assert_eq!((digest.harts, digest.devices, digest.ram), (now.harts, now.devices, now.ram));
                machine = Computer::restore(&machine.snapshot()).expect("its own snapshot");
            }
        }
    }
    assert!(returns >= 4, "{returns} batches");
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
        let mut machine = Computer::new(&config, boot).expect("a machine");
        machine.run(Icount(10));
        (machine.reboot_count(), machine.take_output())
    };
    let (cold, warm) = (1, 2);
    assert_eq!(request_reset(warm, "quiet reboot=panic_warm"), (0, Some(Output::PowerOff { status: 1 })));
    assert_eq!(request_reset(cold, "quiet reboot=panic_warm"), (1, None));
    assert_eq!(request_reset(warm, "quiet"), (1, None));
}
