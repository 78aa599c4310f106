//! The structures of an ELF core file.
//!
//! Source: elf(5), core(5), `sys/procfs.h` and `sys/user.h`.

use super::x86_64::{FLAGS, FS_BASE, RAX, RDI, RDX, RSI, RSP};
use super::{Regs, abi_structs};
use alloc::vec::Vec;
use object::{LittleEndian, elf};
use zerocopy::IntoBytes;

const USER_CS: u64 = 0x33;
const USER_SS: u64 = 0x2b;
const NOTE_ALIGNMENT: usize = 4;

abi_structs! {
    struct FileHeader = elf::FileHeader64<LittleEndian> {
        magic: [u8; 4],
        class_encoding_version: [u8; 3],
        padding: [u8; 9],
        kind: u16,
        machine: u16,
        version: u32,
        entry: u64,
        segments_offset: u64,
        sections_offset: u64,
        flags: u32,
        size: u16,
        segment_size: u16,
        segment_count: u16,
        sections: [u16; 3],
    }

    struct Segment = elf::ProgramHeader64<LittleEndian> {
        kind: u32,
        flags: u32,
        offset: u64,
        addr: u64,
        physical_addr: u64,
        file_len: u64,
        memory_len: u64,
        alignment: u64,
    }

    /// `struct elf_prstatus`.
    struct ThreadStatus {
        signal: u32,
        code_and_errno: [u32; 2],
        current_signal: u32,
        pending: u64,
        blocked: u64,
        // The thread, the parent, the process group and the session.
        ids: [u32; 4],
        times: [u64; 8],
        regs: [u64; 27],
        has_fpstate: u64,
    }

    /// `struct elf_prpsinfo`.
    struct ProcessInfo {
        state: u64,
        flags: u64,
        uid: u32,
        gid: u32,
        ids: [u32; 4],
        name: [u8; 16],
        args: [u8; 80],
    }
}

impl FileHeader {
    /// Returns the header of a file whose segment table follows the header.
    pub(crate) fn new(segment_count: u16) -> Self {
        Self {
            magic: elf::ELFMAG,
            class_encoding_version: [elf::ELFCLASS64.0, elf::ELFDATA2LSB.0, elf::EV_CURRENT.0],
            kind: elf::ET_CORE.0,
            machine: elf::EM_X86_64.0,
            version: elf::EV_CURRENT.0.into(),
            segments_offset: size_of::<Self>() as u64,
            size: size_of::<Self>() as u16,
            segment_size: size_of::<Segment>() as u16,
            segment_count,
            ..Self::default()
        }
    }
}

/// Returns the registers in the order of `struct user_regs_struct`.
pub(crate) fn user_regs(regs: &Regs) -> [u64; 27] {
    const RCX: usize = 1;
    const RBX: usize = 3;
    const RBP: usize = 5;
    let general = [15, 14, 13, 12, RBP, RBX, 11, 10, 9, 8, RAX, RCX, RDX, RSI, RDI].map(|index| regs.general[index]);
    let rest = [u64::MAX, regs.pc, USER_CS, regs.general[FLAGS], regs.general[RSP], USER_SS, regs.general[FS_BASE]];
    let mut values = general.into_iter().chain(rest);
    core::array::from_fn(|_| values.next().unwrap_or(0))
}

pub(crate) fn append_note(notes: &mut Vec<u8>, kind: elf::NoteType, data: &[u8]) {
    const OWNER: &[u8] = b"CORE\0";
    for part in [[OWNER.len() as u32, data.len() as u32, kind.0].as_bytes(), OWNER, data] {
        notes.extend(part);
        notes.resize(notes.len().next_multiple_of(NOTE_ALIGNMENT), 0);
    }
}
