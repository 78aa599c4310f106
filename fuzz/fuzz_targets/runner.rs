//! Fuzzes parsing a runner's ELF file, which the launcher does before it is confined, the requests to a runner, and the
//! decoder of a runner's state.
#![no_main]

// The crate `pollux-runner` would also compile the decoder for all of the library OS's types.
#[path = "../../crates/native/runner/src/decoder.rs"]
mod decoder;
#[path = "../../crates/native/runner/tests/decoder/sample.rs"]
mod sample;

use sample::Sample;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    pollux_native::fuzz_runner(bytes);
    let decoded = decoder::from_slice::<Vec<Sample>>(bytes);
    // Only this decoder accepts an unknown field whose name is not UTF-8.
    if let Ok(expected) = minicbor_serde::from_slice::<Vec<Sample>>(bytes) {
        assert_eq!(decoded.expect("the library has decoded it"), expected);
    }
});
