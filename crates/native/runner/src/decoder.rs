//! Connects `minicbor`'s decoder to `serde`, for the data that `minicbor_serde::Serializer` writes.
//!
//! The generic methods here are compiled once for each of the library OS's types, so they leave the work to functions
//! that are not inlined. Decision 33 in `docs/internals/decisions/` compares this with `minicbor_serde::Deserializer`.

use minicbor::Decoder;
use minicbor::data::Type;
use minicbor::decode::{Decode, Error as CborError};
use serde::de::{self, DeserializeSeed, Visitor};
use std::fmt;
use std::ops::RangeInclusive;

/// Ends an array or a map of indefinite length (RFC 8949, 3.2.1).
const BREAK: u8 = 0xff;
/// The initial bytes of the text strings whose length is part of that byte (RFC 8949, appendix B).
const SHORT_TEXT: RangeInclusive<u8> = 0x60..=0x77;

/// Decodes the data item at the start of `encoded`. Fails if it is not CBOR, or does not fit `T`.
pub fn from_slice<'de, T: de::Deserialize<'de>>(encoded: &'de [u8]) -> Result<T, Error> {
    T::deserialize(&mut Deserializer(Decoder::new(encoded)))
}

/// Why data cannot be decoded. The box keeps each `Result` small.
#[derive(Debug)]
pub struct Error(Box<CborError>);

impl From<CborError> for Error {
    #[cold]
    #[inline(never)]
    fn from(error: CborError) -> Self {
        Self(Box::new(error))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl std::error::Error for Error {}

impl de::Error for Error {
    #[cold]
    #[inline(never)]
    fn custom<T: fmt::Display>(message: T) -> Self {
        CborError::message(message).into()
    }
}

struct Deserializer<'de>(Decoder<'de>);

impl<'de> Deserializer<'de> {
    #[inline(never)]
    fn read<T: Decode<'de, ()>>(&mut self) -> Result<T, Error> {
        Ok(self.0.decode()?)
    }

    #[inline(never)]
    fn read_bytes(&mut self) -> Result<&'de [u8], Error> {
        Ok(self.0.bytes()?)
    }

    /// Reads the name of a field or a variant. It is only compared with known names, so it need not be valid UTF-8.
    #[inline(never)]
    fn read_name(&mut self) -> Result<&'de [u8], Error> {
        let position = self.0.position();
        if let Some([initial, rest @ ..]) = self.0.input().get(position..)
            && SHORT_TEXT.contains(initial)
            && let Some(name) = rest.get(..usize::from(initial - SHORT_TEXT.start()))
        {
            self.0.set_position(position + 1 + name.len());
            return Ok(name);
        }
        Ok(self.0.str()?.as_bytes())
    }

    #[inline(never)]
    fn skip(&mut self) -> Result<(), Error> {
        Ok(self.0.skip()?)
    }

    /// Returns whether the next item is `null`, and then skips it.
    #[inline(never)]
    fn skip_null(&mut self) -> Result<bool, Error> {
        if self.0.datatype()? != Type::Null {
            return Ok(false);
        }
        self.0.null()?;
        Ok(true)
    }

    #[inline(never)]
    fn start_array(&mut self) -> Result<Items<'_, 'de>, Error> {
        let remaining = self.0.array()?;
        Ok(Items { deserializer: self, remaining })
    }

    #[inline(never)]
    fn start_tuple(&mut self, len: usize) -> Result<Items<'_, 'de>, Error> {
        let position = self.0.position();
        let items = self.start_array()?;
        if items.remaining != Some(len as u64) {
            return Err(CborError::message(format_args!("expected {len} elements")).at(position).into());
        }
        Ok(items)
    }

    #[inline(never)]
    fn start_map(&mut self) -> Result<Items<'_, 'de>, Error> {
        let remaining = self.0.map()?;
        Ok(Items { deserializer: self, remaining })
    }

    /// A variant is its name, or a map from its name to its content.
    #[inline(never)]
    fn start_variant(&mut self) -> Result<(), Error> {
        let position = self.0.position();
        if self.0.datatype()? == Type::Map && self.0.map()? != Some(1) {
            return Err(CborError::message("expected a map with one entry").at(position).into());
        }
        Ok(())
    }
}

/// Calls a large method of a visitor. The compiler would otherwise inline it into each function through which `serde`
/// reaches it, and optimise it again there.
fn call_without_inlining<V, A, T>(method: fn(V, A) -> T, visitor: V, argument: A) -> T {
    std::hint::black_box(method)(visitor, argument)
}

/// Defines methods that read one value, and pass it to a method of the visitor.
macro_rules! read_and_visit {
    ($($method:ident => $visit:ident,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(self.read()?)
        }
    )*};
}

impl<'de> de::Deserializer<'de> for &mut Deserializer<'de> {
    type Error = Error;

    read_and_visit! {
        deserialize_bool => visit_bool,
        deserialize_i8 => visit_i8,
        deserialize_i16 => visit_i16,
        deserialize_i32 => visit_i32,
        deserialize_i64 => visit_i64,
        deserialize_i128 => visit_i128,
        deserialize_u8 => visit_u8,
        deserialize_u16 => visit_u16,
        deserialize_u32 => visit_u32,
        deserialize_u64 => visit_u64,
        deserialize_u128 => visit_u128,
        deserialize_f32 => visit_f32,
        deserialize_f64 => visit_f64,
        deserialize_char => visit_char,
        deserialize_str => visit_borrowed_str,
        deserialize_string => visit_str,
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        call_without_inlining(V::visit_bytes, visitor, self.read_name()?)
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(de::Error::custom("untagged and flattened types are not supported"))
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_bytes(self.read_bytes()?)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.skip_null()? { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.read::<()>()?;
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        call_without_inlining(V::visit_seq, visitor, self.start_array()?)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        call_without_inlining(V::visit_seq, visitor, self.start_tuple(len)?)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        call_without_inlining(V::visit_map, visitor, self.start_map()?)
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.deserialize_map(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.start_variant()?;
        call_without_inlining(V::visit_enum, visitor, self)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.skip()?;
        visitor.visit_unit()
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The elements of an array, or the entries of a map.
struct Items<'a, 'de> {
    deserializer: &'a mut Deserializer<'de>,
    /// `None` if the length is indefinite.
    remaining: Option<u64>,
}

impl Items<'_, '_> {
    /// Returns whether another element or entry follows.
    #[inline(never)]
    fn advance(&mut self) -> bool {
        let decoder = &mut self.deserializer.0;
        match self.remaining {
            Some(0) => return false,
            Some(count) => self.remaining = Some(count - 1),
            None if decoder.input().get(decoder.position()) == Some(&BREAK) => {
                decoder.set_position(decoder.position() + 1);
                self.remaining = Some(0);
                return false;
            }
            None => {}
        }
        true
    }
}

impl<'de> de::SeqAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        if self.advance() { seed.deserialize(&mut *self.deserializer).map(Some) } else { Ok(None) }
    }

    fn size_hint(&self) -> Option<usize> {
        usize::try_from(self.remaining?).ok()
    }
}

impl<'de> de::MapAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_key_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(&mut *self.deserializer)
    }

    fn size_hint(&self) -> Option<usize> {
        de::SeqAccess::size_hint(self)
    }
}

impl<'de> de::EnumAccess<'de> for &mut Deserializer<'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Self), Error> {
        let variant = seed.deserialize(&mut *self)?;
        Ok((variant, self))
    }
}

impl<'de> de::VariantAccess<'de> for &mut Deserializer<'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        de::Deserializer::deserialize_tuple(self, len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        de::Deserializer::deserialize_map(self, visitor)
    }
}
