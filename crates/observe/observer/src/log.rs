//! The kernel's log (printk's ring buffer): what `dmesg` shows.
//!
//! Source: Linux, `kernel/printk/printk_ringbuffer.c`.

use crate::constants::{DESC_COMMITTED, DESC_FINALIZED, DESC_ID_BITS};
use crate::kernel::Kernel;
use crate::record::until_nul;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_view::LogRecord;

/// The maximum base-2 logarithm of the record count. No kernel keeps that many records.
const MAX_RECORD_COUNT_BITS: u64 = 22;
const MAX_TEXT_BYTES: u64 = 1 << 16;

/// The ring buffer that holds the records' text.
struct TextRing {
    bits: u64,
    data: u64,
}

impl TextRing {
    /// Returns the address and length of the block between two logical positions, or `None` if it has no
    /// text.
    fn block(&self, begin: u64, next: u64) -> Option<(u64, u64)> {
        let mask = (1u64 << self.bits) - 1;
        if begin & 1 != 0 || next & 1 != 0 {
            return None;
        }
        if begin >> self.bits == next >> self.bits {
            return Some((self.data.checked_add(begin & mask)?, next.checked_sub(begin)?));
        }
        // A block that would wrap is stored at the start of the ring.
        Some((self.data, next & mask))
    }
}

impl Kernel<'_> {
    /// Returns all records in the log, oldest first.
    #[must_use]
    pub fn log(&self) -> Vec<LogRecord> {
        self.log_lines().unwrap_or_default()
    }

    fn log_lines(&self) -> Option<Vec<LogRecord>> {
        let ring = self.read_record("printk_ringbuffer", self.read_u64(self.symbol("prb")?)?)?;
        let bits = ring.read_u64("desc_ring.count_bits").filter(|bits| *bits <= MAX_RECORD_COUNT_BITS)?;
        let texts = TextRing {
            bits: ring.read_u64("text_data_ring.size_bits").filter(|bits| *bits < 40)?,
            data: ring.read_u64("text_data_ring.data")?,
        };
        let descs = ring.read_u64("desc_ring.descs")?;
        let infos = ring.read_u64("desc_ring.infos")?;
        let sizes = [self.size_of("prb_desc")?, self.size_of("printk_info")?];
        let id_mask = (1u64 << DESC_ID_BITS) - 1;
        let first = ring.read_u64("desc_ring.tail_id")?;
        let last = ring.read_u64("desc_ring.head_id")?;
        let count = (last.wrapping_sub(first) & id_mask).min((1 << bits) - 1);
        let mut lines = Vec::new();
        for id in (0..=count).map(|index| first.wrapping_add(index) & id_mask) {
            let index = id & ((1 << bits) - 1);
            let desc = self.read_record("prb_desc", descs.checked_add(index * sizes[0])?)?;
            let state = desc.read_u64("state_var")?;
            let is_readable = matches!(state >> DESC_ID_BITS, DESC_COMMITTED | DESC_FINALIZED);
            if !is_readable || state & id_mask != id {
                continue;
            }
            let info = self.read_record("printk_info", infos.checked_add(index * sizes[1])?)?;
            let block = texts.block(desc.read_u64("text_blk_lpos.begin")?, desc.read_u64("text_blk_lpos.next")?);
            lines.push(LogRecord {
                seq: info.read_u64("seq")?,
                time_ns: info.read_u64("ts_nsec")?,
                level: info.read_u64("level")? as u8,
                text: block.and_then(|block| self.log_text(block, info.read_u64("text_len")?)).unwrap_or_default(),
            });
        }
        Some(lines)
    }

    fn log_text(&self, (at, len): (u64, u64), text_len: u64) -> Option<String> {
        // The record's ID precedes its text.
        let len = len.checked_sub(8)?.min(text_len).min(MAX_TEXT_BYTES);
        let mut bytes = alloc::vec![0; len as usize];
        self.read(at.checked_add(8)?, &mut bytes).then(|| until_nul(&bytes))
    }
}
