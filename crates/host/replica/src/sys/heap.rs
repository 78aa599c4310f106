//! Returns freed heap memory to the kernel.

/// Releases the allocator's free memory, of which startup leaves a lot. Does nothing without glibc.
pub(super) fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: `malloc_trim` takes only an integer, is thread-safe, and releases only free memory.
    unsafe {
        libc::malloc_trim(0);
    }
}
