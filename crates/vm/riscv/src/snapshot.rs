//! Snapshots: serializes and restores the complete machine state.
//!
//! A restored machine continues exactly as the original would. Caches, host resources, digests and zero pages are
//! omitted. Every section has a version. Unknown sections and unsupported versions are rejected.
//!
//! The machine's section kinds are defined below; the board has its own. A snapshot can be streamed with copy-on-write
//! while the machine runs (`cow`), and restored incrementally ([`builder`]). Small machines can also be saved and
//! restored in one call.

pub mod builder;
pub(crate) mod checkpoint;
pub(crate) mod cow;
pub(crate) mod entries;

use crate::board::{self, Board};
use crate::boot_image::{BootImage, ImageReader, needs_boot_image};
use crate::config::{Config, MAX_HARTS, VIRTIO_SLOTS};
use crate::hart::Hart;
use crate::hart::state::HartV1;
use crate::machine::state::MachineV2;
use crate::machine::{RiscvMachine, new_ram};
use crate::ram::{PAGE, RAM_BASE};
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use entries::PageEntryParser;
use pollux_codec::snapshot::{self as container, ContainerError};
use pollux_machine::{HeapMemory, MemorySource};
use pollux_persist::{Fields, INCONSISTENT, Persist, decode, encode};
use pollux_types::{GuestAddr, Hint, PAGE_BYTES};

/// Section kinds of the machine itself; the board's are below `0xff00`.
mod kind {
    pub(super) const CONFIG: u16 = 0xff00;
    pub(super) const MACHINE: u16 = 0xff01;
    pub(super) const HARTS: u16 = 0xff02;
    pub(super) const RAM: u16 = 0xff03;
    /// The boot image. Present only if the machine reboots in place.
    pub(super) const BOOT: u16 = 0xff04;
}

/// Returns the only version of a section that this build reads and writes.
///
/// To add a version, keep the old state struct, accept the old version in [`check_version`], and decode it
/// where the section is read. A change to hart scheduling also requires a new version.
const fn version_of(kind: u16) -> u16 {
    match kind {
        kind::CONFIG | kind::MACHINE | kind::RAM => 2,
        kind::HARTS | kind::BOOT => 1,
        _ => board::version_of(kind),
    }
}

/// Like [`version_of`], but takes a reference, for use in error messages.
const fn supported_version(kind: &u16) -> u16 {
    version_of(*kind)
}

/// Formats a section kind for error messages.
struct SectionName<'a>(&'a u16);

impl fmt::Display for SectionName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match *self.0 {
            kind::CONFIG => "configuration",
            kind::MACHINE => "machine",
            kind::HARTS => "harts",
            kind::RAM => "RAM",
            kind::BOOT => "boot image",
            kind => Board::section_name(kind).unwrap_or("unknown"),
        };
        write!(f, "section {name} ({:#06x})", self.0)
    }
}

/// Pseudo field name for errors about invalid page entries.
const PAGE_LIST_FIELD: &str = "(page list)";
/// Set in a page number if the page equals the boot image's, in which case its contents are omitted.
const IN_BOOT_IMAGE: u32 = 1 << 31;
/// Maximum RAM size in a snapshot, which limits what an untrusted snapshot can allocate.
const MAX_RAM_BYTES: u64 = 1 << 39;

/// An error while restoring a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The container is corrupt or has an unsupported version.
    #[error(transparent)]
    Container(#[from] ContainerError),
    /// A section has an unsupported version.
    #[error(
        "{} has version {version}, but this build reads version {}", SectionName(.kind), supported_version(.kind)
    )]
    Version {
        /// Section kind.
        kind: u16,
        /// The version found.
        version: u16,
    },
    /// A required section is missing.
    #[error("{} is missing", SectionName(.kind))]
    Missing {
        /// Section kind.
        kind: u16,
    },
    /// A section's contents are invalid.
    #[error("{} is malformed for version {}: invalid field {field}", SectionName(.kind), supported_version(.kind))]
    Malformed {
        /// Section kind.
        kind: u16,
        /// Name of the invalid field.
        field: &'static str,
    },
    /// The host is out of memory.
    #[error("cannot allocate {bytes} bytes of guest RAM for the snapshot")]
    NoMemory {
        /// Requested RAM size.
        bytes: u64,
    },
    /// A section follows the RAM section, which must be last.
    #[error("{} follows the RAM section, which must be last; the snapshot was not written by Pollux", SectionName(.kind))]
    AfterRam {
        /// Section kind.
        kind: u16,
    },
    /// A section is unknown to this build.
    #[error("{} is unknown to this build", SectionName(.kind))]
    Unknown {
        /// Section kind.
        kind: u16,
    },
}

impl Hint for SnapshotError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Version { .. } | Self::Malformed { .. } => {
                Some("use the version of Pollux that wrote the snapshot".into())
            }
            Self::Container(error) => error.hint(),
            _ => None,
        }
    }
}

/// Writes each non-zero page as its number (32 bits, little-endian) and contents. A page that equals the boot
/// image's is written as just its number with [`IN_BOOT_IMAGE`] set.
fn write_ram(machine: &RiscvMachine, out: &mut Vec<u8>) {
    for (page, content) in machine.ram.written_pages() {
        if let Some((number, content)) = cow::page_entry(machine.boot_image.as_ref(), page, content) {
            out.extend_from_slice(&number.to_le_bytes());
            out.extend_from_slice(content);
        }
    }
}

/// The sections of a snapshot as (kind, version, bytes). Decoding a section removes it.
struct Sections(Vec<(u16, u16, Vec<u8>)>);

impl Sections {
    fn take(&mut self, kind: u16) -> Result<Vec<u8>, SnapshotError> {
        let at = self.0.iter().position(|s| s.0 == kind).ok_or(SnapshotError::Missing { kind })?;
        let (_, version, bytes) = self.0.remove(at);
        check_version(kind, version)?;
        Ok(bytes)
    }

    fn decode<T: Fields>(&mut self, kind: u16) -> Result<T, SnapshotError> {
        decode(&self.take(kind)?).map_err(|field| SnapshotError::Malformed { kind, field })
    }
}

/// The decoded state, without RAM and the boot image.
struct RestoredState {
    config: Config,
    machine_state: MachineV2,
    harts: Vec<Hart>,
    board: Board,
}

impl Sections {
    /// Decodes all sections. Fails if one is unknown or they are inconsistent.
    fn restore(mut self) -> Result<RestoredState, SnapshotError> {
        let malformed = |kind| SnapshotError::Malformed { kind, field: INCONSISTENT };
        let config = Config::from_state(self.decode(kind::CONFIG)?);
        let machine_state: MachineV2 = self.decode(kind::MACHINE)?;
        let harts: Vec<HartV1> = self.decode(kind::HARTS)?;
        if !is_valid_config(&config) {
            return Err(malformed(kind::CONFIG));
        }
        if machine_state.current >= config.harts {
            return Err(malformed(kind::MACHINE));
        }
        let board = Board::restore(&config, self.0)?;
        let harts: Option<Vec<Hart>> = harts.iter().zip(0..).map(|(hart, id)| hart.restore(id)).collect();
        let harts = harts.filter(|harts| harts.len() == config.harts as usize).ok_or(malformed(kind::HARTS))?;
        Ok(RestoredState { config, machine_state, harts, board })
    }
}

fn is_valid_config(config: &Config) -> bool {
    (PAGE_BYTES..=MAX_RAM_BYTES).contains(&config.ram_bytes)
        && config.ram_bytes.is_multiple_of(PAGE_BYTES)
        && (1..=MAX_HARTS).contains(&config.harts)
        && config.devices.len() <= VIRTIO_SLOTS
}

/// Restores the boot image, which must be present if and only if the machine reboots in place.
fn restore_image(config: &Config, image: Option<ImageReader>) -> Result<Option<BootImage>, SnapshotError> {
    let kind = kind::BOOT;
    match image {
        None if needs_boot_image(config) => Err(SnapshotError::Missing { kind }),
        None => Ok(None),
        Some(_) if !needs_boot_image(config) => Err(SnapshotError::Unknown { kind }),
        Some(image) => {
            image.finish(config.ram_bytes).map(Some).ok_or(SnapshotError::Malformed { kind, field: PAGE_LIST_FIELD })
        }
    }
}

/// Checks that a machine or board section has the supported version.
pub(crate) fn check_version(kind: u16, version: u16) -> Result<(), SnapshotError> {
    if version == version_of(kind) { Ok(()) } else { Err(SnapshotError::Version { kind, version }) }
}

/// Writes the next bytes of the RAM section into guest RAM. Returns `None` on an invalid page entry.
fn fill_ram(machine: &mut RiscvMachine, entries: &mut PageEntryParser, bytes: &[u8]) -> Option<()> {
    let RiscvMachine { ram, boot_image, .. } = machine;
    let len_of = |page: u32| if page & IN_BOOT_IMAGE == 0 { PAGE } else { 0 };
    entries.push(bytes, len_of, |page, content| {
        let number = page & !IN_BOOT_IMAGE;
        let content = if page == number { content } else { boot_image.as_ref()?.page(number)? };
        ram.write(GuestAddr(RAM_BASE + u64::from(number) * PAGE_BYTES), content).ok()
    })
}

impl RiscvMachine {
    /// Returns all sections except RAM and the boot image: first the machine's, then the board's.
    fn sections(&self) -> Vec<(u16, u16, Vec<u8>)> {
        let harts: Vec<HartV1> = self.harts.iter().map(HartV1::capture).collect();
        let mut sections = alloc::vec![
            (kind::CONFIG, version_of(kind::CONFIG), encode(&self.config.save())),
            (kind::MACHINE, version_of(kind::MACHINE), encode(&MachineV2::capture(self))),
            (kind::HARTS, version_of(kind::HARTS), encode(&harts)),
        ];
        sections.extend(self.board.save());
        sections
    }

    /// Serializes the complete state in one call, for small, paused machines. The caller must take all
    /// pending outputs first.
    #[must_use]
    pub fn snapshot(&self) -> Vec<u8> {
        let mut container = container::Writer::default();
        for (kind, version, bytes) in self.sections() {
            container.section(kind, version, |out| out.extend_from_slice(&bytes));
        }
        if let Some(image) = &self.boot_image {
            container.section(kind::BOOT, version_of(kind::BOOT), |out| image.write(out));
        }
        container.section(kind::RAM, version_of(kind::RAM), |out| write_ram(self, out));
        container.finish()
    }

    /// Restores a machine from a complete snapshot. Verifies all checksums first. Sections may be in any
    /// order.
    ///
    /// Fails with `Container` if the snapshot is damaged, with `Missing`, `Unknown`, `Version` or `Malformed` for a
    /// section that this build cannot use, and with `NoMemory` if the RAM cannot be allocated.
    pub fn restore(snapshot: &[u8]) -> Result<Self, SnapshotError> {
        let all_sections = container::decode(snapshot)?;
        // RAM and the boot image are large, so avoid copying them.
        let find_section = |kind| all_sections.iter().find(move |section| section.0 == kind);
        let small_sections = all_sections.iter().filter(|section| !matches!(section.0, kind::RAM | kind::BOOT));
        let small_sections = small_sections.map(|(kind, version, bytes)| (*kind, *version, bytes.to_vec())).collect();
        let Some((_, version, ram)) = find_section(kind::RAM) else {
            return Err(SnapshotError::Missing { kind: kind::RAM });
        };
        check_version(kind::RAM, *version)?;
        let mut image = None;
        if let Some((kind, version, bytes)) = find_section(kind::BOOT) {
            check_version(*kind, *version)?;
            let mut reader = ImageReader::default();
            reader.push(bytes).ok_or(SnapshotError::Malformed { kind: *kind, field: PAGE_LIST_FIELD })?;
            image = Some(reader);
        }
        let mut machine = Self::from_sections(Sections(small_sections), image, Box::new(HeapMemory))?;
        let mut entries = PageEntryParser::default();
        let result = fill_ram(&mut machine, &mut entries, ram).filter(|()| entries.is_complete());
        result.ok_or(SnapshotError::Malformed { kind: kind::RAM, field: PAGE_LIST_FIELD })?;
        Ok(machine)
    }

    /// Builds a machine with empty RAM from the other sections.
    fn from_sections(
        sections: Sections,
        image: Option<ImageReader>,
        mut memory: Box<dyn MemorySource>,
    ) -> Result<Self, SnapshotError> {
        let RestoredState { config, machine_state, harts, board } = sections.restore()?;
        let no_memory = SnapshotError::NoMemory { bytes: config.ram_bytes };
        let ram = new_ram(&mut *memory, config.ram_bytes).ok_or(no_memory)?;
        let mut machine = Self::assemble_in(&config, board, ram, memory);
        machine.harts = harts;
        machine.boot_image = restore_image(&config, image)?;
        if let Some(image) = &mut machine.boot_image {
            image.move_to(&mut *machine.memory_source);
        }
        machine_state.apply(&mut machine);
        Ok(machine)
    }

    /// Returns a hart's registers as (name, value) pairs, for reporting a divergence.
    #[must_use]
    pub fn describe_hart(&self, hart: usize) -> Vec<(String, u64)> {
        self.harts.get(hart).map_or(Vec::new(), |hart| HartV1::capture(hart).describe())
    }
}
