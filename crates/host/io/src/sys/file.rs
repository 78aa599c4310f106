//! Write-back of files.

use std::fs::File;
use std::os::fd::AsRawFd;

/// Starts to write `len` bytes at `offset` to the device, and does not wait for that (sync_file_range(2)). The next
/// `fdatasync` reports any error.
pub fn start_writeback(file: &File, offset: u64, len: usize) {
    // SAFETY: the descriptor is open, and the call accesses no memory.
    unsafe { libc::sync_file_range(file.as_raw_fd(), offset as i64, len as i64, libc::SYNC_FILE_RANGE_WRITE) };
}
