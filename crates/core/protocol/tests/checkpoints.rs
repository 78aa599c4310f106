//! Tests for checkpoint scheduling, flow control, installation and throttling.

use pollux_protocol::*;
use pollux_types::*;
use std::time::Duration;

const GENERATION_1: Generation = Generation(1);
/// The other replica.
const PEER: PeerId = PeerId(3);
const MS: u64 = 1_000_000;

fn at(ms: u64) -> HostTime {
    HostTime(ms * MS)
}

fn checkpoint_strategy() -> Strategy {
    Strategy::Checkpoint(CheckpointConfig { every_ms: 10.try_into().expect("value is non-zero"), cold: false })
}

/// Returns a primary whose backup has acknowledged the switch to checkpoints.
fn primary() -> Primary {
    let config = ProtocolConfig { strategy: checkpoint_strategy(), ..ProtocolConfig::default() };
    let mut primary = Primary::new_protected(config, GENERATION_1, at(0), PEER);
    primary.append_record(Icount(0), RecordBody::Control(checkpoint_strategy().control_record()));
    primary.flush(at(0), Icount(0), VirtTime(0));
    while primary.poll_message().is_some() {}
    primary.handle_message(at(0), PEER, ack(1, 1));
    primary
}

fn ack(received: u64, executed: u64) -> Message {
    let received = Lsn(received);
    let executed = Lsn(executed);
    let icount = Icount(0);
    let time = VirtTime(0);
    Message::Ack { generation: GENERATION_1, received, executed, icount, time, buffered_bytes: 0 }
}

/// Writes a Progress record and begins a checkpoint, as the replication loop does.
fn begin_checkpoint(primary: &mut Primary, now: HostTime, icount: u64) -> Option<Lsn> {
    primary.flush(now, Icount(icount), VirtTime(0));
    primary.append_record(Icount(icount), RecordBody::Progress);
    primary.flush(now, Icount(icount), VirtTime(0));
    primary.begin_checkpoint()
}

fn machine_part(byte: u8) -> CheckpointPart {
    CheckpointPart::Machine(vec![byte])
}

#[test]
fn checkpoint_is_due_after_interval_one_at_a_time() {
    let mut p = primary();
    p.add_run_time(Duration::from_millis(9));
    assert!(!p.is_checkpoint_due());
    p.add_run_time(Duration::from_millis(1));
    assert!(p.is_checkpoint_due());
    let lsn = begin_checkpoint(&mut p, at(10), 100).expect("begin the checkpoint");
    p.add_run_time(Duration::from_millis(20));
    assert!(
        !p.is_checkpoint_due() && begin_checkpoint(&mut p, at(20), 200).is_none(),
        "the first checkpoint is in flight"
    );
    p.handle_message(at(21), PEER, ack(lsn.0, lsn.0));
    assert!(p.is_checkpoint_due());
}

#[test]
fn checkpoint_end_waits_for_output_release() {
    let mut p = primary();
    p.hold_output(at(10), Icount(100), Output::Console { console: ConsoleId::Uart, bytes: vec![1] });
    let lsn = begin_checkpoint(&mut p, at(10), 100).expect("begin the checkpoint");
    assert!(p.can_send_part(&machine_part(1)) && !p.can_send_part(&CheckpointPart::End));
    p.handle_message(at(11), PEER, ack(lsn.0, 1));
    assert!(!p.can_send_part(&CheckpointPart::End), "the output is acknowledged but not yet released");
    assert!(p.poll_release(at(11)).is_some());
    assert!(p.can_send_part(&CheckpointPart::End));
}

#[test]
fn parts_in_flight_are_bounded() {
    let mut p = primary();
    begin_checkpoint(&mut p, at(10), 100).expect("begin the checkpoint");
    let part_of_size = |kib: usize| CheckpointPart::Machine(vec![0; kib << 10]);
    let queue_until_full = |p: &mut Primary| {
        (0..)
            .take_while(|_| p.can_send_part(&part_of_size(64)).then(|| p.queue_part(part_of_size(64))).is_some())
            .count()
    };
    assert_eq!(queue_until_full(&mut p), 7);
    p.handle_message(at(11), PEER, Message::CheckpointAck { generation: GENERATION_1, parts: 3 });
    assert_eq!(queue_until_full(&mut p), 3);
    assert!(!p.can_send_part(&part_of_size(9000)));
    p.handle_message(at(12), PEER, Message::CheckpointAck { generation: GENERATION_1, parts: 10 });
    assert!(p.can_send_part(&part_of_size(9000)), "a large part may be sent alone");
    p.handle_message(at(13), PEER, Message::CheckpointAck { generation: GENERATION_1, parts: 11 });
    assert_eq!(p.status().role, Role::Claiming, "acknowledging an unsent part is a protocol violation");
}

#[test]
fn only_clock_records_are_deferred_to_heartbeat() {
    let clock = |ms| RecordBody::Input(Input::Clock { time: VirtTime(ms * MS), rate: ClockRate(1 << 32) });
    let next_record_count = |p: &mut Primary| match p.poll_message() {
        Some((_, Message::Records { records, .. })) => records.len(),
        Some(other) => panic!("{other:?}"),
        None => 0,
    };
    let mut p = primary();
    for ms in 1..5 {
        p.append_record(Icount(ms), clock(ms));
        p.flush(at(ms), Icount(ms), VirtTime(ms * MS));
        assert_eq!(next_record_count(&mut p), 0);
    }
    p.handle_tick(p.next_timeout().expect("a heartbeat is scheduled"));
    assert_eq!(next_record_count(&mut p), 5, "four clock records and the heartbeat");
    let packet = RecordBody::Input(Input::Packet { slot: 0, frame: vec![0; 60] });
    for body in [clock(60), packet] {
        p.append_record(Icount(60), body);
        p.flush(at(60), Icount(60), VirtTime(60 * MS));
    }
    assert_eq!(next_record_count(&mut p), 2);
    // A handover must flush deferred records, even if the icount has not advanced.
    p.append_record(Icount(60), clock(61));
    assert!(p.hand_over(at(61), Icount(60), VirtTime(61 * MS), None));
    assert_eq!(next_record_count(&mut p), 2);
}

#[test]
fn late_checkpoints_throttle_workload() {
    let mut p = primary();
    let share = |p: &Primary, ms| match p.run_mode(at(ms)) {
        RunMode::Run { share_permille } => share_permille,
        RunMode::Pause => 0,
    };
    begin_checkpoint(&mut p, at(10), 100).expect("begin the checkpoint");
    for ms in 10..300 {
        p.add_run_time(Duration::from_millis(1));
        p.flush(at(ms), Icount(100 + ms), VirtTime(ms * MS));
        p.handle_message(at(ms), PEER, ack(2, 1));
    }
    assert!(share(&p, 300) < 200, "{}", share(&p, 300));
}

/// Returns a backup that has received records 1 to `newest`. Record 3 switches to checkpoints.
fn backup(newest: u64) -> Backup {
    let mut backup = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    let body = |lsn| match lsn {
        3 => RecordBody::Control(checkpoint_strategy().control_record()),
        _ => RecordBody::OutputBarrier,
    };
    let record = |lsn| Record { lsn: Lsn(lsn), icount: Icount(lsn * 10), body: body(lsn) };
    let records = (1..=newest).map(record).collect();
    backup.handle_message(at(0), PEER, Message::Records { generation: GENERATION_1, released: Lsn(0), records });
    backup
}

fn deliver_part(backup: &mut Backup, lsn: u64, number: u64, part: CheckpointPart) {
    backup.handle_message(at(1), PEER, Message::Checkpoint { generation: GENERATION_1, lsn: Lsn(lsn), number, part });
}

/// Executes all available records and returns the last LSN, or 0 if there were none.
fn execute_all(backup: &mut Backup) -> u64 {
    let mut executed = 0;
    while let Some(record) = backup.next_record() {
        executed = record.lsn.0;
        backup.pop_record();
    }
    executed
}

#[test]
fn checkpoint_requires_all_parts_and_base_record() {
    let mut b = backup(8);
    deliver_part(&mut b, 6, 1, machine_part(1));
    deliver_part(&mut b, 6, 1, machine_part(1));
    deliver_part(&mut b, 6, 2, machine_part(2));
    assert_eq!(b.poll_checkpoint(), None, "End has not arrived");
    deliver_part(&mut b, 6, 3, CheckpointPart::End);
    assert_eq!(b.poll_checkpoint(), None, "record 3 has not been executed");
    assert_eq!(execute_all(&mut b), 3, "execution stops at the strategy record");
    let checkpoint = b.poll_checkpoint().expect("the checkpoint is complete");
    assert_eq!((checkpoint.lsn, checkpoint.machine), (Lsn(6), vec![1, 2]), "a duplicate part is ignored");
    while b.poll_message().is_some() {}
    b.skip_to(Lsn(6));
    assert!(
        matches!(b.poll_message(), Some((_, Message::Ack { executed: Lsn(6), .. }))),
        "the installation is acknowledged immediately"
    );
    let status = b.status();
    assert_eq!((status.acked, status.lsn), (Lsn(6), Lsn(8)));
    assert_eq!(execute_all(&mut b), 0, "the backup does not execute");
    assert_eq!(b.released_lsn(), Lsn(6), "End implies that the outputs are released");
}

#[test]
fn claiming_backup_ignores_parts_and_executes_log() {
    let mut b = backup(8);
    execute_all(&mut b);
    deliver_part(&mut b, 6, 1, machine_part(1));
    b.handle_link_lost(at(2), PEER);
    deliver_part(&mut b, 6, 2, CheckpointPart::End);
    assert_eq!(b.poll_checkpoint(), None);
    assert_eq!(execute_all(&mut b), 8);
}

#[test]
fn invalid_part_is_protocol_violation() {
    for (lsn, number) in [(6, 2), (9, 1)] {
        let mut b = backup(8);
        deliver_part(&mut b, lsn, number, machine_part(1));
        assert!(
            matches!(b.poll_command(), Some(BackupCommand::Halt(HaltReason::ProtocolViolation(_)))),
            "part {number} at record {lsn}"
        );
    }
    let config = ProtocolConfig { max_checkpoint_bytes: 1000, ..ProtocolConfig::default() };
    let mut b = Backup::new(config, GENERATION_1, at(0), PEER);
    b.handle_message(at(0), PEER, Message::Heartbeat { generation: GENERATION_1 });
    for number in 1..100 {
        deliver_part(&mut b, 0, number, machine_part(1));
    }
    assert!(
        matches!(b.poll_command(), Some(BackupCommand::Halt(HaltReason::ProtocolViolation(_)))),
        "the checkpoint exceeds the size limit"
    );
}

#[test]
fn replay_ahead_backup_skips_old_checkpoints() {
    let mut b = backup(12);
    execute_all(&mut b);
    b.handle_executed(at(1), Icount(30), VirtTime(0));
    b.set_replay_ahead(true);
    while b.next_record().is_some_and(|record| record.lsn <= Lsn(7)) {
        b.pop_record();
    }
    b.set_replay_ahead(false);
    assert_eq!((execute_all(&mut b), b.status().acked), (0, Lsn(7)));
    deliver_part(&mut b, 6, 1, CheckpointPart::End);
    assert_eq!(b.poll_checkpoint(), None, "the backup has executed past this checkpoint");
    deliver_part(&mut b, 10, 2, CheckpointPart::End);
    assert_eq!(b.poll_checkpoint().map(|checkpoint| checkpoint.lsn), Some(Lsn(10)));
}
