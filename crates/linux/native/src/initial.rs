//! The snapshot of a native workload (a sandboxed Linux process) that has not started: its machine config and root
//! image.
//!
//! Replicas that boot together start from this snapshot, and so do recordings. Unlike a memory snapshot (`snapshot`),
//! any build can read it.

use crate::config::MachineConfig;
use crate::machine::NativeMachine;
use crate::snapshot::{RootLoader, SnapshotError, V1, check_root, kind, load_root, root_id_section};
use pollux_codec::crc::crc32c;
use pollux_codec::snapshot::{
    HEADER_BYTES, Item, Reader, SECTION_HEADER_BYTES, SectionChecksum, header, section_header,
};
use pollux_libos::RootImage;
use pollux_types::PAGE_BYTES;
use std::sync::Arc;

/// Changes with the encoding of the machine configuration or of the CPU.
const CONFIG_VERSION: u16 = 5;

/// Streams an initial snapshot.
pub(crate) struct InitialSnapshot {
    /// The unread bytes that precede the root image.
    prefix: Vec<u8>,
    root: RootImage,
    root_offset: usize,
    /// Total size of the snapshot.
    pub(crate) bytes: u64,
}

impl InitialSnapshot {
    pub(crate) fn new(
        config: &MachineConfig,
        (root, checksum): (RootImage, &SectionChecksum),
        omits_root: bool,
    ) -> Self {
        let config = postcard::to_allocvec(config).expect("a machine config serializes to memory");
        let image = (*root).as_ref();
        let root_header = checksum.header(kind::ROOT, V1);
        let (root_prefix, root_offset) =
            if omits_root { (root_id_section(&root_header), image.len()) } else { (root_header.into(), 0) };
        let root_bytes = root_prefix.len() + image.len() - root_offset;
        let bytes = (HEADER_BYTES + SECTION_HEADER_BYTES + config.len() + root_bytes) as u64;
        let prefix = [
            &header(bytes, 2)[..],
            &section_header(kind::CONFIG, CONFIG_VERSION, config.len() as u64, crc32c(&config)),
            &config,
            &root_prefix,
        ]
        .concat();
        Self { prefix, root, root_offset, bytes }
    }

    /// Appends up to `max_pages` pages of the snapshot to `out`. Returns `false` at the end.
    pub(crate) fn read(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool {
        if !self.prefix.is_empty() {
            out.append(&mut self.prefix);
            return true;
        }
        let rest = &(*self.root).as_ref()[self.root_offset..];
        let len = rest.len().min(max_pages.max(1).saturating_mul(PAGE_BYTES as usize));
        out.extend_from_slice(&rest[..len]);
        self.root_offset += len;
        len > 0
    }
}

/// Builds a machine from an initial snapshot.
pub(crate) struct InitialBuilder {
    reader: Reader,
    /// Kind, version and content.
    sections: Vec<(u16, u16, Vec<u8>)>,
    root_loader: Option<RootLoader>,
}

impl InitialBuilder {
    pub(crate) fn new(root_loader: Option<RootLoader>) -> Self {
        Self { reader: Reader::default(), sections: Vec::new(), root_loader }
    }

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

    fn take_section(&mut self, kind: u16, supported: u16) -> Result<Vec<u8>, SnapshotError> {
        let at = self.sections.iter().position(|section| section.0 == kind);
        match at.map(|at| self.sections.swap_remove(at)) {
            Some((_, found, bytes)) if found == supported => Ok(bytes),
            Some((_, found, _)) => Err(SnapshotError::Version { kind, found, supported }),
            None => Err(SnapshotError::Section { kind }),
        }
    }

    pub(crate) fn finish(mut self) -> Result<NativeMachine, SnapshotError> {
        let config = self.take_section(kind::CONFIG, CONFIG_VERSION)?;
        let root_id = self.take_section(kind::ROOT_ID, V1).ok();
        let root = match root_id {
            Some(_) => load_root(self.root_loader.take())?,
            None => self.take_section(kind::ROOT, V1)?,
        };
        if let Some(&(kind, ..)) = self.sections.first() {
            return Err(SnapshotError::Section { kind });
        }
        self.reader.finish()?;
        let config: MachineConfig =
            postcard::from_bytes(&config).map_err(|_| SnapshotError::Section { kind: kind::CONFIG })?;
        let (libos_config, hardware) = config.into_parts(Arc::new(root));
        let cpu = Some(hardware.cpu.clone());
        let machine =
            NativeMachine::create(libos_config, hardware, cpu, crate::CpuModel::Host).map_err(SnapshotError::Build)?;
        root_id.map_or(Ok(()), |id| check_root(&machine.root, &id)).map(|()| machine)
    }
}
