//! Requests to replicated disks that ended otherwise on the primary, one sentence a test.

use crate::common::*;
use pollux_protocol::{Message, Role, Verdict};
use pollux_replica::{DiskCompletion, Event, HaltCause, Next, Node, Outcome};
use pollux_types::{DiskOp, DiskRequest, DiskStatus, Input, Output, RecordBody, RequestId};
use std::collections::BTreeMap;

const MS: u64 = 1_000_000;

fn asks(request: RequestId, op: DiskOp) -> Output {
    Output::Disk(DiskRequest { slot: 1, request, op })
}

fn read(request: RequestId, offset: u64) -> Output {
    asks(request, DiskOp::Read { offset, len: 512 })
}

fn write(request: RequestId, offset: u64) -> Output {
    asks(request, DiskOp::Write { offset, data: vec![9; 1024] })
}

fn ended(request: RequestId, status: DiskStatus) -> RecordBody {
    RecordBody::DiskDoneLocal { slot: 1, request, status }
}

fn here(request: RequestId, status: DiskStatus) -> Event {
    let data = if status == DiskStatus::Ok { vec![7; 512] } else { Vec::new() };
    Event::DiskDone(DiskCompletion { slot: 1, request, status, data })
}

/// A backup that has made these requests, which ended like this on the primary, one after the other.
fn replaying(requests: &[(Output, DiskStatus)]) -> (Node<Toy>, World) {
    replaying_as(standby, requests)
}

fn replaying_as(side: fn(Toy) -> Node<Toy>, requests: &[(Output, DiskStatus)]) -> (Node<Toy>, World) {
    let says = (1..).zip(requests).map(|(number, (output, _))| (number * 50, vec![output.clone()]));
    let machine = Toy { says: BTreeMap::from_iter(says), idle: Some((10_000, None)), ..Toy::default() };
    let (mut node, mut world) = (side(machine), World::default());
    let log: Vec<_> =
        (1..).zip(requests).map(|(number, (_, status))| (number * 50 + 10, ended(number, *status))).collect();
    world.events.push_back(records(1, 0, &log));
    settle(&mut node, &mut world);
    (node, world)
}

/// Lets so much time pass, with a primary that lives.
fn pass(node: &mut Node<Toy>, world: &mut World, ms: u64) -> Next {
    let mut next = Next::Again;
    for _ in 0..ms.div_ceil(10) {
        if !matches!(next, Next::Finished(_)) {
            world.now += 10 * MS;
            world.events.push_back(Event::Message(PEER, Message::Heartbeat { generation: G1 }));
            next = settle(node, world);
        }
    }
    next
}

/// What the guest was told.
fn answers(node: &mut Node<Toy>) -> Vec<(RequestId, DiskStatus, usize)> {
    let told = |input: &Input| match input {
        Input::DiskDone { request, status, data, .. } => Some((*request, *status, data.len())),
        _ => None,
    };
    node.machine().applied.iter().filter_map(|(_, input)| told(input)).collect()
}

#[test]
fn a_disk_that_fails_what_the_primarys_has_done_is_asked_again_until_it_does_it() {
    let (mut node, mut world) = replaying(&[(read(1, 0), DiskStatus::Ok)]);
    for tries in 1..5 {
        assert_eq!(world.submitted.len(), tries);
        world.events.push_back(here(1, DiskStatus::IoError));
        settle(&mut node, &mut world);
        assert!(tries > 1 || world.submitted.len() == 1, "not at once");
        pass(&mut node, &mut world, 30);
    }
    assert_eq!(answers(&mut node), []);
    world.events.push_back(here(1, DiskStatus::Ok));
    settle(&mut node, &mut world);
    assert_eq!(answers(&mut node), [(1, DiskStatus::Ok, 512)]);
}

#[test]
fn what_was_asked_behind_a_request_that_failed_is_repeated_behind_it() {
    let machine = Toy { says: BTreeMap::from([(50, vec![write(1, 0), read(2, 0)])]), ..Toy::default() };
    let (mut node, mut world) = (standby(machine), World::default());
    let log = [(100, ended(1, DiskStatus::Ok)), (100, ended(2, DiskStatus::Ok))];
    world.events.push_back(records(1, 0, &log));
    world.events.push_back(here(1, DiskStatus::IoError));
    settle(&mut node, &mut world);
    world.events.push_back(here(1, DiskStatus::IoError));
    pass(&mut node, &mut world, 50);
    assert_eq!(world.submitted, [1, 2], "the disk is still at it");
    world.events.push_back(here(2, DiskStatus::Ok));
    pass(&mut node, &mut world, 50);
    assert_eq!(world.submitted, [1, 2, 1, 2]);
    assert_eq!(answers(&mut node), []);
}

#[test]
fn a_backup_whose_disk_goes_on_failing_leaves_and_one_that_has_won_is_patient() {
    let differs =
        |next: &Next| matches!(next, Next::Finished(Outcome::Halted(HaltCause::DiskDiffers { .. })));
    for (side, has_won) in [(standby as fn(Toy) -> Node<Toy>, false), (joining, false), (standby, true)] {
        let (mut node, mut world) = replaying_as(side, &[(read(1, 0), DiskStatus::Ok)]);
        if has_won {
            take_over(&mut world);
            settle(&mut node, &mut world);
            assert_eq!(node.report().state, Role::Draining);
        }
        let (mut next, mut ms) = (Next::Again, 0);
        while ms < 10_000 && !matches!(next, Next::Finished(_)) {
            world.events.push_back(here(1, DiskStatus::IoError));
            next = pass(&mut node, &mut world, 30);
            ms += 30;
        }
        assert_eq!((differs(&next), ms < 2_000), (!has_won, !has_won), "{next:?} after {ms} ms");
        if has_won {
            world.events.push_back(here(1, DiskStatus::Ok));
            settle(&mut node, &mut world);
            assert_eq!(node.report().state, Role::Solo);
        }
    }
}

#[test]
fn while_the_arbiter_decides_nobody_gives_its_disk_up() {
    let (mut node, mut world) = replaying(&[(read(1, 0), DiskStatus::Ok)]);
    world.events.push_back(Event::LinkLost(PEER));
    for _ in 0..100 {
        world.events.push_back(here(1, DiskStatus::IoError));
        world.events.push_back(Event::Verdict(G2, Verdict::Unreachable));
        world.now += 1000 * MS;
        assert!(!matches!(settle(&mut node, &mut world), Next::Finished(_)));
    }
    assert_eq!(node.report().state, Role::Claiming);
}

#[test]
fn what_the_primary_has_failed_is_answered_as_it_was_there() {
    let requests =
        [(read(1, 0), DiskStatus::IoError), (flush(2), DiskStatus::IoError), (read(3, 0), DiskStatus::Ok)];
    let (mut node, mut world) = replaying(&requests);
    for request in 1..=3 {
        world.events.push_back(here(request, DiskStatus::Ok));
        settle(&mut node, &mut world);
    }
    let wanted = [(1, DiskStatus::IoError, 0), (2, DiskStatus::IoError, 0), (3, DiskStatus::Ok, 512)];
    assert_eq!(answers(&mut node), wanted);
}

#[test]
fn only_a_read_of_what_a_failed_write_may_have_left_ends_a_survivor() {
    let torn = (write(1, 4096), DiskStatus::IoError);
    let again = |offset| (write(2, offset), DiskStatus::Ok);
    let unknown =
        |next: &Next| matches!(next, Next::Finished(Outcome::Halted(HaltCause::DiskUnknown { .. })));
    for (requests, ends) in [
        (vec![torn.clone(), (read(2, 4608), DiskStatus::Ok)], true),
        (vec![torn.clone(), (read(2, 5120), DiskStatus::Ok)], false),
        (vec![torn.clone(), (read(2, 3584), DiskStatus::Ok)], false),
        (vec![torn.clone(), again(4096), (read(3, 4096), DiskStatus::Ok)], false),
        (vec![torn.clone(), again(4608), (read(3, 4608), DiskStatus::Ok)], false),
        (vec![torn.clone(), again(4608), (read(3, 4096), DiskStatus::Ok)], true),
    ] {
        let (mut node, mut world) = replaying(&requests);
        take_over(&mut world);
        let mut next = settle(&mut node, &mut world);
        for request in 1..=requests.len() as u64 {
            if !matches!(next, Next::Finished(_)) {
                world.events.push_back(here(request, DiskStatus::Ok));
                next = settle(&mut node, &mut world);
            }
        }
        assert_eq!(unknown(&next), ends, "{requests:?}: {next:?}");
        assert!(ends || node.report().state == Role::Solo, "{requests:?}");
    }
}
