//! The rules of checkpoints, one test each: when one is made and ends, who may use it, and what follows if it comes late.

use pollux_protocol::*;
use pollux_types::*;

const G1: Generation = Generation(1);
/// The other replica.
const PEER: PeerId = PeerId(3);
const MS: u64 = 1_000_000;

fn at(ms: u64) -> HostTime {
    HostTime(ms * MS)
}

fn strategy() -> Strategy {
    Strategy::Checkpoint(Checkpoints { every_ms: 10.try_into().expect("not zero"), cold: false })
}

/// A primary whose backup has been told to live on checkpoints, and has that record.
fn primary() -> Primary {
    let settings = Settings { strategy: strategy(), ..Settings::default() };
    let mut primary = Primary::new_protected(settings, G1, at(0), PEER);
    primary.admit(Icount(0), RecordBody::Control(strategy().control()));
    primary.flush(at(0), Icount(0), VirtTime(0));
    while primary.poll_message().is_some() {}
    primary.handle_message(at(0), PEER, ack(1, 1));
    primary
}

fn ack(received: u64, executed: u64) -> Message {
    let (received, executed) = (Lsn(received), Lsn(executed));
    let (icount, time) = (Icount(0), VirtTime(0));
    Message::Ack { generation: G1, received, executed, icount, time, buffered_bytes: 0 }
}

/// Makes a checkpoint behind a record of its own, as the node does.
fn begin(primary: &mut Primary, now: HostTime, icount: u64) -> Option<Lsn> {
    primary.flush(now, Icount(icount), VirtTime(0));
    primary.admit(Icount(icount), RecordBody::Progress);
    primary.flush(now, Icount(icount), VirtTime(0));
    primary.begin_checkpoint()
}

fn machine(byte: u8) -> CheckpointPart {
    CheckpointPart::Machine(vec![byte])
}

#[test]
fn a_checkpoint_is_due_when_the_vm_has_executed_for_so_long_and_one_is_made_at_a_time() {
    let mut p = primary();
    p.handle_ran(9 * MS);
    assert!(!p.is_checkpoint_due());
    p.handle_ran(MS);
    assert!(p.is_checkpoint_due());
    let lsn = begin(&mut p, at(10), 100).expect("it is due");
    p.handle_ran(20 * MS);
    assert!(!p.is_checkpoint_due() && begin(&mut p, at(20), 200).is_none(), "the first is under way");
    p.handle_message(at(21), PEER, ack(lsn.0, lsn.0));
    assert!(p.is_checkpoint_due());
}

#[test]
fn the_end_of_a_checkpoint_is_sent_when_every_output_that_it_covers_has_left() {
    let mut p = primary();
    p.hold(at(10), Icount(100), Output::Console { console: ConsoleId::Uart, bytes: vec![1] });
    let lsn = begin(&mut p, at(10), 100).expect("nothing is unsealed");
    assert!(p.has_room_for(&machine(1)) && !p.has_room_for(&CheckpointPart::End));
    p.handle_message(at(11), PEER, ack(lsn.0, 1));
    assert!(!p.has_room_for(&CheckpointPart::End), "it may leave, and has not");
    assert!(p.poll_release(at(11)).is_some());
    assert!(p.has_room_for(&CheckpointPart::End));
}

#[test]
fn the_log_never_waits_behind_more_than_half_a_mebibyte_of_a_checkpoint_or_one_part() {
    let mut p = primary();
    begin(&mut p, at(10), 100).expect("it may");
    let part = |kib: usize| CheckpointPart::Machine(vec![0; kib << 10]);
    let queue = |p: &mut Primary| {
        (0..).take_while(|_| p.has_room_for(&part(64)).then(|| p.queue_part(part(64))).is_some()).count()
    };
    assert_eq!(queue(&mut p), 7);
    p.handle_message(at(11), PEER, Message::Taken { generation: G1, parts: 3 });
    assert_eq!(queue(&mut p), 3);
    assert!(!p.has_room_for(&part(9000)));
    p.handle_message(at(12), PEER, Message::Taken { generation: G1, parts: 10 });
    assert!(p.has_room_for(&part(9000)), "alone");
    p.handle_message(at(13), PEER, Message::Taken { generation: G1, parts: 11 });
    assert_eq!(p.report().state, Role::Claiming, "nobody has taken what was not sent");
}

#[test]
fn what_an_idle_guest_wakes_for_goes_with_the_next_heartbeat_and_all_else_at_once() {
    let clock = |ms| RecordBody::Input(Input::Clock { time: VirtTime(ms * MS), rate: ClockRate(1 << 32) });
    let sent = |p: &mut Primary| match p.poll_message() {
        Some((_, Message::Records { records, .. })) => records.len(),
        Some(other) => panic!("{other:?}"),
        None => 0,
    };
    let mut p = primary();
    for ms in 1..5 {
        p.admit(Icount(ms), clock(ms));
        p.flush(at(ms), Icount(ms), VirtTime(ms * MS));
        assert_eq!(sent(&mut p), 0);
    }
    p.handle_tick(p.next_timeout().expect("a heartbeat"));
    assert_eq!(sent(&mut p), 5, "the clock's four, and the heartbeat itself");
    let packet = RecordBody::Input(Input::Packet { slot: 0, frame: vec![0; 60] });
    for body in [clock(60), packet] {
        p.admit(Icount(60), body);
        p.flush(at(60), Icount(60), VirtTime(60 * MS));
    }
    assert_eq!(sent(&mut p), 2);
    // The VM stands where the log last said that it does: whoever is to go on from there needs all of it.
    p.admit(Icount(60), clock(61));
    assert!(p.hand_over(at(61), Icount(60), VirtTime(61 * MS)));
    assert_eq!(sent(&mut p), 2);
}

#[test]
fn a_vm_whose_checkpoints_come_late_is_slowed() {
    let mut p = primary();
    let share = |p: &Primary, ms| match p.pace(at(ms)) {
        Pace::Run { share_permille } => share_permille,
        Pace::Wait => 0,
    };
    begin(&mut p, at(10), 100).expect("it may");
    for ms in 10..300 {
        p.handle_ran(MS);
        p.flush(at(ms), Icount(100 + ms), VirtTime(ms * MS));
        p.handle_message(at(ms), PEER, ack(2, 1));
    }
    assert!(share(&p, 300) < 200, "{}", share(&p, 300));
}

/// A backup that has received the record that tells it to live on checkpoints, and those behind it up to `newest`.
fn backup(newest: u64) -> Backup {
    let mut backup = Backup::new(Settings::default(), G1, at(0), PEER);
    let body = |lsn| match lsn {
        3 => RecordBody::Control(strategy().control()),
        _ => RecordBody::Mark,
    };
    let record = |lsn| Record { lsn: Lsn(lsn), icount: Icount(lsn * 10), body: body(lsn) };
    let records = (1..=newest).map(record).collect();
    backup.handle_message(at(0), PEER, Message::Records { generation: G1, released: Lsn(0), records });
    backup
}

fn part(backup: &mut Backup, lsn: u64, number: u64, part: CheckpointPart) {
    backup.handle_message(at(1), PEER, Message::Checkpoint { generation: G1, lsn: Lsn(lsn), number, part });
}

/// Executes all that it may.
fn execute(backup: &mut Backup) -> u64 {
    let mut executed = 0;
    while let Some(record) = backup.next_record() {
        executed = record.lsn.0;
        backup.pop_record();
    }
    executed
}

#[test]
fn a_checkpoint_is_used_whole_and_by_a_backup_that_has_executed_to_where_changes_began() {
    let mut b = backup(8);
    part(&mut b, 6, 1, machine(1));
    part(&mut b, 6, 1, machine(1));
    part(&mut b, 6, 2, machine(2));
    assert_eq!(b.poll_checkpoint(), None, "its end has not come");
    part(&mut b, 6, 3, CheckpointPart::End);
    assert_eq!(b.poll_checkpoint(), None, "changes count from record 3");
    assert_eq!(execute(&mut b), 3, "to there, and no further");
    let checkpoint = b.poll_checkpoint().expect("it is whole");
    assert_eq!((checkpoint.lsn, checkpoint.machine), (Lsn(6), vec![1, 2]), "what came twice counts once");
    while b.poll_message().is_some() {}
    b.pass_over(Lsn(6));
    assert!(
        matches!(b.poll_message(), Some((_, Message::Ack { executed: Lsn(6), .. }))),
        "the next one waits for that"
    );
    let report = b.report();
    assert_eq!((report.acked, report.lsn), (Lsn(6), Lsn(8)));
    assert_eq!(execute(&mut b), 0, "and executes nothing");
    assert_eq!(b.released(), Lsn(6), "its end has said so");
}

#[test]
fn from_its_claim_on_a_backup_takes_no_part_of_a_checkpoint_and_executes_what_it_holds() {
    let mut b = backup(8);
    execute(&mut b);
    part(&mut b, 6, 1, machine(1));
    b.handle_link_lost(at(2), PEER);
    part(&mut b, 6, 2, CheckpointPart::End);
    assert_eq!(b.poll_checkpoint(), None);
    assert_eq!(execute(&mut b), 8);
}

#[test]
fn a_part_that_is_missing_or_has_seen_more_than_was_sent_is_a_fault() {
    for (lsn, number) in [(6, 2), (9, 1)] {
        let mut b = backup(8);
        part(&mut b, lsn, number, machine(1));
        assert!(
            matches!(b.poll_command(), Some(BackupCommand::Halt(HaltReason::PeerFault(_)))),
            "part {number} behind record {lsn}"
        );
    }
    let settings = Settings { checkpoint_bytes_max: 1000, ..Settings::default() };
    let mut b = Backup::new(settings, G1, at(0), PEER);
    b.handle_message(at(0), PEER, Message::Heartbeat { generation: G1 });
    (1..100).for_each(|number| part(&mut b, 0, number, machine(1)));
    assert!(matches!(b.poll_command(), Some(BackupCommand::Halt(HaltReason::PeerFault(_)))), "it never ends");
}

#[test]
fn a_warm_backup_executes_while_it_has_time_and_takes_only_checkpoints_that_lie_ahead() {
    let mut b = backup(12);
    execute(&mut b);
    b.handle_executed(at(1), Icount(30), VirtTime(0));
    assert_eq!(b.steps_behind(), 90);
    b.set_warm(true);
    while b.next_record().is_some_and(|record| record.lsn <= Lsn(7)) {
        b.pop_record();
    }
    b.set_warm(false);
    assert_eq!((execute(&mut b), b.report().acked), (0, Lsn(7)));
    part(&mut b, 6, 1, CheckpointPart::End);
    assert_eq!(b.poll_checkpoint(), None, "it has come past that by itself");
    part(&mut b, 10, 2, CheckpointPart::End);
    assert_eq!(b.poll_checkpoint().map(|checkpoint| checkpoint.lsn), Some(Lsn(10)));
}
