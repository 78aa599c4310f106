//! What differs between the architectures of guests.

use serde::{Deserialize, Serialize};

/// A RISC-V guest's kernel command line.
///
/// - `cryptomgr.notests` skips the crypto self-tests, a tenth of the boot, whose results never vary here.
/// - Jitter entropy is disabled, because a machine that counts instructions has no jitter.
/// - `lsm` is Debian's list without `bpf`. Otherwise systemd has a BPF program verified at every boot for the
///   rarely used `RestrictFileSystems=`, about a tenth of the boot's instructions.
/// - A panic triggers an immediate warm reset, which the machine can distinguish from a reboot
///   (`--on-panic`).
const RISCV_COMMAND_LINE: &str = "console=ttyS0 root=/dev/vda rw quiet cryptomgr.notests \
     initcall_blacklist=jent_mod_init lsm=landlock,lockdown,yama,loadpin,safesetid,integrity,apparmor panic=-1 \
     reboot=panic_warm";
/// An x86-64 guest's kernel command line. The options have the same purposes.
const AMD64_COMMAND_LINE: &str = "console=ttyS0 root=/dev/vda rw quiet cryptomgr.notests panic=-1 reboot=panic_warm";

/// The architecture of a guest, as Debian names it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Architecture {
    #[default]
    Riscv64,
    Amd64,
}

impl Architecture {
    /// Recognises an uncompressed RISC-V `Image` or an x86 `bzImage`.
    ///
    /// Source: Linux, `Documentation/arch/riscv/boot-image-header.rst` and `Documentation/arch/x86/boot.rst`.
    #[must_use]
    pub fn of_kernel(kernel: &[u8]) -> Option<Self> {
        match (kernel.get(56..60), kernel.get(0x202..0x206)) {
            (Some(b"RSC\x05"), _) => Some(Self::Riscv64),
            (_, Some(b"HdrS")) => Some(Self::Amd64),
            _ => None,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Riscv64 => "riscv64",
            Self::Amd64 => "amd64",
        }
    }

    /// The directory of apt's state in the cache.
    pub(crate) fn apt_directory(self) -> &'static str {
        match self {
            Self::Riscv64 => "apt",
            Self::Amd64 => "apt-amd64",
        }
    }

    /// The package that depends on the current kernel.
    pub fn kernel_metapackage(self) -> &'static str {
        match self {
            Self::Riscv64 => "linux-image-riscv64",
            Self::Amd64 => "linux-image-cloud-amd64",
        }
    }

    pub(crate) fn power_button_module(self) -> &'static str {
        match self {
            Self::Riscv64 => "virtio_input",
            Self::Amd64 => "button",
        }
    }

    pub fn command_line(self) -> &'static str {
        match self {
            Self::Riscv64 => RISCV_COMMAND_LINE,
            Self::Amd64 => AMD64_COMMAND_LINE,
        }
    }
}
