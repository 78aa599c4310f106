//! Restores a machine incrementally from a snapshot stream.
//!
//! The RAM section comes last and is written directly to guest RAM, so at most one page is buffered. The
//! machine is returned only after all section checksums have been verified.

use super::{PAGES, Sections, SnapshotError, check_version, fill_ram, kind};
use crate::boot_image::ImageReader;
use crate::computer::Computer;
use crate::config::DeviceConfig;
use crate::snapshot::entries::Entries;
use alloc::boxed::Box;
use alloc::vec::Vec;
use pollux_codec::snapshot::{Item, Reader};
use pollux_machine::{DiskLayout, MachineLayout, MemorySource, Restore, RestoreBuilder};
use pollux_types::SlotId;

/// The destination of the current section.
enum Destination {
    None,
    Small,
    Boot,
    Ram,
}

/// An incremental snapshot reader.
pub struct Builder {
    reader: Reader,
    section: Destination,
    small: Vec<(u16, u16, Vec<u8>)>,
    boot: Option<ImageReader>,
    memory: Option<Box<dyn MemorySource>>,
    entries: Entries,
    computer: Option<Box<Computer>>,
}

impl Builder {
    fn start_section(&mut self, kind: u16, version: u16) -> Result<(), SnapshotError> {
        if self.computer.is_some() {
            return Err(SnapshotError::AfterRam { kind });
        }
        self.section = match kind {
            kind::RAM => {
                check_version(kind, version)?;
                let missing = SnapshotError::Missing { kind };
                let (small, boot) = (core::mem::take(&mut self.small), self.boot.take());
                let computer = Computer::build(Sections(small), boot, self.memory.take().ok_or(missing)?)?;
                self.computer = Some(Box::new(computer));
                Destination::Ram
            }
            kind::BOOT => {
                check_version(kind, version)?;
                self.boot = Some(ImageReader::default());
                Destination::Boot
            }
            _ => {
                self.small.push((kind, version, Vec::new()));
                Destination::Small
            }
        };
        Ok(())
    }

    fn push_content(&mut self, content: &[u8]) -> Result<(), SnapshotError> {
        let malformed = |kind| SnapshotError::Malformed { kind, field: PAGES };
        match self.section {
            Destination::None => {}
            Destination::Small => {
                if let Some((_, _, bytes)) = self.small.last_mut() {
                    bytes.extend_from_slice(content);
                }
            }
            Destination::Boot => {
                let boot = self.boot.as_mut().and_then(|boot| boot.push(content));
                boot.ok_or(malformed(kind::BOOT))?;
            }
            Destination::Ram => {
                let computer = self.computer.as_mut();
                let filled = computer.and_then(|computer| fill_ram(computer, &mut self.entries, content));
                filled.ok_or(malformed(kind::RAM))?;
            }
        }
        Ok(())
    }
}

impl RestoreBuilder for Builder {
    type Machine = Computer;
    type Error = SnapshotError;

    fn push(&mut self, mut bytes: &[u8]) -> Result<(), SnapshotError> {
        while let Some(item) = self.reader.next(&mut bytes)? {
            match item {
                Item::Begin { kind, version, .. } => self.start_section(kind, version)?,
                Item::Content(content) => self.push_content(content)?,
                Item::End => self.section = Destination::None,
            }
        }
        Ok(())
    }

    fn finish(self) -> Result<Computer, SnapshotError> {
        self.reader.finish()?;
        let computer = self.computer.ok_or(SnapshotError::Missing { kind: kind::RAM })?;
        if self.entries.is_complete() {
            Ok(*computer)
        } else {
            Err(SnapshotError::Malformed { kind: kind::RAM, field: PAGES })
        }
    }
}

impl Restore for Computer {
    const KIND: &'static str = "riscv-virt";
    type Builder = Builder;

    fn builder(memory: Box<dyn MemorySource>) -> Builder {
        Builder {
            reader: Reader::default(),
            section: Destination::None,
            small: Vec::new(),
            boot: None,
            memory: Some(memory),
            entries: Entries::default(),
            computer: None,
        }
    }

    fn layout(&self) -> MachineLayout {
        let disk = |(slot, device): (usize, &DeviceConfig)| match device {
            DeviceConfig::Block { bytes, read_only, .. } => {
                Some(DiskLayout { slot: slot as SlotId, bytes: *bytes, read_only: *read_only })
            }
            _ => None,
        };
        MachineLayout {
            harts: self.config.harts,
            memory_bytes: self.config.ram_bytes,
            disks: self.config.devices.iter().enumerate().filter_map(disk).collect(),
        }
    }
}
