//! Tests for planned handover in the replication loop.

use crate::common::*;
use pollux_protocol::{ClaimResult, HaltReason, Message, Role};
use pollux_replication::{
    DiskCompletion, DiskFault, DiskMode, Event, HaltCause, HandoverCause, NextStep, Outcome, ReplicaConfig, Replicator,
};
use pollux_types::{DiskStatus, Icount, Input, Lsn, VirtTime};
use std::collections::BTreeMap;

const MS: u64 = 1_000_000;

fn periodic_output_machine() -> FakeMachine {
    FakeMachine {
        outputs_at: (1..1000_u64).map(|n| (n * 10_000, vec![console_byte(n as u8)])).collect(),
        ..FakeMachine::default()
    }
}

fn handover_count(host: &FakeHost) -> usize {
    host.sent.iter().filter(|message| matches!(message, Message::Handover { .. })).count()
}

fn ack_message(received: Lsn) -> Message {
    let icount = Icount(0);
    let time = VirtTime(0);
    Message::Ack { generation: GENERATION_1, received, executed: Lsn(0), icount, time, buffered_bytes: 0 }
}

fn step_with(replicator: &mut Replicator<FakeMachine>, host: &mut FakeHost, event: Event) -> NextStep {
    host.events.push_back(event);
    replicator.step(host)
}

fn claim_result(result: ClaimResult) -> Event {
    Event::ClaimResult(GENERATION_2, result)
}

#[test]
fn terminating_primary_hands_over_and_halts() {
    let mut replicator = protected_primary(periodic_output_machine(), test_config());
    let mut host = FakeHost::default();
    replicator.step(&mut host);
    step_with(&mut replicator, &mut host, Event::HandOver(HandoverCause::Terminate));
    assert_eq!((handover_count(&host), replicator.status().role), (1, Role::HandingOver));
    let paused_icount = replicator.machine().icount;
    for _ in 0..5 {
        replicator.step(&mut host);
    }
    assert_eq!((replicator.machine().icount, host.released.len()), (paused_icount, 0));
    step_with(&mut replicator, &mut host, Event::Message(PEER, Message::Heartbeat { generation: GENERATION_2 }));
    assert_eq!(host.claims, [GENERATION_2]);
    let next = step_with(&mut replicator, &mut host, claim_result(ClaimResult::Lost));
    let halted = Outcome::Halted(HaltCause::Protocol(HaltReason::HandedOver(GENERATION_2)));
    assert_eq!((next, host.released.len()), (NextStep::Finished(halted), 0));
}

/// Returns the number of disk completions that the guest received.
fn completion_count(replicator: &mut Replicator<FakeMachine>) -> usize {
    replicator.machine().applied.iter().filter(|(_, input)| matches!(input, Input::DiskDone { .. })).count()
}

fn failed_completion() -> Event {
    Event::DiskDone(DiskCompletion { status: DiskStatus::IoError, ..completion(1) })
}

#[test]
fn disk_fault_triggers_handover_without_guest_error() {
    for fault in [failed_completion(), Event::DiskFault { slot: 1, fault: DiskFault::Hung }] {
        let machine =
            FakeMachine { outputs_at: BTreeMap::from([(50, vec![flush_request(1)])]), ..FakeMachine::default() };
        let mut replicator = protected_primary(machine, test_config());
        let mut host = FakeHost::default();
        replicator.step(&mut host);
        step_with(&mut replicator, &mut host, fault);
        assert_eq!((handover_count(&host), replicator.status().role), (1, Role::HandingOver));
        assert_eq!(completion_count(&mut replicator), 0, "the guest receives no disk error");
        step_with(&mut replicator, &mut host, Event::Message(PEER, Message::Heartbeat { generation: GENERATION_2 }));
        let next = step_with(&mut replicator, &mut host, claim_result(ClaimResult::Lost));
        let halted = Outcome::Halted(HaltCause::Protocol(HaltReason::HandedOver(GENERATION_2)));
        assert_eq!(next, NextStep::Finished(halted));
    }
}

#[test]
fn disk_error_reaches_guest_without_backup() {
    let machine =
        || FakeMachine { outputs_at: BTreeMap::from([(50, vec![flush_request(1)])]), ..FakeMachine::default() };
    let mut replicator = unprotected_primary(machine(), test_config());
    let mut host = FakeHost::default();
    replicator.step(&mut host);
    step_with(&mut replicator, &mut host, failed_completion());
    assert_eq!((handover_count(&host), completion_count(&mut replicator)), (0, 1));
}

#[test]
fn failed_handover_stops_workload_only_on_terminate() {
    for (cause, should_exit) in [(HandoverCause::Terminate, true), (HandoverCause::Network, false)] {
        for protected in [true, false] {
            let machine = periodic_output_machine();
            let mut replicator = if protected {
                protected_primary(machine, test_config())
            } else {
                unprotected_primary(machine, test_config())
            };
            let mut host = FakeHost::default();
            let mut last = step_with(&mut replicator, &mut host, Event::HandOver(cause));
            if protected {
                step_with(&mut replicator, &mut host, Event::LinkLost(PEER));
                last = step_with(&mut replicator, &mut host, claim_result(ClaimResult::Won));
            }
            for _ in 0..20 {
                if !matches!(last, NextStep::Finished(_)) {
                    last = replicator.step(&mut host);
                }
            }
            let has_exited = last == NextStep::Finished(Outcome::PoweredOff { status: 0 });
            assert_eq!(
                (has_exited, replicator.status().role == Role::Unprotected),
                (should_exit, !should_exit),
                "{cause:?} {protected}"
            );
        }
    }
}

#[test]
fn handover_drains_shared_disk_or_times_out() {
    let shared_disk_config = || ReplicaConfig { disk_modes: vec![(1, DiskMode::Shared)], ..test_config() };
    let machine =
        || FakeMachine { outputs_at: BTreeMap::from([(500, vec![flush_request(1)])]), ..FakeMachine::default() };
    let start_handover = || {
        let mut replicator = protected_primary(machine(), shared_disk_config());
        let mut host = FakeHost::default();
        replicator.step(&mut host);
        let received = host.sent_records().last().expect("the log has an output barrier").lsn;
        host.events.push_back(Event::Message(PEER, ack_message(received)));
        replicator.step(&mut host);
        assert_eq!(host.submitted, [1]);
        step_with(&mut replicator, &mut host, Event::HandOver(HandoverCause::Network));
        assert_eq!((handover_count(&host), replicator.status().role), (0, Role::Primary), "a request is in flight");
        (replicator, host)
    };
    let (mut replicator, mut host) = start_handover();
    step_with(&mut replicator, &mut host, Event::DiskDone(completion(1)));
    assert_eq!((handover_count(&host), replicator.status().role), (1, Role::HandingOver));
    let (mut replicator, mut host) = start_handover();
    for _ in 0..30 {
        host.now += 50 * MS;
        let received = host.sent_records().last().expect("the log has an output barrier").lsn;
        step_with(&mut replicator, &mut host, Event::Message(PEER, ack_message(received)));
    }
    assert_eq!(
        (handover_count(&host), replicator.status().role),
        (0, Role::Primary),
        "the workload keeps running after the timeout"
    );
}

#[test]
fn terminating_backup_leaves_without_claiming() {
    let mut replicator = backup_loop(FakeMachine::default());
    let mut host = FakeHost::default();
    let next = step_with(&mut replicator, &mut host, Event::HandOver(HandoverCause::Terminate));
    assert_eq!(next, NextStep::Finished(Outcome::Halted(HaltCause::Protocol(HaltReason::Left))));
    assert!(host.claims.is_empty());
}

#[test]
fn failed_handover_is_retried_with_new_backup() {
    let machine =
        FakeMachine { outputs_at: BTreeMap::from([(50, vec![flush_request(1)])]), ..periodic_output_machine() };
    let mut replicator = protected_primary(machine, test_config());
    let mut host = FakeHost::default();
    replicator.step(&mut host);
    step_with(&mut replicator, &mut host, failed_completion());
    step_with(&mut replicator, &mut host, Event::LinkLost(PEER));
    step_with(&mut replicator, &mut host, claim_result(ClaimResult::Won));
    replicator.step(&mut host);
    assert_eq!((replicator.status().role, handover_count(&host)), (Role::Unprotected, 1));
    add_backup(&mut replicator, &mut host);
    step_with(&mut replicator, &mut host, failed_completion());
    assert_eq!((replicator.status().role, handover_count(&host)), (Role::HandingOver, 2));
}

#[test]
fn isolated_new_primary_hands_over_to_connected_backup() {
    let mut replicator = backup_loop(periodic_output_machine());
    let mut host = FakeHost::default();
    step_with(&mut replicator, &mut host, Event::Message(PEER, Message::Heartbeat { generation: GENERATION_1 }));
    step_with(&mut replicator, &mut host, Event::Network { reachable: false });
    step_with(&mut replicator, &mut host, Event::LinkLost(PEER));
    host.now += 3_000 * MS;
    replicator.step(&mut host);
    step_with(&mut replicator, &mut host, claim_result(ClaimResult::Won));
    assert_eq!(replicator.status().role, Role::Unprotected, "the backup without network access took over");

    add_backup(&mut replicator, &mut host);
    host.now += 1_000 * MS;
    replicator.step(&mut host);
    assert_eq!((replicator.status().role, handover_count(&host)), (Role::HandingOver, 1));
}

#[test]
fn requested_handover_to_a_backup_without_a_network_is_refused() {
    let mut replicator = protected_primary(periodic_output_machine(), test_config());
    let mut host = FakeHost::default();
    for (reachable, handovers) in [(false, 0), (true, 1)] {
        let message = Message::Network { generation: GENERATION_1, reachable };
        step_with(&mut replicator, &mut host, Event::Message(PEER, message));
        step_with(&mut replicator, &mut host, Event::HandOver(HandoverCause::Operator(None)));
        assert_eq!(handover_count(&host), handovers);
    }
}
