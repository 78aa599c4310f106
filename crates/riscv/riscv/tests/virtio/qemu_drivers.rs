//! Tests with minimal drivers written for QEMU's `virt` board: xv6-riscv's disk driver (`virtio_disk.c`,
//! which requires QEMU's vendor ID and negotiates only the low 32 feature bits) and a similar network driver.

use super::world::driver::*;
use super::{DISK, NET, bench};
use pollux_types::{DiskOp, Input, Output};

/// Features that xv6-riscv's driver declines: read-only, SCSI, configurable writeback, multiqueue, any
/// layout, indirect descriptors and event indices.
const DECLINED_FEATURES: u32 = 1 << 5 | 1 << 7 | 1 << 11 | 1 << 12 | 1 << 27 | 1 << 28 | 1 << 29;

/// Initializes a device like such a driver: it never writes a feature selector, so it never accepts
/// VERSION_1.
fn start(bench: &mut Bench, slot: u8, queues: u32) -> Vec<Ring> {
    for status in [0, 1, 3] {
        bench.set(slot, reg::STATUS, status);
    }
    let features = bench.get(slot, reg::DEVICE_FEATURES) & !DECLINED_FEATURES;
    bench.set(slot, reg::DRIVER_FEATURES, features);
    bench.set(slot, reg::STATUS, 3 | STATUS_FEATURES_OK);
    assert_ne!(bench.status(slot) & STATUS_FEATURES_OK, 0, "its features are accepted");
    let rings = (0..queues)
        .map(|queue| {
            bench.set(slot, reg::QUEUE_SEL, queue);
            assert_eq!(bench.get(slot, reg::QUEUE_READY), 0, "not in use");
            assert!(bench.get(slot, reg::QUEUE_NUM_MAX) >= 8);
            bench.set_up(slot, queue, 8)
        })
        .collect();
    bench.set(slot, reg::STATUS, 3 | STATUS_FEATURES_OK | 4);
    rings
}

#[test]
fn xv6_disk_driver_works() {
    let mut bench = bench();
    let identity = [0, 4, 8, 0xc].map(|register| bench.get(DISK, register));
    assert_eq!(identity, [0x7472_6976, 2, 2, 0x554d_4551]);
    let mut ring = start(&mut bench, DISK, 1).remove(0);
    for write in [true, false] {
        let mut header = [0; 16];
        (header[0], header[8]) = (u8::from(write), 2);
        let data = if write { bench.full(&[7; 1024]) } else { bench.empty(1024) };
        let bufs = [bench.full(&header), data, bench.empty(1)];
        let head = ring.offer_and_kick(&mut bench, &bufs);
        let (request, op) = bench.disk_requests().remove(0);
        match op {
            DiskOp::Write { offset: 1024, data } if write => assert_eq!(data, [7; 1024]),
            DiskOp::Read { offset: 1024, len: 1024 } if !write => {}
            op => panic!("unexpected request {op:?}"),
        }
        let back = if write { vec![] } else { vec![9; 1024] };
        bench.disk_done(DISK, request, &back);
        assert_eq!(bench.bytes(bufs[2]), [0], "done well");
        assert!(ring.take_used(&bench).iter().any(|(used, _)| *used == head));
        // The handler acknowledges only the bits that it has read.
        let interrupt_status = bench.get(DISK, reg::INTERRUPT_STATUS);
        bench.set(DISK, reg::INTERRUPT_ACK, interrupt_status & 3);
        assert_eq!(bench.get(DISK, reg::INTERRUPT_STATUS), 0);
    }
}

#[test]
fn legacy_net_driver_gets_short_header() {
    let mut bench = bench();
    let mut rings = start(&mut bench, NET, 2);
    let frame: Vec<u8> = (0..60).collect();
    let buf = bench.empty(10 + 60);
    rings[0].offer_and_kick(&mut bench, &[buf]);
    bench.apply(&Input::Packet { slot: NET, frame: frame.clone() });
    assert_eq!(bench.bytes(buf), [&[0; 10][..], &frame].concat());
    let out = bench.full(&[&[0; 10][..], &frame].concat());
    rings[1].offer_and_kick(&mut bench, &[out]);
    assert_eq!(bench.outputs(), [Output::Packet { slot: NET, frame }]);
}
