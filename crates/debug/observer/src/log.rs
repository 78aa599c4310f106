//! The kernel's log (printk's ring buffer): what `dmesg` shows.
//!
//! Source: Linux, `kernel/printk/printk_ringbuffer.c`.

use crate::constants::{DESC_COMMITTED, DESC_FINALIZED, DESC_ID_BITS};
use crate::kernel::Kernel;
use crate::record::text_of;
use alloc::string::String;
use alloc::vec::Vec;
use serde::Serialize;

/// More records than any kernel keeps.
const RECORDS_BITS_MAX: u64 = 22;
/// The largest text of one record.
const TEXT_BYTES_MAX: u64 = 1 << 16;

/// A line of the log; a text may have several.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Line {
    /// Its number.
    pub seq: u64,
    /// When it was written, nanoseconds of the kernel's clock.
    pub time_ns: u64,
    /// Its urgency: 0 for an emergency to 7 for debugging.
    pub level: u8,
    /// What it says.
    pub text: String,
}

/// Where the texts are.
struct Texts {
    bits: u64,
    data: u64,
}

impl Texts {
    /// Where the block between two positions is, and its length. `None`: a record without a text.
    fn block(&self, begin: u64, next: u64) -> Option<(u64, u64)> {
        let mask = (1u64 << self.bits) - 1;
        if begin & 1 != 0 || next & 1 != 0 {
            return None;
        }
        if begin >> self.bits == next >> self.bits {
            return Some((self.data.checked_add(begin & mask)?, next.checked_sub(begin)?));
        }
        // A block that does not fit before the end stands at the beginning.
        Some((self.data, next & mask))
    }
}

impl Kernel<'_> {
    /// All that the log still holds, oldest first.
    #[must_use]
    pub fn log(&self) -> Vec<Line> {
        self.log_lines().unwrap_or_default()
    }

    fn log_lines(&self) -> Option<Vec<Line>> {
        let ring = self.record("printk_ringbuffer", self.word(self.symbol("prb")?)?)?;
        let bits = ring.num("desc_ring.count_bits").filter(|bits| *bits <= RECORDS_BITS_MAX)?;
        let texts = Texts {
            bits: ring.num("text_data_ring.size_bits").filter(|bits| *bits < 40)?,
            data: ring.num("text_data_ring.data")?,
        };
        let (descs, infos) = (ring.num("desc_ring.descs")?, ring.num("desc_ring.infos")?);
        let sizes = [self.size_of("prb_desc")?, self.size_of("printk_info")?];
        let ids = (1u64 << DESC_ID_BITS) - 1;
        let (first, last) = (ring.num("desc_ring.tail_id")?, ring.num("desc_ring.head_id")?);
        let count = (last.wrapping_sub(first) & ids).min((1 << bits) - 1);
        let mut lines = Vec::new();
        for id in (0..=count).map(|index| first.wrapping_add(index) & ids) {
            let index = id & ((1 << bits) - 1);
            let desc = self.record("prb_desc", descs.checked_add(index * sizes[0])?)?;
            let state = desc.num("state_var")?;
            let is_readable = matches!(state >> DESC_ID_BITS, DESC_COMMITTED | DESC_FINALIZED);
            if !is_readable || state & ids != id {
                continue;
            }
            let info = self.record("printk_info", infos.checked_add(index * sizes[1])?)?;
            let block = texts.block(desc.num("text_blk_lpos.begin")?, desc.num("text_blk_lpos.next")?);
            lines.push(Line {
                seq: info.num("seq")?,
                time_ns: info.num("ts_nsec")?,
                level: info.num("level")? as u8,
                text: block.and_then(|block| self.log_text(block, info.num("text_len")?)).unwrap_or_default(),
            });
        }
        Some(lines)
    }

    fn log_text(&self, (at, len): (u64, u64), text_len: u64) -> Option<String> {
        // The number of the record stands before its text.
        let len = len.checked_sub(8)?.min(text_len).min(TEXT_BYTES_MAX);
        let mut bytes = alloc::vec![0; len as usize];
        self.read(at.checked_add(8)?, &mut bytes).then(|| text_of(&bytes))
    }
}
