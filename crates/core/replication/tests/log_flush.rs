//! Tests when the primary sends its log.

use crate::common::*;
use pollux_protocol::Message;
use pollux_replication::{Event, HostTime, NextStep, Replicator};
use pollux_types::{Frames, Icount, Input, Output, RecordBody, VirtTime};

/// The end of the flush interval that starts at time 0.
const INTERVAL_END_NS: u64 = 2_000_000;

/// Returns an idle primary that has sent one packet to its backup at time 0. Half of the flush interval has passed.
fn primary_after_flush(is_native: bool) -> (Replicator<FakeMachine>, FakeHost) {
    let machine = FakeMachine { is_native, idle: Some((0, None)), ..FakeMachine::default() };
    let mut replicator = protected_primary(machine, test_config());
    let mut host = FakeHost::default();
    receive_packet(&mut replicator, &mut host);
    assert_eq!(sent_packets(&host), 1, "the first input is sent at once");
    host.now = INTERVAL_END_NS / 2;
    (replicator, host)
}

fn receive_packet(replicator: &mut Replicator<FakeMachine>, host: &mut FakeHost) -> NextStep {
    host.events.push_back(Event::Packet { slot: 0, frame: vec![0; 60] });
    run_until_blocked(replicator, host)
}

fn sent_packets(host: &FakeHost) -> usize {
    let records = host.sent_records();
    records.iter().filter(|record| matches!(record.body, RecordBody::Input(Input::Packet { .. }))).count()
}

#[test]
fn input_without_output_is_sent_at_the_end_of_the_flush_interval() {
    for is_paused in [false, true] {
        let (mut replicator, mut host) = primary_after_flush(true);
        let until_interval_end = NextStep::WaitUntil(HostTime(INTERVAL_END_NS));
        assert_eq!(receive_packet(&mut replicator, &mut host), until_interval_end);
        host.now = INTERVAL_END_NS - 1000;
        assert_eq!(receive_packet(&mut replicator, &mut host), until_interval_end, "an input does not extend it");
        assert_eq!(sent_packets(&host), 1);

        host.now = INTERVAL_END_NS;
        host.events.push_back(Event::Pause(is_paused));
        let next = run_until_blocked(&mut replicator, &mut host);
        assert_eq!(sent_packets(&host), 3);
        assert!(matches!(next, NextStep::WaitUntil(at) if at.0 > 2 * INTERVAL_END_NS), "the timer must end: {next:?}");
    }
}

#[test]
fn output_does_not_wait_for_the_flush_interval() {
    for output in [Output::Frames { slot: 0, frames: Frames::single(&[1; 60], None) }, console_byte(1)] {
        let (mut replicator, mut host) = primary_after_flush(true);
        receive_packet(&mut replicator, &mut host);
        replicator.machine().outputs.push_back(output.clone());
        receive_packet(&mut replicator, &mut host);
        assert_eq!(sent_packets(&host), 3, "the delayed input is sent too");
        let barrier = host.sent_records().pop().expect("the primary has sent records");
        assert_eq!(barrier.body, RecordBody::OutputBarrier);
        assert!(host.released.is_empty(), "the output waits for the acknowledgement");

        let ack = Message::Ack {
            generation: GENERATION_1,
            received: barrier.lsn,
            executed: barrier.lsn,
            icount: Icount(0),
            time: VirtTime(0),
            buffered_bytes: 0,
        };
        host.events.push_back(Event::Message(PEER, ack));
        replicator.step(&mut host);
        assert_eq!(host.released, [output]);
    }
}

#[test]
fn log_of_a_vm_is_sent_at_once() {
    let (mut replicator, mut host) = primary_after_flush(false);
    receive_packet(&mut replicator, &mut host);
    assert_eq!(sent_packets(&host), 2);
}
