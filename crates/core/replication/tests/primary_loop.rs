//! Tests for the primary's replication loop.

use crate::common::*;
use pollux_protocol::Message;
use pollux_replication::replay::{Replay, ReplayProgress};
use pollux_replication::{DiskCompletion, DiskMode, Event, HostTime, NextStep, Outcome, ReplicaConfig};
use pollux_types::{ConsoleId, Icount, Input, Lsn, Output, Record, RecordBody, VirtTime};
use std::collections::BTreeMap;
use std::time::Duration;

const MS: u64 = 1_000_000;

#[test]
fn digest_hashing_does_not_delay_outputs() {
    let machine = FakeMachine {
        dirty_pages: 10_000,
        outputs_at: (1..10_000_u64).map(|n| (n * 10_000, vec![console_byte(n as u8)])).collect(),
        ..FakeMachine::default()
    };
    let config = ReplicaConfig { digest_interval: Duration::from_nanos(1), ..test_config() };
    let mut replicator = unprotected_primary(machine, config);
    let mut host = FakeHost { now: 100, ..FakeHost::default() };
    let mut released_before = 0;
    while host.digest_count() == 0 {
        assert_eq!(host.released.len(), released_before, "outputs are released before a batch is hashed");
        replicator.step(&mut host);
        released_before = (replicator.machine().icount / 10_000) as usize;
    }
    assert!(released_before >= 10, "the guest runs between batches");
    assert!(max_hash_batch(&mut replicator) < 1000);
}

#[test]
fn free_running_guest_that_rewrites_its_memory_waits_while_heartbeats_continue() {
    let machine =
        FakeMachine { encoder: Some(Default::default()), pages_dirtied_per_run: 1 << 20, ..Default::default() };
    let mut config = ReplicaConfig { digest_interval: Duration::from_millis(1), ..test_config() };
    config.protocol.failure_timeout = Duration::from_millis(10_000);
    config.protocol.stall_timeout = Duration::from_millis(10_000);
    let mut replicator = protected_primary(machine, config);
    let mut host = FakeHost::default();
    host.events.push_back(Event::Strategy(pollux_protocol::Strategy::Remus { every_ms: 25.try_into().unwrap() }));
    // Returns whether the guest has run, and whether a message was sent.
    let mut run_until_ms = |ms: u64| {
        let icount = replicator.machine().icount;
        let sent = host.sent.len();
        while host.now < ms * MS {
            host.now += MS;
            replicator.step(&mut host);
        }
        (replicator.machine().icount > icount, host.sent.len() > sent)
    };
    run_until_ms(100);
    assert_eq!(run_until_ms(400), (false, true), "4 GiB are being copied");
    assert_eq!(run_until_ms(800), (true, true));
    assert_eq!(run_until_ms(1200), (false, true), "the backup has not installed the checkpoint");
    assert!(max_hash_batch(&mut replicator) <= 16384);
}

/// Returns in how many of 1000 iterations of 1 ms a native guest runs under `remus`, and the number of checkpoints. Each
/// pauses it for about 10 ms. It has a response after each 1000 steps, and with `is_busy` always a further request.
fn run_native_guest_with_remus(is_busy: bool) -> (usize, u64) {
    let outputs_at = (1..2000).map(|response| (response * 1000, vec![Output::Packet { slot: 0, frame: vec![0; 60] }]));
    let machine = FakeMachine {
        is_native: true,
        encoder: Some(Default::default()),
        pages_dirtied_per_run: 10 * 2048,
        outputs_at: outputs_at.collect(),
        ..Default::default()
    };
    let mut replicator = protected_primary(machine, test_config());
    let mut host = FakeHost::default();
    host.events.push_back(Event::Strategy(pollux_protocol::Strategy::Remus { every_ms: 25.try_into().unwrap() }));
    let mut runs = 0;
    let mut executed = Lsn(0);
    for _ in 0..1000 {
        let icount = replicator.machine().icount;
        if !is_busy && replicator.status().held_outputs == 0 {
            replicator.machine().idle = Some((icount + 1000, None));
            host.events.push_back(Event::Packet { slot: 0, frame: vec![0; 60] });
        }
        host.now += MS;
        replicator.step(&mut host);
        runs += usize::from(replicator.machine().icount > icount);
        for message in host.sent.drain(..) {
            if let Message::Checkpoint { lsn, number, part, .. } = message {
                let ack = Message::CheckpointAck { generation: GENERATION_1, parts: number };
                host.events.push_back(Event::Message(PEER, ack));
                if part == pollux_types::CheckpointPart::End {
                    executed = lsn;
                }
            }
        }
        let received = replicator.status().lsn;
        let icount = Icount(replicator.machine().icount);
        let ack =
            Message::Ack { generation: GENERATION_1, received, executed, icount, time: VirtTime(0), buffered_bytes: 0 };
        host.events.push_back(Event::Message(PEER, ack));
    }
    assert_eq!(replicator.status().role, pollux_protocol::Role::Primary);
    (runs, replicator.checkpoint_stats().count)
}

#[test]
fn busy_native_guest_runs_between_checkpoints_and_an_idle_one_waits_for_none() {
    let (runs, checkpoints) = run_native_guest_with_remus(true);
    assert!(runs > 700 && checkpoints > 20, "{runs} runs, {checkpoints} checkpoints");
    let (_, checkpoints) = run_native_guest_with_remus(false);
    assert!(checkpoints > 60, "{checkpoints} checkpoints");
}

#[test]
fn fast_disk_writes_are_slowed_only_at_the_end_of_a_remus_join() {
    use pollux_types::{DiskOp, DiskRequest};
    let op = DiskOp::Write { offset: 0, data: vec![0; 4096] };
    let write = |request| vec![Output::Disk(DiskRequest { slot: 1, request, op: op.clone() })];
    let outputs_on_completion = (0..20_000).map(|request| (request, write(request + 1))).collect();
    let machine = FakeMachine { encoder: Some(Default::default()), outputs_on_completion, ..Default::default() };
    let mut config = ReplicaConfig { disk_modes: vec![(1, DiskMode::Replicated)], ..test_config() };
    config.protocol.max_join_disk_bytes = 1 << 20;
    config.protocol.strategy = pollux_protocol::Strategy::Remus { every_ms: 25.try_into().unwrap() };
    let mut replicator = unprotected_primary(machine, config);
    let mut host = FakeHost::default();
    while replicator.begin_join(&mut host, HostTime(0)) == pollux_replication::JoinStart::Retry {
        replicator.step(&mut host);
    }
    host.submitted.push(0);
    let run_for_a_minute = |replicator: &mut pollux_replication::Replicator<_>, host: &mut FakeHost| {
        let mut writes = 0;
        for _ in 0..6000 {
            writes += host.submitted.len();
            host.events.extend(host.submitted.drain(..).map(|request| Event::DiskDone(completion(request))));
            host.now += 10 * MS;
            replicator.step(host);
        }
        assert!(host.join_results.iter().all(|result| *result == Err(pollux_protocol::JoinFailure::Cancelled)));
        writes
    };
    assert!(run_for_a_minute(&mut replicator, &mut host) > 2000, "nothing is buffered while the machine is sent");
    replicator.mark_join_disks(&mut host);
    assert!((150..170).contains(&run_for_a_minute(&mut replicator, &mut host)));
    replicator.cancel_join();
    assert!(run_for_a_minute(&mut replicator, &mut host) > 2000);
}

#[test]
fn packets_are_slowed_so_that_the_log_of_a_join_stays_within_its_budget() {
    let mut config = test_config();
    config.protocol.join_log_budget_bytes = 1 << 20;
    let mut replicator = unprotected_primary(FakeMachine::default(), config);
    let mut host = FakeHost::default();
    while replicator.begin_join(&mut host, HostTime(0)) == pollux_replication::JoinStart::Retry {
        replicator.step(&mut host);
    }
    for second in 0..20 {
        replicator.machine().applied.clear();
        for _ in 0..100 {
            host.events.extend((0..10).map(|_| Event::Packet { slot: 0, frame: vec![0; 1000] }));
            host.now += 10 * MS;
            replicator.step(&mut host);
        }
        let has_packet =
            replicator.machine().applied.iter().any(|(_, input)| matches!(input, pollux_types::Input::Packet { .. }));
        assert!(has_packet, "second {second}");
    }
    assert!(replicator.join_backlog_bytes().is_some_and(|bytes| bytes < 1 << 20));
}

#[test]
fn idle_guest_is_hashed_in_batches() {
    let machine = FakeMachine { dirty_pages: 10_000, idle: Some((5, None)), ..FakeMachine::default() };
    let config = ReplicaConfig { digest_interval: Duration::from_millis(1), ..test_config() };
    let mut replicator = unprotected_primary(machine, config);
    let mut host = FakeHost::default();
    run_until_blocked(&mut replicator, &mut host);
    host.now = 2 * MS;
    run_until_blocked(&mut replicator, &mut host);
    assert!(max_hash_batch(&mut replicator) < 1000);
    assert_eq!((host.digest_count(), replicator.machine().dirty_pages), (1, 0));
}

#[test]
fn digest_completes_despite_high_dirty_rate() {
    let config = ReplicaConfig { digest_interval: Duration::from_millis(1), ..test_config() };
    let mut replicator =
        unprotected_primary(FakeMachine { pages_dirtied_per_run: 5_000, ..FakeMachine::default() }, config);
    let mut host = FakeHost { clock_step_ns: MS / 20, ..FakeHost::default() };
    while host.now < 10 * MS {
        replicator.step(&mut host);
    }
    assert!(host.digest_count() >= 3);
}

#[test]
fn too_many_held_outputs_end_time_slice() {
    let outputs_at = (1..=300).map(|n| (n, vec![console_byte(b'x'); 1000])).collect();
    let mut replicator = unprotected_primary(FakeMachine { outputs_at, ..FakeMachine::default() }, test_config());
    let mut host = FakeHost::default();
    replicator.step(&mut host);
    let held = host.released.len();
    assert!((60_000..70_000).contains(&held), "{held} outputs were held at once");
    for _ in 0..20 {
        _ = replicator.step(&mut host);
    }
    assert_eq!(host.released.len(), 300_000, "no output is lost");
}

/// Queues an acknowledgement that all sent records are received and none is executed.
fn queue_ack(host: &mut FakeHost) {
    let received = host.sent_records().last().map_or(Lsn(0), |record| record.lsn);
    let icount = Icount(0);
    let time = VirtTime(0);
    let ack = Message::Ack { generation: GENERATION_1, received, executed: Lsn(0), icount, time, buffered_bytes: 0 };
    host.events.push_back(Event::Message(PEER, ack));
}

#[test]
fn events_do_not_bypass_throttling() {
    let mut config = test_config();
    config.protocol.lag_target = Duration::from_nanos(1);
    let mut replicator = protected_primary(FakeMachine::default(), config);
    let mut host = FakeHost { clock_step_ns: 50_000, ..FakeHost::default() };
    let mut next = NextStep::Continue;
    while replicator.status().share_permille > 100 || !matches!(next, NextStep::WaitUntil(_)) {
        queue_ack(&mut host);
        next = replicator.step(&mut host);
    }
    host.clock_step_ns = 1;
    let paused_icount = replicator.machine().icount;
    for _ in 0..10 {
        host.events.push_back(Event::Console { console: ConsoleId::Uart, bytes: vec![b'a'] });
        assert_eq!(replicator.step(&mut host), next, "the throttling pause continues");
    }
    assert_eq!(replicator.machine().icount, paused_icount);
    let NextStep::WaitUntil(at) = next else { unreachable!("the loop above exits only on WaitUntil") };
    host.now = at.0;
    replicator.step(&mut host);
    assert!(replicator.machine().icount > paused_icount, "the workload resumes after the pause");
}

#[test]
fn host_delay_does_not_lengthen_throttling_pause() {
    let mut config = test_config();
    config.protocol.lag_target = Duration::from_nanos(1);
    let mut replicator = protected_primary(FakeMachine::default(), config);
    let mut host = FakeHost { clock_step_ns: 50_000, ..FakeHost::default() };
    while replicator.status().share_permille > 100 {
        queue_ack(&mut host);
        replicator.step(&mut host);
    }
    host.now += 100 * MS;
    host.clock_step_ns = 30 * MS;
    queue_ack(&mut host);
    replicator.step(&mut host);
    let paused_icount = replicator.machine().icount;
    let pause_start = host.now;
    host.clock_step_ns = 0;
    while replicator.machine().icount == paused_icount {
        queue_ack(&mut host);
        let next = replicator.step(&mut host);
        if let NextStep::WaitUntil(at) = next {
            host.now = at.0;
        }
    }
    assert!(host.now - pause_start < 50 * MS);
}

#[test]
fn blocked_primary_does_not_wake_for_digest() {
    let mut config = ReplicaConfig { digest_interval: Duration::from_millis(1), ..test_config() };
    config.protocol.send_window_bytes = 1;
    let mut replicator = protected_primary(FakeMachine::default(), config);
    let mut host = FakeHost::default();
    host.events.push_back(Event::Console { console: ConsoleId::Uart, bytes: vec![b'a'] });
    let next = run_until_blocked(&mut replicator, &mut host);
    let NextStep::WaitUntil(at) = next else { panic!("the window is full: {next:?}") };
    assert!(at.0 > 10 * MS);
    host.now = 5 * MS;
    assert_eq!(replicator.step(&mut host), next);
}

#[test]
fn maximum_wake_time_does_not_overflow() {
    let machine = FakeMachine { idle: Some((5, Some(VirtTime(u64::MAX)))), ..FakeMachine::default() };
    let mut host = FakeHost { now: MS, ..FakeHost::default() };
    let mut replicator = unprotected_primary(machine, test_config());
    let NextStep::WaitUntil(at) = run_until_blocked(&mut replicator, &mut host) else {
        panic!("the guest must be idle")
    };
    assert_eq!(at, HostTime(u64::MAX));
}

/// Returns a guest that produces its final outputs and powers off after 30000 steps, well within one time slice.
fn short_lived_machine() -> FakeMachine {
    let frame = Output::Packet { slot: 2, frame: vec![1] };
    let outputs = vec![frame, console_byte(b'!'), Output::PowerOff { status: 3 }];
    FakeMachine { outputs_at: BTreeMap::from([(30_000, outputs)]), dirty_pages: 10_000, ..FakeMachine::default() }
}

#[test]
fn recording_extends_to_power_off() {
    for digest_interval in [Duration::ZERO, Duration::from_millis(1)] {
        let mut replicator =
            unprotected_primary(short_lived_machine(), ReplicaConfig { digest_interval, ..test_config() });
        let mut host = FakeHost { clock_step_ns: 1000, ..FakeHost::default() };
        assert_eq!(
            run_until_blocked(&mut replicator, &mut host),
            NextStep::Finished(Outcome::PoweredOff { status: 3 })
        );
        assert!(max_hash_batch(&mut replicator) < 1000);
        let mut replay = Replay::new(short_lived_machine());
        let mut outputs = Vec::new();
        for record in &host.recorded {
            while replay.step(record, &mut outputs).expect("the replay matches the recording")
                == ReplayProgress::Running
            {}
        }
        assert_eq!(replay.icount(), Icount(30_000));
        assert_eq!(outputs.last(), Some(&Output::PowerOff { status: 3 }));
        assert_eq!(
            replay.counts().digests,
            u64::from(!digest_interval.is_zero()),
            "the final digest is verified if digests are enabled"
        );
    }
}

#[test]
fn replay_returns_outputs_of_last_record() {
    let mut replay = Replay::new(FakeMachine::default());
    let mut outputs = Vec::new();
    let body = RecordBody::Input(Input::PowerButton);
    let record = Record { lsn: Lsn(1), icount: Icount(10), body };
    assert_eq!(replay.step(&record, &mut outputs), Ok(ReplayProgress::Applied));
    assert_eq!(outputs, [Output::PowerOff { status: 0 }]);
}

#[test]
fn exited_primary_does_not_wake_for_digest() {
    let mut replicator = protected_primary(
        short_lived_machine(),
        ReplicaConfig { digest_interval: Duration::from_millis(1), ..test_config() },
    );
    let mut host = FakeHost::default();
    let next = run_until_blocked(&mut replicator, &mut host);
    assert!(host.sent_records().iter().any(|record| matches!(record.body, RecordBody::Digest(_))));
    host.now = 5 * MS;
    assert_eq!(replicator.step(&mut host), next);
    queue_ack(&mut host);
    assert_eq!(run_until_blocked(&mut replicator, &mut host), NextStep::Finished(Outcome::PoweredOff { status: 3 }));
}

#[test]
fn queued_input_does_not_overfill_window() {
    let mut config = test_config();
    config.protocol.send_window_bytes = 10_000;
    config.disk_modes = vec![(1, DiskMode::Shared)];
    let mut replicator = protected_primary(FakeMachine::default(), config);
    let mut host = FakeHost::default();
    for request in 1..=100 {
        host.events.push_back(Event::DiskDone(DiskCompletion { data: vec![0; 1000], ..completion(request) }));
        host.events.push_back(Event::Packet { slot: 2, frame: vec![0; 1000] });
    }
    for iteration in 0..1000 {
        replicator.step(&mut host);
        assert!(replicator.status().buffered_bytes <= 12_000, "the window is exceeded by at most one record");
        if iteration % 10 == 9 {
            queue_ack(&mut host);
        }
    }
    let is_io_input = |input: &&(u64, Input)| matches!(input.1, Input::DiskDone { .. } | Input::Packet { .. });
    assert_eq!(replicator.machine().applied.iter().filter(is_io_input).count(), 200, "every input is delivered");
}

#[test]
fn event_flood_does_not_starve_loop() {
    let keystroke = Event::Console { console: ConsoleId::Uart, bytes: vec![b'a'] };
    let mut host = FakeHost { repeated_event: Some(keystroke), ..FakeHost::default() };
    for mut replicator in
        [unprotected_primary(FakeMachine::default(), test_config()), backup_loop(FakeMachine::default())]
    {
        assert!(!matches!(replicator.step(&mut host), NextStep::Finished(_)));
    }
}

#[test]
fn awaiting_a_backup_stops_the_guest_independently_of_a_pause() {
    let mut replicator = unprotected_primary(FakeMachine::default(), test_config());
    let mut host = FakeHost::default();
    let mut step = |event| {
        host.events.push_back(event);
        replicator.step(&mut host);
        (replicator.is_paused(), replicator.machine().icount > 0)
    };
    assert_eq!(step(Event::AwaitBackup(true)), (false, false));
    assert_eq!(step(Event::Pause(true)), (true, false));
    assert_eq!(step(Event::AwaitBackup(false)), (true, false));
    assert_eq!(step(Event::Pause(false)), (false, true));
}

#[test]
fn guest_that_does_not_step_gets_one_digest_in_eight_intervals() {
    let machine = FakeMachine { idle: Some((5, None)), ..FakeMachine::default() };
    let config = ReplicaConfig { digest_interval: Duration::from_millis(1), ..test_config() };
    let mut replicator = unprotected_primary(machine, config);
    let mut host = FakeHost::default();
    for interval in 0..=17 {
        host.now = interval * MS;
        run_until_blocked(&mut replicator, &mut host);
    }
    assert_eq!(host.digest_count(), 3);
}
