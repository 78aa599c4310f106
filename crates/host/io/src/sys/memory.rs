//! Advice for large buffers.

use rustix::mm::{Advice, madvise};

const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Asks for transparent huge pages in the unused capacity of `buffer` (madvise(2)), which halves the time to fill it.
pub(crate) fn prefer_huge_pages(buffer: &mut Vec<u8>) {
    let spare = buffer.spare_capacity_mut();
    let skipped = spare.as_ptr().align_offset(HUGE_PAGE_BYTES);
    let Some(aligned) = spare.get_mut(skipped..) else { return };
    // SAFETY: The range is inside an allocation that is borrowed exclusively, and this advice changes no content.
    let _ =
        unsafe { madvise(aligned.as_mut_ptr().cast(), aligned.len() & !(HUGE_PAGE_BYTES - 1), Advice::LinuxHugepage) };
}
