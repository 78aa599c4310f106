//! Tests of the entropy device (virtio 1.2, 5.4).

use super::harness::driver::*;
use super::{RNG, new_fixture};
use pollux_types::{Input, Output};

fn start_rng() -> (BoardFixture, Ring) {
    let mut fixture = new_fixture();
    let ring = fixture.init_device(RNG, 1, 16).remove(0);
    (fixture, ring)
}

fn entropy_request(request: u64, len: u32) -> Output {
    Output::EntropyWanted { slot: RNG, request, len }
}

fn complete(fixture: &mut BoardFixture, request: u64, bytes: &[u8]) {
    fixture.apply(&Input::Entropy { slot: RNG, request, bytes: bytes.to_vec() });
}

#[test]
fn requests_complete_in_any_order() {
    let (mut fixture, mut ring) = start_rng();
    let bufs = [fixture.writable_buffer(8), fixture.writable_buffer(4)];
    let heads = bufs.map(|buf| ring.offer_and_kick(&mut fixture, &[buf]));
    assert_eq!(fixture.take_outputs(), [entropy_request(0, 8), entropy_request(1, 4)]);
    assert_eq!(fixture.board.pending_requests(), [entropy_request(0, 8), entropy_request(1, 4)]);
    complete(&mut fixture, 1, &[1; 4]);
    complete(&mut fixture, 0, &[2; 8]);
    assert_eq!(ring.take_used(&fixture), [(heads[1], 4), (heads[0], 8)]);
    assert_eq!((fixture.buffer_contents(bufs[0]), fixture.buffer_contents(bufs[1])), (&[2; 8][..], &[1; 4][..]));
    assert_eq!(fixture.board.pending_requests(), []);
}

#[test]
fn short_responses_complete_and_long_ones_are_truncated() {
    let (mut fixture, mut ring) = start_rng();
    let bufs = [fixture.writable_buffer(8), fixture.writable_buffer(8), fixture.writable_buffer(8)];
    for buf in bufs {
        ring.offer_and_kick(&mut fixture, &[buf]);
    }
    complete(&mut fixture, 0, &[1; 3]);
    complete(&mut fixture, 1, &[2; 100]);
    complete(&mut fixture, 2, &[]);
    let written: Vec<u32> = ring.take_used(&fixture).iter().map(|used| used.1).collect();
    assert_eq!(written, [3, 8, 0]);
    assert_eq!(fixture.buffer_contents(bufs[0]), [1, 1, 1, 0xee, 0xee, 0xee, 0xee, 0xee]);
}

#[test]
fn request_is_limited_to_one_page() {
    let (mut fixture, mut ring) = start_rng();
    let bufs = [fixture.writable_buffer(100_000)];
    ring.offer_and_kick(&mut fixture, &bufs);
    assert_eq!(fixture.take_outputs(), [entropy_request(0, 4096)]);
    complete(&mut fixture, 0, &[5; 8192]);
    assert_eq!(ring.take_used(&fixture)[0].1, 4096);
}

#[test]
fn unknown_and_duplicate_responses_are_ignored() {
    let (mut fixture, mut ring) = start_rng();
    let buf = fixture.writable_buffer(2);
    ring.offer_and_kick(&mut fixture, &[buf]);
    complete(&mut fixture, 7, &[9; 2]);
    complete(&mut fixture, 0, &[1; 2]);
    complete(&mut fixture, 0, &[2; 2]);
    assert_eq!(fixture.buffer_contents(buf), [1; 2]);
    assert_eq!(ring.take_used(&fixture).len(), 1);
}

#[test]
fn reset_keeps_requests_in_flight() {
    let (mut fixture, mut ring) = start_rng();
    let old_buffer = fixture.writable_buffer(2);
    ring.offer_and_kick(&mut fixture, &[old_buffer]);
    let mut ring = fixture.init_device(RNG, 1, 16).remove(0);
    assert_eq!(fixture.board.pending_requests(), [entropy_request(0, 2)], "the request is still in flight");
    complete(&mut fixture, 0, &[1; 2]);
    assert_eq!((fixture.buffer_contents(old_buffer), fixture.board.pending_requests()), (&[0xee; 2][..], vec![]));
    let bufs = [fixture.writable_buffer(2)];
    ring.offer_and_kick(&mut fixture, &bufs);
    assert_eq!(fixture.take_outputs(), [entropy_request(0, 2), entropy_request(1, 2)]);
}

#[test]
fn reset_does_not_bypass_request_limit() {
    let (mut fixture, mut ring) = start_rng();
    let buf = fixture.writable_buffer(4096);
    for _ in 0..100 {
        for _ in 0..16 {
            _ = ring.offer(&mut fixture, &[buf]);
        }
        ring.kick(&mut fixture);
        ring = fixture.init_device(RNG, 1, 16).remove(0);
    }
    assert_eq!(fixture.take_outputs().len(), 256);
    ring.offer_and_kick(&mut fixture, &[buf]);
    assert_eq!(fixture.take_outputs(), [], "the request waits in the virtqueue");
    complete(&mut fixture, 3, &[1; 4096]);
    assert_eq!(
        fixture.take_outputs(),
        [entropy_request(256, 4096)],
        "a completion admits the next request without a kick"
    );
    fixture.write_register(RNG, reg::STATUS, 0);
    for request in 0..=256 {
        complete(&mut fixture, request, &[1; 4096]);
    }
    assert_eq!(fixture.board.pending_requests(), []);
}

#[test]
fn unwritable_buffer_is_returned_immediately() {
    let (mut fixture, mut ring) = start_rng();
    let bufs = [fixture.readable_buffer(&[0; 4])];
    let head = ring.offer_and_kick(&mut fixture, &bufs);
    assert_eq!((fixture.take_outputs(), ring.take_used(&fixture)), (vec![], vec![(head, 0)]));
}

#[test]
fn requests_survive_snapshot() {
    let (mut fixture, mut ring) = start_rng();
    let buf = fixture.writable_buffer(2);
    ring.offer_and_kick(&mut fixture, &[buf]);
    fixture.save_and_restore();
    assert_eq!(fixture.board.pending_requests(), [entropy_request(0, 2)]);
    complete(&mut fixture, 0, &[1; 2]);
    assert_eq!(fixture.buffer_contents(buf), [1; 2]);
}

#[test]
fn pending_requests_are_bounded() {
    // A descriptor can be offered repeatedly, up to 16 times per kick.
    let (mut fixture, mut ring) = start_rng();
    let buf = fixture.writable_buffer(1);
    ring.write_desc(&mut fixture.ram, 0, buf, 0, 0);
    for kicks in 1..=20 {
        for _ in 0..16 {
            ring.offer_head(&mut fixture.ram, 0);
        }
        ring.kick(&mut fixture);
        assert_eq!(fixture.board.pending_requests().len(), (16 * kicks).min(256));
        if kicks > 16 {
            // Chains that the device did not take still fill the ring, so withdraw them.
            ring.avail_idx -= 16;
        }
    }
}
