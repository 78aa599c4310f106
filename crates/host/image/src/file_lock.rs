//! A file lock that is released explicitly on drop.
//!
//! Closing the file is not enough: a child that another thread is spawning briefly holds a copy of the
//! descriptor.

use rustix::fs::{FlockOperation, flock};
use std::fs::File;

pub(crate) struct FileLock(pub(crate) File);

impl FileLock {
    /// Takes an exclusive lock, or fails with `WOULDBLOCK`.
    pub(crate) fn try_exclusive(file: File) -> rustix::io::Result<Self> {
        flock(&file, FlockOperation::NonBlockingLockExclusive).map(|()| Self(file))
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_unlocks_despite_duplicated_descriptor() {
        let file = tempfile::NamedTempFile::new().expect("create a temporary file");
        let try_lock = || FileLock::try_exclusive(file.reopen().expect("reopen the file"));
        let lock = try_lock().expect("take the lock");
        let _copy = lock.0.try_clone().expect("duplicate the descriptor");
        assert!(try_lock().is_err());
        drop(lock);
        assert!(try_lock().is_ok());
    }
}
