//! Disk fault injection for tests and `pollux-lab chaos`. A control file selects the current fault for all
//! disks of the process.
//!
//! Injection is active only if [`ENV_VAR`] is set. Faults are injected in the disk thread, just before the
//! image is accessed, so all other code sees a hung, full or broken disk.

use crate::image::{DiskImage, written_range};
use pollux_store::random::random_bytes;
use pollux_types::DiskOp;
use rustix::io::Errno;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// The environment variable with the path of the control file. The file contains `hang`, `slow`, `full`, `fail` or
/// `power-loss`. If it is missing or contains anything else, disks work normally.
///
/// With `power-loss`, each write reaches the image completely, partly or not at all. The next flush replaces the word
/// with `hang`, and the caller should then kill the process.
pub const ENV_VAR: &str = "POLLUX_DISK_FAULT";
/// How often a hung request reads the control file again.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Delay added to each request on a slow disk.
const SLOW_DELAY: Duration = Duration::from_millis(20);

/// A fault injector, identified by the path of its control file.
#[derive(Clone, Debug)]
pub(crate) struct DiskFaults(PathBuf);

impl DiskFaults {
    /// Returns the injector that [`ENV_VAR`] names, if it is set.
    pub(crate) fn from_env() -> Option<Self> {
        std::env::var_os(ENV_VAR).map(|path| Self(path.into()))
    }

    #[cfg(test)]
    pub(crate) fn new(path: PathBuf) -> Self {
        Self(path)
    }

    /// Applies the current fault before `op` is performed. Blocks for as long as a hang lasts. Returns whether `op` is
    /// still to be performed.
    pub(crate) fn inject(&self, op: &DiskOp, image: &DiskImage) -> io::Result<bool> {
        loop {
            match std::fs::read_to_string(&self.0).unwrap_or_default().trim() {
                "hang" => std::thread::sleep(POLL_INTERVAL),
                "slow" => {
                    std::thread::sleep(SLOW_DELAY);
                    return Ok(true);
                }
                "power-loss" => match (op, random_bytes()?) {
                    (DiskOp::Flush, _) => std::fs::write(&self.0, "hang")?,
                    (DiskOp::Write { offset, data }, [0..64]) => {
                        for (offset, sector) in (*offset..).step_by(512).zip(data.chunks(512)) {
                            if let [0..128] = random_bytes()? {
                                image.perform(&DiskOp::Write { offset, data: sector.into() })?;
                            }
                        }
                        return Ok(false);
                    }
                    (_, [random]) => return Ok(written_range(op).is_none() || random >= 128),
                },
                "full" if written_range(op).is_some() => {
                    return Err(Errno::NOSPC.into());
                }
                "fail" => return Err(Errno::IO.into()),
                _ => return Ok(true),
            }
        }
    }
}
