//! Tests for fences and leases.

use crate::common::*;
use pollux_protocol::{ClaimResult, Message};
use pollux_replica::{Event, HandoverCause, HostTime, Replicator};

/// Returns the safety-relevant host calls, except lease updates.
fn calls(host: &FakeHost) -> Vec<HostCall> {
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
    let (mut replicator, mut host) = (primary(FakeMachine::default(), settings()), FakeHost::default());
    replicator.step(&mut host);
    host.calls.clear();
    host.events.push_back(Event::LinkLost(PEER));
    run_steps(&mut replicator, &mut host);
    assert_eq!(calls(&host), [HostCall::HoldFences, HostCall::HoldFences, HostCall::Claim(G2)]);
    host.events.push_back(Event::ClaimResult(G2, ClaimResult::Unreachable));
    run_steps(&mut replicator, &mut host);
    assert!(!host.calls.contains(&HostCall::OpenFences(G2)), "the outcome of the claim is unknown");
    host.events.push_back(Event::ClaimResult(G2, ClaimResult::Won));
    run_steps(&mut replicator, &mut host);
    assert_eq!(calls(&host).iter().filter(|call| **call == HostCall::OpenFences(G2)).count(), 1);
}

#[test]
fn isolated_primary_holds_fences_before_delayed_claim() {
    let (mut replicator, mut host) = (primary(FakeMachine::default(), settings()), FakeHost::default());
    host.events.push_back(Event::Network { reachable: false });
    replicator.step(&mut host);
    host.calls.clear();
    host.events.push_back(Event::LinkLost(PEER));
    run_steps(&mut replicator, &mut host);
    assert_eq!(calls(&host), [HostCall::HoldFences]);
}

#[test]
fn primary_holds_fences_before_sending_handover() {
    let (mut replicator, mut host) = (primary(FakeMachine::default(), settings()), FakeHost::default());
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
    let (mut replicator, mut host) = (standby(FakeMachine::default()), FakeHost::default());
    host.events.push_back(records(1, 0, &[]));
    run_steps(&mut replicator, &mut host);
    host.calls.clear();
    take_over(&mut host);
    run_steps(&mut replicator, &mut host);
    let actual = calls(&host);
    assert_eq!(actual[..2], [HostCall::HoldFences, HostCall::Claim(G2)]);
    let open = actual.iter().position(|call| *call == HostCall::OpenFences(G2)).expect("the fences are opened");
    assert!(open > 1 && !actual[..open].contains(&HostCall::Release), "{actual:?}");
}

#[test]
fn lease_is_set_before_joined_is_sent() {
    let (mut replicator, mut host) = (solo(FakeMachine::default(), settings()), FakeHost::default());
    add_backup(&mut replicator, &mut host);
    assert!(matches!(host.sent.last(), Some(Message::Joined { .. })), "{:?}", host.sent.last());
    let joined_index = host.calls.iter().rposition(|call| *call == HostCall::Send).expect("Joined was sent");
    let before = host.calls[..joined_index].iter().rev().find(|call| matches!(call, HostCall::SetLease(_)));
    let expiry = HostTime(host.now + settings().protocol.failure_timeout_ns);
    assert_eq!(before, Some(&HostCall::SetLease(expiry)), "{:?}", host.calls);
}

#[test]
fn every_step_ends_by_setting_lease() {
    let (mut replicator, mut host) = (primary(FakeMachine::default(), settings()), FakeHost::default());
    let step = |replicator: &mut Replicator<FakeMachine>, host: &mut FakeHost| {
        host.calls.clear();
        replicator.step(host);
        let leases = host.calls.iter().filter(|call| matches!(call, HostCall::SetLease(_))).count();
        assert_eq!(leases, 1, "one lease update per step");
        host.calls.last().copied()
    };
    let failure_ns = settings().protocol.failure_timeout_ns;
    assert_eq!(step(&mut replicator, &mut host), Some(HostCall::SetLease(HostTime(failure_ns))), "protected primary");
    host.events.push_back(Event::LinkLost(PEER));
    assert_eq!(step(&mut replicator, &mut host), Some(HostCall::SetLease(HostTime(0))), "claiming primary");
    host.events.push_back(Event::ClaimResult(G2, ClaimResult::Won));
    assert_eq!(step(&mut replicator, &mut host), Some(HostCall::SetLease(HostTime(u64::MAX))), "unprotected primary");
    let mut backup = standby(FakeMachine::default());
    assert_eq!(step(&mut backup, &mut host), Some(HostCall::SetLease(HostTime(u64::MAX))), "backup");
}
