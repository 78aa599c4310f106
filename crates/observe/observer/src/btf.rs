//! Parser for the BPF Type Format (BTF), which gives the layout of the kernel's structures.
//!
//! Invariant: every lookup terminates, even if types refer to each other in a cycle. Functions and variables
//! are not parsed.
//!
//! Source: Linux, `Documentation/bpf/btf.rst`.

use alloc::vec::Vec;

/// The number of types that one lookup may visit.
const MAX_STEPS: u32 = 100_000;
/// The maximum nesting of anonymous members.
const MAX_DEPTH: u32 = 32;
const HEADER_BYTES: usize = 24;
const TYPE_BYTES: usize = 12;

/// The `BTF_KIND_*` values.
mod kind {
    pub(super) const INT: u32 = 1;
    pub(super) const PTR: u32 = 2;
    pub(super) const ARRAY: u32 = 3;
    pub(super) const STRUCT: u32 = 4;
    pub(super) const UNION: u32 = 5;
    pub(super) const ENUM: u32 = 6;
    pub(super) const FWD: u32 = 7;
    pub(super) const TYPEDEF: u32 = 8;
    pub(super) const VOLATILE: u32 = 9;
    pub(super) const CONST: u32 = 10;
    pub(super) const RESTRICT: u32 = 11;
    pub(super) const FUNC: u32 = 12;
    pub(super) const FUNC_PROTO: u32 = 13;
    pub(super) const VAR: u32 = 14;
    pub(super) const DATASEC: u32 = 15;
    pub(super) const FLOAT: u32 = 16;
    pub(super) const DECL_TAG: u32 = 17;
    pub(super) const TYPE_TAG: u32 = 18;
    pub(super) const ENUM64: u32 = 19;
}

/// An error in BTF data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BtfError {
    #[error("the BTF header is invalid")]
    BadHeader,
    #[error("the BTF data is truncated")]
    Truncated,
    #[error("BTF type {0} has an unknown kind")]
    UnknownKind(u32),
}

/// The position of a field in its structure.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct Field {
    /// The offset in bytes.
    pub offset: u32,
    /// The size in bytes.
    pub size: u32,
    /// The element size of an array in bytes, or 0.
    pub stride: u32,
    /// For a bit field: the first bit and the width.
    pub bits: Option<(u8, u8)>,
}

impl Field {
    /// Returns the element at `index`, or `None` if it is out of bounds.
    #[must_use]
    pub fn element(self, index: u32) -> Option<Self> {
        let offset = index.checked_mul(self.stride)?;
        let is_inside = self.stride > 0 && offset.checked_add(self.stride)? <= self.size;
        let offset = self.offset.checked_add(offset)?;
        is_inside.then_some(Self { offset, size: self.stride, stride: 0, bits: None })
    }

    /// Reads the field from `structure` as an integer of at most 8 bytes.
    #[must_use]
    pub fn read_u64(self, structure: &[u8]) -> Option<u64> {
        let from = self.offset as usize;
        let bytes = structure.get(from..from.checked_add(self.size as usize)?)?;
        if bytes.is_empty() || bytes.len() > 8 {
            return None;
        }
        let mut word = [0; 8];
        word[..bytes.len()].copy_from_slice(bytes);
        let word = u64::from_le_bytes(word);
        Some(match self.bits {
            Some((first, count)) => word >> first & 1u64.checked_shl(count.into()).unwrap_or(0).wrapping_sub(1),
            None => word,
        })
    }
}

/// A `struct btf_type`.
#[derive(Clone, Copy)]
struct Type<'a> {
    name: u32,
    kind: u32,
    /// The number of members.
    count: usize,
    /// If set, the top byte of a member's offset is its bit-field width.
    has_bit_fields: bool,
    /// The size or the referenced type, depending on the kind.
    size_or_type: u32,
    /// The data after the type header.
    extra_data: &'a [u8],
}

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().map(|word| u32::from_le_bytes(*word))
}

/// Returns the length of the data after a type's 12-byte header.
fn extra_data_bytes(kind: u32, count: usize) -> Option<usize> {
    Some(match kind {
        kind::INT | kind::VAR | kind::DECL_TAG => 4,
        kind::ARRAY => 12,
        kind::STRUCT | kind::UNION | kind::DATASEC | kind::ENUM64 => 12 * count,
        kind::ENUM | kind::FUNC_PROTO => 8 * count,
        kind::PTR
        | kind::FWD
        | kind::TYPEDEF
        | kind::VOLATILE
        | kind::CONST
        | kind::RESTRICT
        | kind::FUNC
        | kind::FLOAT
        | kind::TYPE_TAG => 0,
        _ => return None,
    })
}

#[derive(Debug)]
pub struct Btf {
    types: Vec<u8>,
    strings: Vec<u8>,
    /// The offset of each type. Type IDs start at 1.
    type_offsets: Vec<u32>,
    /// The name hash and ID of each named structure, union and enum, sorted.
    named: Vec<(u64, u32)>,
}

/// FNV-1a.
fn hash(name: &[u8]) -> u64 {
    name.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

impl Btf {
    /// Parses and indexes the BTF data of a kernel.
    ///
    /// Fails with `BadHeader` for an invalid header, with `Truncated` if a section or a type is incomplete, and with
    /// `UnknownKind` for a type of an unknown kind.
    pub fn parse(blob: &[u8]) -> Result<Self, BtfError> {
        let field = |at| word(blob, at).ok_or(BtfError::BadHeader);
        if field(0)? & 0x00ff_ffff != 0x01_eb9f {
            return Err(BtfError::BadHeader);
        }
        let header = field(4)? as usize;
        let part = |offset: usize, len: usize| {
            let from = header.checked_add(offset)?;
            blob.get(from..from.checked_add(len)?).map(<[u8]>::to_vec)
        };
        if header < HEADER_BYTES {
            return Err(BtfError::BadHeader);
        }
        let types = part(field(8)? as usize, field(12)? as usize).ok_or(BtfError::Truncated)?;
        let strings = part(field(16)? as usize, field(20)? as usize).ok_or(BtfError::Truncated)?;
        let mut btf = Self { types, strings, type_offsets: Vec::new(), named: Vec::new() };
        btf.index()?;
        Ok(btf)
    }

    fn index(&mut self) -> Result<(), BtfError> {
        let mut at = 0;
        while at < self.types.len() {
            let type_id = self.type_offsets.len() as u32 + 1;
            let found = self.read_at(at).ok_or(BtfError::Truncated)?;
            let rest = extra_data_bytes(found.kind, found.count).ok_or(BtfError::UnknownKind(type_id))?;
            let is_definition = matches!(found.kind, kind::STRUCT | kind::UNION | kind::ENUM | kind::ENUM64);
            let name = self.string_at(found.name);
            let hash = (is_definition && !name.is_empty()).then(|| hash(name));
            self.named.extend(hash.map(|hash| (hash, type_id)));
            self.type_offsets.push(at as u32);
            at += TYPE_BYTES + rest;
        }
        if at > self.types.len() {
            return Err(BtfError::Truncated);
        }
        self.named.sort_unstable();
        Ok(())
    }

    fn read_at(&self, at: usize) -> Option<Type<'_>> {
        let info = word(&self.types, at + 4)?;
        Some(Type {
            name: word(&self.types, at)?,
            kind: info >> 24 & 0x1f,
            count: (info & 0xffff) as usize,
            has_bit_fields: info >> 31 != 0,
            size_or_type: word(&self.types, at + 8)?,
            extra_data: self.types.get(at + TYPE_BYTES..)?,
        })
    }

    fn get(&self, type_id: u32) -> Option<Type<'_>> {
        let at = *self.type_offsets.get(type_id.checked_sub(1)? as usize)?;
        self.read_at(at as usize)
    }

    fn string_at(&self, at: u32) -> &[u8] {
        let from = self.strings.get(at as usize..).unwrap_or_default();
        let end = from.iter().position(|byte| *byte == 0).unwrap_or(from.len());
        &from[..end]
    }

    /// Returns the structures, unions and enums with this name.
    fn named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (u32, Type<'a>)> {
        let target = hash(name.as_bytes());
        let first = self.named.partition_point(|(known, _)| *known < target);
        let same = self.named[first..].iter().take_while(move |(known, _)| *known == target);
        same.filter_map(|(_, type_id)| Some((*type_id, self.get(*type_id)?)))
            .filter(move |(_, found)| self.string_at(found.name) == name.as_bytes())
    }

    /// The size of a structure or union.
    #[must_use]
    pub fn size_of(&self, structure: &str) -> Option<u32> {
        self.named(structure).find(|(_, found)| found.count > 0).map(|(_, found)| found.size_or_type)
    }

    /// Resolves typedefs, and removes qualifiers such as `const`.
    fn strip_qualifiers(&self, mut type_id: u32, steps: &mut u32) -> Option<(u32, Type<'_>)> {
        loop {
            *steps = steps.checked_sub(1)?;
            let found = self.get(type_id)?;
            match found.kind {
                kind::TYPEDEF | kind::VOLATILE | kind::CONST | kind::RESTRICT | kind::TYPE_TAG => {
                    type_id = found.size_or_type;
                }
                _ => return Some((type_id, found)),
            }
        }
    }

    /// Returns the size of a type, and its element size if it is an array.
    fn sizes(&self, mut type_id: u32, steps: &mut u32) -> Option<(u32, u32)> {
        // Nested arrays are flattened into the outer length and the total inner length.
        let mut outer = None;
        let mut inner = 1u32;
        let size = loop {
            let (_, found) = self.strip_qualifiers(type_id, steps)?;
            match found.kind {
                kind::PTR => break 8,
                kind::ARRAY => {
                    let count = word(found.extra_data, 8)?;
                    match outer {
                        None => outer = Some(count),
                        Some(_) => inner = inner.checked_mul(count)?,
                    }
                    type_id = word(found.extra_data, 0)?;
                }
                kind::INT | kind::STRUCT | kind::UNION | kind::ENUM | kind::ENUM64 | kind::FLOAT => {
                    break found.size_or_type;
                }
                _ => return None,
            }
        };
        let element = inner.checked_mul(size)?;
        Some(outer.map_or((element, 0), |count| (element.saturating_mul(count), element)))
    }

    /// Finds a member, also in anonymous members. Returns its type, bit offset and bit-field width.
    fn member(&self, parent_type_id: u32, name: &[u8], depth: u32, steps: &mut u32) -> Option<(u32, u32, u8)> {
        let depth = depth.checked_sub(1)?;
        let (_, found) = self.strip_qualifiers(parent_type_id, steps)?;
        if !matches!(found.kind, kind::STRUCT | kind::UNION) {
            return None;
        }
        for member in found.extra_data.chunks_exact(12).take(found.count) {
            *steps = steps.checked_sub(1)?;
            let label = word(member, 0)?;
            let type_id = word(member, 4)?;
            let offset = word(member, 8)?;
            let (offset, bits) =
                if found.has_bit_fields { (offset & 0x00ff_ffff, (offset >> 24) as u8) } else { (offset, 0) };
            let label = self.string_at(label);
            if label == name {
                return Some((type_id, offset, bits));
            }
            if label.is_empty()
                && let Some((type_id, inner, bits)) = self.member(type_id, name, depth, steps)
            {
                return Some((type_id, offset.checked_add(inner)?, bits));
            }
        }
        None
    }

    /// Finds a field. `path` may be nested, such as `se.sum_exec_runtime`.
    #[must_use]
    pub fn field(&self, structure: &str, path: &str) -> Option<Field> {
        self.named(structure).find_map(|(type_id, _)| self.field_in(type_id, path))
    }

    fn field_in(&self, mut type_id: u32, path: &str) -> Option<Field> {
        let mut steps = MAX_STEPS;
        let mut bit = 0u32;
        let mut bits = 0;
        for name in path.split('.') {
            let offset;
            (type_id, offset, bits) = self.member(type_id, name.as_bytes(), MAX_DEPTH, &mut steps)?;
            bit = bit.checked_add(offset)?;
        }
        let (size, stride) = self.sizes(type_id, &mut steps)?;
        if bits == 0 {
            return Some(Field { offset: bit / 8, size, stride, bits: None });
        }
        // A bit field is read with as many bytes as it touches.
        let first = bit % 8;
        let size = (first + u32::from(bits)).div_ceil(8);
        Some(Field { offset: bit / 8, size, stride: 0, bits: Some((first as u8, bits)) })
    }

    /// Returns the value of an enumerator. An empty `enum_name` searches all anonymous enums.
    #[must_use]
    pub fn enumerator(&self, enum_name: &str, name: &str) -> Option<u32> {
        if enum_name.is_empty() {
            let all = self.type_offsets.iter().filter_map(|at| self.read_at(*at as usize));
            return all.filter(|found| found.name == 0).find_map(|found| self.value_in(found, name));
        }
        self.value_in(self.named(enum_name).next()?.1, name)
    }

    fn value_in(&self, found: Type<'_>, name: &str) -> Option<u32> {
        let bytes = match found.kind {
            kind::ENUM => 8,
            kind::ENUM64 => 12,
            _ => return None,
        };
        let mut all = found.extra_data.chunks_exact(bytes).take(found.count);
        let entry = all.find(|entry| word(entry, 0).is_some_and(|at| self.string_at(at) == name.as_bytes()))?;
        word(entry, 4)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds BTF data from type words and a string table.
    fn blob(types: &[u32], strings: &str) -> Vec<u8> {
        let bytes = types.len() as u32 * 4;
        let header = [0x0001_eb9f, 24, 0, bytes, bytes, strings.len() as u32];
        let words = header.iter().chain(types).flat_map(|word| word.to_le_bytes());
        words.chain(strings.bytes()).collect()
    }

    const STRINGS: &str = "\0int\0pair\0a\0b\0outer\0in\0flag\0e\0ONE\0";

    fn string_offset(name: &str) -> u32 {
        STRINGS.find(&alloc::format!("\0{name}\0")).expect("find the string in STRINGS") as u32 + 1
    }

    fn types() -> Vec<u32> {
        let info = |kind: u32, count: u32| kind << 24 | count;
        [
            // 1: int. 2: int[4]. 3: pair { a: int, b: int[4] }.
            &[string_offset("int"), info(kind::INT, 0), 4, 32][..],
            &[0, info(kind::ARRAY, 0), 0, 1, 1, 4],
            &[string_offset("pair"), info(kind::STRUCT, 2), 20, string_offset("a"), 1, 0, string_offset("b"), 2, 32],
            // 4: anonymous { in: pair }. 5: outer { 4; flag: 3 bits of int }.
            &[0, info(kind::STRUCT, 1), 20, string_offset("in"), 3, 0],
            &[
                string_offset("outer"),
                info(kind::STRUCT, 2) | 1 << 31,
                28,
                0,
                4,
                32,
                string_offset("flag"),
                1,
                3 << 24 | 194,
            ],
            // 6: enum e { ONE = 7 }.
            &[string_offset("e"), info(kind::ENUM, 1), 4, string_offset("ONE"), 7],
        ]
        .concat()
    }

    #[test]
    fn finds_fields_in_anonymous_members() {
        let btf = Btf::parse(&blob(&types(), STRINGS)).expect("parse the BTF");
        assert_eq!(btf.size_of("outer"), Some(28));
        let b = btf.field("outer", "in.b").expect("find the field");
        assert_eq!((b.offset, b.size, b.stride), (8, 16, 4));
        assert_eq!((b.element(3).map(|field| field.offset), b.element(4)), (Some(20), None));
        let flag = btf.field("outer", "flag").expect("find the bit field");
        let mut outer = [0; 28];
        outer[24] = 0b10100;
        assert_eq!(flag.read_u64(&outer), Some(0b101));
        assert_eq!(btf.field("outer", "in.c"), None);
        assert_eq!(btf.enumerator("e", "ONE"), Some(7));
    }

    #[test]
    fn rejects_recursive_and_truncated_types() {
        // 1: a structure that contains itself. 2: a typedef of itself.
        let recursive =
            [string_offset("pair"), kind::STRUCT << 24 | 3, 4, 0, 1, 0, 0, 1, 0, 0, 2, 0, 0, kind::TYPEDEF << 24, 2];
        let btf = Btf::parse(&blob(&recursive, STRINGS)).expect("parse the BTF");
        assert_eq!(btf.field("pair", "a"), None);
        let full = blob(&types(), STRINGS);
        for len in 0..full.len() {
            assert!(Btf::parse(&full[..len]).is_err(), "{len}");
        }
        assert_eq!(Btf::parse(&blob(&[0, 30 << 24, 0], "\0")).err(), Some(BtfError::UnknownKind(1)));
    }
}
