//! The snapshot of a native machine that has not started: its machine config and its root image.
//!
//! Pairs and recordings start from it. Unlike a snapshot of memory (`snapshot`), every build can read it.

use crate::config::MachineConfig;
use crate::machine::NativeMachine;
use crate::snapshot::{SnapshotError, V1, kind};
use pollux_codec::crc::crc32c;
use pollux_codec::snapshot::{HEADER_BYTES, Item, Reader, SECTION_BYTES, header, section_header};
use pollux_libos::Image;
use pollux_types::PAGE_BYTES;
use std::sync::Arc;

/// Version 2 added the user, 3 added volumes, and 4 dropped the section of inputs that followed.
const CONFIG_VERSION: u16 = 4;

/// Such a snapshot while it is read.
pub(crate) struct InitialSnapshot {
    /// The unread bytes that precede the root image.
    head: Vec<u8>,
    root: Image,
    root_read: usize,
    /// Size of the whole snapshot.
    pub(crate) bytes: u64,
}

impl InitialSnapshot {
    pub(crate) fn new(config: &MachineConfig, root: Image) -> Self {
        let config = postcard::to_allocvec(config).expect("a machine config serializes to memory");
        let image = (*root).as_ref();
        let bytes = (HEADER_BYTES + 2 * SECTION_BYTES + config.len() + image.len()) as u64;
        let head = [
            &header(bytes, 2)[..],
            &section_header(kind::CONFIG, CONFIG_VERSION, config.len() as u64, crc32c(&config)),
            &config,
            &section_header(kind::ROOT, V1, image.len() as u64, crc32c(image)),
        ]
        .concat();
        Self { head, root, root_read: 0, bytes }
    }

    /// See `Freeze::read_frozen`.
    pub(crate) fn read(&mut self, pages_max: usize, out: &mut Vec<u8>) -> bool {
        if !self.head.is_empty() {
            out.append(&mut self.head);
            return true;
        }
        let rest = &(*self.root).as_ref()[self.root_read..];
        let len = rest.len().min(pages_max.max(1).saturating_mul(PAGE_BYTES as usize));
        out.extend_from_slice(&rest[..len]);
        self.root_read += len;
        len > 0
    }
}

/// Builds a machine from such a snapshot.
#[derive(Default)]
pub(crate) struct InitialBuilder {
    reader: Reader,
    /// Kind, version and content.
    sections: Vec<(u16, u16, Vec<u8>)>,
}

impl InitialBuilder {
    pub(crate) fn push(&mut self, mut bytes: &[u8]) -> Result<(), SnapshotError> {
        while let Some(item) = self.reader.next(&mut bytes)? {
            match item {
                Item::Begin { kind, version, .. } => self.sections.push((kind, version, Vec::new())),
                Item::Content(content) => {
                    if let Some(section) = self.sections.last_mut() {
                        section.2.extend_from_slice(content);
                    }
                }
                Item::End => {}
            }
        }
        Ok(())
    }

    fn take_section(&mut self, kind: u16, known: u16) -> Result<Vec<u8>, SnapshotError> {
        let at = self.sections.iter().position(|section| section.0 == kind);
        match at.map(|at| self.sections.swap_remove(at)) {
            Some((_, found, bytes)) if found == known => Ok(bytes),
            Some((_, found, _)) => Err(SnapshotError::Version { kind, found, known }),
            None => Err(SnapshotError::Section { kind }),
        }
    }

    pub(crate) fn finish(mut self) -> Result<NativeMachine, SnapshotError> {
        let config = self.take_section(kind::CONFIG, CONFIG_VERSION)?;
        let root = self.take_section(kind::ROOT, V1)?;
        if let Some(&(kind, ..)) = self.sections.first() {
            return Err(SnapshotError::Section { kind });
        }
        self.reader.finish()?;
        let config: MachineConfig =
            postcard::from_bytes(&config).map_err(|_| SnapshotError::Section { kind: kind::CONFIG })?;
        let (setup, hardware) = config.parts(Arc::new(root));
        let cpu = Some(hardware.more.clone());
        NativeMachine::begin(setup, hardware, cpu, crate::CpuModel::Host).map_err(SnapshotError::Build)
    }
}
