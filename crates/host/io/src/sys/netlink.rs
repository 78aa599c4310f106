//! Options of netlink sockets.
//!
//! Source: Linux `Documentation/userspace-api/netlink/intro.rst`.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

const NETLINK_GET_STRICT_CHK: libc::c_int = 12;

/// Makes the kernel apply the filters in the header of a dump request. Fails with `ENOPROTOOPT` before Linux 4.20.
pub(crate) fn enable_dump_filters(socket: impl AsFd) -> io::Result<()> {
    let value: libc::c_int = 1;
    let length = size_of_val(&value) as libc::socklen_t;
    let descriptor = socket.as_fd().as_raw_fd();
    // SAFETY: the descriptor is open, and the kernel reads at most `length` bytes from `value`.
    let result = unsafe {
        libc::setsockopt(descriptor, libc::SOL_NETLINK, NETLINK_GET_STRICT_CHK, (&raw const value).cast(), length)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
