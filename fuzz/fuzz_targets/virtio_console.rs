//! Fuzzes virtio-console with a hostile guest driver. `pollux_fuzz::guest` lists the invariants.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_fuzz::guest;
use pollux_riscv::DeviceConfig;

fuzz_target!(|bytes: &[u8]| {
    guest::run(bytes, DeviceConfig::Console, 2);
    guest::run(bytes, DeviceConfig::OrbitPort, 4);
});
