//! The character device through which a program calls Orbit tasks. It carries bytes, like the virtio port of a VM.
//!
//! Source: `docs/explanation/orbit.md`, "Port protocol".

use crate::abi::Errno;
use crate::config::{ORBIT_CONSOLE, ORBIT_INPUT_BYTES};
use crate::context::Context;
use crate::fs::FileSystem;
use crate::fs::file::FileKind;
use crate::wait_queue::{Readiness, WaitKey};
use alloc::vec::Vec;
use pollux_types::Output;

pub(crate) const PATH: &str = "/dev/virtio-ports/org.pollux.orbit.0";
/// The limit of one write, as in Linux's driver.
pub(crate) const MAX_WRITE_BYTES: u64 = 32 << 10;

impl FileSystem {
    /// Fails with `EBUSY` if the port is open already.
    pub(crate) fn open_orbit_port(&mut self) -> Result<FileKind, Errno> {
        if self.files.iter().any(|(_, file)| file.kind == FileKind::OrbitPort) {
            return Err(Errno::EBUSY);
        }
        self.orbit_input.clear();
        Ok(FileKind::OrbitPort)
    }

    /// Drops what does not fit. A program that follows the protocol never requests that much.
    pub(crate) fn push_orbit_input(&mut self, context: &mut Context, bytes: &[u8]) {
        self.orbit_input.extend(bytes.iter().take(ORBIT_INPUT_BYTES - self.orbit_input.len()));
        context.notify(WaitKey::OrbitPort, Readiness::IN);
    }

    /// Returns `None` if there is no data.
    pub(crate) fn read_orbit_port(&mut self, max: usize) -> Option<Vec<u8>> {
        let len = self.orbit_input.len();
        (len > 0).then(|| self.orbit_input.drain(..max.min(len)).collect())
    }

    pub(crate) fn write_orbit_port(&mut self, context: &mut Context, bytes: &[u8]) -> usize {
        context.outputs.push_back(Output::Console { console: ORBIT_CONSOLE, bytes: bytes.into() });
        bytes.len()
    }

    pub(crate) fn has_orbit_input(&self) -> bool {
        !self.orbit_input.is_empty()
    }
}
