//! The console (virtio 1.2, 5.3).

use super::world::driver::*;
use super::{TERMINAL, bench};
use pollux_types::{ConsoleId, Input, Output};

const CONSOLE: ConsoleId = ConsoleId::Virtio(TERMINAL);
/// Size of the device's input buffer.
const INPUT_CAPACITY: usize = 4096;

fn console() -> (Bench, Ring, Ring) {
    let mut bench = bench();
    let mut rings = bench.start(TERMINAL, 2, 16);
    let tx = rings.remove(1);
    (bench, rings.remove(0), tx)
}

fn send_input(bench: &mut Bench, bytes: &[u8]) {
    bench.apply(&Input::Console { console: CONSOLE, bytes: bytes.to_vec() });
}

#[test]
fn guest_writes_are_output() {
    let (mut bench, _, mut tx) = console();
    let bufs = [bench.full(b"hel"), bench.full(b""), bench.full(b"lo")];
    let head = tx.offer_and_kick(&mut bench, &bufs);
    assert_eq!(bench.outputs(), [Output::Console { console: CONSOLE, bytes: b"hello".to_vec() }]);
    assert_eq!(tx.take_used(&bench), [(head, 0)]);
    let bufs = [bench.full(b"")];
    tx.offer_and_kick(&mut bench, &bufs);
    assert_eq!(bench.outputs(), [], "nothing to show");
    assert_eq!(tx.take_used(&bench).len(), 1);
}

#[test]
fn input_fills_buffers_in_order() {
    let (mut bench, mut rx, _) = console();
    let bufs = [bench.empty(3), bench.empty(3), bench.empty(3)];
    let heads = bufs.map(|buf| rx.offer(&mut bench, &[buf]));
    rx.kick(&mut bench);
    send_input(&mut bench, b"abcd");
    assert_eq!(rx.take_used(&bench), [(heads[0], 3), (heads[1], 1)]);
    assert_eq!((bench.bytes(bufs[0]), bench.bytes(bufs[1])), (&b"abc"[..], &b"d\xee\xee"[..]));
    send_input(&mut bench, b"e");
    assert_eq!(rx.take_used(&bench), [(heads[2], 1)]);
}

#[test]
fn input_is_buffered_up_to_capacity() {
    let (mut bench, mut rx, _) = console();
    let input: Vec<u8> = (0..INPUT_CAPACITY + 100).map(|i| i as u8).collect();
    send_input(&mut bench, &input[..10]);
    assert_eq!(bench.board.console_room(CONSOLE), INPUT_CAPACITY - 10);
    send_input(&mut bench, &input[10..]);
    assert_eq!(bench.board.console_room(CONSOLE), 0);
    let buf = bench.empty(2 * INPUT_CAPACITY as u32);
    let head = rx.offer_and_kick(&mut bench, &[buf]);
    assert_eq!(rx.take_used(&bench), [(head, INPUT_CAPACITY as u32)]);
    assert_eq!(bench.bytes(buf)[..INPUT_CAPACITY], input[..INPUT_CAPACITY]);
    assert_eq!(bench.board.console_room(CONSOLE), INPUT_CAPACITY);
}

#[test]
fn unwritable_buffer_loses_no_input() {
    let (mut bench, mut rx, _) = console();
    let nothing = [bench.full(b"not writable")];
    rx.offer_and_kick(&mut bench, &nothing);
    send_input(&mut bench, b"x");
    assert_eq!(rx.take_used(&bench), [(0, 0)]);
    let buf = bench.empty(8);
    rx.offer_and_kick(&mut bench, &[buf]);
    assert_eq!(rx.take_used(&bench), [(1, 1)]);
    assert_eq!(bench.bytes(buf)[0], b'x');
}

#[test]
fn oversized_output_is_truncated() {
    let (mut bench, _, mut tx) = console();
    let bufs = [bench.full(&[b'x'; 100_000])];
    tx.offer_and_kick(&mut bench, &bufs);
    let Some(Output::Console { bytes, .. }) = bench.outputs().pop() else { panic!("expected console output") };
    assert_eq!(bytes.len(), 64 * 1024);
    assert_eq!(tx.take_used(&bench).len(), 1);
}

#[test]
fn reset_discards_input() {
    let (mut bench, _, _) = console();
    send_input(&mut bench, b"lost");
    bench.set(TERMINAL, reg::STATUS, 0);
    assert_eq!(bench.board.console_room(CONSOLE), 0);
    send_input(&mut bench, b"lost too");
    let mut rx = bench.start(TERMINAL, 2, 16).remove(0);
    let bufs = [bench.empty(8)];
    rx.offer_and_kick(&mut bench, &bufs);
    assert_eq!(rx.take_used(&bench), []);
}

#[test]
fn input_survives_snapshot() {
    let (mut bench, mut rx, _) = console();
    send_input(&mut bench, b"kept");
    bench.save_and_restore();
    let buf = bench.empty(4);
    rx.offer_and_kick(&mut bench, &[buf]);
    assert_eq!(bench.bytes(buf), b"kept");
}
