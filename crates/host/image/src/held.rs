//! A lock on a file that ends with its value.
//!
//! Closing the file is not enough: a program that another thread is starting has the descriptor, too, for a moment.

use rustix::fs::{FlockOperation, flock};
use std::fs::File;

pub(crate) struct Held(pub(crate) File);

impl Held {
    /// `WOULDBLOCK` if somebody else has it.
    pub(crate) fn alone(file: File) -> rustix::io::Result<Self> {
        flock(&file, FlockOperation::NonBlockingLockExclusive).map(|()| Self(file))
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_ends_though_somebody_has_a_copy_of_its_descriptor() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let take = || Held::alone(file.reopen().expect("there"));
        let held = take().expect("free");
        let _copy = held.0.try_clone().expect("a descriptor");
        assert!(take().is_err());
        drop(held);
        assert!(take().is_ok());
    }
}
