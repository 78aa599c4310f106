//! Memory for the machines of backups: where the host merges equal pages (KSM), VMs of one image share what they have in
//! common.
//!
//! Whether the host does is its owner's choice (`/sys/kernel/mm/ksm/run`): merged pages cost time to find, and tell by
//! how long a write takes that somebody else has the same.
//!
//! Source: madvise(2), `MADV_MERGEABLE`; Linux, `Documentation/admin-guide/mm/ksm.rst`.

use pollux_machine::{Memory, MemorySource, OwnMemory};
use rustix::mm::{Advice, madvise};

/// The least that is offered: what is smaller shares its pages with other things.
const LEAST_BYTES: usize = 1 << 20;

/// This process's own memory, which may be merged.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MergedMemory;

impl MemorySource for MergedMemory {
    fn give(&mut self, bytes: usize) -> Option<Memory> {
        let mut memory = OwnMemory.give(bytes)?;
        let page = rustix::param::page_size();
        let before = memory.as_ptr().align_offset(page);
        if bytes >= LEAST_BYTES {
            let inside = &mut memory[before..];
            let whole = inside.len() / page * page;
            // SAFETY: these are whole pages of a slice that is borrowed here alone; the advice does not change what they
            // hold, and is forgotten when the memory is given back.
            if let Err(error) = unsafe { madvise(inside.as_mut_ptr().cast(), whole, Advice::LinuxMergeable) }
            {
                tracing::debug!(%error, "this host merges no pages");
            }
        }
        Some(memory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_zero_when_it_is_given_and_holds_what_is_written() {
        for bytes in [100, 4 << 20] {
            let mut given = MergedMemory.give(bytes).expect("room");
            assert!(given.len() == bytes && given.iter().all(|byte| *byte == 0));
            given.fill(7);
            assert!(given.iter().all(|byte| *byte == 7));
        }
        assert!(MergedMemory.give(usize::MAX >> 1).is_none(), "more than there is");
    }
}
