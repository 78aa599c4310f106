//! Epochs, as the loop keeps them: one sentence a test.

use crate::common::*;
use pollux_protocol::{Message, Strategy};
use pollux_replica::{Event, Node, Settings};
use pollux_types::{Checkpoints, Control, Epochs, Icount, Input, Lsn, RecordBody, VirtTime};

const STEPS: u64 = 50_000;

fn in_epochs(wait: bool) -> Settings {
    let epochs = Epochs { steps: (STEPS as u32).try_into().expect("not zero"), wait };
    let protocol = pollux_protocol::Settings { strategy: Strategy::Epoch(epochs), ..Default::default() };
    Settings { protocol, ..settings() }
}

/// One turn, with a packet in it, and as much time as a slice has.
fn turn(node: &mut Node<Toy>, world: &mut World) {
    world.now += 200_000;
    world.events.push_back(Event::Packet { slot: 0, frame: vec![0; 60] });
    node.step(world);
}

fn acknowledge(node: &mut Node<Toy>, world: &mut World, received: Lsn) {
    let (icount, time) = (Icount(node.machine().icount), VirtTime(0));
    let ack = Message::Ack { generation: G1, received, executed: received, icount, time, buffered_bytes: 0 };
    world.events.push_back(Event::Message(PEER, ack));
}

#[test]
fn whatever_comes_for_a_vm_in_epochs_is_delivered_where_one_ends() {
    let talks = || Toy { says: (1..90).map(|n| (n * 7_777, vec![said(1)])).collect(), ..Toy::default() };
    for (settings, anywhere) in [(settings(), true), (in_epochs(false), false)] {
        let (mut node, mut world) = (solo(talks(), settings), World::default());
        (0..50).for_each(|_| turn(&mut node, &mut world));
        let applied = &node.machine().applied;
        let packets = applied.iter().filter(|(_, input)| matches!(input, Input::Packet { .. })).count();
        assert!(packets > 20, "{packets}");
        assert_eq!(applied.iter().any(|(at, _)| !at.is_multiple_of(STEPS)), anywhere);
    }
}

#[test]
fn an_idle_vm_ends_its_epoch_at_once() {
    let machine = Toy { idle: Some((123, None)), ..Toy::default() };
    let (mut node, mut world) = (solo(machine, in_epochs(false)), World::default());
    (0..3).for_each(|_| turn(&mut node, &mut world));
    let heard = |input: &Input| matches!(input, Input::Packet { .. });
    assert!(node.machine().applied.iter().any(|(at, input)| *at == 123 && heard(input)));
}

#[test]
fn in_the_original_protocol_a_vm_waits_at_each_end_until_its_backup_has_the_log_and_in_the_revised_one_never()
{
    for wait in [true, false] {
        let (mut node, mut world) = (primary(Toy::default(), in_epochs(wait)), World::default());
        (0..5).for_each(|_| turn(&mut node, &mut world));
        let stood = node.machine().icount;
        assert_eq!(stood == STEPS, wait, "{stood}");
        if wait {
            let newest = world.log().last().expect("a mark").lsn;
            acknowledge(&mut node, &mut world, Lsn(newest.0 - 1));
            node.step(&mut world);
            assert_eq!(node.machine().icount, STEPS, "all of it");
            acknowledge(&mut node, &mut world, newest);
            (0..5).for_each(|_| turn(&mut node, &mut world));
            assert_eq!(node.machine().icount, 2 * STEPS);
        }
    }
}

#[test]
fn who_takes_a_vm_over_goes_on_as_its_log_says() {
    let strategy = in_epochs(true).protocol.strategy;
    let (mut live, mut world) = (primary(Toy::default(), in_epochs(true)), World::default());
    turn(&mut live, &mut world);
    let said = RecordBody::Control(strategy.control());
    assert!(world.log().iter().any(|record| record.body == said));
    let (mut node, mut world) = (standby(Toy::default()), World::default());
    assert_eq!(node.strategy(), Strategy::Lockstep);
    world.events.push_back(records(1, 0, &[(0, said)]));
    settle(&mut node, &mut world);
    take_over(&mut world);
    (0..5).for_each(|_| turn(&mut node, &mut world));
    assert_eq!((node.strategy(), matches!(node, Node::Live(_))), (strategy, true));
}

#[test]
fn a_backup_that_joins_hears_how_the_vm_is_kept_one_and_an_operator_changes_it() {
    let (mut node, mut world) = (solo(Toy::default(), in_epochs(false)), World::default());
    node.step(&mut world);
    take_backup(&mut node, &mut world);
    (0..5).for_each(|_| turn(&mut node, &mut world));
    let told = |world: &World, strategy: Strategy| {
        let said = RecordBody::Control(strategy.control());
        world.log().iter().any(|record| record.body == said)
    };
    assert!(told(&world, in_epochs(false).protocol.strategy));
    assert!(!told(&world, Strategy::Lockstep));
    world.events.push_back(Event::Strategy(Strategy::Lockstep));
    (0..5).for_each(|_| turn(&mut node, &mut world));
    assert!(told(&world, Strategy::Lockstep));
    assert_eq!(node.strategy(), Strategy::Lockstep);
}

#[test]
fn what_pollux_chooses_is_told_as_such_and_never_takes_the_place_of_an_operators_choice() {
    let protocol = pollux_protocol::Settings { strategy: Strategy::Chosen(None), ..Default::default() };
    let (mut node, mut world) =
        (primary(Toy::default(), Settings { protocol, ..settings() }), World::default());
    turn(&mut node, &mut world);
    let told =
        |world: &World| world.log().iter().any(|r| r.body == RecordBody::Control(Control::Chosen(None)));
    assert!(told(&world), "whoever takes the VM over goes on choosing");
    // Both come between two turns, the choice a moment too late.
    world.events.extend([Event::Strategy(Strategy::Lockstep), Event::Choose(None)]);
    (0..3).for_each(|_| turn(&mut node, &mut world));
    assert_eq!(node.strategy(), Strategy::Lockstep);
    world.events.push_back(Event::Choose(None));
    (0..3).for_each(|_| turn(&mut node, &mut world));
    assert_eq!(node.strategy(), Strategy::Lockstep);
}

#[test]
fn a_machine_that_notes_no_changes_stays_in_lockstep_whatever_it_is_told() {
    let every_ms = 10.try_into().expect("not zero");
    let checkpoints = Strategy::Checkpoint(Checkpoints { every_ms, cold: false });
    let protocol = pollux_protocol::Settings { strategy: checkpoints, ..Default::default() };
    let toy = Toy { lacks_change_tracking: true, ..Toy::default() };
    let (mut node, mut world) = (primary(toy, Settings { protocol, ..settings() }), World::default());
    for _ in 0..3 {
        world.now += 1_000_000;
        node.step(&mut world);
    }
    assert_eq!(node.strategy(), Strategy::Lockstep);
    let told = world.log().iter().any(|record| record.body == RecordBody::Control(Control::Epochs(None)));
    assert!(told, "and its backup hears so: {:?}", world.log());
}

#[test]
fn a_backup_hears_its_primary_alone_and_a_survivor_completes_the_epoch_and_asks_again() {
    let unanswered = pollux_types::Output::EntropyWanted { slot: 2, request: 1, len: 8 };
    let machine = Toy { says: [(STEPS + 5, vec![unanswered.clone()])].into(), ..Toy::default() };
    let (mut node, mut world) = (standby(machine), World::default());
    let told = Input::Packet { slot: 0, frame: vec![1; 60] };
    let begins = RecordBody::Control(in_epochs(false).protocol.strategy.control());
    world.events.push_back(records(
        1,
        0,
        &[(0, begins), (STEPS, RecordBody::Input(told.clone())), (STEPS + 9, RecordBody::Mark)],
    ));
    (0..20).for_each(|_| turn(&mut node, &mut world));
    assert_eq!(node.machine().applied, [(STEPS, told)], "P3, P4");
    assert_eq!(node.machine().icount, STEPS + 9, "P5");
    take_over(&mut world);
    (0..20).for_each(|_| turn(&mut node, &mut world));
    assert!(node.machine().applied[1].0.is_multiple_of(STEPS), "P6");
    assert_eq!(world.released, [unanswered], "P7, P8");
}
