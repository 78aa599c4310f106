//! Finds a symbol that a loaded ELF file exports, as the dynamic linker does. That needs a few reads of the process's
//! memory, and no access to the file.
//!
//! Source: System V ABI, "Dynamic Section"; glibc, `elf/dl-lookup.c`, for the layout of `DT_GNU_HASH`.

use alloc::vec::Vec;
use object::LittleEndian as Le;
use object::elf::{self, Dyn64, FileHeader64, ProgramHeader64, Sym64};
use object::pod::{self, Pod};
use pollux_types::PAGE_BYTES;

const MAX_PROGRAM_HEADERS: u16 = 64;
const MAX_DYNAMIC_BYTES: u64 = 4096;
/// Real chains have a few symbols.
const MAX_CHAIN_LEN: u32 = 256;

/// Returns the readable start of the bytes at an address.
pub type ReadMemory<'a> = &'a mut dyn FnMut(u64, u32) -> Vec<u8>;

/// The addresses of a file's tables in the process.
struct Tables {
    /// What the loader has added to the addresses in the file.
    bias: u64,
    hash: u64,
    symbols: u64,
    strings: u64,
}

fn read_array<T: Pod>(read: ReadMemory<'_>, address: u64, count: usize) -> Option<Vec<T>> {
    let bytes = read(address, u32::try_from(count * size_of::<T>()).ok()?);
    // The bytes need the alignment of `T`.
    let mut words = alloc::vec![0u64; bytes.len().div_ceil(8)];
    let aligned = &mut pod::bytes_of_slice_mut(&mut words)[..bytes.len()];
    aligned.copy_from_slice(&bytes);
    Some(pod::slice_from_bytes(aligned, count).ok()?.0.into())
}

fn read_element<T: Pod>(read: ReadMemory<'_>, array: u64, index: u32) -> Option<T> {
    read_array(read, array.checked_add(u64::from(index) * size_of::<T>() as u64)?, 1)?.pop()
}

fn find_tables(read: ReadMemory<'_>, start: u64) -> Option<Tables> {
    let header: FileHeader64<Le> = read_element(read, start, 0)?;
    if header.e_ident.magic != elf::ELFMAG {
        return None;
    }
    let count = header.e_phnum.get(Le).min(MAX_PROGRAM_HEADERS);
    let segments: Vec<ProgramHeader64<Le>> =
        read_array(read, start.checked_add(header.e_phoff.get(Le))?, count.into())?;
    let segment = |kind| segments.iter().find(|segment| segment.p_type.get(Le) == kind);
    let bias = start.wrapping_sub(segment(elf::PT_LOAD)?.p_vaddr.get(Le) & !(PAGE_BYTES - 1));
    let dynamic = segment(elf::PT_DYNAMIC)?;
    let count = dynamic.p_memsz.get(Le).min(MAX_DYNAMIC_BYTES) as usize / size_of::<Dyn64<Le>>();
    let entries: Vec<Dyn64<Le>> = read_array(read, bias.wrapping_add(dynamic.p_vaddr.get(Le)), count)?;
    let table = |tag| {
        let address = entries.iter().find(|entry| entry.d_tag.get(Le) == tag)?.d_val.get(Le);
        // glibc relocates these entries on some architectures, and musl on none.
        Some(if address < start { address.wrapping_add(bias) } else { address })
    };
    Some(Tables {
        bias,
        hash: table(elf::DT_GNU_HASH)?,
        symbols: table(elf::DT_SYMTAB)?,
        strings: table(elf::DT_STRTAB)?,
    })
}

/// Returns the address of the symbol `name`, if the file whose first byte is mapped at `start` exports it. A thread-local
/// variable has no single address, and is not found.
pub fn find(read: ReadMemory<'_>, start: u64, name: &str) -> Option<u64> {
    let tables = find_tables(read, start)?;
    let [bucket_count, first_index, bloom_words, _] = read_array::<u32>(read, tables.hash, 4)?.try_into().ok()?;
    let buckets = tables.hash.checked_add(16 + 8 * u64::from(bloom_words))?;
    let chains = buckets.checked_add(4 * u64::from(bucket_count))?;
    let hash = elf::gnu_hash(name.as_bytes());
    let head: u32 = read_element(read, buckets, hash.checked_rem(bucket_count)?)?;
    for index in head..head.saturating_add(MAX_CHAIN_LEN) {
        let link: u32 = read_element(read, chains, index.checked_sub(first_index)?)?;
        // The lowest bit ends a chain.
        if link | 1 == hash | 1 {
            let symbol: Sym64<Le> = read_element(read, tables.symbols, index)?;
            let text = read(tables.strings.checked_add(symbol.st_name.get(Le).into())?, name.len() as u32 + 1);
            let has_address = symbol.st_shndx.get(Le) != elf::SHN_UNDEF && symbol.st_type() != elf::STT_TLS;
            if has_address && text.strip_suffix(b"\0") == Some(name.as_bytes()) {
                return Some(tables.bias.wrapping_add(symbol.st_value.get(Le)));
            }
        }
        if link & 1 != 0 {
            break;
        }
    }
    None
}
