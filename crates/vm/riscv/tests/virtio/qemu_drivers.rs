//! Tests with minimal drivers written for QEMU's `virt` board: xv6-riscv's disk driver (`virtio_disk.c`,
//! which requires QEMU's vendor ID and negotiates only the low 32 feature bits) and a similar network driver.

use super::harness::driver::*;
use super::{DISK, NET, new_fixture};
use pollux_types::{DiskOp, Input, Output};

/// Features that xv6-riscv's driver declines: read-only, SCSI, configurable writeback, multiqueue, any
/// layout, indirect descriptors and event indices.
const DECLINED_FEATURES: u32 = 1 << 5 | 1 << 7 | 1 << 11 | 1 << 12 | 1 << 27 | 1 << 28 | 1 << 29;

/// Initializes a device like such a driver: it never writes a feature selector, so it never accepts
/// VERSION_1.
fn init_legacy_driver(fixture: &mut BoardFixture, slot: u8, queues: u32) -> Vec<Ring> {
    for status in [0, 1, 3] {
        fixture.write_register(slot, reg::STATUS, status);
    }
    let features = fixture.read_register(slot, reg::DEVICE_FEATURES) & !DECLINED_FEATURES;
    fixture.write_register(slot, reg::DRIVER_FEATURES, features);
    fixture.write_register(slot, reg::STATUS, 3 | STATUS_FEATURES_OK);
    assert_ne!(fixture.status(slot) & STATUS_FEATURES_OK, 0, "the device accepts the driver's features");
    let rings = (0..queues)
        .map(|queue| {
            fixture.write_register(slot, reg::QUEUE_SEL, queue);
            assert_eq!(fixture.read_register(slot, reg::QUEUE_READY), 0, "the queue is not in use yet");
            assert!(fixture.read_register(slot, reg::QUEUE_NUM_MAX) >= 8);
            fixture.set_up_queue(slot, queue, 8)
        })
        .collect();
    fixture.write_register(slot, reg::STATUS, 3 | STATUS_FEATURES_OK | 4);
    rings
}

#[test]
fn xv6_disk_driver_works() {
    let mut fixture = new_fixture();
    let identity = [0, 4, 8, 0xc].map(|register| fixture.read_register(DISK, register));
    assert_eq!(identity, [0x7472_6976, 2, 2, 0x554d_4551]);
    let mut ring = init_legacy_driver(&mut fixture, DISK, 1).remove(0);
    for write in [true, false] {
        let mut header = [0; 16];
        header[0] = u8::from(write);
        header[8] = 2;
        let data = if write { fixture.readable_buffer(&[7; 1024]) } else { fixture.writable_buffer(1024) };
        let bufs = [fixture.readable_buffer(&header), data, fixture.writable_buffer(1)];
        let head = ring.offer_and_kick(&mut fixture, &bufs);
        let (request, op) = fixture.take_disk_requests().remove(0);
        match op {
            DiskOp::Write { offset: 1024, data } if write => assert_eq!(data, [7; 1024]),
            DiskOp::Read { offset: 1024, len: 1024 } if !write => {}
            op => panic!("unexpected request {op:?}"),
        }
        let response_data = if write { vec![] } else { vec![9; 1024] };
        fixture.complete_disk_request(DISK, request, &response_data);
        assert_eq!(fixture.buffer_contents(bufs[2]), [0], "the request completes with status OK");
        assert!(ring.take_used(&fixture).iter().any(|(used, _)| *used == head));
        // The handler acknowledges only the bits that it has read.
        let interrupt_status = fixture.read_register(DISK, reg::INTERRUPT_STATUS);
        fixture.write_register(DISK, reg::INTERRUPT_ACK, interrupt_status & 3);
        assert_eq!(fixture.read_register(DISK, reg::INTERRUPT_STATUS), 0);
    }
}

#[test]
fn legacy_net_driver_gets_short_header() {
    let mut fixture = new_fixture();
    let mut rings = init_legacy_driver(&mut fixture, NET, 2);
    let frame: Vec<u8> = (0..60).collect();
    let buf = fixture.writable_buffer(10 + 60);
    rings[0].offer_and_kick(&mut fixture, &[buf]);
    fixture.apply(&Input::Packet { slot: NET, frame: frame.clone() });
    assert_eq!(fixture.buffer_contents(buf), [&[0; 10][..], &frame].concat());
    let tx_buffer = fixture.readable_buffer(&[&[0; 10][..], &frame].concat());
    rings[1].offer_and_kick(&mut fixture, &[tx_buffer]);
    assert_eq!(fixture.take_outputs(), [Output::Packet { slot: NET, frame }]);
}
