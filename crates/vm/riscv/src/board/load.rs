//! Loads the kernel or firmware, initial RAM disk, device tree and reset code into guest memory.
//!
//! Sources: Linux `Documentation/arch/riscv/boot.rst` (a0 hart id, a1 device tree, kernel on a 2 MiB
//! boundary); QEMU `hw/riscv/boot.c` for the addresses of the next stage and the reset vector; OpenSBI
//! `fw_dynamic_info`.

use super::image::{Image, Segment, parse_image};
use super::{Board, ROM_BASE, fdt};
use crate::config::{Boot, Config, DeviceConfig, MAX_HARTS, VIRTIO_SLOTS};
use crate::ram::{RAM_BASE, Ram};
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::{GuestAddr, Hint};

/// RAM offset at which firmware expects the next boot stage (QEMU, OpenSBI's `fw_jump`).
const NEXT_STAGE_OFFSET: u64 = 0x20_0000;
/// Alignment of the kernel and the device tree.
const ALIGN: u64 = 2 << 20;
/// Space reserved for the device tree at the end of RAM.
pub(crate) const FDT_RESERVED_BYTES: u64 = 2 << 20;
/// Minimum RAM size: twice the space reserved for the device tree.
const MIN_RAM_BYTES: u64 = 4 << 20;
/// The initial RAM disk and device tree lie below this offset, so that every kernel maps them early.
const LOW_RAM_BYTES: u64 = 1 << 30;
const PAGE: u64 = 4096;
/// Maximum command line length in bytes. Linux stores 1024 bytes (`COMMAND_LINE_SIZE` on riscv), including
/// the NUL, and silently truncates the rest.
const COMMAND_LINE_MAX: usize = 1023;

/// An error that prevents a machine from booting.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BootError {
    /// The configuration is invalid.
    #[error("invalid machine config: {0}")]
    Config(&'static str),
    /// The host is out of memory.
    #[error("cannot allocate {bytes} bytes of guest RAM")]
    NoMemory {
        /// Requested RAM size.
        bytes: u64,
    },
    /// A boot file is empty.
    #[error("cannot load the {file_kind}: file is empty")]
    Empty {
        /// The role of the file, such as "kernel".
        file_kind: &'static str,
    },
    /// A boot file is malformed.
    #[error("cannot load the {file_kind}: {reason}")]
    Corrupt {
        /// The role of the file, such as "kernel".
        file_kind: &'static str,
        /// Description of the defect.
        reason: &'static str,
    },
    /// A boot file is compressed with gzip.
    #[error("cannot load the {file_kind}: file is compressed with gzip")]
    Compressed {
        /// The role of the file, such as "kernel".
        file_kind: &'static str,
    },
    /// A boot file does not fit into RAM.
    #[error(
        "cannot load the {file_kind}: {bytes} bytes at {addr:#x} do not fit into {ram} bytes of RAM at \
         {RAM_BASE:#x}"
    )]
    DoesNotFit {
        /// The role of the file, such as "kernel".
        file_kind: &'static str,
        /// Load address.
        addr: u64,
        /// Size in memory.
        bytes: u64,
        /// RAM size in bytes.
        ram: u64,
    },
    /// Two boot files overlap in memory.
    #[error("cannot load the {file_kind}: it overlaps the {other}")]
    Overlap {
        /// The role of the file being loaded.
        file_kind: &'static str,
        /// The role of the file already at that address.
        other: &'static str,
    },
    /// The kernel command line is too long or contains a NUL.
    #[error(
        "invalid kernel command line ({bytes} bytes): it must have at most {COMMAND_LINE_MAX} bytes \
         and contain no NUL"
    )]
    CommandLine {
        /// Length of the command line.
        bytes: usize,
    },
}

impl Hint for BootError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::NoMemory { .. } => Some("reduce --memory".into()),
            Self::Compressed { .. } => Some("decompress it first: zcat FILE > Image".into()),
            Self::DoesNotFit { .. } => Some("increase --memory or use a smaller file".into()),
            Self::Overlap { .. } => Some("increase --memory".into()),
            _ => None,
        }
    }
}

/// The state in which harts leave reset.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ResetState {
    /// Address of the first instruction.
    pub pc: u64,
    /// Address of the device tree, for a1 (direct boot) or the reset code.
    pub fdt: u64,
    /// Address of the random seed in the device tree.
    pub rng_seed: u64,
    /// If true, only hart 0 starts, and enters the kernel in S-mode with the built-in SBI. Otherwise all
    /// harts run the reset code in M-mode.
    pub direct: bool,
}

/// Tracks the RAM ranges occupied by boot files.
struct RamLayout<'a> {
    ram: &'a mut Ram,
    reserved: Vec<(&'static str, u64, u64)>,
}

impl RamLayout<'_> {
    fn end(&self) -> u64 {
        RAM_BASE + self.ram.len()
    }

    /// Reserves `[addr, addr + bytes)` for `file_kind`.
    fn reserve(&mut self, file_kind: &'static str, addr: u64, bytes: u64) -> Result<(), BootError> {
        let end = addr.checked_add(bytes).filter(|end| addr >= RAM_BASE && *end <= self.end());
        let Some(end) = end else {
            return Err(BootError::DoesNotFit { file_kind, addr, bytes, ram: self.ram.len() });
        };
        if let Some((other, ..)) =
            self.reserved.iter().find(|(other, from, to)| addr < *to && *from < end && *other != file_kind)
        {
            return Err(BootError::Overlap { file_kind, other });
        }
        self.reserved.push((file_kind, addr, end));
        Ok(())
    }

    fn put(&mut self, file_kind: &'static str, addr: u64, bytes: &[u8], mem_bytes: u64) -> Result<(), BootError> {
        self.reserve(file_kind, addr, mem_bytes.max(bytes.len() as u64))?;
        let does_not_fit = |_| BootError::DoesNotFit { file_kind, addr, bytes: bytes.len() as u64, ram: 0 };
        self.ram.write(GuestAddr(addr), bytes).map_err(does_not_fit)
    }

    fn put_segments(&mut self, file_kind: &'static str, segments: &[Segment<'_>]) -> Result<(), BootError> {
        segments.iter().try_for_each(|segment| self.put(file_kind, segment.addr, segment.bytes, segment.mem_bytes))
    }

    /// Loads an image at the address it specifies, or else at `default`. Returns the entry point.
    fn put_image(&mut self, file_kind: &'static str, bytes: &[u8], default: u64) -> Result<u64, BootError> {
        match parse_image(file_kind, bytes)? {
            Image::Elf { entry, load_segments: segments } => {
                self.put_segments(file_kind, &segments)?;
                Ok(entry)
            }
            Image::Linux { text_offset, image_bytes } => {
                // `default` is a 2 MiB boundary, and the kernel must start `text_offset` after one.
                let addr = default + text_offset % ALIGN;
                self.put(file_kind, addr, bytes, image_bytes)?;
                Ok(addr)
            }
            Image::Flat => {
                self.put(file_kind, default, bytes, 0)?;
                Ok(default)
            }
        }
    }

    /// Loads the initial RAM disk and the device tree at the highest address that every kernel can reach.
    /// Returns the addresses of the tree and of the seed in it.
    fn put_initrd_and_fdt(
        &mut self,
        config: &Config,
        initrd: Option<&[u8]>,
        command_line: &str,
    ) -> Result<(u64, u64), BootError> {
        let top = self.end().min(RAM_BASE + LOW_RAM_BYTES);
        let fdt_addr = top.saturating_sub(FDT_RESERVED_BYTES);
        let mut range = None;
        if let Some(initrd) = initrd {
            if initrd.is_empty() {
                return Err(BootError::Empty { file_kind: "initial RAM disk" });
            }
            let addr = fdt_addr.saturating_sub(initrd.len() as u64) & !(PAGE - 1);
            self.put("initial RAM disk", addr, initrd, 0)?;
            range = Some((addr, addr + initrd.len() as u64));
        }
        if command_line.len() > COMMAND_LINE_MAX || command_line.contains('\0') {
            return Err(BootError::CommandLine { bytes: command_line.len() });
        }
        let (blob, seed_offset) =
            fdt::build(config, command_line, range).map_err(|_| BootError::Config("cannot build the device tree"))?;
        self.put("device tree", fdt_addr, &blob, FDT_RESERVED_BYTES)?;
        Ok((fdt_addr, fdt_addr + seed_offset as u64))
    }
}

fn validate_config(config: &Config) -> Result<(), BootError> {
    let reason = if !(1..=MAX_HARTS).contains(&config.harts) {
        "the number of harts must be 1 to 8"
    } else if config.devices.len() > VIRTIO_SLOTS {
        "at most 8 devices are supported"
    } else if config.devices.contains(&DeviceConfig::PowerButton) {
        "the power button has a fixed slot and cannot be added"
    } else if config.ram_bytes < MIN_RAM_BYTES || !config.ram_bytes.is_multiple_of(ALIGN) {
        "RAM size must be a multiple of 2 MiB and at least 4 MiB"
    } else {
        return Ok(());
    };
    Err(BootError::Config(reason))
}

/// Loads the files in `boot` into RAM and ROM.
///
/// Fails with `Config` or `CommandLine` if that is invalid, with `Empty`, `Corrupt` or `Compressed` for an unusable
/// file, and with `DoesNotFit` or `Overlap` if the files cannot be placed. RAM may then have some of them.
pub fn load(config: &Config, boot: &Boot<'_>, ram: &mut Ram, board: &mut Board) -> Result<ResetState, BootError> {
    validate_config(config)?;
    let mut layout = RamLayout { ram, reserved: Vec::new() };
    match *boot {
        Boot::Kernel { image, initrd, command_line } => {
            let pc = layout.put_image("kernel", image, RAM_BASE + NEXT_STAGE_OFFSET)?;
            let (fdt, rng_seed) = layout.put_initrd_and_fdt(config, initrd, command_line)?;
            Ok(ResetState { pc, fdt, rng_seed, direct: true })
        }
        Boot::Firmware { image, kernel, initrd, command_line } => {
            let entry = layout.put_image("firmware", image, RAM_BASE)?;
            let next = match kernel {
                Some(kernel) => layout.put_image("kernel", kernel, RAM_BASE + NEXT_STAGE_OFFSET)?,
                None => 0,
            };
            let (fdt, rng_seed) = layout.put_initrd_and_fdt(config, initrd, command_line)?;
            board.set_rom(reset_code(entry, fdt, next));
            Ok(ResetState { pc: ROM_BASE, fdt, rng_seed, direct: false })
        }
    }
}

/// The reset code, as on QEMU's `virt`: a0 hart id, a1 device tree, a2 `fw_dynamic_info`, then jump.
fn reset_code(entry: u64, fdt: u64, next: u64) -> Vec<u8> {
    let code: [u32; 6] = [
        0x0000_0297, // auipc t0, 0
        0x0282_8613, // addi  a2, t0, 40     -> fw_dynamic_info
        0xf140_2573, // csrr  a0, mhartid
        0x0202_b583, // ld    a1, 32(t0)     -> device tree
        0x0182_b283, // ld    t0, 24(t0)     -> entry
        0x0002_8067, // jr    t0
    ];
    let mut rom: Vec<u8> = code.iter().flat_map(|word| word.to_le_bytes()).collect();
    rom.extend_from_slice(&entry.to_le_bytes());
    rom.extend_from_slice(&fdt.to_le_bytes());
    // struct fw_dynamic_info (OpenSBI, include/sbi/fw_dynamic.h): magic "OSBI", version 2, next address, next mode S,
    // options, boot hart.
    for word in [0x4942_534f, 2, next, 1, 0, 0u64] {
        rom.extend_from_slice(&word.to_le_bytes());
    }
    rom
}

impl Board {
    /// Sets the ROM contents at [`ROM_BASE`].
    fn set_rom(&mut self, rom: Vec<u8>) {
        self.state.rom = rom;
    }
}
