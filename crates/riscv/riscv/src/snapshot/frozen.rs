//! Streams a copy-on-write snapshot while the machine keeps running. The bytes equal those of
//! [`Computer::snapshot`] at the time of the freeze.
//!
//! Hart and device state is small and is copied at the freeze. RAM is copy-on-write (`ram::frozen`), and the
//! boot image never changes. A section's length and checksum precede its contents, so pages are read twice:
//! once to measure and once to emit them.

use super::{HartV1, IN_BOOT_IMAGE, kind, version_of};
use crate::board::Board;
use crate::boot_image::BootImage;
use crate::computer::Computer;
use crate::hart::{Activity, Mode};
use crate::ram::{PAGE, RAM_BASE};
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use pollux_codec::snapshot::{HEADER_BYTES, SECTION_HEADER_BYTES, SectionChecksum, header};
use pollux_machine::{CowSnapshot, DeviceState, Inspect, Machine};
use pollux_types::{GuestAddr, Icount, VirtTime};

/// Number of never-written pages that count as one page in a batch.
const UNWRITTEN_PAGES: usize = 64;

/// The position of the stream. Each number is the next page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    MeasureBoot(usize),
    MeasureRam(u32),
    Head,
    Boot(usize),
    Ram(u32),
}

/// The frozen state, without RAM.
#[derive(Debug)]
pub(crate) struct FrozenImage {
    icount: Icount,
    time: VirtTime,
    /// All sections but boot image and RAM.
    sections: Vec<(u16, u16, Vec<u8>)>,
    harts: Vec<HartV1>,
    /// The boot image's header and the checksum of its section.
    boot: Option<(Vec<u8>, SectionChecksum)>,
    ram: SectionChecksum,
    stage: Stage,
}

/// Returns the snapshot entry for a page of RAM, or `None` if a zero page needs none.
pub(super) fn entry_of<'a>(boot: Option<&BootImage>, page: u32, content: &'a [u8; PAGE]) -> Option<(u32, &'a [u8])> {
    if boot.and_then(|image| image.page(page)) == Some(content) {
        Some((page | IN_BOOT_IMAGE, &[]))
    } else {
        (*content != [0; PAGE]).then_some((page, content))
    }
}

impl FrozenImage {
    fn capture(computer: &Computer) -> Self {
        let boot_header = computer.image.as_ref().map(BootImage::encode_header);
        let boot = boot_header.map(|boot_header| {
            let mut checksum = SectionChecksum::default();
            checksum.add(&boot_header);
            (boot_header, checksum)
        });
        Self {
            icount: computer.icount(),
            time: computer.time(),
            sections: computer.sections(),
            harts: computer.harts.iter().map(HartV1::capture).collect(),
            boot,
            ram: SectionChecksum::default(),
            stage: Stage::MeasureBoot(0),
        }
    }

    /// Returns the total snapshot size, once it has been measured.
    fn bytes(&self) -> Option<u64> {
        if matches!(self.stage, Stage::MeasureBoot(_) | Stage::MeasureRam(_)) {
            return None;
        }
        let small = self.sections.iter().map(|section| section.2.len() as u64);
        let large = self.boot.iter().map(|(_, checksum)| checksum.len()).chain([self.ram.len()]);
        Some(small.chain(large).fold(HEADER_BYTES as u64, |all, len| all + SECTION_HEADER_BYTES as u64 + len))
    }

    fn measure(&mut self, computer: &Computer, max_pages: usize) {
        for _ in 0..max_pages {
            match self.stage {
                Stage::MeasureBoot(index) => {
                    let entry = computer.image.as_ref().and_then(|image| image.entry(index));
                    self.stage = match (entry, &mut self.boot) {
                        (Some((page, content)), Some((_, checksum))) => {
                            checksum.add(&page.to_le_bytes());
                            checksum.add(content);
                            Stage::MeasureBoot(index + 1)
                        }
                        _ => Stage::MeasureRam(0),
                    };
                }
                Stage::MeasureRam(page) if (page as usize) < computer.ram.pages() => {
                    if let Some((number, content)) = computer.frozen_entry(page) {
                        self.ram.add(&number.to_le_bytes());
                        self.ram.add(content);
                    }
                    self.stage = Stage::MeasureRam(page + 1);
                }
                Stage::MeasureRam(_) => self.stage = Stage::Head,
                Stage::Head | Stage::Boot(_) | Stage::Ram(_) => return,
            }
        }
    }

    fn write_head(&mut self, out: &mut Vec<u8>) {
        let count = self.sections.len() as u32 + u32::from(self.boot.is_some()) + 1;
        out.extend_from_slice(&header(self.bytes().unwrap_or(0), count));
        for (kind, _, content) in &self.sections {
            let mut checksum = SectionChecksum::default();
            checksum.add(content);
            out.extend_from_slice(&checksum.header(*kind, version_of(*kind)));
            out.extend_from_slice(content);
        }
        match &self.boot {
            Some((boot_header, checksum)) => {
                out.extend_from_slice(&checksum.header(kind::BOOT, version_of(kind::BOOT)));
                out.extend_from_slice(boot_header);
                self.stage = Stage::Boot(0);
            }
            None => self.begin_ram(out),
        }
    }

    fn begin_ram(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.ram.header(kind::RAM, version_of(kind::RAM)));
        self.stage = Stage::Ram(0);
    }

    /// Returns whether a page is still readable, that is, not yet streamed and released.
    fn has_page(&self, page: u64) -> bool {
        !matches!(self.stage, Stage::Ram(next) if page < u64::from(next))
    }
}

fn write_entry(out: &mut Vec<u8>, (number, content): (u32, &[u8])) {
    out.extend_from_slice(&number.to_le_bytes());
    out.extend_from_slice(content);
}

impl Computer {
    /// Returns the snapshot entry for a frozen page.
    fn frozen_entry(&self, page: u32) -> Option<(u32, &[u8])> {
        entry_of(self.image.as_ref(), page, self.ram.frozen_page(page)?)
    }

    fn read_image(&mut self, image: &mut FrozenImage, max_pages: usize, out: &mut Vec<u8>) -> bool {
        image.measure(self, usize::MAX);
        let start_len = out.len();
        match image.stage {
            Stage::Boot(index) => {
                let entries = (index..).map_while(|index| self.image.as_ref()?.entry(index));
                let count_written = entries.take(max_pages.max(1)).map(|entry| write_entry(out, entry)).count();
                if count_written == 0 {
                    image.begin_ram(out);
                } else {
                    image.stage = Stage::Boot(index + count_written);
                }
            }
            Stage::Ram(first) => {
                let mut page = first;
                let mut left = max_pages.max(1);
                // Never-written pages are cheap but not free, so limit them too.
                let end = (first as usize).saturating_add(left.saturating_mul(UNWRITTEN_PAGES)).min(self.ram.pages());
                while (page as usize) < end && left > 0 {
                    left -= usize::from(self.ram.frozen_page(page).is_some());
                    if let Some(entry) = self.frozen_entry(page) {
                        write_entry(out, entry);
                    }
                    self.ram.release_frozen(page);
                    page += 1;
                }
                image.stage = Stage::Ram(page);
                // A batch of zero pages emits no bytes but does not end the stream.
                return page > first;
            }
            Stage::MeasureBoot(_) | Stage::MeasureRam(_) | Stage::Head => image.write_head(out),
        }
        out.len() > start_len
    }
}

impl CowSnapshot for Computer {
    fn begin_snapshot(&mut self) {
        self.discard_snapshot();
        self.frozen = Some(Box::new(FrozenImage::capture(self)));
        self.ram.freeze();
    }

    fn compute_snapshot_size(&mut self, max_pages: usize) -> Option<u64> {
        let Some(mut image) = self.frozen.take() else { return Some(0) };
        image.measure(self, max_pages);
        let bytes = image.bytes();
        self.frozen = Some(image);
        bytes
    }

    fn read_snapshot(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool {
        let Some(mut image) = self.frozen.take() else { return false };
        let has_more = self.read_image(&mut image, max_pages, out);
        self.frozen = Some(image);
        has_more
    }

    fn discard_snapshot(&mut self) {
        self.frozen = None;
        let old_memory = self.ram.thaw();
        self.release_memory(old_memory);
    }

    fn inspector(&self) -> Option<&dyn Inspect> {
        Some(self)
    }
}

impl Inspect for Computer {
    fn is_quiescent(&self) -> bool {
        self.harts.iter().all(|hart| hart.mode == Mode::User || hart.activity != Activity::Running)
    }

    fn snapshot_icount(&self) -> Option<Icount> {
        self.frozen.as_ref().map(|image| image.icount)
    }

    fn inspect_range(&self) -> Range<u64> {
        RAM_BASE..RAM_BASE + self.ram.len()
    }

    fn inspect_memory(&self, addr: GuestAddr, to: &mut [u8]) -> bool {
        let Some(image) = &self.frozen else { return false };
        let Some(offset) = self.ram.offset(addr.0, to.len() as u64) else { return false };
        let (mut at, mut rest) = (offset, to);
        while !rest.is_empty() {
            let (page, first) = (at / PAGE, at % PAGE);
            let (chunk, remainder) = rest.split_at_mut(rest.len().min(PAGE - first));
            if !image.has_page(page as u64) {
                return false;
            }
            match self.ram.frozen_page(page as u32) {
                Some(content) => chunk.copy_from_slice(&content[first..first + chunk.len()]),
                None => chunk.fill(0),
            }
            at += chunk.len();
            rest = remainder;
        }
        true
    }

    fn inspect_harts(&self) -> Vec<Vec<(String, u64)>> {
        let harts = self.frozen.iter().flat_map(|image| image.harts.iter().map(|hart| (hart, image.time)));
        let describe = |(hart, time): (&HartV1, VirtTime)| {
            let mut all = hart.describe();
            all.push(("virtual_ns".into(), time.0));
            all
        };
        harts.map(describe).collect()
    }

    fn inspect_devices(&self) -> Vec<DeviceState> {
        let sections = self.frozen.iter().flat_map(|image| &image.sections);
        let state = |(kind, version, bytes): &(u16, u16, Vec<u8>)| {
            let name = Board::section_name(*kind)?;
            Some(DeviceState { name, version: *version, bytes: bytes.clone() })
        };
        sections.filter_map(state).collect()
    }
}
