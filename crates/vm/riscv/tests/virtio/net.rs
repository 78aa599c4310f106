//! Tests of the NIC (virtio 1.2, 5.1).

use super::harness::driver::*;
use super::{MAC, NET, new_fixture};
use pollux_types::{Input, Output};

const HEADER_BYTES: u32 = 12;
const MAX_FRAME_BYTES: usize = 1518;

fn start_nic() -> (BoardFixture, Ring, Ring) {
    let mut fixture = new_fixture();
    let mut rings = fixture.init_device(NET, 2, 16);
    let tx = rings.remove(1);
    (fixture, rings.remove(0), tx)
}

fn frame(len: usize) -> Vec<u8> {
    (0..len).map(|i| i as u8).collect()
}

fn receive(fixture: &mut BoardFixture, frame: &[u8]) {
    fixture.apply(&Input::Packet { slot: NET, frame: frame.to_vec() });
}

fn take_sent_frames(fixture: &mut BoardFixture) -> Vec<Vec<u8>> {
    let frame = |output| match output {
        Output::Packet { slot: NET, frame } => frame,
        other => panic!("not a frame: {other:?}"),
    };
    fixture.take_outputs().into_iter().map(frame).collect()
}

#[test]
fn config_space_reports_mac_and_link() {
    let mut fixture = new_fixture();
    let base = pollux_riscv::board::VIRTIO_BASE + u64::from(NET) * 0x1000 + reg::CONFIG;
    let bytes: Vec<u8> = (0..8).map(|i| fixture.load(base + i, 1).unwrap() as u8).collect();
    assert_eq!(bytes, [&MAC[..], &[1, 0]].concat());
    assert_eq!(fixture.load(base + 6, 2), Some(1));
}

#[test]
fn transmit_strips_header_for_any_layout() {
    let (mut fixture, _, mut tx) = start_nic();
    let bytes = [&[0; 12][..], &frame(60)].concat();
    for split_points in [&[12][..], &[1, 13], &[11, 30, 71], &[]] {
        let mut bufs = Vec::new();
        let mut from = 0;
        for to in split_points.iter().copied().chain([bytes.len()]) {
            bufs.push(fixture.readable_buffer(&bytes[from..to]));
            from = to;
        }
        let head = tx.offer_and_kick(&mut fixture, &bufs);
        assert_eq!(take_sent_frames(&mut fixture), [frame(60)]);
        assert_eq!(tx.take_used(&fixture), [(head, 0)]);
    }
}

#[test]
fn invalid_frame_sizes_are_dropped() {
    let (mut fixture, _, mut tx) = start_nic();
    for len in [0, 11, 12, 13, 12 + 13, 12 + MAX_FRAME_BYTES + 1, 9000] {
        let bufs = [fixture.readable_buffer(&vec![1; len])];
        let head = tx.offer_and_kick(&mut fixture, &bufs);
        assert_eq!(take_sent_frames(&mut fixture), [] as [Vec<u8>; 0], "{len} bytes");
        assert_eq!(tx.take_used(&fixture), [(head, 0)]);
    }
    for len in [14, MAX_FRAME_BYTES] {
        let bufs = [fixture.readable_buffer(&vec![1; 12 + len])];
        tx.offer_and_kick(&mut fixture, &bufs);
        assert_eq!(take_sent_frames(&mut fixture), [vec![1; len]]);
    }
    // Only the readable part is sent.
    let bufs = [fixture.readable_buffer(&[1; 12 + 20]), fixture.writable_buffer(100)];
    tx.offer_and_kick(&mut fixture, &bufs);
    assert_eq!(take_sent_frames(&mut fixture), [vec![1; 20]]);
    assert!(!fixture.needs_reset(NET));
}

#[test]
fn header_contents_are_ignored() {
    // No offloads are offered, so the header has no meaning.
    let (mut fixture, _, mut tx) = start_nic();
    let bufs = [fixture.readable_buffer(&[&[0xff; 12][..], &frame(64)].concat())];
    tx.offer_and_kick(&mut fixture, &bufs);
    assert_eq!(take_sent_frames(&mut fixture), [frame(64)]);
}

#[test]
fn frame_without_buffer_is_dropped() {
    let (mut fixture, mut rx, _) = start_nic();
    assert!(!fixture.board.can_receive_packet(&fixture.ram, NET));
    receive(&mut fixture, &frame(60));
    let buf = fixture.writable_buffer(2000);
    let head = rx.offer_and_kick(&mut fixture, &[buf]);
    assert_eq!(rx.take_used(&fixture), [], "the earlier frame was dropped");
    assert!(fixture.board.can_receive_packet(&fixture.ram, NET));
    receive(&mut fixture, &frame(61));
    assert_eq!(rx.take_used(&fixture), [(head, 12 + 61)]);
    // The header is zero except for `num_buffers` (5.1.6.4.1).
    assert_eq!(fixture.buffer_contents(buf)[..12], [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0]);
    assert_eq!(fixture.buffer_contents(buf)[12..73], frame(61));
    assert!(fixture.buffer_contents(buf)[73..].iter().all(|byte| *byte == 0xee));
    assert!(!fixture.board.can_receive_packet(&fixture.ram, NET));
}

#[test]
fn a_buffer_too_small_for_a_frame_waits_for_a_smaller_one() {
    let (mut fixture, mut rx, _) = start_nic();
    let small_buffer = fixture.writable_buffer(HEADER_BYTES + 30);
    let head = rx.offer_and_kick(&mut fixture, &[small_buffer]);
    receive(&mut fixture, &frame(31));
    assert_eq!(rx.take_used(&fixture), []);
    assert!(!fixture.needs_reset(NET));
    receive(&mut fixture, &frame(30));
    assert_eq!(rx.take_used(&fixture), [(head, 42)]);
}

#[test]
fn undersized_buffer_is_not_reported_as_free() {
    let (mut fixture, mut rx, _) = start_nic();
    let bufs = [fixture.readable_buffer(&[0; 2000]), fixture.writable_buffer(HEADER_BYTES + 13)];
    rx.offer_and_kick(&mut fixture, &bufs);
    assert!(!fixture.board.can_receive_packet(&fixture.ram, NET));
}

#[test]
fn a_frame_may_be_scattered_over_many_small_buffers() {
    let (mut fixture, mut rx, _) = start_nic();
    let bufs: Vec<Buf> = (0..10).map(|_| fixture.writable_buffer(10)).collect();
    let head = rx.offer_and_kick(&mut fixture, &bufs);
    receive(&mut fixture, &frame(88));
    assert_eq!(rx.take_used(&fixture), [(head, 100)]);
    let all: Vec<u8> = bufs.iter().flat_map(|buf| fixture.buffer_contents(*buf).to_vec()).collect();
    assert_eq!(all[12..], frame(88));
}

#[test]
fn oversized_frame_is_not_received() {
    let (mut fixture, mut rx, _) = start_nic();
    let bufs = [fixture.writable_buffer(100_000)];
    rx.offer_and_kick(&mut fixture, &bufs);
    receive(&mut fixture, &frame(MAX_FRAME_BYTES + 1));
    assert_eq!(rx.take_used(&fixture), []);
    receive(&mut fixture, &frame(MAX_FRAME_BYTES));
    assert_eq!(rx.take_used(&fixture).len(), 1);
}

#[test]
fn corrupt_rx_queue_needs_reset_on_next_frame() {
    let (mut fixture, mut rx, _) = start_nic();
    rx.offer_head(&mut fixture.ram, 16); // the table ends at 15
    assert!(
        fixture.board.can_receive_packet(&fixture.ram, NET),
        "the next frame must reach the device to detect the error"
    );
    receive(&mut fixture, &frame(60));
    assert!(fixture.needs_reset(NET));
    assert!(!fixture.board.can_receive_packet(&fixture.ram, NET));
}

#[test]
fn no_traffic_without_driver_ok() {
    let (mut fixture, mut rx, mut tx) = start_nic();
    let bufs = [fixture.writable_buffer(2000)];
    rx.offer_and_kick(&mut fixture, &bufs);
    fixture.write_register(NET, reg::STATUS, STATUS_ACKNOWLEDGED | STATUS_FEATURES_OK);
    let bufs = [fixture.readable_buffer(&[0; 100])];
    tx.offer_and_kick(&mut fixture, &bufs);
    receive(&mut fixture, &frame(60));
    assert_eq!((rx.take_used(&fixture), tx.take_used(&fixture)), (vec![], vec![]));
    assert_eq!(fixture.take_outputs(), []);
}
