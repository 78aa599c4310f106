//! Random bytes from the host's kernel, for what must be unique or secret. Never for the guest, whose randomness is an
//! event of the log.

use rustix::rand::{GetRandomFlags, getrandom};
use std::io;

/// Random bytes for a marker, a secret or a file name.
pub fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    let mut filled = 0;
    while filled < N {
        filled += getrandom(&mut bytes[filled..], GetRandomFlags::empty())?;
    }
    Ok(bytes)
}
