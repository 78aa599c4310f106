//! The snapshot of a native machine: its memory as it is, the library OS's included, and its root image.
//!
//! ```text
//! MACHINE   its build sheet, and which build of this program can go on with it
//! ROOT      the root image
//! MEMORY    for each page that is not all zeros, rising: its number in the machine's file (u64), and 4,096 bytes
//! ```
//!
//! The library OS's part is copied when the machine is frozen, for it is small; the guest's is read while the guest goes on,
//! whose process keeps what it overwrites (`native::sys::memory`). A machine that has not begun has another snapshot
//! (`initial`).
//!
//! Invariant: what is read here of the machine's file is bytes and no more; a false page makes a false machine, in a process
//! that may do no more than any guest's.

use crate::config::MachineConfig;
use crate::file::{self, CHUNK, HEAP, HEAP_BYTES, PAGE, ROOT, read_kept, touched};
use crate::initial::InitialBuilder;
use crate::machine::{BuildError, NativeMachine};
use pollux_codec::snapshot::{ContainerError, HEADER_BYTES, Item, Reader, SECTION_BYTES, SectionSum, header};
use pollux_machine::Build;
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
}
pub(crate) const V1: u16 = 1;

/// How many bytes of a snapshot [`is_native`] needs.
pub const FIRST_BYTES: usize = HEADER_BYTES + 2;

/// Why a snapshot is refused.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The container is damaged, or the bytes are not a snapshot.
    #[error(transparent)]
    Container(#[from] ContainerError),
    /// A section is missing or damaged.
    #[error("section {kind:#06x} of the machine's snapshot is missing or damaged; write the snapshot again")]
    Section {
        /// The section's kind, as in `docs/wire.md`.
        kind: u16,
    },
    /// Another version of Pollux wrote it.
    #[error(
        "section {kind:#06x} of the machine's snapshot has version {found}, and this build reads {known}: use \
         the build that wrote it, or write the snapshot again"
    )]
    Version {
        /// The section's kind, as in `docs/wire.md`.
        kind: u16,
        /// The version in the snapshot.
        found: u16,
        /// The version that this build reads.
        known: u16,
    },
    /// The machine cannot be built.
    #[error(transparent)]
    Build(BuildError),
}

/// Why a machine that has begun cannot go on here.
pub(crate) const OTHER_BUILD: &str = "the machine runs on another build of Pollux, or on a host that does not let Pollux choose its addresses (the system call \"personality\"): have the same program on both hosts, and let it call that";

/// Bytes of a page with its number.
const ENTRY: usize = 8 + PAGE as usize;
/// Bytes that are written at once, about.
const RUN_BYTES: usize = 256 << 10;

/// Whether a snapshot that begins like this is a native machine's.
#[must_use]
pub fn is_native(first: &[u8]) -> bool {
    starts_with(first, kind::CONFIG) || starts_with(first, kind::MACHINE)
}

fn starts_with(first: &[u8], section: u16) -> bool {
    first.get(HEADER_BYTES..FIRST_BYTES) == Some(&section.to_le_bytes()[..])
}

/// What a machine is besides its memory: whatever its node must know to go on with it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Standing {
    pub(crate) sheet: MachineConfig,
    /// Of the program that its memory belongs to.
    pub(crate) identity: u64,
    /// What its disks have been asked for and have not answered.
    pub(crate) asked: Vec<DiskRequest>,
}

/// A machine's root image, which is behind its memory.
#[derive(Clone, Default)]
pub(crate) struct Root {
    pub(crate) bytes: u64,
    /// Once it is known.
    pub(crate) sum: Option<SectionSum>,
}

/// How far the image has been read, for its sums or to be given away.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// Of the root image, so many bytes.
    Root(u64),
    /// Of the guest's memory: which range, and how much of it.
    Memory(usize, u64),
    /// Of the copied heap, so many bytes.
    Heap(usize),
    End,
}

/// An image of a machine, as far as it has been read.
pub(crate) struct Frozen {
    file: Arc<File>,
    standing: Vec<u8>,
    root_bytes: u64,
    /// What the guest had touched when the image was frozen.
    parts: Vec<Range<u64>>,
    /// The library OS's pages, as the snapshot has them.
    heap: Vec<u8>,
    root: SectionSum,
    memory: SectionSum,
    measured: Stage,
    /// `None`: not even what comes first.
    read: Option<Stage>,
}

/// Appends a page as a snapshot has it, unless that is nothing.
fn put(out: &mut Vec<u8>, offset: u64, page: &[u8]) {
    if page != &[0; PAGE as usize][..] {
        out.extend_from_slice(&(offset / PAGE).to_le_bytes());
        out.extend_from_slice(page);
    }
}

impl Frozen {
    /// An image of the machine whose memory `file` is, here and now: its process stands still, and keeps what it needs.
    /// `root`: its root image, which never changes, looked at already or not.
    pub(crate) fn new(file: &Arc<File>, standing: &Standing, root: &Root) -> io::Result<Self> {
        let mut heap = Vec::new();
        let mut bytes = vec![0; CHUNK as usize];
        for part in touched(file, HEAP..HEAP + HEAP_BYTES) {
            for at in part.clone().step_by(bytes.len()) {
                let some = &mut bytes[..(part.end - at).min(CHUNK) as usize];
                file.read_exact_at(some, at)?;
                some.chunks(PAGE as usize)
                    .zip((at..).step_by(PAGE as usize))
                    .for_each(|(page, at)| put(&mut heap, at, page));
            }
        }
        Ok(Self {
            file: file.clone(),
            standing: postcard::to_allocvec(standing).map_err(io::Error::other)?,
            root_bytes: root.bytes,
            parts: touched(file, 0..HEAP),
            heap,
            measured: if root.sum.is_some() { Stage::Memory(0, 0) } else { Stage::Root(0) },
            root: root.sum.clone().unwrap_or_default(),
            memory: SectionSum::default(),
            read: None,
        })
    }

    /// Appends the next bytes, up to `pages_max` pages, and says how far it has come. They are `MEMORY`'s unless `stage` is
    /// the root image's.
    fn next(&self, stage: Stage, pages_max: usize, out: &mut Vec<u8>) -> io::Result<Stage> {
        let most = (pages_max.max(1) as u64).saturating_mul(PAGE).min(CHUNK);
        Ok(match stage {
            Stage::Root(at) if at < self.root_bytes => {
                let len = most.min(self.root_bytes - at);
                let begun = out.len();
                out.resize(begun + len as usize, 0);
                self.file.read_exact_at(&mut out[begun..], ROOT + at)?;
                Stage::Root(at + len)
            }
            Stage::Root(_) => Stage::Memory(0, 0),
            Stage::Memory(index, done) => match self.parts.get(index) {
                Some(part) if part.start + done < part.end => {
                    let at = part.start + done;
                    let len = most.min(part.end - at).min(CHUNK - at % CHUNK);
                    let mut bytes = vec![0; len as usize];
                    read_kept(&self.file, at, &mut bytes)?;
                    bytes
                        .chunks(PAGE as usize)
                        .zip((at..).step_by(PAGE as usize))
                        .for_each(|(page, at)| put(out, at, page));
                    Stage::Memory(index, done + len)
                }
                Some(_) => Stage::Memory(index + 1, 0),
                None => Stage::Heap(0),
            },
            Stage::Heap(at) if at < self.heap.len() => {
                let end = self.heap.len().min(at + most as usize);
                out.extend_from_slice(&self.heap[at..end]);
                Stage::Heap(end)
            }
            Stage::Heap(_) | Stage::End => Stage::End,
        })
    }

    /// `Freeze::measure_frozen`.
    pub(crate) fn measure(&mut self, pages_max: usize) -> io::Result<Option<u64>> {
        let mut looked = 0;
        let mut bytes = Vec::new();
        while self.measured != Stage::End && looked < pages_max {
            bytes.clear();
            let next = self.next(self.measured, pages_max - looked, &mut bytes)?;
            let sum = if matches!(self.measured, Stage::Root(_)) { &mut self.root } else { &mut self.memory };
            sum.add(&bytes);
            looked += bytes.len().div_ceil(PAGE as usize).max(1);
            self.measured = next;
        }
        let sections = [self.standing.len() as u64, self.root.len(), self.memory.len()];
        let all = sections.iter().fold(HEADER_BYTES as u64, |all, len| all + SECTION_BYTES as u64 + len);
        Ok((self.measured == Stage::End).then_some(all))
    }

    /// The root image, once all has been measured.
    pub(crate) fn root(&self) -> Root {
        Root { bytes: self.root_bytes, sum: (self.measured == Stage::End).then(|| self.root.clone()) }
    }

    /// `Freeze::read_frozen`.
    pub(crate) fn read(&mut self, pages_max: usize, out: &mut Vec<u8>) -> io::Result<bool> {
        let Some(all) = self.measure(usize::MAX)? else { return Ok(false) };
        let Some(stage) = self.read else {
            let mut standing = SectionSum::default();
            standing.add(&self.standing);
            out.extend_from_slice(&header(all, 3));
            out.extend_from_slice(&standing.header(kind::MACHINE, V1));
            out.extend_from_slice(&self.standing);
            out.extend_from_slice(&self.root.header(kind::ROOT, V1));
            self.read = Some(Stage::Root(0));
            return Ok(true);
        };
        let next = self.next(stage, pages_max, out)?;
        if matches!((stage, next), (Stage::Root(_), Stage::Memory(..))) {
            out.extend_from_slice(&self.memory.header(kind::MEMORY, V1));
        }
        self.read = Some(next);
        Ok(stage != Stage::End)
    }
}

/// Takes a snapshot in.
pub struct Builder {
    first: Vec<u8>,
    kind: Kind,
}

enum Kind {
    /// Too little has come to tell.
    Unknown,
    Initial(InitialBuilder),
    Image(Box<ImageBuilder>),
    /// What came was refused.
    Spoilt,
}

impl Builder {
    /// One for a machine of which nothing is known.
    #[must_use]
    pub(crate) fn new() -> Self {
        Self { first: Vec::new(), kind: Kind::Unknown }
    }

    fn choose(&mut self) -> Result<(), SnapshotError> {
        self.kind = Kind::Spoilt;
        self.kind = if starts_with(&self.first, kind::MACHINE) {
            Kind::Image(Box::new(ImageBuilder::new().map_err(lost)?))
        } else {
            Kind::Initial(InitialBuilder::default())
        };
        Ok(())
    }
}

fn lost(error: io::Error) -> SnapshotError {
    SnapshotError::Build(BuildError::Process(error))
}

impl Build for Builder {
    type Machine = NativeMachine;
    type Error = SnapshotError;

    fn push(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        let is_known = !matches!(self.kind, Kind::Unknown);
        if !is_known {
            self.first.extend_from_slice(bytes);
            if self.first.len() < FIRST_BYTES {
                return Ok(());
            }
            self.choose()?;
        }
        let first = std::mem::take(&mut self.first);
        let bytes = if is_known { bytes } else { &first };
        match &mut self.kind {
            Kind::Initial(builder) => builder.push(bytes),
            Kind::Image(builder) => builder.push(bytes),
            Kind::Unknown | Kind::Spoilt => Ok(()),
        }
    }

    fn finish(mut self) -> Result<NativeMachine, SnapshotError> {
        let first = std::mem::take(&mut self.first);
        if matches!(self.kind, Kind::Unknown) {
            self.choose()?;
        }
        match self.kind {
            Kind::Initial(mut builder) => {
                builder.push(&first)?;
                builder.finish()
            }
            Kind::Image(builder) => {
                let (standing, memory, root) = builder.parts()?;
                NativeMachine::resume(standing, memory, root).map_err(SnapshotError::Build)
            }
            Kind::Unknown | Kind::Spoilt => Err(missing(kind::MACHINE)),
        }
    }
}

/// Reads `bytes` as the snapshot of a machine's memory, and makes no machine of it. Whether it is one.
pub(crate) fn read_anything(bytes: &[u8]) -> bool {
    let Ok(mut builder) = ImageBuilder::new() else { return false };
    bytes.chunks(1000).try_for_each(|piece| builder.push(piece)).and_then(|()| builder.parts()).is_ok()
}

fn missing(kind: u16) -> SnapshotError {
    SnapshotError::Section { kind }
}

/// Puts the pages of a snapshot where they belong, as they come.
struct ImageBuilder {
    reader: Reader,
    file: File,
    standing: Vec<u8>,
    /// The section under way, and those that are whole.
    section: u16,
    whole: Vec<u16>,
    root: SectionSum,
    /// The beginning of a page with its number.
    entry: Vec<u8>,
    /// Pages that follow each other, and where the first one belongs.
    run: (u64, Vec<u8>),
}

impl ImageBuilder {
    fn new() -> io::Result<Self> {
        Ok(Self {
            reader: Reader::default(),
            file: file::new()?,
            standing: Vec::new(),
            section: 0,
            whole: Vec::new(),
            root: SectionSum::default(),
            entry: Vec::new(),
            run: (0, Vec::new()),
        })
    }

    fn push(&mut self, mut bytes: &[u8]) -> Result<(), SnapshotError> {
        while let Some(item) = self.reader.next(&mut bytes)? {
            match item {
                Item::Begin { kind, version: V1, .. } => self.section = kind,
                Item::Begin { kind, .. } => return Err(missing(kind)),
                Item::Content(content) => match self.section {
                    kind::MACHINE => self.standing.extend_from_slice(content),
                    kind::ROOT => {
                        self.file.write_all_at(content, ROOT + self.root.len()).map_err(lost)?;
                        self.root.add(content);
                    }
                    kind::MEMORY => self.take_pages(content)?,
                    other => return Err(missing(other)),
                },
                Item::End => self.whole.push(self.section),
            }
        }
        Ok(())
    }

    fn take_pages(&mut self, mut content: &[u8]) -> Result<(), SnapshotError> {
        while !content.is_empty() {
            let (some, rest) = content.split_at(content.len().min(ENTRY - self.entry.len()));
            self.entry.extend_from_slice(some);
            content = rest;
            let Some((number, page)) = self.entry.split_first_chunk().filter(|_| self.entry.len() == ENTRY)
            else {
                continue;
            };
            let offset = u64::from_le_bytes(*number).saturating_mul(PAGE);
            if offset >= HEAP + HEAP_BYTES {
                return Err(missing(kind::MEMORY));
            }
            let is_next = offset == self.run.0 + self.run.1.len() as u64;
            if !is_next || self.run.1.len() >= RUN_BYTES {
                self.file.write_all_at(&self.run.1, self.run.0).map_err(lost)?;
                self.run.1.clear();
                self.run.0 = offset;
            }
            self.run.1.extend_from_slice(page);
            self.entry.clear();
        }
        Ok(())
    }

    /// What the machine is made of, once all has come.
    fn parts(self) -> Result<(Standing, File, Root), SnapshotError> {
        self.reader.finish()?;
        self.file.write_all_at(&self.run.1, self.run.0).map_err(lost)?;
        for kind in [kind::MACHINE, kind::ROOT, kind::MEMORY] {
            if !self.whole.contains(&kind) {
                return Err(missing(kind));
            }
        }
        if !self.entry.is_empty() {
            return Err(missing(kind::MEMORY));
        }
        // Its checksum is right, so whoever wrote it has other words.
        let standing = postcard::from_bytes(&self.standing)
            .map_err(|_| SnapshotError::Build(BuildError::Refused(OTHER_BUILD.into())))?;
        Ok((standing, self.file, Root { bytes: self.root.len(), sum: Some(self.root) }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_of_another_build_is_refused_as_one() {
        let sections = [(kind::MACHINE, V1, &[0xff; 9][..]), (kind::ROOT, V1, &[]), (kind::MEMORY, V1, &[])];
        let mut builder = ImageBuilder::new().expect("memory");
        builder.push(&pollux_codec::snapshot::encode(sections)).expect("it is whole");
        let refused = builder.parts().err().expect("nobody knows its words").to_string();
        assert!(refused.contains("another build"), "{refused}");
    }
}
