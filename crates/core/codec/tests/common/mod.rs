//! Shared test data: one sample of each record and message kind, and proptest strategies.
#![allow(dead_code, unreachable_pub, missing_docs)]

use pollux_codec::frame::{FrameDecoder, FrameError};
use pollux_codec::message::{DiskInfo, Hello, WireMessage};
use pollux_types::Message;
use pollux_types::*;
use proptest::collection::vec;
use proptest::prelude::*;

/// Returns incompressible bytes. The golden files contain this sequence.
pub fn random_bytes(bytes: usize) -> Vec<u8> {
    let mut seed = 1u64;
    let mut next = || {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) as u8
    };
    (0..bytes).map(|_| next()).collect()
}

pub fn record(lsn: u64, icount: u64, body: RecordBody) -> Record {
    Record { lsn: Lsn(lsn), icount: Icount(icount), body }
}

/// Returns one record of each kind, with a gap in the LSNs and two clock adjustments.
pub fn every_record() -> Vec<Record> {
    let input = RecordBody::Input;
    let disk = |status, data| Input::DiskDone { slot: 2, request: 300, status, data };
    let local_completion = |status| RecordBody::DiskDoneWithoutData { slot: 0, request: 9, status };
    let clock = |time, rate| Input::Clock { time: VirtTime(time), rate: ClockRate(rate) };
    let digest = Digest {
        harts: vec![1, u64::MAX],
        devices: vec![2, 3, 4],
        ram: 5,
        changed: vec![PageHash { page: 1 << 40, hash: 6 }, PageHash { page: 3, hash: 0 }],
    };
    let console = |console| Input::Console { console, bytes: b"root\n".to_vec() };
    let bodies = vec![
        input(clock(1_000, 10 << 32)),
        input(Input::Packet { slot: 1, frame: (0..60).collect() }),
        RecordBody::OutputBarrier,
        local_completion(DiskStatus::Ok),
        local_completion(DiskStatus::IoError),
        input(disk(DiskStatus::Ok, vec![0xa5; 512])),
        input(disk(DiskStatus::IoError, vec![])),
        input(console(ConsoleId::Uart)),
        input(console(ConsoleId::Virtio(3))),
        input(Input::Entropy { slot: 4, request: 1, bytes: vec![8, 9] }),
        input(clock(900, (10 << 32) - 77)),
        input(Input::PowerButton),
        RecordBody::Progress,
        RecordBody::Digest(digest),
        RecordBody::Control(Control::Stop),
    ];
    let to_record = |(i, body)| {
        let i = i as u64;
        record(if i < 8 { 5 + i } else { 100 + i }, 100 + i * i * 1_000_000_007, body)
    };
    bodies.into_iter().enumerate().map(to_record).collect()
}

/// Returns one message of each kind in the first golden file.
pub fn every_message() -> Vec<WireMessage> {
    let generation = Generation(3);
    let disk = |slot, content_hash: Option<u64>| DiskInfo {
        slot,
        shared: content_hash.is_none(),
        bytes: 1 << 33,
        content_hash,
    };
    vec![
        WireMessage::Hello(Hello {
            software: "pollux 0.1.0".into(),
            vm: "castor".into(),
            generation,
            ram_bytes: 1 << 29,
            harts: 2,
            disks: vec![disk(0, Some(77)), disk(1, None)],
            heartbeat_ns: 50_000_000,
            failure_ns: 300_000_000,
            snapshot_bytes: 3,
            machine: "riscv-virt".into(),
            spec: Vec::new(),
        }),
        WireMessage::Welcome,
        WireMessage::Refuse { reason: "disk 0 differs in content: «copy it»".into() },
        WireMessage::State { offset: 7, bytes: vec![1, 2, 3] },
        WireMessage::State { offset: 10, bytes: vec![0; 8192] },
        WireMessage::StateEnd { total: 8202 },
        WireMessage::Ready { digest: Digest { ram: 5, ..Digest::default() } },
        WireMessage::Protocol(Message::Records { generation, released: Lsn(4), records: every_record() }),
        WireMessage::Protocol(Message::Records { generation, released: Lsn(5), records: vec![] }),
        WireMessage::Protocol(Message::Ack {
            generation,
            received: Lsn(9),
            executed: Lsn(8),
            icount: Icount(u64::MAX),
            time: VirtTime(6),
            buffered_bytes: 5,
        }),
        WireMessage::Protocol(Message::Heartbeat { generation }),
        WireMessage::Protocol(Message::Goodbye { generation, reason: pollux_types::GoodbyeReason::Leaving }),
    ]
}

/// Returns a Handover message.
pub fn handover_message() -> WireMessage {
    WireMessage::Protocol(Message::Handover { generation: Generation(3), last: Lsn(1 << 40) })
}

/// Returns Network messages.
pub fn network_messages() -> Vec<WireMessage> {
    [false, true]
        .map(|reachable| WireMessage::Protocol(Message::Network { generation: Generation(3), reachable }))
        .into()
}

/// Returns the messages that a running primary sends to a new backup.
pub fn join_messages() -> Vec<WireMessage> {
    vec![
        WireMessage::Running,
        WireMessage::Disks { frame: vec![7; 300] },
        WireMessage::SnapshotLsn { lsn: Lsn(1 << 33) },
        WireMessage::Protocol(Message::Joined { generation: Generation(3), last: Lsn((1 << 33) + 5) }),
    ]
}

/// Returns the parts of a checkpoint and their acknowledgement.
pub fn checkpoint_messages() -> Vec<WireMessage> {
    let generation = Generation(3);
    let ops = [
        DiskOp::Read { offset: 4096, len: 512 },
        DiskOp::Write { offset: 1 << 33, data: vec![0xa5; 512] },
        DiskOp::Flush,
        DiskOp::Zero { offset: 8192, len: 1 << 20, unmap: true },
    ];
    let requests = ops.into_iter().zip(300..);
    let mut actions: Vec<_> =
        requests.map(|(op, request)| DiskAction::Request(DiskRequest { slot: 1, request, op })).collect();
    actions.push(DiskAction::FailedWrite { slot: 0, offset: 4096, len: 512 });
    actions.push(DiskAction::Checksum(CHECKSUM_RANGE));
    let parts = [CheckpointPart::Disks(actions), CheckpointPart::Machine((0..200).collect()), CheckpointPart::End];
    let messages = parts.into_iter().zip(1..);
    let messages = messages.map(|(part, number)| {
        WireMessage::Protocol(Message::Checkpoint { generation, lsn: Lsn(1 << 33), number, part })
    });
    messages.chain([WireMessage::Protocol(Message::CheckpointAck { generation, parts: 3 })]).collect()
}

const CHECKSUM_RANGE: DiskRange = DiskRange { id: 77, slot: 1, offset: 1 << 20, len: 1 << 16 };

/// Returns checksums of a readable and of an unreadable disk.
pub fn disk_checksum_messages() -> Vec<WireMessage> {
    let message =
        |sums| WireMessage::DiskChecksums { generation: Generation(0), id: CHECKSUM_RANGE.id, checksums: sums };
    vec![message(vec![1, u64::MAX]), message(vec![])]
}

/// Returns control records for a running workload.
pub fn control_messages() -> Vec<WireMessage> {
    let non_zero = |number: u32| number.try_into().expect("value is non-zero");
    let controls = [
        Control::ChecksumDisk(CHECKSUM_RANGE),
        Control::Epochs(Some(EpochConfig { steps: non_zero(32_768), wait: true })),
        Control::Epochs(None),
        Control::Checkpoints(CheckpointConfig { every_ms: non_zero(50), cold: false }),
    ];
    let records =
        controls.into_iter().zip(1..).map(|(control, lsn)| record(lsn, lsn * 1000, RecordBody::Control(control)));
    vec![WireMessage::Protocol(Message::Records {
        generation: Generation(3),
        released: Lsn(0),
        records: records.collect(),
    })]
}

/// Returns the record and the message that long computations cause.
pub fn computation_messages() -> Vec<WireMessage> {
    let generation = Generation(3);
    let records = vec![record(1, 1000, RecordBody::Control(Control::TemporaryRemus))];
    let messages = [Message::Records { generation, released: Lsn(0), records }, Message::Computing { generation }];
    messages.map(WireMessage::Protocol).into()
}

/// Returns the record that selects `remus`, and a part with each kind of output.
pub fn remus_messages() -> Vec<WireMessage> {
    let generation = Generation(3);
    let every_ms = 25.try_into().expect("value is non-zero");
    let records = vec![record(1, 1000, RecordBody::Control(Control::Remus { every_ms }))];
    let part = CheckpointPart::Outputs(vec![
        Output::Packet { slot: 1, frame: vec![1, 2] },
        Output::Frames { slot: 2, frames: Frames::single(&[3], Some(1448)) },
        Output::Console { console: ConsoleId::Uart, bytes: vec![4] },
        Output::Console { console: ConsoleId::Virtio(3), bytes: vec![] },
        Output::Reset,
        Output::PowerOff { status: -1 },
    ]);
    vec![
        WireMessage::Protocol(Message::Records { generation, released: Lsn(0), records }),
        WireMessage::Protocol(Message::Checkpoint { generation, lsn: Lsn(1), number: 1, part }),
    ]
}

/// Decodes messages until the end of `bytes` or the first error.
pub fn decode_all(bytes: &[u8]) -> (Vec<WireMessage>, Option<FrameError>) {
    let mut decoder = FrameDecoder::new();
    let mut all = Vec::new();
    decoder.push(bytes);
    loop {
        match decoder.poll() {
            Ok(Some(message)) => all.push(message),
            Ok(None) => return (all, None),
            Err(error) => return (all, Some(error)),
        }
    }
}

fn bytes() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![vec(any::<u8>(), 0..300), (any::<u8>(), 0usize..5000).prop_map(|(b, n)| vec![b; n])]
}

fn status() -> impl Strategy<Value = DiskStatus> {
    prop_oneof![Just(DiskStatus::Ok), Just(DiskStatus::IoError)]
}

fn console() -> impl Strategy<Value = ConsoleId> {
    prop_oneof![Just(ConsoleId::Uart), any::<u8>().prop_map(ConsoleId::Virtio)]
}

pub fn digest() -> impl Strategy<Value = Digest> {
    let pages = (any::<u64>(), any::<u64>()).prop_map(|(page, hash)| PageHash { page, hash });
    (vec(any::<u64>(), 0..9), vec(any::<u64>(), 0..20), any::<u64>(), vec(pages, 0..50))
        .prop_map(|(harts, devices, ram, changed)| Digest { harts, devices, ram, changed })
}

fn input() -> impl Strategy<Value = Input> {
    prop_oneof![
        (any::<u8>(), bytes()).prop_map(|(slot, frame)| Input::Packet { slot, frame }),
        (any::<u8>(), any::<u64>(), status(), bytes()).prop_map(|(slot, request, status, data)| Input::DiskDone {
            slot,
            request,
            status,
            data
        }),
        (console(), bytes()).prop_map(|(console, bytes)| Input::Console { console, bytes }),
        (any::<u8>(), any::<u64>(), bytes()).prop_map(|(slot, request, bytes)| Input::Entropy { slot, request, bytes }),
        (any::<u64>(), any::<u64>())
            .prop_map(|(time, rate)| Input::Clock { time: VirtTime(time), rate: ClockRate(rate) }),
        Just(Input::PowerButton),
        (any::<u8>(), bytes()).prop_map(|(slot, bytes)| Input::Frames { slot, frames: Frames::from_bytes(bytes) }),
        any::<u8>().prop_map(|slot| Input::LinkUp { slot }),
        bytes().prop_map(|bytes| Input::ControlEvent { bytes }),
    ]
}

fn epochs() -> impl Strategy<Value = Option<EpochConfig>> {
    let steps = (1..=u32::MAX).prop_map(|steps| steps.try_into().expect("value is non-zero"));
    proptest::option::of((steps, any::<bool>()).prop_map(|(steps, wait)| EpochConfig { steps, wait }))
}

fn checkpoints() -> impl Strategy<Value = CheckpointConfig> {
    let every_ms = (1..=u32::MAX).prop_map(|ms| ms.try_into().expect("value is non-zero"));
    (every_ms, any::<bool>()).prop_map(|(every_ms, cold)| CheckpointConfig { every_ms, cold })
}

fn step() -> impl Strategy<Value = DiskAction> {
    let op = prop_oneof![
        (any::<u64>(), any::<u32>()).prop_map(|(offset, len)| DiskOp::Read { offset, len }),
        (any::<u64>(), bytes()).prop_map(|(offset, data)| DiskOp::Write { offset, data }),
        Just(DiskOp::Flush),
        any::<(u64, u32, u64)>().prop_map(|(offset, len, checksum)| DiskOp::ReadChecked { offset, len, checksum }),
        (any::<u64>(), any::<u64>(), any::<bool>()).prop_map(|(offset, len, unmap)| DiskOp::Zero {
            offset,
            len,
            unmap
        }),
    ];
    prop_oneof![
        4 => (any::<u8>(), any::<u64>(), op)
            .prop_map(|(slot, request, op)| DiskAction::Request(DiskRequest { slot, request, op })),
        1 => (any::<u8>(), any::<u64>(), any::<u64>())
            .prop_map(|(slot, offset, len)| DiskAction::FailedWrite { slot, offset, len }),
        1 => (any::<u8>(), any::<[u64; 3]>())
            .prop_map(|(slot, [id, offset, len])| DiskAction::Checksum(DiskRange { id, slot, offset, len })),
    ]
}

/// Generates a checkpoint part.
pub fn part() -> impl Strategy<Value = CheckpointPart> {
    prop_oneof![
        vec(step(), 0..9).prop_map(CheckpointPart::Disks),
        bytes().prop_map(CheckpointPart::Machine),
        Just(CheckpointPart::End),
    ]
}

fn body() -> impl Strategy<Value = RecordBody> {
    prop_oneof![
        4 => input().prop_map(RecordBody::Input),
        1 => (any::<u8>(), any::<u64>(), status())
            .prop_map(|(slot, request, status)| RecordBody::DiskDoneWithoutData { slot, request, status }),
        1 => Just(RecordBody::OutputBarrier),
        1 => any::<(u64, u64)>().prop_map(|(count, hash)| RecordBody::OutputHash(pollux_types::OutputHash { count, hash })),
        1 => any::<u64>().prop_map(|ns| RecordBody::WallClock { ns }),
        1 => Just(RecordBody::Progress),
        1 => Just(RecordBody::Control(Control::Stop)),
        1 => epochs().prop_map(|epochs| RecordBody::Control(Control::Epochs(epochs))),
        1 => checkpoints().prop_map(|config| RecordBody::Control(Control::Checkpoints(config))),
        1 => digest().prop_map(RecordBody::Digest),
    ]
}

/// Generates ordered records that start at an arbitrary log position.
pub fn records() -> impl Strategy<Value = Vec<Record>> {
    let step = (prop_oneof![4 => Just(1u64), 1 => 2u64..1 << 50], 0u64..1 << 50, body());
    (0u64..1 << 60, 0u64..1 << 60, vec(step, 0..40)).prop_map(|(mut lsn, mut icount, steps)| {
        let mut to_record = |(lsn_step, steps, body)| {
            lsn += lsn_step;
            icount += steps;
            record(lsn, icount, body)
        };
        steps.into_iter().map(&mut to_record).collect()
    })
}
