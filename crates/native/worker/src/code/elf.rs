//! Locates the code in an ELF file: its executable sections, and the functions that have unwind information.
//!
//! The guest chooses the file, and it may be large. Only the headers and single table entries are read.
//!
//! Source: elf(5); Linux Standard Base Core Specification 5.0, section 10.6, "Exception Frames".

use super::{Faulting, Reader, Sites, find_sites, overlay};
use object::elf::{
    DT_STRSZ, DT_STRTAB, Dyn64, FileHeader64, PT_DYNAMIC, PT_GNU_EH_FRAME, PT_LOAD, ProgramHeader64, SHF_EXECINSTR,
    SectionHeader64,
};
use object::pod::Pod;
use object::read::elf::{Dyn, FileHeader, ProgramHeader, SectionHeader};
use object::{I32, LittleEndian as LE, U32};
use std::ops::Range;

/// Version 1 of `.eh_frame_hdr`, with the encodings that all linkers use: a 32-bit pointer and count, and 32-bit
/// entries relative to the header.
const TABLE_FORMAT: [u8; 4] = [1, 0x1b, 0x03, 0x3b];
const MAX_PROGRAM_HEADERS: u16 = 128;
const MAX_DYNAMIC_ENTRIES: u64 = 512;
const TABLE_HEADER_BYTES: u64 = 12;
/// An entry holds the addresses of a function and of its frame description entry (FDE).
type TableEntry = [I32<LE>; 2];

fn read<T: Pod>(file: Reader, offset: u64) -> Option<T> {
    let mut bytes = vec![0; size_of::<T>()];
    file(offset, &mut bytes);
    object::pod::from_bytes(&bytes).ok().map(|(value, _)| *value)
}

fn read_table<T: Pod>(file: Reader, offset: u64, count: u16) -> Vec<T> {
    let offsets = (0..u64::from(count)).map(|index| offset.wrapping_add(index * size_of::<T>() as u64));
    offsets.filter_map(|offset| read(file, offset)).collect()
}

struct Functions<'a> {
    file: Reader<'a>,
    segments: Vec<ProgramHeader64<LE>>,
}

impl<'a> Functions<'a> {
    fn new(file: Reader<'a>, header: &FileHeader64<LE>) -> Self {
        Self { file, segments: read_table(file, header.e_phoff(LE), header.e_phnum(LE).min(MAX_PROGRAM_HEADERS)) }
    }

    /// Returns a position as a file offset and as an address. `start` selects which of the two `position` is.
    fn locate(&self, position: u64, start: fn(&ProgramHeader64<LE>, LE) -> u64) -> Option<(u64, u64)> {
        self.segments.iter().filter(|segment| segment.p_type(LE) == PT_LOAD).find_map(|segment| {
            let skip = position.checked_sub(start(segment, LE)).filter(|&skip| skip < segment.p_filesz(LE))?;
            Some((segment.p_offset(LE).wrapping_add(skip), segment.p_vaddr(LE).wrapping_add(skip)))
        })
    }

    /// Returns the file offset of the function that contains `offset`.
    fn start_of(&self, offset: u64) -> Option<u64> {
        let (_, addr) = self.locate(offset, ProgramHeader::p_offset)?;
        let table = self.segments.iter().find(|segment| segment.p_type(LE) == PT_GNU_EH_FRAME)?;
        let [format, _, count] = read::<[U32<LE>; 3]>(self.file, table.p_offset(LE))?.map(|word| word.get(LE));
        let entry = |index: u64| {
            let offset = table.p_offset(LE).wrapping_add(TABLE_HEADER_BYTES + index * size_of::<TableEntry>() as u64);
            let to_addr = |field: I32<LE>| table.p_vaddr(LE).wrapping_add_signed(field.get(LE).into());
            read::<TableEntry>(self.file, offset).map(|entry| entry.map(to_addr))
        };
        let mut candidates = 0..u64::from(count);
        if format.to_le_bytes() != TABLE_FORMAT || candidates.is_empty() {
            return None;
        }
        while candidates.end - candidates.start > 1 {
            let middle = candidates.start.midpoint(candidates.end);
            *if entry(middle)?[0] <= addr { &mut candidates.start } else { &mut candidates.end } = middle;
        }
        let [start, description] = entry(candidates.start)?;
        let (description_offset, _) = self.locate(description, ProgramHeader::p_vaddr)?;
        let [_, _, relative_start, len] = read::<[I32<LE>; 4]>(self.file, description_offset)?.map(|word| word.get(LE));
        // An FDE with another encoding does not yield the address that the table has.
        let is_understood = description.wrapping_add_signed(8 + i64::from(relative_start)) == start;
        let skip = addr.checked_sub(start).filter(|&skip| is_understood && skip < len.max(0) as u64)?;
        offset.checked_sub(skip)
    }
}

/// Returns the file offsets of the string table with the names of the exported and imported symbols.
pub(crate) fn dynamic_names(file: Reader) -> Option<Range<u64>> {
    let functions = Functions::new(file, &read(file, 0)?);
    let dynamic = functions.segments.iter().find(|segment| segment.p_type(LE) == PT_DYNAMIC)?;
    let count = (dynamic.p_filesz(LE) / size_of::<Dyn64<LE>>() as u64).min(MAX_DYNAMIC_ENTRIES);
    let entries: Vec<Dyn64<LE>> = read_table(file, dynamic.p_offset(LE), count as u16);
    let value = |tag| entries.iter().find(|entry| entry.d_tag(LE) == tag).map(|entry| entry.d_val(LE));
    let (offset, _) = functions.locate(value(DT_STRTAB)?, ProgramHeader::p_vaddr)?;
    Some(offset..offset.checked_add(value(DT_STRSZ)?)?)
}

/// Returns the sites in the part `mapped` of an ELF file, which `memory` reads. All positions are file offsets.
/// Returns `None` if that part holds no code.
///
/// All of `mapped` counts as one executable section if the file has no section headers.
pub(crate) fn find_sites_in_file(
    file: Reader,
    memory: Reader,
    mapped: Range<u64>,
    faulting: Faulting,
) -> Option<Sites> {
    let header = read::<FileHeader64<LE>>(file, 0)?;
    let functions = Functions::new(file, &header);
    let headers: Vec<SectionHeader64<LE>> = read_table(file, header.e_shoff(LE), header.e_shnum(LE));
    let is_code = |section: &&SectionHeader64<LE>| section.sh_flags(LE).contains(SHF_EXECINSTR);
    let mut sections: Vec<_> = headers.iter().filter(is_code).filter_map(|section| section.file_range(LE)).collect();
    if sections.is_empty() {
        sections.push((0, u64::MAX));
    }
    sections.sort_unstable();
    let code = overlay(memory, mapped.clone(), file);
    let mut sites = None;
    let mut searched = mapped.start;
    for (offset, len) in sections {
        let range = offset.max(searched)..offset.saturating_add(len).min(mapped.end);
        if !range.is_empty() {
            searched = range.end;
            let found = find_sites(&code, range, faulting, |offset| functions.start_of(offset));
            let sites = sites.get_or_insert_with(Sites::default);
            sites.uncertain_pages.extend(found.uncertain_pages);
            sites.patches.extend(found.patches.into_iter().filter(|site| site.position < mapped.end));
        }
    }
    sites
}
