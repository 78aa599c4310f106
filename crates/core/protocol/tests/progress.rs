//! Tests for stall detection, partial messages and loss of the clients' network (an *isolated* replica).
//!
//! A *claim* is a replica's attempt to become primary. The *lease* is the period in which the primary may release
//! outputs.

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

fn drain<T>(poll: impl FnMut() -> Option<T>) -> Vec<T> {
    std::iter::from_fn(poll).collect()
}

fn ack(received: u64, executed: u64, icount: u64) -> Message {
    let received = Lsn(received);
    let executed = Lsn(executed);
    let icount = Icount(icount);
    Message::Ack { generation: GENERATION_1, received, executed, icount, time: VirtTime(0), buffered_bytes: 0 }
}

/// Runs a primary whose backup acknowledges every record. `icount_at(ms)` returns the backup's logical clock if it has
/// executed no record, or `None` if it has executed all of them. Returns the time and content of the primary's first
/// commands.
fn first_commands(icount_at: impl Fn(u64) -> Option<u64>) -> Option<(u64, Vec<PrimaryCommand>)> {
    let mut p = Primary::new_protected(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    p.append_record(Icount(5), RecordBody::Progress);
    p.flush(at(0), Icount(5), VirtTime(0));
    for ms in (0..20_000).step_by(20) {
        p.handle_tick(at(ms));
        drain(|| expect_to_peer(p.poll_message()));
        let newest = p.status().lsn.0;
        let (executed, icount) = icount_at(ms).map_or((newest, 5), |icount| (0, icount));
        p.handle_message(at(ms), PEER, ack(newest, executed, icount));
        let commands = drain(|| p.poll_command());
        if !commands.is_empty() {
            return Some((ms, commands));
        }
    }
    None
}

#[test]
fn stalled_backup_is_dropped_after_timeout() {
    let (ms, commands) = first_commands(|_| Some(0)).expect("the backup is dropped");
    assert_eq!(
        commands,
        [PrimaryCommand::BackupStalled, PrimaryCommand::BackupLost, PrimaryCommand::Claim(GENERATION_2)]
    );
    assert!((5_000..5_100).contains(&ms), "{ms} ms");
}

#[test]
fn slow_or_idle_backup_is_kept() {
    assert_eq!(first_commands(|ms| Some(ms / 4_000)), None, "a step every four seconds");
    assert_eq!(first_commands(|_| None), None, "the backup has executed everything");
}

#[test]
fn persistently_full_window_counts_as_stall() {
    let config = ProtocolConfig { send_window_bytes: 10, ..ProtocolConfig::default() };
    let mut p = Primary::new_protected(config, GENERATION_1, at(0), PEER);
    for lsn in 0..50 {
        p.append_record(Icount(lsn), RecordBody::Progress);
    }
    p.flush(at(0), Icount(50), VirtTime(0));
    let mut first_command = None;
    for ms in (0..10_000).step_by(20) {
        p.handle_tick(at(ms));
        // The backup executes immediately, but receives only one record per second.
        p.handle_message(at(ms), PEER, ack(ms / 1_000, ms / 1_000, ms));
        drain(|| expect_to_peer(p.poll_message()));
        first_command = first_command.or(p.poll_command().map(|command| (ms, command)));
    }
    let (ms, command) = first_command.expect("the primary detects the stall");
    assert_eq!(command, PrimaryCommand::BackupStalled);
    assert!((5_000..5_100).contains(&ms), "{ms} ms");
}

#[test]
fn stalled_backup_leaves_before_primary_drops_it() {
    let mut b = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    let record = Record { lsn: Lsn(1), icount: Icount(5), body: RecordBody::OutputBarrier };
    b.handle_message(
        at(0),
        PEER,
        Message::Records { generation: GENERATION_1, released: Lsn(0), records: vec![record] },
    );
    let mut ms = 0;
    while b.status().role == Role::Backup && ms < 10_000 {
        ms += 20;
        b.handle_tick(at(ms));
        b.handle_message(at(ms), PEER, Message::Heartbeat { generation: GENERATION_1 });
    }
    assert!((3_750..3_850).contains(&ms), "{ms} ms");
    assert_eq!(drain(|| b.poll_command()), [BackupCommand::Halt(HaltReason::Stalled)]);
    let goodbye = Message::Goodbye { generation: GENERATION_1, reason: GoodbyeReason::Leaving };
    assert_eq!(drain(|| expect_to_peer(b.poll_message())).last(), Some(&goodbye));
}

#[test]
fn signs_of_life_postpone_failure_timeout() {
    let mut p = Primary::new_protected(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    let mut b = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    b.handle_message(at(0), PEER, Message::Heartbeat { generation: GENERATION_1 });
    for ms in (0..=4_000).step_by(100) {
        p.handle_tick(at(ms));
        p.handle_sign_of_life(at(ms), PEER);
        drain(|| expect_to_peer(p.poll_message()));
        b.handle_tick(at(ms));
        b.handle_sign_of_life(at(ms), PEER);
    }
    assert_eq!(
        (drain(|| p.poll_command()), drain(|| b.poll_command())),
        (vec![], vec![]),
        "the link is slow, not dead"
    );
    for ms in [4_100, 4_200, 4_299] {
        b.handle_tick(at(ms));
    }
    assert_eq!(drain(|| b.poll_command()), []);
    b.handle_tick(at(4_300));
    assert_eq!(drain(|| b.poll_command()), [BackupCommand::Claim(GENERATION_2)], "the timeout runs from the last byte");
}

#[test]
fn peer_without_complete_messages_fails_after_stall_timeout() {
    let mut b = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    b.handle_message(at(0), PEER, Message::Heartbeat { generation: GENERATION_1 });
    let claim_time_ms = (0..20_000).step_by(20).find(|ms| {
        b.handle_tick(at(*ms));
        b.handle_sign_of_life(at(*ms), PEER);
        b.poll_command().is_some()
    });
    assert!(claim_time_ms.is_some_and(|ms| (5_200..5_400).contains(&ms)), "{claim_time_ms:?}");
}

#[test]
fn slow_backup_detects_a_primary_that_sends_only_keepalives() {
    let mut b = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    b.handle_message(at(0), PEER, Message::Heartbeat { generation: GENERATION_1 });
    let claim_time_ms = (0..60_000).step_by(130).find(|ms| {
        b.handle_tick(at(*ms));
        b.handle_sign_of_life(at(*ms), PEER);
        b.poll_command().is_some()
    });
    assert!(claim_time_ms.is_some_and(|ms| (5_000..8_000).contains(&ms)), "{claim_time_ms:?}");
}

#[test]
fn signs_of_life_grant_no_lease_or_takeover() {
    let mut p = Primary::new_protected(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    for ms in (0..=400).step_by(40) {
        p.handle_tick(at(ms));
        p.handle_sign_of_life(at(ms), PEER);
        drain(|| expect_to_peer(p.poll_message()));
    }
    assert_eq!((p.status().role, p.lease_expiry()), (Role::Primary, at(300)), "partial data does not renew the lease");

    let mut b = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    b.handle_sign_of_life(at(1), PEER);
    b.handle_link_lost(at(2), PEER);
    assert_eq!(
        drain(|| b.poll_command()),
        [BackupCommand::Halt(HaltReason::NoMessageFromPrimary)],
        "partial data does not prove that the primary ran"
    );
}

#[test]
fn isolated_replica_delays_its_claim() {
    let mut p = Primary::new_protected(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    p.handle_network(at(1), false);
    p.handle_link_lost(at(2), PEER);
    assert_eq!(drain(|| p.poll_command()), [PrimaryCommand::BackupLost], "a connected replica may claim first");
    assert_eq!((p.next_timeout(), p.poll_release(at(3))), (Some(at(2_002)), None));
    p.handle_tick(at(2_002));
    assert_eq!(drain(|| p.poll_command()), [PrimaryCommand::Claim(GENERATION_2)], "the claim follows after the delay");

    let mut b = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    b.handle_message(at(0), PEER, Message::Heartbeat { generation: GENERATION_1 });
    b.handle_network(at(1), false);
    b.handle_link_lost(at(2), PEER);
    assert_eq!((drain(|| b.poll_command()), b.next_timeout()), (vec![], Some(at(2_002))));
    b.handle_network(at(3), true);
    b.handle_tick(at(3));
    assert_eq!(drain(|| b.poll_command()), [BackupCommand::Claim(GENERATION_2)], "the network is reachable again");
}

#[test]
fn backup_delays_its_claim_while_its_disk_is_stalled() {
    let mut b = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    b.handle_message(at(0), PEER, Message::Heartbeat { generation: GENERATION_1 });
    b.handle_disk_wait(at(1), ProtocolConfig::default().failure_timeout);
    b.handle_link_lost(at(2), PEER);
    assert_eq!((drain(|| b.poll_command()), b.next_timeout()), (vec![], Some(at(2_002))));
    b.handle_disk_wait(at(3), core::time::Duration::ZERO);
    b.handle_tick(at(3));
    assert_eq!(drain(|| b.poll_command()), [BackupCommand::Claim(GENERATION_2)], "a request has completed");
}

#[test]
fn isolated_backup_claims_immediately_on_handover() {
    let mut b = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    b.handle_network(at(0), false);
    b.handle_message(at(1), PEER, Message::Handover { generation: GENERATION_1, last: Lsn(0) });
    assert_eq!(drain(|| b.poll_command()), [BackupCommand::Claim(GENERATION_2)], "the primary does not compete");
}

#[test]
fn isolated_primary_hands_over_only_to_connected_backup() {
    let isolated_primary = |config: ProtocolConfig| {
        let mut p = Primary::new_protected(config, GENERATION_1, at(0), PEER);
        p.handle_network(at(1), false);
        p
    };
    let mut p = isolated_primary(ProtocolConfig::default());
    assert!(!p.wants_handover(at(1_000)) && p.wants_handover(at(1_001)));
    p.handle_message(at(2), PEER, Message::Network { generation: GENERATION_1, reachable: false });
    assert!(!p.wants_handover(at(9_000)), "the backup is isolated too");
    p.handle_message(at(3), PEER, Message::Network { generation: GENERATION_1, reachable: true });
    assert!(p.wants_handover(at(9_000)));
    p.handle_network(at(4), true);
    assert!(!p.wants_handover(at(9_000)), "the network is reachable again");
    let disabled = isolated_primary(ProtocolConfig { network_loss_timeout: None, ..ProtocolConfig::default() });
    assert!(!disabled.wants_handover(at(9_000)));
}

#[test]
fn backup_reports_network_changes() {
    let mut b = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    b.handle_network(at(0), true);
    assert_eq!(drain(|| expect_to_peer(b.poll_message())), []);
    for reachable in [false, true] {
        b.handle_network(at(1), reachable);
        assert_eq!(
            drain(|| expect_to_peer(b.poll_message())),
            [Message::Network { generation: GENERATION_1, reachable }]
        );
    }
}

/// Lets a backup replay one step that took `primary_ms` on the primary, and that has used `cpu_ms(ms)` at each time.
/// Returns when the pair has ended within a minute, and why.
fn replay_long_step(primary_ms: u64, cpu_ms: impl Fn(u64) -> u64) -> Option<(u64, String)> {
    let mut primary = Primary::new_protected(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    let mut backup = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PEER);
    let time = VirtTime(primary_ms * MS);
    primary.append_record(Icount(5), RecordBody::Progress);
    primary.flush(at(0), Icount(5), time);
    for ms in (0..60_000).step_by(10) {
        primary.handle_tick(at(ms));
        backup.handle_tick(at(ms));
        while let Some((_, message)) = primary.poll_message() {
            backup.handle_message(at(ms), PEER, message);
        }
        backup.handle_executed(at(ms), Icount(4), time);
        if let Err(step) = backup.handle_computation(std::time::Duration::from_millis(cpu_ms(ms))) {
            return Some((ms, step.to_string()));
        }
        if let Some(command) = backup.poll_command() {
            return Some((ms, format!("{command:?}")));
        }
        while let Some((_, message)) = backup.poll_message() {
            primary.handle_message(at(ms), PEER, message);
        }
        if let Some(command) = primary.poll_command() {
            return Some((ms, format!("{command:?}")));
        }
    }
    None
}

#[test]
fn backup_that_computes_is_not_stalled() {
    assert_eq!(replay_long_step(20_000, |ms| ms), None);
    assert_eq!(replay_long_step(2_000, |ms| ms / 20), None, "on a busy host");
}

#[test]
fn backup_that_stops_in_a_long_step_is_stalled() {
    assert_eq!(replay_long_step(20_000, |ms| ms.min(8_000)), Some((11_760, "Halt(Stalled)".into())));
}

#[test]
fn backup_in_an_endless_loop_has_diverged() {
    let cause = "this replica has computed for 8.0s in a step for which the primary needed at most 2.0s";
    assert_eq!(replay_long_step(2_000, |ms| ms), Some((8_020, cause.into())));
}
