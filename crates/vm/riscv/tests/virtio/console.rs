//! Tests of the virtio console (virtio 1.2, 5.3).

use super::harness::driver::*;
use super::{CONSOLE_SLOT, new_fixture};
use pollux_types::{ConsoleId, Input, Output};

const CONSOLE: ConsoleId = ConsoleId::Virtio(CONSOLE_SLOT);
/// Size of the device's input buffer.
const INPUT_CAPACITY: usize = 4096;

fn start_console() -> (BoardFixture, Ring, Ring) {
    let mut fixture = new_fixture();
    let mut rings = fixture.init_device(CONSOLE_SLOT, 2, 16);
    let tx = rings.remove(1);
    (fixture, rings.remove(0), tx)
}

fn send_input(fixture: &mut BoardFixture, bytes: &[u8]) {
    fixture.apply(&Input::Console { console: CONSOLE, bytes: bytes.to_vec() });
}

#[test]
fn guest_writes_are_output() {
    let (mut fixture, _, mut tx) = start_console();
    let bufs = [fixture.readable_buffer(b"hel"), fixture.readable_buffer(b""), fixture.readable_buffer(b"lo")];
    let head = tx.offer_and_kick(&mut fixture, &bufs);
    assert_eq!(fixture.take_outputs(), [Output::Console { console: CONSOLE, bytes: b"hello".to_vec() }]);
    assert_eq!(tx.take_used(&fixture), [(head, 0)]);
    let bufs = [fixture.readable_buffer(b"")];
    tx.offer_and_kick(&mut fixture, &bufs);
    assert_eq!(fixture.take_outputs(), [], "an empty buffer produces no output");
    assert_eq!(tx.take_used(&fixture).len(), 1);
}

#[test]
fn input_fills_buffers_in_order() {
    let (mut fixture, mut rx, _) = start_console();
    let bufs = [fixture.writable_buffer(3), fixture.writable_buffer(3), fixture.writable_buffer(3)];
    let heads = bufs.map(|buf| rx.offer(&mut fixture, &[buf]));
    rx.kick(&mut fixture);
    send_input(&mut fixture, b"abcd");
    assert_eq!(rx.take_used(&fixture), [(heads[0], 3), (heads[1], 1)]);
    assert_eq!((fixture.buffer_contents(bufs[0]), fixture.buffer_contents(bufs[1])), (&b"abc"[..], &b"d\xee\xee"[..]));
    send_input(&mut fixture, b"e");
    assert_eq!(rx.take_used(&fixture), [(heads[2], 1)]);
}

#[test]
fn input_is_buffered_up_to_capacity() {
    let (mut fixture, mut rx, _) = start_console();
    let input: Vec<u8> = (0..INPUT_CAPACITY + 100).map(|i| i as u8).collect();
    send_input(&mut fixture, &input[..10]);
    assert_eq!(fixture.board.console_capacity(CONSOLE), INPUT_CAPACITY - 10);
    send_input(&mut fixture, &input[10..]);
    assert_eq!(fixture.board.console_capacity(CONSOLE), 0);
    let buf = fixture.writable_buffer(2 * INPUT_CAPACITY as u32);
    let head = rx.offer_and_kick(&mut fixture, &[buf]);
    assert_eq!(rx.take_used(&fixture), [(head, INPUT_CAPACITY as u32)]);
    assert_eq!(fixture.buffer_contents(buf)[..INPUT_CAPACITY], input[..INPUT_CAPACITY]);
    assert_eq!(fixture.board.console_capacity(CONSOLE), INPUT_CAPACITY);
}

#[test]
fn unwritable_buffer_loses_no_input() {
    let (mut fixture, mut rx, _) = start_console();
    let unwritable = [fixture.readable_buffer(b"not writable")];
    rx.offer_and_kick(&mut fixture, &unwritable);
    send_input(&mut fixture, b"x");
    assert_eq!(rx.take_used(&fixture), [(0, 0)]);
    let buf = fixture.writable_buffer(8);
    rx.offer_and_kick(&mut fixture, &[buf]);
    assert_eq!(rx.take_used(&fixture), [(1, 1)]);
    assert_eq!(fixture.buffer_contents(buf)[0], b'x');
}

#[test]
fn oversized_output_is_truncated() {
    let (mut fixture, _, mut tx) = start_console();
    let bufs = [fixture.readable_buffer(&[b'x'; 100_000])];
    tx.offer_and_kick(&mut fixture, &bufs);
    let Some(Output::Console { bytes, .. }) = fixture.take_outputs().pop() else { panic!("expected console output") };
    assert_eq!(bytes.len(), 64 * 1024);
    assert_eq!(tx.take_used(&fixture).len(), 1);
}

#[test]
fn reset_discards_input() {
    let (mut fixture, _, _) = start_console();
    send_input(&mut fixture, b"lost");
    fixture.write_register(CONSOLE_SLOT, reg::STATUS, 0);
    assert_eq!(fixture.board.console_capacity(CONSOLE), 0);
    send_input(&mut fixture, b"lost too");
    let mut rx = fixture.init_device(CONSOLE_SLOT, 2, 16).remove(0);
    let bufs = [fixture.writable_buffer(8)];
    rx.offer_and_kick(&mut fixture, &bufs);
    assert_eq!(rx.take_used(&fixture), []);
}

#[test]
fn input_survives_snapshot() {
    let (mut fixture, mut rx, _) = start_console();
    send_input(&mut fixture, b"kept");
    fixture.save_and_restore();
    let buf = fixture.writable_buffer(4);
    rx.offer_and_kick(&mut fixture, &[buf]);
    assert_eq!(fixture.buffer_contents(buf), b"kept");
}
