//! The configuration of a machine.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use pollux_types::{ConsoleId, SlotId};

/// The console behind the port for Orbit tasks. A backend must end its run at the step that writes to it.
pub const ORBIT_CONSOLE: ConsoleId = ConsoleId::Virtio(13);
/// The console whose input steps the wall clock. It carries the new [`LibosConfig::epoch_ns`] as a little-endian integer.
pub const CLOCK_CONSOLE: ConsoleId = ConsoleId::Virtio(14);
/// The unread bytes that this port holds.
pub const ORBIT_INPUT_BYTES: usize = 128 << 10;
/// The most unread input that a terminal holds, in bytes.
pub const CONSOLE_INPUT_BYTES: usize = 4096;

/// The read-only bytes of a root file system archive.
pub type RootImage = Arc<dyn AsRef<[u8]> + Send + Sync>;

/// A persistent volume and its mount point.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeConfig {
    /// Device slot of the disk.
    pub slot: SlotId,
    /// Size of the disk.
    pub bytes: u64,
    /// Absolute path of the mount point.
    pub mount_path: Vec<u8>,
}

/// The machine config. Equal configs produce identical initial states.
#[derive(Clone)]
pub struct LibosConfig {
    /// The root file system as a read-only `tar` archive. Changes are kept in memory.
    pub root: RootImage,
    /// The program and its arguments. The program is searched in `PATH`.
    pub args: Vec<Vec<u8>>,
    /// Environment entries as `NAME=value`.
    pub env: Vec<Vec<u8>>,
    /// Initial working directory.
    pub working_dir: Vec<u8>,
    /// `USER[:GROUP]`, by name or number. Empty means root.
    pub user: Vec<u8>,
    /// Wall-clock time at boot, in nanoseconds since the Unix epoch. A step of the wall clock changes it.
    pub epoch_ns: u64,
    /// Seed for all randomness.
    pub seed: [u8; 32],
    /// `uname -n`.
    pub hostname: Vec<u8>,
    /// Memory size in bytes as reported to the guest. It also bounds in-memory files.
    pub max_memory: u64,
    /// The network interface, if any.
    pub net: Option<NicConfig>,
    /// Whether the console is a terminal rather than a pipe.
    pub is_terminal: bool,
    /// Persistent volumes. Their mount points must not nest.
    pub volumes: Vec<VolumeConfig>,
    /// Whether the port for Orbit tasks exists.
    pub has_orbit_port: bool,
    /// How much recent output the log keeps, in bytes.
    pub log_bytes: u32,
}

impl core::fmt::Debug for LibosConfig {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let args: Vec<_> = self.args.iter().map(|arg| String::from_utf8_lossy(arg)).collect();
        f.debug_struct("LibosConfig").field("args", &args).finish_non_exhaustive()
    }
}

/// Configuration of the network interface.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NicConfig {
    /// Device slot.
    pub slot: SlotId,
    /// MAC address.
    pub mac: [u8; 6],
    /// Static IPv4 address, prefix length and gateway. `None` selects DHCP.
    pub address: Option<([u8; 4], u8, [u8; 4])>,
}
