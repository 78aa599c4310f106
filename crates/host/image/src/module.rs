//! Strips unreferenced local labels and signatures from kernel modules.
//!
//! The RISC-V assembler keeps a symbol for every label, for linker relaxation. Debian's ext4 has 215,000 (5
//! MiB), and the kernel scans them several times on load: 1.8 of a boot's 3.5 billion instructions. `strip
//! --discard-locals` would work too, but hosts rarely have it for RISC-V.
//!
//! Stripping invalidates the signature, and verifying one takes 28 million instructions, so all signatures
//! are removed. This taints the kernel (flag E). These guests do not enforce signatures, and `/lib/modules`
//! keeps Debian's originals.
//!
//! Code, data and all typed, non-local or referenced symbols are preserved. Unsupported modules keep all
//! their symbols. Format: System V ABI, chapter 4 (ELF-64).

use object::LittleEndian as LE;
use object::elf::{self, FileHeader64, Rela64, SectionHeader64, SectionType, Sym64};
use object::pod::{bytes_of_slice, from_bytes_mut, slice_from_all_bytes_mut, slice_from_bytes_mut};
use object::read::elf::{FileHeader, SectionHeader};

/// Section types with symbol indices that this module does not rewrite.
const UNSUPPORTED_SECTIONS: [SectionType; 3] = [elf::SHT_REL, elf::SHT_GROUP, elf::SHT_SYMTAB_SHNDX];
/// Later sections move by multiples of this, which preserves their alignment.
const SHIFT_ALIGNMENT: usize = 4096;
/// The trailer of a signed module, and the size of the preceding descriptor, which ends with the signature's
/// length.
const SIGNATURE_MAGIC: &[u8] = b"~Module signature appended~\n";
const SIGNATURE_INFO_BYTES: usize = 12;

/// Removes the module's signature and, if possible, its unreferenced labels.
pub(crate) fn strip_module(module: Vec<u8>) -> Vec<u8> {
    let Some(unsigned) = unsigned(&module) else { return module };
    strip_labels(unsigned).unwrap_or_else(|| unsigned.to_vec())
}

/// Returns the module without its signature.
fn unsigned(module: &[u8]) -> Option<&[u8]> {
    let Some(signed) = module.strip_suffix(SIGNATURE_MAGIC) else { return Some(module) };
    let length = signed.last_chunk().map(|bytes| u32::from_be_bytes(*bytes))?;
    signed.get(..signed.len().checked_sub(SIGNATURE_INFO_BYTES)?.checked_sub(length as usize)?)
}

fn strip_labels(module: &[u8]) -> Option<Vec<u8>> {
    let header = FileHeader64::<LE>::parse(module).ok()?;
    let sections = header.section_headers(LE, module).ok()?;
    let supported = header.is_little_endian() && header.e_type(LE) == elf::ET_REL;
    if !supported || sections.iter().any(|section| UNSUPPORTED_SECTIONS.contains(&section.sh_type(LE))) {
        return None;
    }
    let mut tables = sections.iter().enumerate().filter(|(_, section)| section.sh_type(LE) == elf::SHT_SYMTAB);
    let ((symtab_index, table), None) = (tables.next()?, tables.next()) else { return None };
    let symbols: &[Sym64<LE>] = table.data_as_array(LE, module).ok()?;
    let mut keep: Vec<_> = symbols.iter().map(|symbol| symbol.st_info.0 != 0).collect();
    *keep.first_mut()? = true;
    let relocations = sections.iter().filter(|section| section.sh_type(LE) == elf::SHT_RELA);
    for relocation in relocations.clone() {
        let (entries, link) = relocation.rela(LE, module).ok()??;
        if link.0 != symtab_index {
            return None;
        }
        for entry in entries {
            *keep.get_mut(entry.r_sym(LE, false) as usize)? = true;
        }
    }
    let kept: Vec<_> = symbols.iter().zip(&keep).filter(|(_, keep)| **keep).map(|(symbol, _)| *symbol).collect();
    let locals = kept.iter().filter(|symbol| symbol.st_bind() == elf::STB_LOCAL).count();
    let kept = bytes_of_slice(&kept);
    let removed_bytes = (size_of_val(symbols) - kept.len()) / SHIFT_ALIGNMENT * SHIFT_ALIGNMENT;
    if removed_bytes == 0 {
        return None;
    }
    let start = table.sh_offset(LE) as usize;
    let end = start + size_of_val(symbols);
    let shifted_offset = |offset: u64| if offset >= end as u64 { offset - removed_bytes as u64 } else { offset };
    let mut out = [&module[..start], kept].concat();
    out.resize(end - removed_bytes, 0);
    out.extend_from_slice(&module[end..]);
    // Map old symbol indices to new ones.
    let new_indices = keep.iter().scan(0u32, |next, keep| {
        *next += u32::from(*keep);
        Some(next.saturating_sub(1))
    });
    let new_indices: Vec<_> = new_indices.collect();
    for relocation in relocations {
        let bytes = out
            .get_mut(shifted_offset(relocation.sh_offset(LE)) as usize..)?
            .get_mut(..relocation.sh_size(LE) as usize)?;
        for entry in slice_from_all_bytes_mut::<Rela64<LE>>(bytes).ok()? {
            entry.set_r_info(LE, false, *new_indices.get(entry.r_sym(LE, false) as usize)?, entry.r_type(LE, false));
        }
    }
    let headers_offset = shifted_offset(header.e_shoff(LE));
    from_bytes_mut::<FileHeader64<LE>>(&mut out).ok()?.0.e_shoff.set(LE, headers_offset);
    let (headers, _) =
        slice_from_bytes_mut::<SectionHeader64<LE>>(out.get_mut(headers_offset as usize..)?, sections.len()).ok()?;
    for section in headers.iter_mut() {
        section.sh_offset.set(LE, shifted_offset(section.sh_offset(LE)));
    }
    headers[symtab_index].sh_size.set(LE, kept.len() as u64);
    headers[symtab_index].sh_info.set(LE, locals as u32);
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LABELS: usize = 1000;
    const SECTION_BYTES: usize = size_of::<SectionHeader64<LE>>();
    const SYMBOL_BYTES: usize = size_of::<Sym64<LE>>();
    const RELA_BYTES: usize = size_of::<Rela64<LE>>();

    /// Builds a module with many labels, a function and a global symbol. Relocations refer to label 500 and
    /// the global symbol.
    fn module() -> Vec<u8> {
        let symbol = |info: u8, value: u64| {
            let mut symbol = [0; SYMBOL_BYTES];
            symbol[4] = info;
            symbol[8..16].copy_from_slice(&value.to_le_bytes());
            symbol
        };
        let mut symbols = vec![[0; SYMBOL_BYTES]];
        symbols.extend((1..=LABELS as u64).map(|value| symbol(0, value)));
        symbols.extend([symbol(2, 7001), symbol(0x12, 7002)]);
        let symbols = symbols.concat();
        let mut relocations = [0; 2 * RELA_BYTES];
        relocations[12..16].copy_from_slice(&500u32.to_le_bytes());
        relocations[36..40].copy_from_slice(&(LABELS as u32 + 2).to_le_bytes());
        let mut out = vec![0; 64];
        out[..7].copy_from_slice(b"\x7fELF\x02\x01\x01");
        out[16] = 1;
        out[0x3a] = SECTION_BYTES as u8;
        out[0x3c] = 3;
        out.extend_from_slice(&symbols);
        let relocations_offset = out.len();
        out.extend_from_slice(&relocations);
        let headers = out.len();
        out[0x28..0x30].copy_from_slice(&(headers as u64).to_le_bytes());
        for (kind, offset, bytes, link) in [
            (0u32, 0, 0, 0u32),
            (elf::SHT_SYMTAB.0, 64, symbols.len(), 0),
            (elf::SHT_RELA.0, relocations_offset, relocations.len(), 1),
        ] {
            let mut header = [0; SECTION_BYTES];
            header[4..8].copy_from_slice(&kind.to_le_bytes());
            header[24..32].copy_from_slice(&(offset as u64).to_le_bytes());
            header[32..40].copy_from_slice(&(bytes as u64).to_le_bytes());
            header[40..44].copy_from_slice(&link.to_le_bytes());
            out.extend_from_slice(&header);
        }
        out
    }

    #[test]
    fn stripping_preserves_relocations() {
        let stripped = strip_module(module());
        assert!(stripped.len() + SHIFT_ALIGNMENT * 5 <= module().len(), "{} of {}", stripped.len(), module().len());
        let header = FileHeader64::<LE>::parse(&stripped[..]).expect("parse the header");
        let sections = header.section_headers(LE, &stripped[..]).expect("parse the sections");
        let symbols: &[Sym64<LE>] = sections[1].data_as_array(LE, &stripped[..]).expect("parse the symbols");
        let relocations: &[Rela64<LE>] = sections[2].data_as_array(LE, &stripped[..]).expect("parse the relocations");
        assert_eq!(symbols.len(), 4, "the null symbol, a label, a function and a global symbol");
        assert_eq!(sections[1].sh_info(LE), 3, "three symbols are local");
        let target_of = |entry: usize| symbols[relocations[entry].r_sym(LE, false) as usize].st_value.get(LE);
        assert_eq!([target_of(0), target_of(1)], [500, 7002]);
    }

    #[test]
    fn signature_is_removed() {
        let signed = [&module()[..], b"signature", &[0; 8], &9u32.to_be_bytes(), SIGNATURE_MAGIC].concat();
        assert_eq!(strip_module(signed), strip_module(module()));
    }

    #[test]
    fn signature_is_removed_without_labels() {
        let signed = [b"no labels", &b"signature"[..], &[0; 8], &9u32.to_be_bytes(), SIGNATURE_MAGIC].concat();
        assert_eq!(strip_module(signed), b"no labels");
    }

    #[test]
    fn malformed_module_is_unchanged() {
        let original = module();
        for length in 0..original.len() {
            assert_eq!(strip_module(original[..length].to_vec()), original[..length], "truncated at {length}");
        }
        let signed = [&[0; 8][..], &9u32.to_be_bytes(), SIGNATURE_MAGIC].concat();
        assert_eq!(strip_module(signed.clone()), signed, "the signature length exceeds the file");
        let mut corrupt = original.clone();
        let relocation = 64 + (LABELS + 3) * SYMBOL_BYTES + 12;
        corrupt[relocation..relocation + 4].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(strip_module(corrupt.clone()), corrupt, "a relocation refers to a missing symbol");
    }
}
