//! Tests of the block device (virtio 1.2, 5.2).

use super::harness::driver::*;
use super::{DISK, DISK_SECTORS, READ_ONLY_DISK, new_fixture};
use pollux_riscv::DeviceConfig;
use pollux_types::{DiskOp, DiskStatus, Input};

const IN: u32 = 0;
const OUT: u32 = 1;
const FLUSH: u32 = 4;
const GET_ID: u32 = 8;
const OK: u8 = 0;
const IOERR: u8 = 1;
const UNSUPP: u8 = 2;
const DISCARD: u32 = 11;
const WRITE_ZEROES: u32 = 13;
const MIB_SECTORS: u32 = 2048;
/// Fill byte of a buffer that the device has not written.
const UNTOUCHED: u8 = 0xee;

fn header(kind: u32, sector: u64) -> Vec<u8> {
    [&kind.to_le_bytes()[..], &[0; 4], &sector.to_le_bytes()].concat()
}

fn sectors(count: usize, byte: u8) -> Vec<u8> {
    vec![byte; count * 512]
}

/// An initialized disk with one queue.
struct TestDisk {
    fixture: BoardFixture,
    ring: Ring,
}

impl TestDisk {
    fn new() -> Self {
        let mut fixture = new_fixture();
        let ring = fixture.init_device(DISK, 1, 256).remove(0);
        Self { fixture, ring }
    }

    /// Submits a request as one readable and one writable buffer. Returns the writable one.
    fn submit(&mut self, readable: &[u8], writable: u32) -> Buf {
        let bufs = [self.fixture.readable_buffer(readable), self.fixture.writable_buffer(writable)];
        self.ring.offer_and_kick(&mut self.fixture, &bufs);
        bufs[1]
    }

    fn write(&mut self, sector: u64, data: &[u8]) -> Buf {
        self.submit(&[&header(OUT, sector), data].concat(), 1)
    }

    fn read(&mut self, sector: u64, count: u32) -> Buf {
        self.submit(&header(IN, sector), count * 512 + 1)
    }

    fn flush(&mut self) -> Buf {
        self.submit(&header(FLUSH, 0), 1)
    }

    /// Returns the IDs of the requests issued to the host since the last call.
    fn take_issued(&mut self) -> Vec<u64> {
        self.fixture.take_disk_requests().into_iter().map(|(request, _)| request).collect()
    }

    fn complete(&mut self, request: u64, data: &[u8]) {
        self.fixture.complete_disk_request(DISK, request, data);
    }

    fn status(&self, response: Buf) -> u8 {
        *self.fixture.buffer_contents(response).last().unwrap()
    }

    /// Submits a request that must fail without reaching the host. Returns its status.
    fn submit_invalid(&mut self, readable: &[u8], writable: u32) -> u8 {
        let response = self.submit(readable, writable);
        assert_eq!(self.take_issued(), []);
        assert_eq!(self.ring.take_used(&self.fixture).len(), 1);
        self.status(response)
    }
}

#[test]
fn config_space_reports_size_and_limits() {
    let mut fixture = new_fixture();
    assert_eq!(fixture.read_register(DISK, reg::CONFIG), DISK_SECTORS as u32);
    assert_eq!(fixture.read_register(DISK, reg::CONFIG + 12), 126, "seg_max");
    assert_eq!(fixture.read_register(DISK, reg::CONFIG + 20), 512, "blk_size");
    for (slot, read_only) in [(DISK, 0), (READ_ONLY_DISK, 1)] {
        fixture.write_register(slot, reg::DEVICE_FEATURES_SEL, 0);
        assert_eq!(fixture.read_register(slot, reg::DEVICE_FEATURES) >> 5 & 1, read_only);
        assert_eq!(fixture.read_register(slot, reg::DEVICE_FEATURES) >> 9 & 1, 1, "flush");
        let zeroing = fixture.read_register(slot, reg::DEVICE_FEATURES) >> 13 & 3;
        assert_eq!(zeroing, if read_only == 1 { 0 } else { 3 }, "discard, write zeroes");
    }
    let limits: Vec<u32> = (36..60).step_by(4).map(|at| fixture.read_register(DISK, reg::CONFIG + at)).collect();
    assert_eq!(
        limits,
        [64 * MIB_SECTORS, 1, 1, 64 * MIB_SECTORS, 1, 1],
        "discard and write-zeroes limits: max sectors, max segments, alignment, may_unmap"
    );
}

#[test]
fn write_accepts_any_segment_layout() {
    let mut disk = TestDisk::new();
    let data: Vec<u8> = (0..1024u32).map(|i| i as u8).collect();
    let head = header(OUT, 3);
    // The device must accept any segment layout (2.6.4), so even the header may be split.
    let parts = [&head[..5], &head[5..], &data[..1], &data[1..1000], &[], &data[1000..]];
    let mut bufs: Vec<Buf> = parts.iter().map(|part| disk.fixture.readable_buffer(part)).collect();
    let response = disk.fixture.writable_buffer(1);
    bufs.push(response);
    let head = disk.ring.offer_and_kick(&mut disk.fixture, &bufs);
    assert_eq!(disk.fixture.take_disk_requests(), [(0, DiskOp::Write { offset: 3 * 512, data })]);
    assert_eq!(disk.status(response), UNTOUCHED);
    disk.complete(0, &[]);
    assert_eq!(disk.ring.take_used(&disk.fixture), [(head, 1)]);
    assert_eq!(disk.status(response), OK);
}

#[test]
fn read_scatters_data_then_status() {
    let mut disk = TestDisk::new();
    let bufs = [
        disk.fixture.readable_buffer(&header(IN, 7)),
        disk.fixture.writable_buffer(500),
        disk.fixture.writable_buffer(0),
        disk.fixture.writable_buffer(12),
        disk.fixture.writable_buffer(1),
    ];
    let head = disk.ring.offer_and_kick(&mut disk.fixture, &bufs);
    assert_eq!(disk.fixture.take_disk_requests(), [(0, DiskOp::Read { offset: 7 * 512, len: 512 })]);
    let data: Vec<u8> = (0..512u32).map(|i| (i / 3) as u8).collect();
    disk.complete(0, &data);
    assert_eq!(disk.ring.take_used(&disk.fixture), [(head, 513)]);
    let parts: Vec<u8> = bufs[1..].iter().flat_map(|buf| disk.fixture.buffer_contents(*buf).to_vec()).collect();
    assert_eq!(parts, [&data[..], &[OK]].concat());
}

#[test]
fn write_data_is_copied_at_kick() {
    let mut disk = TestDisk::new();
    let bufs = [
        disk.fixture.readable_buffer(&header(OUT, 0)),
        disk.fixture.readable_buffer(&sectors(1, 1)),
        disk.fixture.writable_buffer(1),
    ];
    disk.ring.offer_and_kick(&mut disk.fixture, &bufs);
    // Changing the buffer after the kick has no effect.
    disk.fixture.ram.write(pollux_types::GuestAddr(bufs[1].addr), &sectors(1, 2)).unwrap();
    assert_eq!(disk.fixture.take_disk_requests(), [(0, DiskOp::Write { offset: 0, data: sectors(1, 1) })]);
}

#[test]
fn disjoint_requests_complete_in_any_order() {
    let mut disk = TestDisk::new();
    let responses = [disk.write(0, &sectors(2, 1)), disk.read(2, 1), disk.write(3, &sectors(1, 2))];
    assert_eq!(disk.take_issued(), [0, 1, 2]);
    assert_eq!(disk.fixture.board.pending_requests().len(), 3);
    for request in [2, 0] {
        disk.complete(request, &[]);
    }
    disk.complete(1, &sectors(1, 9));
    let heads: Vec<u16> = disk.ring.take_used(&disk.fixture).iter().map(|used| used.0).collect();
    assert_eq!(heads, [4, 0, 2]);
    assert!(responses.iter().all(|response| disk.status(*response) == OK));
    assert_eq!(disk.fixture.board.pending_requests(), []);
}

#[test]
fn overlapping_requests_are_serialised_in_the_drivers_order() {
    let mut disk = TestDisk::new();
    disk.write(10, &sectors(2, 1));
    disk.read(11, 2); // overlaps the write's second sector
    disk.write(12, &sectors(1, 2)); // overlaps the read
    disk.read(10, 1); // overlaps the first write, but not the second
    assert_eq!(disk.take_issued(), [0]);
    assert_eq!(disk.fixture.board.pending_requests().len(), 1, "the others have not been issued");
    disk.complete(0, &[]);
    assert_eq!(disk.take_issued(), [1, 3]);
    disk.complete(1, &sectors(2, 1));
    assert_eq!(disk.take_issued(), [2]);
}

#[test]
fn adjacent_writes_are_concurrent() {
    let mut disk = TestDisk::new();
    for sector in [5, 6, 4, 0, 2] {
        disk.write(sector, &sectors(if sector == 2 { 2 } else { 1 }, 1));
    }
    assert_eq!(disk.take_issued(), [0, 1, 2, 3, 4]);
}

#[test]
fn reads_of_the_same_sectors_do_not_wait_for_each_other() {
    let mut disk = TestDisk::new();
    disk.read(5, 4);
    disk.read(5, 4);
    assert_eq!(disk.take_issued(), [0, 1]);
}

#[test]
fn flush_waits_only_for_earlier_writes() {
    let mut disk = TestDisk::new();
    disk.write(0, &sectors(1, 1));
    disk.read(9, 1);
    let flush = disk.flush();
    disk.write(5, &sectors(1, 2));
    assert_eq!(disk.take_issued(), [0, 1, 3]);
    disk.complete(3, &[]);
    assert_eq!(disk.take_issued(), [], "the flush does not wait for a later write");
    disk.complete(0, &[]);
    assert_eq!(disk.fixture.take_disk_requests(), [(2, DiskOp::Flush)]);
    disk.complete(2, &[]);
    assert_eq!(disk.status(flush), OK);
}

#[test]
fn invalid_requests_return_error_status() {
    let mut disk = TestDisk::new();
    for kind in [2, 3, 5, 12, 14, u32::MAX] {
        assert_eq!(disk.submit_invalid(&header(kind, 0), 1), UNSUPP, "kind {kind}");
    }
    assert_eq!(disk.submit_invalid(&[&header(OUT, 0)[..], &[0; 511]].concat(), 1), IOERR, "not whole sectors");
    assert_eq!(disk.submit_invalid(&header(IN, 0), 512), IOERR, "no space for the status after the sector");
    assert_eq!(disk.submit_invalid(&header(OUT, 0), 1), IOERR, "nothing to write");
    assert_eq!(disk.submit_invalid(&header(IN, 0), 1), IOERR, "nothing to read");
    assert!(!disk.fixture.needs_reset(DISK));
}

/// Builds a discard or write-zeroes request.
fn zero_request(kind: u32, sector: u64, sectors: u32, flags: u32) -> Vec<u8> {
    [&header(kind, 0)[..], &sector.to_le_bytes(), &sectors.to_le_bytes(), &flags.to_le_bytes()].concat()
}

#[test]
fn discard_and_write_zeroes_issue_zero_op() {
    for (kind, flags, unmap) in [(DISCARD, 0, true), (WRITE_ZEROES, 0, false), (WRITE_ZEROES, 1, true)] {
        let mut disk = TestDisk::new();
        let response = disk.submit(&zero_request(kind, 8, 16, flags), 1);
        let expected = DiskOp::Zero { offset: 8 * 512, len: 16 * 512, unmap };
        assert_eq!(disk.fixture.take_disk_requests(), [(0, expected)]);
        disk.complete(0, &[]);
        assert_eq!(disk.status(response), OK);
    }
}

#[test]
fn zero_requests_are_ordered_like_writes() {
    let mut disk = TestDisk::new();
    disk.submit(&zero_request(DISCARD, 8, 16, 0), 1);
    disk.write(23, &sectors(1, 1));
    disk.read(8, 1);
    disk.write(24, &sectors(1, 1));
    disk.flush();
    assert_eq!(disk.take_issued(), [0, 3]);
    disk.fixture.save_and_restore();
    disk.complete(0, &[]);
    assert_eq!(disk.take_issued(), [1, 2]);
    disk.submit(&zero_request(WRITE_ZEROES, 8, 1, 0), 1);
    assert_eq!(disk.take_issued(), [], "the read is still in flight");
}

#[test]
fn invalid_zero_requests_return_error_status() {
    let mut disk = TestDisk::new();
    assert_eq!(disk.submit_invalid(&zero_request(DISCARD, 0, 1, 1), 1), UNSUPP, "a discard accepts no flags");
    assert_eq!(disk.submit_invalid(&zero_request(WRITE_ZEROES, 0, 1, 2), 1), UNSUPP);
    assert_eq!(disk.submit_invalid(&zero_request(DISCARD, 0, 0, 0), 1), IOERR, "the range is empty");
    assert_eq!(disk.submit_invalid(&zero_request(DISCARD, DISK_SECTORS - 1, 2, 0), 1), IOERR, "beyond the end");
    assert_eq!(disk.submit_invalid(&zero_request(DISCARD, u64::MAX, 2, 0), 1), IOERR);
    assert_eq!(disk.submit_invalid(&zero_request(DISCARD, 0, u32::MAX, 0), 1), IOERR);
    assert_eq!(disk.submit_invalid(&header(DISCARD, 0), 1), IOERR, "no segment");
    let two_segments = [zero_request(DISCARD, 0, 1, 0), vec![0; 16]].concat();
    assert_eq!(disk.submit_invalid(&two_segments, 1), IOERR, "two segments");
    let mut fixture = new_fixture();
    let mut ring = fixture.init_device(READ_ONLY_DISK, 1, 64).remove(0);
    let bufs = [fixture.readable_buffer(&zero_request(DISCARD, 0, 1, 0)), fixture.writable_buffer(1)];
    ring.offer_and_kick(&mut fixture, &bufs);
    assert_eq!(fixture.buffer_contents(bufs[1]), [IOERR], "a read-only disk rejects a discard");
}

#[test]
fn no_request_reaches_beyond_the_disks_end() {
    let mut disk = TestDisk::new();
    let last = DISK_SECTORS - 1;
    for sector in [DISK_SECTORS, u64::MAX, u64::MAX / 512, 1 << 55, (1 << 55) + 1] {
        assert_eq!(disk.submit_invalid(&header(IN, sector), 513), IOERR, "sector {sector}");
        assert_eq!(disk.submit_invalid(&[&header(OUT, sector)[..], &[0; 512]].concat(), 1), IOERR);
    }
    assert_eq!(disk.submit_invalid(&header(IN, last), 1025), IOERR, "the second sector is beyond the end");
    disk.read(last, 1);
    assert_eq!(disk.take_issued(), [0]);
}

#[test]
fn a_read_only_disk_refuses_writes_and_serves_reads() {
    let mut fixture = new_fixture();
    let mut ring = fixture.init_device(READ_ONLY_DISK, 1, 64).remove(0);
    let bufs = [fixture.readable_buffer(&[&header(OUT, 0)[..], &[0; 512]].concat()), fixture.writable_buffer(1)];
    ring.offer_and_kick(&mut fixture, &bufs);
    assert_eq!(fixture.buffer_contents(bufs[1]), [IOERR]);
    let bufs = [fixture.readable_buffer(&header(IN, 0)), fixture.writable_buffer(513)];
    ring.offer_and_kick(&mut fixture, &bufs);
    assert_eq!(fixture.take_disk_requests(), [(0, DiskOp::Read { offset: 0, len: 512 })]);
}

#[test]
fn serial_is_zero_padded_or_truncated() {
    let mut disk = TestDisk::new();
    let response = disk.submit(&header(GET_ID, 0), 21);
    assert_eq!(disk.fixture.buffer_contents(response), b"a serial\0\0\0\0\0\0\0\0\0\0\0\0\0");
    let response = disk.submit(&header(GET_ID, 0), 4);
    assert_eq!(disk.fixture.buffer_contents(response), b"a s\0");
    // A serial that fills the field has no trailing NUL (5.2.6.1).
    let serial = "0123456789abcdefghijklmnop".to_owned();
    let mut fixture = BoardFixture::new(vec![DeviceConfig::Block { bytes: 512, read_only: false, serial }]);
    let mut ring = fixture.init_device(DISK, 1, 4).remove(0);
    let bufs = [fixture.readable_buffer(&header(GET_ID, 0)), fixture.writable_buffer(21)];
    ring.offer_and_kick(&mut fixture, &bufs);
    assert_eq!(fixture.buffer_contents(bufs[1]), b"0123456789abcdefghij\0");
}

#[test]
fn missing_header_or_status_needs_reset() {
    for (readable, writable) in [(16, 0), (15, 1), (0, 1), (600, 0)] {
        let mut disk = TestDisk::new();
        let bufs = [disk.fixture.readable_buffer(&vec![0; readable]), disk.fixture.writable_buffer(writable)];
        disk.ring.offer_and_kick(&mut disk.fixture, &bufs);
        assert!(disk.fixture.needs_reset(DISK), "{readable} bytes to read, {writable} to write");
        assert_eq!(disk.take_issued(), []);
    }
}

#[test]
fn unexpected_completions_are_ignored() {
    let mut disk = TestDisk::new();
    let first = disk.read(0, 1);
    disk.write(0, &sectors(1, 1));
    assert_eq!(disk.take_issued(), [0]);
    // Complete a request that has not been issued, and two that do not exist.
    for request in [1, 2, u64::MAX] {
        disk.complete(request, &[]);
    }
    assert_eq!(disk.ring.take_used(&disk.fixture), []);
    disk.complete(0, &sectors(1, 5));
    assert_eq!(disk.fixture.buffer_contents(first)[..512], sectors(1, 5));
    disk.complete(0, &sectors(1, 6));
    assert_eq!(disk.fixture.buffer_contents(first)[..512], sectors(1, 5), "a duplicate completion is ignored");
    assert_eq!(disk.ring.take_used(&disk.fixture).len(), 1);
}

#[test]
fn failed_or_wrong_length_completion_is_io_error() {
    let mut disk = TestDisk::new();
    for (status, len) in
        [(DiskStatus::IoError, 0), (DiskStatus::IoError, 512), (DiskStatus::Ok, 511), (DiskStatus::Ok, 513)]
    {
        let response = disk.read(0, 1);
        let request = disk.take_issued()[0];
        disk.fixture.apply(&Input::DiskDone { slot: DISK, request, status, data: vec![1; len] });
        assert_eq!(disk.status(response), IOERR);
        assert!(disk.fixture.buffer_contents(response)[..512].iter().all(|byte| *byte == UNTOUCHED));
        assert_eq!(disk.ring.take_used(&disk.fixture)[0].1, 1);
    }
}

#[test]
fn reset_keeps_issued_requests_and_never_reuses_ids() {
    let mut disk = TestDisk::new();
    let old_response = disk.read(0, 1);
    disk.write(0, &sectors(1, 1));
    assert_eq!(disk.take_issued(), [0]);
    disk.ring = disk.fixture.init_device(DISK, 1, 64).remove(0);
    assert_eq!(disk.fixture.board.pending_requests().len(), 1, "the unissued request is dropped");
    disk.complete(0, &sectors(1, 7));
    assert_eq!(disk.fixture.board.pending_requests(), []);
    assert!(
        disk.fixture.buffer_contents(old_response).iter().all(|byte| *byte == UNTOUCHED),
        "a completion from before the reset writes nothing"
    );
    assert_eq!(disk.ring.take_used(&disk.fixture), []);
    let new_response = disk.read(0, 1);
    assert_eq!(disk.take_issued(), [2]);
    disk.complete(0, &sectors(1, 7));
    assert_eq!(disk.status(new_response), UNTOUCHED);
    disk.complete(2, &sectors(1, 8));
    assert_eq!(disk.status(new_response), OK);
}

#[test]
fn reset_does_not_bypass_in_flight_limits() {
    let mut disk = TestDisk::new();
    let read = disk.fixture.readable_buffer(&header(IN, 0));
    let mib = disk.fixture.writable_buffer(1 << 20);
    let flush = disk.fixture.readable_buffer(&header(FLUSH, 0));
    let status = disk.fixture.writable_buffer(1);
    let sixteen_mib = [&[read][..], &[mib; 16], &[status]].concat();
    let mut issued_count = 0;
    for _ in 0..10 {
        for _ in 0..6 {
            _ = disk.ring.offer(&mut disk.fixture, &sixteen_mib);
        }
        disk.ring.kick(&mut disk.fixture);
        issued_count += disk.take_issued().len();
        disk.ring = disk.fixture.init_device(DISK, 1, 256).remove(0);
    }
    assert_eq!(issued_count, 1, "the 16 MiB limit holds across resets");
    disk.complete(0, &vec![7; 16 << 20]);
    assert_eq!(disk.fixture.board.pending_requests(), []);
    assert!(disk.fixture.buffer_contents(mib).iter().all(|byte| *byte == UNTOUCHED));
    let mut issued_count = 0;
    for _ in 0..10 {
        for _ in 0..100 {
            _ = disk.ring.offer(&mut disk.fixture, &[flush, status]);
        }
        disk.ring.kick(&mut disk.fixture);
        issued_count += disk.take_issued().len();
        disk.ring = disk.fixture.init_device(DISK, 1, 256).remove(0);
    }
    assert_eq!(issued_count, 256, "requests without data are counted, too");
}

#[test]
fn request_issued_before_reset_still_orders_later_ones() {
    let mut disk = TestDisk::new();
    disk.write(3, &sectors(1, 1));
    assert_eq!(disk.take_issued(), [0]);
    disk.ring = disk.fixture.init_device(DISK, 1, 64).remove(0);
    disk.write(3, &sectors(1, 2));
    disk.write(9, &sectors(1, 3));
    assert_eq!(disk.take_issued(), [2], "a write to the same sector waits for the one in flight");
    disk.fixture.save_and_restore();
    disk.complete(0, &[]);
    assert_eq!(disk.take_issued(), [1]);
    assert_eq!(disk.ring.take_used(&disk.fixture), []);
}

#[test]
fn completion_without_driver_retires_request() {
    let mut disk = TestDisk::new();
    disk.write(3, &sectors(1, 1));
    disk.fixture.write_register(DISK, reg::STATUS, 0);
    disk.complete(0, &[]);
    assert_eq!(disk.fixture.board.pending_requests(), []);
    disk.ring = disk.fixture.init_device(DISK, 1, 64).remove(0);
    disk.write(3, &sectors(1, 1));
    disk.ring.offer_head(&mut disk.fixture.ram, 60_000);
    disk.ring.kick(&mut disk.fixture);
    assert!(disk.fixture.needs_reset(DISK));
    disk.complete(1, &[]);
    assert_eq!(disk.fixture.board.pending_requests(), []);
}

#[test]
fn excess_requests_wait_in_queue() {
    // Segments may share memory, so a small guest can make large requests.
    let mut disk = TestDisk::new();
    let head = disk.fixture.readable_buffer(&header(IN, 0));
    let mib = disk.fixture.writable_buffer(1 << 20);
    let read_chain = [&[head][..], &[mib; 4], &[disk.fixture.writable_buffer(1)]].concat();
    for _ in 0..6 {
        _ = disk.ring.offer(&mut disk.fixture, &read_chain);
    }
    disk.ring.kick(&mut disk.fixture);
    assert_eq!(disk.take_issued(), [0, 1, 2, 3], "4 MiB each, 16 MiB in all");
    disk.ring.kick(&mut disk.fixture);
    assert_eq!(disk.take_issued(), []);
    disk.complete(2, &vec![7; 4 << 20]);
    assert_eq!(disk.take_issued(), [4], "a completion admits the next request without a kick");
    assert_eq!(disk.fixture.buffer_contents(mib), vec![7; 1 << 20]);
}

#[test]
fn oversized_request_fails() {
    let mut disk = TestDisk::new();
    let head = disk.fixture.readable_buffer(&header(IN, 0));
    let mib = disk.fixture.writable_buffer(1 << 20);
    let response = disk.fixture.writable_buffer(513);
    disk.ring.offer_and_kick(&mut disk.fixture, &[&[head][..], &[mib; 16], &[response]].concat());
    assert_eq!((disk.take_issued(), disk.status(response)), (vec![], IOERR));
}

#[test]
fn pending_requests_survive_snapshot() {
    let mut disk = TestDisk::new();
    let responses = [disk.write(0, &sectors(1, 1)), disk.read(0, 1)];
    disk.take_issued();
    let pending = disk.fixture.board.pending_requests();
    disk.fixture.save_and_restore();
    assert_eq!(disk.fixture.board.pending_requests(), pending);
    disk.complete(0, &[]);
    assert_eq!(disk.take_issued(), [1]);
    disk.complete(1, &sectors(1, 1));
    assert_eq!(responses.map(|response| disk.status(response)), [OK, OK]);
}
