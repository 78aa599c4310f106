//! Tests that the replication loop blocks queued I/O whenever this replica may not be the primary.
//!
//! *Fences* block that I/O during a *claim*, an attempt to become primary. The *lease* is the time until which queued
//! outputs may still leave.

use crate::common::*;
use pollux_protocol::{ClaimResult, Message};
use pollux_replication::{Event, HandoverCause, HostTime, Replicator};
use pollux_types::nanos;

/// Returns the safety-relevant host calls, except lease updates.
fn calls_without_lease_updates(host: &FakeHost) -> Vec<HostCall> {
    host.calls.iter().copied().filter(|call| !matches!(call, HostCall::SetLease(_))).collect()
}

/// Runs a fixed number of iterations, because an active machine never blocks.
fn run_steps(replicator: &mut Replicator<FakeMachine>, host: &mut FakeHost) {
    for _ in 0..5 {
        replicator.step(host);
    }
}

#[test]
fn primary_holds_fences_until_claim_is_won() {
    let mut replicator = protected_primary(FakeMachine::default(), test_config());
    let mut host = FakeHost::default();
    replicator.step(&mut host);
    host.calls.clear();
    host.events.push_back(Event::LinkLost(PEER));
    run_steps(&mut replicator, &mut host);
    assert_eq!(
        calls_without_lease_updates(&host),
        [HostCall::HoldFences, HostCall::HoldFences, HostCall::Claim(GENERATION_2)]
    );
    host.events.push_back(Event::ClaimResult(GENERATION_2, ClaimResult::Unreachable));
    run_steps(&mut replicator, &mut host);
    assert!(!host.calls.contains(&HostCall::OpenFences(GENERATION_2)), "the outcome of the claim is unknown");
    host.events.push_back(Event::ClaimResult(GENERATION_2, ClaimResult::Won));
    run_steps(&mut replicator, &mut host);
    assert_eq!(
        calls_without_lease_updates(&host).iter().filter(|call| **call == HostCall::OpenFences(GENERATION_2)).count(),
        1
    );
}

#[test]
fn isolated_primary_holds_fences_before_delayed_claim() {
    let mut replicator = protected_primary(FakeMachine::default(), test_config());
    let mut host = FakeHost::default();
    host.events.push_back(Event::Network { reachable: false });
    replicator.step(&mut host);
    host.calls.clear();
    host.events.push_back(Event::LinkLost(PEER));
    run_steps(&mut replicator, &mut host);
    assert_eq!(calls_without_lease_updates(&host), [HostCall::HoldFences]);
}

#[test]
fn primary_holds_fences_before_sending_handover() {
    let mut replicator = protected_primary(FakeMachine::default(), test_config());
    let mut host = FakeHost::default();
    replicator.step(&mut host);
    host.calls.clear();
    host.events.push_back(Event::HandOver(HandoverCause::Terminate));
    replicator.step(&mut host);
    let position_of =
        |expected: HostCall| host.calls.iter().position(|call| *call == expected).expect("the call was made");
    assert!(position_of(HostCall::HoldFences) < position_of(HostCall::Send), "{:?}", host.calls);
}

#[test]
fn backup_holds_fences_until_takeover() {
    let mut replicator = backup_loop(FakeMachine::default());
    let mut host = FakeHost::default();
    host.events.push_back(records_event(1, 0, &[]));
    run_steps(&mut replicator, &mut host);
    host.calls.clear();
    queue_takeover_events(&mut host);
    run_steps(&mut replicator, &mut host);
    let actual = calls_without_lease_updates(&host);
    assert_eq!(actual[..2], [HostCall::HoldFences, HostCall::Claim(GENERATION_2)]);
    let open_index =
        actual.iter().position(|call| *call == HostCall::OpenFences(GENERATION_2)).expect("the fences are opened");
    assert!(open_index > 1 && !actual[..open_index].contains(&HostCall::Release), "{actual:?}");
}

#[test]
fn lease_is_set_before_joined_is_sent() {
    let mut replicator = unprotected_primary(FakeMachine::default(), test_config());
    let mut host = FakeHost::default();
    add_backup(&mut replicator, &mut host);
    assert!(matches!(host.sent.last(), Some(Message::Joined { .. })), "{:?}", host.sent.last());
    let joined_index = host.calls.iter().rposition(|call| *call == HostCall::Send).expect("Joined was sent");
    let last_lease_update = host.calls[..joined_index].iter().rev().find(|call| matches!(call, HostCall::SetLease(_)));
    let expiry = HostTime(host.now + nanos(test_config().protocol.failure_timeout));
    assert_eq!(last_lease_update, Some(&HostCall::SetLease(expiry)), "{:?}", host.calls);
}

#[test]
fn every_step_ends_by_setting_lease() {
    let mut replicator = protected_primary(FakeMachine::default(), test_config());
    let mut host = FakeHost::default();
    let step = |replicator: &mut Replicator<FakeMachine>, host: &mut FakeHost| {
        host.calls.clear();
        replicator.step(host);
        let leases = host.calls.iter().filter(|call| matches!(call, HostCall::SetLease(_))).count();
        assert_eq!(leases, 1, "one lease update per step");
        host.calls.last().copied()
    };
    let failure_ns = nanos(test_config().protocol.failure_timeout);
    assert_eq!(step(&mut replicator, &mut host), Some(HostCall::SetLease(HostTime(failure_ns))), "protected primary");
    host.events.push_back(Event::LinkLost(PEER));
    assert_eq!(step(&mut replicator, &mut host), Some(HostCall::SetLease(HostTime(0))), "claiming primary");
    host.events.push_back(Event::ClaimResult(GENERATION_2, ClaimResult::Won));
    assert_eq!(step(&mut replicator, &mut host), Some(HostCall::SetLease(HostTime(u64::MAX))), "unprotected primary");
    let mut backup = backup_loop(FakeMachine::default());
    assert_eq!(step(&mut backup, &mut host), Some(HostCall::SetLease(HostTime(u64::MAX))), "backup");
}
