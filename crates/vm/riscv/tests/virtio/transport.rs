//! Tests of the virtio-mmio transport: registers, feature negotiation and reset (virtio 1.2, 2.1, 2.2, 3.1, 4.2).

use super::harness::driver::*;
use super::{CONSOLE_SLOT, DISK, EMPTY_SLOT, NET, RNG, new_fixture};
use pollux_riscv::board::VIRTIO_BASE;
use pollux_types::{Input, Output};

const OFFERED_FEATURES: u64 = F_VERSION_1 | 1 << 28;

fn negotiate(fixture: &mut BoardFixture, features: u64) -> u32 {
    fixture.write_register(RNG, reg::STATUS, 0);
    fixture.write_register(RNG, reg::STATUS, STATUS_ACKNOWLEDGED);
    for half in [0, 1] {
        fixture.write_register(RNG, reg::DRIVER_FEATURES_SEL, half);
        fixture.write_register(RNG, reg::DRIVER_FEATURES, (features >> (32 * half)) as u32);
    }
    fixture.write_register(RNG, reg::STATUS, STATUS_ACKNOWLEDGED | STATUS_FEATURES_OK);
    fixture.status(RNG)
}

#[test]
fn slots_report_magic_version_and_device_id() {
    let mut fixture = new_fixture();
    for (slot, device) in [(DISK, 2), (NET, 1), (RNG, 4), (CONSOLE_SLOT, 3), (EMPTY_SLOT, 0)] {
        assert_eq!(fixture.read_register(slot, 0), 0x7472_6976, "magic");
        assert_eq!(fixture.read_register(slot, 4), 2, "version");
        assert_eq!(fixture.read_register(slot, reg::DEVICE_ID), device);
    }
}

#[test]
fn registers_need_32_bit_accesses_but_config_space_does_not() {
    let mut fixture = new_fixture();
    for (offset, bytes) in [(0, 1), (0, 2), (0, 8), (1, 4), (2, 4), (0x70, 8)] {
        assert_eq!(fixture.load(VIRTIO_BASE + offset, bytes), None, "{bytes} bytes at {offset:#x}");
        assert_eq!(fixture.store(VIRTIO_BASE + offset, bytes, 0), None);
    }
    for bytes in [1, 2, 4, 8] {
        assert!(fixture.load(VIRTIO_BASE + reg::CONFIG, bytes).is_some());
        assert!(fixture.load(VIRTIO_BASE + 0xff8, bytes).is_some());
        assert!(fixture.store(VIRTIO_BASE + reg::CONFIG, bytes, u64::MAX).is_some());
    }
    assert_eq!(fixture.read_register(DISK, reg::CONFIG), super::DISK_SECTORS as u32, "configuration is read-only");
    assert_eq!(fixture.load(VIRTIO_BASE + 9 * 0x1000, 4), None, "past the last slot");
}

#[test]
fn features_are_accepted_if_they_were_offered() {
    let mut fixture = new_fixture();
    for (features, accepted) in [
        (F_VERSION_1, true),
        (OFFERED_FEATURES, true),
        (0, true),
        (OFFERED_FEATURES & !F_VERSION_1, true),
        (OFFERED_FEATURES | 1, false),
        (OFFERED_FEATURES | 1 << 33, false),
        (OFFERED_FEATURES | 1 << 63, false),
    ] {
        let ok = negotiate(&mut fixture, features) & STATUS_FEATURES_OK != 0;
        assert_eq!(ok, accepted, "features {features:#x}");
    }
}

#[test]
fn feature_bits_above_63_are_ignored() {
    let mut fixture = new_fixture();
    fixture.write_register(RNG, reg::DEVICE_FEATURES_SEL, 2);
    assert_eq!(fixture.read_register(RNG, reg::DEVICE_FEATURES), 0);
    negotiate(&mut fixture, F_VERSION_1);
    fixture.write_register(RNG, reg::STATUS, 0);
    fixture.write_register(RNG, reg::STATUS, STATUS_ACKNOWLEDGED);
    fixture.write_register(RNG, reg::DRIVER_FEATURES_SEL, 1);
    fixture.write_register(RNG, reg::DRIVER_FEATURES, 1);
    fixture.write_register(RNG, reg::DRIVER_FEATURES_SEL, 2);
    fixture.write_register(RNG, reg::DRIVER_FEATURES, 0xffff_ffff);
    fixture.write_register(RNG, reg::STATUS, STATUS_ACKNOWLEDGED | STATUS_FEATURES_OK);
    assert_eq!(fixture.status(RNG), STATUS_ACKNOWLEDGED | STATUS_FEATURES_OK);
}

#[test]
fn features_are_fixed_once_they_are_accepted() {
    let mut fixture = new_fixture();
    negotiate(&mut fixture, F_VERSION_1);
    fixture.write_register(RNG, reg::DRIVER_FEATURES_SEL, 0);
    fixture.write_register(RNG, reg::DRIVER_FEATURES, 0xffff_ffff);
    fixture.write_register(RNG, reg::STATUS, STATUS_RUNNING);
    assert_eq!(fixture.status(RNG), STATUS_RUNNING);
}

#[test]
fn invalid_queue_sizes_are_ignored() {
    let mut fixture = new_fixture();
    assert_eq!(fixture.read_register(RNG, reg::QUEUE_NUM_MAX), 256);
    // An invalid size is ignored, so the queue keeps its reset size, the maximum.
    for size in [0u32, 3, 100, 257, 512, 65536, 0x1_0001, u32::MAX] {
        let mut ring = fixture.init_device(RNG, 1, 256).remove(0);
        fixture.write_register(RNG, reg::QUEUE_READY, 0);
        let new_ring = fixture.set_up_queue(RNG, 0, 256);
        fixture.write_register(RNG, reg::QUEUE_READY, 0);
        fixture.write_register(RNG, reg::QUEUE_NUM, size);
        for (register, addr) in [(0x80, new_ring.desc), (0x90, new_ring.avail), (0xa0, new_ring.used)] {
            fixture.write_register(RNG, register, addr as u32);
        }
        fixture.write_register(RNG, reg::QUEUE_READY, 1);
        let bufs: Vec<Buf> = (0..200).map(|_| fixture.writable_buffer(1)).collect();
        for buf in bufs {
            ring.offer(&mut fixture, &[buf]);
        }
        ring.kick(&mut fixture);
        let requests = fixture.take_outputs();
        assert_eq!(requests.len(), 200, "size {size}");
        // Requests stay in flight across resets, so complete them before the next round.
        for output in requests {
            let Output::EntropyWanted { slot, request, .. } = output else { panic!("{output:?}") };
            fixture.apply(&Input::Entropy { slot, request, bytes: vec![0] });
        }
    }
}

#[test]
fn nonexistent_queues_are_ignored() {
    let mut fixture = new_fixture();
    for (slot, queue) in [(RNG, 1), (RNG, u32::MAX), (NET, 2), (EMPTY_SLOT, 0)] {
        fixture.write_register(slot, reg::QUEUE_SEL, queue);
        assert_eq!(fixture.read_register(slot, reg::QUEUE_NUM_MAX), 0);
        fixture.write_register(slot, reg::QUEUE_READY, 1);
        assert_eq!(fixture.read_register(slot, reg::QUEUE_READY), 0);
    }
    fixture.init_device(NET, 2, 16);
    for queue in [2, 100, u32::MAX] {
        fixture.write_register(NET, reg::QUEUE_NOTIFY, queue);
    }
    assert!(!fixture.needs_reset(NET));
}

#[test]
fn a_queue_in_use_cannot_be_moved() {
    let mut fixture = new_fixture();
    let mut ring = fixture.init_device(RNG, 1, 16).remove(0);
    for (register, value) in [(0x38, 4), (0x80, 0), (0x84, 1), (0x90, 0), (0x94, 1), (0xa0, 0), (0xa4, 1)] {
        fixture.write_register(RNG, register, value);
    }
    let bufs = [fixture.writable_buffer(1)];
    ring.offer_and_kick(&mut fixture, &bufs);
    assert_eq!(fixture.take_outputs().len(), 1);
    assert!(!fixture.needs_reset(RNG));
}

#[test]
fn nothing_happens_before_the_driver_is_ready() {
    let mut fixture = new_fixture();
    let mut ring = fixture.init_device(RNG, 1, 16).remove(0);
    for status in [1, STATUS_ACKNOWLEDGED, STATUS_ACKNOWLEDGED | STATUS_FEATURES_OK] {
        fixture.write_register(RNG, reg::STATUS, status);
        let bufs = [fixture.writable_buffer(1)];
        ring.offer_and_kick(&mut fixture, &bufs);
        assert_eq!(fixture.take_outputs(), []);
    }
    fixture.write_register(RNG, reg::STATUS, STATUS_RUNNING);
    ring.kick(&mut fixture);
    assert_eq!(fixture.take_outputs().len(), 3, "buffers offered earlier are processed");
}

#[test]
fn an_interrupt_stays_until_it_is_acknowledged() {
    let mut fixture = new_fixture();
    let mut rings = fixture.init_device(CONSOLE_SLOT, 2, 16);
    let buf = fixture.readable_buffer(b"x");
    rings[1].offer_and_kick(&mut fixture, &[buf]);
    assert_eq!(fixture.read_register(CONSOLE_SLOT, reg::INTERRUPT_STATUS), INTERRUPT_USED);
    assert!(fixture.is_irq_pending(CONSOLE_SLOT));
    fixture.write_register(CONSOLE_SLOT, reg::INTERRUPT_ACK, INTERRUPT_CONFIG);
    assert_eq!(fixture.read_register(CONSOLE_SLOT, reg::INTERRUPT_STATUS), INTERRUPT_USED);
    fixture.write_register(CONSOLE_SLOT, reg::INTERRUPT_ACK, INTERRUPT_USED);
    assert_eq!(fixture.read_register(CONSOLE_SLOT, reg::INTERRUPT_STATUS), 0);
}

#[test]
fn a_driver_that_polls_is_not_interrupted() {
    let mut fixture = new_fixture();
    let mut rings = fixture.init_device(CONSOLE_SLOT, 2, 16);
    let buf = fixture.readable_buffer(b"x");
    fixture.ram.write_u16(pollux_types::GuestAddr(rings[1].avail), 1).unwrap();
    rings[1].offer_and_kick(&mut fixture, &[buf]);
    assert_eq!(rings[1].take_used(&fixture).len(), 1);
    assert_eq!(fixture.read_register(CONSOLE_SLOT, reg::INTERRUPT_STATUS), 0);
}

#[test]
fn a_reset_leaves_a_device_as_it_was_at_power_on() {
    let mut fixture = new_fixture();
    let fresh = fixture.board.save();
    for (slot, queues) in [(DISK, 1), (NET, 2), (RNG, 1), (CONSOLE_SLOT, 2)] {
        let mut rings = fixture.init_device(slot, queues, 16);
        rings[0].offer_head(&mut fixture.ram, 999);
        rings[0].kick(&mut fixture);
        fixture.write_register(slot, reg::STATUS, 0);
        assert_eq!((fixture.status(slot), fixture.read_register(slot, reg::INTERRUPT_STATUS)), (0, 0));
        // A device reset does not clear the selectors.
        for selector in [reg::DEVICE_FEATURES_SEL, reg::DRIVER_FEATURES_SEL, reg::QUEUE_SEL] {
            fixture.write_register(slot, selector, 0);
        }
    }
    let section = |sections: &[(u16, u16, Vec<u8>)]| sections.last().unwrap().2.clone();
    assert_eq!(section(&fixture.board.save()), section(&fresh));
}

#[test]
fn needs_reset_persists_until_reset() {
    let mut fixture = new_fixture();
    let mut ring = fixture.init_device(RNG, 1, 16).remove(0);
    ring.offer_head(&mut fixture.ram, 999);
    ring.kick(&mut fixture);
    assert!(fixture.needs_reset(RNG));
    fixture.write_register(RNG, reg::STATUS, STATUS_RUNNING);
    assert_eq!(fixture.status(RNG), STATUS_RUNNING | STATUS_NEEDS_RESET);
    let bufs = [fixture.writable_buffer(1)];
    ring.offer_and_kick(&mut fixture, &bufs);
    assert_eq!(fixture.take_outputs(), []);
    let mut ring = fixture.init_device(RNG, 1, 16).remove(0);
    ring.offer_and_kick(&mut fixture, &bufs);
    assert_eq!(fixture.take_outputs().len(), 1);
}

#[test]
fn driver_cannot_set_needs_reset() {
    let mut fixture = new_fixture();
    fixture.write_register(RNG, reg::STATUS, STATUS_ACKNOWLEDGED | STATUS_NEEDS_RESET);
    assert_eq!(fixture.status(RNG), STATUS_ACKNOWLEDGED);
}
