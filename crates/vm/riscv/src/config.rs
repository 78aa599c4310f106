//! The machine config: the user-selected part of the initial state.

pub(crate) mod state;

use alloc::vec::Vec;
pub use pollux_virtio::DeviceConfig;

/// Maximum number of harts.
pub const MAX_HARTS: u32 = 8;
/// Size in bytes of the seed for the guest's random number generator. Linux credits a seed of this size as full
/// entropy.
pub const RNG_SEED_BYTES: usize = 32;
/// Number of configurable virtio-mmio slots. The power button uses one additional slot.
pub const VIRTIO_SLOTS: usize = 8;

/// A machine config. Machines with equal configs and boot files have equal state at reset.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// RAM in bytes; a multiple of 2 MiB, at least 4 MiB.
    pub ram_bytes: u64,
    /// Number of harts, 1 to [`MAX_HARTS`].
    pub harts: u32,
    /// Devices by virtio-mmio slot, at most [`VIRTIO_SLOTS`]; slot N is at `0x1000_1000 + N * 0x1000`, PLIC source N+1.
    pub devices: Vec<DeviceConfig>,
    /// Wall-clock time at reset for the RTC, in nanoseconds since 1970.
    pub rtc_base_ns: u64,
    /// Seed for the guest's random number generator (`/chosen/rng-seed` in the device tree). It is generated
    /// once when the machine is created and is then part of the state.
    pub rng_seed: [u8; RNG_SEED_BYTES],
    /// Action when the guest requests a reset.
    pub on_reset: OnReset,
    /// Action when the guest reports a failure.
    pub on_panic: OnPanic,
}

/// The action taken when the guest requests a reset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnReset {
    /// Halt the machine.
    Stop,
    /// Reboot in place.
    Restart,
}

/// The action taken when the guest reports a failure.
///
/// A failure is an SBI shutdown with reason "system failure", a failure written to the test finisher (as
/// OpenSBI does for that shutdown), or a warm reset if the kernel command line has `reboot=panic_warm`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnPanic {
    /// Halt the machine with the guest's status.
    Stop,
    /// Reboot in place.
    Restart,
}

impl Default for Config {
    /// Returns a config with 512 MiB, one hart, no devices, no in-place reboot, and a zero seed and RTC base.
    fn default() -> Self {
        Self {
            ram_bytes: 512 << 20,
            harts: 1,
            devices: Vec::new(),
            rtc_base_ns: 0,
            rng_seed: [0; RNG_SEED_BYTES],
            on_reset: OnReset::Stop,
            on_panic: OnPanic::Stop,
        }
    }
}

/// The software that runs at reset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Boot<'a> {
    /// A Linux `Image` or bare S-mode ELF file, entered in S-mode with the built-in SBI. Follows the RISC-V
    /// Linux boot protocol: a0 = hart ID, a1 = device tree.
    Kernel {
        /// The kernel file's bytes.
        image: &'a [u8],
        /// The initial RAM disk's bytes.
        initrd: Option<&'a [u8]>,
        /// The command line.
        command_line: &'a str,
    },
    /// An ELF or flat image entered in M-mode at the start of RAM (or its ELF entry), as `-bios` does in QEMU;
    /// `kernel`, when given, is loaded where OpenSBI's fw_dynamic and fw_jump expect the next stage.
    Firmware {
        /// The firmware file's bytes.
        image: &'a [u8],
        /// The next stage's bytes.
        kernel: Option<&'a [u8]>,
        /// The initial RAM disk's bytes.
        initrd: Option<&'a [u8]>,
        /// The command line.
        command_line: &'a str,
    },
}
