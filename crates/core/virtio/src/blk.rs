//! The block device (virtio 1.2, 5.2).
//!
//! Write data is copied when the guest kicks the queue, and read data when the completion is applied. Two overlapping
//! requests are never issued together if either one writes. The later request waits in the device, so every replica's
//! disk sees the same order. A flush waits for earlier writes.
//!
//! An issued request stays tracked until the host completes it, whatever the guest does. A device reset discards only
//! the request's response buffers, and the request still counts towards the limits and the ordering.

pub mod state;

use super::Context;
use super::queue::{Chain, QueueError, Segment, gather, gather_from, scatter, total_len};
use crate::queue::MAX_QUEUE_SIZE;
use alloc::collections::VecDeque;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use pollux_types::{DiskOp, DiskRequest, DiskStatus, GuestAddr, Output, RequestId, SECTOR_BYTES, SlotId};

/// Maximum data segments per request.
pub const SEG_MAX: u32 = 126;
/// Maximum data bytes per request.
pub const MAX_REQUEST_BYTES: u64 = 16 << 20;
/// No new request is accepted once this many data bytes are in flight. This bounds host memory to this amount
/// plus one request.
pub const MAX_IN_FLIGHT_BYTES: u64 = 16 << 20;
/// The limit of earlier builds, still accepted in snapshots.
const MAX_SAVED_IN_FLIGHT_BYTES: u64 = 64 << 20;
/// Maximum bytes per discard or write-zeroes request. A host file system without hole punching must write
/// this many zeros.
pub const MAX_ZERO_BYTES: u64 = 64 << 20;
const BLOCK_BYTES: u32 = 512;
const SERIAL_BYTES: usize = 20;
const HEADER_BYTES: usize = 16;
/// Size of `struct virtio_blk_discard_write_zeroes`. A request has exactly one.
const ZERO_SEGMENT_BYTES: usize = 16;

const F_SEG_MAX: u64 = 1 << 2;
const F_RO: u64 = 1 << 5;
const F_BLK_SIZE: u64 = 1 << 6;
const F_FLUSH: u64 = 1 << 9;
const F_DISCARD: u64 = 1 << 13;
const F_WRITE_ZEROES: u64 = 1 << 14;

const T_IN: u32 = 0;
const T_OUT: u32 = 1;
const T_FLUSH: u32 = 4;
const T_GET_ID: u32 = 8;
const T_DISCARD: u32 = 11;
const T_WRITE_ZEROES: u32 = 13;
/// Flag that allows a write-zeroes request to deallocate the range.
const ZERO_UNMAP: u32 = 1;

const S_OK: u8 = 0;
const S_IOERR: u8 = 1;
const S_UNSUPP: u8 = 2;

/// A request that has not completed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InFlight {
    request: RequestId,
    head: u16,
    op: DiskOp,
    /// Guest buffers for the read data and the status byte. Empty after a device reset.
    answer: Vec<Segment>,
    /// Whether the request was sent to the host. If not, it waits for a conflicting earlier one.
    issued: bool,
}

/// The block device model.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Blk {
    bytes: u64,
    read_only: bool,
    serial: String,
    next_request: RequestId,
    in_flight: VecDeque<InFlight>,
}

/// Returns whether `later` must wait for `earlier`.
fn must_wait_for(earlier: &DiskOp, later: &DiskOp) -> bool {
    let range = |op: &DiskOp| match op {
        DiskOp::Read { offset, len } | DiskOp::ReadChecked { offset, len, .. } => (*offset, u64::from(*len), false),
        DiskOp::Write { offset, data } => (*offset, data.len() as u64, true),
        DiskOp::Zero { offset, len, .. } => (*offset, *len, true),
        DiskOp::Flush => (0, u64::MAX, true),
    };
    match (earlier, later) {
        // A flush waits only for earlier writes, and does not block later requests.
        (DiskOp::Flush, _) | (DiskOp::Read { .. }, DiskOp::Flush) => false,
        _ => {
            let (a, a_len, a_writes) = range(earlier);
            let (b, b_len, b_writes) = range(later);
            (a_writes || b_writes) && a < b.saturating_add(b_len) && b < a.saturating_add(a_len)
        }
    }
}

/// Returns the data size of a request.
fn transfer_bytes(op: &DiskOp) -> u64 {
    match op {
        DiskOp::Read { len, .. } | DiskOp::ReadChecked { len, .. } => u64::from(*len),
        DiskOp::Write { data, .. } => data.len() as u64,
        DiskOp::Flush | DiskOp::Zero { .. } => 0,
    }
}

fn read_u32(bytes: &[u8], at: usize) -> u32 {
    let byte = |i: usize| u32::from(bytes.get(at + i).copied().unwrap_or(0)) << (8 * i);
    byte(0) | byte(1) | byte(2) | byte(3)
}

fn read_u64(bytes: &[u8], at: usize) -> u64 {
    u64::from(read_u32(bytes, at)) | u64::from(read_u32(bytes, at + 4)) << 32
}

impl Blk {
    /// A disk of `bytes` bytes.
    #[must_use]
    pub fn new(bytes: u64, read_only: bool, serial: &str) -> Self {
        Self { bytes, read_only, serial: serial.to_string(), next_request: 0, in_flight: VecDeque::new() }
    }

    /// Returns whether this restored state is valid and has the same config as `fresh`.
    pub(crate) fn matches_config(&self, fresh: &Self) -> bool {
        let same_config = (self.bytes, self.read_only, &self.serial) == (fresh.bytes, fresh.read_only, &fresh.serial);
        let is_valid_request = |entry: &InFlight| match &entry.op {
            DiskOp::ReadChecked { .. } => false,
            DiskOp::Read { offset, len } => self.is_valid_range(*offset, u64::from(*len), MAX_REQUEST_BYTES),
            DiskOp::Write { offset, data } => self.is_valid_range(*offset, data.len() as u64, MAX_REQUEST_BYTES),
            DiskOp::Zero { offset, len, .. } => self.is_valid_range(*offset, *len, MAX_ZERO_BYTES),
            DiskOp::Flush => true,
        };
        same_config
            && self.in_flight.len() <= usize::from(MAX_QUEUE_SIZE)
            && self.in_flight.iter().all(is_valid_request)
            && self.in_flight_bytes() < MAX_SAVED_IN_FLIGHT_BYTES + MAX_REQUEST_BYTES
    }

    /// Returns the offered feature bits.
    #[must_use]
    pub fn features(&self) -> u64 {
        let zeroing = F_DISCARD | F_WRITE_ZEROES;
        F_SEG_MAX | F_BLK_SIZE | F_FLUSH | if self.read_only { F_RO } else { zeroing }
    }

    /// `struct virtio_blk_config` (5.2.4) up to `write_zeroes_may_unmap`.
    #[must_use]
    pub fn config_space(&self) -> Vec<u8> {
        let zero_sectors = (MAX_ZERO_BYTES / SECTOR_BYTES) as u32;
        let mut space = Vec::with_capacity(60);
        space.extend_from_slice(&(self.bytes / SECTOR_BYTES).to_le_bytes());
        space.extend_from_slice(&0u32.to_le_bytes());
        space.extend_from_slice(&SEG_MAX.to_le_bytes());
        space.extend_from_slice(&[0; 4]);
        space.extend_from_slice(&BLOCK_BYTES.to_le_bytes());
        // No topology, no writeback setting, one queue.
        space.extend_from_slice(&[0; 12]);
        // Discard: maximum sectors, maximum segments, sector alignment. Write zeroes: maximum sectors,
        // maximum segments.
        for value in [zero_sectors, 1, 1, zero_sectors, 1] {
            space.extend_from_slice(&value.to_le_bytes());
        }
        space.extend_from_slice(&[1, 0, 0, 0]);
        space
    }

    /// Drops unissued requests and the response buffers of issued ones.
    pub(crate) fn reset(&mut self) {
        self.in_flight.retain(|entry| entry.issued);
        for entry in self.in_flight.iter_mut() {
            entry.answer = Vec::new();
        }
    }

    /// Removes a request that the host has completed.
    fn retire_request(&mut self, request: RequestId) -> Option<InFlight> {
        let index = self.in_flight.iter().position(|entry| entry.issued && entry.request == request)?;
        self.in_flight.remove(index)
    }

    /// Retires a completed request while no driver is active.
    pub(crate) fn complete_without_driver(&mut self, request: RequestId) {
        self.retire_request(request);
    }

    pub(crate) fn handle_kick(&mut self, context: &mut Context<'_>) -> Result<(), QueueError> {
        for _ in 0..MAX_QUEUE_SIZE {
            if self.is_full() {
                break;
            }
            let Some(chain) = context.pop(0)? else { break };
            self.start_request(chain, context)?;
        }
        self.issue_ready_requests(context);
        Ok(())
    }

    /// Returns whether further requests must stay in the virtqueue.
    fn is_full(&self) -> bool {
        self.in_flight.len() >= usize::from(MAX_QUEUE_SIZE) || self.in_flight_bytes() >= MAX_IN_FLIGHT_BYTES
    }

    fn in_flight_bytes(&self) -> u64 {
        self.in_flight.iter().map(|entry| transfer_bytes(&entry.op)).fold(0, u64::saturating_add)
    }

    fn start_request(&mut self, chain: Chain, context: &mut Context<'_>) -> Result<(), QueueError> {
        // The chain needs a complete header and a writable status byte.
        if total_len(&chain.writable) == 0 || total_len(&chain.readable) < HEADER_BYTES as u64 {
            return Err(QueueError::Layout);
        }
        let capacity = total_len(&chain.writable) - 1;
        let payload = total_len(&chain.readable) - HEADER_BYTES as u64;
        let header = gather(context.ram, &chain.readable, HEADER_BYTES)?;
        let sector = read_u64(&header, 8);
        let op = match read_u32(&header, 0) {
            T_IN => self
                .checked_offset(sector, capacity)
                .map(|offset| DiskOp::Read { offset, len: capacity as u32 })
                .ok_or(S_IOERR),
            T_OUT if self.read_only => Err(S_IOERR),
            T_OUT => match self.checked_offset(sector, payload) {
                Some(offset) => {
                    let header = HEADER_BYTES as u64;
                    let data = gather_from(context.ram, &chain.readable, header, payload as usize)?;
                    Ok(DiskOp::Write { offset, data })
                }
                None => Err(S_IOERR),
            },
            T_FLUSH => Ok(DiskOp::Flush),
            kind @ (T_DISCARD | T_WRITE_ZEROES) if payload == ZERO_SEGMENT_BYTES as u64 => {
                let segment = gather_from(context.ram, &chain.readable, HEADER_BYTES as u64, ZERO_SEGMENT_BYTES)?;
                self.parse_zero_request(kind, &segment)
            }
            T_DISCARD | T_WRITE_ZEROES => Err(S_IOERR),
            T_GET_ID => {
                let mut serial = [0; SERIAL_BYTES];
                let bytes = self.serial.as_bytes();
                let len = bytes.len().min(SERIAL_BYTES).min(capacity as usize);
                serial[..len].copy_from_slice(&bytes[..len]);
                let response = &serial[..SERIAL_BYTES.min(capacity as usize)];
                return complete_chain(context, chain.head, &chain.writable, response, S_OK);
            }
            _ => Err(S_UNSUPP),
        };
        match op {
            Ok(op) => {
                let request = self.next_request;
                self.next_request = self.next_request.wrapping_add(1);
                let head = chain.head;
                let response = chain.writable;
                self.in_flight.push_back(InFlight { request, head, op, answer: response, issued: false });
                Ok(())
            }
            Err(status) => complete_chain(context, chain.head, &chain.writable, &[], status),
        }
    }

    /// Parses a discard or write-zeroes segment (5.2.6). A discard also zeroes, so that later reads do not
    /// depend on the host.
    fn parse_zero_request(&self, kind: u32, segment: &[u8]) -> Result<DiskOp, u8> {
        let unmap = match (kind, read_u32(segment, 12)) {
            (T_DISCARD, 0) | (T_WRITE_ZEROES, ZERO_UNMAP) => true,
            (T_WRITE_ZEROES, 0) => false,
            _ => return Err(S_UNSUPP),
        };
        let len = u64::from(read_u32(segment, 8)) * SECTOR_BYTES;
        let offset = read_u64(segment, 0).checked_mul(SECTOR_BYTES).ok_or(S_IOERR)?;
        let allowed = !self.read_only && self.is_valid_range(offset, len, MAX_ZERO_BYTES);
        if allowed { Ok(DiskOp::Zero { offset, len, unmap }) } else { Err(S_IOERR) }
    }

    /// Returns the byte offset of an access, if it is within the disk and the size limit.
    fn checked_offset(&self, sector: u64, len: u64) -> Option<u64> {
        sector.checked_mul(SECTOR_BYTES).filter(|offset| self.is_valid_range(*offset, len, MAX_REQUEST_BYTES))
    }

    fn is_valid_range(&self, offset: u64, len: u64, len_max: u64) -> bool {
        let is_aligned = offset.is_multiple_of(SECTOR_BYTES) && len.is_multiple_of(SECTOR_BYTES);
        let on_disk = offset.checked_add(len).is_some_and(|end| end <= self.bytes);
        is_aligned && on_disk && (1..=len_max).contains(&len)
    }

    /// Issues every waiting request that conflicts with no earlier one.
    fn issue_ready_requests(&mut self, context: &mut Context<'_>) {
        for index in 0..self.in_flight.len() {
            let earlier = self.in_flight.iter().take(index);
            let request_state = &self.in_flight[index];
            if request_state.issued || earlier.into_iter().any(|e| must_wait_for(&e.op, &request_state.op)) {
                continue;
            }
            self.in_flight[index].issued = true;
            let InFlight { request, op, .. } = &self.in_flight[index];
            let request = DiskRequest { slot: context.slot, request: *request, op: op.clone() };
            context.outputs.push_back(Output::Disk(request));
        }
    }

    pub(crate) fn handle_completion(
        &mut self,
        request: RequestId,
        status: DiskStatus,
        data: &[u8],
        context: &mut Context<'_>,
    ) -> Result<(), QueueError> {
        let Some(completed) = self.retire_request(request) else { return Ok(()) };
        let expected_len = match completed.op {
            DiskOp::Read { len, .. } | DiskOp::ReadChecked { len, .. } => len as usize,
            DiskOp::Write { .. } | DiskOp::Flush | DiskOp::Zero { .. } => 0,
        };
        let (data, status) = match status {
            DiskStatus::Ok if data.len() == expected_len => (data, S_OK),
            _ => (&[][..], S_IOERR),
        };
        if !completed.answer.is_empty() {
            complete_chain(context, completed.head, &completed.answer, data, status)?;
        }
        // The completion freed capacity, so accept requests still in the virtqueue.
        self.handle_kick(context)
    }

    /// Returns the issued requests, including those orphaned by a reset.
    #[must_use]
    pub fn pending_requests(&self, slot: SlotId) -> Vec<Output> {
        let issued = self.in_flight.iter().filter(|entry| entry.issued);
        issued.map(|entry| Output::Disk(DiskRequest { slot, request: entry.request, op: entry.op.clone() })).collect()
    }
}

/// Completes a chain: writes `data` at the start of its writable part and `status` to the last byte.
fn complete_chain(
    context: &mut Context<'_>,
    head: u16,
    writable: &[Segment],
    data: &[u8],
    status: u8,
) -> Result<(), QueueError> {
    let written = scatter(context.ram, writable, data)?;
    if let Some(last) = writable.iter().rev().find(|segment| segment.len > 0) {
        let addr = GuestAddr(last.addr.0.wrapping_add(u64::from(last.len) - 1));
        context.ram.write(addr, &[status])?;
    }
    context.push(0, head, written + 1)
}
