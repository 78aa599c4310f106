//! Validates a runner's ELF file, and finds what the launcher must map.
//!
//! Source: the System V ABI, chapter 5, "Program Loading and Dynamic Linking".

use super::MAX_RUNNER_BYTES;
use crate::memory_file::PAGE;
use object::LittleEndian as LE;
use object::elf::{self, FileHeader64};
use object::read::elf::{FileHeader, ProgramHeader, SectionHeader};
use std::ops::Range;

/// The section that holds the interface version, as a little-endian `u32`.
const VERSION_SECTION: &[u8] = b".pollux.interface";

/// A loadable segment, extended to the start of its first page.
#[derive(Debug)]
pub struct Segment {
    /// Whole pages, relative to the load address.
    pub memory: Range<u64>,
    /// The part of the file at the start of `memory`. In a writable segment, zeros follow it.
    pub file: Range<u64>,
    pub is_writable: bool,
    pub is_executable: bool,
}

/// A static, position-independent program. Addresses are relative to the load address.
#[derive(Debug)]
pub struct Program {
    pub version: u32,
    pub entry: u64,
    /// The address and the number of the program headers.
    pub headers: (u64, usize),
    /// In ascending order, disjoint, and below [`MAX_RUNNER_BYTES`].
    pub segments: Vec<Segment>,
}

fn segment(header: &elf::ProgramHeader64<LE>, file_bytes: u64) -> Option<Segment> {
    let addr = header.p_vaddr(LE);
    let offset = header.p_offset(LE);
    let len = header.p_filesz(LE);
    let end = addr.checked_add(header.p_memsz(LE)).filter(|&end| end <= MAX_RUNNER_BYTES)?;
    let file_end = offset.checked_add(len).filter(|&end| end <= file_bytes)?;
    let has_flag = |flag| header.p_flags(LE) & flag == flag;
    (addr % PAGE == offset % PAGE && len <= end - addr).then(|| Segment {
        memory: addr / PAGE * PAGE..end.next_multiple_of(PAGE),
        file: offset / PAGE * PAGE..file_end,
        is_writable: has_flag(elf::PF_W),
        is_executable: has_flag(elf::PF_X),
    })
}

/// Parses any bytes. The error says what is wrong with them.
pub fn parse(bytes: &[u8]) -> Result<Program, String> {
    let damaged = |error: object::Error| format!("it is no intact ELF file ({error})");
    let file = FileHeader64::<LE>::parse(bytes).map_err(damaged)?;
    let headers = file.program_headers(LE, bytes).map_err(damaged)?;
    let is_static = headers.iter().all(|header| header.p_type(LE) != elf::PT_INTERP);
    if file.e_machine(LE) != elf::EM_X86_64 || file.e_type(LE) != elf::ET_DYN || !is_static {
        return Err("it is no static, position-independent x86-64 program".into());
    }
    let section = file.sections(LE, bytes).map_err(damaged)?.section_by_name(LE, VERSION_SECTION);
    let version = section.and_then(|(_, section)| section.data(LE, bytes).ok()?.try_into().ok());
    let version = u32::from_le_bytes(version.ok_or("it has no interface version")?);
    let loaded = headers.iter().filter(|header| header.p_type(LE) == elf::PT_LOAD);
    let segments: Option<Vec<_>> = loaded.map(|header| segment(header, bytes.len() as u64)).collect();
    let segments = segments.filter(|all| all.is_sorted_by(|a, b| a.memory.end <= b.memory.start));
    let segments = segments.ok_or("a segment is out of bounds")?;
    let entry = file.e_entry(LE);
    if !segments.iter().any(|segment| segment.is_executable && segment.memory.contains(&entry)) {
        return Err("its entry point is not in its code".into());
    }
    let offset = file.e_phoff(LE);
    let first = segments.iter().find(|it| it.file.contains(&offset)).ok_or("its program headers are not loaded")?;
    Ok(Program { version, entry, headers: (first.memory.start + (offset - first.file.start), headers.len()), segments })
}
