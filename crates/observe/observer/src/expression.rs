//! The expressions of `pollux observe read`: where a value is in a process, and its type.
//!
//! ```text
//! 0x7f3a1000:16        16 bytes at an address
//! server+52:i32        the integer 52 bytes behind the symbol `server`
//! [server+16]:str      the string to which the pointer at `server+16` points
//! [[server+88]+32]+8   two pointers further, with the default type `u64`
//! ```

use alloc::string::String;
use alloc::vec::Vec;
use core::str::FromStr;
use pollux_view::MemoryRead;

/// The most bytes that are read of a string.
pub const MAX_STRING_BYTES: u32 = 4096;

/// Where an expression starts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Base {
    Address(u64),
    /// A symbol, or the name of a mapped file, which stands for its first byte.
    Name(String),
}

/// How bytes are shown. Numbers are little-endian, and their sizes are in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ValueType {
    Unsigned(u32),
    Signed(u32),
    Float32,
    Float64,
    /// Ends before the first NUL.
    String,
    Bytes(u32),
}

/// A decoded value.
#[derive(Clone, PartialEq, Debug)]
pub enum Value {
    Unsigned(u64),
    Signed(i64),
    Float(f64),
    String(String),
    Bytes(Vec<u8>),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Expression {
    pub base: Base,
    base_offset: i64,
    /// See [`MemoryRead::offsets`].
    offsets: Vec<i64>,
    pub value_type: ValueType,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SyntaxError {
    #[error("it has no address or symbol")]
    NoBase,
    #[error("its brackets do not match")]
    Brackets,
    #[error("it follows more than {} pointers", MemoryRead::MAX_POINTERS)]
    TooManyPointers,
    #[error("an offset is not +NUMBER or -NUMBER")]
    Offset,
    #[error("its type is not u8 to u64, i8 to i64, f32, f64, str, or 1 to {} bytes", MemoryRead::MAX_BYTES)]
    Type,
}

fn parse_number(text: &str) -> Option<u64> {
    let (digits, radix) = text.strip_prefix("0x").map_or((text, 10), |digits| (digits, 16));
    if digits.starts_with('+') { None } else { u64::from_str_radix(digits, radix).ok() }
}

fn parse_offset(text: &str) -> Option<i64> {
    let magnitude = |digits| i64::try_from(parse_number(digits)?).ok();
    match text.split_at_checked(1) {
        Some(("+", digits)) => magnitude(digits),
        Some(("-", digits)) => magnitude(digits).map(|magnitude| -magnitude),
        _ => text.is_empty().then_some(0),
    }
}

/// Splits off a trailing offset. The name of a file may contain both signs.
fn split_offset(text: &str) -> (&str, i64) {
    let start = text.rfind(['+', '-']).unwrap_or(text.len());
    parse_offset(&text[start..]).map_or((text, 0), |offset| (&text[..start], offset))
}

impl FromStr for ValueType {
    type Err = SyntaxError;

    fn from_str(text: &str) -> Result<Self, SyntaxError> {
        Ok(match text {
            "u8" => Self::Unsigned(1),
            "u16" => Self::Unsigned(2),
            "u32" => Self::Unsigned(4),
            "u64" => Self::Unsigned(8),
            "i8" => Self::Signed(1),
            "i16" => Self::Signed(2),
            "i32" => Self::Signed(4),
            "i64" => Self::Signed(8),
            "f32" => Self::Float32,
            "f64" => Self::Float64,
            "str" => Self::String,
            _ => {
                let len = parse_number(text).filter(|len| (1..=MemoryRead::MAX_BYTES.into()).contains(len));
                Self::Bytes(len.ok_or(SyntaxError::Type)? as u32)
            }
        })
    }
}

impl ValueType {
    fn len(self) -> u32 {
        match self {
            Self::Unsigned(len) | Self::Signed(len) | Self::Bytes(len) => len,
            Self::Float32 => 4,
            Self::Float64 => 8,
            Self::String => MAX_STRING_BYTES,
        }
    }

    /// Returns `None` if `bytes` end before the value does.
    #[must_use]
    pub fn decode(self, bytes: &[u8]) -> Option<Value> {
        let whole = bytes.get(..self.len() as usize);
        let number = || Some(whole?.iter().rev().fold(0, |number: u64, byte| number << 8 | u64::from(*byte)));
        Some(match self {
            Self::Unsigned(_) => Value::Unsigned(number()?),
            Self::Signed(len) => {
                let unused_bits = 64 - 8 * len;
                Value::Signed((number()? << unused_bits).cast_signed() >> unused_bits)
            }
            Self::Float32 => Value::Float(f32::from_bits(number()? as u32).into()),
            Self::Float64 => Value::Float(f64::from_bits(number()?)),
            Self::String => {
                let text = bytes.iter().position(|byte| *byte == 0).map(|end| &bytes[..end]).or(whole)?;
                Value::String(String::from_utf8_lossy(text).into())
            }
            Self::Bytes(_) => Value::Bytes(whole?.into()),
        })
    }
}

impl FromStr for Expression {
    type Err = SyntaxError;

    fn from_str(text: &str) -> Result<Self, SyntaxError> {
        let (location, type_name) = text.rsplit_once(':').unwrap_or((text, "u64"));
        let inner = location.trim_start_matches('[');
        let pointers = location.len() - inner.len();
        if inner.contains('[') || inner.matches(']').count() != pointers {
            return Err(SyntaxError::Brackets);
        }
        if pointers > MemoryRead::MAX_POINTERS {
            return Err(SyntaxError::TooManyPointers);
        }
        let mut parts = inner.split(']');
        let (name, base_offset) = split_offset(parts.next().unwrap_or_default());
        if name.is_empty() {
            return Err(SyntaxError::NoBase);
        }
        Ok(Self {
            base: parse_number(name).map_or_else(|| Base::Name(name.into()), Base::Address),
            base_offset,
            offsets: parts.map(parse_offset).collect::<Option<_>>().ok_or(SyntaxError::Offset)?,
            value_type: type_name.parse()?,
        })
    }
}

impl Expression {
    /// Returns the read for the value, given the address of its base.
    #[must_use]
    pub fn to_read(&self, base_address: u64) -> MemoryRead {
        let address = base_address.wrapping_add_signed(self.base_offset);
        MemoryRead { address, offsets: self.offsets.clone(), len: self.value_type.len() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_keep_their_signs_and_offsets_follow_their_pointers() {
        for (text, base, address, offsets, len) in [
            ("0x10", Base::Address(16), 100, &[][..], 8),
            ("redis-server+0x10:3", Base::Name("redis-server".into()), 116, &[], 3),
            ("libstdc++.so.6:u16", Base::Name("libstdc++.so.6".into()), 100, &[], 2),
            ("[[list-8]]+24:str", Base::Name("list".into()), 92, &[0, 24], MAX_STRING_BYTES),
        ] {
            let expression: Expression = text.parse().expect(text);
            assert_eq!(expression.to_read(100), MemoryRead { address, offsets: offsets.into(), len }, "{text}");
            assert_eq!(expression.base, base);
        }
        for text in ["", "[]", "+8", "[a", "a]", "[a[b]]", "[a]8", "[a]++8", "[a]é", "a:", "a:0", "a:u128", "a:99999"]
        {
            assert!(text.parse::<Expression>().is_err(), "{text}");
        }
    }

    #[test]
    fn value_needs_all_its_bytes() {
        assert_eq!(ValueType::Signed(2).decode(&[0xfe, 0xff]), Some(Value::Signed(-2)));
        assert_eq!(ValueType::Unsigned(2).decode(&[0xfe, 0xff]), Some(Value::Unsigned(0xfffe)));
        assert_eq!(ValueType::Float32.decode(&1.5f32.to_le_bytes()), Some(Value::Float(1.5)));
        assert_eq!(ValueType::String.decode(b"ab\0c"), Some(Value::String("ab".into())));
        assert_eq!(ValueType::String.decode(b"ab"), None);
        assert_eq!(ValueType::Unsigned(4).decode(&[0; 3]), None);
    }
}
