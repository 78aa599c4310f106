//! Writes a guest kernel's symbols as an ELF file for gdb, and its memory or that of a native process as a core file.
//!
//! Source: System V ABI, "Object Files"; Linux, `fs/proc/vmcore.c`, `fs/binfmt_elf.c` and `include/linux/elfcore.h`.

use crate::guest::no_process;
use crate::native_guest::LibraryOs;
use anyhow::{Context, Result, ensure};
use object::elf;
use object::endian::Endianness;
use object::write::elf::{FileHeader, ProgramHeader, SectionHeader, Sym, Writer};
use pollux_observer::{Kernel, MemoryView, Registers};
use pollux_view::{ByteBuf, MAX_READ_BYTES, Mapping, Query, ThreadState};
use rustix::fs::{AtFlags, CWD, unlinkat};
use std::fs::{File, OpenOptions};
use std::io::{Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

const CHUNK_BYTES: usize = 256 << 10;
const PAGE_BYTES: u64 = 4096;
/// The size of `struct elf_prstatus`, and the offsets of its PID and its registers.
const PRSTATUS_LAYOUT: (usize, usize, usize) = (376, 32, 112);
/// `user_regs_struct`.
const REGISTERS: [&str; 32] = [
    "pc", "ra", "sp", "gp", "tp", "t0", "t1", "t2", "s0", "s1", "a0", "a1", "a2", "a3", "a4", "a5", "a6", "a7", "s2",
    "s3", "s4", "s5", "s6", "s7", "s8", "s9", "s10", "s11", "t3", "t4", "t5", "t6",
];
const X86_REGISTERS: [&str; 27] = [
    "r15", "r14", "r13", "r12", "rbp", "rbx", "r11", "r10", "r9", "r8", "rax", "rcx", "rdx", "rsi", "rdi", "orig_rax",
    "rip", "cs", "rflags", "rsp", "ss", "fs_base", "gs_base", "ds", "es", "fs", "gs",
];
/// The names of [`ThreadState::registers`].
const THREAD_REGISTERS: [&str; 19] = [
    "rax", "rcx", "rdx", "rbx", "rsp", "rbp", "rsi", "rdi", "r8", "r9", "r10", "r11", "r12", "r13", "r14", "r15",
    "rflags", "fs_base", "gs_base",
];
/// `PN_XNUM`: more program headers would need a section header.
const MAX_SEGMENTS: usize = 0xffff;

/// Creates a file, and fails if it exists.
fn create_new_file(path: &Path) -> Result<File> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    file.with_context(|| format!("cannot write {}", path.display()))
}

fn header(is_x86: bool, e_type: elf::FileType) -> FileHeader {
    FileHeader {
        os_abi: elf::ELFOSABI_SYSV,
        abi_version: 0,
        e_type,
        e_machine: if is_x86 { elf::EM_X86_64 } else { elf::EM_RISCV },
        e_entry: 0,
        e_flags: elf::FileFlags(0),
    }
}

/// Writes an ELF executable that contains only the kernel's symbols.
pub(crate) fn write_symbols(kernel: &Kernel<'_>, path: &Path) -> Result<()> {
    let symbols: Vec<(char, String, u64)> =
        kernel.symbols().filter(|(_, name, addr)| !name.is_empty() && addr >> 63 == 1).collect();
    let (Some(first), Some(last)) = (symbols.first(), symbols.last()) else { return Ok(()) };
    let start = first.2 & !(PAGE_BYTES - 1);
    let end = last.2.saturating_add(PAGE_BYTES);
    let mut bytes = Vec::new();
    let mut writer = Writer::new(Endianness::Little, true, &mut bytes);
    writer.reserve_file_header();
    writer.reserve_null_section_index();
    let text_name = writer.add_section_name(b".text");
    let text = writer.reserve_section_index();
    let names: Vec<_> = symbols.iter().map(|(_, name, _)| writer.add_string(name.as_bytes())).collect();
    writer.reserve_null_symbol_index();
    for _ in &symbols {
        writer.reserve_symbol_index(Some(text));
    }
    writer.reserve_symtab_section_index();
    writer.reserve_strtab_section_index();
    writer.reserve_shstrtab_section_index();
    writer.reserve_symtab();
    writer.reserve_strtab()?;
    writer.reserve_shstrtab()?;
    writer.reserve_section_headers();
    writer.write_file_header(&header(kernel.is_x86(), elf::ET_EXEC))?;
    writer.write_null_symbol();
    let ends = symbols.iter().skip(1).map(|(_, _, addr)| *addr).chain([end]);
    for (((kind, _, addr), name), next) in symbols.iter().zip(names).zip(ends) {
        let kind = if kind.eq_ignore_ascii_case(&'t') { elf::STT_FUNC } else { elf::STT_OBJECT };
        let st_name = writer.string_offset(Some(name));
        writer.write_symbol(&Sym {
            section: Some(text.0),
            st_name,
            st_info: elf::SymbolInfo::new(elf::STB_GLOBAL, kind),
            st_other: elf::SymbolOther(0),
            st_shndx: elf::SymbolSection(0),
            st_value: *addr,
            st_size: next.saturating_sub(*addr),
        });
    }
    writer.write_strtab();
    writer.write_shstrtab();
    writer.write_null_section_header();
    let sh_name = writer.section_name_offset(Some(text_name));
    writer.write_section_header(&SectionHeader {
        sh_name,
        sh_type: elf::SHT_NOBITS,
        sh_flags: elf::SHF_ALLOC | elf::SHF_EXECINSTR,
        sh_addr: start,
        sh_offset: 0,
        sh_size: end.saturating_sub(start),
        sh_link: 0,
        sh_info: 0,
        sh_addralign: PAGE_BYTES,
        sh_entsize: 0,
    });
    writer.write_symtab_section_header(1);
    writer.write_strtab_section_header();
    writer.write_shstrtab_section_header();
    create_new_file(path)?.write_all(&bytes).with_context(|| format!("cannot write {}", path.display()))
}

/// Appends an ELF note.
fn append_note(notes: &mut Vec<u8>, name: &str, kind: u32, content: &[u8]) {
    let name = [name.as_bytes(), &[0]].concat();
    for word in [name.len() as u32, content.len() as u32, kind] {
        notes.extend_from_slice(&word.to_le_bytes());
    }
    for part in [&name[..], content] {
        notes.extend_from_slice(part);
        notes.resize(notes.len().next_multiple_of(4), 0);
    }
}

fn prstatus(is_x86: bool, tid: u32, registers: &Registers) -> Vec<u8> {
    let (len, pid_offset, registers_offset) = PRSTATUS_LAYOUT;
    let names = if is_x86 { &X86_REGISTERS[..] } else { &REGISTERS };
    let mut prstatus = vec![0; len - 8 * (REGISTERS.len() - names.len())];
    prstatus[pid_offset..pid_offset + 4].copy_from_slice(&tid.to_le_bytes());
    for (name, to) in names.iter().zip(prstatus[registers_offset..].chunks_exact_mut(8)) {
        to.copy_from_slice(&registers.get(name).unwrap_or(0).to_le_bytes());
    }
    prstatus
}

/// Writes guest memory as a sparse core file in the format of `/proc/vmcore`.
pub(crate) fn write_core(kernel: &Kernel<'_>, path: &Path) -> Result<()> {
    let view = kernel.view();
    let memory = view.memory();
    let mut notes = Vec::new();
    for (hart, registers) in view.harts().iter().enumerate() {
        append_note(&mut notes, "CORE", elf::NT_PRSTATUS.0, &prstatus(kernel.is_x86(), hart as u32 + 1, registers));
    }
    append_note(&mut notes, "VMCOREINFO", 0, kernel.core_info().as_bytes());
    // Each segment is a virtual address, a physical address and a length.
    let linear_map = kernel.linear_address(memory.start).map(|addr| (addr, memory.start, memory.end - memory.start));
    let bounds = kernel.find_symbol(if kernel.is_x86() { "_text" } else { "_start" }).zip(kernel.find_symbol("_end"));
    let image = bounds.and_then(|(start, end)| Some((start, kernel.physical_address(start)?, end.checked_sub(start)?)));
    let segments: Vec<(u64, u64, u64)> = linear_map.into_iter().chain(image).collect();
    ensure!(!segments.is_empty(), "the kernel's VMCOREINFO does not describe its memory layout");
    let mut headers = Vec::new();
    let mut writer = Writer::new(Endianness::Little, true, &mut headers);
    writer.reserve_file_header();
    writer.reserve_program_headers(segments.len() as u32 + 1);
    let notes_offset = writer.reserve(notes.len() as u64, 4);
    let data_offset = writer.reserved_len().next_multiple_of(PAGE_BYTES);
    let segment = |p_type, p_offset, (p_vaddr, p_paddr, len), p_align| ProgramHeader {
        p_type,
        p_flags: elf::PF_R | elf::PF_W | elf::PF_X,
        p_offset,
        p_vaddr,
        p_paddr,
        p_filesz: len,
        p_memsz: len,
        p_align,
    };
    writer.write_file_header(&header(kernel.is_x86(), elf::ET_CORE))?;
    writer.write_align_program_headers();
    writer.write_program_header(&segment(elf::PT_NOTE, notes_offset, (0, 0, notes.len() as u64), 4));
    for part in segments {
        let offset = data_offset + part.1.saturating_sub(memory.start);
        writer.write_program_header(&segment(elf::PT_LOAD, offset, part, PAGE_BYTES));
    }
    writer.write_align(4);
    writer.write(&notes);
    write_or_remove(path, |file| write_memory(view, file, &headers, data_offset))
}

/// Creates a file, and removes it again if `write` fails.
fn write_or_remove(path: &Path, write: impl FnOnce(&mut File) -> Result<()>) -> Result<()> {
    let written = write(&mut create_new_file(path)?);
    if written.is_err() {
        // The sandbox does not allow the syscall that `std::fs::remove_file` uses.
        let _ = unlinkat(CWD, path, AtFlags::empty());
    }
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// Writes the ELF headers, and guest memory at `data_offset`.
fn write_memory(view: &dyn MemoryView, file: &mut File, headers: &[u8], data_offset: u64) -> Result<()> {
    let memory = view.memory();
    file.write_all(headers)?;
    let mut bytes = vec![0; CHUNK_BYTES];
    for from in memory.clone().step_by(CHUNK_BYTES) {
        let part = &mut bytes[..CHUNK_BYTES.min((memory.end - from) as usize)];
        // An x86-64 VM has no memory in the GiB below 4 GiB.
        let is_memory = view.read(from, part);
        ensure!(is_memory || view.is_complete(), "cannot read memory at {from:#x}: the snapshot has expired");
        if is_memory && part.iter().any(|byte| *byte != 0) {
            file.seek(SeekFrom::Start(data_offset + from - memory.start))?;
            file.write_all(part)?;
        }
    }
    Ok(file.set_len(data_offset + memory.end - memory.start)?)
}

/// Returns the content of an `NT_FILE` note.
fn mapped_files(mappings: &[Mapping]) -> Vec<u8> {
    let files = Vec::from_iter(mappings.iter().filter(|mapping| mapping.name.starts_with('/')));
    let mut words = vec![files.len() as u64, PAGE_BYTES];
    words.extend(files.iter().flat_map(|file| [file.start, file.end, file.offset / PAGE_BYTES]));
    let mut content = Vec::from_iter(words.into_iter().flat_map(u64::to_le_bytes));
    content.extend(files.iter().flat_map(|file| file.name.bytes().chain([0])));
    content
}

fn process_notes(os: &mut impl LibraryOs, pid: u32, mappings: &[Mapping]) -> Result<Vec<u8>> {
    let threads: Vec<ThreadState> = os.request(&Query::Threads { pid, with_stacks: false })?.unwrap_or_default();
    let auxv: ByteBuf = os.request(&Query::ProcessFile { pid, name: "auxv".into() })?.unwrap_or_default();
    let mut notes = Vec::new();
    for thread in threads {
        let mut registers = Vec::from_iter(THREAD_REGISTERS.map(String::from).into_iter().zip(thread.registers));
        registers.push(("rip".into(), thread.pc));
        append_note(&mut notes, "CORE", elf::NT_PRSTATUS.0, &prstatus(true, thread.tid, &Registers(registers)));
    }
    append_note(&mut notes, "CORE", elf::NT_AUXV.0, &auxv);
    append_note(&mut notes, "CORE", elf::NT_FILE.0, &mapped_files(mappings));
    Ok(notes)
}

/// Returns the header of a mapping whose content starts at `offset` in the core file.
fn load_segment(mapping: &Mapping, offset: u64) -> ProgramHeader {
    let len = mapping.end.saturating_sub(mapping.start);
    let mut flags = elf::ProgramFlags(0);
    for (letter, flag) in [('r', elf::PF_R), ('w', elf::PF_W), ('x', elf::PF_X)] {
        if mapping.mode.contains(letter) {
            flags |= flag;
        }
    }
    ProgramHeader {
        p_type: elf::PT_LOAD,
        p_flags: flags,
        p_offset: offset,
        p_vaddr: mapping.start,
        p_paddr: 0,
        p_filesz: if mapping.mode.contains('r') { len } else { 0 },
        p_memsz: len,
        p_align: PAGE_BYTES,
    }
}

/// Writes one process of a native workload as a sparse core file, as `gcore` does. The machine must not run meanwhile.
pub(crate) fn write_process_core(os: &mut impl LibraryOs, pid: u32, path: &Path) -> Result<()> {
    let mappings: Vec<Mapping> = os.request(&Query::Mappings { pid })?.ok_or_else(|| no_process(pid))?;
    ensure!(mappings.len() + 1 < MAX_SEGMENTS, "cannot write {}: the process has too many mappings", path.display());
    let notes = process_notes(os, pid, &mappings)?;
    let mut headers = Vec::new();
    let mut writer = Writer::new(Endianness::Little, true, &mut headers);
    writer.reserve_file_header();
    writer.reserve_program_headers(mappings.len() as u32 + 1);
    let notes_offset = writer.reserve(notes.len() as u64, 4);
    let mut end = writer.reserved_len().next_multiple_of(PAGE_BYTES);
    writer.write_file_header(&header(true, elf::ET_CORE))?;
    writer.write_align_program_headers();
    let empty = load_segment(&Mapping::default(), notes_offset);
    writer.write_program_header(&ProgramHeader {
        p_type: elf::PT_NOTE,
        p_filesz: notes.len() as u64,
        p_align: 4,
        ..empty
    });
    let mut segments = Vec::new();
    for mapping in &mappings {
        let segment = load_segment(mapping, end);
        end = end.checked_add(segment.p_filesz).context("the mappings of the process are damaged")?;
        writer.write_program_header(&segment);
        segments.push(segment);
    }
    writer.write_align(4);
    writer.write(&notes);
    write_or_remove(path, |file| {
        file.write_all(&headers)?;
        file.set_len(end)?;
        for segment in &segments {
            write_segment(os, pid, segment, file)?;
        }
        Ok(())
    })
}

/// Leaves holes for zeros, and for what is not readable, such as a mapping beyond the end of its file.
fn write_segment(os: &mut impl LibraryOs, pid: u32, segment: &ProgramHeader, file: &mut File) -> Result<()> {
    for offset in (0..segment.p_filesz).step_by(MAX_READ_BYTES as usize) {
        let len = (segment.p_filesz - offset).min(MAX_READ_BYTES.into()) as u32;
        let query = Query::Memory { pid, address: segment.p_vaddr + offset, len };
        let bytes: ByteBuf = os.request(&query)?.unwrap_or_default();
        if bytes.iter().any(|byte| *byte != 0) {
            file.seek(SeekFrom::Start(segment.p_offset + offset))?;
            file.write_all(&bytes[..bytes.len().min(len as usize)])?;
        }
    }
    Ok(())
}
