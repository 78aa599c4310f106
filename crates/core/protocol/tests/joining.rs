//! Taking a backup while the VM runs: every rule of that, one test each, each a sentence.

use pollux_protocol::*;
use pollux_types::*;

const G1: Generation = Generation(1);
const G2: Generation = Generation(2);
/// The live side, as the joiner numbers it.
const LIVE: PeerId = PeerId(2);
/// The joiner, as the live side numbers it.
const NEW: PeerId = PeerId(5);
/// The backup that the VM has already.
const OLD: PeerId = PeerId(1);
const MS: u64 = 1_000_000;

fn at(ms: u64) -> HostTime {
    HostTime(ms * MS)
}

fn output(byte: u8) -> Output {
    Output::Console { console: ConsoleId::Uart, bytes: vec![byte] }
}

fn all<T>(poll: impl FnMut() -> Option<T>) -> Vec<T> {
    std::iter::from_fn(poll).collect()
}

fn ack(received: u64, executed: u64) -> Message {
    let (received, executed, icount, time) = (Lsn(received), Lsn(executed), Icount(0), VirtTime(0));
    Message::Ack { generation: G1, received, executed, icount, time, buffered_bytes: 0 }
}

/// A VM alone whose log stands at record 7, and has been copied there.
fn copied() -> Primary {
    let mut p = Primary::new_solo(Settings::default(), G1, at(0), Lsn(8));
    p.flush(at(0), Icount(100), VirtTime(0));
    assert_eq!(p.begin_join(at(0)), Some(Lsn(7)));
    p
}

/// Makes an output at `icount` and flushes; what the driver then does: outputs first, then messages.
fn turn(p: &mut Primary, now: HostTime, icount: u64, said: Option<u8>) -> (Vec<Output>, Vec<Message>) {
    if let Some(byte) = said {
        p.hold(now, Icount(icount), output(byte));
    }
    p.flush(now, Icount(icount), VirtTime(icount));
    let released = all(|| p.poll_release(now));
    let sent = all(|| p.poll_message()).into_iter().map(|(to, message)| {
        assert_eq!(to, NEW);
        message
    });
    let sent = sent.collect();
    (released, sent)
}

/// Takes all of it in, and executes it.
fn hear(joiner: &mut Backup, now: HostTime, messages: Vec<Message>) {
    messages.into_iter().for_each(|message| joiner.handle_message(now, LIVE, message));
    while joiner.pop_record().is_some() {}
}

fn joiner() -> Backup {
    Backup::new_joining(Settings::default(), G1, at(0), LIVE, Lsn(7))
}

#[test]
fn a_vm_is_as_it_was_without_a_backup_until_the_new_one_has_caught_up() {
    let mut p = copied();
    for ms in 1..10 {
        let (released, sent) = turn(&mut p, at(ms * 1000), ms * 1000, Some(ms as u8));
        assert_eq!(
            (released, sent),
            (vec![output(ms as u8)], vec![]),
            "nothing waits for a machine that is built"
        );
        p.handle_tick(at(ms * 1000));
    }
    p.handle_joiner_built(at(9_001), NEW);
    let (released, sent) = turn(&mut p, at(9_001), 10_000, Some(99));
    assert_eq!(released, [output(99)]);
    assert!(
        matches!(&sent[..], [Message::Records { records, .. }, ..] if records[0].lsn == Lsn(8)),
        "{sent:?}"
    );
}

#[test]
fn the_log_since_the_copy_reaches_the_joiner_without_a_gap_and_then_it_is_told_that_it_counts() {
    let (mut p, mut b) = (copied(), joiner());
    turn(&mut p, at(1), 200, Some(1));
    p.handle_joiner_built(at(2), NEW);
    let mut joined = false;
    for ms in 2..100 {
        let (_, sent) = turn(&mut p, at(ms), 200 + ms, Some(2));
        joined |= sent.iter().any(|message| matches!(message, Message::Joined { .. }));
        hear(&mut b, at(ms), sent);
        b.handle_executed(at(ms), Icount(200 + ms), VirtTime(200 + ms));
        for message in all(|| b.poll_message()) {
            p.handle_message(at(ms), NEW, message.1);
        }
        assert_eq!(b.report().state == Role::Backup, joined, "at {ms} ms");
        assert_eq!(p.report().state == Role::Primary, joined);
    }
    assert!(joined && all(|| p.poll_command()).contains(&Command::Joined(NEW)));
    assert_eq!(all(|| b.poll_command()), [BackupCommand::Joined(G1)]);
    assert_eq!((p.report().generation, b.report().generation), (G1, G1), "no claim was needed");
}

/// A live side whose joiner counts, and what it sent to it. Outputs were made until then.
fn joined() -> (Primary, Vec<Message>) {
    let mut p = copied();
    // There is something to catch up with.
    turn(&mut p, at(1), 150, Some(1));
    p.handle_joiner_built(at(1), NEW);
    let (released, mut sent) = turn(&mut p, at(1), 190, Some(1));
    assert_eq!((released, p.report().state), (vec![output(1)], Role::Solo));
    let newest = p.report().lsn.0;
    p.handle_message(at(1), NEW, ack(newest, newest));
    let (released, last) = turn(&mut p, at(1), 200, Some(1));
    assert_eq!(released, [output(1)], "made before it counted");
    sent.extend(last);
    assert!(matches!(sent.last(), Some(Message::Joined { generation: G1, .. })), "{sent:?}");
    (p, sent)
}

#[test]
fn from_when_a_joiner_counts_no_output_leaves_without_its_acknowledgement() {
    let (mut p, _) = joined();
    let newest = p.report().lsn.0;
    assert_eq!(turn(&mut p, at(2), 300, Some(2)).0, []);
    p.handle_message(at(3), NEW, ack(newest, newest));
    assert_eq!(p.poll_release(at(3)), None);
    p.handle_message(at(3), NEW, ack(newest + 1, newest));
    assert_eq!(p.poll_release(at(3)), Some(output(2)));
}

#[test]
fn the_log_reaches_to_where_the_vm_stands_before_a_joiner_counts() {
    let (_, sent) = joined();
    let (mut records, mut told) = (Vec::new(), Lsn(0));
    for message in &sent {
        match message {
            Message::Records { records: more, released, .. } => {
                records.extend(more.clone());
                told = *released;
            }
            Message::Joined { last, .. } => {
                let end = records.last().expect("the log is not empty");
                assert_eq!((end.icount, end.lsn), (Icount(200), *last));
            }
            other => panic!("{other:?}"),
        }
    }
    let mark = records.iter().rfind(|record| record.body == RecordBody::Mark).expect("outputs were made");
    assert!(told >= mark.lsn, "and it knows that they have left");
}

#[test]
fn a_joiner_claims_nothing_before_it_counts_whatever_happens_to_the_live_side() {
    type Fate = fn(&mut Backup);
    let fates: [(&str, Fate); 5] = [
        ("silence", |b| (1..200).for_each(|n| b.handle_tick(at(n * 100)))),
        ("link lost", |b| b.handle_link_lost(at(5), LIVE)),
        ("newer generation", |b| b.handle_message(at(5), OLD, Message::Heartbeat { generation: G2 })),
        ("handover", |b| b.handle_message(at(5), LIVE, Message::Handover { generation: G1, last: Lsn(7) })),
        ("goodbye", |b| {
            b.handle_message(
                at(5),
                LIVE,
                Message::Goodbye { generation: G1, reason: GoodbyeReason::Leaving },
            );
        }),
    ];
    for (what, fate) in fates {
        let mut b = joiner();
        b.handle_message(at(1), LIVE, Message::Heartbeat { generation: G1 });
        fate(&mut b);
        assert_eq!(all(|| b.poll_command()), [BackupCommand::Halt(HaltReason::NotJoined)], "{what}");
    }
}

#[test]
fn who_counts_takes_over_with_all_that_the_log_had_when_it_began_to_count() {
    let (_, sent) = joined();
    let mut b = joiner();
    hear(&mut b, at(2), sent);
    assert_eq!((b.report().state, all(|| b.poll_command())), (Role::Backup, vec![BackupCommand::Joined(G1)]));
    b.handle_link_lost(at(3), LIVE);
    assert_eq!(all(|| b.poll_command()), [BackupCommand::Claim(G2)]);
}

#[test]
fn a_joiner_that_lacks_a_part_of_the_log_never_counts() {
    let mut b = joiner();
    b.handle_message(at(1), LIVE, Message::Joined { generation: G1, last: Lsn(9) });
    assert!(matches!(all(|| b.poll_command())[..], [BackupCommand::Halt(HaltReason::PeerFault(_))]));
}

#[test]
fn a_joiner_that_is_lost_costs_no_claim_and_no_generation_and_another_may_join() {
    type Fate = fn(&mut Primary);
    let fates: [(JoinEnd, Fate); 6] = [
        (JoinEnd::LinkLost, |p| p.handle_link_lost(at(5), NEW)),
        (JoinEnd::Silent, |p| (1..80).for_each(|n| p.handle_tick(at(n * 100)))),
        (JoinEnd::Cancelled, |p| p.cancel_join()),
        (JoinEnd::Broken, |p| p.handle_message(at(5), NEW, ack(99, 99))),
        (JoinEnd::Left, |p| {
            let reason = GoodbyeReason::Leaving;
            p.handle_message(at(5), NEW, Message::Goodbye { generation: G1, reason });
        }),
        (JoinEnd::Diverged, |p| {
            let reason = GoodbyeReason::Diverged;
            p.handle_message(at(5), NEW, Message::Goodbye { generation: G1, reason });
        }),
    ];
    for (end, fate) in fates {
        let mut p = copied();
        p.handle_joiner_built(at(1), NEW);
        fate(&mut p);
        assert_eq!(all(|| p.poll_command()), [Command::JoinEnded(end)]);
        assert_eq!(
            (p.report().state, p.report().generation, p.lease()),
            (Role::Solo, G1, HostTime(u64::MAX))
        );
        assert_eq!(turn_alone(&mut p), [output(7)]);
        assert!(p.begin_join(at(20_000)).is_some());
    }
}

/// An output of a VM alone, and what leaves.
fn turn_alone(p: &mut Primary) -> Vec<Output> {
    p.hold(at(10_000), Icount(10_000), output(7));
    p.flush(at(10_000), Icount(10_000), VirtTime(0));
    all(|| p.poll_release(at(10_000)))
}

#[test]
fn one_replica_joins_at_a_time_and_none_a_vm_that_has_ended() {
    let mut p = copied();
    assert_eq!(p.begin_join(at(1)), None);
    let (mut p, _) = joined();
    p.queue_goodbye();
    assert_eq!(p.begin_join(at(2)), None);
}

#[test]
fn what_the_vm_has_said_has_left_before_it_is_copied() {
    let mut p = Primary::new_solo(Settings::default(), G1, at(0), Lsn(8));
    p.hold(at(0), Icount(100), output(1));
    p.flush(at(0), Icount(100), VirtTime(0));
    assert_eq!(p.begin_join(at(0)), None, "the copy has said it, and no log would tell anybody of it");
    assert_eq!(p.poll_release(at(0)), Some(output(1)));
    assert_eq!(p.begin_join(at(0)), Some(Lsn(7)));
}

#[test]
fn a_new_backup_that_is_lost_is_lost_like_any_other() {
    let (mut p, _) = joined();
    all(|| p.poll_command());
    p.hold(at(2), Icount(300), output(2));
    p.flush(at(2), Icount(300), VirtTime(0));
    p.handle_link_lost(at(3), NEW);
    assert_eq!(all(|| p.poll_command()), [Command::BackupLost, Command::Claim(G2)]);
    assert_eq!(p.poll_release(at(3)), None);
    p.handle_arbiter(at(4), G2, Verdict::Won);
    assert_eq!((p.poll_release(at(4)), p.report().generation), (Some(output(2)), G2));
    p.flush(at(5), Icount(300), VirtTime(0));
    assert!(p.begin_join(at(5)).is_some(), "and the next one may join, in the new generation");
}

#[test]
fn a_live_side_has_a_lease_of_a_failure_timeout_from_when_a_joiner_counts() {
    let (p, _) = joined();
    assert_eq!(p.lease(), at(301));
}

#[test]
fn a_log_that_grows_faster_than_the_joiner_takes_it_ends_the_join_and_not_the_vm() {
    let mut p = copied();
    for n in 0..600 {
        let frame = vec![0; 1 << 20];
        p.admit(Icount(200 + n), RecordBody::Input(Input::Packet { slot: 0, frame }));
    }
    p.flush(at(5), Icount(1000), VirtTime(0));
    assert_eq!(all(|| p.poll_command()), [Command::JoinEnded(JoinEnd::TooFarBehind)]);
    assert_eq!(p.pace(at(5)), Pace::Run { share_permille: 1000 });
}

/// Lets a joiner follow that is so many ms behind at each ms: for so many ms, or until it is given up. Returns when that was,
/// the VM's smallest share, and what it was told.
fn follow(behind: impl Fn(u64) -> u64, ms_max: u64) -> (u64, u16, Vec<Command>) {
    let mut p = copied();
    p.admit(Icount(150), RecordBody::Progress);
    p.handle_joiner_built(at(1), NEW);
    let (mut least, mut told) = (1000, Vec::new());
    for ms in 1..ms_max {
        p.handle_tick(at(ms));
        p.flush(at(ms), Icount(200 + ms), VirtTime((50_000 + ms) * MS));
        all(|| p.poll_message());
        told.extend(all(|| p.poll_command()));
        let Pace::Run { share_permille } = p.pace(at(ms)) else { panic!("it never stops") };
        if !told.is_empty() {
            assert_eq!((share_permille, p.report().state), (1000, Role::Solo));
            return (ms, least, told);
        }
        least = least.min(share_permille);
        let newest = p.report().lsn.0;
        let executed = newest.saturating_sub(1_000).max(7);
        let (received, executed, icount) = (Lsn(newest), Lsn(executed), Icount(ms));
        let time = VirtTime((50_000 + ms - behind(ms)) * MS);
        p.handle_message(
            at(ms),
            NEW,
            Message::Ack { generation: G1, received, executed, icount, time, buffered_bytes: 1 },
        );
    }
    (ms_max, least, told)
}

#[test]
fn a_joiner_that_does_not_come_nearer_slows_the_vm_to_no_less_than_two_fifths() {
    let (_, least, told) = follow(|_| 1_000, 5_000);
    assert_eq!((least, told), (400, vec![]));
}

#[test]
fn a_joiner_that_comes_no_nearer_although_the_vm_is_slowed_is_given_up_and_the_vm_runs_as_before() {
    let (ms, least, told) = follow(|_| 1_000, 60_000);
    assert_eq!((least, told), (400, vec![Command::JoinEnded(JoinEnd::TooSlow)]));
    assert!((5_000..8_000).contains(&ms), "{ms}");
    let (_, least, told) = follow(|ms| 20_000 - ms / 5, 20_000);
    assert_eq!((least, told), (400, vec![]), "slowly, but it does");
}

#[test]
fn a_backup_that_is_let_go_never_claims_and_the_vm_goes_on_in_the_next_generation() {
    let (mut p, sent) = joined();
    let mut b = joiner();
    hear(&mut b, at(2), sent);
    while p.poll_command().is_some() || b.poll_command().is_some() {}
    p.release_backup(at(3));
    assert_eq!(all(|| p.poll_command()), [Command::BackupLost, Command::Claim(G2)]);
    hear(&mut b, at(4), all(|| p.poll_message()).into_iter().map(|(_, message)| message).collect());
    b.handle_link_lost(at(5), LIVE);
    assert_eq!(all(|| b.poll_command()), [BackupCommand::Halt(HaltReason::Released)]);
    p.handle_arbiter(at(6), G2, Verdict::Won);
    assert_eq!((p.report().state, p.report().generation), (Role::Solo, G2));
}

#[test]
fn a_backup_that_is_let_go_before_it_has_asked_for_the_vm_does_not_ask() {
    let leaving = Message::Goodbye { generation: G1, reason: GoodbyeReason::Leaving };
    for serves in [false, true] {
        let mut b = Backup::new(Settings::default(), G1, at(0), LIVE);
        b.handle_message(at(1), LIVE, Message::Heartbeat { generation: G1 });
        b.handle_network(at(1), serves);
        (1..10).for_each(|tick| b.handle_tick(at(tick * 50)));
        assert_eq!(b.report().state, Role::Claiming, "its primary is silent");
        let asked = all(|| b.poll_command());
        b.handle_message(at(500), LIVE, leaving.clone());
        (10..100).for_each(|tick| b.handle_tick(at(tick * 50)));
        let then = all(|| b.poll_command());
        if serves {
            assert_eq!(asked, [BackupCommand::Claim(G2)]);
            assert!(
                !then.contains(&BackupCommand::Halt(HaltReason::Released)),
                "the VM may be its own by now"
            );
        } else {
            assert_eq!((asked, then), (vec![], vec![BackupCommand::Halt(HaltReason::Released)]));
        }
    }
}

/// What leaves a side in one turn: outputs, and messages to each of two replicas.
type Turn = (Vec<Output>, [Vec<Message>; 2]);

/// A VM with a backup; its log stands at record 1 when it is copied for another one, which is built.
struct Replacing {
    live: Primary,
    new: Backup,
}

impl Replacing {
    fn begin() -> Self {
        let mut live = Primary::new_protected(Settings::default(), G1, at(0), OLD);
        live.hold(at(0), Icount(50), output(0));
        live.flush(at(0), Icount(50), VirtTime(50));
        assert_eq!(live.begin_join(at(0)), Some(Lsn(1)), "the output is covered, and held");
        live.handle_joiner_built(at(0), NEW);
        let new = Backup::new_joining(Settings::default(), G1, at(0), LIVE, Lsn(1));
        Self { live, new }
    }

    /// The VM says something; the joiner hears and executes all that it is sent, and answers.
    fn turn(&mut self, ms: u64) -> Turn {
        let (now, icount) = (at(ms), 100 * ms);
        self.live.hold(now, Icount(icount), output(ms as u8));
        self.live.flush(now, Icount(icount), VirtTime(icount));
        let released = all(|| self.live.poll_release(now));
        let (old, new): (Vec<_>, Vec<_>) =
            all(|| self.live.poll_message()).into_iter().partition(|(to, _)| *to == OLD);
        let [old, new] =
            [old, new].map(|sent| sent.into_iter().map(|(_, message)| message).collect::<Vec<_>>());
        hear(&mut self.new, now, new.clone());
        self.new.handle_executed(now, Icount(icount), VirtTime(icount));
        for (_, message) in all(|| self.new.poll_message()) {
            self.live.handle_message(now, NEW, message);
        }
        (released, [old, new])
    }

    fn old_acks(&mut self, ms: u64, lsn: u64) {
        self.live.handle_message(at(ms), OLD, ack(lsn, lsn));
    }
}

fn is_let_go(sent: &[Message]) -> bool {
    sent.iter().any(|message| matches!(message, Message::Goodbye { reason: GoodbyeReason::Leaving, .. }))
}

#[test]
fn a_vm_keeps_its_backup_until_another_one_has_caught_up_and_is_alone_only_while_the_arbiter_is_asked() {
    let mut r = Replacing::begin();
    for ms in 1..5 {
        let (released, [old, _]) = r.turn(ms);
        assert!(released.is_empty() && !is_let_go(&old), "what was said before the copy has not left");
    }
    r.old_acks(5, r.live.report().lsn.0);
    let (released, [old, _]) = r.turn(5);
    assert_eq!(released.len(), 5, "by the old backup's acknowledgement alone");
    assert!(!is_let_go(&old), "it leaves right behind this");
    assert!(
        !is_let_go(&r.turn(6).1[0]) && r.live.joiner_waits(),
        "nothing is risked before the arbiter answers"
    );
    r.live.make_room(at(6));
    assert!(is_let_go(&r.turn(6).1[0]), "the new one has all, and what it does not know of has left");
    assert_eq!(all(|| r.live.poll_command()), [Command::BackupLost, Command::Claim(G2)]);
    let (released, [old, new]) = r.turn(7);
    assert!(released.is_empty() && old.is_empty() && new.is_empty(), "nothing leaves while it claims");
    r.live.handle_arbiter(at(8), G2, Verdict::Won);
    assert_eq!(r.live.report().state, Role::Solo);
    for ms in 8..10 {
        r.turn(ms);
    }
    assert_eq!((r.live.report().state, r.live.report().generation), (Role::Primary, G2));
    assert_eq!(
        all(|| r.new.poll_command()),
        [BackupCommand::Joined(G2)],
        "in the generation of its live side"
    );
    r.new.handle_link_lost(at(10), LIVE);
    assert_eq!(all(|| r.new.poll_command()), [BackupCommand::Claim(Generation(3))]);
}

#[test]
fn a_joiner_goes_on_when_the_backup_that_it_was_to_replace_dies() {
    let mut r = Replacing::begin();
    r.turn(1);
    r.live.handle_link_lost(at(2), OLD);
    assert_eq!(all(|| r.live.poll_command()), [Command::BackupLost, Command::Claim(G2)]);
    r.live.handle_arbiter(at(3), G2, Verdict::Won);
    for ms in 3..8 {
        r.turn(ms);
    }
    assert_eq!(all(|| r.new.poll_command()), [BackupCommand::Joined(G2)]);
}

#[test]
fn a_joiner_is_given_up_when_the_vm_goes_elsewhere() {
    let mut r = Replacing::begin();
    r.live.hand_over(at(1), Icount(60), VirtTime(60));
    assert!(all(|| r.live.poll_command()).contains(&Command::JoinEnded(JoinEnd::Moved)));
    let mut r = Replacing::begin();
    r.live.handle_link_lost(at(2), OLD);
    r.live.handle_arbiter(at(3), G2, Verdict::Lost);
    assert!(all(|| r.live.poll_command()).contains(&Command::JoinEnded(JoinEnd::Moved)));
    assert_eq!(r.live.report().state, Role::Halted);
}
