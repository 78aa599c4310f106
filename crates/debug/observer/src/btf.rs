//! The kernel's own description of its types (BTF): where each field of each structure is.
//!
//! Invariant: any bytes whatever give an answer or an error; no reference between types is followed for ever.
//!
//! Source: Linux, `Documentation/bpf/btf.rst`. Not here: functions and per-CPU variables, which nobody asks for.

use alloc::vec::Vec;

/// Types that one question may look at: types may refer to each other in circles.
const STEPS_MAX: u32 = 100_000;
/// Members without a name that a member may be in; people write three or four.
const DEPTH_MAX: u32 = 32;
const HEADER_BYTES: usize = 24;
const TYPE_BYTES: usize = 12;

/// Kinds of types, numbered as in BTF.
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

/// Why bytes are no BTF.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BtfError {
    /// it does not begin like BTF of version 1
    #[error("it does not begin like BTF of version 1")]
    Header,
    /// its parts reach past its end
    #[error("its parts reach past its end")]
    Truncated,
    /// a type has a kind that is not known
    #[error("type {0} has a kind that is not known")]
    Kind(u32),
}

/// Where a field is in its structure.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct Place {
    /// Bytes before it.
    pub offset: u32,
    /// Its size in bytes.
    pub size: u32,
    /// If it is an array: the size of an element.
    pub stride: u32,
    /// If it is a bit field: its first bit, and how many.
    pub bits: Option<(u8, u8)>,
}

impl Place {
    /// Where an element of the array is.
    #[must_use]
    pub fn nth(self, index: u32) -> Option<Self> {
        let offset = index.checked_mul(self.stride)?;
        let is_inside = self.stride > 0 && offset.checked_add(self.stride)? <= self.size;
        let offset = self.offset.checked_add(offset)?;
        is_inside.then_some(Self { offset, size: self.stride, stride: 0, bits: None })
    }

    /// Its value, if it is a number, or a structure around one.
    #[must_use]
    pub fn number(self, structure: &[u8]) -> Option<u64> {
        let from = self.offset as usize;
        let bytes = structure.get(from..from.checked_add(self.size as usize)?)?;
        if bytes.is_empty() || bytes.len() > 8 {
            return None;
        }
        let mut word = [0; 8];
        word[..bytes.len()].copy_from_slice(bytes);
        let word = u64::from_le_bytes(word);
        Some(match self.bits {
            Some((first, count)) => {
                word >> first & 1u64.checked_shl(count.into()).unwrap_or(0).wrapping_sub(1)
            }
            None => word,
        })
    }
}

/// A type as it stands in the blob.
#[derive(Clone, Copy)]
struct Type<'a> {
    name: u32,
    kind: u32,
    /// How many members it has.
    count: usize,
    /// Offsets of members have the size of a bit field in their upper byte.
    has_bits: bool,
    /// Its size, or the type that it is of.
    size_or_type: u32,
    /// What follows.
    rest: &'a [u8],
}

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().map(|word| u32::from_le_bytes(*word))
}

/// Bytes behind a type's first twelve.
fn rest_bytes(kind: u32, count: usize) -> Option<usize> {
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

/// The types of a kernel.
#[derive(Debug)]
pub struct Btf {
    types: Vec<u8>,
    strings: Vec<u8>,
    /// Where each type begins; the first is number 1.
    starts: Vec<u32>,
    /// Structures, unions and enumerations that have a name: its hash, and their numbers. Sorted.
    named: Vec<(u64, u32)>,
}

/// FNV-1a.
fn hash(name: &[u8]) -> u64 {
    name.iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

impl Btf {
    /// Reads a blob.
    pub fn parse(blob: &[u8]) -> Result<Self, BtfError> {
        let field = |at| word(blob, at).ok_or(BtfError::Header);
        if field(0)? & 0x00ff_ffff != 0x01_eb9f {
            return Err(BtfError::Header);
        }
        let header = field(4)? as usize;
        let part = |offset: usize, len: usize| {
            let from = header.checked_add(offset)?;
            blob.get(from..from.checked_add(len)?).map(<[u8]>::to_vec)
        };
        if header < HEADER_BYTES {
            return Err(BtfError::Header);
        }
        let types = part(field(8)? as usize, field(12)? as usize).ok_or(BtfError::Truncated)?;
        let strings = part(field(16)? as usize, field(20)? as usize).ok_or(BtfError::Truncated)?;
        let mut btf = Self { types, strings, starts: Vec::new(), named: Vec::new() };
        btf.index()?;
        Ok(btf)
    }

    fn index(&mut self) -> Result<(), BtfError> {
        let mut at = 0;
        while at < self.types.len() {
            let number = self.starts.len() as u32 + 1;
            let found = self.read_at(at).ok_or(BtfError::Truncated)?;
            let rest = rest_bytes(found.kind, found.count).ok_or(BtfError::Kind(number))?;
            let is_whole = matches!(found.kind, kind::STRUCT | kind::UNION | kind::ENUM | kind::ENUM64);
            let name = self.text(found.name);
            let hash = (is_whole && !name.is_empty()).then(|| hash(name));
            self.named.extend(hash.map(|hash| (hash, number)));
            self.starts.push(at as u32);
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
            has_bits: info >> 31 != 0,
            size_or_type: word(&self.types, at + 8)?,
            rest: self.types.get(at + TYPE_BYTES..)?,
        })
    }

    fn get(&self, number: u32) -> Option<Type<'_>> {
        let at = *self.starts.get(number.checked_sub(1)? as usize)?;
        self.read_at(at as usize)
    }

    fn text(&self, at: u32) -> &[u8] {
        let from = self.strings.get(at as usize..).unwrap_or_default();
        let end = from.iter().position(|byte| *byte == 0).unwrap_or(from.len());
        &from[..end]
    }

    /// Structures, unions and enumerations of this name.
    fn named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (u32, Type<'a>)> {
        let wanted = hash(name.as_bytes());
        let first = self.named.partition_point(|(known, _)| *known < wanted);
        let same = self.named[first..].iter().take_while(move |(known, _)| *known == wanted);
        same.filter_map(|(_, number)| Some((*number, self.get(*number)?)))
            .filter(move |(_, found)| self.text(found.name) == name.as_bytes())
    }

    /// The size of a structure or union.
    #[must_use]
    pub fn size_of(&self, structure: &str) -> Option<u32> {
        self.named(structure).find(|(_, found)| found.count > 0).map(|(_, found)| found.size_or_type)
    }

    /// The type that is meant, without `const`, `typedef` and the like.
    fn plain(&self, mut number: u32, steps: &mut u32) -> Option<(u32, Type<'_>)> {
        loop {
            *steps = steps.checked_sub(1)?;
            let found = self.get(number)?;
            match found.kind {
                kind::TYPEDEF | kind::VOLATILE | kind::CONST | kind::RESTRICT | kind::TYPE_TAG => {
                    number = found.size_or_type;
                }
                _ => return Some((number, found)),
            }
        }
    }

    /// The size of a type, and of its elements if it is an array.
    fn sizes(&self, mut number: u32, steps: &mut u32) -> Option<(u32, u32)> {
        // Nested arrays are written as one: how many elements the outer one has, and how many each of those is.
        let (mut outer, mut inner) = (None, 1u32);
        let size = loop {
            let (_, found) = self.plain(number, steps)?;
            match found.kind {
                kind::PTR => break 8,
                kind::ARRAY => {
                    let count = word(found.rest, 8)?;
                    match outer {
                        None => outer = Some(count),
                        Some(_) => inner = inner.checked_mul(count)?,
                    }
                    number = word(found.rest, 0)?;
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

    /// A member, also one of a member without a name: its type, its first bit, and how many bits if it is a bit field.
    fn member(&self, of: u32, name: &[u8], depth: u32, steps: &mut u32) -> Option<(u32, u32, u8)> {
        let depth = depth.checked_sub(1)?;
        let (_, found) = self.plain(of, steps)?;
        if !matches!(found.kind, kind::STRUCT | kind::UNION) {
            return None;
        }
        for member in found.rest.chunks_exact(12).take(found.count) {
            *steps = steps.checked_sub(1)?;
            let (label, number, offset) = (word(member, 0)?, word(member, 4)?, word(member, 8)?);
            let (offset, bits) =
                if found.has_bits { (offset & 0x00ff_ffff, (offset >> 24) as u8) } else { (offset, 0) };
            let label = self.text(label);
            if label == name {
                return Some((number, offset, bits));
            }
            if label.is_empty()
                && let Some((number, inner, bits)) = self.member(number, name, depth, steps)
            {
                return Some((number, offset.checked_add(inner)?, bits));
            }
        }
        None
    }

    /// Where a field is; `path` may lead through structures inside: `se.sum_exec_runtime`.
    #[must_use]
    pub fn place(&self, structure: &str, path: &str) -> Option<Place> {
        self.named(structure).find_map(|(number, _)| self.place_in(number, path))
    }

    fn place_in(&self, mut number: u32, path: &str) -> Option<Place> {
        let (mut steps, mut bit, mut bits) = (STEPS_MAX, 0u32, 0);
        for name in path.split('.') {
            let offset;
            (number, offset, bits) = self.member(number, name.as_bytes(), DEPTH_MAX, &mut steps)?;
            bit = bit.checked_add(offset)?;
        }
        let (size, stride) = self.sizes(number, &mut steps)?;
        if bits == 0 {
            return Some(Place { offset: bit / 8, size, stride, bits: None });
        }
        // A bit field is read with as many bytes as it touches.
        let first = bit % 8;
        let size = (first + u32::from(bits)).div_ceil(8);
        Some(Place { offset: bit / 8, size, stride: 0, bits: Some((first as u8, bits)) })
    }

    /// The value of a name in an enumeration; `""` is any that has no name of its own.
    #[must_use]
    pub fn enumerator(&self, of: &str, name: &str) -> Option<u32> {
        if of.is_empty() {
            let all = self.starts.iter().filter_map(|at| self.read_at(*at as usize));
            return all.filter(|found| found.name == 0).find_map(|found| self.value_in(found, name));
        }
        self.value_in(self.named(of).next()?.1, name)
    }

    fn value_in(&self, found: Type<'_>, name: &str) -> Option<u32> {
        let bytes = match found.kind {
            kind::ENUM => 8,
            kind::ENUM64 => 12,
            _ => return None,
        };
        let mut all = found.rest.chunks_exact(bytes).take(found.count);
        let entry = all.find(|entry| word(entry, 0).is_some_and(|at| self.text(at) == name.as_bytes()))?;
        word(entry, 4)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A blob of these types, whose names are offsets into these strings.
    fn blob(types: &[u32], strings: &str) -> Vec<u8> {
        let bytes = types.len() as u32 * 4;
        let header = [0x0001_eb9f, 24, 0, bytes, bytes, strings.len() as u32];
        let words = header.iter().chain(types).flat_map(|word| word.to_le_bytes());
        words.chain(strings.bytes()).collect()
    }

    const STRINGS: &str = "\0int\0pair\0a\0b\0outer\0in\0flag\0e\0ONE\0";

    fn at(name: &str) -> u32 {
        STRINGS.find(&alloc::format!("\0{name}\0")).expect("it is there") as u32 + 1
    }

    fn types() -> Vec<u32> {
        let info = |kind: u32, count: u32| kind << 24 | count;
        [
            // 1: int. 2: int[4]. 3: pair { a: int, b: int[4] }.
            &[at("int"), info(kind::INT, 0), 4, 32][..],
            &[0, info(kind::ARRAY, 0), 0, 1, 1, 4],
            &[at("pair"), info(kind::STRUCT, 2), 20, at("a"), 1, 0, at("b"), 2, 32],
            // 4: without a name { in: pair }. 5: outer { 4; flag: 3 bits of int }.
            &[0, info(kind::STRUCT, 1), 20, at("in"), 3, 0],
            &[at("outer"), info(kind::STRUCT, 2) | 1 << 31, 28, 0, 4, 32, at("flag"), 1, 3 << 24 | 194],
            // 6: enum e { ONE = 7 }.
            &[at("e"), info(kind::ENUM, 1), 4, at("ONE"), 7],
        ]
        .concat()
    }

    #[test]
    fn fields_are_found_through_structures_without_a_name() {
        let btf = Btf::parse(&blob(&types(), STRINGS)).expect("BTF");
        assert_eq!(btf.size_of("outer"), Some(28));
        let b = btf.place("outer", "in.b").expect("there");
        assert_eq!((b.offset, b.size, b.stride), (8, 16, 4));
        assert_eq!((b.nth(3).map(|place| place.offset), b.nth(4)), (Some(20), None));
        let flag = btf.place("outer", "flag").expect("there");
        let mut outer = [0; 28];
        outer[24] = 0b10100;
        assert_eq!(flag.number(&outer), Some(0b101));
        assert_eq!(btf.place("outer", "in.c"), None);
        assert_eq!(btf.enumerator("e", "ONE"), Some(7));
    }

    #[test]
    fn types_that_contain_themselves_end_and_damage_is_refused() {
        // 1: itself { 1 }, three times over; 2: a typedef of itself.
        let itself =
            [at("pair"), kind::STRUCT << 24 | 3, 4, 0, 1, 0, 0, 1, 0, 0, 2, 0, 0, kind::TYPEDEF << 24, 2];
        let btf = Btf::parse(&blob(&itself, STRINGS)).expect("BTF");
        assert_eq!(btf.place("pair", "a"), None);
        let whole = blob(&types(), STRINGS);
        for len in 0..whole.len() {
            assert!(Btf::parse(&whole[..len]).is_err(), "{len}");
        }
        assert_eq!(Btf::parse(&blob(&[0, 30 << 24, 0], "\0")).err(), Some(BtfError::Kind(1)));
    }
}
