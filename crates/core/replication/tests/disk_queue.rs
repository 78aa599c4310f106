//! Tests for a backup whose machine runs ahead of its disk.

use crate::common::*;
use pollux_protocol::{GoodbyeReason, HaltReason, Message, Role};
use pollux_replication::{DiskCompletion, Event, HaltCause, NextStep, Outcome, Replicator};
use pollux_types::*;

struct TestBackup {
    replicator: Replicator<FakeMachine>,
    host: FakeHost,
}

fn success(request: RequestId) -> RecordBody {
    RecordBody::Input(Input::DiskDone { slot: 1, request, status: DiskStatus::Ok, data: Vec::new() })
}

impl TestBackup {
    /// Replays one batch, and then `last`. The guest issues writes 1 and 2 together, and write 3 when both are complete.
    fn new(write_bytes: usize, last: RecordBody) -> Self {
        let op = DiskOp::Write { offset: 0, data: vec![1; write_bytes] };
        let write = |request| Output::Disk(DiskRequest { slot: 1, request, op: op.clone() });
        let machine = FakeMachine {
            outputs_at: [(10, vec![write(1), write(2)]), (30, vec![write(3)])].into(),
            is_native: true,
            schedules_inputs: true,
            ..FakeMachine::default()
        };
        let log = [
            (20, success(1)),
            (21, success(2)),
            (40, success(3)),
            (50, RecordBody::OutputHash(OutputHash::default())),
            (50, RecordBody::OutputBarrier),
            (50, last),
        ];
        let mut backup = Self { replicator: backup_loop(machine), host: FakeHost::default() };
        backup.handle(records_event(1, 0, &log));
        backup
    }

    fn handle(&mut self, event: Event) -> NextStep {
        self.host.events.push_back(event);
        run_until_blocked(&mut self.replicator, &mut self.host)
    }

    fn complete(&mut self, request: RequestId) -> NextStep {
        self.handle(Event::DiskDone(completion(request)))
    }

    fn wait_30_ms(&mut self) -> NextStep {
        self.host.now += 30_000_000;
        self.handle(Event::Message(PEER, Message::Heartbeat { generation: GENERATION_1 }))
    }
}

#[test]
fn request_of_a_batch_waits_until_earlier_completions_have_succeeded_locally() {
    let mut backup = TestBackup::new(512, RecordBody::Progress);
    assert_eq!(backup.replicator.machine().icount, 50);
    assert_eq!(backup.replicator.machine().scheduled_count, 3);
    assert_eq!(backup.host.recorded[2].body, success(3));
    assert_eq!(backup.host.submitted, [1, 2]);
    backup.handle(Event::DiskDone(DiskCompletion { status: DiskStatus::IoError, ..completion(1) }));
    backup.complete(2);
    backup.wait_30_ms();
    assert!(matches!(backup.host.sent.last(), Some(Message::Ack { executed: Lsn(0), icount: Icount(20), .. })));
    backup.complete(1);
    assert_eq!(backup.host.submitted, [1, 2, 1, 2]);
    backup.complete(2);
    assert_eq!(backup.host.submitted, [1, 2, 1, 2, 3]);
}

#[test]
fn takeover_waits_for_the_disk_queue() {
    let mut backup = TestBackup::new(512, RecordBody::Progress);
    backup.replicator.machine().idle = Some((50, None));
    queue_takeover_events(&mut backup.host);
    backup.complete(1);
    backup.complete(2);
    assert_eq!(backup.replicator.status().role, Role::Draining);
    backup.complete(3);
    assert_eq!(backup.replicator.status().role, Role::Unprotected);
    assert_eq!(backup.host.submitted, [1, 2, 3]);
}

#[test]
fn exit_waits_for_the_disk_queue() {
    let mut backup = TestBackup::new(512, RecordBody::Progress);
    let goodbye = Message::Goodbye { generation: GENERATION_1, reason: GoodbyeReason::Ended };
    backup.handle(Event::Message(PEER, goodbye));
    backup.complete(1);
    backup.complete(2);
    let exited = Outcome::Halted(HaltCause::Protocol(HaltReason::WorkloadExited));
    assert_eq!(backup.complete(3), NextStep::Finished(exited));
}

#[test]
fn control_record_waits_for_the_disk_queue() {
    let config = CheckpointConfig { every_ms: std::num::NonZeroU32::MAX, cold: false };
    let mut backup = TestBackup::new(512, RecordBody::Control(Control::Checkpoints(config)));
    for request in 1..=3 {
        assert!(backup.replicator.strategy().backup_executes());
        backup.complete(request);
    }
    assert!(!backup.replicator.strategy().backup_executes());
}

#[test]
fn replay_waits_while_the_disk_queue_is_full() {
    let mut backup = TestBackup::new(16 << 20, RecordBody::Progress);
    for request in 1..=2 {
        assert_eq!(backup.replicator.machine().icount, 30);
        backup.complete(request);
    }
    assert_eq!(backup.replicator.machine().icount, 50);
}

#[test]
fn backup_leaves_if_its_disk_queue_stalls() {
    let mut backup = TestBackup::new(512, RecordBody::Progress);
    let stalled = NextStep::Finished(Outcome::Halted(HaltCause::Protocol(HaltReason::Stalled)));
    while backup.wait_30_ms() != stalled {
        assert!(u128::from(backup.host.now) < test_config().protocol.stall_timeout.as_nanos());
    }
}
