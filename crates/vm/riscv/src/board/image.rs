//! Parses boot files: ELF, Linux `Image` or flat binary. The contents are untrusted.
//!
//! Sources: ELF-64 object file format; Linux `Documentation/arch/riscv/boot-image-header.rst`.

use super::load::BootError;
use alloc::vec::Vec;
use object::LittleEndian as LE;
use object::elf::{ELFMAG, EM_RISCV, FileHeader64, PT_LOAD, ProgramHeader64};
use object::read::elf::{FileHeader, ProgramHeader};

const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
const LINUX_MAGIC2: &[u8] = b"RSC\x05";
/// Maximum number of program headers.
const MAX_PHDRS: u16 = 64;

/// A part of a boot file and its load address.
pub(super) struct Segment<'a> {
    pub(super) addr: u64,
    pub(super) bytes: &'a [u8],
    /// Size in memory. Bytes beyond the file contents are zero.
    pub(super) mem_bytes: u64,
}

/// A parsed boot file.
pub(super) enum Image<'a> {
    /// An ELF file, which specifies its own load addresses.
    Elf { entry: u64, load_segments: Vec<Segment<'a>> },
    /// A Linux kernel. It is loaded at `text_offset` from a 2 MiB boundary and occupies `image_bytes`.
    Linux { text_offset: u64, image_bytes: u64 },
    /// Any other file, loaded as is.
    Flat,
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes.get(at..)?.first_chunk().copied().map(u64::from_le_bytes)
}

/// Identifies and parses a boot file. Rejects compressed files, which the host must decompress first.
pub(super) fn parse_image<'a>(file_kind: &'static str, bytes: &'a [u8]) -> Result<Image<'a>, BootError> {
    if bytes.is_empty() {
        return Err(BootError::Empty { file_kind });
    }
    if bytes.starts_with(&ELFMAG) {
        return parse_elf(file_kind, bytes);
    }
    if bytes.starts_with(GZIP_MAGIC) {
        return Err(BootError::Compressed { file_kind });
    }
    if bytes.get(56..60) == Some(LINUX_MAGIC2) {
        let (Some(text_offset), Some(image_bytes)) = (u64_at(bytes, 8), u64_at(bytes, 16)) else {
            return Err(BootError::Corrupt { file_kind, reason: "truncated header" });
        };
        if image_bytes == 0 || text_offset > 1 << 30 || image_bytes > 1 << 40 {
            return Err(BootError::Corrupt { file_kind, reason: "invalid sizes in header" });
        }
        // `image_bytes` includes the bss, so it is at least the file size.
        return Ok(Image::Linux { text_offset, image_bytes: image_bytes.max(bytes.len() as u64) });
    }
    Ok(Image::Flat)
}

fn parse_elf<'a>(file_kind: &'static str, bytes: &'a [u8]) -> Result<Image<'a>, BootError> {
    let corrupt = |reason| BootError::Corrupt { file_kind, reason };
    let truncated = || corrupt("truncated ELF headers");
    // Pad the header so that a short file for another architecture is reported as such, not as truncated.
    let mut padded = [0; size_of::<FileHeader64<LE>>()];
    for (to, from) in padded.iter_mut().zip(bytes) {
        *to = *from;
    }
    let (header, _) = object::pod::from_bytes::<FileHeader64<LE>>(&padded).map_err(|()| truncated())?;
    if !header.is_class_64() || !header.is_little_endian() || header.e_machine(LE) != EM_RISCV {
        return Err(corrupt("not a 64-bit little-endian RISC-V ELF file"));
    }
    if bytes.len() < padded.len() {
        return Err(truncated());
    }
    if usize::from(header.e_phentsize(LE)) != size_of::<ProgramHeader64<LE>>() || header.e_phnum(LE) > MAX_PHDRS {
        return Err(corrupt("invalid ELF program headers"));
    }
    let entry = header.e_entry(LE);
    let segments = header.program_headers(LE, bytes).map_err(|_| truncated())?;
    let mut load_segments = Vec::new();
    let mut physical_entry = None;
    for segment in segments.iter().filter(|segment| segment.p_type(LE) == PT_LOAD) {
        let virt = segment.p_vaddr(LE);
        let addr = segment.p_paddr(LE);
        let mem_bytes = segment.p_memsz(LE);
        let content =
            segment.data(LE, bytes).map_err(|()| corrupt("truncated file: a segment extends past its end"))?;
        if mem_bytes < content.len() as u64 {
            return Err(corrupt("a segment is larger in the file than in memory"));
        }
        // Like QEMU's loader, treat the entry point as a virtual address if virtual and physical addresses
        // differ.
        let entry_offset = [virt, addr].map(|base| entry.wrapping_sub(base)).into_iter().find(|at| *at < mem_bytes);
        physical_entry = physical_entry.or(entry_offset.map(|at| addr.wrapping_add(at)));
        if mem_bytes > 0 {
            load_segments.push(Segment { addr, bytes: content, mem_bytes });
        }
    }
    if load_segments.is_empty() {
        return Err(corrupt("no loadable segments"));
    }
    let entry = physical_entry.ok_or_else(|| corrupt("entry point is outside the loaded segments"))?;
    Ok(Image::Elf { entry, load_segments })
}
