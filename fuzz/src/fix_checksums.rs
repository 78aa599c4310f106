//! Repairs the checksums and lengths in bytes that a fuzzer has mutated.
//!
//! A decoder stops at a wrong checksum, and a fuzzer cannot guess a right one. The codec's tests cover
//! accidental corruption; fuzzing covers a faulty or hostile peer, which computes valid checksums.
//! `docs/internals/wire.md` describes the layouts.

use pollux_codec::crc32c;
use pollux_codec::message::kind;
use pollux_codec::{frame, logfile, snapshot};

fn put_u32(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

/// Repairs a sequence of frames.
pub fn frames(bytes: &mut [u8]) {
    let mut at = 0;
    while bytes.len() - at >= frame::HEADER_BYTES {
        let (header, rest) = bytes[at..].split_at_mut(frame::HEADER_BYTES);
        header[..3].copy_from_slice(&frame::MAGIC);
        header[3] = frame::VERSION;
        header[5] &= 1;
        header[6..8].fill(0);
        let stored = (u32_at(header, 8) as usize).min(rest.len());
        put_u32(header, 8, stored as u32);
        // Also repair a frame that is nested in a fragment. There is only one level of nesting.
        if header[4] == kind::CHUNK && rest[..stored].get(4) == Some(&kind::RECORDS) {
            frames(&mut rest[..stored]);
        }
        put_u32(header, 20, crc32c(&rest[..stored]));
        let crc = crc32c(&header[..24]);
        put_u32(header, 24, crc);
        at += frame::HEADER_BYTES + stored;
    }
}

/// Repairs a log file: its header, and the frames after the snapshot.
pub fn log(bytes: &mut [u8]) {
    const FIXED_HEADER_BYTES: usize = 40;
    if bytes.len() < FIXED_HEADER_BYTES + 4 {
        return;
    }
    bytes[..8].copy_from_slice(&logfile::MAGIC);
    bytes[8..10].copy_from_slice(&logfile::FORMAT_VERSION.to_le_bytes());
    bytes[10..12].fill(0);
    let available = bytes.len() - FIXED_HEADER_BYTES - 4;
    let name = (u32_at(bytes, 32) as usize).min(available).min(logfile::MAX_VM_NAME_BYTES);
    let config = (u32_at(bytes, 36) as usize).min(available - name);
    put_u32(bytes, 32, name as u32);
    put_u32(bytes, 36, config as u32);
    let header_len = FIXED_HEADER_BYTES + name + config + 4;
    put_u32(bytes, 12, header_len as u32);
    let crc = crc32c(&bytes[..header_len - 4]);
    put_u32(bytes, header_len - 4, crc);
    let snapshot = u64::from(u32_at(bytes, 24)).min((bytes.len() - header_len) as u64);
    // The high half of the length is kept, so a snapshot can claim to be longer than the file.
    if bytes[28..32] == [0; 4] {
        frames(&mut bytes[header_len + snapshot as usize..]);
    }
}

/// Repairs a snapshot: its header, and as many sections as fit.
pub fn snapshot(bytes: &mut [u8]) {
    const HEADER: usize = 28;
    const SECTION: usize = 20;
    if bytes.len() < HEADER {
        return;
    }
    let mut at = HEADER;
    let mut count = 0;
    while bytes.len() - at >= SECTION {
        let (header, rest) = bytes[at..].split_at_mut(SECTION);
        // A section is truncated to the remaining input.
        let len = (u32_at(header, 4) as usize).min(rest.len());
        header[4..12].copy_from_slice(&(len as u64).to_le_bytes());
        put_u32(header, 12, crc32c(&rest[..len]));
        let crc = crc32c(&header[..16]);
        put_u32(header, 16, crc);
        at = at + SECTION + len;
        count = count + 1;
    }
    let total = bytes.len() as u64;
    bytes[..8].copy_from_slice(&snapshot::MAGIC);
    bytes[8..10].copy_from_slice(&snapshot::FORMAT_VERSION.to_le_bytes());
    bytes[10..12].fill(0);
    bytes[12..20].copy_from_slice(&total.to_le_bytes());
    put_u32(bytes, 20, count);
    let crc = crc32c(&bytes[..24]);
    put_u32(bytes, 24, crc);
}
