//! Tests for the exchange of roles in a switchover, with both replicas.

use crate::common::*;
use pollux_protocol::{ClaimResult, HaltReason, Message, Role};
use pollux_replica::{DiskCompletion, Event, HaltCause, HandoverCause, NextStep, Outcome, Replicator};
use pollux_types::{DiskStatus, Input};

const HANDED_OVER: Outcome = Outcome::Halted(HaltCause::Protocol(HaltReason::HandedOver(GENERATION_2)));

struct Replica {
    replicator: Replicator<FakeMachine>,
    host: FakeHost,
    outcome: Option<Outcome>,
}

impl Replica {
    fn new(replicator: Replicator<FakeMachine>) -> Self {
        Self { replicator, host: FakeHost::default(), outcome: None }
    }

    fn run(&mut self, events: impl IntoIterator<Item = Event>) {
        self.host.events.extend(events);
        for _ in 0..4 {
            self.host.now += 1_000_000;
            if self.outcome.is_none()
                && let NextStep::Finished(outcome) = self.replicator.step(&mut self.host)
            {
                self.outcome = Some(outcome);
            }
        }
    }

    fn take_messages(&mut self) -> Vec<Event> {
        self.host.sent.drain(..).map(|message| Event::Message(PEER, message)).collect()
    }

    fn role(&self) -> Role {
        self.replicator.status().role
    }
}

/// Returns a machine that prints, submits two disk requests and waits.
fn machine() -> FakeMachine {
    let outputs_at = [(10, vec![console_byte(1), flush_request(1), flush_request(2)])].into();
    FakeMachine { outputs_at, idle: Some((20, None)), ..FakeMachine::default() }
}

/// Returns the old primary and its successor, which has taken over. The old primary has not heard of that.
fn hand_over(cause: HandoverCause) -> [Replica; 2] {
    let mut old = Replica::new(protected_primary(machine(), test_config()));
    let mut new = Replica::new(standby(machine()));
    old.run([]);
    old.run([Event::HandOver(cause)]);
    new.run(old.take_messages());
    new.run([Event::ClaimResult(GENERATION_2, ClaimResult::Won)]);
    assert_eq!(new.role(), Role::Unprotected, "the old primary does not count before it has responded");
    assert_eq!(new.host.released, [console_byte(1)]);
    [old, new]
}

fn lose_claim(old: &mut Replica, new: &mut Replica) {
    old.run(new.take_messages());
    assert_eq!(old.host.claims, [GENERATION_2]);
    assert!(!old.host.calls.contains(&HostCall::Follow(GENERATION_2)), "only the store ends a generation");
    old.run([Event::ClaimResult(GENERATION_2, ClaimResult::Lost)]);
}

#[test]
fn old_primary_becomes_the_backup_and_performs_each_request_once() {
    let [mut old, mut new] = hand_over(HandoverCause::Exchange(PEER));
    old.run([Event::DiskDone(completion(1))]);
    new.run([Event::DiskDone(completion(1)), Event::DiskDone(completion(2))]);
    lose_claim(&mut old, &mut new);
    assert_eq!(old.role(), Role::Joining);
    old.run([Event::DiskDone(completion(2))]);
    for _ in 0..5 {
        new.run(old.take_messages());
        old.run(new.take_messages());
    }
    assert_eq!([old.role(), new.role()], [Role::Backup, Role::Primary]);
    assert_eq!(old.host.submitted, [1, 2]);
    assert_eq!(old.host.released, []);
    let applied = &old.replicator.machine().applied;
    assert_eq!(applied.iter().filter(|(_, input)| matches!(input, Input::DiskDone { .. })).count(), 2);
    assert_eq!(*applied, new.replicator.machine().applied);
}

#[test]
fn old_primary_halts_if_it_cannot_be_a_backup() {
    let failed_write = Event::DiskDone(DiskCompletion { status: DiskStatus::IoError, ..completion(1) });
    for event in [failed_write, Event::LinkLost(PEER), Event::Leave, Event::HandOver(HandoverCause::Terminate)] {
        let [mut old, mut new] = hand_over(HandoverCause::Exchange(PEER));
        old.run([event.clone()]);
        lose_claim(&mut old, &mut new);
        assert_eq!(old.outcome, Some(HANDED_OVER), "{event:?}");
    }
}

#[test]
fn old_primary_waits_for_the_offer_only_until_the_stall_timeout() {
    let [mut old, mut new] = hand_over(HandoverCause::Exchange(PEER));
    new.host.sent.retain(|message| !matches!(message, Message::RejoinOffer { .. }));
    lose_claim(&mut old, &mut new);
    assert_eq!(old.role(), Role::HandingOver);
    old.host.now += pollux_types::nanos(test_config().protocol.stall_timeout);
    old.run([]);
    assert_eq!(old.outcome, Some(HANDED_OVER));
}

#[test]
fn plain_handover_begins_no_join() {
    let [mut old, mut new] = hand_over(HandoverCause::Operator(None));
    assert_eq!(new.replicator.join_backlog_bytes(), None);
    lose_claim(&mut old, &mut new);
    assert_eq!(old.outcome, Some(HANDED_OVER));
}
