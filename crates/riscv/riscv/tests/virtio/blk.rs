//! Tests of the block device (virtio 1.2, 5.2).

use super::world::driver::*;
use super::{DISK, DISK_SECTORS, READ_ONLY, bench};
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
struct Disk {
    bench: Bench,
    ring: Ring,
}

impl Disk {
    fn new() -> Self {
        let mut bench = bench();
        let ring = bench.start(DISK, 1, 256).remove(0);
        Self { bench, ring }
    }

    /// Submits a request as one readable and one writable buffer. Returns the writable one.
    fn submit(&mut self, readable: &[u8], writable: u32) -> Buf {
        let bufs = [self.bench.full(readable), self.bench.empty(writable)];
        self.ring.offer_and_kick(&mut self.bench, &bufs);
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
    fn issued(&mut self) -> Vec<u64> {
        self.bench.disk_requests().into_iter().map(|(request, _)| request).collect()
    }

    fn done(&mut self, request: u64, data: &[u8]) {
        self.bench.disk_done(DISK, request, data);
    }

    fn status(&self, response: Buf) -> u8 {
        *self.bench.bytes(response).last().unwrap()
    }

    /// Submits a request that must fail without reaching the host. Returns its status.
    fn refused(&mut self, readable: &[u8], writable: u32) -> u8 {
        let response = self.submit(readable, writable);
        assert_eq!(self.issued(), []);
        assert_eq!(self.ring.take_used(&self.bench).len(), 1);
        self.status(response)
    }
}

#[test]
fn config_space_reports_size_and_limits() {
    let mut bench = bench();
    assert_eq!(bench.get(DISK, reg::CONFIG), DISK_SECTORS as u32);
    assert_eq!(bench.get(DISK, reg::CONFIG + 12), 126, "seg_max");
    assert_eq!(bench.get(DISK, reg::CONFIG + 20), 512, "blk_size");
    for (slot, read_only) in [(DISK, 0), (READ_ONLY, 1)] {
        bench.set(slot, reg::DEVICE_FEATURES_SEL, 0);
        assert_eq!(bench.get(slot, reg::DEVICE_FEATURES) >> 5 & 1, read_only);
        assert_eq!(bench.get(slot, reg::DEVICE_FEATURES) >> 9 & 1, 1, "flush");
        let zeroing = bench.get(slot, reg::DEVICE_FEATURES) >> 13 & 3;
        assert_eq!(zeroing, if read_only == 1 { 0 } else { 3 }, "discard, write zeroes");
    }
    let limits: Vec<u32> = (36..60).step_by(4).map(|at| bench.get(DISK, reg::CONFIG + at)).collect();
    assert_eq!(limits, [64 * MIB_SECTORS, 1, 1, 64 * MIB_SECTORS, 1, 1], "sectors, segments, alignment; may unmap");
}

#[test]
fn write_accepts_any_segment_layout() {
    let mut disk = Disk::new();
    let data: Vec<u8> = (0..1024u32).map(|i| i as u8).collect();
    let head = header(OUT, 3);
    // The layout of segments means nothing (2.6.4): even the header may be split.
    let parts = [&head[..5], &head[5..], &data[..1], &data[1..1000], &[], &data[1000..]];
    let mut bufs: Vec<Buf> = parts.iter().map(|part| disk.bench.full(part)).collect();
    let response = disk.bench.empty(1);
    bufs.push(response);
    let head = disk.ring.offer_and_kick(&mut disk.bench, &bufs);
    assert_eq!(disk.bench.disk_requests(), [(0, DiskOp::Write { offset: 3 * 512, data })]);
    assert_eq!(disk.status(response), UNTOUCHED);
    disk.done(0, &[]);
    assert_eq!(disk.ring.take_used(&disk.bench), [(head, 1)]);
    assert_eq!(disk.status(response), OK);
}

#[test]
fn read_scatters_data_then_status() {
    let mut disk = Disk::new();
    let bufs = [
        disk.bench.full(&header(IN, 7)),
        disk.bench.empty(500),
        disk.bench.empty(0),
        disk.bench.empty(12),
        disk.bench.empty(1),
    ];
    let head = disk.ring.offer_and_kick(&mut disk.bench, &bufs);
    assert_eq!(disk.bench.disk_requests(), [(0, DiskOp::Read { offset: 7 * 512, len: 512 })]);
    let data: Vec<u8> = (0..512u32).map(|i| (i / 3) as u8).collect();
    disk.done(0, &data);
    assert_eq!(disk.ring.take_used(&disk.bench), [(head, 513)]);
    let parts: Vec<u8> = bufs[1..].iter().flat_map(|buf| disk.bench.bytes(*buf).to_vec()).collect();
    assert_eq!(parts, [&data[..], &[OK]].concat());
}

#[test]
fn data_is_copied_out_at_the_kick_and_in_at_the_completion() {
    let mut disk = Disk::new();
    let bufs = [disk.bench.full(&header(OUT, 0)), disk.bench.full(&sectors(1, 1)), disk.bench.empty(1)];
    disk.ring.offer_and_kick(&mut disk.bench, &bufs);
    // Changing the buffer after the kick has no effect.
    disk.bench.ram.write(pollux_types::GuestAddr(bufs[1].addr), &sectors(1, 2)).unwrap();
    assert_eq!(disk.bench.disk_requests(), [(0, DiskOp::Write { offset: 0, data: sectors(1, 1) })]);
}

#[test]
fn disjoint_requests_complete_in_any_order() {
    let mut disk = Disk::new();
    let responses = [disk.write(0, &sectors(2, 1)), disk.read(2, 1), disk.write(3, &sectors(1, 2))];
    assert_eq!(disk.issued(), [0, 1, 2]);
    assert_eq!(disk.bench.board.pending().len(), 3);
    for request in [2, 0] {
        disk.done(request, &[]);
    }
    disk.done(1, &sectors(1, 9));
    let heads: Vec<u16> = disk.ring.take_used(&disk.bench).iter().map(|used| used.0).collect();
    assert_eq!(heads, [4, 0, 2]);
    assert!(responses.iter().all(|response| disk.status(*response) == OK));
    assert_eq!(disk.bench.board.pending(), []);
}

#[test]
fn overlapping_requests_are_serialised_in_the_drivers_order() {
    let mut disk = Disk::new();
    disk.write(10, &sectors(2, 1));
    disk.read(11, 2); // overlaps the write's second sector
    disk.write(12, &sectors(1, 2)); // overlaps the read
    disk.read(10, 1); // overlaps the first write, but not the second
    assert_eq!(disk.issued(), [0]);
    assert_eq!(disk.bench.board.pending().len(), 1, "the others have not been issued");
    disk.done(0, &[]);
    assert_eq!(disk.issued(), [1, 3]);
    disk.done(1, &sectors(2, 1));
    assert_eq!(disk.issued(), [2]);
}

#[test]
fn adjacent_writes_are_concurrent() {
    let mut disk = Disk::new();
    for sector in [5, 6, 4, 0, 2] {
        disk.write(sector, &sectors(if sector == 2 { 2 } else { 1 }, 1));
    }
    assert_eq!(disk.issued(), [0, 1, 2, 3, 4]);
}

#[test]
fn reads_of_the_same_sectors_do_not_wait_for_each_other() {
    let mut disk = Disk::new();
    disk.read(5, 4);
    disk.read(5, 4);
    assert_eq!(disk.issued(), [0, 1]);
}

#[test]
fn flush_waits_only_for_earlier_writes() {
    let mut disk = Disk::new();
    disk.write(0, &sectors(1, 1));
    disk.read(9, 1);
    let flush = disk.flush();
    disk.write(5, &sectors(1, 2));
    assert_eq!(disk.issued(), [0, 1, 3]);
    disk.done(3, &[]);
    assert_eq!(disk.issued(), [], "the flush does not wait for a later write");
    disk.done(0, &[]);
    assert_eq!(disk.bench.disk_requests(), [(2, DiskOp::Flush)]);
    disk.done(2, &[]);
    assert_eq!(disk.status(flush), OK);
}

#[test]
fn invalid_requests_return_error_status() {
    let mut disk = Disk::new();
    for kind in [2, 3, 5, 12, 14, u32::MAX] {
        assert_eq!(disk.refused(&header(kind, 0), 1), UNSUPP, "kind {kind}");
    }
    assert_eq!(disk.refused(&[&header(OUT, 0)[..], &[0; 511]].concat(), 1), IOERR, "not whole sectors");
    assert_eq!(disk.refused(&header(IN, 0), 512), IOERR, "no space for the status after the sector");
    assert_eq!(disk.refused(&header(OUT, 0), 1), IOERR, "nothing to write");
    assert_eq!(disk.refused(&header(IN, 0), 1), IOERR, "nothing to read");
    assert!(!disk.bench.needs_reset(DISK));
}

/// A request to discard, or to write zeros.
fn zeros(kind: u32, sector: u64, sectors: u32, flags: u32) -> Vec<u8> {
    [&header(kind, 0)[..], &sector.to_le_bytes(), &sectors.to_le_bytes(), &flags.to_le_bytes()].concat()
}

#[test]
fn discard_and_write_zeroes_issue_zero_op() {
    for (kind, flags, unmap) in [(DISCARD, 0, true), (WRITE_ZEROES, 0, false), (WRITE_ZEROES, 1, true)] {
        let mut disk = Disk::new();
        let response = disk.submit(&zeros(kind, 8, 16, flags), 1);
        let expected = DiskOp::Zero { offset: 8 * 512, len: 16 * 512, unmap };
        assert_eq!(disk.bench.disk_requests(), [(0, expected)]);
        disk.done(0, &[]);
        assert_eq!(disk.status(response), OK);
    }
}

#[test]
fn zero_requests_are_ordered_like_writes() {
    let mut disk = Disk::new();
    disk.submit(&zeros(DISCARD, 8, 16, 0), 1);
    disk.write(23, &sectors(1, 1));
    disk.read(8, 1);
    disk.write(24, &sectors(1, 1));
    disk.flush();
    assert_eq!(disk.issued(), [0, 3]);
    disk.bench.save_and_restore();
    disk.done(0, &[]);
    assert_eq!(disk.issued(), [1, 2]);
    disk.submit(&zeros(WRITE_ZEROES, 8, 1, 0), 1);
    assert_eq!(disk.issued(), [], "the read is still in flight");
}

#[test]
fn invalid_zero_requests_return_error_status() {
    let mut disk = Disk::new();
    assert_eq!(disk.refused(&zeros(DISCARD, 0, 1, 1), 1), UNSUPP, "a discard accepts no flags");
    assert_eq!(disk.refused(&zeros(WRITE_ZEROES, 0, 1, 2), 1), UNSUPP);
    assert_eq!(disk.refused(&zeros(DISCARD, 0, 0, 0), 1), IOERR, "nothing");
    assert_eq!(disk.refused(&zeros(DISCARD, DISK_SECTORS - 1, 2, 0), 1), IOERR, "beyond the end");
    assert_eq!(disk.refused(&zeros(DISCARD, u64::MAX, 2, 0), 1), IOERR);
    assert_eq!(disk.refused(&zeros(DISCARD, 0, u32::MAX, 0), 1), IOERR);
    assert_eq!(disk.refused(&header(DISCARD, 0), 1), IOERR, "no segment");
    let two = [zeros(DISCARD, 0, 1, 0), vec![0; 16]].concat();
    assert_eq!(disk.refused(&two, 1), IOERR, "two segments");
    let mut bench = bench();
    let mut ring = bench.start(READ_ONLY, 1, 64).remove(0);
    let bufs = [bench.full(&zeros(DISCARD, 0, 1, 0)), bench.empty(1)];
    ring.offer_and_kick(&mut bench, &bufs);
    assert_eq!(bench.bytes(bufs[1]), [IOERR], "of a read-only disk");
}

#[test]
fn no_request_reaches_beyond_the_disks_end() {
    let mut disk = Disk::new();
    let last = DISK_SECTORS - 1;
    for sector in [DISK_SECTORS, u64::MAX, u64::MAX / 512, 1 << 55, (1 << 55) + 1] {
        assert_eq!(disk.refused(&header(IN, sector), 513), IOERR, "sector {sector}");
        assert_eq!(disk.refused(&[&header(OUT, sector)[..], &[0; 512]].concat(), 1), IOERR);
    }
    assert_eq!(disk.refused(&header(IN, last), 1025), IOERR, "the second sector is beyond the end");
    disk.read(last, 1);
    assert_eq!(disk.issued(), [0]);
}

#[test]
fn a_read_only_disk_refuses_writes_and_serves_reads() {
    let mut bench = bench();
    let mut ring = bench.start(READ_ONLY, 1, 64).remove(0);
    let bufs = [bench.full(&[&header(OUT, 0)[..], &[0; 512]].concat()), bench.empty(1)];
    ring.offer_and_kick(&mut bench, &bufs);
    assert_eq!(bench.bytes(bufs[1]), [IOERR]);
    let bufs = [bench.full(&header(IN, 0)), bench.empty(513)];
    ring.offer_and_kick(&mut bench, &bufs);
    assert_eq!(bench.disk_requests(), [(0, DiskOp::Read { offset: 0, len: 512 })]);
}

#[test]
fn the_serial_is_padded_with_zeros_or_cut() {
    let mut disk = Disk::new();
    let response = disk.submit(&header(GET_ID, 0), 21);
    assert_eq!(disk.bench.bytes(response), b"a serial\0\0\0\0\0\0\0\0\0\0\0\0\0");
    let response = disk.submit(&header(GET_ID, 0), 4);
    assert_eq!(disk.bench.bytes(response), b"a s\0");
    // No NUL at its end if there is no room for one (5.2.6.1).
    let serial = "0123456789abcdefghijklmnop".to_owned();
    let mut bench = Bench::new(vec![DeviceConfig::Block { bytes: 512, read_only: false, serial }]);
    let mut ring = bench.start(DISK, 1, 4).remove(0);
    let bufs = [bench.full(&header(GET_ID, 0)), bench.empty(21)];
    ring.offer_and_kick(&mut bench, &bufs);
    assert_eq!(bench.bytes(bufs[1]), b"0123456789abcdefghij\0");
}

#[test]
fn missing_header_or_status_needs_reset() {
    for (readable, writable) in [(16, 0), (15, 1), (0, 1), (600, 0)] {
        let mut disk = Disk::new();
        let bufs = [disk.bench.full(&vec![0; readable]), disk.bench.empty(writable)];
        disk.ring.offer_and_kick(&mut disk.bench, &bufs);
        assert!(disk.bench.needs_reset(DISK), "{readable} bytes to read, {writable} to write");
        assert_eq!(disk.issued(), []);
    }
}

#[test]
fn unexpected_completions_are_ignored() {
    let mut disk = Disk::new();
    let first = disk.read(0, 1);
    disk.write(0, &sectors(1, 1));
    assert_eq!(disk.issued(), [0]);
    // One that has not been issued, and two that do not exist.
    for request in [1, 2, u64::MAX] {
        disk.done(request, &[]);
    }
    assert_eq!(disk.ring.take_used(&disk.bench), []);
    disk.done(0, &sectors(1, 5));
    assert_eq!(disk.bench.bytes(first)[..512], sectors(1, 5));
    disk.done(0, &sectors(1, 6));
    assert_eq!(disk.bench.bytes(first)[..512], sectors(1, 5), "a duplicate completion is ignored");
    assert_eq!(disk.ring.take_used(&disk.bench).len(), 1);
}

#[test]
fn failed_or_wrong_length_completion_is_io_error() {
    let mut disk = Disk::new();
    for (status, len) in
        [(DiskStatus::IoError, 0), (DiskStatus::IoError, 512), (DiskStatus::Ok, 511), (DiskStatus::Ok, 513)]
    {
        let response = disk.read(0, 1);
        let request = disk.issued()[0];
        disk.bench.apply(&Input::DiskDone { slot: DISK, request, status, data: vec![1; len] });
        assert_eq!(disk.status(response), IOERR);
        assert!(disk.bench.bytes(response)[..512].iter().all(|byte| *byte == UNTOUCHED));
        assert_eq!(disk.ring.take_used(&disk.bench)[0].1, 1);
    }
}

#[test]
fn reset_keeps_issued_requests_and_never_reuses_ids() {
    let mut disk = Disk::new();
    let stale = disk.read(0, 1);
    disk.write(0, &sectors(1, 1));
    assert_eq!(disk.issued(), [0]);
    disk.ring = disk.bench.start(DISK, 1, 64).remove(0);
    assert_eq!(disk.bench.board.pending().len(), 1, "the unissued request is dropped");
    disk.done(0, &sectors(1, 7));
    assert_eq!(disk.bench.board.pending(), []);
    assert!(
        disk.bench.bytes(stale).iter().all(|byte| *byte == UNTOUCHED),
        "a completion from before the reset writes nothing"
    );
    assert_eq!(disk.ring.take_used(&disk.bench), []);
    let fresh = disk.read(0, 1);
    assert_eq!(disk.issued(), [2]);
    disk.done(0, &sectors(1, 7));
    assert_eq!(disk.status(fresh), UNTOUCHED);
    disk.done(2, &sectors(1, 8));
    assert_eq!(disk.status(fresh), OK);
}

#[test]
fn reset_does_not_bypass_in_flight_limits() {
    let mut disk = Disk::new();
    let (read, mib) = (disk.bench.full(&header(IN, 0)), disk.bench.empty(1 << 20));
    let (flush, status) = (disk.bench.full(&header(FLUSH, 0)), disk.bench.empty(1));
    let sixteen_mib = [&[read][..], &[mib; 16], &[status]].concat();
    let mut open = 0;
    for _ in 0..10 {
        (0..6).for_each(|_| _ = disk.ring.offer(&mut disk.bench, &sixteen_mib));
        disk.ring.kick(&mut disk.bench);
        open += disk.issued().len();
        disk.ring = disk.bench.start(DISK, 1, 256).remove(0);
    }
    assert_eq!(open, 1, "the 16 MiB limit holds across resets");
    disk.done(0, &vec![7; 16 << 20]);
    assert_eq!(disk.bench.board.pending(), []);
    assert!(disk.bench.bytes(mib).iter().all(|byte| *byte == UNTOUCHED));
    let mut open = 0;
    for _ in 0..10 {
        (0..100).for_each(|_| _ = disk.ring.offer(&mut disk.bench, &[flush, status]));
        disk.ring.kick(&mut disk.bench);
        open += disk.issued().len();
        disk.ring = disk.bench.start(DISK, 1, 256).remove(0);
    }
    assert_eq!(open, 256, "requests without data are counted, too");
}

#[test]
fn request_issued_before_reset_still_orders_later_ones() {
    let mut disk = Disk::new();
    disk.write(3, &sectors(1, 1));
    assert_eq!(disk.issued(), [0]);
    disk.ring = disk.bench.start(DISK, 1, 64).remove(0);
    disk.write(3, &sectors(1, 2));
    disk.write(9, &sectors(1, 3));
    assert_eq!(disk.issued(), [2], "a write to the same sector waits for the one in flight");
    disk.bench.save_and_restore();
    disk.done(0, &[]);
    assert_eq!(disk.issued(), [1]);
    assert_eq!(disk.ring.take_used(&disk.bench), []);
}

#[test]
fn completion_without_driver_retires_request() {
    let mut disk = Disk::new();
    disk.write(3, &sectors(1, 1));
    disk.bench.set(DISK, reg::STATUS, 0);
    disk.done(0, &[]);
    assert_eq!(disk.bench.board.pending(), []);
    disk.ring = disk.bench.start(DISK, 1, 64).remove(0);
    disk.write(3, &sectors(1, 1));
    disk.ring.offer_head(&mut disk.bench.ram, 60_000);
    disk.ring.kick(&mut disk.bench);
    assert!(disk.bench.needs_reset(DISK));
    disk.done(1, &[]);
    assert_eq!(disk.bench.board.pending(), []);
}

#[test]
fn excess_requests_wait_in_queue() {
    // Segments may share memory, so a small guest can make large requests.
    let mut disk = Disk::new();
    let (head, mib) = (disk.bench.full(&header(IN, 0)), disk.bench.empty(1 << 20));
    let full = [&[head][..], &[mib; 4], &[disk.bench.empty(1)]].concat();
    (0..6).for_each(|_| _ = disk.ring.offer(&mut disk.bench, &full));
    disk.ring.kick(&mut disk.bench);
    assert_eq!(disk.issued(), [0, 1, 2, 3], "4 MiB each, 16 MiB in all");
    disk.ring.kick(&mut disk.bench);
    assert_eq!(disk.issued(), []);
    disk.done(2, &vec![7; 4 << 20]);
    assert_eq!(disk.issued(), [4], "a completion admits the next request without a kick");
    assert_eq!(disk.bench.bytes(mib), vec![7; 1 << 20]);
}

#[test]
fn oversized_request_fails() {
    let mut disk = Disk::new();
    let (head, mib) = (disk.bench.full(&header(IN, 0)), disk.bench.empty(1 << 20));
    let response = disk.bench.empty(513);
    disk.ring.offer_and_kick(&mut disk.bench, &[&[head][..], &[mib; 16], &[response]].concat());
    assert_eq!((disk.issued(), disk.status(response)), (vec![], IOERR));
}

#[test]
fn pending_requests_survive_snapshot() {
    let mut disk = Disk::new();
    let responses = [disk.write(0, &sectors(1, 1)), disk.read(0, 1)];
    disk.issued();
    let pending = disk.bench.board.pending();
    disk.bench.save_and_restore();
    assert_eq!(disk.bench.board.pending(), pending);
    disk.done(0, &[]);
    assert_eq!(disk.issued(), [1]);
    disk.done(1, &sectors(1, 1));
    assert_eq!(responses.map(|response| disk.status(response)), [OK, OK]);
}
