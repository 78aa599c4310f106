//! Tests of the power button (virtio 1.2, 5.8), driven like Linux's `virtio_input`.

use super::harness::driver::*;
use super::{BUTTON, new_fixture};
use pollux_riscv::board::VIRTIO_BASE;
use pollux_types::{Input, Output};

fn read_config(fixture: &mut BoardFixture, select: u8, subselect: u8) -> Vec<u8> {
    let base = VIRTIO_BASE + u64::from(BUTTON) * 0x1000 + reg::CONFIG;
    fixture.store(base, 1, u64::from(select)).unwrap();
    fixture.store(base + 1, 1, u64::from(subselect)).unwrap();
    let size = fixture.load(base + 2, 1).unwrap();
    (0..size).map(|i| fixture.load(base + 8 + i, 1).unwrap() as u8).collect()
}

fn parse_event(fixture: &BoardFixture, buf: Buf) -> (u16, u16, u32) {
    let bytes = fixture.buffer_contents(buf);
    let half = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
    (half(0), half(2), u32::from(half(4)) | u32::from(half(6)) << 16)
}

#[test]
fn config_reports_only_key_power() {
    let mut fixture = new_fixture();
    assert_eq!(fixture.read_register(BUTTON, reg::DEVICE_ID), 18);
    assert_eq!(read_config(&mut fixture, 1, 0), b"Pollux power button");
    let keys = read_config(&mut fixture, 0x11, 1);
    let reported_keys: Vec<usize> = (0..keys.len() * 8).filter(|bit| keys[bit / 8] >> (bit % 8) & 1 != 0).collect();
    assert_eq!(reported_keys, [116], "KEY_POWER");
    for (select, subselect) in [(0, 0), (2, 0), (0x10, 0), (0x11, 0), (0x11, 2), (0x12, 0), (0xff, 0xff)] {
        assert_eq!(read_config(&mut fixture, select, subselect), b"", "{select:#x} {subselect}");
    }
}

#[test]
fn press_is_delivered_to_driver() {
    let mut fixture = new_fixture();
    let mut ring = fixture.init_device(BUTTON, 2, 16).remove(0);
    let bufs: Vec<Buf> = (0..6).map(|_| fixture.writable_buffer(8)).collect();
    for buf in &bufs[..3] {
        ring.offer(&mut fixture, &[*buf]);
    }
    ring.kick(&mut fixture);
    fixture.apply(&Input::PowerButton);
    // The fourth event waits for a buffer, so a second press is merged with the first.
    fixture.apply(&Input::PowerButton);
    assert_eq!(ring.take_used(&fixture).len(), 3);
    fixture.save_and_restore();
    for buf in &bufs[3..] {
        ring.offer_and_kick(&mut fixture, &[*buf]);
    }
    assert_eq!(ring.take_used(&fixture).len(), 1);
    let events: Vec<_> = bufs[..4].iter().map(|buf| parse_event(&fixture, *buf)).collect();
    assert_eq!(events, [(1, 116, 1), (0, 0, 0), (1, 116, 0), (0, 0, 0)]);
    assert!(fixture.is_irq_pending(BUTTON) && !fixture.board.is_halted());
    assert_eq!(fixture.take_outputs(), []);
}

#[test]
fn press_without_driver_powers_off() {
    let mut fixture = new_fixture();
    fixture.init_device(BUTTON, 2, 16);
    fixture.write_register(BUTTON, reg::STATUS, 0);
    fixture.apply(&Input::PowerButton);
    assert_eq!(fixture.take_outputs(), [Output::PowerOff { status: 0 }]);
}

#[test]
fn status_buffers_are_returned() {
    let mut fixture = new_fixture();
    let mut ring = fixture.init_device(BUTTON, 2, 16).remove(1);
    let buf = fixture.readable_buffer(&[0; 8]);
    let head = ring.offer_and_kick(&mut fixture, &[buf]);
    assert_eq!(ring.take_used(&fixture), [(head, 0)]);
}
