//! Advisory file locks.

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use std::fs::File;
use std::time::{Duration, Instant};

/// How long a contended lock is retried.
const LOCK_TIMEOUT: Duration = Duration::from_millis(200);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Applies the non-blocking `flock` operation `lock`, and retries briefly if the file is locked.
///
/// Between `fork` and `exec`, a child process holds copies of its parent's descriptors, and with them locks
/// that the parent has already released.
///
/// Fails with `EWOULDBLOCK` if the file stays locked, and at once with any other error of `flock(2)`.
pub fn lock_with_retry(file: &File, lock: FlockOperation) -> Result<(), Errno> {
    let started = Instant::now();
    loop {
        match flock(file, lock) {
            Err(Errno::WOULDBLOCK) if started.elapsed() < LOCK_TIMEOUT => std::thread::sleep(LOCK_RETRY_INTERVAL),
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_briefly_for_contended_lock() {
        let file = tempfile::NamedTempFile::new().expect("create a temporary file");
        let open = || File::open(file.path()).expect("open the file");
        let holder = open();
        let contender = open();
        flock(&holder, FlockOperation::NonBlockingLockExclusive).expect("lock the file");
        let result = lock_with_retry(&contender, FlockOperation::NonBlockingLockExclusive);
        assert_eq!(result, Err(Errno::WOULDBLOCK));
        let releaser = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(30));
            drop(holder);
        });
        assert_eq!(lock_with_retry(&contender, FlockOperation::NonBlockingLockExclusive), Ok(()));
        releaser.join().expect("join the thread");
    }
}
