//! The entry point of the runner, and the encoding of the state that one runner passes to another.
//!
//! The encoding is CBOR (RFC 8949). Fields and variants are encoded by name. A runner thus reads the state of an earlier
//! one if each field that it has added has a default.
//!
//! The compiler generates the encoder and the decoder of all of the library OS's types in the crate that names the
//! format. They are larger than all of `pollux-worker`. In a crate of their own, a debug build need not optimise them.
#![cfg(target_arch = "x86_64")]
#![forbid(unsafe_code)]

pub mod decoder;

use pollux_worker::{Core, StateEncoding};
use serde::Serialize;
use std::io::{BufWriter, Write};

const BUFFER_BYTES: usize = 64 << 10;

/// The `main` function of the runner. Its arguments are the worker's index and the size of the root image.
pub fn main() -> ! {
    pollux_worker::run_worker(StateEncoding { encode, decode })
}

fn encode(core: &Core, writer: &mut dyn Write) -> Result<(), String> {
    let mut writer = BufWriter::with_capacity(BUFFER_BYTES, writer);
    let mut serializer = minicbor_serde::Serializer::new(minicbor::encode::write::Writer::new(&mut writer));
    core.serialize(&mut serializer).map_err(|error| error.to_string())?;
    writer.flush().map_err(|error| error.to_string())
}

fn decode(encoded: &[u8]) -> Result<Box<Core>, String> {
    decoder::from_slice(encoded).map_err(|error| error.to_string())
}
