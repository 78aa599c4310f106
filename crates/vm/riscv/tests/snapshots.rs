//! Truncated, corrupt, forged and wrong-version snapshots of a busy machine must be rejected or restore to a
//! usable machine, and never panic.
//!
//! Some tests modify the contents and recompute the checksums. The restored guest may then misbehave, but
//! must not harm the host.

use crate::harness;
use crate::harness::frames::udp_request;
use crate::harness::{NET, Random};
use pollux_codec::snapshot::{self as container, ContainerError};
use pollux_riscv::snapshot::SnapshotError;
use pollux_riscv::{Config, DeviceConfig, Machine, Replayable, RiscvMachine, StopReason};
use pollux_types::{ClockRate, Hint, Input, Output};

const SLOTS: u16 = 6;
const CONFIG: u16 = 0xff00;
const MACHINE: u16 = 0xff01;
const HARTS: u16 = 0xff02;
const RAM: u16 = 0xff03;
const SECTIONS: [u16; 10] = [1, 2, 3, 4, 5, SLOTS, CONFIG, MACHINE, HARTS, RAM];

type Sections = Vec<(u16, u16, Vec<u8>)>;

/// Creates a machine with a disk request in flight.
fn busy_machine() -> RiscvMachine {
    harness::boot_busy_guest("").machine
}

fn decode_sections(snapshot: &[u8]) -> Sections {
    let sections = container::decode(snapshot).expect("decode the snapshot");
    sections.into_iter().map(|(kind, version, bytes)| (kind, version, bytes.to_vec())).collect()
}

fn encode_sections(sections: &Sections) -> Vec<u8> {
    container::encode(sections.iter().map(|(kind, version, bytes)| (*kind, *version, bytes.as_slice())))
}

fn find_section(sections: &mut Sections, kind: u16) -> &mut (u16, u16, Vec<u8>) {
    sections.iter_mut().find(|section| section.0 == kind).expect("find the section")
}

/// Returns the error from restoring an invalid snapshot.
fn restore_error(snapshot: &[u8]) -> SnapshotError {
    let Err(error) = RiscvMachine::restore(snapshot) else { panic!("an invalid snapshot was restored") };
    let text = error.to_line();
    assert!(text.len() > 10 && text.len() < 200, "{text}");
    error
}

/// Returns the kind of the section that is reported as malformed.
fn malformed_section_kind(snapshot: &[u8]) -> u16 {
    match restore_error(snapshot) {
        SnapshotError::Malformed { kind, field } => {
            assert!(!field.is_empty());
            kind
        }
        other => panic!("{other}"),
    }
}

/// Runs a machine restored from an untrusted snapshot and completes its requests.
fn exercise(mut machine: RiscvMachine) {
    for _ in 0..40 {
        let until = machine.icount().after(500);
        match machine.run(until) {
            StopReason::Output => while machine.take_output().is_some() {},
            StopReason::Idle { wake } => {
                let time = wake.unwrap_or(machine.time());
                machine.apply(&Input::Clock { time, rate: ClockRate::default() });
            }
            StopReason::Limit => {}
            StopReason::Halted => break,
        }
        machine.apply(&Input::Packet { slot: NET, frame: udp_request("GET 1 2\n") });
        for output in machine.pending_requests().into_iter().take(4) {
            if let Output::EntropyWanted { slot, request, len } = output {
                machine.apply(&Input::Entropy { slot, request, bytes: vec![1; len.min(4096) as usize] });
            } else if let Output::Disk(request) = output {
                let slot = request.slot;
                let request = request.request;
                let status = pollux_types::DiskStatus::Ok;
                machine.apply(&Input::DiskDone { slot, request, status, data: vec![0; 512] });
            }
        }
    }
    machine.digest();
    let snapshot = machine.snapshot();
    assert!(RiscvMachine::restore(&snapshot).is_ok(), "the resulting state can be saved and restored");
}

#[test]
fn every_truncation_is_refused() {
    let snapshot = busy_machine().snapshot();
    let end = snapshot.len();
    for len in (0..4096).chain((4096..end).step_by(509)).chain(end - 64..end) {
        let error = restore_error(&snapshot[..len]);
        let is_expected_error = match &error {
            SnapshotError::Container(ContainerError::NotASnapshot { .. }) => len < 8,
            SnapshotError::Container(ContainerError::Truncated { at, .. }) => *at == len as u64,
            _ => false,
        };
        assert!(is_expected_error, "{len} bytes: {error}");
    }
}

#[test]
fn trailing_bytes_are_rejected() {
    let snapshot = [&busy_machine().snapshot()[..], b"x"].concat();
    assert!(matches!(
        restore_error(&snapshot),
        SnapshotError::Container(ContainerError::TrailingBytes { extra: 1, .. })
    ));
}

#[test]
fn any_corrupt_byte_is_detected() {
    let snapshot = busy_machine().snapshot();
    let mut random = Random(0xbad);
    for round in 0..2000 {
        // Headers are a small part of the snapshot, so aim half of the corruptions at the front.
        let span = if round % 2 == 0 { 4096 } else { snapshot.len() as u64 };
        let at = random.below(span) as usize;
        let mut corrupt = snapshot.clone();
        corrupt[at] ^= 1 + random.below(255) as u8;
        assert!(matches!(restore_error(&corrupt), SnapshotError::Container(_)), "byte {at}");
    }
}

#[test]
fn unsupported_versions_are_reported() {
    let snapshot = busy_machine().snapshot();
    let mut wrong_version = snapshot.clone();
    wrong_version[8] = 2;
    assert_eq!(restore_error(&wrong_version), ContainerError::UnknownFormat { found: 2 }.into());
    for kind in SECTIONS {
        let mut sections = decode_sections(&snapshot);
        find_section(&mut sections, kind).1 = 7;
        let error = restore_error(&encode_sections(&sections));
        assert_eq!(error, SnapshotError::Version { kind, version: 7 });
        assert!(error.to_string().contains("version 7"), "{error}");
    }
}

#[test]
fn old_scheduler_version_is_rejected() {
    let mut sections = decode_sections(&busy_machine().snapshot());
    assert_eq!(find_section(&mut sections, MACHINE).1, 2);
    find_section(&mut sections, MACHINE).1 = 1;
    assert_eq!(restore_error(&encode_sections(&sections)), SnapshotError::Version { kind: MACHINE, version: 1 });
}

#[test]
fn missing_unknown_and_malformed_sections_are_reported() {
    let snapshot = busy_machine().snapshot();
    for kind in SECTIONS {
        let mut sections = decode_sections(&snapshot);
        sections.retain(|section| section.0 != kind);
        assert_eq!(restore_error(&encode_sections(&sections)), SnapshotError::Missing { kind });
        let mut sections = decode_sections(&snapshot);
        find_section(&mut sections, kind).2.push(0);
        assert_eq!(malformed_section_kind(&encode_sections(&sections)), kind);
        let mut sections = decode_sections(&snapshot);
        find_section(&mut sections, kind).2.pop();
        assert_eq!(malformed_section_kind(&encode_sections(&sections)), kind);
    }
    let mut sections = decode_sections(&snapshot);
    sections.push((0x77, 1, vec![]));
    assert_eq!(restore_error(&encode_sections(&sections)), SnapshotError::Unknown { kind: 0x77 });
}

#[test]
fn sections_of_another_machine_are_refused() {
    let snapshot = busy_machine().snapshot();
    let devices = vec![DeviceConfig::Rng];
    let config = Config { ram_bytes: 4 << 20, harts: 1, devices, rtc_base_ns: 0, ..Config::default() };
    let boot = pollux_riscv::Boot::Firmware { image: b"x", kernel: None, initrd: None, command_line: "" };
    let other_sections = decode_sections(&RiscvMachine::new(&config, boot).expect("create the machine").snapshot());
    // CLINT, PLIC, virtio slots and harts; then an out-of-range RAM page and the config.
    for kind in [1, 2, SLOTS, HARTS] {
        let mut sections = decode_sections(&snapshot);
        find_section(&mut sections, kind).2 = other_sections.iter().find(|s| s.0 == kind).unwrap().2.clone();
        assert_eq!(malformed_section_kind(&encode_sections(&sections)), kind);
    }
    let mut sections = decode_sections(&snapshot);
    find_section(&mut sections, RAM).2[..4].copy_from_slice(&((8u32 << 20) / 4096).to_le_bytes());
    assert_eq!(malformed_section_kind(&encode_sections(&sections)), RAM);
    let mut sections = decode_sections(&snapshot);
    find_section(&mut sections, CONFIG).2 = other_sections.iter().find(|s| s.0 == CONFIG).unwrap().2.clone();
    restore_error(&encode_sections(&sections));
}

#[test]
fn wrong_slot_count_is_rejected() {
    let snapshot = busy_machine().snapshot();
    let restore_with = |count: u8, change: &dyn Fn(&mut Vec<u8>)| {
        let mut sections = decode_sections(&snapshot);
        let content = &mut find_section(&mut sections, SLOTS).2;
        assert_eq!(content[0], 9, "the slot count comes first");
        content[0] = count;
        change(content);
        malformed_section_kind(&encode_sections(&sections))
    };
    // The last slot is empty: eight zeros, as postcard writes them.
    let short = restore_with(8, &|content| content.truncate(content.len() - 8));
    let long = restore_with(10, &|content| content.extend([0; 8]));
    assert_eq!([short, long], [SLOTS; 2]);
}

#[test]
fn invalid_configs_are_rejected_before_allocation() {
    let snapshot = busy_machine().snapshot();
    let valid_config = RiscvMachine::restore(&snapshot).expect("restore the snapshot").config().clone();
    let restore_with = |ram_bytes: u64, harts: u32| {
        let mut sections = decode_sections(&snapshot);
        // RAM and harts come first.
        let prefix_len = postcard::to_allocvec(&(valid_config.ram_bytes, valid_config.harts)).unwrap().len();
        let content = &mut find_section(&mut sections, CONFIG).2;
        content.splice(..prefix_len, postcard::to_allocvec(&(ram_bytes, harts)).unwrap());
        RiscvMachine::restore(&encode_sections(&sections))
    };
    assert!(restore_with(8 << 20, 2).is_ok());
    let sizes = [0, 4095, (8 << 20) + 1, (1 << 39) + 4096, 1 << 62, u64::MAX];
    let counts = [0, 9, u32::MAX];
    for (ram_bytes, harts) in sizes.map(|bytes| (bytes, 2)).into_iter().chain(counts.map(|harts| (8 << 20, harts))) {
        let error = restore_with(ram_bytes, harts).err();
        assert!(
            matches!(error, Some(SnapshotError::Malformed { kind: CONFIG, .. })),
            "{ram_bytes} bytes, {harts} harts"
        );
    }
    // A valid size that the host may not have. This must return an error instead of aborting.
    assert!(matches!(restore_with(1 << 39, 2), Ok(_) | Err(SnapshotError::NoMemory { .. })));
}

#[test]
fn corruption_with_valid_checksum_is_rejected_or_harmless() {
    let sections = decode_sections(&busy_machine().snapshot());
    let mut random = Random(0xf0e);
    let mut restored = 0;
    for round in 0..2000 {
        // Skip RAM, because any RAM contents are valid.
        let kind = SECTIONS[round % (SECTIONS.len() - 1)];
        let mut forged = sections.clone();
        let content = &mut find_section(&mut forged, kind).2;
        let len = content.len() as u64;
        let from = random.below(len);
        let corrupt_len = 1 + random.below(4) * random.below(4);
        let value = [0, 1, 0x7f, 0x80, 0xff, random.below(256) as u8][random.below(6) as usize];
        for at in from..len.min(from + corrupt_len) {
            content[at as usize] = value;
        }
        if let Ok(machine) = RiscvMachine::restore(&encode_sections(&forged)) {
            restored += 1;
            exercise(machine);
        }
    }
    assert!(restored > 500, "only {restored} snapshots were restored, too few for a useful test");
}

#[test]
fn extreme_counter_values_do_not_panic() {
    let sections = decode_sections(&busy_machine().snapshot());
    let extremes = [0, 1, u64::from(u32::MAX), 1 << 63, u64::MAX - 1000, u64::MAX];
    let mut random = Random(0xe4d);
    for _ in 0..300 {
        let mut random_extreme = || extremes[random.below(6) as usize];
        // The fields are: clock (base instruction count, base time, rate), instruction count, current hart, remaining
        // quantum, built-in SBI.
        let machine_state =
            ((random_extreme(), random_extreme(), random_extreme()), random_extreme(), 0u32, random_extreme(), true);
        let mut forged = sections.clone();
        find_section(&mut forged, MACHINE).2 = postcard::to_allocvec(&machine_state).unwrap();
        match RiscvMachine::restore(&encode_sections(&forged)) {
            Ok(machine) => exercise(machine),
            Err(SnapshotError::Malformed { kind: MACHINE, .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn random_ram_contents_do_not_panic() {
    let sections = decode_sections(&busy_machine().snapshot());
    let mut random = Random(0x9a9e);
    for _ in 0..100 {
        let mut forged = sections.clone();
        let content = &mut find_section(&mut forged, RAM).2;
        let page = random.below(content.len() as u64 / 4100) as usize * 4100 + 4;
        for byte in content[page..page + 4096].iter_mut() {
            *byte = random.below(256) as u8;
        }
        exercise(RiscvMachine::restore(&encode_sections(&forged)).expect("any RAM contents are valid"));
    }
}

#[test]
fn restore_round_trips() {
    let mut machine = busy_machine();
    let snapshot = machine.snapshot();
    let mut restored_machine = RiscvMachine::restore(&snapshot).expect("restore the snapshot");
    assert_eq!(restored_machine.snapshot(), snapshot, "the snapshot round-trips byte for byte");
    let original = machine.digest();
    let restored = restored_machine.digest();
    assert_eq!((original.harts, original.devices, original.ram), (restored.harts, restored.devices, restored.ram));
    assert_eq!(
        (machine.pending_requests(), machine.config()),
        (restored_machine.pending_requests(), restored_machine.config())
    );
}
