//! A copy-on-write image of this process's private memory, held by a child process that only waits.
//!
//! KVM reports a write after it has happened, so only the host kernel can preserve a page before a vCPU changes it.
//! The child closes every descriptor except one pipe, and exits when its parent closes the pipe or dies.
//!
//! Source: fork(2), process_vm_readv(2).

use std::io::{self, PipeWriter};
use std::os::fd::AsRawFd;

pub(crate) struct ForkedMemory {
    child: libc::pid_t,
    _pipe: PipeWriter,
}

impl ForkedMemory {
    pub(crate) fn new() -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        // SAFETY: the child makes only async-signal-safe calls, and never returns.
        match unsafe { libc::fork() } {
            -1 => Err(io::Error::last_os_error()),
            // SAFETY: no code that owns a descriptor runs in the child, and the pointers are valid for their calls.
            0 => unsafe {
                libc::prctl(libc::PR_SET_NAME, c"pollux-snapshot".as_ptr());
                if libc::dup2(reader.as_raw_fd(), 0) == 0 && libc::syscall(libc::SYS_close_range, 1, u32::MAX, 0) == 0 {
                    let mut byte = 0u8;
                    while libc::read(0, (&raw mut byte).cast(), 1) < 0 && *libc::__errno_location() == libc::EINTR {}
                }
                libc::_exit(0)
            },
            child => Ok(Self { child, _pipe: writer }),
        }
    }

    /// Fills `to` with what was at a host address. Fails if the child was killed, or a policy forbids the access.
    pub(crate) fn read(&self, address: usize, to: &mut [u8]) -> io::Result<()> {
        let local = libc::iovec { iov_base: to.as_mut_ptr().cast(), iov_len: to.len() };
        let remote = libc::iovec { iov_base: address as *mut _, iov_len: to.len() };
        // SAFETY: the kernel writes only to `to`, and checks the remote range.
        let len = unsafe { libc::process_vm_readv(self.child, &local, 1, &remote, 1, 0) };
        if len == to.len() as isize { Ok(()) } else { Err(io::Error::last_os_error()) }
    }
}

impl Drop for ForkedMemory {
    fn drop(&mut self) {
        let child = self.child;
        // SAFETY: the status pointer may be null.
        let reap = move || unsafe { libc::waitpid(child, std::ptr::null_mut(), 0) };
        // The child takes time to free its memory. If no thread can start, it remains a zombie.
        let _ = std::thread::Builder::new().name("snapshot".into()).spawn(reap);
    }
}
