//! Recognizes the compilers whose generated code can get counters, by the symbols that their ELF files export.
//!
//! A counter is only the faster way to preempt such code. Code of an unrecognized compiler is preempted without one.

use crate::code::{Reader, elf};
use serde::{Deserialize, Serialize};

/// What has generated a process's code, as far as counters are concerned.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Generator {
    HotSpot,
    V8,
    DotNet,
}

/// The starts of symbol names, with the end of the previous name. Debuggers and native modules depend on these.
const SYMBOLS: [(&[u8], Generator); 5] = [
    (b"\0gHotSpotVMStructs\0", Generator::HotSpot),
    (b"\0coreclr_initialize\0", Generator::DotNet),
    (b"\0DotNetRuntimeInfo\0", Generator::DotNet),
    (b"\0_ZN2v87Isolate", Generator::V8),
    // Deno exports only Node-API.
    (b"\0napi_module_register\0", Generator::V8),
];
/// A compiler has more code than this. Smaller files, such as its native modules, import the same names.
pub(crate) const MIN_CODE_BYTES: u64 = 1 << 20;
const MAX_NAMES_BYTES: u64 = 16 << 20;
const CHUNK_BYTES: usize = 64 << 10;
/// Chunks overlap by more than the length of a name.
const OVERLAP_BYTES: usize = 32;

impl Generator {
    /// Returns the compiler that an ELF file contains.
    pub(crate) fn in_file(file: Reader) -> Option<Self> {
        let names = elf::dynamic_names(file)?;
        let end = names.end.min(names.start.saturating_add(MAX_NAMES_BYTES));
        let mut buffer = vec![0; CHUNK_BYTES];
        for offset in (names.start..end).step_by(CHUNK_BYTES - OVERLAP_BYTES) {
            let chunk = &mut buffer[..(end - offset).min(CHUNK_BYTES as u64) as usize];
            file(offset, chunk);
            for start in (0..chunk.len()).filter(|&index| chunk[index] == 0) {
                if let Some((_, generator)) = SYMBOLS.iter().find(|(name, _)| chunk[start..].starts_with(name)) {
                    return Some(*generator);
                }
            }
        }
        None
    }
}
