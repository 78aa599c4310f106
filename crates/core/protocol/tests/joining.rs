//! Tests for a *join*, which adds a backup to a running workload. A *claim* is a replica's attempt to
//! become primary for the next generation (failover number).

use pollux_protocol::*;
use pollux_types::*;

const GENERATION_1: Generation = Generation(1);
const GENERATION_2: Generation = Generation(2);
/// The primary's ID at the joining backup.
const PRIMARY: PeerId = PeerId(2);
/// The joining backup's ID at the primary.
const NEW_BACKUP: PeerId = PeerId(5);
/// The ID of the existing backup.
const OLD_BACKUP: PeerId = PeerId(1);
const MS: u64 = 1_000_000;

fn at(ms: u64) -> HostTime {
    HostTime(ms * MS)
}

fn console_output(byte: u8) -> Output {
    Output::Console { console: ConsoleId::Uart, bytes: vec![byte] }
}

fn drain<T>(poll: impl FnMut() -> Option<T>) -> Vec<T> {
    std::iter::from_fn(poll).collect()
}

fn ack(received: u64, executed: u64) -> Message {
    let received = Lsn(received);
    let executed = Lsn(executed);
    let icount = Icount(0);
    let time = VirtTime(0);
    Message::Ack { generation: GENERATION_1, received, executed, icount, time, buffered_bytes: 0 }
}

/// Returns an unprotected primary that has begun a join at record 7.
fn primary_after_snapshot() -> Primary {
    let mut p = Primary::new_unprotected(ProtocolConfig::default(), GENERATION_1, at(0), Lsn(8));
    p.flush(at(0), Icount(100), VirtTime(0));
    assert_eq!(p.begin_join(at(0)), Some(Lsn(7)));
    p
}

/// Optionally produces an output at logical time `icount`, flushes, and collects the released outputs and then the
/// messages.
fn iterate(p: &mut Primary, now: HostTime, icount: u64, output_byte: Option<u8>) -> (Vec<Output>, Vec<Message>) {
    if let Some(byte) = output_byte {
        p.hold_output(now, Icount(icount), console_output(byte));
    }
    p.flush(now, Icount(icount), VirtTime(icount));
    let released = drain(|| p.poll_release(now));
    let sent = drain(|| p.poll_message()).into_iter().map(|(to, message)| {
        assert_eq!(to, NEW_BACKUP);
        message
    });
    let sent = sent.collect();
    (released, sent)
}

/// Delivers `messages` to the backup and executes all records.
fn deliver(joining_backup: &mut Backup, now: HostTime, messages: Vec<Message>) {
    for message in messages {
        joining_backup.handle_message(now, PRIMARY, message);
    }
    while joining_backup.pop_record().is_some() {}
}

fn joining_backup() -> Backup {
    Backup::new_joining(ProtocolConfig::default(), GENERATION_1, at(0), PRIMARY, Lsn(7))
}

#[test]
fn outputs_do_not_wait_for_joining_backup() {
    let mut p = primary_after_snapshot();
    for ms in 1..10 {
        let (released, sent) = iterate(&mut p, at(ms * 1000), ms * 1000, Some(ms as u8));
        assert_eq!(
            (released, sent),
            (vec![console_output(ms as u8)], vec![]),
            "outputs do not wait while the backup restores its machine"
        );
        p.handle_tick(at(ms * 1000));
    }
    p.handle_joining_backup_ready(at(9_001), NEW_BACKUP);
    let (released, sent) = iterate(&mut p, at(9_001), 10_000, Some(99));
    assert_eq!(released, [console_output(99)]);
    assert!(matches!(&sent[..], [Message::Records { records, .. }, ..] if records[0].lsn == Lsn(8)), "{sent:?}");
}

#[test]
fn joining_backup_receives_full_log_then_joins() {
    let mut p = primary_after_snapshot();
    let mut b = joining_backup();
    iterate(&mut p, at(1), 200, Some(1));
    p.handle_joining_backup_ready(at(2), NEW_BACKUP);
    let mut joined = false;
    for ms in 2..100 {
        let (_, sent) = iterate(&mut p, at(ms), 200 + ms, Some(2));
        joined |= sent.iter().any(|message| matches!(message, Message::Joined { .. }));
        deliver(&mut b, at(ms), sent);
        b.handle_executed(at(ms), Icount(200 + ms), VirtTime(200 + ms));
        for message in drain(|| b.poll_message()) {
            p.handle_message(at(ms), NEW_BACKUP, message.1);
        }
        assert_eq!(b.status().role == Role::Backup, joined, "at {ms} ms");
        assert_eq!(p.status().role == Role::Primary, joined);
    }
    assert!(joined && drain(|| p.poll_command()).contains(&PrimaryCommand::Joined(NEW_BACKUP)));
    assert_eq!(drain(|| b.poll_command()), [BackupCommand::Joined(GENERATION_1)]);
    assert_eq!((p.status().generation, b.status().generation), (GENERATION_1, GENERATION_1), "no claim was needed");
}

/// Returns a primary whose backup has just joined, and the messages that it sent. Outputs were produced
/// during the join.
fn has_joined() -> (Primary, Vec<Message>) {
    let mut p = primary_after_snapshot();
    // Give the backup a record to catch up on.
    iterate(&mut p, at(1), 150, Some(1));
    p.handle_joining_backup_ready(at(1), NEW_BACKUP);
    let (released, mut sent) = iterate(&mut p, at(1), 190, Some(1));
    assert_eq!((released, p.status().role), (vec![console_output(1)], Role::Unprotected));
    let newest = p.status().lsn.0;
    p.handle_message(at(1), NEW_BACKUP, ack(newest, newest));
    let (released, last) = iterate(&mut p, at(1), 200, Some(1));
    assert_eq!(released, [console_output(1)], "the output was produced before the join completed");
    sent.extend(last);
    assert!(matches!(sent.last(), Some(Message::Joined { generation: GENERATION_1, .. })), "{sent:?}");
    (p, sent)
}

#[test]
fn outputs_wait_for_backup_after_join() {
    let (mut p, _) = has_joined();
    let newest = p.status().lsn.0;
    assert_eq!(iterate(&mut p, at(2), 300, Some(2)).0, []);
    p.handle_message(at(3), NEW_BACKUP, ack(newest, newest));
    assert_eq!(p.poll_release(at(3)), None);
    p.handle_message(at(3), NEW_BACKUP, ack(newest + 1, newest));
    assert_eq!(p.poll_release(at(3)), Some(console_output(2)));
}

#[test]
fn log_reaches_current_icount_before_join() {
    let (_, sent) = has_joined();
    let mut records = Vec::new();
    let mut released_lsn = Lsn(0);
    for message in &sent {
        match message {
            Message::Records { records: batch, released, .. } => {
                records.extend(batch.clone());
                released_lsn = *released;
            }
            Message::Joined { last, .. } => {
                let last_record = records.last().expect("the log is not empty");
                assert_eq!((last_record.icount, last_record.lsn), (Icount(200), *last));
            }
            other => panic!("{other:?}"),
        }
    }
    let barrier =
        records.iter().rfind(|record| record.body == RecordBody::OutputBarrier).expect("the log has an output barrier");
    assert!(released_lsn >= barrier.lsn, "the backup knows that the outputs are released");
}

#[test]
fn joining_backup_never_claims() {
    type Fault = fn(&mut Backup);
    let faults: [(&str, Fault); 5] = [
        ("timeout", |b| {
            for n in 1..200 {
                b.handle_tick(at(n * 100));
            }
        }),
        ("link lost", |b| b.handle_link_lost(at(5), PRIMARY)),
        ("newer generation", |b| b.handle_message(at(5), OLD_BACKUP, Message::Heartbeat { generation: GENERATION_2 })),
        ("handover", |b| {
            b.handle_message(at(5), PRIMARY, Message::Handover { generation: GENERATION_1, last: Lsn(7) })
        }),
        ("goodbye", |b| {
            b.handle_message(
                at(5),
                PRIMARY,
                Message::Goodbye { generation: GENERATION_1, reason: GoodbyeReason::Leaving },
            );
        }),
    ];
    for (name, fault) in faults {
        let mut b = joining_backup();
        b.handle_message(at(1), PRIMARY, Message::Heartbeat { generation: GENERATION_1 });
        fault(&mut b);
        assert_eq!(drain(|| b.poll_command()), [BackupCommand::Halt(HaltReason::NotJoined)], "{name}");
    }
}

#[test]
fn joined_backup_claims_on_link_loss() {
    let (_, sent) = has_joined();
    let mut b = joining_backup();
    deliver(&mut b, at(2), sent);
    assert_eq!(
        (b.status().role, drain(|| b.poll_command())),
        (Role::Backup, vec![BackupCommand::Joined(GENERATION_1)])
    );
    b.handle_link_lost(at(3), PRIMARY);
    assert_eq!(drain(|| b.poll_command()), [BackupCommand::Claim(GENERATION_2)]);
}

#[test]
fn join_with_missing_records_is_rejected() {
    let mut b = joining_backup();
    b.handle_message(at(1), PRIMARY, Message::Joined { generation: GENERATION_1, last: Lsn(9) });
    assert!(matches!(drain(|| b.poll_command())[..], [BackupCommand::Halt(HaltReason::ProtocolViolation(_))]));
}

#[test]
fn failed_join_needs_no_claim_and_can_be_retried() {
    type Fault = fn(&mut Primary);
    let faults: [(JoinFailure, Fault); 6] = [
        (JoinFailure::LinkLost, |p| p.handle_link_lost(at(5), NEW_BACKUP)),
        (JoinFailure::Timeout, |p| {
            for n in 1..80 {
                p.handle_tick(at(n * 100));
            }
        }),
        (JoinFailure::Cancelled, |p| p.cancel_join()),
        (JoinFailure::ProtocolViolation, |p| p.handle_message(at(5), NEW_BACKUP, ack(99, 99))),
        (JoinFailure::Left, |p| {
            let reason = GoodbyeReason::Leaving;
            p.handle_message(at(5), NEW_BACKUP, Message::Goodbye { generation: GENERATION_1, reason });
        }),
        (JoinFailure::Diverged, |p| {
            let reason = GoodbyeReason::Diverged;
            p.handle_message(at(5), NEW_BACKUP, Message::Goodbye { generation: GENERATION_1, reason });
        }),
    ];
    for (failure, fault) in faults {
        let mut p = primary_after_snapshot();
        p.handle_joining_backup_ready(at(1), NEW_BACKUP);
        fault(&mut p);
        assert_eq!(drain(|| p.poll_command()), [PrimaryCommand::JoinFailed(failure)]);
        assert_eq!(
            (p.status().role, p.status().generation, p.lease_expiry()),
            (Role::Unprotected, GENERATION_1, HostTime(u64::MAX))
        );
        assert_eq!(iterate_unprotected(&mut p), [console_output(7)]);
        assert!(p.begin_join(at(20_000)).is_some());
    }
}

/// Produces one output on an unprotected primary and returns the released outputs.
fn iterate_unprotected(p: &mut Primary) -> Vec<Output> {
    p.hold_output(at(10_000), Icount(10_000), console_output(7));
    p.flush(at(10_000), Icount(10_000), VirtTime(0));
    drain(|| p.poll_release(at(10_000)))
}

#[test]
fn join_is_refused_during_another_join_or_after_exit() {
    let mut p = primary_after_snapshot();
    assert_eq!(p.begin_join(at(1)), None);
    let (mut p, _) = has_joined();
    p.queue_goodbye();
    assert_eq!(p.begin_join(at(2)), None);
}

#[test]
fn outputs_are_released_before_snapshot() {
    let mut p = Primary::new_unprotected(ProtocolConfig::default(), GENERATION_1, at(0), Lsn(8));
    p.hold_output(at(0), Icount(100), console_output(1));
    p.flush(at(0), Icount(100), VirtTime(0));
    assert_eq!(p.begin_join(at(0)), None, "the new backup could not reproduce the held output");
    assert_eq!(p.poll_release(at(0)), Some(console_output(1)));
    assert_eq!(p.begin_join(at(0)), Some(Lsn(7)));
}

#[test]
fn losing_joined_backup_requires_claim() {
    let (mut p, _) = has_joined();
    drain(|| p.poll_command());
    p.hold_output(at(2), Icount(300), console_output(2));
    p.flush(at(2), Icount(300), VirtTime(0));
    p.handle_link_lost(at(3), NEW_BACKUP);
    assert_eq!(drain(|| p.poll_command()), [PrimaryCommand::BackupLost, PrimaryCommand::Claim(GENERATION_2)]);
    assert_eq!(p.poll_release(at(3)), None);
    p.handle_claim_result(at(4), GENERATION_2, ClaimResult::Won);
    assert_eq!((p.poll_release(at(4)), p.status().generation), (Some(console_output(2)), GENERATION_2));
    p.flush(at(5), Icount(300), VirtTime(0));
    assert!(p.begin_join(at(5)).is_some(), "another backup can join in the new generation");
}

#[test]
fn lease_starts_at_join() {
    let (p, _) = has_joined();
    assert_eq!(p.lease_expiry(), at(301));
}

/// Simulates a joining backup that lags by `lag_ms(t)` at each millisecond `t`, for `max_ms` or until the join fails.
/// Returns the end time, the workload's lowest CPU share and the primary's commands.
fn simulate_lagging_join(lag_ms: impl Fn(u64) -> u64, max_ms: u64) -> (u64, u16, Vec<PrimaryCommand>) {
    let mut p = primary_after_snapshot();
    p.append_record(Icount(150), RecordBody::Progress);
    p.handle_joining_backup_ready(at(1), NEW_BACKUP);
    let mut min_share = 1000;
    let mut commands = Vec::new();
    for ms in 1..max_ms {
        p.handle_tick(at(ms));
        p.flush(at(ms), Icount(200 + ms), VirtTime((50_000 + ms) * MS));
        drain(|| p.poll_message());
        commands.extend(drain(|| p.poll_command()));
        let RunMode::Run { share_permille } = p.run_mode(at(ms)) else { panic!("a join never pauses the workload") };
        if !commands.is_empty() {
            assert_eq!((share_permille, p.status().role), (1000, Role::Unprotected));
            return (ms, min_share, commands);
        }
        min_share = min_share.min(share_permille);
        let newest = p.status().lsn.0;
        let executed = newest.saturating_sub(1_000).max(7);
        let received = Lsn(newest);
        let executed = Lsn(executed);
        let icount = Icount(ms);
        let time = VirtTime((50_000 + ms - lag_ms(ms)) * MS);
        p.handle_message(
            at(ms),
            NEW_BACKUP,
            Message::Ack { generation: GENERATION_1, received, executed, icount, time, buffered_bytes: 1 },
        );
    }
    (max_ms, min_share, commands)
}

#[test]
fn join_never_throttles_workload_below_40_percent() {
    let (_, min_share, commands) = simulate_lagging_join(|_| 1_000, 5_000);
    assert_eq!((min_share, commands), (400, vec![]));
}

#[test]
fn join_continues_while_a_slower_backup_replays_the_unthrottled_log() {
    // At half the primary's speed, 10 s of log take 20 s. From then on, the backup gains a quarter of the time.
    let lag_ms = |ms: u64| if ms < 20_000 { 10_000 + ms / 2 } else { 25_000 - ms / 4 };
    assert_eq!(simulate_lagging_join(lag_ms, 40_000).2, []);
}

#[test]
fn non_converging_join_is_aborted() {
    let (ms, min_share, commands) = simulate_lagging_join(|_| 1_000, 60_000);
    assert_eq!((min_share, commands), (400, vec![PrimaryCommand::JoinFailed(JoinFailure::TooSlow)]));
    assert!((5_000..8_000).contains(&ms), "{ms}");
    let (_, min_share, commands) = simulate_lagging_join(|ms| 20_000 - ms / 5, 20_000);
    assert_eq!((min_share, commands), (400, vec![]), "a slowly converging join continues");
}

#[test]
fn dismissed_backup_never_claims() {
    let (mut p, sent) = has_joined();
    let mut b = joining_backup();
    deliver(&mut b, at(2), sent);
    while p.poll_command().is_some() || b.poll_command().is_some() {}
    p.dismiss_all_backups(at(3));
    assert_eq!(drain(|| p.poll_command()), [PrimaryCommand::BackupLost, PrimaryCommand::Claim(GENERATION_2)]);
    deliver(&mut b, at(4), drain(|| p.poll_message()).into_iter().map(|(_, message)| message).collect());
    b.handle_link_lost(at(5), PRIMARY);
    assert_eq!(drain(|| b.poll_command()), [BackupCommand::Halt(HaltReason::Dismissed)]);
    p.handle_claim_result(at(6), GENERATION_2, ClaimResult::Won);
    assert_eq!((p.status().role, p.status().generation), (Role::Unprotected, GENERATION_2));
}

#[test]
fn dismissal_cancels_unsent_claim() {
    let leaving = Message::Goodbye { generation: GENERATION_1, reason: GoodbyeReason::Leaving };
    for has_network in [false, true] {
        let mut b = Backup::new(ProtocolConfig::default(), GENERATION_1, at(0), PRIMARY);
        b.handle_message(at(1), PRIMARY, Message::Heartbeat { generation: GENERATION_1 });
        b.handle_network(at(1), has_network);
        for tick in 1..10 {
            b.handle_tick(at(tick * 50));
        }
        assert_eq!(b.status().role, Role::Claiming, "the primary has timed out");
        let before_goodbye = drain(|| b.poll_command());
        b.handle_message(at(500), PRIMARY, leaving.clone());
        for tick in 10..100 {
            b.handle_tick(at(tick * 50));
        }
        let after_goodbye = drain(|| b.poll_command());
        if has_network {
            assert_eq!(before_goodbye, [BackupCommand::Claim(GENERATION_2)]);
            assert!(
                !after_goodbye.contains(&BackupCommand::Halt(HaltReason::Dismissed)),
                "the claim may already have won"
            );
        } else {
            assert_eq!((before_goodbye, after_goodbye), (vec![], vec![BackupCommand::Halt(HaltReason::Dismissed)]));
        }
    }
}

/// The result of one iteration: released outputs, and the messages to the old and the new backup.
type Iteration = (Vec<Output>, [Vec<Message>; 2]);

/// A primary with a backup, and a restored replacement backup that was copied at record 1.
struct ReplacementFixture {
    primary: Primary,
    new_backup: Backup,
}

impl ReplacementFixture {
    fn start() -> Self {
        let mut primary = Primary::new_protected(ProtocolConfig::default(), GENERATION_1, at(0), OLD_BACKUP);
        primary.hold_output(at(0), Icount(50), console_output(0));
        primary.flush(at(0), Icount(50), VirtTime(50));
        assert_eq!(
            primary.begin_join(at(0)),
            Some(Lsn(1)),
            "the join begins although an output still waits for its acknowledgement"
        );
        primary.handle_joining_backup_ready(at(0), NEW_BACKUP);
        let new = Backup::new_joining(ProtocolConfig::default(), GENERATION_1, at(0), PRIMARY, Lsn(1));
        Self { primary, new_backup: new }
    }

    /// Produces an output, then lets the joining backup receive, execute and acknowledge all messages.
    fn iterate(&mut self, ms: u64) -> Iteration {
        let now = at(ms);
        let icount = 100 * ms;
        self.primary.hold_output(now, Icount(icount), console_output(ms as u8));
        self.primary.flush(now, Icount(icount), VirtTime(icount));
        let released = drain(|| self.primary.poll_release(now));
        let (old, new): (Vec<_>, Vec<_>) =
            drain(|| self.primary.poll_message()).into_iter().partition(|(to, _)| *to == OLD_BACKUP);
        let [old, new] = [old, new].map(|sent| sent.into_iter().map(|(_, message)| message).collect::<Vec<_>>());
        deliver(&mut self.new_backup, now, new.clone());
        self.new_backup.handle_executed(now, Icount(icount), VirtTime(icount));
        for (_, message) in drain(|| self.new_backup.poll_message()) {
            self.primary.handle_message(now, NEW_BACKUP, message);
        }
        (released, [old, new])
    }

    fn ack_from_old_backup(&mut self, ms: u64, lsn: u64) {
        self.primary.handle_message(at(ms), OLD_BACKUP, ack(lsn, lsn));
    }
}

fn contains_dismissal(sent: &[Message]) -> bool {
    sent.iter().any(|message| matches!(message, Message::Goodbye { reason: GoodbyeReason::Leaving, .. }))
}

#[test]
fn old_backup_stays_until_replacement_catches_up() {
    let mut fixture = ReplacementFixture::start();
    for ms in 1..5 {
        let (released, [old, _]) = fixture.iterate(ms);
        assert!(released.is_empty() && !contains_dismissal(&old), "the output from before the snapshot is still held");
    }
    fixture.ack_from_old_backup(5, fixture.primary.status().lsn.0);
    let (released, [old, _]) = fixture.iterate(5);
    assert_eq!(released.len(), 5, "the old backup's acknowledgement suffices");
    assert!(!contains_dismissal(&old), "the old backup stays until the caller dismisses it");
    fixture.iterate(6);
    fixture.iterate(7);
    assert_eq!(drain(|| fixture.primary.poll_command()), [PrimaryCommand::Joined(NEW_BACKUP)]);
    assert_eq!(fixture.primary.backups().collect::<Vec<_>>(), [OLD_BACKUP, NEW_BACKUP]);
    assert_eq!(drain(|| fixture.new_backup.poll_command()), [BackupCommand::Joined(GENERATION_1)]);
}

#[test]
fn join_continues_when_old_backup_fails() {
    let mut fixture = ReplacementFixture::start();
    fixture.iterate(1);
    fixture.primary.handle_link_lost(at(2), OLD_BACKUP);
    assert_eq!(
        drain(|| fixture.primary.poll_command()),
        [PrimaryCommand::BackupLost, PrimaryCommand::Claim(GENERATION_2)]
    );
    fixture.primary.handle_claim_result(at(3), GENERATION_2, ClaimResult::Won);
    for ms in 3..8 {
        fixture.iterate(ms);
    }
    assert_eq!(drain(|| fixture.new_backup.poll_command()), [BackupCommand::Joined(GENERATION_2)]);
}

#[test]
fn join_is_aborted_when_workload_moves() {
    let mut fixture = ReplacementFixture::start();
    fixture.primary.hand_over(at(1), Icount(60), VirtTime(60), None);
    assert!(
        drain(|| fixture.primary.poll_command()).contains(&PrimaryCommand::JoinFailed(JoinFailure::NoLongerPrimary))
    );
    let mut fixture = ReplacementFixture::start();
    fixture.primary.handle_link_lost(at(2), OLD_BACKUP);
    fixture.primary.handle_claim_result(at(3), GENERATION_2, ClaimResult::Lost);
    assert!(
        drain(|| fixture.primary.poll_command()).contains(&PrimaryCommand::JoinFailed(JoinFailure::NoLongerPrimary))
    );
    assert_eq!(fixture.primary.status().role, Role::Halted);
}
