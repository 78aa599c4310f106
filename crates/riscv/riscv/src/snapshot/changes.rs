//! What has changed of the computer since one instant, as bytes, and into a copy that stands there (checkpoints).
//!
//! ```text
//!  sections u8; of each: kind u16, version u16, length u32, content     all state but memory
//!  pages: number u32, then 4096 bytes; or the number with ZEROS alone    those that have changed
//! ```
//!
//! Integers are little-endian. The channel has checksums. Invariant: changes that do not fit change nothing.

use super::{Revived, Sections, SnapshotError, kind};
use crate::computer::Computer;
use crate::ram::{PAGE, RAM_BASE};
use crate::state::Saved;
use alloc::vec::Vec;
use pollux_codec::varint::Cursor;
use pollux_types::{GuestAddr, PAGE_BYTES};

/// Set in the number of a page that holds nothing but zeros.
const ZEROS: u32 = 1 << 31;
/// What is malformed.
const SHAPE: &str = "(its length)";

fn cut(cursor: &mut Cursor<'_>) -> Option<Sections> {
    let count = cursor.u8()?;
    let mut sections = Vec::new();
    for _ in 0..count {
        let (kind, version, len) = (cursor.u16()?, cursor.u16()?, cursor.u32()?);
        sections.push((kind, version, cursor.take(len as usize)?.to_vec()));
    }
    Some(Sections(sections))
}

impl Computer {
    pub(crate) fn hold(&mut self) {
        let sections = self.sections();
        let mut state = alloc::vec![sections.len() as u8];
        for (kind, version, content) in sections {
            state.extend(kind.to_le_bytes());
            state.extend(version.to_le_bytes());
            state.extend((content.len() as u32).to_le_bytes());
            state.extend(content);
        }
        self.held_state = state;
        self.ram.hold_changes();
    }

    pub(crate) fn read_held(&mut self, pages_max: usize, out: &mut Vec<u8>) -> bool {
        let begun = out.len();
        out.append(&mut self.held_state);
        for _ in 0..pages_max {
            let is_there = self.ram.read_change(|page, content| {
                if *content == [0; PAGE] {
                    out.extend((page | ZEROS).to_le_bytes());
                } else {
                    out.extend(page.to_le_bytes());
                    out.extend(content);
                }
            });
            if !is_there {
                break;
            }
        }
        out.len() > begun
    }

    /// Looks whether the changes fit, and begins to take them.
    pub(crate) fn take(&mut self, changes: Vec<u8>) -> Result<(), SnapshotError> {
        let malformed = |kind| SnapshotError::Malformed { kind, field: SHAPE };
        let mut cursor = Cursor::new(&changes);
        let sections = cut(&mut cursor).ok_or(malformed(kind::MACHINE))?;
        let at = cursor.position();
        let Revived { config, machine, harts, board } = sections.revive()?;
        if config.save() != self.config.save() {
            return Err(malformed(kind::CONFIG));
        }
        let mut rest = &changes[at..];
        while !rest.is_empty() {
            let (page, _, behind) = entry(rest).ok_or(malformed(kind::RAM))?;
            if page as usize >= self.ram.pages() {
                return Err(malformed(kind::RAM));
            }
            rest = behind;
        }
        self.clear_caches();
        (self.harts, self.board, self.next_ram) = (harts, board, None);
        machine.apply(self);
        self.taking = Some((changes, at));
        Ok(())
    }

    /// Takes more pages. False: all are taken.
    pub(crate) fn take_pages(&mut self, pages_max: usize) -> bool {
        let Some((changes, at)) = self.taking.take() else { return false };
        let mut rest = changes.get(at..).unwrap_or_default();
        for _ in 0..pages_max {
            let Some((page, content, behind)) = entry(rest) else { break };
            // Memory that nobody has written need not be there.
            if self.ram.page(page as usize).is_some_and(|old| old != content) {
                // It was looked at before.
                let _ = self.ram.write(GuestAddr(RAM_BASE + u64::from(page) * PAGE_BYTES), content);
            }
            rest = behind;
        }
        let at = changes.len() - rest.len();
        self.settle();
        if at < changes.len() {
            self.taking = Some((changes, at));
        }
        self.taking.is_some()
    }
}

/// The first page, what it holds, and what comes behind it.
fn entry(bytes: &[u8]) -> Option<(u32, &[u8; PAGE], &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    let number = u32::from_le_bytes(*number);
    if number & ZEROS != 0 {
        return Some((number & !ZEROS, &[0; PAGE], rest));
    }
    let (content, rest) = rest.split_first_chunk()?;
    Some((number, content, rest))
}
