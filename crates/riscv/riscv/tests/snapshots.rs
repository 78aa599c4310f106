//! Truncated, corrupt, forged and wrong-version snapshots of a busy machine must be rejected or restore to a
//! usable machine, and never panic.
//!
//! Some tests modify the contents and recompute the checksums. The restored guest may then misbehave, but
//! must not harm the host.

use crate::world;
use crate::world::frames::udp;
use crate::world::{NET, Random};
use pollux_codec::snapshot::{self as container, ContainerError};
use pollux_riscv::snapshot::SnapshotError;
use pollux_riscv::{Computer, Config, DeviceConfig, Machine, Replayable, StopReason};
use pollux_types::{ClockRate, Input, Output};

const SLOTS: u16 = 6;
const CONFIG: u16 = 0xff00;
const MACHINE: u16 = 0xff01;
const HARTS: u16 = 0xff02;
const RAM: u16 = 0xff03;
const SECTIONS: [u16; 10] = [1, 2, 3, 4, 5, SLOTS, CONFIG, MACHINE, HARTS, RAM];

type Sections = Vec<(u16, u16, Vec<u8>)>;

/// Creates a machine with a disk request in flight.
fn busy() -> Computer {
    world::busy("").machine
}

fn sections(snapshot: &[u8]) -> Sections {
    let all = container::decode(snapshot).expect("a whole snapshot");
    all.into_iter().map(|(kind, version, bytes)| (kind, version, bytes.to_vec())).collect()
}

fn encode_sections(sections: &Sections) -> Vec<u8> {
    container::encode(sections.iter().map(|(kind, version, bytes)| (*kind, *version, bytes.as_slice())))
}

fn section(sections: &mut Sections, kind: u16) -> &mut (u16, u16, Vec<u8>) {
    sections.iter_mut().find(|section| section.0 == kind).expect("every section is there")
}

/// Returns the error from restoring an invalid snapshot.
fn restore_error(snapshot: &[u8]) -> SnapshotError {
    let Err(error) = Computer::restore(snapshot) else { panic!("it was restored") };
    let text = error.to_string();
    assert!(text.len() > 10 && text.len() < 200, "{text}");
    error
}

/// Returns the kind of the section that is reported as malformed.
fn malformed(snapshot: &[u8]) -> u16 {
    match restore_error(snapshot) {
        SnapshotError::Malformed { kind, field } => {
            assert!(!field.is_empty());
            kind
        }
        other => panic!("{other}"),
    }
}

/// Runs a machine restored from an untrusted snapshot and completes its requests.
fn exercise(mut computer: Computer) {
    for _ in 0..40 {
        let until = computer.icount().after(500);
        match computer.run(until) {
            StopReason::Output => while computer.take_output().is_some() {},
            StopReason::Idle { wake } => {
                let time = wake.unwrap_or(computer.time());
                computer.apply(&Input::Clock { time, rate: ClockRate::default() });
            }
            StopReason::Limit => {}
            StopReason::Halted => break,
        }
        computer.apply(&Input::Packet { slot: NET, frame: udp("GET 1 2\n") });
        for output in computer.pending_requests().into_iter().take(4) {
            if let Output::EntropyWanted { slot, request, len } = output {
                computer.apply(&Input::Entropy { slot, request, bytes: vec![1; len.min(4096) as usize] });
            } else if let Output::Disk(request) = output {
                let (slot, request, status) = (request.slot, request.request, pollux_types::DiskStatus::Ok);
                computer.apply(&Input::DiskDone { slot, request, status, data: vec![0; 512] });
            }
        }
    }
    computer.digest();
    let again = computer.snapshot();
    assert!(Computer::restore(&again).is_ok(), "the resulting state can be saved and restored");
}

#[test]
fn every_truncation_is_refused() {
    let snapshot = busy().snapshot();
    let end = snapshot.len();
    for len in (0..4096).chain((4096..end).step_by(509)).chain(end - 64..end) {
        let error = restore_error(&snapshot[..len]);
        let named = match &error {
            SnapshotError::Container(ContainerError::NotASnapshot { .. }) => len < 8,
            SnapshotError::Container(ContainerError::Truncated { at, .. }) => *at == len as u64,
            _ => false,
        };
        assert!(named, "{len} bytes: {error}");
    }
}

#[test]
fn trailing_bytes_are_rejected() {
    let snapshot = [&busy().snapshot()[..], b"x"].concat();
    assert!(matches!(
        restore_error(&snapshot),
        SnapshotError::Container(ContainerError::TrailingBytes { extra: 1, .. })
    ));
}

#[test]
fn every_damaged_byte_is_noticed() {
    let snapshot = busy().snapshot();
    let mut random = Random(0xbad);
    for round in 0..2000 {
        // Headers are a small part of the snapshot, so aim half of the corruptions at the front.
        let span = if round % 2 == 0 { 4096 } else { snapshot.len() as u64 };
        let at = random.below(span) as usize;
        let mut damaged = snapshot.clone();
        damaged[at] ^= 1 + random.below(255) as u8;
        assert!(matches!(restore_error(&damaged), SnapshotError::Container(_)), "byte {at}");
    }
}

#[test]
fn unsupported_versions_are_reported() {
    let snapshot = busy().snapshot();
    let mut other = snapshot.clone();
    other[8] = 2;
    assert_eq!(restore_error(&other), ContainerError::UnknownFormat { found: 2 }.into());
    for kind in SECTIONS {
        let mut all = sections(&snapshot);
        section(&mut all, kind).1 = 7;
        let error = restore_error(&encode_sections(&all));
        assert_eq!(error, SnapshotError::Version { kind, version: 7 });
        assert!(error.to_string().contains("version 7"), "{error}");
    }
}

#[test]
fn old_scheduler_version_is_rejected() {
    let mut all = sections(&busy().snapshot());
    assert_eq!(section(&mut all, MACHINE).1, 2);
    section(&mut all, MACHINE).1 = 1;
    assert_eq!(restore_error(&encode_sections(&all)), SnapshotError::Version { kind: MACHINE, version: 1 });
}

#[test]
fn missing_unknown_and_malformed_sections_are_reported() {
    let snapshot = busy().snapshot();
    for kind in SECTIONS {
        let mut all = sections(&snapshot);
        all.retain(|section| section.0 != kind);
        assert_eq!(restore_error(&encode_sections(&all)), SnapshotError::Missing { kind });
        let mut all = sections(&snapshot);
        section(&mut all, kind).2.push(0);
        assert_eq!(malformed(&encode_sections(&all)), kind);
        let mut all = sections(&snapshot);
        section(&mut all, kind).2.pop();
        assert_eq!(malformed(&encode_sections(&all)), kind);
    }
    let mut all = sections(&snapshot);
    all.push((0x77, 1, vec![]));
    assert_eq!(restore_error(&encode_sections(&all)), SnapshotError::Unknown { kind: 0x77 });
}

#[test]
fn sections_of_another_machine_are_refused() {
    let snapshot = busy().snapshot();
    let devices = vec![DeviceConfig::Rng];
    let config = Config { ram_bytes: 4 << 20, harts: 1, devices, rtc_base_ns: 0, ..Config::default() };
    let boot = pollux_riscv::Boot::Firmware { image: b"x", kernel: None, initrd: None, command_line: "" };
    let other = sections(&Computer::new(&config, boot).expect("a machine").snapshot());
    // CLINT, PLIC, virtio slots and harts; then an out-of-range RAM page and the config.
    for kind in [1, 2, SLOTS, HARTS] {
        let mut all = sections(&snapshot);
        section(&mut all, kind).2 = other.iter().find(|s| s.0 == kind).unwrap().2.clone();
        assert_eq!(malformed(&encode_sections(&all)), kind);
    }
    let mut all = sections(&snapshot);
    section(&mut all, RAM).2[..4].copy_from_slice(&((8u32 << 20) / 4096).to_le_bytes());
    assert_eq!(malformed(&encode_sections(&all)), RAM);
    let mut all = sections(&snapshot);
    section(&mut all, CONFIG).2 = other.iter().find(|s| s.0 == CONFIG).unwrap().2.clone();
    restore_error(&encode_sections(&all));
}

#[test]
fn wrong_slot_count_is_rejected() {
    let snapshot = busy().snapshot();
    let with = |count: u8, change: &dyn Fn(&mut Vec<u8>)| {
        let mut all = sections(&snapshot);
        let content = &mut section(&mut all, SLOTS).2;
        assert_eq!(content[0], 9, "the slot count comes first");
        content[0] = count;
        change(content);
        malformed(&encode_sections(&all))
    };
    // The last slot is empty: eight zeros, as postcard writes them.
    let short = with(8, &|content| content.truncate(content.len() - 8));
    let long = with(10, &|content| content.extend([0; 8]));
    assert_eq!([short, long], [SLOTS; 2]);
}

#[test]
fn invalid_configs_are_rejected_before_allocation() {
    let snapshot = busy().snapshot();
    let good = Computer::restore(&snapshot).expect("its own snapshot").config().clone();
    let with = |ram_bytes: u64, harts: u32| {
        let mut all = sections(&snapshot);
        // RAM and harts come first.
        let prefix_len = postcard::to_allocvec(&(good.ram_bytes, good.harts)).unwrap().len();
        let content = &mut section(&mut all, CONFIG).2;
        content.splice(..prefix_len, postcard::to_allocvec(&(ram_bytes, harts)).unwrap());
        Computer::restore(&encode_sections(&all))
    };
    assert!(with(8 << 20, 2).is_ok());
    let sizes = [0, 4095, (8 << 20) + 1, (1 << 39) + 4096, 1 << 62, u64::MAX];
    let counts = [0, 9, u32::MAX];
    for (ram_bytes, harts) in sizes.map(|bytes| (bytes, 2)).into_iter().chain(counts.map(|harts| (8 << 20, harts))) {
        let error = with(ram_bytes, harts).err();
        assert!(
            matches!(error, Some(SnapshotError::Malformed { kind: CONFIG, .. })),
            "{ram_bytes} bytes, {harts} harts"
        );
    }
    // A valid size that the host may not have. This must return an error instead of aborting.
    assert!(matches!(with(1 << 39, 2), Ok(_) | Err(SnapshotError::NoMemory { .. })));
}

#[test]
fn corruption_with_valid_checksum_is_rejected_or_harmless() {
    let all = sections(&busy().snapshot());
    let mut random = Random(0xf0e);
    let mut restored = 0;
    for round in 0..2000 {
        // Skip RAM, because any RAM contents are valid.
        let kind = SECTIONS[round % (SECTIONS.len() - 1)];
        let mut forged = all.clone();
        let content = &mut section(&mut forged, kind).2;
        let len = content.len() as u64;
        let from = random.below(len);
        let run = 1 + random.below(4) * random.below(4);
        let value = [0, 1, 0x7f, 0x80, 0xff, random.below(256) as u8][random.below(6) as usize];
        (from..len.min(from + run)).for_each(|at| content[at as usize] = value);
        if let Ok(computer) = Computer::restore(&encode_sections(&forged)) {
            restored += 1;
            exercise(computer);
        }
    }
    assert!(restored > 500, "only {restored} snapshots were restored, too few for a useful test");
}

#[test]
fn extreme_counter_values_do_not_panic() {
    let all = sections(&busy().snapshot());
    let ends = [0, 1, u64::from(u32::MAX), 1 << 63, u64::MAX - 1000, u64::MAX];
    let mut random = Random(0xe4d);
    for _ in 0..300 {
        let mut any = || ends[random.below(6) as usize];
        // Clock (base icount, base time, rate), icount, current hart, remaining quantum, built-in SBI.
        let machine = ((any(), any(), any()), any(), 0u32, any(), true);
        let mut forged = all.clone();
        section(&mut forged, MACHINE).2 = postcard::to_allocvec(&machine).unwrap();
        match Computer::restore(&encode_sections(&forged)) {
            Ok(computer) => exercise(computer),
            Err(SnapshotError::Malformed { kind: MACHINE, .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn random_ram_contents_do_not_panic() {
    let all = sections(&busy().snapshot());
    let mut random = Random(0x9a9e);
    for _ in 0..100 {
        let mut forged = all.clone();
        let content = &mut section(&mut forged, RAM).2;
        let page = random.below(content.len() as u64 / 4100) as usize * 4100 + 4;
        content[page..page + 4096].iter_mut().for_each(|byte| *byte = random.below(256) as u8);
        exercise(Computer::restore(&encode_sections(&forged)).expect("any RAM contents are valid"));
    }
}

#[test]
fn restore_round_trips() {
    let mut computer = busy();
    let snapshot = computer.snapshot();
    let mut twin = Computer::restore(&snapshot).expect("its own snapshot");
    assert_eq!(twin.snapshot(), snapshot, "the snapshot round-trips byte for byte");
    let (original, restored) = (computer.digest(), twin.digest());
    assert_eq!((original.harts, original.devices, original.ram), (restored.harts, restored.devices, restored.ram));
    assert_eq!((computer.pending_requests(), computer.config()), (twin.pending_requests(), twin.config()));
}
