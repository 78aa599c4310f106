//! Guest memory for backups that is eligible for kernel same-page merging (KSM), so that VMs from one image
//! share identical pages.
//!
//! The host's administrator decides whether KSM runs (`/sys/kernel/mm/ksm/run`). It costs CPU time, and write
//! latency reveals that another process has an identical page.
//!
//! Source: madvise(2), `MADV_MERGEABLE`; Linux, `Documentation/admin-guide/mm/ksm.rst`.

use pollux_machine::{HeapMemory, Memory, MemorySource};
use rustix::mm::{Advice, madvise};

/// Smaller allocations are not marked, because they share pages with other heap data.
const MIN_MERGEABLE_BYTES: usize = 1 << 20;

/// Allocates private memory and marks it as mergeable.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MergeableMemory;

impl MemorySource for MergeableMemory {
    fn allocate(&mut self, bytes: usize) -> Option<Memory> {
        let mut memory = HeapMemory.allocate(bytes)?;
        let page = rustix::param::page_size();
        let align_offset = memory.as_ptr().align_offset(page);
        if bytes >= MIN_MERGEABLE_BYTES {
            let aligned = &mut memory[align_offset..];
            let len = aligned.len() / page * page;
            // SAFETY: the range consists of complete pages of an exclusively borrowed slice. The advice does
            // not change their content, and ends when the memory is unmapped.
            if let Err(error) = unsafe { madvise(aligned.as_mut_ptr().cast(), len, Advice::LinuxMergeable) } {
                tracing::debug!(%error, "cannot enable same-page merging");
            }
        }
        Some(memory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_starts_zeroed_and_is_writable() {
        for bytes in [100, 4 << 20] {
            let mut memory = MergeableMemory.allocate(bytes).expect("allocate the memory");
            assert!(memory.len() == bytes && memory.iter().all(|byte| *byte == 0));
            memory.fill(7);
            assert!(memory.iter().all(|byte| *byte == 7));
        }
        assert!(MergeableMemory.allocate(usize::MAX >> 1).is_none(), "an impossible size must fail");
    }
}
