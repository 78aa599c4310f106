//! Encodes the state of a machine without its memory, so that another runner can continue it.
//!
//! The encoding is [`STATE_VERSION`] as a little-endian `u32`, and then [`Core`] in the [`StateEncoding`] that
//! `pollux-runner` provides.

use super::Core;
use crate::sys::heap::{self, with_machine_heap};
use crate::sys::memory;
use pollux_libos::RootImage;
use pollux_runner_interface::mailbox::state_range;
use pollux_runner_interface::runner::{OLDEST_STATE_VERSION, STATE_VERSION};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// The functions that convert a machine's state to bytes and back. Their errors are the cause for the user.
#[derive(Clone, Copy, Debug)]
pub struct StateEncoding {
    /// Writes the state. Each write costs a syscall.
    pub encode: fn(&Core, &mut dyn Write) -> Result<(), String>,
    /// Reads what `encode` of this runner or of an earlier one has written.
    pub decode: fn(&[u8]) -> Result<Box<Core>, String>,
}

/// Writes with syscalls, which cost less than the page faults of a mapping.
struct StateWriter {
    /// The part of the memory file that remains.
    space: Range<u64>,
}

impl Write for StateWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if bytes.len() as u64 > self.space.end - self.space.start {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        memory::file().write_all_at(bytes, self.space.start)?;
        self.space.start += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Core {
    /// Writes the encoded state to [`state_range`], and returns its length or the cause for the user. No thread may run,
    /// and the vector registers must be saved.
    pub(crate) fn export(&self, encoding: StateEncoding, max_bytes: u64) -> Result<u64, String> {
        let error = |cause: &dyn std::fmt::Display| {
            let [used_mib, limit_mib] = [heap::live_bytes(), max_bytes].map(|bytes| bytes >> 20);
            format!("the library OS has {used_mib} MiB of files and buffers, and can pass on {limit_mib} MiB: {cause}")
        };
        if heap::live_bytes() > max_bytes {
            return Err(error(&"delete files outside the volumes"));
        }
        let space = state_range(max_bytes);
        let mut writer = StateWriter { space: space.clone() };
        writer.write_all(&STATE_VERSION.to_le_bytes()).map_err(|cause| error(&cause))?;
        (encoding.encode)(self, &mut writer).map_err(|cause| error(&cause))?;
        Ok(writer.space.start - space.start)
    }

    /// Decodes a state into this process's heap, and touches no other part of the memory file. The error is the cause for
    /// the user.
    pub(crate) fn import(
        encoding: StateEncoding,
        state: &[u8],
        root: impl FnOnce() -> RootImage,
    ) -> Result<(), String> {
        let (version, encoded) = state.split_first_chunk().ok_or("the state is empty")?;
        let version = u32::from_le_bytes(*version);
        if version > STATE_VERSION {
            return Err(format!("the state has version {version}, and that runner reads up to {STATE_VERSION}"));
        }
        if version < OLDEST_STATE_VERSION {
            return Err(format!(
                "the state has version {version}, and that runner reads from {OLDEST_STATE_VERSION} on"
            ));
        }
        let imported = with_machine_heap(|| {
            let mut core = (encoding.decode)(encoded)?;
            let root = root();
            core.platform.set_root_image(root.clone());
            core.os.finish_import(root, |leaf, subleaf| core.cpu.lookup(leaf, subleaf));
            heap::set_root(Box::leak(core));
            Ok(())
        });
        imported.map_err(|error: String| format!("that runner cannot read the state: {error}"))
    }
}
