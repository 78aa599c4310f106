//! Tests for the change to checkpoints during a computation.

use crate::common::*;
use pollux_protocol::{Message, Strategy};
use pollux_replication::{Event, HostTime, JoinStart, ReplicaConfig, Replicator};
use pollux_types::{CheckpointConfig, Control, Lsn, RecordBody};
use std::time::Duration;

const TICK: Duration = Duration::from_millis(10);

fn computing_machine() -> FakeMachine {
    FakeMachine { is_native: true, is_computing: true, ..FakeMachine::default() }
}

fn journal() -> CheckpointConfig {
    CheckpointConfig { every_ms: 1000.try_into().unwrap(), cold: true }
}

/// Runs a primary whose backup, if it has one, acknowledges everything.
fn run_for(replicator: &mut Replicator<FakeMachine>, host: &mut FakeHost, seconds: u32) {
    for _ in 0..100 * seconds {
        host.now += TICK.as_nanos() as u64;
        let machine = replicator.machine();
        if machine.is_computing {
            machine.computation_times.current += TICK;
            machine.computation_times.total += TICK;
            machine.computation_times.delay += TICK;
        }
        let icount = pollux_types::Icount(machine.icount);
        let time = pollux_types::VirtTime(machine.time);
        let generation = GENERATION_1;
        let lsn = host.sent_records().last().map_or(Lsn(0), |record| record.lsn);
        let parts = host.sent.iter().filter(|message| matches!(message, Message::Checkpoint { .. })).count() as u64;
        let ack = Message::Ack { generation, received: lsn, executed: lsn, icount, time, buffered_bytes: 0 };
        host.events.push_back(Event::Message(PEER, Message::CheckpointAck { generation, parts }));
        host.events.push_back(Event::Message(PEER, ack));
        replicator.step(host);
    }
}

#[test]
fn change_needs_no_step_boundary_and_the_operator_chooses_what_returns() {
    let mut replicator = protected_primary(computing_machine(), test_config());
    let mut host = FakeHost::default();
    run_for(&mut replicator, &mut host, 1);
    assert_eq!(replicator.strategy(), Strategy::TemporaryRemus);
    assert!(host.sent_records().iter().any(|record| record.body == RecordBody::Control(Control::TemporaryRemus)));

    host.events.push_back(Event::Strategy(Strategy::Checkpoint(journal())));
    run_for(&mut replicator, &mut host, 6);
    assert_eq!(replicator.strategy(), Strategy::TemporaryRemus);
    assert_eq!(replicator.lasting_strategy(), Strategy::Checkpoint(journal()));

    // The marker of a checkpoint would end this machine.
    replicator.machine().has_no_marker = true;
    replicator.machine().is_computing = false;
    run_for(&mut replicator, &mut host, 4);
    assert_eq!(replicator.strategy(), Strategy::TemporaryRemus);
    run_for(&mut replicator, &mut host, 2);
    assert_eq!(replicator.strategy(), Strategy::Checkpoint(journal()));
}

#[test]
fn workload_with_a_history_keeps_its_log() {
    let config = ReplicaConfig { allows_temporary_remus: false, ..test_config() };
    let mut replicator = protected_primary(computing_machine(), config);
    run_for(&mut replicator, &mut FakeHost::default(), 3);
    assert_eq!(replicator.strategy(), Strategy::Lockstep);
}

#[test]
fn workload_without_a_backup_changes_only_for_a_join() {
    let mut replicator = unprotected_primary(computing_machine(), test_config());
    let mut host = FakeHost::default();
    run_for(&mut replicator, &mut host, 3);
    assert_eq!(replicator.strategy(), Strategy::Lockstep);

    assert_eq!(replicator.begin_join(&mut host, HostTime(0)), JoinStart::Retry);
    replicator.step(&mut host);
    assert_eq!(replicator.strategy(), Strategy::TemporaryRemus);
}

#[test]
fn successor_knows_the_strategy_that_returns() {
    let mut replicator = backup_loop(FakeMachine::default());
    let mut host = FakeHost::default();
    let controls = [Control::Checkpoints(journal()), Control::TemporaryRemus];
    host.events.push_back(records_event(1, 0, &controls.map(|control| (0, RecordBody::Control(control)))));
    queue_takeover_events(&mut host);
    while matches!(replicator, Replicator::Backup(_)) {
        replicator.step(&mut host);
    }
    assert_eq!(replicator.strategy(), Strategy::TemporaryRemus);
    assert_eq!(replicator.lasting_strategy(), Strategy::Checkpoint(journal()));
}
