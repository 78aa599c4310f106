//! The kernel's symbols (kallsyms): names packed with a table of tokens, addresses relative to a base.
//!
//! Invariant: a table that lies costs no more than one of [`SYMBOLS_MAX`] symbols does.
//!
//! Source: Linux, `kernel/kallsyms.c` and `scripts/kallsyms.c`. Modules have tables of their own (`stack`).

use crate::coreinfo::CoreInfo;
use crate::look::Metered;
use crate::paging::Space;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

/// More than any kernel has.
const SYMBOLS_MAX: usize = 1 << 20;
/// Names are read in portions of so many bytes.
const PORTION_BYTES: usize = 64 << 10;
/// The longest name that is looked for.
const WANTED_BYTES_MAX: usize = 63;

/// A table that is read from the guest as far as it is needed.
struct Growing<'a> {
    space: &'a Space,
    memory: &'a Metered<'a>,
    base: u64,
    bytes: Vec<u8>,
    is_over: bool,
}

impl Growing<'_> {
    fn get(&mut self, from: usize, len: usize) -> Option<&[u8]> {
        while self.bytes.len() < from + len && !self.is_over {
            let old = self.bytes.len();
            self.bytes.resize(old + PORTION_BYTES, 0);
            let at = self.base.checked_add(old as u64)?;
            let got = self.space.read_some(self.memory, at, &mut self.bytes[old..]);
            self.is_over = got < PORTION_BYTES;
            self.bytes.truncate(old + got);
        }
        self.bytes.get(from..from + len)
    }
}

/// What a byte of a packed name stands for.
struct Tokens {
    text: Vec<u8>,
    /// From where to where.
    places: Vec<(u32, u32)>,
}

impl Tokens {
    fn get(&self, token: u8) -> &[u8] {
        let (from, to) = self.places[usize::from(token)];
        &self.text[from as usize..to as usize]
    }
}

/// All symbols, in the order of their addresses.
pub(crate) struct Symbols {
    tokens: Tokens,
    names: Vec<u8>,
    /// Where each packed name begins, and its length.
    entries: Vec<(u32, u16)>,
    addresses: Vec<u64>,
}

impl Symbols {
    /// Reads the tables that the kernel has named. `None`: there are none, or they make no sense.
    pub(crate) fn read(info: &CoreInfo, space: &Space, memory: &Metered<'_>) -> Option<Self> {
        let word = |name: &str| {
            let mut word = [0; 8];
            space.read(memory, info.symbol(name)?, &mut word).then_some(u64::from_le_bytes(word))
        };
        let count = (word("kallsyms_num_syms")? & 0xffff_ffff) as usize;
        if count == 0 || count > SYMBOLS_MAX {
            return None;
        }
        let tokens = Self::read_tokens(info, space, memory)?;
        let base = info.symbol("kallsyms_names")?;
        let mut names = Growing { space, memory, base, bytes: Vec::new(), is_over: false };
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
        let addresses =
            offsets.chunks_exact(4).map(|bytes| base.wrapping_add(offset(bytes).into())).collect();
        Some(Self { tokens, names: names.bytes, entries, addresses })
    }

    fn read_tokens(info: &CoreInfo, space: &Space, memory: &Metered<'_>) -> Option<Tokens> {
        let mut index = [0; 512];
        if !space.read(memory, info.symbol("kallsyms_token_index")?, &mut index) {
            return None;
        }
        let base = info.symbol("kallsyms_token_table")?;
        let mut text = Growing { space, memory, base, bytes: Vec::new(), is_over: false };
        let mut places = Vec::new();
        for start in index.chunks_exact(2) {
            let from = usize::from(u16::from_le_bytes([start[0], start[1]]));
            let mut to = from;
            while text.get(to, 1)?[0] != 0 {
                to += 1;
                if to - from > WANTED_BYTES_MAX * 8 {
                    return None;
                }
            }
            places.push((from as u32, to as u32));
        }
        Some(Tokens { text: text.bytes, places })
    }

    fn packed(&self, index: usize) -> &[u8] {
        let (at, len) = self.entries[index];
        &self.names[at as usize..at as usize + usize::from(len)]
    }

    /// A symbol's name, behind a letter that is its kind.
    fn whole_name(&self, index: usize) -> Vec<u8> {
        self.packed(index).iter().flat_map(|token| self.tokens.get(*token)).copied().collect()
    }

    fn name(&self, index: usize) -> String {
        String::from_utf8_lossy(self.whole_name(index).get(1..).unwrap_or_default()).into_owned()
    }

    /// All of them: kind, name, address.
    pub(crate) fn all(&self) -> impl Iterator<Item = (char, String, u64)> {
        self.addresses.iter().enumerate().map(|(index, address)| {
            let name = self.whole_name(index);
            let (kind, name) = name.split_first().map_or((b'?', &[][..]), |(kind, name)| (*kind, name));
            (kind.into(), String::from_utf8_lossy(name).into_owned(), *address)
        })
    }

    /// Where these symbols are, as far as there are any; of several with one name, the first. One pass over all.
    pub(crate) fn find<'n>(&self, wanted: &[&'n str]) -> BTreeMap<&'n str, u64> {
        let lengths = wanted.iter().fold(0u64, |all, name| all | 1 << name.len().min(WANTED_BYTES_MAX));
        let lens: Vec<u32> = self.tokens.places.iter().map(|(from, to)| to - from).collect();
        let by_name: BTreeMap<&[u8], &'n str> = wanted.iter().map(|name| (name.as_bytes(), *name)).collect();
        let mut found = BTreeMap::new();
        let mut name = Vec::new();
        for (index, address) in self.addresses.iter().enumerate() {
            let packed = self.packed(index);
            let len: u32 = packed.iter().map(|token| lens[usize::from(*token)]).sum();
            // With the letter before it.
            if lengths >> len.saturating_sub(1).min(WANTED_BYTES_MAX as u32) & 1 == 0 {
                continue;
            }
            name.clear();
            name.extend(packed.iter().flat_map(|token| self.tokens.get(*token)));
            if let Some(known) = by_name.get(name.get(1..).unwrap_or_default()) {
                found.entry(*known).or_insert(*address);
            }
        }
        found
    }

    /// The symbol that an address belongs to: its name, how far behind its beginning, and its size.
    pub(crate) fn at(&self, address: u64) -> Option<(String, u64, u64)> {
        let behind = self.addresses.partition_point(|known| *known <= address);
        let start = *self.addresses.get(behind.checked_sub(1)?)?;
        let first = self.addresses.partition_point(|known| *known < start);
        let end = self.addresses.get(behind).copied().unwrap_or(start);
        Some((self.name(first.min(behind - 1)), address - start, end.saturating_sub(start)))
    }
}
