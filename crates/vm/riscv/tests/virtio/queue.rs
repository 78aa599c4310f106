//! Tests of split virtqueues (virtio 1.2, 2.7), whose contents are untrusted.

use super::harness::driver::*;
use super::{RNG, new_fixture};
use pollux_riscv::RAM_BASE;
use pollux_types::{GuestAddr, Input, Output};

const SIZE: u16 = 16;

fn start_rng() -> (BoardFixture, Ring) {
    let mut fixture = new_fixture();
    let ring = fixture.init_device(RNG, 1, SIZE).remove(0);
    (fixture, ring)
}

/// Returns the lengths of the entropy requests, in order.
fn take_requested_lengths(fixture: &mut BoardFixture) -> Vec<u32> {
    let len = |output| match output {
        Output::EntropyWanted { len, .. } => len,
        other => panic!("not entropy: {other:?}"),
    };
    fixture.take_outputs().into_iter().map(len).collect()
}

/// Builds an indirect descriptor table.
fn table(fixture: &mut BoardFixture, descs: &[(Buf, u16, u16)]) -> Buf {
    let mut bytes = Vec::new();
    for (buf, flags, next) in descs {
        let flags = flags | if buf.writable { DESC_WRITE } else { 0 };
        bytes.extend_from_slice(&buf.addr.to_le_bytes());
        bytes.extend_from_slice(&buf.len.to_le_bytes());
        bytes.extend_from_slice(&flags.to_le_bytes());
        bytes.extend_from_slice(&next.to_le_bytes());
    }
    fixture.readable_buffer(&bytes)
}

/// A valid buffer, so that each test isolates one defect.
const VALID_BUFFER: Buf = Buf { addr: RAM_BASE + 0x11_0000, len: 1, writable: true };
/// Where [`causes_reset`] puts an indirect table of two valid buffers.
const INDIRECT_TABLE: Buf = Buf { addr: RAM_BASE + 0x10_0000, len: 32, writable: false };

/// Submits one descriptor and returns whether the device then needs a reset.
fn causes_reset(buf: Buf, flags: u16, next: u16) -> bool {
    let (mut fixture, mut ring) = start_rng();
    // Fill the table, and the memory after it, with valid descriptors.
    for index in 0..2 * SIZE {
        ring.write_desc(&mut fixture.ram, index, VALID_BUFFER, 0, 0);
    }
    let two_descriptors = fixture.ram.slice(GuestAddr(ring.desc), 32).unwrap().to_vec();
    fixture.ram.write(GuestAddr(INDIRECT_TABLE.addr), &two_descriptors).unwrap();
    ring.write_desc(&mut fixture.ram, 0, buf, flags, next);
    ring.offer_head(&mut fixture.ram, 0);
    ring.kick(&mut fixture);
    let needs_reset = fixture.needs_reset(RNG);
    assert_eq!(fixture.take_outputs().is_empty(), needs_reset);
    needs_reset
}

#[test]
fn ring_indices_wrap() {
    let (mut fixture, mut ring) = start_rng();
    let buf = fixture.writable_buffer(1);
    for request in 0..70_000u64 {
        let head = ring.offer_and_kick(&mut fixture, &[buf]);
        fixture.take_outputs();
        fixture.apply(&Input::Entropy { slot: RNG, request, bytes: vec![7] });
        assert_eq!(ring.take_used(&fixture), [(head, 1)], "request {request}");
    }
}

#[test]
fn a_queue_of_one_entry_works() {
    let mut fixture = new_fixture();
    let mut ring = fixture.init_device(RNG, 1, 1).remove(0);
    let buf = fixture.writable_buffer(1);
    for request in 0..5 {
        ring.offer_and_kick(&mut fixture, &[buf]);
        assert_eq!(take_requested_lengths(&mut fixture), [1]);
        fixture.apply(&Input::Entropy { slot: RNG, request, bytes: vec![7] });
        assert_eq!(ring.take_used(&fixture), [(0, 1)]);
    }
}

#[test]
fn indirect_table_is_followed() {
    let (mut fixture, mut ring) = start_rng();
    let bufs = [fixture.writable_buffer(3), fixture.writable_buffer(4), fixture.writable_buffer(5)];
    // More entries than the queue has, and only some of them used.
    let unused = (Buf { addr: 0, len: 0, writable: false }, 0, 0);
    let mut descs = vec![unused; 40];
    descs[0] = (bufs[0], DESC_NEXT, 39);
    descs[39] = (bufs[1], DESC_NEXT, 5);
    descs[5] = (bufs[2], 0, 0);
    let table = table(&mut fixture, &descs);
    ring.write_desc(&mut fixture.ram, 9, table, DESC_INDIRECT, 0);
    ring.offer_head(&mut fixture.ram, 9);
    ring.kick(&mut fixture);
    assert_eq!(take_requested_lengths(&mut fixture), [12]);
    fixture.apply(&Input::Entropy { slot: RNG, request: 0, bytes: (0..12).collect() });
    assert_eq!(ring.take_used(&fixture), [(9, 12)]);
    assert_eq!(fixture.buffer_contents(bufs[2]), [7, 8, 9, 10, 11]);
}

#[test]
fn an_indirect_descriptor_may_follow_others_but_end_the_chain() {
    let (mut fixture, mut ring) = start_rng();
    let bufs = [fixture.writable_buffer(3), fixture.writable_buffer(4)];
    let table = table(&mut fixture, &[(bufs[1], 0, 0)]);
    ring.write_desc(&mut fixture.ram, 0, bufs[0], DESC_NEXT, 1);
    ring.write_desc(&mut fixture.ram, 1, table, DESC_INDIRECT, 0);
    ring.offer_head(&mut fixture.ram, 0);
    ring.kick(&mut fixture);
    assert_eq!(take_requested_lengths(&mut fixture), [7]);
}

#[test]
fn invalid_indirect_table_needs_reset() {
    let valid = INDIRECT_TABLE;
    assert!(!causes_reset(valid, DESC_INDIRECT, 1));
    for (table, flags) in [
        (Buf { len: 0, ..valid }, DESC_INDIRECT),
        (Buf { len: 15, ..valid }, DESC_INDIRECT),
        (Buf { len: 17, ..valid }, DESC_INDIRECT),
        (Buf { len: u32::MAX, ..valid }, DESC_INDIRECT),
        (Buf { addr: 0, ..valid }, DESC_INDIRECT),
        (Buf { addr: RAM_END - 8, ..valid }, DESC_INDIRECT),
        (Buf { addr: u64::MAX - 7, ..valid }, DESC_INDIRECT),
        (valid, DESC_INDIRECT | DESC_NEXT),
    ] {
        assert!(causes_reset(table, flags, 1), "{table:?} flags {flags}");
    }
}

#[test]
fn nested_indirect_table_needs_reset() {
    let (mut fixture, mut ring) = start_rng();
    let buf = fixture.writable_buffer(1);
    let inner = table(&mut fixture, &[(buf, 0, 0)]);
    let outer = table(&mut fixture, &[(inner, DESC_INDIRECT, 0)]);
    ring.write_desc(&mut fixture.ram, 0, outer, DESC_INDIRECT, 0);
    ring.offer_head(&mut fixture.ram, 0);
    ring.kick(&mut fixture);
    assert!(fixture.needs_reset(RNG));
}

#[test]
fn buffer_outside_ram_needs_reset() {
    let at = |addr, len| Buf { addr, len, writable: true };
    for buf in [
        at(0x1000_0000, 1), // the UART
        at(RAM_BASE - 1, 1),
        at(RAM_BASE - 1, 2),
        at(RAM_END, 1),
        at(RAM_END - 1, 2),
        at(RAM_BASE, RAM_BYTES as u32 + 1),
        at(RAM_BASE, u32::MAX),
        at(u64::MAX, 1),
        at(u64::MAX, u32::MAX),
        at(u64::MAX - u64::from(u32::MAX) + 1, u32::MAX),
    ] {
        assert!(causes_reset(buf, 0, 0), "{buf:?}");
    }
    assert!(!causes_reset(at(RAM_END - 1, 1), 0, 0), "a buffer in the last byte of RAM is valid");
    assert!(!causes_reset(at(RAM_BASE, RAM_BYTES as u32), 0, 0), "a buffer may span all of RAM");
}

#[test]
fn cyclic_or_out_of_range_chain_needs_reset() {
    let buf = VALID_BUFFER;
    assert!(!causes_reset(buf, DESC_NEXT, SIZE - 1), "a link to the last descriptor is valid");
    assert!(causes_reset(buf, DESC_NEXT, 0), "a descriptor that links to itself is invalid");
    assert!(causes_reset(buf, DESC_NEXT, SIZE), "a link past the end of the table is invalid");
    assert!(causes_reset(buf, DESC_NEXT, u16::MAX));
    assert!(causes_reset(Buf { len: 0, ..buf }, DESC_NEXT, 0), "a cycle of empty descriptors");
    let (mut fixture, mut ring) = start_rng();
    let table = table(&mut fixture, &[(buf, DESC_NEXT, 1), (buf, DESC_NEXT, 0)]);
    ring.write_desc(&mut fixture.ram, 0, table, DESC_INDIRECT, 0);
    ring.offer_head(&mut fixture.ram, 0);
    ring.kick(&mut fixture);
    assert!(fixture.needs_reset(RNG));
}

#[test]
fn readable_after_writable_needs_reset() {
    let (mut fixture, mut ring) = start_rng();
    let bufs = [fixture.readable_buffer(b"x"), fixture.writable_buffer(1), fixture.readable_buffer(b"y")];
    ring.offer_and_kick(&mut fixture, &bufs);
    assert!(fixture.needs_reset(RNG));
}

#[test]
fn available_index_overrun_needs_reset() {
    for ahead in [SIZE + 1, 300, u16::MAX] {
        let (mut fixture, ring) = start_rng();
        ring.write_desc(&mut fixture.ram, 0, VALID_BUFFER, 0, 0);
        fixture.ram.write_u16(GuestAddr(ring.avail + 2), ahead).unwrap();
        ring.kick(&mut fixture);
        assert!(fixture.needs_reset(RNG), "the available index is {ahead} entries ahead");
        assert_eq!(fixture.take_outputs(), []);
    }
}

#[test]
fn ring_outside_ram_needs_reset() {
    for register in [reg::QUEUE_DESC, reg::QUEUE_AVAIL, reg::QUEUE_USED] {
        for addr in [0u64, RAM_BASE - 16, RAM_END - 2, u64::MAX - 15] {
            let (mut fixture, mut ring) = start_rng();
            fixture.write_register(RNG, reg::QUEUE_READY, 0);
            let parts = [(reg::QUEUE_DESC, ring.desc), (reg::QUEUE_AVAIL, ring.avail), (reg::QUEUE_USED, ring.used)];
            for (part, valid) in parts {
                let addr = if part == register { addr } else { valid };
                fixture.write_register(RNG, part, addr as u32);
                fixture.write_register(RNG, part + 4, (addr >> 32) as u32);
            }
            fixture.write_register(RNG, reg::QUEUE_READY, 1);
            let bufs = [fixture.writable_buffer(1)];
            ring.offer_and_kick(&mut fixture, &bufs);
            fixture.apply(&Input::Entropy { slot: RNG, request: 0, bytes: vec![1] });
            assert!(fixture.needs_reset(RNG), "register {register:#x} address {addr:#x}");
        }
    }
}

#[test]
fn disabled_queue_gets_no_completion() {
    let (mut fixture, mut ring) = start_rng();
    let bufs = [fixture.writable_buffer(1)];
    ring.offer_and_kick(&mut fixture, &bufs);
    fixture.write_register(RNG, reg::QUEUE_SEL, 0);
    fixture.write_register(RNG, reg::QUEUE_READY, 0);
    fixture.apply(&Input::Entropy { slot: RNG, request: 0, bytes: vec![1] });
    assert_eq!(ring.take_used(&fixture), []);
    assert!(!fixture.needs_reset(RNG));
}

#[test]
fn a_queue_set_up_again_starts_from_the_beginning() {
    let (mut fixture, mut ring) = start_rng();
    let buf = fixture.writable_buffer(1);
    for _ in 0..5 {
        _ = ring.offer_and_kick(&mut fixture, &[buf]);
    }
    fixture.write_register(RNG, reg::QUEUE_SEL, 0);
    fixture.write_register(RNG, reg::QUEUE_READY, 0);
    let mut ring = fixture.set_up_queue(RNG, 0, SIZE);
    let head = ring.offer_and_kick(&mut fixture, &[buf]);
    fixture.apply(&Input::Entropy { slot: RNG, request: 5, bytes: vec![1] });
    assert_eq!(ring.take_used(&fixture), [(head, 1)]);
}

#[test]
fn kick_terminates_with_overlapping_rings() {
    // The used ring overlaps the available ring, so returning a chain changes what is available.
    let mut fixture = new_fixture();
    fixture.init_device(super::CONSOLE_SLOT, 2, SIZE);
    fixture.write_register(super::CONSOLE_SLOT, reg::QUEUE_SEL, 1);
    fixture.write_register(super::CONSOLE_SLOT, reg::QUEUE_READY, 0);
    let ring = fixture.set_up_queue(super::CONSOLE_SLOT, 1, SIZE);
    fixture.write_register(super::CONSOLE_SLOT, reg::QUEUE_READY, 0);
    for (register, addr) in
        [(reg::QUEUE_DESC, ring.desc), (reg::QUEUE_AVAIL, ring.avail), (reg::QUEUE_USED, ring.avail)]
    {
        fixture.write_register(super::CONSOLE_SLOT, register, addr as u32);
    }
    fixture.write_register(super::CONSOLE_SLOT, reg::QUEUE_READY, 1);
    let buf = fixture.readable_buffer(b"x");
    for index in 0..SIZE {
        ring.write_desc(&mut fixture.ram, index, buf, 0, 0);
    }
    fixture.ram.write_u16(GuestAddr(ring.avail + 2), 1).unwrap();
    ring.kick(&mut fixture);
    assert!(fixture.take_outputs().len() <= 256);
}
