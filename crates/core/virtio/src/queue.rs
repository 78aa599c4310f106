//! Split virtqueues (virtio 1.2, 2.7).
//!
//! Queue contents are untrusted: all indices, addresses, lengths and links are checked. A chain has at most
//! [`MAX_CHAIN_LEN`] descriptors, so a cycle is an error instead of a hang. Rings may overlap in memory, so
//! returning one chain can make another available. Devices therefore take at most [`MAX_QUEUE_SIZE`] chains
//! at a time.

pub mod state;

use super::blk::MAX_REQUEST_BYTES;
use crate::{BadAddress, GuestMemory};
use alloc::vec::Vec;
use pollux_types::GuestAddr;

/// Maximum entries per queue.
pub const MAX_QUEUE_SIZE: u16 = 256;
/// Maximum descriptors per chain, including indirect ones.
pub const MAX_CHAIN_LEN: usize = 512;
const DESC_BYTES: u64 = 16;
/// Cost of reading one descriptor, in equivalent bytes copied.
const DESC_COST: u64 = 256;
/// Cost of walking the longest possible chain.
pub(crate) const MAX_WALK_COST: u64 = MAX_CHAIN_LEN as u64 * DESC_COST;
const F_NEXT: u16 = 1;
const F_WRITE: u16 = 2;
const F_INDIRECT: u16 = 4;
const AVAIL_F_NO_INTERRUPT: u16 = 1;

/// The driver has put invalid data into a queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QueueError {
    /// A ring, table or buffer is not in RAM.
    Address(BadAddress),
    /// More entries are available than the queue has.
    Index,
    /// A descriptor index is out of range.
    Descriptor,
    /// A chain is too long or has a cycle.
    TooLong,
    /// An indirect table is nested or has an invalid length.
    Indirect,
    /// A readable descriptor follows a writable one.
    Order,
    /// A request lacks its header or space for the response.
    Layout,
}

impl From<BadAddress> for QueueError {
    fn from(error: BadAddress) -> Self {
        Self::Address(error)
    }
}

/// A contiguous buffer in guest memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Segment {
    /// Guest physical address.
    pub addr: GuestAddr,
    /// Length in bytes.
    pub len: u32,
}

/// A descriptor chain: readable buffers followed by writable ones.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Chain {
    /// Index of the first descriptor, which identifies the chain in the used ring.
    pub head: u16,
    /// The buffers that the device reads.
    pub readable: Vec<Segment>,
    /// The buffers that the device writes.
    pub writable: Vec<Segment>,
}

impl Chain {
    /// Returns the cost of walking and copying the chain, in bytes. No device copies more than the largest
    /// disk request.
    pub(crate) fn cost(&self) -> u64 {
        let bytes = total_len(&self.readable).saturating_add(total_len(&self.writable));
        let walk = (self.readable.len() + self.writable.len()) as u64 * DESC_COST;
        walk + bytes.min(MAX_REQUEST_BYTES)
    }
}

/// One virtqueue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Queue {
    /// Entries; a power of two, at most [`MAX_QUEUE_SIZE`].
    pub size: u16,
    /// Whether the driver has enabled the queue.
    pub ready: bool,
    /// The descriptor table.
    pub desc: u64,
    /// The available ring.
    pub avail: u64,
    /// The used ring.
    pub used: u64,
    next_avail: u16,
    next_used: u16,
}

impl Default for Queue {
    fn default() -> Self {
        Self { size: MAX_QUEUE_SIZE, ready: false, desc: 0, avail: 0, used: 0, next_avail: 0, next_used: 0 }
    }
}

fn offset_addr(base: u64, offset: u64) -> GuestAddr {
    GuestAddr(base.wrapping_add(offset))
}

impl Queue {
    /// Returns whether a restored queue has a valid size.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.size.is_power_of_two() && self.size <= MAX_QUEUE_SIZE
    }

    /// Returns the number of available chains that the device has not taken.
    ///
    /// Fails with `Address` if the ring is not in RAM, and with `Index` if the number exceeds the queue's size.
    pub fn available(&self, ram: &dyn GuestMemory) -> Result<u16, QueueError> {
        if !self.ready {
            return Ok(0);
        }
        let count = ram.read_u16(offset_addr(self.avail, 2))?.wrapping_sub(self.next_avail);
        if count > self.size { Err(QueueError::Index) } else { Ok(count) }
    }

    /// Returns the next available chain without taking it.
    ///
    /// Fails as [`Self::available`] does, and with `Address`, `Descriptor`, `TooLong`, `Indirect` or `Order` if the
    /// chain is invalid.
    pub fn peek(&self, ram: &dyn GuestMemory) -> Result<Option<Chain>, QueueError> {
        if self.available(ram)? == 0 {
            return Ok(None);
        }
        // The driver wrote the chain before the index.
        ram.fence();
        let ring_index = u64::from(self.next_avail % self.size);
        let head = ram.read_u16(offset_addr(self.avail, 4 + 2 * ring_index))?;
        let mut chain = Chain { head, readable: Vec::new(), writable: Vec::new() };
        self.walk(ram, self.desc, u64::from(self.size), head, true, &mut chain)?;
        Ok(Some(chain))
    }

    /// Takes the next available chain.
    ///
    /// Fails as [`Self::peek`] does, and then takes nothing.
    pub fn pop(&mut self, ram: &dyn GuestMemory) -> Result<Option<Chain>, QueueError> {
        let chain = self.peek(ram)?;
        if chain.is_some() {
            self.advance();
        }
        Ok(chain)
    }

    /// Takes the chain that [`Queue::peek`] has returned.
    pub(crate) fn advance(&mut self) {
        self.next_avail = self.next_avail.wrapping_add(1);
    }

    fn walk(
        &self,
        ram: &dyn GuestMemory,
        table: u64,
        entries: u64,
        first: u16,
        allow_indirect: bool,
        chain: &mut Chain,
    ) -> Result<(), QueueError> {
        let mut index = u64::from(first);
        loop {
            if index >= entries {
                return Err(QueueError::Descriptor);
            }
            if chain.readable.len() + chain.writable.len() >= MAX_CHAIN_LEN {
                return Err(QueueError::TooLong);
            }
            let desc = table.wrapping_add(index * DESC_BYTES);
            let mut fields = [0; 16];
            ram.read(GuestAddr(desc), &mut fields[..14])?;
            let fields = u128::from_le_bytes(fields);
            let addr = fields as u64;
            let len = (fields >> 64) as u32;
            let flags = (fields >> 96) as u16;
            if flags & F_INDIRECT != 0 {
                let entries = u64::from(len) / DESC_BYTES;
                if !allow_indirect || flags & F_NEXT != 0 || entries == 0 || !u64::from(len).is_multiple_of(DESC_BYTES)
                {
                    return Err(QueueError::Indirect);
                }
                return self.walk(ram, addr, entries, 0, false, chain);
            }
            let segment = Segment { addr: GuestAddr(addr), len };
            if !ram.contains(segment.addr, u64::from(len)) {
                return Err(QueueError::Address(BadAddress { addr, len: u64::from(len) }));
            }
            if flags & F_WRITE != 0 {
                chain.writable.push(segment);
            } else if chain.writable.is_empty() {
                chain.readable.push(segment);
            } else {
                return Err(QueueError::Order);
            }
            if flags & F_NEXT == 0 {
                return Ok(());
            }
            index = u64::from(ram.read_u16(offset_addr(desc, 14))?);
        }
    }

    /// Adds a chain to the used ring. Returns whether the driver wants an interrupt.
    ///
    /// Fails with `Address` if a ring is not in RAM. The chain may then already count as used.
    pub fn push(&mut self, ram: &mut dyn GuestMemory, head: u16, written: u32) -> Result<bool, QueueError> {
        if !self.ready {
            return Ok(false);
        }
        let ring_index = u64::from(self.next_used % self.size);
        ram.write(offset_addr(self.used, 4 + 8 * ring_index), &u32::from(head).to_le_bytes())?;
        ram.write(offset_addr(self.used, 8 + 8 * ring_index), &written.to_le_bytes())?;
        self.next_used = self.next_used.wrapping_add(1);
        ram.fence();
        ram.write(offset_addr(self.used, 2), &self.next_used.to_le_bytes())?;
        // The driver enables interrupts and then reads the index. Without a fence, both sides could read old values.
        ram.fence();
        Ok(ram.read_u16(offset_addr(self.avail, 0))? & AVAIL_F_NO_INTERRUPT == 0)
    }
}

/// Bytes in all segments.
#[must_use]
pub fn total_len(segments: &[Segment]) -> u64 {
    segments.iter().map(|s| u64::from(s.len)).sum()
}

/// Copies out of guest memory, at most `max` bytes.
///
/// Fails with `Address` if a segment is not in RAM.
pub fn gather(ram: &dyn GuestMemory, segments: &[Segment], max: usize) -> Result<Vec<u8>, QueueError> {
    gather_from(ram, segments, 0, max)
}

/// Like [`gather`], but skips the first `skip` bytes. Copies each byte only once, because a request can have
/// 16 MiB.
///
/// Fails with `Address` if a segment is not in RAM.
pub fn gather_from(
    ram: &dyn GuestMemory,
    segments: &[Segment],
    mut skip: u64,
    max: usize,
) -> Result<Vec<u8>, QueueError> {
    let mut bytes = Vec::with_capacity(total_len(segments).saturating_sub(skip).min(max as u64) as usize);
    for segment in segments {
        let skipped = skip.min(u64::from(segment.len));
        skip -= skipped;
        let len = (u64::from(segment.len) - skipped).min((max - bytes.len()) as u64);
        let addr = GuestAddr(segment.addr.0.wrapping_add(skipped));
        ram.append(addr, len, &mut bytes)?;
    }
    Ok(bytes)
}

/// Copies as much of `bytes` as fits into the segments, and returns that length.
///
/// Fails with `Address` if a segment is not in RAM. The earlier segments have then been written.
pub fn scatter(ram: &mut dyn GuestMemory, segments: &[Segment], mut bytes: &[u8]) -> Result<u32, QueueError> {
    let mut written = 0;
    for segment in segments {
        let (chunk, remainder) = bytes.split_at(bytes.len().min(segment.len as usize));
        ram.write(segment.addr, chunk)?;
        written += chunk.len() as u32;
        bytes = remainder;
    }
    Ok(written)
}
