//! Parses the headers of ELF programs.
//!
//! Source: the System V ABI, "Object Files"; elf(5).

use crate::abi::{Errno, USER_ADDRESSES};
use crate::backend::{Backend, Protection};
use crate::context::Context;
use crate::fs::FileSystem;
use crate::ids::Ino;
use crate::vma::{PAGE, page_align_up};
use alloc::vec;
use alloc::vec::Vec;
use linux_raw_sys::general::PATH_MAX;
use object::LittleEndian as LE;
use object::elf::{
    EM_X86_64, ET_DYN, ET_EXEC, FileHeader64, PF_R, PF_W, PF_X, PT_GNU_STACK, PT_INTERP, PT_LOAD, PT_PHDR,
    ProgramHeader64,
};
use object::read::elf::{FileHeader, ProgramHeader};

const MAX_PROGRAM_HEADERS: usize = 128;
pub(crate) const PROGRAM_HEADER_BYTES: usize = size_of::<ProgramHeader64<LE>>();

#[derive(Clone, Copy, Debug)]
pub(crate) struct Segment {
    pub(crate) addr: u64,
    pub(crate) memory_size: u64,
    pub(crate) offset: u64,
    pub(crate) file_size: u64,
    pub(crate) protection: Protection,
}

/// A validated ELF file.
#[derive(Clone, Debug, Default)]
pub(crate) struct Elf {
    pub(crate) ino: Ino,
    /// It is not position-independent.
    pub(crate) is_fixed: bool,
    pub(crate) entry: u64,
    /// The virtual address of the program headers.
    pub(crate) headers_addr: u64,
    pub(crate) header_count: u64,
    /// In ascending order. There is at least one.
    pub(crate) segments: Vec<Segment>,
    pub(crate) interpreter: Option<Vec<u8>>,
    pub(crate) needs_executable_stack: bool,
}

impl Elf {
    /// Returns the page-aligned start and end addresses.
    pub(crate) fn span(&self) -> (u64, u64) {
        let start = self.segments.first().map_or(0, |segment| segment.addr / PAGE * PAGE);
        (start, page_align_up(self.segments.last().map_or(0, |segment| segment.addr + segment.memory_size)))
    }

    fn add_segment(&mut self, header: &ProgramHeader64<LE>, table_offset: u64) -> Result<(), Errno> {
        let (offset, file_size) = header.file_range(LE);
        let addr = header.p_vaddr(LE);
        let memory_size = header.p_memsz(LE);
        let fits =
            addr.checked_add(memory_size).is_some_and(|end| end < USER_ADDRESSES.end) && file_size <= memory_size;
        let is_ascending = self.segments.last().is_none_or(|last| last.addr + last.memory_size <= addr);
        if !fits || !is_ascending || offset % PAGE != addr % PAGE || offset > i64::MAX as u64 {
            return Err(Errno::ENOEXEC);
        }
        if (offset..offset + file_size).contains(&table_offset) && self.headers_addr == 0 {
            self.headers_addr = addr + (table_offset - offset);
        }
        let [read, write, execute] = [PF_R, PF_W, PF_X].map(|flag| header.p_flags(LE).contains(flag));
        self.segments.push(Segment {
            addr,
            memory_size,
            offset,
            file_size,
            protection: Protection { read, write, execute },
        });
        Ok(())
    }
}

impl FileSystem {
    /// Fails with `ENOEXEC` unless the file is an x86-64 program.
    pub(crate) fn read_elf(
        &mut self,
        context: &mut Context,
        ino: Ino,
        backend: &mut dyn Backend,
    ) -> Result<Elf, Errno> {
        self.pin_file(context, ino, backend)?;
        let mut read = |offset: u64, len: usize| {
            let mut bytes = vec![0; len];
            if self.read_file(ino, offset, &mut bytes, backend)? == len { Ok(bytes) } else { Err(Errno::ENOEXEC) }
        };
        let bytes = read(0, size_of::<FileHeader64<LE>>())?;
        let header = FileHeader64::<LE>::parse(&bytes[..]).map_err(|_| Errno::ENOEXEC)?;
        let kind = header.e_type(LE);
        let count = usize::from(header.e_phnum(LE));
        let table_offset = header.e_phoff(LE);
        if !(header.is_little_endian() && header.e_machine(LE) == EM_X86_64 && matches!(kind, ET_EXEC | ET_DYN))
            || usize::from(header.e_phentsize(LE)) != PROGRAM_HEADER_BYTES
            || !(1..=MAX_PROGRAM_HEADERS).contains(&count)
        {
            return Err(Errno::ENOEXEC);
        }
        let table = read(table_offset, count * PROGRAM_HEADER_BYTES)?;
        let entries: &[ProgramHeader64<LE>] = object::pod::slice_from_all_bytes(&table).map_err(|()| Errno::ENOEXEC)?;
        let mut elf = Elf {
            ino,
            is_fixed: kind == ET_EXEC,
            entry: header.e_entry(LE),
            header_count: count as u64,
            ..Elf::default()
        };
        for entry in entries {
            match (entry.p_type(LE), entry.file_range(LE)) {
                (PT_LOAD, _) if entry.p_memsz(LE) > 0 => elf.add_segment(entry, table_offset)?,
                (PT_PHDR, _) => elf.headers_addr = entry.p_vaddr(LE),
                (PT_GNU_STACK, _) => elf.needs_executable_stack = entry.p_flags(LE).contains(PF_X),
                (PT_INTERP, (_, len)) if !(2..=PATH_MAX.into()).contains(&len) => return Err(Errno::ENOEXEC),
                (PT_INTERP, (offset, len)) => {
                    elf.interpreter = read(offset, len as usize)?.split(|&byte| byte == 0).next().map(<[u8]>::to_vec);
                }
                _ => {}
            }
        }
        if elf.segments.is_empty() { Err(Errno::ENOEXEC) } else { Ok(elf) }
    }
}
