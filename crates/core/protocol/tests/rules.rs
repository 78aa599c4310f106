//! One test for each core rule of the protocol (`docs/internals/protocol.md`). Each test fails if its rule is removed.
//!
//! A *claim* is a replica's attempt to become primary for the next generation (failover number), and the *arbiter*
//! decides it. An *output barrier* is the record that the backup must acknowledge before earlier outputs are released.
//! The *lease* is the period in which the backup cannot have taken over.

mod leaving;

use pollux_protocol::*;
use pollux_types::*;
use std::time::Duration;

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

fn console_output(byte: u8) -> Output {
    Output::Console { console: ConsoleId::Uart, bytes: vec![byte] }
}

fn primary() -> Primary {
    Primary::new_protected(ProtocolConfig::default(), GENERATION_1, at(0), PEER)
}

/// Returns a backup that has received one heartbeat.
fn backup() -> Backup {
    let mut b = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    b.handle_message(at(0), PEER, Message::Heartbeat { generation: GENERATION_1 });
    b
}

fn record(lsn: u64, icount: u64, body: RecordBody) -> Record {
    Record { lsn: Lsn(lsn), icount: Icount(icount), body }
}

fn records(lsns: std::ops::RangeInclusive<u64>) -> Message {
    let records = lsns.map(|lsn| record(lsn, lsn * 10, RecordBody::OutputBarrier)).collect();
    Message::Records { generation: GENERATION_1, released: Lsn(0), records }
}

fn ack(received: u64) -> Message {
    let received = Lsn(received);
    let icount = Icount(0);
    let time = VirtTime(0);
    Message::Ack { generation: GENERATION_1, received, executed: Lsn(0), icount, time, buffered_bytes: 0 }
}

fn primary_commands(primary: &mut Primary) -> Vec<PrimaryCommand> {
    std::iter::from_fn(|| primary.poll_command()).collect()
}

fn backup_commands(backup: &mut Backup) -> Vec<BackupCommand> {
    std::iter::from_fn(|| backup.poll_command()).collect()
}

fn primary_messages(primary: &mut Primary) -> Vec<Message> {
    std::iter::from_fn(|| expect_to_peer(primary.poll_message())).collect()
}

/// Returns a primary with one held output. Its barrier, record 1, has been sent.
fn primary_with_held_output() -> Primary {
    let mut p = primary();
    p.hold_output(at(1), Icount(100), console_output(1));
    p.flush(at(1), Icount(100), VirtTime(1000));
    p
}

#[test]
fn output_is_held_until_its_barrier_is_acknowledged() {
    let mut p = primary_with_held_output();
    let sent = primary_messages(&mut p);
    let Some(Message::Records { records, .. }) = sent.last() else { panic!("{sent:?}") };
    assert_eq!(records.last(), Some(&record(1, 100, RecordBody::OutputBarrier)), "the barrier has the output's icount");
    assert_eq!(p.poll_release(at(2)), None);
    p.handle_message(at(2), PEER, ack(0));
    assert_eq!(p.poll_release(at(2)), None, "an earlier LSN does not release the output");
    p.handle_message(at(3), PEER, ack(1));
    assert_eq!(p.poll_release(at(3)), Some(console_output(1)));
}

#[test]
fn outputs_of_one_flush_share_one_barrier() {
    let mut p = primary();
    for byte in 0..10 {
        p.hold_output(at(1), Icount(100), console_output(byte));
    }
    p.flush(at(1), Icount(100), VirtTime(0));
    let barrier_count = primary_messages(&mut p)
        .iter()
        .filter(|m| matches!(m, Message::Records { records, .. } if records.len() == 1))
        .count();
    assert_eq!(barrier_count, 1);
}

#[test]
fn workload_runs_while_output_is_held() {
    let p = primary_with_held_output();
    assert_eq!(p.run_mode(at(2)), RunMode::Run { share_permille: 1000 });
}

#[test]
fn unprotected_primary_releases_at_next_flush() {
    let mut p = Primary::new_unprotected(ProtocolConfig::default(), GENERATION_1, at(0), Lsn(1));
    p.hold_output(at(1), Icount(5), console_output(1));
    p.flush(at(1), Icount(5), VirtTime(0));
    assert_eq!(p.poll_release(at(1)), Some(console_output(1)));
}

#[test]
fn backup_acknowledges_on_receipt() {
    let mut b = backup();
    b.handle_message(at(1), PEER, records(1..=3));
    let Some(Message::Ack { received, executed, .. }) = expect_to_peer(b.poll_message()) else {
        panic!("an ack is due")
    };
    assert_eq!((received, executed), (Lsn(3), Lsn(0)));
}

#[test]
fn backup_takes_over_only_after_winning() {
    let mut b = backup();
    b.handle_link_lost(at(10), PEER);
    assert_eq!(backup_commands(&mut b), [BackupCommand::Claim(GENERATION_2)]);
    b.handle_tick(at(5000));
    assert_eq!(backup_commands(&mut b), [BackupCommand::Claim(GENERATION_2)], "an unanswered claim is retried");
    b.handle_claim_result(at(5001), GENERATION_2, ClaimResult::Won);
    assert_eq!(backup_commands(&mut b), [BackupCommand::TakeOver { generation: GENERATION_2, next_lsn: Lsn(1) }]);
}

#[test]
fn backup_without_messages_halts_without_claiming() {
    let stale_heartbeat = Message::Heartbeat { generation: Generation(0) };
    for by_timeout in [false, true] {
        let mut b = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
        b.handle_message(at(1), PEER, stale_heartbeat.clone());
        if by_timeout {
            for ms in (0..=600).step_by(100) {
                b.handle_tick(at(ms));
            }
        } else {
            b.handle_link_lost(at(10), PEER);
        }
        assert_eq!(backup_commands(&mut b), [BackupCommand::Halt(HaltReason::NoMessageFromPrimary)]);
    }
    let mut b = backup();
    b.handle_link_lost(at(10), PEER);
    assert_eq!(backup_commands(&mut b), [BackupCommand::Claim(GENERATION_2)], "one heartbeat is enough");
}

#[test]
fn takeover_replays_entire_log_first() {
    let mut b = backup();
    b.handle_message(at(1), PEER, records(1..=3));
    b.handle_link_lost(at(10), PEER);
    b.handle_claim_result(at(11), GENERATION_2, ClaimResult::Won);
    assert_eq!(backup_commands(&mut b), [BackupCommand::Claim(GENERATION_2)]);
    for lsn in 1..=3 {
        assert!(backup_commands(&mut b).is_empty(), "record {lsn} is still to be replayed");
        assert_eq!(b.next_record().map(|r| r.lsn), Some(Lsn(lsn)));
        b.pop_record();
    }
    assert_eq!(backup_commands(&mut b), [BackupCommand::TakeOver { generation: GENERATION_2, next_lsn: Lsn(4) }]);
}

#[test]
fn claiming_backup_ignores_new_records() {
    let mut b = backup();
    b.handle_message(at(1), PEER, records(1..=1));
    while expect_to_peer(b.poll_message()).is_some() {}
    for ms in [100, 200, 300, 301] {
        b.handle_tick(at(ms));
    }
    assert_eq!(backup_commands(&mut b), [BackupCommand::Claim(GENERATION_2)]);
    b.handle_message(at(1152), PEER, records(2..=2));
    assert_eq!(
        expect_to_peer(b.poll_message()),
        None,
        "a late record must not be acknowledged: it will not be replayed"
    );
    b.handle_claim_result(at(1153), GENERATION_2, ClaimResult::Won);
    assert_eq!(b.pop_record().map(|r| r.lsn), Some(Lsn(1)));
    assert_eq!(backup_commands(&mut b), [BackupCommand::TakeOver { generation: GENERATION_2, next_lsn: Lsn(2) }]);
}

#[test]
fn primary_releases_nothing_until_claim_is_won() {
    let mut p = primary_with_held_output();
    p.handle_link_lost(at(10), PEER);
    assert_eq!(primary_commands(&mut p), [PrimaryCommand::BackupLost, PrimaryCommand::Claim(GENERATION_2)]);
    p.handle_message(at(11), PEER, ack(1));
    p.flush(at(11), Icount(200), VirtTime(0));
    assert_eq!(p.poll_release(at(11)), None, "a late acknowledgement releases nothing");
    p.handle_claim_result(at(12), GENERATION_2, ClaimResult::Won);
    assert_eq!(primary_commands(&mut p), [PrimaryCommand::BecameUnprotected { generation: GENERATION_2 }]);
    assert_eq!(p.poll_release(at(12)), Some(console_output(1)));
}

#[test]
fn loser_halts_and_releases_nothing() {
    let mut p = primary_with_held_output();
    p.handle_link_lost(at(10), PEER);
    p.handle_claim_result(at(11), GENERATION_2, ClaimResult::Lost);
    assert!(primary_commands(&mut p).contains(&PrimaryCommand::Halt(HaltReason::LostClaim(GENERATION_2))));
    assert_eq!((p.poll_release(at(12)), p.run_mode(at(12))), (None, RunMode::Pause));
    let mut b = backup();
    b.handle_link_lost(at(10), PEER);
    b.handle_claim_result(at(11), GENERATION_2, ClaimResult::Lost);
    assert!(backup_commands(&mut b).contains(&BackupCommand::Halt(HaltReason::LostClaim(GENERATION_2))));
    assert_eq!(b.next_record(), None);
}

#[test]
fn unreachable_arbiter_blocks_both_and_is_retried() {
    let mut p = primary_with_held_output();
    let mut b = backup();
    p.handle_link_lost(at(10), PEER);
    b.handle_link_lost(at(10), PEER);
    let mut primary_claims = 0;
    let mut backup_claims = 0;
    for ms in 11..5000 {
        p.handle_tick(at(ms));
        b.handle_tick(at(ms));
        for command in primary_commands(&mut p) {
            primary_claims += u32::from(command == PrimaryCommand::Claim(GENERATION_2));
            p.handle_claim_result(at(ms), GENERATION_2, ClaimResult::Unreachable);
        }
        for command in backup_commands(&mut b) {
            assert_eq!(command, BackupCommand::Claim(GENERATION_2), "the backup only retries the claim");
            backup_claims += 1;
            b.handle_claim_result(at(ms), GENERATION_2, ClaimResult::Unreachable);
        }
        assert_eq!(p.poll_release(at(ms)), None);
    }
    assert!(
        (4..20).contains(&primary_claims) && (4..20).contains(&backup_claims),
        "claimed {primary_claims} and {backup_claims} times"
    );
}

#[test]
fn healthy_pair_does_not_use_arbiter() {
    let mut p = primary();
    let mut b = backup();
    let mut released = 0;
    for ms in 1..=2000 {
        if ms % 20 == 0 {
            p.hold_output(at(ms), Icount(ms), console_output(1));
            p.flush(at(ms), Icount(ms), VirtTime(ms));
        }
        p.handle_tick(at(ms));
        b.handle_tick(at(ms));
        for message in primary_messages(&mut p) {
            b.handle_message(at(ms), PEER, message);
        }
        while b.pop_record().is_some() {}
        for message in std::iter::from_fn(|| expect_to_peer(b.poll_message())) {
            p.handle_message(at(ms), PEER, message);
        }
        released += u32::from(p.poll_release(at(ms)).is_some());
        assert_eq!((primary_commands(&mut p), backup_commands(&mut b)), (vec![], vec![]), "after {ms} ms");
    }
    assert_eq!(released, 100);
}

#[test]
fn stale_primary_loses_claim_and_halts() {
    let mut p = primary_with_held_output();
    p.handle_message(at(5), PEER, Message::Heartbeat { generation: GENERATION_2 });
    assert_eq!(
        primary_commands(&mut p),
        [PrimaryCommand::BackupLost, PrimaryCommand::Claim(GENERATION_2)],
        "the primary checks with the arbiter"
    );
    assert_eq!(p.poll_release(at(5)), None, "outputs are held during the claim");
    p.handle_claim_result(at(6), GENERATION_2, ClaimResult::Lost);
    assert_eq!(primary_commands(&mut p), [PrimaryCommand::Halt(HaltReason::LostClaim(GENERATION_2))]);
    let mut new_primary = Primary::new_unprotected(ProtocolConfig::default(), GENERATION_2, at(0), Lsn(9));
    new_primary.handle_message(at(1), PEER, records(1..=1));
    assert_eq!(
        primary_messages(&mut new_primary),
        [Message::Heartbeat { generation: GENERATION_2 }],
        "the new primary reports its generation"
    );
}

#[test]
fn newer_generation_needs_arbiter_confirmation() {
    let bogus_heartbeat = || Message::Heartbeat { generation: Generation(77) };
    let mut p = primary_with_held_output();
    p.handle_message(at(5), PEER, bogus_heartbeat());
    p.handle_claim_result(at(6), GENERATION_2, ClaimResult::Unreachable);
    assert_eq!(p.poll_release(at(6)), None, "the outcome is unknown");
    p.handle_claim_result(at(7), GENERATION_2, ClaimResult::Won);
    assert!(p.poll_release(at(7)).is_some(), "the generation was bogus, so the workload continues");
    p.handle_message(at(8), PEER, bogus_heartbeat());
    assert!(
        !matches!(p.status().role, Role::Halted | Role::Claiming),
        "an unprotected primary cannot have been replaced"
    );
    let mut b = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    b.handle_message(at(1), PEER, records(1..=1));
    b.handle_message(at(2), PEER, bogus_heartbeat());
    assert_eq!(backup_commands(&mut b), [BackupCommand::Claim(GENERATION_2)], "the backup checks with the arbiter");
    b.handle_claim_result(at(3), GENERATION_2, ClaimResult::Lost);
    assert_eq!(backup_commands(&mut b), [BackupCommand::Halt(HaltReason::LostClaim(GENERATION_2))]);
}

#[test]
fn resumed_primary_releases_nothing_without_lease() {
    let mut p = primary_with_held_output();
    p.handle_tick(at(2));
    p.handle_tick(at(2000));
    // This acknowledgement was sent before the pause, so the backup may have taken over since.
    p.handle_message(at(2000), PEER, ack(1));
    assert_eq!((p.poll_release(at(2000)), p.lease_expiry()), (None, at(301)));
    let sent = primary_messages(&mut p);
    let Some(Message::Records { records, .. }) = sent.last() else { panic!("{sent:?}") };
    p.handle_message(at(2005), PEER, ack(records[0].lsn.0));
    assert_eq!(p.poll_release(at(2005)), Some(console_output(1)), "a fresh acknowledgement renews the lease");
    let mut p = primary_with_held_output();
    p.handle_tick(at(2000));
    for ms in (2000..=2300).step_by(50) {
        p.handle_tick(at(ms));
        assert_eq!(p.poll_release(at(ms)), None);
    }
    assert_eq!(
        primary_commands(&mut p),
        [PrimaryCommand::BackupLost, PrimaryCommand::Claim(GENERATION_2)],
        "the backup times out"
    );
}

#[test]
fn lease_starts_at_queue_time_of_acked_record() {
    let mut p = primary_with_held_output();
    assert_eq!(p.lease_expiry(), at(300), "nothing has been acknowledged yet");
    primary_messages(&mut p);
    // A one-way partition: messages from the backup arrive, but messages to it do not.
    for ms in (0..=250).step_by(50) {
        p.handle_tick(at(ms));
        p.handle_message(at(ms), PEER, ack(0));
        primary_messages(&mut p);
    }
    assert_eq!((p.lease_expiry(), p.status().role), (at(300), Role::Primary), "the backup may have received nothing");
    p.handle_message(at(260), PEER, ack(1));
    assert_eq!(p.lease_expiry(), at(301), "the lease starts at the queue time, not at the acknowledgement");
    assert_eq!(p.poll_release(at(301)), None, "the lease has expired");
    assert_eq!(p.poll_release(at(300)), Some(console_output(1)));
    p.handle_link_lost(at(302), PEER);
    assert_eq!(p.lease_expiry(), at(0), "there is no lease during a claim");
    p.handle_claim_result(at(303), GENERATION_2, ClaimResult::Won);
    assert_eq!(p.lease_expiry(), HostTime(u64::MAX), "an unprotected primary has an unlimited lease");
}

#[test]
fn idle_primary_renews_lease_with_records() {
    let mut p = primary();
    for ms in (0..2_000).step_by(10) {
        p.handle_tick(at(ms));
        for message in primary_messages(&mut p) {
            let Message::Records { records, .. } = message else { panic!("{message:?}") };
            p.handle_message(at(ms + 1), PEER, ack(records[0].lsn.0));
        }
        assert!(p.lease_expiry() > at(ms + 200), "{:?} at {ms} ms", p.lease_expiry());
    }
}

#[test]
fn shared_disk_takeover_waits_for_lease_expiry() {
    let config = ProtocolConfig { wait_for_lease_expiry: true, ..ProtocolConfig::default() };
    let mut b = Backup::new(config, GENERATION_1, at(0), PEER);
    b.handle_tick(at(100));
    b.handle_message(at(100), PEER, records(1..=1));
    b.handle_tick(at(110));
    b.handle_link_lost(at(110), PEER);
    assert_eq!(backup_commands(&mut b), [BackupCommand::Claim(GENERATION_2)], "the claim need not wait");
    b.handle_claim_result(at(115), GENERATION_2, ClaimResult::Won);
    b.pop_record();
    assert_eq!((backup_commands(&mut b), b.next_timeout()), (vec![], Some(at(400))));
    b.handle_tick(at(399));
    assert_eq!(backup_commands(&mut b), []);
    b.handle_tick(at(400));
    assert!(matches!(backup_commands(&mut b)[..], [BackupCommand::TakeOver { generation: GENERATION_2, .. }]));
}

#[test]
fn barrier_is_acknowledged_immediately_and_ack_is_repeated() {
    let progress = |lsn| record(lsn, lsn * 10, RecordBody::Progress);
    let records_message = |records| Message::Records { generation: GENERATION_1, released: Lsn(0), records };
    let poll_acked_lsn = |b: &mut Backup| match expect_to_peer(b.poll_message()) {
        Some(Message::Ack { received, .. }) => Some(received),
        _ => None,
    };
    let mut b = backup();
    b.handle_message(
        at(1),
        PEER,
        records_message(vec![progress(1), record(2, 20, RecordBody::OutputBarrier), progress(3)]),
    );
    b.handle_message(at(1), PEER, records_message(vec![progress(4)]));
    assert_eq!(
        poll_acked_lsn(&mut b),
        Some(Lsn(4)),
        "a batch without a barrier does not cancel the pending acknowledgement"
    );
    // Assume that this acknowledgement is lost. The next batch has no barrier, so it triggers no acknowledgement.
    b.handle_message(at(2), PEER, records_message(vec![progress(5)]));
    assert_eq!(poll_acked_lsn(&mut b), None);
    let next = b.next_timeout().expect("an acknowledgement is scheduled");
    assert!(next <= at(6), "progress is reported soon, which replaces the lost acknowledgement: {next:?}");
    b.handle_tick(next);
    assert_eq!(poll_acked_lsn(&mut b), Some(Lsn(5)));
    // Assume that this one is lost too. The next heartbeat repeats it without further input.
    let next = b.next_timeout().expect("a heartbeat is scheduled");
    assert!(next <= at(60), "{next:?}");
    b.handle_tick(next);
    assert_eq!(poll_acked_lsn(&mut b), Some(Lsn(5)));
}

#[test]
fn resumed_backup_gets_grace_period() {
    let mut b = backup();
    b.handle_tick(at(2000));
    assert_eq!(backup_commands(&mut b), []);
    b.handle_message(at(2000), PEER, records(1..=1));
    b.handle_tick(at(2100));
    assert_eq!(backup_commands(&mut b), []);
}

/// Ticks at the given times, and returns the first at which the backup claims.
fn claim_time_ms(ticks_ms: impl IntoIterator<Item = u64>) -> Option<u64> {
    let mut b = backup();
    for ms in ticks_ms {
        b.handle_tick(at(ms));
        if !backup_commands(&mut b).is_empty() {
            return Some(ms);
        }
    }
    None
}

#[test]
fn time_without_a_cpu_does_not_count_against_the_peer() {
    let on_time = |from: u64| (from..from + 1_000).step_by(50);
    assert_eq!(claim_time_ms(on_time(0)), Some(300));
    assert_eq!(claim_time_ms([140, 280].into_iter().chain(on_time(420))), Some(720), "three short pauses");
    assert_eq!(claim_time_ms([50, 100].into_iter().chain(on_time(9_000))), Some(9_200), "one long pause");
    assert_eq!(claim_time_ms((0..9_000).step_by(400)), Some(1_600), "a process that is always late still detects");
}

#[test]
fn replica_that_has_given_up_its_peer_sends_no_keepalives() {
    let mut p = primary();
    let mut b = backup();
    assert!(p.is_monitored_by(PEER) && b.is_monitored_by(PEER));
    assert!(!p.is_monitored_by(PeerId(9)) && !b.is_monitored_by(PeerId(9)));
    for ms in (0..=300).step_by(50) {
        p.handle_tick(at(ms));
        b.handle_tick(at(ms));
    }
    assert!(!p.is_monitored_by(PEER) && !b.is_monitored_by(PEER));
}

#[test]
fn failure_is_detected_exactly_at_timeout() {
    let mut p = primary();
    let mut b = backup();
    for ms in (0..300).step_by(10) {
        p.handle_tick(at(ms));
        b.handle_tick(at(ms));
    }
    assert_eq!((primary_commands(&mut p).len(), backup_commands(&mut b).len()), (0, 0));
    p.handle_tick(at(300));
    b.handle_tick(at(300));
    assert_eq!((primary_commands(&mut p).len(), backup_commands(&mut b).len()), (2, 1));
}

#[test]
fn idle_replicas_exchange_heartbeats() {
    let mut p = primary();
    let mut b = backup();
    for ms in (0..=100).step_by(10) {
        p.handle_tick(at(ms));
        b.handle_tick(at(ms));
    }
    assert!(primary_messages(&mut p).iter().any(|m| matches!(m, Message::Records { .. })));
    assert!(matches!(expect_to_peer(b.poll_message()), Some(Message::Ack { .. })));
}

#[test]
fn full_window_pauses_primary_until_ack() {
    let config = ProtocolConfig { send_window_bytes: 10_000, ..ProtocolConfig::default() };
    let mut p = Primary::new_protected(config, GENERATION_1, at(0), PEER);
    let packet = || RecordBody::Input(Input::Packet { slot: 0, frame: vec![0; 1500] });
    for _ in 0..8 {
        p.append_record(Icount(1), packet());
    }
    p.flush(at(1), Icount(1), VirtTime(0));
    assert_eq!(p.run_mode(at(1)), RunMode::Pause);
    p.handle_message(at(2), PEER, ack(8));
    assert!(matches!(p.run_mode(at(2)), RunMode::Run { .. }));
}

#[test]
fn unexecuted_log_fills_window() {
    let config = ProtocolConfig { send_window_bytes: 10_000, ..ProtocolConfig::default() };
    let mut p = Primary::new_protected(config, GENERATION_1, at(0), PEER);
    let large_backlog_ack = Message::Ack {
        generation: GENERATION_1,
        received: Lsn(0),
        executed: Lsn(0),
        icount: Icount(0),
        time: VirtTime(0),
        buffered_bytes: 10_001,
    };
    p.handle_message(at(1), PEER, large_backlog_ack);
    assert_eq!(p.run_mode(at(1)), RunMode::Pause);
}

#[test]
fn lagging_backup_throttles_primary() {
    let mut p = primary();
    for ms in 1..200u64 {
        p.handle_tick(at(ms * 10));
        p.handle_message(at(ms * 10), PEER, ack(0));
        p.flush(at(ms * 10), Icount(ms), VirtTime(ms * 10 * MS));
        primary_messages(&mut p);
    }
    let RunMode::Run { share_permille } = p.run_mode(at(2000)) else { panic!("the primary must not be paused") };
    assert!(share_permille < 300, "{share_permille}");
    assert!(p.status().lag > Duration::from_millis(1_000));
}

#[test]
fn distant_backup_does_not_throttle_primary() {
    const ROUND_TRIP_MS: u64 = 60;
    let mut p = primary();
    let mut lsn_at_ms = Vec::new();
    for ms in 1..2000u64 {
        p.handle_tick(at(ms));
        p.flush(at(ms), Icount(ms), VirtTime(ms * MS));
        primary_messages(&mut p);
        lsn_at_ms.push(p.status().lsn);
        if ms > ROUND_TRIP_MS {
            let sent_ms = ms - ROUND_TRIP_MS;
            let received = lsn_at_ms[sent_ms as usize - 1];
            let icount = Icount(sent_ms);
            let time = VirtTime(sent_ms * MS);
            let executed = received;
            p.handle_message(
                at(ms),
                PEER,
                Message::Ack { generation: GENERATION_1, received, executed, icount, time, buffered_bytes: 0 },
            );
        }
    }
    assert_eq!(p.run_mode(at(2000)), RunMode::Run { share_permille: 1000 });
    assert!(p.status().lag <= Duration::from_millis(5), "link latency is not lag: {:?}", p.status().lag);
}

#[test]
fn backup_leaves_on_log_gap() {
    let mut b = backup();
    b.handle_message(at(1), PEER, records(1..=1));
    b.handle_message(at(2), PEER, records(3..=3));
    assert!(matches!(backup_commands(&mut b)[..], [BackupCommand::Halt(HaltReason::ProtocolViolation(_))]));
}

#[test]
fn duplicate_records_are_ignored() {
    let mut b = backup();
    b.handle_message(at(1), PEER, records(1..=2));
    b.handle_message(at(2), PEER, records(1..=3));
    let replayed: Vec<_> = std::iter::from_fn(|| b.pop_record()).map(|r| r.lsn.0).collect();
    assert_eq!(replayed, [1, 2, 3]);
}

#[test]
fn ack_of_unsent_record_drops_backup() {
    let mut p = primary_with_held_output();
    p.handle_message(at(2), PEER, ack(99));
    assert_eq!(p.poll_release(at(2)), None);
    assert_eq!(primary_commands(&mut p), [PrimaryCommand::BackupLost, PrimaryCommand::Claim(GENERATION_2)]);
}

#[test]
fn older_generation_is_ignored() {
    let mut p = Primary::new_protected(ProtocolConfig::default(), GENERATION_2, at(0), PEER);
    p.hold_output(at(1), Icount(1), console_output(1));
    p.flush(at(1), Icount(1), VirtTime(0));
    p.handle_message(at(2), PEER, ack(1));
    assert_eq!(p.poll_release(at(2)), None, "the acknowledgement is from generation 1");
}

#[test]
fn backup_tracks_released_lsn() {
    let mut b = backup();
    b.handle_message(at(1), PEER, records(1..=3));
    assert_eq!(b.released_lsn(), Lsn(0));
    b.handle_message(at(2), PEER, Message::Records { generation: GENERATION_1, released: Lsn(2), records: vec![] });
    assert_eq!(b.released_lsn(), Lsn(2));
}
