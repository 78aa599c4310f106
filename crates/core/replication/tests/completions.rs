//! Tests for replicated disk requests whose results differ between primary and backup.

use crate::common::*;
use pollux_protocol::{ClaimResult, Message, Role};
use pollux_replication::{DiskCompletion, Event, HaltCause, NextStep, Outcome, Replicator};
use pollux_types::{DiskOp, DiskRequest, DiskStatus, Input, Output, RecordBody, RequestId};
use std::collections::BTreeMap;

const MS: u64 = 1_000_000;

fn disk_request(request: RequestId, op: DiskOp) -> Output {
    Output::Disk(DiskRequest { slot: 1, request, op })
}

fn read_request(request: RequestId, offset: u64) -> Output {
    disk_request(request, DiskOp::Read { offset, len: 512 })
}

fn write_request(request: RequestId, offset: u64) -> Output {
    disk_request(request, DiskOp::Write { offset, data: vec![9; 1024] })
}

fn logged_completion(request: RequestId, status: DiskStatus) -> RecordBody {
    RecordBody::DiskDoneWithoutData { slot: 1, request, status }
}

fn local_completion(request: RequestId, status: DiskStatus) -> Event {
    let data = if status == DiskStatus::Ok { vec![7; 512] } else { Vec::new() };
    Event::DiskDone(DiskCompletion { slot: 1, request, status, data })
}

/// Returns a backup that replays these requests in sequence, each with its status on the primary.
fn backup_replaying(requests: &[(Output, DiskStatus)]) -> (Replicator<FakeMachine>, FakeHost) {
    replica_replaying(backup_loop, requests)
}

fn replica_replaying(
    new_replica: fn(FakeMachine) -> Replicator<FakeMachine>,
    requests: &[(Output, DiskStatus)],
) -> (Replicator<FakeMachine>, FakeHost) {
    let outputs_at = (1..).zip(requests).map(|(number, (output, _))| (number * 50, vec![output.clone()]));
    let machine = FakeMachine {
        outputs_at: BTreeMap::from_iter(outputs_at),
        idle: Some((10_000, None)),
        ..FakeMachine::default()
    };
    let mut replicator = new_replica(machine);
    let mut host = FakeHost::default();
    let log: Vec<_> = (1..)
        .zip(requests)
        .map(|(number, (_, status))| (number * 50 + 10, logged_completion(number, *status)))
        .collect();
    host.events.push_back(records_event(1, 0, &log));
    run_until_blocked(&mut replicator, &mut host);
    (replicator, host)
}

/// Advances the time by `ms` while the primary sends heartbeats.
fn advance_time(replicator: &mut Replicator<FakeMachine>, host: &mut FakeHost, ms: u64) -> NextStep {
    let mut next = NextStep::Continue;
    for _ in 0..ms.div_ceil(10) {
        if !matches!(next, NextStep::Finished(_)) {
            host.now += 10 * MS;
            host.events.push_back(Event::Message(PEER, Message::Heartbeat { generation: GENERATION_1 }));
            next = run_until_blocked(replicator, host);
        }
    }
    next
}

/// Returns the completions that the guest received.
fn applied_completions(replicator: &mut Replicator<FakeMachine>) -> Vec<(RequestId, DiskStatus, usize)> {
    let to_completion = |input: &Input| match input {
        Input::DiskDone { request, status, data, .. } => Some((*request, *status, data.len())),
        _ => None,
    };
    replicator.machine().applied.iter().filter_map(|(_, input)| to_completion(input)).collect()
}

#[test]
fn local_failure_is_retried_until_success() {
    let (mut replicator, mut host) = backup_replaying(&[(read_request(1, 0), DiskStatus::Ok)]);
    for attempts in 1..5 {
        assert_eq!(host.submitted.len(), attempts);
        host.events.push_back(local_completion(1, DiskStatus::IoError));
        run_until_blocked(&mut replicator, &mut host);
        assert!(attempts > 1 || host.submitted.len() == 1, "the retry is delayed");
        advance_time(&mut replicator, &mut host, 30);
    }
    assert_eq!(applied_completions(&mut replicator), []);
    host.events.push_back(local_completion(1, DiskStatus::Ok));
    run_until_blocked(&mut replicator, &mut host);
    assert_eq!(applied_completions(&mut replicator), [(1, DiskStatus::Ok, 512)]);
}

#[test]
fn later_requests_are_resubmitted_in_order() {
    let machine = FakeMachine {
        outputs_at: BTreeMap::from([(50, vec![write_request(1, 0), read_request(2, 0)])]),
        ..FakeMachine::default()
    };
    let mut replicator = backup_loop(machine);
    let mut host = FakeHost::default();
    let log = [(100, logged_completion(1, DiskStatus::Ok)), (100, logged_completion(2, DiskStatus::Ok))];
    host.events.push_back(records_event(1, 0, &log));
    host.events.push_back(local_completion(1, DiskStatus::IoError));
    run_until_blocked(&mut replicator, &mut host);
    host.events.push_back(local_completion(1, DiskStatus::IoError));
    advance_time(&mut replicator, &mut host, 50);
    assert_eq!(host.submitted, [1, 2], "request 2 is still in flight");
    host.events.push_back(local_completion(2, DiskStatus::Ok));
    advance_time(&mut replicator, &mut host, 50);
    assert_eq!(host.submitted, [1, 2, 1, 2]);
    assert_eq!(applied_completions(&mut replicator), []);
}

#[test]
fn persistent_failure_halts_backup_but_winner_retries_longer() {
    let is_mismatch =
        |next: &NextStep| matches!(next, NextStep::Finished(Outcome::Halted(HaltCause::DiskMismatch { .. })));
    for (new_replica, has_won) in [
        (backup_loop as fn(FakeMachine) -> Replicator<FakeMachine>, false),
        (joining_backup, false),
        (backup_loop, true),
    ] {
        let (mut replicator, mut host) = replica_replaying(new_replica, &[(read_request(1, 0), DiskStatus::Ok)]);
        if has_won {
            queue_takeover_events(&mut host);
            run_until_blocked(&mut replicator, &mut host);
            assert_eq!(replicator.status().role, Role::Draining);
        }
        let mut next = NextStep::Continue;
        let mut ms = 0;
        while ms < 10_000 && !matches!(next, NextStep::Finished(_)) {
            host.events.push_back(local_completion(1, DiskStatus::IoError));
            next = advance_time(&mut replicator, &mut host, 30);
            ms += 30;
        }
        assert_eq!((is_mismatch(&next), ms < 2_000), (!has_won, !has_won), "{next:?} after {ms} ms");
        if has_won {
            host.events.push_back(local_completion(1, DiskStatus::Ok));
            run_until_blocked(&mut replicator, &mut host);
            assert_eq!(replicator.status().role, Role::Unprotected);
        }
    }
}

#[test]
fn retries_do_not_time_out_during_claim() {
    let (mut replicator, mut host) = backup_replaying(&[(read_request(1, 0), DiskStatus::Ok)]);
    host.events.push_back(Event::LinkLost(PEER));
    for _ in 0..100 {
        host.events.push_back(local_completion(1, DiskStatus::IoError));
        host.events.push_back(Event::ClaimResult(GENERATION_2, ClaimResult::Unreachable));
        host.now += 1000 * MS;
        assert!(!matches!(run_until_blocked(&mut replicator, &mut host), NextStep::Finished(_)));
    }
    assert_eq!(replicator.status().role, Role::Claiming);
}

#[test]
fn primary_errors_are_replayed() {
    let requests = [
        (read_request(1, 0), DiskStatus::IoError),
        (flush_request(2), DiskStatus::IoError),
        (read_request(3, 0), DiskStatus::Ok),
    ];
    let (mut replicator, mut host) = backup_replaying(&requests);
    for request in 1..=3 {
        host.events.push_back(local_completion(request, DiskStatus::Ok));
        run_until_blocked(&mut replicator, &mut host);
    }
    let expected = [(1, DiskStatus::IoError, 0), (2, DiskStatus::IoError, 0), (3, DiskStatus::Ok, 512)];
    assert_eq!(applied_completions(&mut replicator), expected);
}

#[test]
fn only_read_of_undefined_range_halts_replica() {
    let failed_write = (write_request(1, 4096), DiskStatus::IoError);
    let rewrite = |offset| (write_request(2, offset), DiskStatus::Ok);
    let is_content_unknown =
        |next: &NextStep| matches!(next, NextStep::Finished(Outcome::Halted(HaltCause::DiskContentUnknown { .. })));
    for (requests, should_halt) in [
        (vec![failed_write.clone(), (read_request(2, 4608), DiskStatus::Ok)], true),
        (vec![failed_write.clone(), (read_request(2, 5120), DiskStatus::Ok)], false),
        (vec![failed_write.clone(), (read_request(2, 3584), DiskStatus::Ok)], false),
        (vec![failed_write.clone(), rewrite(4096), (read_request(3, 4096), DiskStatus::Ok)], false),
        (vec![failed_write.clone(), rewrite(4608), (read_request(3, 4608), DiskStatus::Ok)], false),
        (vec![failed_write.clone(), rewrite(4608), (read_request(3, 4096), DiskStatus::Ok)], true),
    ] {
        let (mut replicator, mut host) = backup_replaying(&requests);
        queue_takeover_events(&mut host);
        let mut next = run_until_blocked(&mut replicator, &mut host);
        for request in 1..=requests.len() as u64 {
            if !matches!(next, NextStep::Finished(_)) {
                host.events.push_back(local_completion(request, DiskStatus::Ok));
                next = run_until_blocked(&mut replicator, &mut host);
            }
        }
        assert_eq!(is_content_unknown(&next), should_halt, "{requests:?}: {next:?}");
        assert!(should_halt || replicator.status().role == Role::Unprotected, "{requests:?}");
    }
}
