//! Tests for the exchange of roles in a switchover, with both replicas.

use crate::common::*;
use pollux_protocol::{ClaimResult, HaltReason, Role};
use pollux_replication::{DiskCompletion, Event, HaltCause, HandoverCause, NextStep, Outcome, Replicator};
use pollux_types::{DiskStatus, Generation, Input};

const HANDED_OVER: Outcome = Outcome::Halted(HaltCause::Protocol(HaltReason::HandedOver(GENERATION_2)));

struct Replica {
    replicator: Replicator<FakeMachine>,
    host: FakeHost,
    outcome: Option<Outcome>,
}

impl Replica {
    fn new(replicator: Replicator<FakeMachine>) -> Self {
        Self { replicator, host: FakeHost { exchanges_roles: true, ..FakeHost::default() }, outcome: None }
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

const SWITCHOVER: Event = Event::HandOver(HandoverCause::Operator(None));
const PREPARED: Event = Event::TakeoverPrepared { is_ready: true, link: None };

/// Lets the replicas receive each other's messages.
fn exchange_messages(first: &mut Replica, second: &mut Replica) {
    for _ in 0..5 {
        second.run(first.take_messages());
        first.run(second.take_messages());
    }
}

/// Returns a primary that has asked its backup's host to prepare a takeover, and that backup.
fn preparing() -> [Replica; 2] {
    let mut old = Replica::new(protected_primary(machine(), test_config()));
    let mut new = Replica::new(backup_loop(machine()));
    old.run([]);
    old.run([SWITCHOVER]);
    assert!(old.host.calls.contains(&HostCall::PrepareTakeover));
    exchange_messages(&mut old, &mut new);
    assert_eq!([old.role(), new.role()], [Role::Primary, Role::Backup]);
    [old, new]
}

/// Returns a primary that has handed over, and its successor, which has submitted its claim.
fn handed_over() -> [Replica; 2] {
    let [mut old, mut new] = preparing();
    old.run([PREPARED]);
    exchange_messages(&mut old, &mut new);
    assert_eq!([old.role(), new.role()], [Role::HandingOver, Role::Claiming]);
    [old, new]
}

#[test]
fn old_primary_is_a_backup_at_once_and_performs_each_request_once() {
    let [mut old, mut new] = handed_over();
    new.run([Event::ClaimResult(GENERATION_2, ClaimResult::Won)]);
    assert_eq!(new.role(), Role::Primary, "the old primary counts before it has responded");
    old.run([Event::DiskDone(completion(1))]);
    new.run([Event::DiskDone(completion(1)), Event::DiskDone(completion(2))]);
    old.run(new.take_messages());
    assert_eq!(old.role(), Role::Backup);
    old.run([Event::DiskDone(completion(2))]);
    exchange_messages(&mut old, &mut new);
    assert_eq!([old.role(), new.role()], [Role::Backup, Role::Primary]);
    assert_eq!(old.host.submitted, [1, 2]);
    let applied = &old.replicator.machine().applied;
    assert_eq!(applied.iter().filter(|(_, input)| matches!(input, Input::DiskDone { .. })).count(), 2);
    assert_eq!(*applied, new.replicator.machine().applied);
}

#[test]
fn old_primary_follows_a_successor_whose_first_record_is_a_heartbeat() {
    let [mut old, mut new] = handed_over();
    new.host.events.extend([Event::ClaimResult(GENERATION_2, ClaimResult::Won)]);
    while matches!(new.replicator, Replicator::Backup(_)) {
        new.replicator.step(&mut new.host);
    }
    // A slow disk delays the successor for this long while it writes its label.
    new.host.now += u64::try_from(test_config().protocol.heartbeat_interval.as_nanos()).expect("convert the interval");
    exchange_messages(&mut old, &mut new);
    assert_eq!(old.outcome, None);
    assert_eq!([old.role(), new.role()], [Role::Backup, Role::Primary]);
}

#[test]
fn old_primary_takes_over_from_a_successor_that_dies_after_its_claim() {
    let [mut old, _] = handed_over();
    old.run([Event::LinkLost(PEER)]);
    assert_eq!(old.host.claims, [GENERATION_2]);
    old.run([Event::ClaimResult(GENERATION_2, ClaimResult::LostToSuccessor)]);
    assert_eq!(old.role(), Role::Backup);
    for _ in 0..100 {
        old.run([]);
    }
    assert_eq!(old.host.claims, [GENERATION_2, Generation(3)]);
    old.run([Event::ClaimResult(Generation(3), ClaimResult::Won)]);
    assert_eq!(old.role(), Role::Unprotected);
}

#[test]
fn primary_keeps_running_and_keeps_a_backup_that_could_not_take_over() {
    for response in [Some(Event::TakeoverPrepared { is_ready: false, link: None }), None] {
        let [mut old, mut new] = preparing();
        old.run(response);
        for _ in 0..200 {
            exchange_messages(&mut old, &mut new);
        }
        old.run([PREPARED]);
        exchange_messages(&mut old, &mut new);
        assert_eq!([old.role(), new.role()], [Role::Primary, Role::Backup]);
        assert!(old.host.claims.is_empty() && !old.host.calls.contains(&HostCall::HoldFences));
    }
}

#[test]
fn guest_sees_no_disk_error_while_a_claim_is_undecided() {
    let mut primary = Replica::new(protected_primary(machine(), test_config()));
    let has_seen_error = |primary: &mut Replica| {
        let mut inputs = primary.replicator.machine().applied.iter();
        inputs.any(|(_, input)| matches!(input, Input::DiskDone { status: DiskStatus::IoError, .. }))
    };
    primary.run([]);
    primary.run([Event::LinkLost(PEER)]);
    primary.run([Event::DiskDone(DiskCompletion { status: DiskStatus::IoError, ..completion(1) })]);
    assert!(!has_seen_error(&mut primary));
    primary.run([Event::ClaimResult(GENERATION_2, ClaimResult::Won)]);
    assert!(has_seen_error(&mut primary), "no backup remains");
}

#[test]
fn old_primary_exits_if_that_was_requested_while_it_handed_over() {
    for event in [Event::Stop, Event::Leave, Event::HandOver(HandoverCause::Terminate)] {
        let [mut old, mut new] = handed_over();
        old.run([event.clone()]);
        new.run([Event::ClaimResult(GENERATION_2, ClaimResult::Won)]);
        exchange_messages(&mut old, &mut new);
        assert_eq!(old.outcome, Some(Outcome::Halted(HaltCause::Protocol(HaltReason::Left))), "{event:?}");
    }
}

#[test]
fn old_primary_halts_if_it_cannot_be_a_backup() {
    let failed_write = Event::DiskDone(DiskCompletion { status: DiskStatus::IoError, ..completion(1) });
    for event in [failed_write, Event::Leave, Event::HandOver(HandoverCause::Terminate)] {
        let [mut old, mut new] = preparing();
        old.run([event.clone()]);
        exchange_messages(&mut old, &mut new);
        new.run([Event::ClaimResult(GENERATION_2, ClaimResult::Won)]);
        assert_eq!(new.role(), Role::Unprotected, "{event:?}");
        old.run(new.take_messages());
        old.run([Event::ClaimResult(GENERATION_2, ClaimResult::Lost)]);
        assert_eq!(old.outcome, Some(HANDED_OVER), "{event:?}");
    }
}
