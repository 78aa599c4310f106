//! Tests for epochs and strategy changes in the replication loop.

use crate::common::*;
use pollux_protocol::{Message, Strategy};
use pollux_replica::{Event, ReplicaConfig, Replicator};
use pollux_types::{CheckpointConfig, Control, EpochConfig, Icount, Input, Lsn, RecordBody, VirtTime};

const STEPS: u64 = 50_000;

fn epoch_settings(wait: bool) -> ReplicaConfig {
    let epochs = EpochConfig { steps: (STEPS as u32).try_into().expect("value is non-zero"), wait };
    let protocol = pollux_protocol::ProtocolConfig { strategy: Strategy::Epoch(epochs), ..Default::default() };
    ReplicaConfig { protocol, ..settings() }
}

/// Advances the time by one time slice, queues a packet and runs one iteration.
fn step_with_packet(replicator: &mut Replicator<FakeMachine>, host: &mut FakeHost) {
    host.now += 200_000;
    host.events.push_back(Event::Packet { slot: 0, frame: vec![0; 60] });
    replicator.step(host);
}

fn acknowledge(replicator: &mut Replicator<FakeMachine>, host: &mut FakeHost, received: Lsn) {
    let (icount, time) = (Icount(replicator.machine().icount), VirtTime(0));
    let ack = Message::Ack { generation: G1, received, executed: received, icount, time, buffered_bytes: 0 };
    host.events.push_back(Event::Message(PEER, ack));
}

#[test]
fn inputs_are_delivered_at_epoch_boundaries() {
    let new_machine = || FakeMachine {
        outputs_at: (1..90).map(|n| (n * 7_777, vec![console_byte(1)])).collect(),
        ..FakeMachine::default()
    };
    for (settings, anywhere) in [(settings(), true), (epoch_settings(false), false)] {
        let (mut replicator, mut host) = (solo(new_machine(), settings), FakeHost::default());
        (0..50).for_each(|_| step_with_packet(&mut replicator, &mut host));
        let applied = &replicator.machine().applied;
        let packets = applied.iter().filter(|(_, input)| matches!(input, Input::Packet { .. })).count();
        assert!(packets > 20, "{packets}");
        assert_eq!(applied.iter().any(|(at, _)| !at.is_multiple_of(STEPS)), anywhere);
    }
}

#[test]
fn idle_vm_ends_epoch_immediately() {
    let machine = FakeMachine { idle: Some((123, None)), ..FakeMachine::default() };
    let (mut replicator, mut host) = (solo(machine, epoch_settings(false)), FakeHost::default());
    (0..3).for_each(|_| step_with_packet(&mut replicator, &mut host));
    let is_packet = |input: &Input| matches!(input, Input::Packet { .. });
    assert!(replicator.machine().applied.iter().any(|(at, input)| *at == 123 && is_packet(input)));
}

#[test]
fn only_original_protocol_waits_at_boundaries() {
    for wait in [true, false] {
        let (mut replicator, mut host) = (primary(FakeMachine::default(), epoch_settings(wait)), FakeHost::default());
        (0..5).for_each(|_| step_with_packet(&mut replicator, &mut host));
        let icount = replicator.machine().icount;
        assert_eq!(icount == STEPS, wait, "{icount}");
        if wait {
            let newest = host.log().last().expect("the log has an output mark").lsn;
            acknowledge(&mut replicator, &mut host, Lsn(newest.0 - 1));
            replicator.step(&mut host);
            assert_eq!(replicator.machine().icount, STEPS, "the VM waits for the complete log");
            acknowledge(&mut replicator, &mut host, newest);
            (0..5).for_each(|_| step_with_packet(&mut replicator, &mut host));
            assert_eq!(replicator.machine().icount, 2 * STEPS);
        }
    }
}

#[test]
fn strategy_survives_takeover() {
    let strategy = epoch_settings(true).protocol.strategy;
    let (mut active, mut host) = (primary(FakeMachine::default(), epoch_settings(true)), FakeHost::default());
    step_with_packet(&mut active, &mut host);
    let control = RecordBody::Control(strategy.control());
    assert!(host.log().iter().any(|record| record.body == control));
    let (mut replicator, mut host) = (standby(FakeMachine::default()), FakeHost::default());
    assert_eq!(replicator.strategy(), Strategy::Lockstep);
    host.events.push_back(records(1, 0, &[(0, control)]));
    run_until_blocked(&mut replicator, &mut host);
    take_over(&mut host);
    (0..5).for_each(|_| step_with_packet(&mut replicator, &mut host));
    assert_eq!((replicator.strategy(), matches!(replicator, Replicator::Active(_))), (strategy, true));
}

#[test]
fn strategy_is_logged_on_join_and_on_change() {
    let (mut replicator, mut host) = (solo(FakeMachine::default(), epoch_settings(false)), FakeHost::default());
    replicator.step(&mut host);
    add_backup(&mut replicator, &mut host);
    (0..5).for_each(|_| step_with_packet(&mut replicator, &mut host));
    let is_logged = |host: &FakeHost, strategy: Strategy| {
        let control = RecordBody::Control(strategy.control());
        host.log().iter().any(|record| record.body == control)
    };
    assert!(is_logged(&host, epoch_settings(false).protocol.strategy));
    assert!(!is_logged(&host, Strategy::Lockstep));
    host.events.push_back(Event::Strategy(Strategy::Lockstep));
    (0..5).for_each(|_| step_with_packet(&mut replicator, &mut host));
    assert!(is_logged(&host, Strategy::Lockstep));
    assert_eq!(replicator.strategy(), Strategy::Lockstep);
}

#[test]
fn auto_selection_never_overrides_operator() {
    let protocol = pollux_protocol::ProtocolConfig { strategy: Strategy::Auto(None), ..Default::default() };
    let (mut replicator, mut host) =
        (primary(FakeMachine::default(), ReplicaConfig { protocol, ..settings() }), FakeHost::default());
    step_with_packet(&mut replicator, &mut host);
    let is_logged = |host: &FakeHost| host.log().iter().any(|r| r.body == RecordBody::Control(Control::Auto(None)));
    assert!(is_logged(&host), "the automatic strategy is logged, so that it survives a takeover");
    // Both events arrive in the same iteration, the operator's first.
    host.events.extend([Event::Strategy(Strategy::Lockstep), Event::AutoSelect(None)]);
    (0..3).for_each(|_| step_with_packet(&mut replicator, &mut host));
    assert_eq!(replicator.strategy(), Strategy::Lockstep);
    host.events.push_back(Event::AutoSelect(None));
    (0..3).for_each(|_| step_with_packet(&mut replicator, &mut host));
    assert_eq!(replicator.strategy(), Strategy::Lockstep);
}

#[test]
fn machine_without_change_tracking_stays_in_lockstep() {
    let every_ms = 10.try_into().expect("value is non-zero");
    let checkpoints = Strategy::Checkpoint(CheckpointConfig { every_ms, cold: false });
    let protocol = pollux_protocol::ProtocolConfig { strategy: checkpoints, ..Default::default() };
    let machine = FakeMachine { lacks_change_tracking: true, ..FakeMachine::default() };
    let (mut replicator, mut host) = (primary(machine, ReplicaConfig { protocol, ..settings() }), FakeHost::default());
    for _ in 0..3 {
        host.now += 1_000_000;
        replicator.step(&mut host);
    }
    assert_eq!(replicator.strategy(), Strategy::Lockstep);
    let is_logged = host.log().iter().any(|record| record.body == RecordBody::Control(Control::Epochs(None)));
    assert!(is_logged, "the fallback to lockstep is logged: {:?}", host.log());
}

#[test]
fn backup_follows_rules_p3_to_p8() {
    let unanswered = pollux_types::Output::EntropyWanted { slot: 2, request: 1, len: 8 };
    let machine = FakeMachine { outputs_at: [(STEPS + 5, vec![unanswered.clone()])].into(), ..FakeMachine::default() };
    let (mut replicator, mut host) = (standby(machine), FakeHost::default());
    let packet = Input::Packet { slot: 0, frame: vec![1; 60] };
    let control = RecordBody::Control(epoch_settings(false).protocol.strategy.control());
    host.events.push_back(records(
        1,
        0,
        &[(0, control), (STEPS, RecordBody::Input(packet.clone())), (STEPS + 9, RecordBody::Mark)],
    ));
    (0..20).for_each(|_| step_with_packet(&mut replicator, &mut host));
    assert_eq!(replicator.machine().applied, [(STEPS, packet)], "P3, P4");
    assert_eq!(replicator.machine().icount, STEPS + 9, "P5");
    take_over(&mut host);
    (0..20).for_each(|_| step_with_packet(&mut replicator, &mut host));
    assert!(replicator.machine().applied[1].0.is_multiple_of(STEPS), "P6");
    assert_eq!(host.released, [unanswered], "P7, P8");
}
