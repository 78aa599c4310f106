//! Restores a machine incrementally from a snapshot stream.
//!
//! The RAM section comes last and is written directly to guest RAM, so at most one page is buffered. The
//! machine is returned only after all section checksums have been verified.

use super::{PAGE_LIST_FIELD, Sections, SnapshotError, check_version, fill_ram, kind};
use crate::boot_image::ImageReader;
use crate::config::DeviceConfig;
use crate::machine::RiscvMachine;
use crate::snapshot::entries::PageEntryParser;
use alloc::boxed::Box;
use alloc::vec::Vec;
use pollux_codec::snapshot::{Item, Reader};
use pollux_machine::{DiskLayout, MachineLayout, MemorySource, Restore, RestoreBuilder};
use pollux_types::SlotId;

/// The destination of the current section.
enum Destination {
    None,
    Buffered,
    Boot,
    Ram,
}

/// An incremental snapshot reader.
pub struct Builder {
    reader: Reader,
    destination: Destination,
    buffered_sections: Vec<(u16, u16, Vec<u8>)>,
    boot: Option<ImageReader>,
    memory: Option<Box<dyn MemorySource>>,
    entries: PageEntryParser,
    machine: Option<Box<RiscvMachine>>,
}

impl Builder {
    fn start_section(&mut self, kind: u16, version: u16) -> Result<(), SnapshotError> {
        if self.machine.is_some() {
            return Err(SnapshotError::AfterRam { kind });
        }
        self.destination = match kind {
            kind::RAM => {
                check_version(kind, version)?;
                let missing = SnapshotError::Missing { kind };
                let buffered_sections = core::mem::take(&mut self.buffered_sections);
                let boot = self.boot.take();
                let machine =
                    RiscvMachine::from_sections(Sections(buffered_sections), boot, self.memory.take().ok_or(missing)?)?;
                self.machine = Some(Box::new(machine));
                Destination::Ram
            }
            kind::BOOT => {
                check_version(kind, version)?;
                self.boot = Some(ImageReader::default());
                Destination::Boot
            }
            _ => {
                self.buffered_sections.push((kind, version, Vec::new()));
                Destination::Buffered
            }
        };
        Ok(())
    }

    fn push_content(&mut self, content: &[u8]) -> Result<(), SnapshotError> {
        let malformed = |kind| SnapshotError::Malformed { kind, field: PAGE_LIST_FIELD };
        match self.destination {
            Destination::None => {}
            Destination::Buffered => {
                if let Some((_, _, bytes)) = self.buffered_sections.last_mut() {
                    bytes.extend_from_slice(content);
                }
            }
            Destination::Boot => {
                let result = self.boot.as_mut().and_then(|result| result.push(content));
                result.ok_or(malformed(kind::BOOT))?;
            }
            Destination::Ram => {
                let machine = self.machine.as_mut();
                let result = machine.and_then(|machine| fill_ram(machine, &mut self.entries, content));
                result.ok_or(malformed(kind::RAM))?;
            }
        }
        Ok(())
    }
}

impl RestoreBuilder for Builder {
    type Machine = RiscvMachine;
    type Error = SnapshotError;

    fn push(&mut self, mut bytes: &[u8]) -> Result<(), SnapshotError> {
        while let Some(item) = self.reader.next(&mut bytes)? {
            match item {
                Item::Begin { kind, version, .. } => self.start_section(kind, version)?,
                Item::Content(content) => self.push_content(content)?,
                Item::End => self.destination = Destination::None,
            }
        }
        Ok(())
    }

    fn finish(self) -> Result<RiscvMachine, SnapshotError> {
        self.reader.finish()?;
        let machine = self.machine.ok_or(SnapshotError::Missing { kind: kind::RAM })?;
        if self.entries.is_complete() {
            Ok(*machine)
        } else {
            Err(SnapshotError::Malformed { kind: kind::RAM, field: PAGE_LIST_FIELD })
        }
    }
}

impl Restore for RiscvMachine {
    const KIND: &'static str = "riscv-virt";
    type Builder = Builder;

    fn builder(memory: Box<dyn MemorySource>) -> Builder {
        Builder {
            reader: Reader::default(),
            destination: Destination::None,
            buffered_sections: Vec::new(),
            boot: None,
            memory: Some(memory),
            entries: PageEntryParser::default(),
            machine: None,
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
