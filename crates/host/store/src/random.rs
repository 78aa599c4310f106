//! Random bytes from the host kernel, for unique IDs and secrets. They must not reach the guest directly,
//! because its randomness is logged as input.

use rustix::rand::{GetRandomFlags, getrandom};
use std::io;

/// Returns `N` bytes from `getrandom(2)`.
///
/// Fails with the error of that syscall, which is not repeated after `EINTR`.
pub fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    let mut filled = 0;
    while filled < N {
        filled += getrandom(&mut bytes[filled..], GetRandomFlags::empty())?;
    }
    Ok(bytes)
}
