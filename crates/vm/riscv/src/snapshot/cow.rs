//! Streams a copy-on-write snapshot while the machine keeps running. The bytes equal those that
//! [`RiscvMachine::snapshot`] would have returned when the snapshot began.
//!
//! Hart and device state is small and is copied when the snapshot begins. RAM is copy-on-write (`ram_checksum::cow`),
//! and the boot image never changes. A section's length and checksum precede its contents, so pages are read twice:
//! once to compute the length and checksum, and once to emit them.

use super::{HartV1, IN_BOOT_IMAGE, kind, version_of};
use crate::board::Board;
use crate::boot_image::BootImage;
use crate::hart::{Activity, Mode};
use crate::machine::RiscvMachine;
use crate::ram::{PAGE, RAM_BASE};
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use pollux_codec::snapshot::{HEADER_BYTES, SECTION_HEADER_BYTES, SectionChecksum, header};
use pollux_machine::{CowSnapshot, DeviceState, Inspect, Machine};
use pollux_types::{GuestAddr, Icount, VirtTime};

/// Number of never-written pages that count as one page in a batch.
const UNWRITTEN_PAGES_PER_BATCH_PAGE: usize = 64;

/// The position of the stream. Each variant's number is the next page to process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    ChecksumBoot(usize),
    ChecksumRam(u32),
    WriteHeader,
    WriteBoot(usize),
    WriteRam(u32),
}

/// The state captured when the snapshot began, except for RAM.
#[derive(Debug)]
pub(crate) struct CowSnapshotState {
    icount: Icount,
    time: VirtTime,
    /// All sections but boot image and RAM.
    sections: Vec<(u16, u16, Vec<u8>)>,
    harts: Vec<HartV1>,
    /// The boot image's header and the checksum of its section.
    boot: Option<(Vec<u8>, SectionChecksum)>,
    ram_checksum: SectionChecksum,
    stage: Stage,
}

/// Returns the snapshot entry for a page of RAM, or `None` if a zero page needs none.
pub(super) fn page_entry<'a>(boot: Option<&BootImage>, page: u32, content: &'a [u8; PAGE]) -> Option<(u32, &'a [u8])> {
    if boot.and_then(|image| image.page(page)) == Some(content) {
        Some((page | IN_BOOT_IMAGE, &[]))
    } else {
        (*content != [0; PAGE]).then_some((page, content))
    }
}

impl CowSnapshotState {
    fn capture(machine: &RiscvMachine) -> Self {
        let boot_header = machine.boot_image.as_ref().map(BootImage::encode_header);
        let boot = boot_header.map(|boot_header| {
            let mut checksum = SectionChecksum::default();
            checksum.add(&boot_header);
            (boot_header, checksum)
        });
        Self {
            icount: machine.icount(),
            time: machine.time(),
            sections: machine.sections(),
            harts: machine.harts.iter().map(HartV1::capture).collect(),
            boot,
            ram_checksum: SectionChecksum::default(),
            stage: Stage::ChecksumBoot(0),
        }
    }

    /// Returns the total snapshot size, or `None` until all section lengths are computed.
    fn total_size(&self) -> Option<u64> {
        if matches!(self.stage, Stage::ChecksumBoot(_) | Stage::ChecksumRam(_)) {
            return None;
        }
        let small_lengths = self.sections.iter().map(|section| section.2.len() as u64);
        let large_lengths = self.boot.iter().map(|(_, checksum)| checksum.len()).chain([self.ram_checksum.len()]);
        Some(
            small_lengths
                .chain(large_lengths)
                .fold(HEADER_BYTES as u64, |total, len| total + SECTION_HEADER_BYTES as u64 + len),
        )
    }

    fn compute_checksums(&mut self, machine: &RiscvMachine, max_pages: usize) {
        for _ in 0..max_pages {
            match self.stage {
                Stage::ChecksumBoot(index) => {
                    let entry = machine.boot_image.as_ref().and_then(|image| image.entry(index));
                    self.stage = match (entry, &mut self.boot) {
                        (Some((page, content)), Some((_, checksum))) => {
                            checksum.add(&page.to_le_bytes());
                            checksum.add(content);
                            Stage::ChecksumBoot(index + 1)
                        }
                        _ => Stage::ChecksumRam(0),
                    };
                }
                Stage::ChecksumRam(page) if (page as usize) < machine.ram.pages() => {
                    if let Some((number, content)) = machine.snapshot_entry(page) {
                        self.ram_checksum.add(&number.to_le_bytes());
                        self.ram_checksum.add(content);
                    }
                    self.stage = Stage::ChecksumRam(page + 1);
                }
                Stage::ChecksumRam(_) => self.stage = Stage::WriteHeader,
                Stage::WriteHeader | Stage::WriteBoot(_) | Stage::WriteRam(_) => return,
            }
        }
    }

    fn write_header(&mut self, out: &mut Vec<u8>) {
        let count = self.sections.len() as u32 + u32::from(self.boot.is_some()) + 1;
        out.extend_from_slice(&header(self.total_size().unwrap_or(0), count));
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
                self.stage = Stage::WriteBoot(0);
            }
            None => self.begin_ram(out),
        }
    }

    fn begin_ram(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.ram_checksum.header(kind::RAM, version_of(kind::RAM)));
        self.stage = Stage::WriteRam(0);
    }

    /// Returns whether a page is still readable, that is, not yet streamed and released.
    fn has_page(&self, page: u64) -> bool {
        !matches!(self.stage, Stage::WriteRam(next) if page < u64::from(next))
    }
}

fn write_entry(out: &mut Vec<u8>, (number, content): (u32, &[u8])) {
    out.extend_from_slice(&number.to_le_bytes());
    out.extend_from_slice(content);
}

impl RiscvMachine {
    /// Returns the entry for a page as it was when the snapshot began.
    fn snapshot_entry(&self, page: u32) -> Option<(u32, &[u8])> {
        page_entry(self.boot_image.as_ref(), page, self.ram.snapshot_page(page)?)
    }

    fn read_snapshot_batch(&mut self, snapshot: &mut CowSnapshotState, max_pages: usize, out: &mut Vec<u8>) -> bool {
        snapshot.compute_checksums(self, usize::MAX);
        let start_len = out.len();
        match snapshot.stage {
            Stage::WriteBoot(index) => {
                let entries = (index..).map_while(|index| self.boot_image.as_ref()?.entry(index));
                let count_written = entries.take(max_pages.max(1)).map(|entry| write_entry(out, entry)).count();
                if count_written == 0 {
                    snapshot.begin_ram(out);
                } else {
                    snapshot.stage = Stage::WriteBoot(index + count_written);
                }
            }
            Stage::WriteRam(first) => {
                let mut page = first;
                let mut left = max_pages.max(1);
                // Never-written pages are cheap but not free, so limit them too.
                let end = (first as usize)
                    .saturating_add(left.saturating_mul(UNWRITTEN_PAGES_PER_BATCH_PAGE))
                    .min(self.ram.pages());
                while (page as usize) < end && left > 0 {
                    left -= usize::from(self.ram.snapshot_page(page).is_some());
                    if let Some(entry) = self.snapshot_entry(page) {
                        write_entry(out, entry);
                    }
                    self.ram.release_snapshot_page(page);
                    page += 1;
                }
                snapshot.stage = Stage::WriteRam(page);
                // A batch of zero pages emits no bytes but does not end the stream.
                return page > first;
            }
            Stage::ChecksumBoot(_) | Stage::ChecksumRam(_) | Stage::WriteHeader => snapshot.write_header(out),
        }
        out.len() > start_len
    }
}

impl CowSnapshot for RiscvMachine {
    fn begin_snapshot(&mut self) {
        self.discard_snapshot();
        self.cow_snapshot = Some(Box::new(CowSnapshotState::capture(self)));
        self.ram.begin_snapshot();
    }

    fn compute_snapshot_size(&mut self, max_pages: usize) -> Option<u64> {
        let Some(mut image) = self.cow_snapshot.take() else { return Some(0) };
        image.compute_checksums(self, max_pages);
        let bytes = image.total_size();
        self.cow_snapshot = Some(image);
        bytes
    }

    fn read_snapshot(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool {
        let Some(mut image) = self.cow_snapshot.take() else { return false };
        let has_more = self.read_snapshot_batch(&mut image, max_pages, out);
        self.cow_snapshot = Some(image);
        has_more
    }

    fn discard_snapshot(&mut self) {
        self.cow_snapshot = None;
        let old_memory = self.ram.discard_snapshot();
        self.release_memory(old_memory);
    }

    fn inspector(&self) -> Option<&dyn Inspect> {
        Some(self)
    }
}

impl Inspect for RiscvMachine {
    fn is_quiescent(&self) -> bool {
        self.harts.iter().all(|hart| hart.mode == Mode::User || hart.activity != Activity::Running)
    }

    fn snapshot_icount(&self) -> Option<Icount> {
        self.cow_snapshot.as_ref().map(|image| image.icount)
    }

    fn inspect_range(&self) -> Range<u64> {
        RAM_BASE..RAM_BASE + self.ram.len()
    }

    fn inspect_memory(&self, addr: GuestAddr, to: &mut [u8]) -> bool {
        let Some(snapshot) = &self.cow_snapshot else { return false };
        let Some(offset) = self.ram.offset(addr.0, to.len() as u64) else { return false };
        let mut at = offset;
        let mut rest = to;
        while !rest.is_empty() {
            let page = at / PAGE;
            let first = at % PAGE;
            let (chunk, remainder) = rest.split_at_mut(rest.len().min(PAGE - first));
            if !snapshot.has_page(page as u64) {
                return false;
            }
            match self.ram.snapshot_page(page as u32) {
                Some(content) => chunk.copy_from_slice(&content[first..first + chunk.len()]),
                None => chunk.fill(0),
            }
            at += chunk.len();
            rest = remainder;
        }
        true
    }

    fn inspect_harts(&self) -> Vec<Vec<(String, u64)>> {
        let harts =
            self.cow_snapshot.iter().flat_map(|snapshot| snapshot.harts.iter().map(|hart| (hart, snapshot.time)));
        let describe = |(hart, time): (&HartV1, VirtTime)| {
            let mut registers = hart.describe();
            registers.push(("virtual_ns".into(), time.0));
            registers
        };
        harts.map(describe).collect()
    }

    fn inspect_devices(&self) -> Vec<DeviceState> {
        let sections = self.cow_snapshot.iter().flat_map(|snapshot| &snapshot.sections);
        let state = |(kind, version, bytes): &(u16, u16, Vec<u8>)| {
            let name = Board::section_name(*kind)?;
            Some(DeviceState { name, version: *version, bytes: bytes.clone() })
        };
        sections.filter_map(state).collect()
    }
}
