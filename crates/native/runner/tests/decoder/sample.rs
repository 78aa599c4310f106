//! A type with the shapes that a state has, for the tests and the fuzz target `runner`.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Unit;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Newtype(pub(crate) Option<i32>);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Pair(pub(crate) u16, pub(crate) i16);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Sample {
    UnitVariant,
    VariantWhoseNameHasMoreThan23Bytes,
    Unsigned(u8, u32, u64, u128),
    Signed(i8, i64, i128),
    Text(char, String),
    Bytes(#[serde(with = "serde_bytes")] Vec<u8>, #[serde(with = "serde_bytes")] [u8; 2]),
    Structs(Unit, Newtype, Pair),
    Standard(Range<u64>, Duration, SocketAddr, Result<(), bool>),
    Map(BTreeMap<u64, [u8; 2]>),
    Fields { required: u8, optional: Option<u8> },
}
