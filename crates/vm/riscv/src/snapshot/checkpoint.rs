//! Incremental checkpoints: encodes the changes since the previous checkpoint, and applies them to a replica whose
//! state is that previous checkpoint.
//!
//! A checkpoint has two parts:
//!
//! 1. All state except RAM: a section count (u8), then for each section its kind (u16), version (u16), length (u32) and
//!    content.
//! 2. The changed pages, from [`pollux_machine::PageEncoder`].
//!
//! Integers are little-endian. The replication connection provides checksums. An invalid checkpoint leaves the machine
//! unchanged.

use super::{RestoredState, Sections, SnapshotError, kind};
use crate::machine::RiscvMachine;
use crate::ram::RAM_BASE;
use alloc::vec::Vec;
use pollux_codec::varint::Cursor;
use pollux_machine::PageChange;
use pollux_persist::Persist;
use pollux_types::{GuestAddr, PAGE_BYTES};

/// Pseudo field name for errors about a truncated checkpoint.
const LENGTH_FIELD: &str = "(length)";

fn parse_sections(cursor: &mut Cursor<'_>) -> Option<Sections> {
    let count = cursor.u8()?;
    let mut sections = Vec::new();
    for _ in 0..count {
        let kind = cursor.u16()?;
        let version = cursor.u16()?;
        let len = cursor.u32()?;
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
        self.ram.repeat_pages(self.page_encoder.take_repeated());
        self.ram.capture_dirty_pages();
    }

    pub(crate) fn read_checkpoint(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool {
        let mut has_read = !self.checkpoint_state.is_empty();
        out.append(&mut self.checkpoint_state);
        for _ in 0..max_pages {
            if !self.ram.read_captured_page(|page, content| self.page_encoder.encode(page, content, out)) {
                break;
            }
            has_read = true;
        }
        has_read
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
            let (change, remainder) = PageChange::parse(rest).ok_or(malformed(kind::RAM))?;
            if change.page as usize >= self.ram.pages() {
                return Err(malformed(kind::RAM));
            }
            rest = remainder;
        }
        self.clear_caches();
        self.harts = harts;
        self.board = board;
        self.next_ram = None;
        machine_state.apply(self);
        self.incoming_checkpoint = Some((checkpoint, pages_offset));
        Ok(())
    }

    /// Applies up to `max_pages` pages. Returns whether more remain.
    pub(crate) fn apply_checkpoint_pages(&mut self, max_pages: usize) -> bool {
        let Some((checkpoint, pages_offset)) = self.incoming_checkpoint.take() else { return false };
        let mut rest = checkpoint.get(pages_offset..).unwrap_or_default();
        for _ in 0..max_pages {
            let Some((change, remainder)) = PageChange::parse(rest) else { break };
            let Some(old) = self.ram.page(change.page as usize) else { break };
            let mut content = *old;
            change.apply(&mut content);
            // Skip equal pages, so that untouched RAM needs no host memory.
            if *old != content {
                // Cannot fail: the page number was validated in `begin_apply_checkpoint`.
                let _ = self.ram.write(GuestAddr(RAM_BASE + u64::from(change.page) * PAGE_BYTES), &content);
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
