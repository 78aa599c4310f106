//! Tests for planned handover. A *claim* is a replica's attempt to become primary for the next generation (failover
//! number).

use pollux_protocol::*;
use pollux_types::*;

const GENERATION_1: Generation = Generation(1);
const GENERATION_2: Generation = Generation(2);
/// The other replica.
const PEER: PeerId = PeerId(3);
const MS: u64 = 1_000_000;

/// Asserts that the message is addressed to `PEER` and returns it.
fn expect_to_peer(queued: Option<(PeerId, Message)>) -> Option<Message> {
    queued.map(|(to, message)| {
        assert_eq!(to, PEER);
        message
    })
}

fn at(ms: u64) -> HostTime {
    HostTime(ms * MS)
}

fn console_output() -> Output {
    Output::Console { console: ConsoleId::Uart, bytes: vec![1] }
}

fn ack(received: u64) -> Message {
    let received = Lsn(received);
    let icount = Icount(0);
    let time = VirtTime(0);
    Message::Ack { generation: GENERATION_1, received, executed: Lsn(0), icount, time, buffered_bytes: 0 }
}

fn drain<T>(poll: impl FnMut() -> Option<T>) -> Vec<T> {
    std::iter::from_fn(poll).collect()
}

/// Returns a primary that has handed over with one held output, and the messages that it sent.
fn primary_after_handover() -> (Primary, Vec<Message>) {
    let mut p = Primary::new_protected(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    p.hold_output(at(1), Icount(100), console_output());
    assert!(p.hand_over(at(1), Icount(120), VirtTime(0), None), "the primary has a backup");
    let sent = drain(|| expect_to_peer(p.poll_message()));
    (p, sent)
}

/// Returns a backup that has received the log of [`primary_after_handover`] if `with_log` is set.
fn backup(with_log: bool) -> Backup {
    let (_, sent) = primary_after_handover();
    let mut b = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    b.handle_message(at(1), PEER, Message::Heartbeat { generation: GENERATION_1 });
    if with_log {
        b.handle_message(at(1), PEER, sent[0].clone());
    }
    b
}

#[test]
fn complete_log_is_sent_before_handover() {
    let (p, sent) = primary_after_handover();
    let [Message::Records { records, .. }, Message::Handover { generation: GENERATION_1, last }] = &sent[..] else {
        panic!("{sent:?}")
    };
    let last_record = records.last().expect("the log is not empty");
    assert_eq!((last_record.lsn, last_record.icount), (*last, Icount(120)));
    assert_eq!((p.run_mode(at(2)), p.status().role), (RunMode::Pause, Role::HandingOver));
}

#[test]
fn primary_releases_no_output_after_handover() {
    let (mut p, _) = primary_after_handover();
    p.handle_message(at(2), PEER, ack(2));
    assert_eq!((p.poll_release(at(2)), p.lease_expiry()), (None, HostTime(0)));
}

#[test]
fn backup_claims_immediately_on_handover() {
    let mut b = backup(true);
    b.handle_message(at(2), PEER, Message::Handover { generation: GENERATION_1, last: Lsn(2) });
    assert_eq!(drain(|| b.poll_command()), [BackupCommand::Claim(GENERATION_2)]);
    while b.pop_record().is_some() {}
    assert_eq!((drain(|| b.poll_command()), b.status().role), (vec![], Role::Claiming));
    b.handle_claim_result(at(3), GENERATION_2, ClaimResult::Won);
    assert!(matches!(drain(|| b.poll_command())[..], [BackupCommand::TakeOver { generation: GENERATION_2, .. }]));
}

#[test]
fn backup_waits_for_missing_records() {
    let mut b = backup(false);
    b.handle_message(at(2), PEER, Message::Handover { generation: GENERATION_1, last: Lsn(2) });
    assert_eq!((drain(|| b.poll_command()), b.status().role), (vec![], Role::Backup));
    b.handle_tick(at(100));
    b.handle_tick(at(200));
    b.handle_tick(at(300));
    b.handle_tick(at(302));
    assert_eq!(
        drain(|| b.poll_command()),
        [BackupCommand::Claim(GENERATION_2)],
        "the failure timeout triggers the claim"
    );
}

#[test]
fn primary_reclaims_after_handover_timeout() {
    let (mut p, _) = primary_after_handover();
    p.handle_tick(at(2_000));
    assert_eq!(drain(|| p.poll_command()), [], "the failure timeout does not apply during a handover");
    assert_eq!(p.next_timeout(), Some(at(2_001)));
    p.handle_tick(at(2_001));
    assert_eq!(drain(|| p.poll_command()), [PrimaryCommand::Claim(GENERATION_2)]);
    assert_eq!(
        p.run_mode(at(2_001)),
        RunMode::Pause,
        "the workload stays paused, because the backup may already have taken over from this point"
    );
    p.handle_claim_result(at(2_002), GENERATION_2, ClaimResult::Won);
    assert_eq!((p.poll_release(at(2_002)), p.status().role), (Some(console_output()), Role::Unprotected));
    assert_eq!(p.run_mode(at(2_002)), RunMode::Run { share_permille: 1000 });
}

#[test]
fn primary_reclaims_immediately_if_backup_is_gone() {
    let (mut p, _) = primary_after_handover();
    p.handle_link_lost(at(2), PEER);
    assert_eq!(drain(|| p.poll_command()), [PrimaryCommand::Claim(GENERATION_2)]);
    let (mut p, _) = primary_after_handover();
    p.handle_message(at(2), PEER, Message::Goodbye { generation: GENERATION_1, reason: GoodbyeReason::Leaving });
    assert_eq!(drain(|| p.poll_command()), [PrimaryCommand::Claim(GENERATION_2)]);
}

#[test]
fn old_primary_halts_after_store_confirms_takeover() {
    let (mut p, _) = primary_after_handover();
    p.handle_message(at(2), PEER, Message::Heartbeat { generation: GENERATION_2 });
    assert_eq!(drain(|| p.poll_command()), [PrimaryCommand::Claim(GENERATION_2)]);
    p.handle_claim_result(at(3), GENERATION_2, ClaimResult::Lost);
    assert_eq!(drain(|| p.poll_command()), [PrimaryCommand::Halt(HaltReason::HandedOver(GENERATION_2))]);
    assert_eq!(p.poll_release(at(3)), None);
}

#[test]
fn new_primary_notifies_old_primary_once() {
    let backup = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    let mut primary = Primary::from_backup(&backup, ProtocolConfig::default(), GENERATION_2, at(0), Lsn(3));
    assert_eq!(drain(|| expect_to_peer(primary.poll_message())), [Message::Heartbeat { generation: GENERATION_2 }]);
}

#[test]
fn unprotected_primary_cannot_hand_over() {
    let mut p = Primary::new_unprotected(ProtocolConfig::default(), GENERATION_1, at(0), Lsn(1));
    assert!(!p.hand_over(at(1), Icount(5), VirtTime(0), None));
    assert_eq!(drain(|| p.poll_command()), []);
}
