//! Incremental checkpoints: encodes the changes since the previous checkpoint, and applies them to a replica whose
//! state is that previous checkpoint.
//!
//! A checkpoint has two parts:
//!
//! 1. All state except RAM: a section count (u8), then for each section its kind (u16), version (u16), length (u32) and
//!    content.
//! 2. For each changed page: its number (u32) and 4096 bytes. An all-zero page has only the page number, with
//!    `ZERO_PAGE_FLAG` set.
//!
//! Integers are little-endian. The replication connection provides checksums. An invalid checkpoint leaves the machine
//! unchanged.

use super::{RestoredState, Sections, SnapshotError, kind};
use crate::machine::RiscvMachine;
use crate::ram::{PAGE, RAM_BASE};
use crate::state::Persist;
use alloc::vec::Vec;
use pollux_codec::varint::Cursor;
use pollux_types::{GuestAddr, PAGE_BYTES};

/// Set in a page number if the page is all zero, in which case its contents are omitted.
const ZERO_PAGE_FLAG: u32 = 1 << 31;
/// Pseudo field name for errors about a truncated checkpoint.
const LENGTH_FIELD: &str = "(length)";

fn parse_sections(cursor: &mut Cursor<'_>) -> Option<Sections> {
    let count = cursor.u8()?;
    let mut sections = Vec::new();
    for _ in 0..count {
        let (kind, version, len) = (cursor.u16()?, cursor.u16()?, cursor.u32()?);
        sections.push((kind, version, cursor.take(len as usize)?.to_vec()));
    }
    Some(Sections(sections))
}

impl RiscvMachine {
    pub(crate) fn capture_checkpoint(&mut self) {
        let sections = self.sections();
        let mut state = alloc::vec![sections.len() as u8];
        for (kind, version, content) in sections {
            state.extend(kind.to_le_bytes());
            state.extend(version.to_le_bytes());
            state.extend((content.len() as u32).to_le_bytes());
            state.extend(content);
        }
        self.checkpoint_state = state;
        self.ram.capture_dirty_pages();
    }

    pub(crate) fn read_checkpoint(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool {
        let start_len = out.len();
        out.append(&mut self.checkpoint_state);
        for _ in 0..max_pages {
            let has_page = self.ram.read_captured_page(|page, content| {
                if *content == [0; PAGE] {
                    out.extend((page | ZERO_PAGE_FLAG).to_le_bytes());
                } else {
                    out.extend(page.to_le_bytes());
                    out.extend(content);
                }
            });
            if !has_page {
                break;
            }
        }
        out.len() > start_len
    }

    /// Validates a checkpoint and applies everything except its pages.
    pub(crate) fn begin_apply_checkpoint(&mut self, checkpoint: Vec<u8>) -> Result<(), SnapshotError> {
        let malformed = |kind| SnapshotError::Malformed { kind, field: LENGTH_FIELD };
        let mut cursor = Cursor::new(&checkpoint);
        let sections = parse_sections(&mut cursor).ok_or(malformed(kind::MACHINE))?;
        let pages_offset = cursor.position();
        let RestoredState { config, machine_state, harts, board } = sections.restore()?;
        if config.save() != self.config.save() {
            return Err(malformed(kind::CONFIG));
        }
        let mut rest = &checkpoint[pages_offset..];
        while !rest.is_empty() {
            let (page, _, remainder) = parse_page(rest).ok_or(malformed(kind::RAM))?;
            if page as usize >= self.ram.pages() {
                return Err(malformed(kind::RAM));
            }
            rest = remainder;
        }
        self.clear_caches();
        (self.harts, self.board, self.next_ram) = (harts, board, None);
        machine_state.apply(self);
        self.incoming_checkpoint = Some((checkpoint, pages_offset));
        Ok(())
    }

    /// Applies up to `max_pages` pages. Returns whether more remain.
    pub(crate) fn apply_checkpoint_pages(&mut self, max_pages: usize) -> bool {
        let Some((checkpoint, pages_offset)) = self.incoming_checkpoint.take() else { return false };
        let mut rest = checkpoint.get(pages_offset..).unwrap_or_default();
        for _ in 0..max_pages {
            let Some((page, content, remainder)) = parse_page(rest) else { break };
            // Skip equal pages, so that untouched RAM needs no host memory.
            if self.ram.page(page as usize).is_some_and(|old| old != content) {
                // Cannot fail: the page number was validated in `begin_apply_checkpoint`.
                let _ = self.ram.write(GuestAddr(RAM_BASE + u64::from(page) * PAGE_BYTES), content);
            }
            rest = remainder;
        }
        let pages_offset = checkpoint.len() - rest.len();
        self.invalidate_stale_caches();
        if pages_offset < checkpoint.len() {
            self.incoming_checkpoint = Some((checkpoint, pages_offset));
        }
        self.incoming_checkpoint.is_some()
    }
}

/// Returns the first page's number and contents, and the remaining bytes.
fn parse_page(bytes: &[u8]) -> Option<(u32, &[u8; PAGE], &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    let number = u32::from_le_bytes(*number);
    if number & ZERO_PAGE_FLAG != 0 {
        return Some((number & !ZERO_PAGE_FLAG, &[0; PAGE], rest));
    }
    let (content, rest) = rest.split_first_chunk()?;
    Some((number, content, rest))
}
