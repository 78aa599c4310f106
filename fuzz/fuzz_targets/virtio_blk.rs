//! Fuzzes virtio-blk with a hostile guest driver. `pollux_fuzz::guest` lists the invariants.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_fuzz::guest::{self, DISK_BYTES};
use pollux_riscv::DeviceConfig;

fuzz_target!(|bytes: &[u8]| {
    // Use the top bit of the first byte, whose low bits select the initial ring size.
    let read_only = bytes.first().is_some_and(|byte| byte & 0x80 != 0);
    guest::run(bytes, DeviceConfig::Block { bytes: DISK_BYTES, read_only, serial: "fuzz".into() }, 1);
});
