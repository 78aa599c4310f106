//! Tests for strategy changes in the replication loop, and for the epoch strategy, which delivers inputs only at fixed
//! instruction counts (Bressoud and Schneider 1995).

use crate::common::*;
use pollux_protocol::{Message, Strategy};
use pollux_replication::{Event, ReplicaConfig, Replicator};
use pollux_types::{CheckpointConfig, Control, EpochConfig, Icount, Input, Lsn, RecordBody, VirtTime};

const EPOCH_STEPS: u64 = 50_000;

fn epoch_config(wait: bool) -> ReplicaConfig {
    let epochs = EpochConfig { steps: (EPOCH_STEPS as u32).try_into().expect("value is non-zero"), wait };
    let protocol = pollux_protocol::ProtocolConfig { strategy: Strategy::Epoch(epochs), ..Default::default() };
    ReplicaConfig { protocol, ..test_config() }
}

/// Advances the time by one time slice, queues a packet and runs one iteration.
fn step_with_packet(replicator: &mut Replicator<FakeMachine>, host: &mut FakeHost) {
    host.now += 200_000;
    host.events.push_back(Event::Packet { slot: 0, frame: vec![0; 60] });
    replicator.step(host);
}

fn queue_ack(replicator: &mut Replicator<FakeMachine>, host: &mut FakeHost, received: Lsn) {
    let icount = Icount(replicator.machine().icount);
    let time = VirtTime(0);
    let ack = Message::Ack { generation: GENERATION_1, received, executed: received, icount, time, buffered_bytes: 0 };
    host.events.push_back(Event::Message(PEER, ack));
}

#[test]
fn inputs_are_delivered_at_epoch_boundaries() {
    let new_machine = || FakeMachine {
        outputs_at: (1..90).map(|n| (n * 7_777, vec![console_byte(1)])).collect(),
        ..FakeMachine::default()
    };
    for (config, delivers_mid_epoch) in [(test_config(), true), (epoch_config(false), false)] {
        let mut replicator = unprotected_primary(new_machine(), config);
        let mut host = FakeHost::default();
        for _ in 0..50 {
            step_with_packet(&mut replicator, &mut host);
        }
        let applied = &replicator.machine().applied;
        let packets = applied.iter().filter(|(_, input)| matches!(input, Input::Packet { .. })).count();
        assert!(packets > 20, "{packets}");
        assert_eq!(applied.iter().any(|(at, _)| !at.is_multiple_of(EPOCH_STEPS)), delivers_mid_epoch);
    }
}

#[test]
fn idle_guest_ends_epoch_immediately() {
    let machine = FakeMachine { idle: Some((123, None)), ..FakeMachine::default() };
    let mut replicator = unprotected_primary(machine, epoch_config(false));
    let mut host = FakeHost::default();
    for _ in 0..3 {
        step_with_packet(&mut replicator, &mut host);
    }
    let is_packet = |input: &Input| matches!(input, Input::Packet { .. });
    assert!(replicator.machine().applied.iter().any(|(at, input)| *at == 123 && is_packet(input)));
}

#[test]
fn only_original_protocol_waits_at_boundaries() {
    for wait in [true, false] {
        let mut replicator = protected_primary(FakeMachine::default(), epoch_config(wait));
        let mut host = FakeHost::default();
        for _ in 0..5 {
            step_with_packet(&mut replicator, &mut host);
        }
        let icount = replicator.machine().icount;
        assert_eq!(icount == EPOCH_STEPS, wait, "{icount}");
        if wait {
            let newest = host.sent_records().last().expect("the log has an output barrier").lsn;
            queue_ack(&mut replicator, &mut host, Lsn(newest.0 - 1));
            replicator.step(&mut host);
            assert_eq!(replicator.machine().icount, EPOCH_STEPS, "the workload waits for the complete log");
            queue_ack(&mut replicator, &mut host, newest);
            for _ in 0..5 {
                step_with_packet(&mut replicator, &mut host);
            }
            assert_eq!(replicator.machine().icount, 2 * EPOCH_STEPS);
        }
    }
}

#[test]
fn strategy_survives_takeover() {
    let strategy = epoch_config(true).protocol.strategy;
    let mut primary_loop = protected_primary(FakeMachine::default(), epoch_config(true));
    let mut host = FakeHost::default();
    step_with_packet(&mut primary_loop, &mut host);
    let control = RecordBody::Control(strategy.control_record());
    assert!(host.sent_records().iter().any(|record| record.body == control));
    let mut replicator = backup_loop(FakeMachine::default());
    let mut host = FakeHost::default();
    assert_eq!(replicator.strategy(), Strategy::Lockstep);
    host.events.push_back(records_event(1, 0, &[(0, control)]));
    run_until_blocked(&mut replicator, &mut host);
    queue_takeover_events(&mut host);
    for _ in 0..5 {
        step_with_packet(&mut replicator, &mut host);
    }
    assert_eq!((replicator.strategy(), matches!(replicator, Replicator::Primary(_))), (strategy, true));
}

#[test]
fn strategy_is_logged_on_join_and_on_change() {
    let mut replicator = unprotected_primary(FakeMachine::default(), epoch_config(false));
    let mut host = FakeHost::default();
    replicator.step(&mut host);
    add_backup(&mut replicator, &mut host);
    for _ in 0..5 {
        step_with_packet(&mut replicator, &mut host);
    }
    let is_logged = |host: &FakeHost, strategy: Strategy| {
        let control = RecordBody::Control(strategy.control_record());
        host.sent_records().iter().any(|record| record.body == control)
    };
    assert!(is_logged(&host, epoch_config(false).protocol.strategy));
    assert!(!is_logged(&host, Strategy::Lockstep));
    host.events.push_back(Event::Strategy(Strategy::Lockstep));
    for _ in 0..5 {
        step_with_packet(&mut replicator, &mut host);
    }
    assert!(is_logged(&host, Strategy::Lockstep));
    assert_eq!(replicator.strategy(), Strategy::Lockstep);
}

#[test]
fn machine_without_change_tracking_stays_in_lockstep() {
    let every_ms = 10.try_into().expect("value is non-zero");
    let checkpoints = Strategy::Checkpoint(CheckpointConfig { every_ms, cold: false });
    let protocol = pollux_protocol::ProtocolConfig { strategy: checkpoints, ..Default::default() };
    let machine = FakeMachine { lacks_change_tracking: true, ..FakeMachine::default() };
    let mut replicator = protected_primary(machine, ReplicaConfig { protocol, ..test_config() });
    let mut host = FakeHost::default();
    for _ in 0..3 {
        host.now += 1_000_000;
        replicator.step(&mut host);
    }
    assert_eq!(replicator.strategy(), Strategy::Lockstep);
    let is_logged = host.sent_records().iter().any(|record| record.body == RecordBody::Control(Control::Epochs(None)));
    assert!(is_logged, "the fallback to lockstep is logged: {:?}", host.sent_records());
}

#[test]
fn backup_follows_bressoud_schneider_rules_p3_to_p8() {
    let entropy_request = pollux_types::Output::EntropyWanted { slot: 2, request: 1, len: 8 };
    let machine =
        FakeMachine { outputs_at: [(EPOCH_STEPS + 5, vec![entropy_request.clone()])].into(), ..FakeMachine::default() };
    let mut replicator = backup_loop(machine);
    let mut host = FakeHost::default();
    let packet = Input::Packet { slot: 0, frame: vec![1; 60] };
    let control = RecordBody::Control(epoch_config(false).protocol.strategy.control_record());
    host.events.push_back(records_event(
        1,
        0,
        &[(0, control), (EPOCH_STEPS, RecordBody::Input(packet.clone())), (EPOCH_STEPS + 9, RecordBody::OutputBarrier)],
    ));
    for _ in 0..20 {
        step_with_packet(&mut replicator, &mut host);
    }
    assert_eq!(replicator.machine().applied, [(EPOCH_STEPS, packet)], "P3, P4");
    assert_eq!(replicator.machine().icount, EPOCH_STEPS + 9, "P5");
    queue_takeover_events(&mut host);
    for _ in 0..20 {
        step_with_packet(&mut replicator, &mut host);
    }
    assert!(replicator.machine().applied[1].0.is_multiple_of(EPOCH_STEPS), "P6");
    assert_eq!(host.released, [entropy_request], "P7, P8");
}
