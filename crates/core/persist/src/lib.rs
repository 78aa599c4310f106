//! Serialized state, kept separate from the runtime types.
//!
//! A snapshot section holds a *state*: a struct with a version in its name, defined in `state.rs` next to the
//! runtime type. The section's bytes are its fields in order, encoded with postcard. Adding, removing,
//! retyping or reordering a field requires a new struct and a new section version. `tests::states` in
//! `pollux-riscv` lists every state that was ever written.
//!
//! States are decoded field by field, so that an error can name the invalid field.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::{Clock, ClockRate, DiskOp, GuestAddr, Icount, VirtTime};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A runtime type that can be saved and restored.
pub trait Persist: Sized {
    /// The serializable form.
    type State;

    /// Returns the current state.
    fn save(&self) -> Self::State;

    /// Rebuilds the value from its state. The caller must validate the result.
    fn from_state(state: Self::State) -> Self;
}

/// A state that is read field by field.
pub trait Fields: Sized {
    /// The state's name and its fields, in order.
    const FIELDS: &'static str;

    /// Decodes the state at the start of `bytes` and returns it with the remaining bytes. On failure, returns
    /// the name of the invalid field.
    fn read(bytes: &[u8]) -> Result<(Self, &[u8]), &'static str>;
}

/// Pseudo field name for errors about bytes after the last field.
pub const TRAILING_BYTES: &str = "(trailing bytes)";
/// Pseudo field name for errors about fields that are inconsistent with each other or with the machine
/// config.
pub const INCONSISTENT: &str = "(inconsistent values)";
/// Pseudo field name for errors about the length of a list.
const LIST_LENGTH: &str = "(list length)";

/// Decodes one field and advances `bytes`.
///
/// Fails with `name`, and leaves `bytes` unchanged, if they do not start with a `T`.
pub fn field<'a, T: DeserializeOwned>(bytes: &mut &'a [u8], name: &'static str) -> Result<T, &'static str> {
    let (value, rest): (T, &'a [u8]) = postcard::take_from_bytes(bytes).map_err(|_| name)?;
    *bytes = rest;
    Ok(value)
}

impl<T: Fields> Fields for Vec<T> {
    const FIELDS: &'static str = T::FIELDS;

    fn read(mut bytes: &[u8]) -> Result<(Self, &[u8]), &'static str> {
        let count: usize = field(&mut bytes, LIST_LENGTH)?;
        let mut items = Self::new();
        for _ in 0..count {
            let (item, rest) = T::read(bytes)?;
            items.push(item);
            bytes = rest;
        }
        Ok((items, bytes))
    }
}

/// Serializes a state.
pub fn encode<T: Serialize>(state: &T) -> Vec<u8> {
    // Serialising plain data into a growing buffer cannot fail.
    postcard::to_allocvec(state).unwrap_or_default()
}

/// Decodes a state that fills all of `bytes`. On failure, returns the name of the invalid field.
pub fn decode<T: Fields>(bytes: &[u8]) -> Result<T, &'static str> {
    match T::read(bytes)? {
        (state, []) => Ok(state),
        _ => Err(TRAILING_BYTES),
    }
}

/// Implements `Fields` for a state struct.
#[macro_export]
macro_rules! reading {
    ($state:ident { $($field:ident: $type:ty),* }) => {
        impl $crate::Fields for $state {
            const FIELDS: &'static str =
                concat!(stringify!($state), ":", $(" ", stringify!($field), " ", stringify!($type), ";",)*);

            fn read(mut bytes: &[u8]) -> Result<(Self, &[u8]), &'static str> {
                $(let $field = $crate::field(&mut bytes, stringify!($field))?;)*
                Ok((Self { $($field),* }, bytes))
            }
        }
    };
}

/// Defines a state struct that has no runtime counterpart with the same fields.
#[macro_export]
macro_rules! fields {
    ($(#[$doc:meta])* $state:ident { $($field:ident: $type:ty),* $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
        pub struct $state {
            $(pub $field: $type,)*
        }

        $crate::reading!($state { $($field: $type),* });
    };
}

/// Defines the state struct of a runtime struct and implements `Persist`. Fails to compile if a field is not listed or
/// has a different type.
#[macro_export]
macro_rules! state {
    ($(#[$doc:meta])* $state:ident of $ty:ident { $($field:ident: $type:ty),* $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
        pub struct $state {
            $(pub $field: <$type as $crate::Persist>::State,)*
        }

        $crate::reading!($state { $($field: $type),* });

        impl $crate::Persist for $ty {
            type State = $state;

            fn save(&self) -> $state {
                let Self { $($field),* } = self;
                $state { $($field: <$type as $crate::Persist>::save($field)),* }
            }

            fn from_state(state: $state) -> Self {
                let $state { $($field),* } = state;
                Self { $($field: <$type as $crate::Persist>::from_state($field)),* }
            }
        }
    };
}

/// Implements `Persist` for types that are their own state.
macro_rules! impl_persist_as_self {
    ($($value:ty),* $(,)?) => {
        $(impl Persist for $value {
            type State = Self;

            fn save(&self) -> Self {
                Self::clone(self)
            }

            fn from_state(state: Self) -> Self {
                state
            }
        })*
    };
}

impl_persist_as_self!(bool, u8, u16, u32, u64, String, GuestAddr, Icount, VirtTime, ClockRate, DiskOp);

impl<T: Persist, const N: usize> Persist for [T; N] {
    type State = [T::State; N];

    fn save(&self) -> Self::State {
        core::array::from_fn(|index| self[index].save())
    }

    fn from_state(state: Self::State) -> Self {
        state.map(T::from_state)
    }
}

impl<T: Persist> Persist for Vec<T> {
    type State = Vec<T::State>;

    fn save(&self) -> Self::State {
        self.iter().map(T::save).collect()
    }

    fn from_state(state: Self::State) -> Self {
        state.into_iter().map(T::from_state).collect()
    }
}

impl<T: Persist> Persist for VecDeque<T> {
    type State = Vec<T::State>;

    fn save(&self) -> Self::State {
        self.iter().map(T::save).collect()
    }

    fn from_state(state: Self::State) -> Self {
        state.into_iter().map(T::from_state).collect()
    }
}

state!(
    /// The virtual clock, version 1.
    ClockV1 of Clock { base_icount: Icount, base: VirtTime, rate: ClockRate }
);
