//! The configuration of a machine.

use crate::container::ContainerConfig;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Range;
use pollux_types::{ConsoleId, SlotId};
use pollux_volume::Geometry;
use serde::{Deserialize, Serialize};

/// The console behind the port for Orbit tasks. A backend must end its run at the step that writes to it.
pub const ORBIT_CONSOLE: ConsoleId = ConsoleId::Virtio(13);
/// The unread bytes that this port holds.
pub const ORBIT_INPUT_BYTES: usize = 128 << 10;
/// The most unread input that a terminal holds, in bytes.
pub const CONSOLE_INPUT_BYTES: usize = 4096;

/// The most CPUs of a machine.
pub const MAX_CPUS: u32 = 32;
/// The most shared memory objects, which include mapped files, that a backend must hold at a time.
pub const MAX_OBJECTS: usize = 1 << 17;

/// The read-only bytes of a root file system archive.
pub type RootImage = Arc<dyn AsRef<[u8]> + Send + Sync>;

/// The capacity of a new writable layer. It grows as a volume does.
const INITIAL_LAYER_BYTES: u64 = 64 << 20;

pub(crate) fn initial_layer_geometry() -> Geometry {
    Geometry::new(INITIAL_LAYER_BYTES).expect("the capacity is valid")
}

/// Returns the length in bytes of the blank disk that a new machine needs for its writable layer.
#[must_use]
pub fn layer_disk_bytes() -> u64 {
    initial_layer_geometry().image_bytes
}

/// A persistent volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VolumeConfig {
    /// Device slot of the disk.
    pub slot: SlotId,
    /// Size of the disk.
    pub bytes: u64,
    /// The mount point by which messages name the volume.
    pub mount_path: Vec<u8>,
    /// The archive of the host's files whose changes are applied at the start, as a range of the root image.
    pub host_files: Option<Range<usize>>,
    /// Whether the start of the machine erases the files.
    pub is_ephemeral: bool,
    /// Whether this is the *writable layer*: a blank disk without a mount, which holds the data of the files that the
    /// containers write to their root file systems. Only the last volume can be.
    #[serde(default)]
    pub is_layer: bool,
}

/// The machine config. Equal configs produce identical initial states.
#[derive(Clone, Serialize, Deserialize)]
pub struct LibosConfig {
    /// The read-only `tar` archives and files to which the ranges in this config refer.
    #[serde(skip, default = "crate::empty_root_image")]
    pub root: RootImage,
    /// From 1 to [`crate::container::MAX_CONTAINERS`].
    pub containers: Vec<ContainerConfig>,
    /// Wall-clock time at boot, in nanoseconds since the Unix epoch. A step of the wall clock changes it.
    pub epoch_ns: u64,
    /// Seed for all randomness.
    pub seed: [u8; 32],
    /// `uname -n`.
    #[serde(with = "serde_bytes")]
    pub hostname: Vec<u8>,
    /// Memory size in bytes as reported to the guest. It also bounds in-memory files.
    pub max_memory: u64,
    /// From 1 to [`MAX_CPUS`].
    pub cpus: u32,
    /// The network interface, if any.
    pub net: Option<NicConfig>,
    /// What every container finds in `/etc/hosts` and `/etc/resolv.conf`.
    pub resolver: ResolverConfig,
    /// Kernel parameters by their dotted names. An invalid value has no effect.
    pub sysctls: BTreeMap<String, String>,
    /// The persistent volumes, and then the writable layer. Without a layer, all written files stay in memory.
    pub volumes: Vec<VolumeConfig>,
    /// Whether the port for Orbit tasks exists.
    pub has_orbit_port: bool,
    /// How much recent output the log keeps, in bytes.
    pub log_bytes: u32,
    /// Whether the backend must run code without patches. The machine is then not deterministic.
    #[serde(default)]
    pub no_code_patches: bool,
}

impl LibosConfig {
    /// Returns the index of the writable layer in [`LibosConfig::volumes`].
    #[must_use]
    pub fn layer_index(&self) -> Option<usize> {
        self.volumes.last().filter(|last| last.is_layer).map(|_| self.volumes.len() - 1)
    }

    /// Returns the volumes without the writable layer.
    #[must_use]
    pub fn persistent_volumes(&self) -> &[VolumeConfig] {
        &self.volumes[..self.layer_index().unwrap_or(self.volumes.len())]
    }
}

impl core::fmt::Debug for LibosConfig {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let args = self.containers.iter().flat_map(|container| &container.args);
        let args: Vec<_> = args.map(|arg| String::from_utf8_lossy(arg)).collect();
        f.debug_struct("LibosConfig").field("args", &args).finish_non_exhaustive()
    }
}

/// Additions to the files of the resolver.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ResolverConfig {
    /// The first line of `/etc/hosts`, which names the machine itself. If it is empty, the host name has a loopback
    /// address.
    pub own_host: String,
    /// Further lines for `/etc/hosts`.
    pub hosts: String,
    /// Lines for `/etc/resolv.conf`. They follow the name servers that DHCP supplies.
    pub settings: String,
    /// Whether those name servers are left out.
    pub ignores_dhcp: bool,
}

/// Configuration of the network interface.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NicConfig {
    /// Device slot.
    pub slot: SlotId,
    /// MAC address.
    pub mac: [u8; 6],
    /// Static IPv4 address, prefix length and gateway. `None` selects DHCP.
    pub address: Option<([u8; 4], u8, [u8; 4])>,
}
