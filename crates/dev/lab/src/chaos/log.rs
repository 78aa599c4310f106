//! Captures a replica's log through a pipe that a thread copies to a file. The harness can stop the thread from
//! reading, to test a replica whose standard error blocks.

use anyhow::{Context, Result};
use rustix::fs::OFlags;
use std::fs::File;
use std::io::{PipeReader, PipeWriter, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Interval at which a stalled thread checks whether to resume.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A log pipe. The copying thread drains the pipe and exits once this value is dropped and the replica has exited.
pub struct LogPipe {
    writer: PipeWriter,
    stalled: Arc<AtomicBool>,
}

impl LogPipe {
    /// Starts copying to the file at `path`.
    pub fn start(path: &Path) -> Result<Self> {
        let file = File::create(path).with_context(|| format!("cannot write {}", path.display()))?;
        let (reader, writer) = std::io::pipe()?;
        let stalled = Arc::<AtomicBool>::default();
        let thread_stalled = stalled.clone();
        std::thread::Builder::new().name("log".into()).spawn(move || copy_to_file(reader, file, &thread_stalled))?;
        Ok(Self { writer, stalled })
    }

    /// Returns a handle for the replica's standard error.
    pub fn stdio(&self) -> Result<Stdio> {
        Ok(self.writer.try_clone()?.into())
    }

    /// Resumes reading.
    pub fn resume(&self) {
        self.stalled.store(false, Ordering::Relaxed);
    }

    /// Stops reading and fills the pipe.
    pub fn stall(&self) -> Result<()> {
        self.stalled.store(true, Ordering::Relaxed);
        // Reopen the pipe so that O_NONBLOCK does not affect the replica's descriptor.
        let path = format!("/proc/self/fd/{}", self.writer.as_raw_fd());
        let flags = OFlags::NONBLOCK.bits() as i32;
        let mut nonblocking_writer = File::options().write(true).custom_flags(flags).open(path)?;
        for _ in 0..3 {
            while nonblocking_writer.write(&[b'\n'; 512]).is_ok() {}
            // Let a read in progress finish, then refill.
            std::thread::sleep(2 * POLL_INTERVAL);
        }
        Ok(())
    }
}

impl Drop for LogPipe {
    fn drop(&mut self) {
        self.resume();
    }
}

fn copy_to_file(mut reader: PipeReader, mut file: File, stalled: &AtomicBool) {
    let mut bytes = [0; 4096];
    loop {
        while stalled.load(Ordering::Relaxed) {
            std::thread::sleep(POLL_INTERVAL);
        }
        match reader.read(&mut bytes) {
            Ok(read @ 1..) => drop(file.write_all(&bytes[..read])),
            _ => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    #[test]
    fn stalled_log_blocks_writer_until_dropped() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path().join("log");
        let log = LogPipe::start(&path).expect("start the log thread");
        log.stall().expect("fill the pipe");
        let mut writer = log.writer.try_clone().expect("duplicate the pipe descriptor");
        let write_thread = std::thread::spawn(move || writer.write_all(b"at last"));
        std::thread::sleep(10 * POLL_INTERVAL);
        assert!(!write_thread.is_finished(), "a blocking write must wait");
        drop(log);
        write_thread.join().expect("join the writer thread").expect("write to the pipe");
        let started = Instant::now();
        while !std::fs::read_to_string(&path).unwrap().ends_with("at last") {
            assert!(started.elapsed() < Duration::from_secs(20));
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
