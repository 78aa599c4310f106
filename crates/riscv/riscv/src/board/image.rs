//! What a boot file is: an ELF, a Linux `Image`, perhaps compressed, or flat bytes. Everything in it is untrusted.
//!
//! Sources: ELF-64 object file format; Linux `Documentation/arch/riscv/boot-image-header.rst`.

use super::load::BootError;
use alloc::vec::Vec;
use object::LittleEndian as LE;
use object::elf::{ELFMAG, EM_RISCV, FileHeader64, PT_LOAD, ProgramHeader64};
use object::read::elf::{FileHeader, ProgramHeader};

const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
const LINUX_MAGIC2: &[u8] = b"RSC\x05";
/// Program headers that are looked at.
const PHDRS_MAX: u16 = 64;

/// A piece of a boot file and where it belongs.
pub(super) struct Piece<'a> {
    pub(super) addr: u64,
    pub(super) bytes: &'a [u8],
    /// Bytes it takes in memory; what the file does not fill is zero.
    pub(super) mem_bytes: u64,
}

/// A boot file understood.
pub(super) enum Image<'a> {
    /// It says where it belongs.
    Elf { entry: u64, pieces: Vec<Piece<'a>> },
    /// A Linux kernel: belongs at `text_offset` from a 2 MiB boundary, and needs `image_bytes` there.
    Linux { text_offset: u64, image_bytes: u64 },
    /// Anything else.
    Flat,
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes.get(at..)?.first_chunk().copied().map(u64::from_le_bytes)
}

/// Refuses what is compressed: the host half unpacks.
pub(super) fn understand<'a>(what: &'static str, bytes: &'a [u8]) -> Result<Image<'a>, BootError> {
    if bytes.is_empty() {
        return Err(BootError::Empty { what });
    }
    if bytes.starts_with(&ELFMAG) {
        return elf(what, bytes);
    }
    if bytes.starts_with(GZIP_MAGIC) {
        return Err(BootError::Compressed { what });
    }
    if bytes.get(56..60) == Some(LINUX_MAGIC2) {
        let (Some(text_offset), Some(image_bytes)) = (u64_at(bytes, 8), u64_at(bytes, 16)) else {
            return Err(BootError::Corrupt { what, why: "its header is cut off" });
        };
        if image_bytes == 0 || text_offset > 1 << 30 || image_bytes > 1 << 40 {
            return Err(BootError::Corrupt { what, why: "its header gives impossible sizes" });
        }
        // `image_bytes` counts what the kernel clears behind the file (bss): never less than the file.
        return Ok(Image::Linux { text_offset, image_bytes: image_bytes.max(bytes.len() as u64) });
    }
    Ok(Image::Flat)
}

fn elf<'a>(what: &'static str, bytes: &'a [u8]) -> Result<Image<'a>, BootError> {
    let corrupt = |why| BootError::Corrupt { what, why };
    let cut = || corrupt("its ELF headers are cut off");
    // Padding lets a short file for another machine be named as that, which helps more than "cut off".
    let mut padded = [0; size_of::<FileHeader64<LE>>()];
    padded.iter_mut().zip(bytes).for_each(|(to, from)| *to = *from);
    let (header, _) = object::pod::from_bytes::<FileHeader64<LE>>(&padded).map_err(|()| cut())?;
    if !header.is_class_64() || !header.is_little_endian() || header.e_machine(LE) != EM_RISCV {
        return Err(corrupt("it is an ELF file, but not for 64-bit little-endian RISC-V"));
    }
    if bytes.len() < padded.len() {
        return Err(cut());
    }
    if usize::from(header.e_phentsize(LE)) != size_of::<ProgramHeader64<LE>>()
        || header.e_phnum(LE) > PHDRS_MAX
    {
        return Err(corrupt("its ELF program headers make no sense"));
    }
    let (entry, segments) = (header.e_entry(LE), header.program_headers(LE, bytes).map_err(|_| cut())?);
    let mut pieces = Vec::new();
    let mut start = None;
    for segment in segments.iter().filter(|segment| segment.p_type(LE) == PT_LOAD) {
        let (virt, addr, mem_bytes) = (segment.p_vaddr(LE), segment.p_paddr(LE), segment.p_memsz(LE));
        let content =
            segment.data(LE, bytes).map_err(|()| corrupt("it is cut off: a segment lies beyond its end"))?;
        if mem_bytes < content.len() as u64 {
            return Err(corrupt("a segment is larger in the file than in memory"));
        }
        // The entry is a virtual address where the two differ, as QEMU's loader has it.
        let into = [virt, addr].map(|base| entry.wrapping_sub(base)).into_iter().find(|at| *at < mem_bytes);
        start = start.or(into.map(|at| addr.wrapping_add(at)));
        if mem_bytes > 0 {
            pieces.push(Piece { addr, bytes: content, mem_bytes });
        }
    }
    if pieces.is_empty() {
        return Err(corrupt("it has nothing to load"));
    }
    let entry = start.ok_or_else(|| corrupt("its entry lies outside of what it loads"))?;
    Ok(Image::Elf { entry, pieces })
}
