//! Snapshots of a running sandboxed process (a native workload): its raw memory, including the library OS heap, and its
//! root image.
//!
//! ```text
//! MACHINE   the machine config, and the ID of the build that can resume it
//! ROOT      the root image; or ROOT_ID, its size and checksum, for a receiver that has the image
//! MEMORY    for each non-zero page, ascending: its index in the memory file (u64) and 4,096 bytes
//! ```
//!
//! Guest memory and the heap are read while the guest runs, using copy-on-write (`native::sys::memory` and
//! `native::sys::heap`). A machine that has not started uses another format (`initial`).
//!
//! The host process treats pages as opaque bytes. A forged page can affect only the sandboxed guest process.

use crate::config::MachineConfig;
use crate::initial::InitialBuilder;
use crate::machine::{BuildError, NativeMachine};
use crate::memory_file::{self, CHUNK, HEAP, HEAP_BYTES, PAGE, ROOT, data_ranges, read_snapshot_pages};
use pollux_codec::crc::crc32c;
use pollux_codec::snapshot::{
    ContainerError, HEADER_BYTES, Item, Reader, SECTION_HEADER_BYTES, SectionChecksum, header, section_header,
};
use pollux_machine::RestoreBuilder;
use pollux_types::DiskRequest;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// Section kinds.
pub(crate) mod kind {
    pub(crate) const CONFIG: u16 = 0x0111;
    pub(super) const MACHINE: u16 = 0x0112;
    pub(crate) const ROOT: u16 = 0x0103;
    pub(super) const MEMORY: u16 = 0x0113;
    pub(crate) const ROOT_ID: u16 = 0x0114;
}
pub(crate) const V1: u16 = 1;

/// Number of leading snapshot bytes that [`is_native`] needs.
pub const PROBE_BYTES: usize = HEADER_BYTES + 2;

/// The error returned when a snapshot cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The container is corrupt, or the data is not a snapshot.
    #[error(transparent)]
    Container(#[from] ContainerError),
    /// A section is missing or corrupt.
    #[error("snapshot section {kind:#06x} is missing or corrupt\nhint: create the snapshot again")]
    Section {
        /// The section kind, as in `docs/internals/wire.md`.
        kind: u16,
    },
    /// Another version of Pollux wrote the snapshot.
    #[error(
        "snapshot section {kind:#06x} has version {found}, but this build supports {supported}\n\
         hint: use the build that wrote it, or create the snapshot again"
    )]
    Version {
        /// The section kind, as in `docs/internals/wire.md`.
        kind: u16,
        /// The version in the snapshot.
        found: u16,
        /// The version that this build reads.
        supported: u16,
    },
    /// The snapshot omits the root image, and the receiver does not have that image.
    #[error("cannot use this host's copy of the root file system: {0}")]
    LocalRoot(String),
    /// The machine cannot be built.
    #[error(transparent)]
    Build(BuildError),
}

/// The error for a snapshot from another build or load address.
pub(crate) const BUILD_MISMATCH: &str = "the workload was started by another build of Pollux, or a host does not allow disabling ASLR\n\
     hint: run the same executable on both hosts, and allow the personality syscall";

/// Size of a page with its index.
const ENTRY_BYTES: usize = 8 + PAGE as usize;
/// Approximate size of one write to the memory file.
const WRITE_BATCH_BYTES: usize = 256 << 10;

/// Returns whether a snapshot that starts with `prefix` belongs to a native machine.
#[must_use]
pub fn is_native(prefix: &[u8]) -> bool {
    starts_with(prefix, kind::CONFIG) || starts_with(prefix, kind::MACHINE)
}

fn starts_with(prefix: &[u8], section: u16) -> bool {
    prefix.get(HEADER_BYTES..PROBE_BYTES) == Some(&section.to_le_bytes()[..])
}

/// The host-side state needed to resume a machine.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotMetadata {
    pub(crate) config: MachineConfig,
    /// ID of the build that the memory belongs to.
    pub(crate) build_id: u64,
    /// Outstanding disk requests.
    pub(crate) pending_requests: Vec<DiskRequest>,
    /// Covers the outputs that the guest process has already delivered.
    pub(crate) output_hash: pollux_types::OutputHash,
}

/// Reads the receiver's own copy of the root image. The error is the cause.
pub type RootLoader = Box<dyn FnOnce() -> Result<Vec<u8>, String> + Send>;

/// Loads the root image that a snapshot has omitted.
pub(crate) fn load_root(loader: Option<RootLoader>) -> Result<Vec<u8>, SnapshotError> {
    loader.ok_or(section_error(kind::ROOT))?().map_err(SnapshotError::LocalRoot)
}

/// Compares a root image with the content of a `ROOT_ID` section, which is the header of the omitted section.
pub(crate) fn check_root(root: &SectionChecksum, id: &[u8]) -> Result<(), SnapshotError> {
    match root.header(kind::ROOT, V1) == id {
        true => Ok(()),
        false => Err(SnapshotError::LocalRoot("it differs from the primary's".into())),
    }
}

/// Encodes the `ROOT_ID` section that replaces the `ROOT` section with this header.
pub(crate) fn root_id_section(root_header: &[u8; SECTION_HEADER_BYTES]) -> Vec<u8> {
    let header = section_header(kind::ROOT_ID, V1, SECTION_HEADER_BYTES as u64, crc32c(root_header));
    [header, *root_header].concat()
}

/// A position in the snapshot, for checksumming or streaming.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReadCursor {
    /// Offset in the root image.
    RootImage(u64),
    /// Index of a guest memory range, and the offset in it.
    Memory(usize, u64),

    End,
}

/// Streams a copy-on-write snapshot.
pub(crate) struct SnapshotStream {
    file: Arc<File>,
    metadata: Vec<u8>,
    root_bytes: u64,
    omits_root: bool,
    /// The memory that was allocated when the snapshot started.
    ranges: Vec<Range<u64>>,

    root_checksum: SectionChecksum,
    memory_checksum: SectionChecksum,
    checksum_cursor: ReadCursor,
    /// The position up to which the snapshot has been streamed. `None` until the header has been emitted.
    stream_cursor: Option<ReadCursor>,
}

/// Appends a page with its index, unless it is all zeros.
fn append_page(out: &mut Vec<u8>, offset: u64, page: &[u8]) {
    if page != &[0; PAGE as usize][..] {
        out.extend_from_slice(&(offset / PAGE).to_le_bytes());
        out.extend_from_slice(page);
    }
}

impl SnapshotStream {
    /// Starts a snapshot of `file`. The guest process must be paused and in copy-on-write mode. `root` is
    /// the checksum of the root image.
    pub(crate) fn new(
        file: &Arc<File>,
        metadata: &SnapshotMetadata,
        root: &SectionChecksum,
        omits_root: bool,
    ) -> io::Result<Self> {
        Ok(Self {
            file: file.clone(),
            metadata: postcard::to_allocvec(metadata).map_err(io::Error::other)?,
            root_bytes: root.len(),
            omits_root,
            ranges: data_ranges(file, 0..HEAP + HEAP_BYTES),
            checksum_cursor: ReadCursor::Memory(0, 0),
            root_checksum: root.clone(),
            memory_checksum: SectionChecksum::default(),
            stream_cursor: None,
        })
    }

    /// Appends up to `max_pages` pages from `cursor` and returns the new cursor.
    fn read_pages(&self, cursor: ReadCursor, max_pages: usize, out: &mut Vec<u8>) -> io::Result<ReadCursor> {
        let limit = (max_pages.max(1) as u64).saturating_mul(PAGE).min(CHUNK);
        Ok(match cursor {
            ReadCursor::RootImage(at) if at < self.root_bytes => {
                let len = limit.min(self.root_bytes - at);
                let start = out.len();
                out.resize(start + len as usize, 0);
                self.file.read_exact_at(&mut out[start..], ROOT + at)?;
                ReadCursor::RootImage(at + len)
            }
            ReadCursor::RootImage(_) => ReadCursor::Memory(0, 0),
            ReadCursor::Memory(index, done) => match self.ranges.get(index) {
                Some(range) if range.start + done < range.end => {
                    let at = range.start + done;
                    let len = limit.min(range.end - at).min(CHUNK - at % CHUNK);
                    let mut bytes = vec![0; len as usize];
                    read_snapshot_pages(&self.file, at, &mut bytes)?;
                    bytes
                        .chunks(PAGE as usize)
                        .zip((at..).step_by(PAGE as usize))
                        .for_each(|(page, at)| append_page(out, at, page));
                    ReadCursor::Memory(index, done + len)
                }
                Some(_) => ReadCursor::Memory(index + 1, 0),
                None => ReadCursor::End,
            },
            ReadCursor::End => ReadCursor::End,
        })
    }

    /// Checksums up to `max_pages` more pages. Returns the snapshot's total size once all pages are checksummed.
    pub(crate) fn compute_size(&mut self, max_pages: usize) -> io::Result<Option<u64>> {
        let mut pages_read = 0;
        let mut bytes = Vec::new();
        while self.checksum_cursor != ReadCursor::End && pages_read < max_pages {
            bytes.clear();
            let next = self.read_pages(self.checksum_cursor, max_pages - pages_read, &mut bytes)?;
            self.memory_checksum.add(&bytes);
            pages_read += bytes.len().div_ceil(PAGE as usize).max(1);
            self.checksum_cursor = next;
        }
        let root_bytes = if self.omits_root { SECTION_HEADER_BYTES as u64 } else { self.root_checksum.len() };
        let sections = [self.metadata.len() as u64, root_bytes, self.memory_checksum.len()];
        let total = sections.iter().fold(HEADER_BYTES as u64, |total, len| total + SECTION_HEADER_BYTES as u64 + len);
        Ok((self.checksum_cursor == ReadCursor::End).then_some(total))
    }

    /// Appends up to `max_pages` pages of the snapshot to `out`. Returns `false` at the end.
    pub(crate) fn read(&mut self, max_pages: usize, out: &mut Vec<u8>) -> io::Result<bool> {
        let Some(total) = self.compute_size(usize::MAX)? else { return Ok(false) };
        let Some(cursor) = self.stream_cursor else {
            let mut metadata = SectionChecksum::default();
            metadata.add(&self.metadata);
            out.extend_from_slice(&header(total, 3));
            out.extend_from_slice(&metadata.header(kind::MACHINE, V1));
            out.extend_from_slice(&self.metadata);
            let root_header = self.root_checksum.header(kind::ROOT, V1);
            out.extend(if self.omits_root { root_id_section(&root_header) } else { root_header.into() });
            self.stream_cursor = Some(ReadCursor::RootImage(if self.omits_root { self.root_bytes } else { 0 }));
            return Ok(true);
        };
        let next = self.read_pages(cursor, max_pages, out)?;
        if matches!((cursor, next), (ReadCursor::RootImage(_), ReadCursor::Memory(..))) {
            out.extend_from_slice(&self.memory_checksum.header(kind::MEMORY, V1));
        }
        self.stream_cursor = Some(next);
        Ok(cursor != ReadCursor::End)
    }
}

/// Restores a native machine from a snapshot stream.
pub struct NativeBuilder {
    prefix: Vec<u8>,
    state: BuilderState,
    root_loader: Option<RootLoader>,
}

enum BuilderState {
    /// Too few bytes have arrived to detect the format.
    Unknown,
    Initial(InitialBuilder),
    Memory(Box<MemoryBuilder>),
    Failed,
}

impl NativeBuilder {
    #[must_use]
    pub(crate) fn new() -> Self {
        Self { prefix: Vec::new(), state: BuilderState::Unknown, root_loader: None }
    }

    /// Also accepts a snapshot without its root image ([`NativeMachine::omit_root_from_next_snapshot`]). `loader` is
    /// called only for such a snapshot.
    #[must_use]
    pub fn with_local_root(self, loader: RootLoader) -> Self {
        Self { root_loader: Some(loader), ..self }
    }

    fn detect_format(&mut self) -> Result<(), SnapshotError> {
        self.state = BuilderState::Failed;
        self.state = if starts_with(&self.prefix, kind::MACHINE) {
            BuilderState::Memory(Box::new(MemoryBuilder::new(self.root_loader.take()).map_err(io_error)?))
        } else {
            BuilderState::Initial(InitialBuilder::new(self.root_loader.take()))
        };
        Ok(())
    }
}

fn io_error(error: io::Error) -> SnapshotError {
    SnapshotError::Build(BuildError::Process(error))
}

impl RestoreBuilder for NativeBuilder {
    type Machine = NativeMachine;
    type Error = SnapshotError;

    fn push(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        let is_known = !matches!(self.state, BuilderState::Unknown);
        if !is_known {
            self.prefix.extend_from_slice(bytes);
            if self.prefix.len() < PROBE_BYTES {
                return Ok(());
            }
            self.detect_format()?;
        }
        let prefix = std::mem::take(&mut self.prefix);
        let bytes = if is_known { bytes } else { &prefix };
        match &mut self.state {
            BuilderState::Initial(builder) => builder.push(bytes),
            BuilderState::Memory(builder) => builder.push(bytes),
            BuilderState::Unknown | BuilderState::Failed => Ok(()),
        }
    }

    fn finish(mut self) -> Result<NativeMachine, SnapshotError> {
        let prefix = std::mem::take(&mut self.prefix);
        if matches!(self.state, BuilderState::Unknown) {
            self.detect_format()?;
        }
        match self.state {
            BuilderState::Initial(mut builder) => {
                builder.push(&prefix)?;
                builder.finish()
            }
            BuilderState::Memory(builder) => {
                let (metadata, memory, root) = builder.into_parts()?;
                NativeMachine::resume(metadata, memory, root).map_err(SnapshotError::Build)
            }
            BuilderState::Unknown | BuilderState::Failed => Err(section_error(kind::MACHINE)),
        }
    }
}

/// Returns whether `bytes` parse as a memory snapshot, without starting a machine.
pub(crate) fn parses_as_snapshot(bytes: &[u8]) -> bool {
    let Ok(mut builder) = MemoryBuilder::new(None) else { return false };
    bytes.chunks(1000).try_for_each(|chunk| builder.push(chunk)).and_then(|()| builder.into_parts()).is_ok()
}

fn section_error(kind: u16) -> SnapshotError {
    SnapshotError::Section { kind }
}

/// Writes the pages of a snapshot to a new memory file as they arrive.
struct MemoryBuilder {
    reader: Reader,
    file: File,
    metadata: Vec<u8>,
    /// Kind of the section being read.
    section: u16,
    completed_sections: Vec<u16>,
    root_checksum: SectionChecksum,
    root_id: Vec<u8>,
    root_loader: Option<RootLoader>,
    /// A partially received page entry.
    entry: Vec<u8>,
    /// File offset and data of buffered consecutive pages.
    write_batch: (u64, Vec<u8>),
}

impl MemoryBuilder {
    fn new(root_loader: Option<RootLoader>) -> io::Result<Self> {
        Ok(Self {
            reader: Reader::default(),
            file: memory_file::create()?,
            metadata: Vec::new(),
            section: 0,
            completed_sections: Vec::new(),
            root_checksum: SectionChecksum::default(),
            root_id: Vec::new(),
            root_loader,
            entry: Vec::new(),
            write_batch: (0, Vec::new()),
        })
    }

    fn push(&mut self, mut bytes: &[u8]) -> Result<(), SnapshotError> {
        while let Some(item) = self.reader.next(&mut bytes)? {
            match item {
                Item::Begin { kind, version: V1, .. } => self.section = kind,
                Item::Begin { kind, .. } => return Err(section_error(kind)),
                Item::Content(content) => match self.section {
                    kind::MACHINE => self.metadata.extend_from_slice(content),
                    kind::ROOT => {
                        self.file.write_all_at(content, ROOT + self.root_checksum.len()).map_err(io_error)?;
                        self.root_checksum.add(content);
                    }
                    kind::ROOT_ID => self.root_id.extend_from_slice(content),
                    kind::MEMORY => self.write_pages(content)?,
                    other => return Err(section_error(other)),
                },
                Item::End if self.section == kind::ROOT_ID => {
                    let root = load_root(self.root_loader.take())?;
                    self.root_checksum = SectionChecksum::default();
                    self.root_checksum.add(&root);
                    check_root(&self.root_checksum, &self.root_id)?;
                    self.file.write_all_at(&root, ROOT).map_err(io_error)?;
                    self.completed_sections.push(kind::ROOT);
                }
                Item::End => self.completed_sections.push(self.section),
            }
        }
        Ok(())
    }

    fn write_pages(&mut self, mut content: &[u8]) -> Result<(), SnapshotError> {
        while !content.is_empty() {
            let (buffer, rest) = content.split_at(content.len().min(ENTRY_BYTES - self.entry.len()));
            self.entry.extend_from_slice(buffer);
            content = rest;
            let Some((page_index, page)) = self.entry.split_first_chunk().filter(|_| self.entry.len() == ENTRY_BYTES)
            else {
                continue;
            };
            let offset = u64::from_le_bytes(*page_index).saturating_mul(PAGE);
            if offset >= HEAP + HEAP_BYTES {
                return Err(section_error(kind::MEMORY));
            }
            let is_next = offset == self.write_batch.0 + self.write_batch.1.len() as u64;
            if !is_next || self.write_batch.1.len() >= WRITE_BATCH_BYTES {
                self.file.write_all_at(&self.write_batch.1, self.write_batch.0).map_err(io_error)?;
                self.write_batch.1.clear();
                self.write_batch.0 = offset;
            }
            self.write_batch.1.extend_from_slice(page);
            self.entry.clear();
        }
        Ok(())
    }

    /// Checks that the snapshot is complete and returns its parts.
    fn into_parts(self) -> Result<(SnapshotMetadata, File, SectionChecksum), SnapshotError> {
        self.reader.finish()?;
        self.file.write_all_at(&self.write_batch.1, self.write_batch.0).map_err(io_error)?;
        for kind in [kind::MACHINE, kind::ROOT, kind::MEMORY] {
            if !self.completed_sections.contains(&kind) {
                return Err(section_error(kind));
            }
        }
        if !self.entry.is_empty() {
            return Err(section_error(kind::MEMORY));
        }
        // The checksum matched, so a decoding failure means that another build wrote it.
        let metadata = postcard::from_bytes(&self.metadata)
            .map_err(|_| SnapshotError::Build(BuildError::Rejected(BUILD_MISMATCH.into())))?;
        Ok((metadata, self.file, self.root_checksum))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_root_is_accepted_only_if_the_local_one_is_the_same() {
        let id = section_header(kind::ROOT, V1, 4, crc32c(b"root"));
        let snapshot = pollux_codec::snapshot::encode([(kind::ROOT_ID, V1, &id[..])]);
        let push = |local: Option<&'static [u8]>| {
            let loader = local.map(|bytes| Box::new(|| Ok(bytes.to_vec())) as RootLoader);
            MemoryBuilder::new(loader).expect("create the builder").push(&snapshot)
        };
        assert!(push(Some(b"root")).is_ok());
        assert!(matches!(push(Some(b"boot")), Err(SnapshotError::LocalRoot(_))));
        assert!(matches!(push(None), Err(SnapshotError::Section { kind: kind::ROOT })));
    }

    #[test]
    fn other_build_is_rejected() {
        let sections = [(kind::MACHINE, V1, &[0xff; 9][..]), (kind::ROOT, V1, &[]), (kind::MEMORY, V1, &[])];
        let mut builder = MemoryBuilder::new(None).expect("create the builder");
        builder.push(&pollux_codec::snapshot::encode(sections)).expect("accept a valid container");
        let error = builder.into_parts().expect_err("reject unknown metadata").to_string();
        assert!(error.contains("another build"), "{error}");
    }
}
