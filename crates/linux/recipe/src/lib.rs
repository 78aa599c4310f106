//! Snapshots of machines that run programs on the library OS, as recipes: the build sheet, the root image, and what has
//! entered the machine since its start.
//!
//! Why: a machine is a function of these, and the library OS's state has no form of its own to be written in. So a snapshot
//! at the start, where pairs and recordings begin, costs nothing but the image, and one taken later costs the time to go
//! through everything again. Invariant: what has entered is kept whole, or the machine says that it cannot be copied any more
//! ([`RecipeError::TooOld`]).
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::marker::PhantomData;
use pollux_codec::snapshot::{
    ContainerError, HEADER_BYTES, Item, Reader, SECTION_BYTES, header, section_header,
};
use pollux_libos::{Arch, Card, Image, Setup, Volume};
use pollux_machine::{Build, DiskPart, Machine, MemorySource, Stop};
use pollux_types::{Icount, Input, PAGE_BYTES, SlotId};
use serde::{Deserialize, Serialize};

/// Section kinds besides the sheet's.
mod kind {
    pub(super) const COURSE: u16 = 0x0102;
    pub(super) const ROOT: u16 = 0x0103;
}
const V1: u16 = 1;
/// The sheet's version: who the program runs as was no part of the first, volumes none of the second.
const SHEET_VERSION: u16 = 3;

/// Bytes of input that are kept; a machine that has taken in more cannot be copied.
const COURSE_BYTES_MAX: usize = 64 << 20;

/// Bytes that tell whose snapshot it is.
pub const FIRST_BYTES: usize = HEADER_BYTES + 2;

/// A machine that can be made again from its sheet.
pub trait Remake: Machine + Sized {
    /// The kind of the section with its sheet, which is a snapshot's first.
    const SHEET: u16;
    /// What its programs are made for.
    const ARCH: Arch;
    /// Why there is none.
    type Error: core::error::Error + Send + Sync + 'static;

    /// The machine with its program loaded and no step taken.
    fn remake(setup: Setup, hardware: Hardware, memory: Box<dyn MemorySource>) -> Result<Self, Self::Error>;
}

/// Whether a snapshot that begins like this is a machine `M`'s.
#[must_use]
pub fn is_of<M: Remake>(first: &[u8]) -> bool {
    first.get(HEADER_BYTES..FIRST_BYTES) == Some(&M::SHEET.to_le_bytes()[..])
}

/// Why a snapshot is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecipeError<E> {
    /// The container is damaged, or none.
    #[error(transparent)]
    Container(#[from] ContainerError),
    /// A section is missing, or not what it should be.
    #[error("section {kind:#06x} of the machine's snapshot is missing or damaged; write the snapshot again")]
    Section {
        /// Which.
        kind: u16,
    },
    /// Another version of Pollux wrote it.
    #[error(
        "section {kind:#06x} of the machine's snapshot has version {found}, and this build reads {known}: use \
         the build that wrote it, or write the snapshot again"
    )]
    Version {
        /// Which.
        kind: u16,
        /// What it has.
        found: u16,
        /// What is read here.
        known: u16,
    },
    /// The machine had taken in too much.
    #[error(
        "the machine has taken in too much since its start to be copied: start it together with its backup"
    )]
    TooOld,
    /// The machine cannot be built.
    #[error(transparent)]
    Build(E),
}

/// What a machine is made of besides what its programs see.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Hardware {
    /// Memory.
    pub ram_bytes: u64,
    /// What else the machine wants to know again: the CPU that it shows, say.
    pub more: Vec<u8>,
}

/// An address, the length of its prefix, the gateway.
type Address = ([u8; 4], u8, [u8; 4]);

/// A build sheet as it is written: all of [`Setup`] but the root image, and the hardware.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Sheet {
    args: Vec<Vec<u8>>,
    env: Vec<Vec<u8>>,
    folder: Vec<u8>,
    user: Vec<u8>,
    epoch_ns: u64,
    seed: [u8; 32],
    hostname: Vec<u8>,
    memory_max: u64,
    /// Slot, MAC, and the address if it is fixed.
    net: Option<(SlotId, [u8; 6], Option<Address>)>,
    is_terminal: bool,
    /// Slot, size and place of each.
    volumes: Vec<(SlotId, u64, Vec<u8>)>,
    hardware: Hardware,
}

impl Sheet {
    /// What is to be written of a machine.
    #[must_use]
    pub fn of(setup: &Setup, hardware: &Hardware) -> Self {
        Self {
            args: setup.args.clone(),
            env: setup.env.clone(),
            folder: setup.folder.clone(),
            user: setup.user.clone(),
            epoch_ns: setup.epoch_ns,
            seed: setup.seed,
            hostname: setup.hostname.clone(),
            memory_max: setup.memory_max,
            net: setup.net.map(|card| (card.slot, card.mac, card.address)),
            is_terminal: setup.is_terminal,
            volumes: setup
                .volumes
                .iter()
                .map(|volume| (volume.slot, volume.bytes, volume.at.clone()))
                .collect(),
            hardware: hardware.clone(),
        }
    }

    /// What it says, with the root image that it was for.
    #[must_use]
    pub fn parts(self, arch: Arch, root: Image) -> (Setup, Hardware) {
        let setup = Setup {
            arch,
            root,
            args: self.args,
            env: self.env,
            folder: self.folder,
            user: self.user,
            epoch_ns: self.epoch_ns,
            seed: self.seed,
            hostname: self.hostname,
            memory_max: self.memory_max,
            net: self.net.map(|(slot, mac, address)| Card { slot, mac, address }),
            is_terminal: self.is_terminal,
            volumes: self.volumes.into_iter().map(|(slot, bytes, at)| Volume { slot, bytes, at }).collect(),
        };
        (setup, self.hardware)
    }
}

/// The disks of a machine's volumes.
#[must_use]
pub fn disks(setup: &Setup) -> Vec<DiskPart> {
    let disk = |volume: &Volume| DiskPart { slot: volume.slot, bytes: volume.bytes, read_only: false };
    setup.volumes.iter().map(disk).collect()
}

/// What has entered a machine, when, and the image of it that is frozen, if one is.
#[derive(Default)]
pub struct Recipe {
    inputs: Vec<(Icount, Input)>,
    bytes: usize,
    frozen: Option<Box<Frozen>>,
}

/// An image of a machine, as far as it has been read.
struct Frozen {
    /// All but the root image.
    head: Vec<u8>,
    root: Image,
    /// `None`: the head has not been read.
    read: Option<usize>,
}

impl Recipe {
    /// Something enters the machine.
    pub fn note(&mut self, at: Icount, input: &Input) {
        if self.bytes > COURSE_BYTES_MAX {
            return;
        }
        self.bytes += 64
            + match input {
                Input::Packet { frame, .. } => frame.len(),
                Input::DiskDone { data, .. } => data.len(),
                Input::Console { bytes, .. } | Input::Entropy { bytes, .. } => bytes.len(),
                _ => 0,
            };
        self.inputs.push((at, input.clone()));
        if self.bytes > COURSE_BYTES_MAX {
            self.inputs = Vec::new();
        }
    }

    /// `Freeze::freeze` of a machine `M` that is at `now`.
    pub fn freeze<M: Remake>(&mut self, now: Icount, setup: &Setup, hardware: &Hardware) {
        let written = "what a machine is made of can be written to memory";
        let sheet = postcard::to_allocvec(&Sheet::of(setup, hardware)).expect(written);
        // None: they are too many.
        let inputs = (self.bytes <= COURSE_BYTES_MAX).then_some(&self.inputs);
        let course = postcard::to_allocvec(&(now, inputs)).expect(written);
        let root = setup.root.clone();
        let image = (*root).as_ref();
        let total = HEADER_BYTES + 3 * SECTION_BYTES + sheet.len() + course.len() + image.len();
        let mut head = header(total as u64, 3).to_vec();
        for (kind, bytes) in [(M::SHEET, &sheet[..]), (kind::COURSE, &course), (kind::ROOT, image)] {
            let sum = pollux_codec::crc::crc32c(bytes);
            let version = if kind == M::SHEET { SHEET_VERSION } else { V1 };
            head.extend_from_slice(&section_header(kind, version, bytes.len() as u64, sum));
            if kind != kind::ROOT {
                head.extend_from_slice(bytes);
            }
        }
        self.frozen = Some(Box::new(Frozen { head, root, read: None }));
    }

    /// `Freeze::measure_frozen`.
    #[must_use]
    pub fn measure(&self) -> Option<u64> {
        let frozen = self.frozen.as_ref()?;
        Some((frozen.head.len() + (*frozen.root).as_ref().len()) as u64)
    }

    /// `Freeze::read_frozen`.
    pub fn read(&mut self, pages_max: usize, out: &mut Vec<u8>) -> bool {
        let Some(frozen) = &mut self.frozen else { return false };
        let Some(read) = frozen.read else {
            out.append(&mut frozen.head);
            frozen.read = Some(0);
            return true;
        };
        let image = (*frozen.root).as_ref();
        let end = read.saturating_add(pages_max.max(1).saturating_mul(PAGE_BYTES as usize)).min(image.len());
        out.extend_from_slice(&image[read..end]);
        frozen.read = Some(end);
        end > read
    }

    /// `Freeze::thaw`.
    pub fn thaw(&mut self) {
        self.frozen = None;
    }
}

/// Takes a snapshot of a machine `M` in.
pub struct Builder<M> {
    reader: Reader,
    sections: Vec<(u16, u16, Vec<u8>)>,
    memory: Box<dyn MemorySource>,
    machine: PhantomData<fn() -> M>,
}

impl<M> Builder<M> {
    /// One that takes the machine's memory from `memory`.
    #[must_use]
    pub fn new(memory: Box<dyn MemorySource>) -> Self {
        Self { reader: Reader::default(), sections: Vec::new(), memory, machine: PhantomData }
    }

    /// Takes a section out.
    fn section<E>(&mut self, kind: u16, known: u16) -> Result<Vec<u8>, RecipeError<E>> {
        let at = self.sections.iter().position(|section| section.0 == kind);
        match at.map(|at| self.sections.swap_remove(at)) {
            Some((_, found, bytes)) if found == known => Ok(bytes),
            Some((_, found, _)) => Err(RecipeError::Version { kind, found, known }),
            None => Err(RecipeError::Section { kind }),
        }
    }
}

impl<M: Remake> Build for Builder<M> {
    type Machine = M;
    type Error = RecipeError<M::Error>;

    fn push(&mut self, mut bytes: &[u8]) -> Result<(), Self::Error> {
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

    fn finish(mut self) -> Result<M, Self::Error> {
        let missing = |kind| RecipeError::Section { kind };
        let sheet = self.section(M::SHEET, SHEET_VERSION)?;
        let course = self.section(kind::COURSE, V1)?;
        let root = self.section(kind::ROOT, V1)?;
        if let Some((kind, ..)) = self.sections.first() {
            return Err(missing(*kind));
        }
        self.reader.finish()?;
        let sheet: Sheet = postcard::from_bytes(&sheet).map_err(|_| missing(M::SHEET))?;
        let (now, inputs): (Icount, Option<Vec<(Icount, Input)>>) =
            postcard::from_bytes(&course).map_err(|_| missing(kind::COURSE))?;
        let (setup, hardware) = sheet.parts(M::ARCH, Arc::new(root));
        let mut machine = M::remake(setup, hardware, self.memory).map_err(RecipeError::Build)?;
        for (at, input) in inputs.ok_or(RecipeError::TooOld)? {
            go_to(&mut machine, at)?;
            machine.apply(&input);
        }
        go_to(&mut machine, now)?;
        Ok(machine)
    }
}

/// Runs to an instant of the recipe. Outputs have been somebody's before.
fn go_to<M: Remake>(machine: &mut M, at: Icount) -> Result<(), RecipeError<M::Error>> {
    loop {
        let stop = machine.run(at);
        while machine.take_output().is_some() {}
        match stop {
            Stop::Output => {}
            _ if machine.icount() == at => return Ok(()),
            Stop::Until => {}
            Stop::Idle { .. } | Stop::Halted => return Err(RecipeError::Section { kind: kind::COURSE }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sheet of this version, as it has been written since there is one. A field that comes or goes needs a new version,
    /// and new bytes here.
    const GOLDEN: &[u8] = &[
        2, 1, 97, 1, 98, 1, 3, 67, 61, 49, 2, 47, 100, 3, 101, 58, 102, 172, 2, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
        7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 1, 103, 128, 128, 64, 1, 1, 2, 2,
        2, 2, 2, 2, 1, 10, 0, 0, 2, 8, 10, 0, 0, 1, 1, 1, 3, 128, 32, 2, 47, 118, 128, 128, 64, 3, 99, 112,
        117,
    ];

    #[test]
    fn a_sheet_is_written_as_its_version_says() {
        let text = |text: &str| text.as_bytes().to_vec();
        let setup = Setup {
            arch: Arch::X86_64,
            root: Arc::new([]),
            args: [text("a"), text("b")].into(),
            env: [text("C=1")].into(),
            folder: text("/d"),
            user: text("e:f"),
            epoch_ns: 300,
            seed: [7; 32],
            hostname: text("g"),
            memory_max: 1 << 20,
            net: Some(Card { slot: 1, mac: [2; 6], address: Some(([10, 0, 0, 2], 8, [10, 0, 0, 1])) }),
            is_terminal: true,
            volumes: [Volume { slot: 3, bytes: 4096, at: text("/v") }].into(),
        };
        let hardware = Hardware { ram_bytes: 1 << 20, more: text("cpu") };
        let written = postcard::to_allocvec(&Sheet::of(&setup, &hardware)).expect("it fits");
        assert_eq!(written, GOLDEN);
        let (read, again) =
            postcard::from_bytes::<Sheet>(GOLDEN).expect("it is one").parts(setup.arch, setup.root.clone());
        assert_eq!((again, read.user, read.volumes.len()), (hardware, setup.user, 1));
    }
}
