//! Tests that the snapshot format is stable: a serialized state struct must keep its fields or get a new version.

use crate::board::state::{MiscV2, ResetV1};
use crate::config::state::{ConfigV2, ExitActionV1};
use crate::config::{Config, DeviceConfig};
use crate::device::clint::state::ClintV1;
use crate::device::plic::state::{PlicContextV1, PlicV1};
use crate::device::rtc::state::RtcV1;
use crate::device::uart::Uart;
use crate::device::uart::state::UartV2;
use crate::hart::pmp::state::PmpV1;
use crate::hart::state::HartV1;
use crate::machine::state::MachineV2;
use crate::snapshot::SnapshotError;
use crate::virtio::config::DeviceV1;
use crate::virtio::mmio::state::SlotV2;
use crate::virtio::queue::state::{QueueV1, SegmentV1};
use crate::virtio::state::ChipV2;
use crate::virtio::{blk, button, console, net, port, rng};
use alloc::string::ToString;
use alloc::vec;
use pollux_persist::{ClockV1, Fields, Persist, TRAILING_BYTES, decode, encode};
use pollux_types::DiskOp;

/// The fields of every state struct that was ever written to a snapshot, sorted by name. Existing lines must never
/// change.
const STATES: &str = include_str!("states.txt");

#[test]
fn state_fields_match_recorded_versions() {
    let current_states = [
        blk::state::BlkV1::FIELDS,
        blk::state::BlkInFlightV1::FIELDS,
        button::state::ButtonV1::FIELDS,
        console::state::ConsoleV1::FIELDS,
        net::state::NetV1::FIELDS,
        port::state::PortV1::FIELDS,
        rng::state::RngInFlightV1::FIELDS,
        rng::state::RngV1::FIELDS,
        ClintV1::FIELDS,
        ClockV1::FIELDS,
        ConfigV2::FIELDS,
        HartV1::FIELDS,
        MachineV2::FIELDS,
        MiscV2::FIELDS,
        PlicContextV1::FIELDS,
        PlicV1::FIELDS,
        PmpV1::FIELDS,
        QueueV1::FIELDS,
        ResetV1::FIELDS,
        RtcV1::FIELDS,
        SegmentV1::FIELDS,
        SlotV2::FIELDS,
        UartV2::FIELDS,
    ];
    for state in current_states {
        assert!(
            STATES.lines().any(|line| line == state),
            "the fields of this state changed; give it a new version and add this line to \
             states.txt:\n{state}"
        );
    }
    let is_current = |line: &str| current_states.contains(&line) || line.starts_with('#');
    assert!(STATES.lines().all(is_current), "states.txt lists a state that was changed or removed");
}

#[test]
fn enum_encodings_are_stable() {
    let exit_actions = [ExitActionV1::Stop, ExitActionV1::Restart].map(|action| encode(&action));
    assert_eq!(exit_actions, [[0], [1]]);
    let block = DeviceV1::Block { bytes: 1, read_only: true, serial: "s".to_string() };
    let devices =
        [DeviceV1::Empty, block, DeviceV1::Net { mac: [7; 6] }, DeviceV1::Console, DeviceV1::Rng, DeviceV1::Button];
    let bytes: [&[u8]; 6] = [&[0], &[1, 1, 1, 1, b's'], &[2, 7, 7, 7, 7, 7, 7], &[3], &[4], &[5]];
    assert_eq!(devices.each_ref().map(encode), bytes);
    let models = [DeviceConfig::Empty, DeviceConfig::Net { mac: [7; 6] }, DeviceConfig::Console, DeviceConfig::Rng];
    let models = models.map(|config| encode(&crate::virtio::Chip::new(&config).save()));
    assert_eq!(models, [&[0][..], &[2, 7, 7, 7, 7, 7, 7], &[3, 0], &[4, 0, 0]]);
    let button = ChipV2::Button(button::state::ButtonV1 { select: 1, subselect: 2, next: 3 });
    assert_eq!(encode(&button), [5, 1, 2, 3]);
    assert_eq!(encode(&DeviceV1::Orbit), [6]);
    assert_eq!(encode(&crate::virtio::Chip::new(&DeviceConfig::OrbitPort).save()), [6, 0, 0]);
    let ops = [
        DiskOp::Read { offset: 1, len: 2 },
        DiskOp::Write { offset: 1, data: vec![9] },
        DiskOp::Flush,
        DiskOp::Zero { offset: 1, len: 2, unmap: true },
    ];
    let bytes: [&[u8]; 4] = [&[0, 1, 2], &[1, 1, 1, 9], &[2], &[3, 1, 2, 1]];
    assert_eq!(ops.each_ref().map(encode), bytes);
}

#[test]
fn errors_name_section_version_and_field() {
    let uart = encode(&Uart::default().save());
    assert_eq!(decode::<UartV2>(&uart), Ok(Uart::default().save()));
    assert_eq!(decode::<UartV2>(&uart[..3]), Err("scratch"));
    assert_eq!(decode::<UartV2>(&[&uart[..], &[0]].concat()), Err(TRAILING_BYTES));
    let mut corrupt = uart.clone();
    corrupt[4] = 7;
    assert_eq!(decode::<UartV2>(&corrupt), Err("fifo"), "7 is not a valid bool");
    let error = SnapshotError::Malformed { kind: 3, field: "fifo" }.to_string();
    assert!(error.contains("uart") && error.contains("version 2") && error.contains("fifo"), "{error}");
    let error = SnapshotError::Version { kind: 3, version: 9 }.to_string();
    assert!(error.contains("uart") && error.contains("version 9") && error.contains("version 2"), "{error}");
}

#[test]
fn config_round_trips() {
    let devices = vec![
        DeviceConfig::Block { bytes: 512, read_only: true, serial: "s".to_string() },
        DeviceConfig::Net { mac: [1; 6] },
        DeviceConfig::PowerButton,
    ];
    let config = Config { devices, rng_seed: [3; 32], harts: 4, ..Config::default() };
    assert_eq!(Config::from_state(config.save()), config);
    assert_eq!(decode::<ConfigV2>(&encode(&config.save())), Ok(config.save()));
}

#[test]
fn disk_write_encoding_is_stable() {
    let op = DiskOp::Write { offset: 512, data: vec![1, 2, 3] };
    assert_eq!(encode(&op), [1, 0x80, 4, 3, 1, 2, 3]);
    assert_eq!(postcard::from_bytes::<DiskOp>(&encode(&op)), Ok(op));
}
