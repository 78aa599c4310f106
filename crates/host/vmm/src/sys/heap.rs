//! What this process has freed and keeps for itself.

/// Gives it back to the host: a start needs more than what comes after it. With another C library than glibc nothing is done.
pub(super) fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: the function takes a number alone, may be called by any thread at any time, and frees only what is free.
    unsafe {
        libc::malloc_trim(0);
    }
}
