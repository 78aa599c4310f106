//! Snapshots of a native workload: its raw memory, including the library OS heap, and the files that its workers map.
//!
//! ```text
//! MACHINE   the digest of the runner, and the machine config
//! RUNNER    the runner, which only `pollux runner import` reads; absent with ROOT_ID
//! ROOT      the root image; or ROOT_ID, its size and checksum, for a receiver that has the image
//! MEMORY    for each non-zero page, ascending: its index in the memory file (u64) and 4,096 bytes
//! ```
//!
//! Guest memory and the heap are read while the guest runs, using copy-on-write (`sandbox::sys::memory` and
//! `sandbox::sys::heap`). A machine that has not started has no `MEMORY` section.
//!
//! The host process treats pages as opaque bytes. A forged page can affect only the sandboxed guest process.

use crate::machine::{BuildError, NativeMachine};
use crate::process::WorkerFiles;
use pollux_codec::crc::crc32c;
use pollux_codec::snapshot::{
    ContainerError, HEADER_BYTES, Item, Reader, SECTION_HEADER_BYTES, SectionChecksum, header, section_header,
};
use pollux_machine::RestoreBuilder;
use pollux_runner_interface::config::MachineConfig;
use pollux_runner_interface::image::{Image, anonymous_file};
use pollux_runner_interface::memory_file::{self, CHUNK, HEAP, HEAP_BYTES, PAGE, data_ranges, read_snapshot_pages};
use pollux_runner_interface::runner::{MAX_RUNNER_BYTES, RunnerId, RunnerStore};
use pollux_types::{DiskRequest, Hint};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// Section kinds.
mod kind {
    pub(crate) const MACHINE: u16 = 0x0112;
    pub(crate) const ROOT: u16 = 0x0103;
    pub(crate) const MEMORY: u16 = 0x0113;
    pub(crate) const ROOT_ID: u16 = 0x0114;
    pub(crate) const RUNNER: u16 = 0x0115;
}

/// Returns the version of a kind of section.
const fn version_of(section: u16) -> u16 {
    if section == kind::MACHINE { 4 } else { 1 }
}

/// Number of leading snapshot bytes that [`is_native`] needs.
pub const PROBE_BYTES: usize = HEADER_BYTES + 2;

/// The error returned when a snapshot cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The container is corrupt, or the data is not a snapshot.
    #[error(transparent)]
    Container(#[from] ContainerError),
    /// A section is missing or corrupt.
    #[error("snapshot section {kind:#06x} is missing or corrupt")]
    Section {
        /// The section kind, as in `docs/internals/wire.md`.
        kind: u16,
    },
    /// Another version of Pollux wrote the snapshot.
    #[error("snapshot section {kind:#06x} has version {found}, but this build supports {supported}")]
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

impl Hint for SnapshotError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Section { .. } => Some("create the snapshot again".into()),
            Self::Version { .. } => Some("use the build that wrote it, or create the snapshot again".into()),
            Self::Container(error) => error.hint(),
            Self::Build(error) => error.hint(),
            _ => None,
        }
    }
}

/// Size of a page with its index.
const ENTRY_BYTES: usize = 8 + PAGE as usize;
/// Approximate size of one write to the memory file.
const WRITE_BATCH_BYTES: usize = 256 << 10;

/// Returns whether a snapshot that starts with `prefix` belongs to a native machine.
#[must_use]
pub fn is_native(prefix: &[u8]) -> bool {
    prefix.get(HEADER_BYTES..PROBE_BYTES) == Some(&kind::MACHINE.to_le_bytes()[..])
}

/// The host-side state needed to resume a machine.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotMetadata {
    pub(crate) runner: RunnerId,
    pub(crate) config: MachineConfig,
    /// Outstanding disk requests.
    pub(crate) pending_requests: Vec<DiskRequest>,
    /// Covers the outputs that the guest process has already delivered.
    pub(crate) output_hash: pollux_types::OutputHash,
    /// Checkpoints may follow, which apply to exactly this memory file.
    pub(crate) is_for_join: bool,
}

/// Reads the receiver's own copy of the root image. The error is the cause.
pub type RootLoader = Box<dyn FnOnce() -> Result<Arc<Image>, String> + Send>;

fn encode_section(kind: u16, content: &[u8]) -> Vec<u8> {
    [&section_header(kind, version_of(kind), content.len() as u64, crc32c(content))[..], content].concat()
}

/// Appends a page with its index, unless it is all zeros.
fn append_page(out: &mut Vec<u8>, offset: u64, page: &[u8]) {
    if page != &[0; PAGE as usize][..] {
        out.extend_from_slice(&(offset / PAGE).to_le_bytes());
        out.extend_from_slice(page);
    }
}

/// A part of a snapshot that remains to be read.
#[derive(Clone)]
enum Part {
    Bytes(Vec<u8>),
    /// An image, from this offset on.
    Image(Arc<Image>, u64),
    /// These ranges of a memory file.
    Memory(Arc<File>, VecDeque<Range<u64>>),
}

impl Part {
    /// Moves up to `max_pages` pages to `out`. Returns `false` if nothing was left.
    fn read(&mut self, max_pages: usize, out: &mut Vec<u8>) -> io::Result<bool> {
        let limit = (max_pages.max(1) as u64).saturating_mul(PAGE).min(CHUNK);
        match self {
            Self::Bytes(bytes) if !bytes.is_empty() => out.append(bytes),
            Self::Image(image, at) if *at < image.len() => *at += image.read(*at, limit, out)?,
            Self::Memory(file, ranges) => {
                let Some(Range { start, end }) = ranges.pop_front() else { return Ok(false) };
                let len = limit.min(end - start).min(CHUNK - start % CHUNK);
                let mut bytes = vec![0; len as usize];
                read_snapshot_pages(file, start, &mut bytes)?;
                let pages = bytes.chunks(PAGE as usize).zip((start..).step_by(PAGE as usize));
                for (page, at) in pages {
                    append_page(out, at, page);
                }
                if start + len < end {
                    ranges.push_front(start + len..end);
                }
            }
            Self::Bytes(_) | Self::Image(..) => return Ok(false),
        }
        Ok(true)
    }
}

/// Streams a copy-on-write snapshot.
#[derive(Clone)]
pub(crate) struct SnapshotStream {
    metadata: Vec<u8>,
    files: WorkerFiles,
    omits_files: bool,
    /// The memory that was allocated when the snapshot started, and the part of it that is not in `memory_checksum`.
    memory: Option<[Part; 2]>,
    memory_checksum: SectionChecksum,
    /// The total size in bytes, once all checksums are known. `parts` is empty until then.
    size: Option<u64>,
    parts: VecDeque<Part>,
}

impl SnapshotStream {
    /// Starts a snapshot. `memory` is `None` if the machine has not started. Otherwise the workers must be paused and in
    /// copy-on-write mode.
    pub(crate) fn new(
        metadata: &SnapshotMetadata,
        files: &WorkerFiles,
        memory: Option<Arc<File>>,
        omits_files: bool,
    ) -> io::Result<Self> {
        let memory = memory.map(|file| Part::Memory(file.clone(), data_ranges(&file, 0..HEAP + HEAP_BYTES).into()));
        Ok(Self {
            metadata: postcard::to_allocvec(metadata).map_err(io::Error::other)?,
            files: files.clone(),
            omits_files,
            memory: memory.map(|memory| [memory.clone(), memory]),
            memory_checksum: SectionChecksum::default(),
            size: None,
            parts: VecDeque::new(),
        })
    }

    /// Checksums up to `max_pages` more pages. Returns the snapshot's total size once all pages are checksummed.
    pub(crate) fn compute_size(&mut self, max_pages: usize) -> io::Result<Option<u64>> {
        if self.size.is_some() {
            return Ok(self.size);
        }
        let has_root = max_pages as u64 >= self.files.root.len() / PAGE || self.files.root.poll_checksum();
        let mut pages_read = 0;
        let mut bytes = Vec::new();
        while let Some([_, rest]) = &mut self.memory
            && rest.read(max_pages - pages_read, &mut bytes)?
        {
            self.memory_checksum.add(&bytes);
            pages_read += bytes.len().div_ceil(PAGE as usize).max(1);
            if pages_read >= max_pages {
                return Ok(None);
            }
            bytes.clear();
        }
        match has_root {
            true => self.size = Some(self.queue_parts()?),
            // The caller polls, and the other thread may have inherited its single CPU.
            false => std::thread::yield_now(),
        }
        Ok(self.size)
    }

    /// Fills `parts`, and returns their total size.
    fn queue_parts(&mut self) -> io::Result<u64> {
        let WorkerFiles { runner, root } = &self.files;
        let mut small = vec![encode_section(kind::MACHINE, &self.metadata)];
        let mut large = Vec::new();
        if self.omits_files {
            small.push(encode_section(kind::ROOT_ID, &root_id(root)?));
        } else {
            large.push((kind::RUNNER, runner.image.checksum()?, Part::Image(runner.image.clone(), 0)));
            large.push((kind::ROOT, root.checksum()?, Part::Image(root.clone(), 0)));
        }
        large.extend(self.memory.take().map(|[memory, _]| (kind::MEMORY, &self.memory_checksum, memory)));
        let count = small.len() + large.len();
        let small = small.concat();
        let mut total = (HEADER_BYTES + small.len()) as u64;
        for (kind, checksum, content) in large {
            total += SECTION_HEADER_BYTES as u64 + checksum.len();
            self.parts.extend([Part::Bytes(checksum.header(kind, version_of(kind)).into()), content]);
        }
        self.parts.push_front(Part::Bytes([&header(total, count as u32)[..], &small].concat()));
        Ok(total)
    }

    /// Appends up to `max_pages` pages of the snapshot to `out`. Returns `false` at the end.
    pub(crate) fn read(&mut self, max_pages: usize, out: &mut Vec<u8>) -> io::Result<bool> {
        self.compute_size(usize::MAX)?;
        while let Some(part) = self.parts.front_mut()
            && !part.read(max_pages, out)?
        {
            self.parts.pop_front();
        }
        Ok(!self.parts.is_empty())
    }
}

/// Reads a machine's snapshot on any thread, without the machine.
///
/// The bytes are valid only if the machine keeps the snapshot until the last one has been read.
pub struct SnapshotReader(pub(crate) SnapshotStream);

impl SnapshotReader {
    /// Checksums up to `max_pages` more pages, and returns the total size in bytes once it is known. The first call for
    /// a root image also reads that whole image.
    ///
    /// Fails if the guest's memory or its root image cannot be read.
    pub fn compute_size(&mut self, max_pages: usize) -> io::Result<Option<u64>> {
        self.0.files.root.checksum()?;
        self.0.compute_size(max_pages)
    }

    /// Appends up to `max_pages` pages to `out`. Returns `false` at the end.
    ///
    /// Fails if the guest's memory or its root image cannot be read.
    pub fn read(&mut self, max_pages: usize, out: &mut Vec<u8>) -> io::Result<bool> {
        self.0.read(max_pages, out)
    }
}

/// Returns the content of a `ROOT_ID` section, which is the header of the omitted section.
fn root_id(root: &Image) -> io::Result<[u8; SECTION_HEADER_BYTES]> {
    Ok(root.checksum()?.header(kind::ROOT, version_of(kind::ROOT)))
}

/// Finds the runner in a snapshot, and executes nothing.
#[derive(Debug, Default)]
pub struct RunnerExtractor {
    reader: Reader,
    is_in_runner: bool,
    runner: Vec<u8>,
}

impl RunnerExtractor {
    /// Accepts the next bytes of the snapshot. Fails if a checksum is wrong.
    pub fn push(&mut self, mut bytes: &[u8]) -> Result<(), SnapshotError> {
        while let Some(item) = self.reader.next(&mut bytes)? {
            match item {
                Item::Begin { kind, len, .. } => self.is_in_runner = kind == kind::RUNNER && len <= MAX_RUNNER_BYTES,
                Item::Content(content) if self.is_in_runner => self.runner.extend_from_slice(content),
                Item::Content(_) | Item::End => {}
            }
        }
        Ok(())
    }

    /// Returns the runner's file, or `None` if the snapshot has none. Fails if the snapshot is incomplete.
    pub fn finish(self) -> Result<Option<Vec<u8>>, SnapshotError> {
        self.reader.finish()?;
        Ok(Some(self.runner).filter(|runner| !runner.is_empty()))
    }
}

fn io_error(error: io::Error) -> SnapshotError {
    SnapshotError::Build(BuildError::Process(error))
}

fn section_error(kind: u16) -> SnapshotError {
    SnapshotError::Section { kind }
}

/// Returns whether `bytes` parse as a snapshot, without starting a machine.
pub(crate) fn parses_as_snapshot(bytes: &[u8]) -> bool {
    let mut builder = NativeBuilder::default();
    let _ = RunnerExtractor::default().push(bytes);
    bytes.chunks(1000).try_for_each(|chunk| builder.push(chunk)).and_then(|()| builder.into_parts()).is_ok()
}

/// Restores a native machine from a snapshot stream. It writes the pages to a new memory file as they arrive.
#[derive(Default)]
pub struct NativeBuilder {
    reader: Reader,
    /// Kind of the section being read.
    section: u16,
    metadata: Vec<u8>,
    /// Receives the `ROOT` section.
    root_file: Option<File>,
    root_id: Vec<u8>,
    root_loader: Option<RootLoader>,
    root: Option<Arc<Image>>,
    memory: Option<MemoryBuilder>,
}

impl NativeBuilder {
    /// Also accepts a snapshot without its root image ([`NativeMachine::omit_root_from_next_snapshot`]). `loader` is
    /// called only for such a snapshot.
    #[must_use]
    pub fn with_local_root(self, loader: RootLoader) -> Self {
        Self { root_loader: Some(loader), ..self }
    }

    fn begin_section(&mut self, kind: u16, found: u16) -> Result<(), SnapshotError> {
        match kind {
            kind::ROOT => self.root_file = Some(anonymous_file("image").map_err(io_error)?),
            kind::MEMORY => self.memory = Some(MemoryBuilder::new().map_err(io_error)?),
            kind::MACHINE | kind::RUNNER | kind::ROOT_ID => {}
            _ => return Err(section_error(kind)),
        }
        self.section = kind;
        let supported = version_of(kind);
        if found == supported { Ok(()) } else { Err(SnapshotError::Version { kind, found, supported }) }
    }

    /// Returns the root image that the snapshot contains or names.
    fn take_root(&mut self) -> Result<Arc<Image>, SnapshotError> {
        if let Some(file) = self.root_file.take() {
            return Image::map(file).map_err(io_error);
        }
        let root = self.root_loader.take().ok_or(section_error(kind::ROOT))?().map_err(SnapshotError::LocalRoot)?;
        match root_id(&root).map_err(|error| SnapshotError::LocalRoot(error.to_string()))? == self.root_id[..] {
            true => Ok(root),
            false => Err(SnapshotError::LocalRoot("it differs from the primary's".into())),
        }
    }

    /// Checks that the snapshot is complete, and returns its metadata, its root image and its memory file.
    fn into_parts(self) -> Result<(SnapshotMetadata, Arc<Image>, Option<File>), SnapshotError> {
        self.reader.finish()?;
        let metadata = postcard::from_bytes(&self.metadata).map_err(|_| section_error(kind::MACHINE))?;
        Ok((metadata, self.root.ok_or(section_error(kind::ROOT))?, self.memory.map(MemoryBuilder::finish).transpose()?))
    }
}

impl RestoreBuilder for NativeBuilder {
    type Machine = NativeMachine;
    type Error = SnapshotError;

    fn push(&mut self, mut bytes: &[u8]) -> Result<(), SnapshotError> {
        while let Some(item) = self.reader.next(&mut bytes)? {
            match item {
                Item::Begin { kind, version, .. } => self.begin_section(kind, version)?,
                Item::Content(content) => match (self.section, &mut self.root_file, &mut self.memory) {
                    (kind::MACHINE, ..) => self.metadata.extend_from_slice(content),
                    (kind::ROOT, Some(file), _) => file.write_all(content).map_err(io_error)?,
                    (kind::ROOT_ID, ..) => self.root_id.extend_from_slice(content),
                    (kind::MEMORY, _, Some(memory)) => memory.write_pages(content)?,
                    _ => {}
                },
                Item::End if matches!(self.section, kind::ROOT | kind::ROOT_ID) => self.root = Some(self.take_root()?),
                Item::End => {}
            }
        }
        Ok(())
    }

    fn finish(self) -> Result<NativeMachine, SnapshotError> {
        let (metadata, root, memory) = self.into_parts()?;
        let runner = RunnerStore::get().load(metadata.runner).map_err(|error| SnapshotError::Build(error.into()))?;
        let machine = match memory {
            Some(memory) => NativeMachine::resume(metadata, memory, WorkerFiles { runner, root }, None),
            None => NativeMachine::create(metadata.config, WorkerFiles { runner, root }, None),
        };
        machine.map_err(SnapshotError::Build)
    }
}

/// Receives the `MEMORY` section.
struct MemoryBuilder {
    file: File,
    /// A partially received page entry.
    entry: Vec<u8>,
    /// File offset and data of buffered consecutive pages.
    write_batch: (u64, Vec<u8>),
}

impl MemoryBuilder {
    fn new() -> io::Result<Self> {
        Ok(Self { file: memory_file::create()?, entry: Vec::new(), write_batch: (0, Vec::new()) })
    }

    fn write_pages(&mut self, mut content: &[u8]) -> Result<(), SnapshotError> {
        while !content.is_empty() {
            let (buffer, rest) = content.split_at(content.len().min(ENTRY_BYTES - self.entry.len()));
            self.entry.extend_from_slice(buffer);
            content = rest;
            let Some((page_index, page)) = self.entry.split_first_chunk() else {
                continue;
            };
            if self.entry.len() != ENTRY_BYTES {
                continue;
            }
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

    fn finish(self) -> Result<File, SnapshotError> {
        self.file.write_all_at(&self.write_batch.1, self.write_batch.0).map_err(io_error)?;
        if self.entry.is_empty() { Ok(self.file) } else { Err(section_error(kind::MEMORY)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_root_is_accepted_only_if_the_local_one_is_the_same() {
        let id = section_header(kind::ROOT, 1, 4, crc32c(b"root"));
        let snapshot = pollux_codec::snapshot::encode([(kind::ROOT_ID, 1, &id[..])]);
        let push = |local: Option<&'static [u8]>| {
            let loader = |bytes| Box::new(move || Image::copy(bytes).map_err(|error| error.to_string())) as RootLoader;
            NativeBuilder { root_loader: local.map(loader), ..NativeBuilder::default() }.push(&snapshot)
        };
        assert!(push(Some(b"root")).is_ok());
        assert!(matches!(push(Some(b"boot")), Err(SnapshotError::LocalRoot(_))));
        assert!(matches!(push(None), Err(SnapshotError::Section { kind: kind::ROOT })));
    }

    #[test]
    fn other_version_is_rejected() {
        let result =
            NativeBuilder::default().push(&pollux_codec::snapshot::encode([(kind::MACHINE, 1, &[0xff; 9][..])]));
        assert!(matches!(result, Err(SnapshotError::Version { kind: kind::MACHINE, found: 1, .. })), "{result:?}");
    }

    /// Returns a snapshot with one page, in whose metadata each number and each length is 1.
    fn minimal_snapshot() -> Vec<u8> {
        let ones = [1; PAGE as usize];
        let (metadata, _) = postcard::take_from_bytes::<SnapshotMetadata>(&ones).expect("decode the metadata");
        let metadata = postcard::to_allocvec(&metadata).expect("encode the metadata");
        let mut memory = Vec::new();
        append_page(&mut memory, 0, &ones);
        let sections =
            [(kind::MACHINE, &metadata[..]), (kind::RUNNER, b"runner"), (kind::ROOT, b"root"), (kind::MEMORY, &memory)];
        pollux_codec::snapshot::encode(sections.map(|(kind, content)| (kind, version_of(kind), content)))
    }

    #[test]
    fn seed_of_the_fuzz_target_is_current() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fuzz/seeds/native_snapshot/one-page");
        if std::env::var_os("POLLUX_BLESS").is_some() {
            std::fs::write(path, minimal_snapshot()).expect("write the seed");
        }
        let seed = std::fs::read(path).expect("read the seed");
        assert!(parses_as_snapshot(&seed), "hint: POLLUX_BLESS=1 cargo test -p pollux-native seed_of");
    }
}
