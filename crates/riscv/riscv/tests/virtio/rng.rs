//! Tests of the entropy device (virtio 1.2, 5.4).

use super::world::driver::*;
use super::{RNG, bench};
use pollux_types::{Input, Output};

fn source() -> (Bench, Ring) {
    let mut bench = bench();
    let ring = bench.start(RNG, 1, 16).remove(0);
    (bench, ring)
}

fn entropy_request(request: u64, len: u32) -> Output {
    Output::EntropyWanted { slot: RNG, request, len }
}

fn complete(bench: &mut Bench, request: u64, bytes: &[u8]) {
    bench.apply(&Input::Entropy { slot: RNG, request, bytes: bytes.to_vec() });
}

#[test]
fn requests_complete_in_any_order() {
    let (mut bench, mut ring) = source();
    let bufs = [bench.empty(8), bench.empty(4)];
    let heads = bufs.map(|buf| ring.offer_and_kick(&mut bench, &[buf]));
    assert_eq!(bench.outputs(), [entropy_request(0, 8), entropy_request(1, 4)]);
    assert_eq!(bench.board.pending(), [entropy_request(0, 8), entropy_request(1, 4)]);
    complete(&mut bench, 1, &[1; 4]);
    complete(&mut bench, 0, &[2; 8]);
    assert_eq!(ring.take_used(&bench), [(heads[1], 4), (heads[0], 8)]);
    assert_eq!((bench.bytes(bufs[0]), bench.bytes(bufs[1])), (&[2; 8][..], &[1; 4][..]));
    assert_eq!(bench.board.pending(), []);
}

#[test]
fn short_responses_complete_and_long_ones_are_truncated() {
    let (mut bench, mut ring) = source();
    let bufs = [bench.empty(8), bench.empty(8), bench.empty(8)];
    for buf in bufs {
        ring.offer_and_kick(&mut bench, &[buf]);
    }
    complete(&mut bench, 0, &[1; 3]);
    complete(&mut bench, 1, &[2; 100]);
    complete(&mut bench, 2, &[]);
    let written: Vec<u32> = ring.take_used(&bench).iter().map(|used| used.1).collect();
    assert_eq!(written, [3, 8, 0]);
    assert_eq!(bench.bytes(bufs[0]), [1, 1, 1, 0xee, 0xee, 0xee, 0xee, 0xee]);
}

#[test]
fn no_driver_gets_more_than_a_page_at_a_time() {
    let (mut bench, mut ring) = source();
    let bufs = [bench.empty(100_000)];
    ring.offer_and_kick(&mut bench, &bufs);
    assert_eq!(bench.outputs(), [entropy_request(0, 4096)]);
    complete(&mut bench, 0, &[5; 8192]);
    assert_eq!(ring.take_used(&bench)[0].1, 4096);
}

#[test]
fn unknown_and_duplicate_responses_are_ignored() {
    let (mut bench, mut ring) = source();
    let buf = bench.empty(2);
    ring.offer_and_kick(&mut bench, &[buf]);
    complete(&mut bench, 7, &[9; 2]);
    complete(&mut bench, 0, &[1; 2]);
    complete(&mut bench, 0, &[2; 2]);
    assert_eq!(bench.bytes(buf), [1; 2]);
    assert_eq!(ring.take_used(&bench).len(), 1);
}

#[test]
fn reset_keeps_requests_in_flight() {
    let (mut bench, mut ring) = source();
    let stale = bench.empty(2);
    ring.offer_and_kick(&mut bench, &[stale]);
    let mut ring = bench.start(RNG, 1, 16).remove(0);
    assert_eq!(bench.board.pending(), [entropy_request(0, 2)], "the request is still in flight");
    complete(&mut bench, 0, &[1; 2]);
    assert_eq!((bench.bytes(stale), bench.board.pending()), (&[0xee; 2][..], vec![]));
    let bufs = [bench.empty(2)];
    ring.offer_and_kick(&mut bench, &bufs);
    assert_eq!(bench.outputs(), [entropy_request(0, 2), entropy_request(1, 2)]);
}

#[test]
fn reset_does_not_bypass_request_limit() {
    let (mut bench, mut ring) = source();
    let buf = bench.empty(4096);
    for _ in 0..100 {
        (0..16).for_each(|_| _ = ring.offer(&mut bench, &[buf]));
        ring.kick(&mut bench);
        ring = bench.start(RNG, 1, 16).remove(0);
    }
    assert_eq!(bench.outputs().len(), 256);
    ring.offer_and_kick(&mut bench, &[buf]);
    assert_eq!(bench.outputs(), [], "it waits in the queue");
    complete(&mut bench, 3, &[1; 4096]);
    assert_eq!(bench.outputs(), [entropy_request(256, 4096)], "a completion admits the next request without a kick");
    bench.set(RNG, reg::STATUS, 0);
    (0..=256).for_each(|request| complete(&mut bench, request, &[1; 4096]));
    assert_eq!(bench.board.pending(), []);
}

#[test]
fn unwritable_buffer_is_returned_immediately() {
    let (mut bench, mut ring) = source();
    let bufs = [bench.full(&[0; 4])];
    let head = ring.offer_and_kick(&mut bench, &bufs);
    assert_eq!((bench.outputs(), ring.take_used(&bench)), (vec![], vec![(head, 0)]));
}

#[test]
fn requests_survive_snapshot() {
    let (mut bench, mut ring) = source();
    let buf = bench.empty(2);
    ring.offer_and_kick(&mut bench, &[buf]);
    bench.save_and_restore();
    assert_eq!(bench.board.pending(), [entropy_request(0, 2)]);
    complete(&mut bench, 0, &[1; 2]);
    assert_eq!(bench.bytes(buf), [1; 2]);
}

#[test]
fn pending_requests_are_bounded() {
    // A descriptor can be offered repeatedly, up to 16 times per kick.
    let (mut bench, mut ring) = source();
    let buf = bench.empty(1);
    ring.write_desc(&mut bench.ram, 0, buf, 0, 0);
    for kicks in 1..=20 {
        (0..16).for_each(|_| ring.offer_head(&mut bench.ram, 0));
        ring.kick(&mut bench);
        assert_eq!(bench.board.pending().len(), (16 * kicks).min(256));
        if kicks > 16 {
            // Chains that the device did not take still fill the ring, so withdraw them.
            ring.offered -= 16;
        }
    }
}
