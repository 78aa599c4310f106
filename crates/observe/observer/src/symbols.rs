//! Parser for kallsyms, the kernel's compressed symbol table.
//!
//! Invariant: a corrupt table costs no more than one with [`MAX_SYMBOLS`] symbols.
//!
//! Source: Linux, `kernel/kallsyms.c` and `scripts/kallsyms.c`. Module symbols are read in `stack`.

use crate::coreinfo::CoreInfo;
use crate::paging::AddressSpace;
use crate::view::MeteredReader;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

const MAX_SYMBOLS: usize = 1 << 20;
const CHUNK_BYTES: usize = 64 << 10;
const MAX_NAME_BYTES: usize = 63;

/// A guest table of unknown length, which is read on demand.
struct LazyTable<'a> {
    space: &'a AddressSpace,
    memory: &'a MeteredReader<'a>,
    base: u64,
    bytes: Vec<u8>,
    is_at_end: bool,
}

impl LazyTable<'_> {
    fn get(&mut self, from: usize, len: usize) -> Option<&[u8]> {
        while self.bytes.len() < from + len && !self.is_at_end {
            let old = self.bytes.len();
            self.bytes.resize(old + CHUNK_BYTES, 0);
            let at = self.base.checked_add(old as u64)?;
            let bytes_read = self.space.read_partial(self.memory, at, &mut self.bytes[old..]);
            self.is_at_end = bytes_read < CHUNK_BYTES;
            self.bytes.truncate(old + bytes_read);
        }
        self.bytes.get(from..from + len)
    }
}

/// The token table, which maps each byte of a compressed name to a string.
struct Tokens {
    text: Vec<u8>,
    ranges: Vec<(u32, u32)>,
}

impl Tokens {
    fn get(&self, token: u8) -> &[u8] {
        let (from, to) = self.ranges[usize::from(token)];
        &self.text[from as usize..to as usize]
    }
}

/// All symbols, in the order of their addresses.
pub(crate) struct Symbols {
    tokens: Tokens,
    names: Vec<u8>,
    /// The offset and length of each compressed name.
    entries: Vec<(u32, u16)>,
    addresses: Vec<u64>,
}

impl Symbols {
    /// Reads the tables that VMCOREINFO names. Returns `None` if they are missing or malformed.
    pub(crate) fn read(info: &CoreInfo, space: &AddressSpace, memory: &MeteredReader<'_>) -> Option<Self> {
        let word = |name: &str| {
            let mut word = [0; 8];
            space.read(memory, info.symbol(name)?, &mut word).then_some(u64::from_le_bytes(word))
        };
        let count = (word("kallsyms_num_syms")? & 0xffff_ffff) as usize;
        if count == 0 || count > MAX_SYMBOLS {
            return None;
        }
        let tokens = Self::read_tokens(info, space, memory)?;
        let base = info.symbol("kallsyms_names")?;
        let mut names = LazyTable { space, memory, base, bytes: Vec::new(), is_at_end: false };
        let mut entries = Vec::new();
        let mut at = 0;
        for _ in 0..count {
            let mut len = usize::from(names.get(at, 1)?[0]);
            at += 1;
            if len & 0x80 != 0 {
                len = len & 0x7f | usize::from(names.get(at, 1)?[0]) << 7;
                at += 1;
            }
            names.get(at, len)?;
            entries.push((at as u32, len as u16));
            at += len;
        }
        let mut offsets = alloc::vec![0; count * 4];
        if !space.read(memory, info.symbol("kallsyms_offsets")?, &mut offsets) {
            return None;
        }
        let base = word("kallsyms_relative_base")?;
        let offset = |bytes: &[u8]| bytes.first_chunk().map_or(0, |word| u32::from_le_bytes(*word));
        // Before Linux 6.15, x86-64 stores per-CPU symbols as absolute values, and complements the other offsets.
        let has_absolute_values = space.is_x86 && offsets.last().is_some_and(|byte| byte & 0x80 != 0);
        let address = |offset: u32| match (has_absolute_values, offset.cast_signed()) {
            (true, 0..) => offset.into(),
            (true, _) => base.wrapping_add((!offset).into()),
            (false, _) => base.wrapping_add(offset.into()),
        };
        let addresses = offsets.chunks_exact(4).map(offset).map(address).collect();
        Some(Self { tokens, names: names.bytes, entries, addresses })
    }

    fn read_tokens(info: &CoreInfo, space: &AddressSpace, memory: &MeteredReader<'_>) -> Option<Tokens> {
        let mut index = [0; 512];
        if !space.read(memory, info.symbol("kallsyms_token_index")?, &mut index) {
            return None;
        }
        let base = info.symbol("kallsyms_token_table")?;
        let mut text = LazyTable { space, memory, base, bytes: Vec::new(), is_at_end: false };
        let mut ranges = Vec::new();
        for start in index.chunks_exact(2) {
            let from = usize::from(u16::from_le_bytes([start[0], start[1]]));
            let mut to = from;
            while text.get(to, 1)?[0] != 0 {
                to += 1;
                if to - from > MAX_NAME_BYTES * 8 {
                    return None;
                }
            }
            ranges.push((from as u32, to as u32));
        }
        Some(Tokens { text: text.bytes, ranges })
    }

    fn compressed(&self, index: usize) -> &[u8] {
        let (at, len) = self.entries[index];
        &self.names[at as usize..at as usize + usize::from(len)]
    }

    /// Returns a symbol's name, prefixed with its type letter.
    fn typed_name(&self, index: usize) -> Vec<u8> {
        self.compressed(index).iter().flat_map(|token| self.tokens.get(*token)).copied().collect()
    }

    fn name(&self, index: usize) -> String {
        String::from_utf8_lossy(self.typed_name(index).get(1..).unwrap_or_default()).into_owned()
    }

    /// Returns the type, name and address of every symbol.
    pub(crate) fn all(&self) -> impl Iterator<Item = (char, String, u64)> {
        self.addresses.iter().enumerate().map(|(index, address)| {
            let name = self.typed_name(index);
            let (kind, name) = name.split_first().map_or((b'?', &[][..]), |(kind, name)| (*kind, name));
            (kind.into(), String::from_utf8_lossy(name).into_owned(), *address)
        })
    }

    /// Returns the addresses of the named symbols, in one pass. The first of several equal names wins.
    pub(crate) fn find<'n>(&self, names: &[&'n str]) -> BTreeMap<&'n str, u64> {
        let lengths = names.iter().fold(0u64, |all, name| all | 1 << name.len().min(MAX_NAME_BYTES));
        let lens: Vec<u32> = self.tokens.ranges.iter().map(|(from, to)| to - from).collect();
        let by_name: BTreeMap<&[u8], &'n str> = names.iter().map(|name| (name.as_bytes(), *name)).collect();
        let mut found = BTreeMap::new();
        let mut name = Vec::new();
        for (index, address) in self.addresses.iter().enumerate() {
            let compressed = self.compressed(index);
            let len: u32 = compressed.iter().map(|token| lens[usize::from(*token)]).sum();
            // `len` includes the type letter.
            if lengths >> len.saturating_sub(1).min(MAX_NAME_BYTES as u32) & 1 == 0 {
                continue;
            }
            name.clear();
            name.extend(compressed.iter().flat_map(|token| self.tokens.get(*token)));
            if let Some(known) = by_name.get(name.get(1..).unwrap_or_default()) {
                found.entry(*known).or_insert(*address);
            }
        }
        found
    }

    /// Returns the name of the symbol that contains `address`, the offset in it, and its size.
    pub(crate) fn at(&self, address: u64) -> Option<(String, u64, u64)> {
        let next = self.addresses.partition_point(|known| *known <= address);
        let start = *self.addresses.get(next.checked_sub(1)?)?;
        let first = self.addresses.partition_point(|known| *known < start);
        let end = self.addresses.get(next).copied().unwrap_or(start);
        Some((self.name(first.min(next - 1)), address - start, end.saturating_sub(start)))
    }
}
