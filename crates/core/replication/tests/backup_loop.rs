//! Tests for the backup's replication loop. An *icount* is a value of the machine's logical clock.

use crate::common::*;
use pollux_protocol::{GoodbyeReason, HaltReason, Message};
use pollux_replication::{DiskFault, Event, HaltCause, NextStep, Outcome, Replicator};
use pollux_types::{Control, Digest, Input, Lsn, Output, Record, RecordBody};
use std::collections::BTreeMap;

#[test]
fn unblocked_request_can_complete_at_same_icount() {
    let machine = FakeMachine {
        outputs_at: BTreeMap::from([(50, vec![flush_request(1)])]),
        outputs_on_completion: BTreeMap::from([(1, vec![flush_request(2)])]),
        ..FakeMachine::default()
    };
    let mut replicator = backup_loop(machine);
    let mut host = FakeHost::default();
    host.events.push_back(records_event(1, 0, &[(100, completion_record(1)), (100, completion_record(2))]));
    run_until_blocked(&mut replicator, &mut host);
    host.events.push_back(Event::DiskDone(completion(1)));
    let next = run_until_blocked(&mut replicator, &mut host);
    assert!(matches!(next, NextStep::WaitUntil(_)), "{next:?}");
    assert_eq!(host.submitted, [1, 2]);
    host.events.push_back(Event::DiskDone(completion(2)));
    let next = run_until_blocked(&mut replicator, &mut host);
    assert!(matches!(next, NextStep::WaitUntil(_)), "{next:?}");
    assert_eq!(replicator.machine().applied.len(), 2);
}

#[test]
fn request_unblocked_by_last_record_is_submitted_once() {
    let machine = FakeMachine {
        outputs_at: BTreeMap::from([(50, vec![flush_request(1)])]),
        outputs_on_completion: BTreeMap::from([(1, vec![flush_request(2)])]),
        ..FakeMachine::default()
    };
    let mut replicator = backup_loop(machine);
    let mut host = FakeHost::default();
    host.events.push_back(records_event(1, 0, &[(100, completion_record(1))]));
    run_until_blocked(&mut replicator, &mut host);
    host.events.push_back(Event::DiskDone(completion(1)));
    run_until_blocked(&mut replicator, &mut host);
    queue_takeover_events(&mut host);
    for _ in 0..5 {
        replicator.step(&mut host);
    }
    assert_eq!(host.submitted, [1, 2]);
}

#[test]
fn output_before_unreleased_barrier_at_same_icount_is_repeated() {
    let machine = FakeMachine {
        outputs_at: BTreeMap::from([(50, vec![flush_request(1)]), (100, vec![console_byte(b'a')])]),
        outputs_on_completion: BTreeMap::from([(1, vec![console_byte(b'b')])]),
        ..FakeMachine::default()
    };
    let mut replicator = backup_loop(machine);
    let mut host = FakeHost::default();
    let log = [(100, RecordBody::OutputBarrier), (100, completion_record(1)), (100, RecordBody::OutputBarrier)];
    host.events.push_back(records_event(1, 0, &log));
    run_until_blocked(&mut replicator, &mut host);
    host.events.push_back(Event::DiskDone(completion(1)));
    host.events.push_back(records_event(4, 1, &[]));
    run_until_blocked(&mut replicator, &mut host);
    queue_takeover_events(&mut host);
    for _ in 0..5 {
        replicator.step(&mut host);
    }
    assert_eq!(host.released, [console_byte(b'b')]);
}

#[test]
fn released_power_off_is_repeated_at_takeover() {
    let mut replicator = backup_loop(FakeMachine::default());
    let mut host = FakeHost::default();
    let log = [(100, RecordBody::Input(Input::PowerButton)), (100, RecordBody::OutputBarrier)];
    host.events.push_back(records_event(1, 0, &log));
    host.events.push_back(records_event(3, 2, &[]));
    run_until_blocked(&mut replicator, &mut host);
    queue_takeover_events(&mut host);
    let next = run_until_blocked(&mut replicator, &mut host);
    assert_eq!(next, NextStep::Finished(Outcome::PoweredOff { status: 0 }));
    assert_eq!(host.released, Vec::<Output>::new());
}

#[test]
fn stopped_workload_stays_stopped_at_takeover() {
    let machine =
        FakeMachine { outputs_at: BTreeMap::from([(150, vec![console_byte(b'x')])]), ..FakeMachine::default() };
    let mut replicator = backup_loop(machine);
    let mut host = FakeHost::default();
    let log = [(100, RecordBody::Control(Control::Stop)), (100, RecordBody::OutputBarrier)];
    host.events.push_back(records_event(1, 0, &log));
    run_until_blocked(&mut replicator, &mut host);
    queue_takeover_events(&mut host);
    let next = run_until_blocked(&mut replicator, &mut host);
    assert_eq!(next, NextStep::Finished(Outcome::PoweredOff { status: 0 }));
    assert_eq!((replicator.machine().icount, &host.released), (100, &Vec::new()), "the workload executes nothing more");
}

#[test]
fn stop_during_final_replay_takes_effect_after_takeover() {
    let machine = FakeMachine { outputs_at: BTreeMap::from([(90, vec![flush_request(1)])]), ..FakeMachine::default() };
    let mut replicator = backup_loop(machine);
    let mut host = FakeHost::default();
    host.events.push_back(records_event(1, 0, &[(100, completion_record(1)), (100, RecordBody::OutputBarrier)]));
    queue_takeover_events(&mut host);
    let next = run_until_blocked(&mut replicator, &mut host);
    assert!(matches!(next, NextStep::WaitUntil(_)), "the local request has not completed: {next:?}");
    host.events.push_back(Event::Stop);
    let next = run_until_blocked(&mut replicator, &mut host);
    assert!(matches!(next, NextStep::WaitUntil(_)), "{next:?}");
    host.events.push_back(Event::DiskDone(completion(1)));
    let next = run_until_blocked(&mut replicator, &mut host);
    assert_eq!(next, NextStep::Finished(Outcome::PoweredOff { status: 0 }));
    let is_stop = |record: &Record| record.body == RecordBody::Control(Control::Stop);
    assert_eq!((replicator.machine().icount, host.recorded.iter().filter(|r| is_stop(r)).count()), (100, 1));
}

#[test]
fn backup_acknowledges_between_hash_batches() {
    let mut replicator = backup_loop(FakeMachine { dirty_pages: 10_000, ..FakeMachine::default() });
    let mut host = FakeHost::default();
    let digest = Digest { harts: vec![100], ..Digest::default() };
    host.events.push_back(records_event(1, 0, &[(100, RecordBody::Digest(digest))]));
    replicator.step(&mut host);
    host.events.push_back(records_event(2, 0, &[(101, RecordBody::OutputBarrier)]));
    assert_eq!(replicator.step(&mut host), NextStep::Continue);
    let is_expected_ack =
        |message: &Message| matches!(message, Message::Ack { received: Lsn(2), executed: Lsn(0), .. });
    assert!(host.sent.iter().any(is_expected_ack), "{:?}", host.sent);
    run_until_blocked(&mut replicator, &mut host);
    assert_eq!(replicator.machine().icount, 101);
    assert!(max_hash_batch(&mut replicator) < 1000);
    assert_eq!(replicator.machine().hash_batches.iter().sum::<usize>(), 10_000);
}

fn exit_notification() -> Event {
    Event::Message(PEER, Message::Goodbye { generation: GENERATION_1, reason: GoodbyeReason::Ended })
}

/// Returns a backup that has executed nothing. The complete log, the primary's exit notification and the link loss are
/// queued.
fn backup_after_goodbye() -> (Replicator<FakeMachine>, FakeHost) {
    let machine = FakeMachine {
        outputs_at: BTreeMap::from([(50, vec![flush_request(1)]), (900_000, vec![flush_request(2)])]),
        ..FakeMachine::default()
    };
    let mut host = FakeHost::default();
    let stop = RecordBody::Control(Control::Stop);
    host.events.push_back(records_event(1, 0, &[(100, completion_record(1)), (1_000_000, stop)]));
    host.events.push_back(exit_notification());
    host.events.push_back(Event::LinkLost(PEER));
    (backup_loop(machine), host)
}

#[test]
fn backup_replays_to_workload_exit_before_leaving() {
    let (mut replicator, mut host) = backup_after_goodbye();
    let next = run_until_blocked(&mut replicator, &mut host);
    assert!(matches!(next, NextStep::WaitUntil(_)), "the local request has not completed: {next:?}");
    assert_eq!(host.submitted, [1]);
    host.events.push_back(Event::DiskDone(completion(1)));
    let ended = Outcome::Halted(HaltCause::Protocol(HaltReason::WorkloadExited));
    assert_eq!(run_until_blocked(&mut replicator, &mut host), NextStep::Finished(ended));
    assert_eq!(host.submitted, [1, 2], "the backup submits the same disk requests as the primary");
    assert_eq!(host.claims, []);
}

#[test]
fn backup_with_hung_disk_leaves_with_goodbye() {
    let mut replicator = backup_loop(FakeMachine::default());
    let mut host = FakeHost::default();
    host.events.push_back(records_event(1, 0, &[(100, RecordBody::Progress)]));
    run_until_blocked(&mut replicator, &mut host);
    host.events.push_back(Event::DiskFault { slot: 1, fault: DiskFault::Hung });
    let cause = HaltCause::DiskFault { slot: 1, fault: DiskFault::Hung };
    assert_eq!(run_until_blocked(&mut replicator, &mut host), NextStep::Finished(Outcome::Halted(cause)));
    assert!(matches!(host.sent.last(), Some(Message::Goodbye { reason: GoodbyeReason::Leaving, .. })));
}

#[test]
fn final_replay_aborts_on_hung_disk() {
    let (mut replicator, mut host) = backup_after_goodbye();
    run_until_blocked(&mut replicator, &mut host);
    host.events.push_back(Event::DiskFault { slot: 1, fault: DiskFault::Hung });
    assert!(matches!(run_until_blocked(&mut replicator, &mut host), NextStep::Finished(Outcome::Halted(_))));
}

/// An input that fills more than half the send window. While it is in the log, a native backup executes between
/// checkpoints.
fn large_input() -> RecordBody {
    let frame = vec![0; test_config().protocol.send_window_bytes as usize * 2 / 3];
    RecordBody::Input(Input::Packet { slot: 0, frame })
}

#[test]
fn replay_ahead_backup_submits_checkpoint_requests_once() {
    use pollux_types::{CheckpointConfig, CheckpointPart, Control, DiskAction, DiskOp, DiskRequest, Lsn};
    let machine = FakeMachine {
        outputs_at: (1..=3).map(|n| (10 * n, vec![flush_request(n)])).collect(),
        is_native: true,
        ..FakeMachine::default()
    };
    let mut replicator = backup_loop(machine);
    let mut host = FakeHost::default();
    let control = Control::Checkpoints(CheckpointConfig { every_ms: std::num::NonZeroU32::MAX, cold: true });
    let log = [
        (0, RecordBody::Control(control)),
        (15, completion_record(1)),
        (25, completion_record(2)),
        (35, completion_record(3)),
        (35, large_input()),
    ];
    for event in [records_event(1, 0, &log), Event::DiskDone(completion(1))] {
        host.events.push_back(event);
        run_until_blocked(&mut replicator, &mut host);
    }
    assert_eq!(host.submitted, [1, 2], "one request has completed and one is in flight");
    let actions = (1..=3).map(|request| DiskAction::Request(DiskRequest { slot: 1, request, op: DiskOp::Flush }));
    for (number, part) in
        (1..).zip([CheckpointPart::Disks(actions.collect()), CheckpointPart::Machine(vec![35]), CheckpointPart::End])
    {
        let message = pollux_protocol::Message::Checkpoint { generation: GENERATION_1, lsn: Lsn(5), number, part };
        host.events.push_back(Event::Message(PEER, message));
    }
    run_until_blocked(&mut replicator, &mut host);
    host.events.extend([2, 3].map(|request| Event::DiskDone(completion(request))));
    run_until_blocked(&mut replicator, &mut host);
    assert_eq!((host.submitted, replicator.status().acked), (vec![1, 2, 3], Lsn(5)));
}

#[test]
fn native_backup_passes_a_checkpoint_marker_only_to_take_over() {
    let machine = FakeMachine { is_native: true, ..FakeMachine::default() };
    let mut replicator = backup_loop(machine);
    let mut host = FakeHost::default();
    let config = pollux_types::CheckpointConfig { every_ms: std::num::NonZeroU32::MAX, cold: false };
    let log = [
        (0, RecordBody::Control(Control::Checkpoints(config))),
        (10, RecordBody::Progress),
        (20, RecordBody::Input(Input::PowerButton)),
        (20, large_input()),
    ];
    host.events.push_back(records_event(1, 0, &log));
    for _ in 0..3 {
        run_until_blocked(&mut replicator, &mut host);
        host.now += 2_000_000;
    }
    assert_eq!(replicator.machine().icount, 10);
    queue_takeover_events(&mut host);
    for _ in 0..5 {
        _ = replicator.step(&mut host);
    }
    assert_eq!(replicator.machine().applied[0], (20, Input::PowerButton));
}

#[test]
fn native_backup_with_checkpoints_executes_before_the_send_window_is_full() {
    let mut replicator = backup_loop(FakeMachine { is_native: true, ..FakeMachine::default() });
    let mut host = FakeHost::default();
    let config = pollux_types::CheckpointConfig { every_ms: std::num::NonZeroU32::MAX, cold: false };
    let frame = vec![0; test_config().protocol.send_window_bytes as usize / 3];
    let input = RecordBody::Input(Input::Packet { slot: 0, frame });
    let bodies = [RecordBody::Control(Control::Checkpoints(config)), input.clone(), input];
    for (lsn, body) in (1..).zip(bodies) {
        host.events.push_back(records_event(lsn, 0, &[(0, body)]));
        run_until_blocked(&mut replicator, &mut host);
        assert_eq!(replicator.machine().applied.is_empty(), lsn < 3);
    }
}

#[test]
fn host_can_stop_machine_at_console_output() {
    let machine = || FakeMachine {
        outputs_at: [(10, vec![console_byte(1)]), (11, vec![console_byte(2)])].into(),
        ..FakeMachine::default()
    };
    for (mut replicator, log) in [
        (
            backup_loop(machine()),
            Some(records_event(1, 0, &[(10, RecordBody::OutputBarrier), (99, RecordBody::OutputBarrier)])),
        ),
        (unprotected_primary(machine(), test_config()), None),
    ] {
        let mut host =
            FakeHost { stops_on_console_output: true, events: log.into_iter().collect(), ..FakeHost::default() };
        for at in [10, 11] {
            replicator.step(&mut host);
            assert_eq!(replicator.machine().icount, at);
        }
    }
}

#[test]
fn native_backup_acknowledges_at_once_and_replays_in_batches_until_it_claims() {
    let mut replicator = backup_loop(FakeMachine { is_native: true, ..FakeMachine::default() });
    let mut host = FakeHost::default();
    let mut receive = |host: &mut FakeHost, lsn: u64| {
        host.sent.clear();
        host.events.push_back(records_event(lsn, 0, &[(lsn, RecordBody::OutputBarrier)]));
        let next = run_until_blocked(&mut replicator, host);
        (replicator.machine().icount, next)
    };
    assert_eq!(receive(&mut host, 1).0, 1, "the first record after a pause is replayed at once");
    assert_eq!(receive(&mut host, 2), (1, NextStep::WaitUntil(pollux_replication::HostTime(4_000_000))));
    assert!(matches!(host.sent[..], [Message::Ack { received: Lsn(2), executed: Lsn(1), .. }]), "{:?}", host.sent);
    host.now = 4_000_000;
    assert_eq!(receive(&mut host, 3).0, 3);
    assert_eq!(receive(&mut host, 4).0, 3);
    host.events.push_back(Event::LinkLost(PEER));
    run_until_blocked(&mut replicator, &mut host);
    assert_eq!(replicator.machine().icount, 4);
}

/// The primary's lease may start as late as the moment at which the message is read.
#[test]
fn failure_timeout_starts_when_a_message_was_read() {
    const MS: u64 = 1_000_000;
    let mut replicator = backup_loop(FakeMachine::default());
    let mut host = FakeHost { poll_delay_ns: 80 * MS, ..FakeHost::default() };
    host.events.push_back(records_event(1, 0, &[]));
    replicator.step(&mut host);
    while host.claims.is_empty() && host.now < 1000 * MS {
        host.now += 10 * MS;
        replicator.step(&mut host);
    }
    assert_eq!(host.now, 380 * MS);
}
