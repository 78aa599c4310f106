//! Tests the virtio devices with a host-side driver, for conformance and for invalid requests. Randomized
//! tests are in `hostile.rs`.

use crate::harness;

mod blk;
mod button;
mod console;
mod net;
mod qemu_drivers;
mod queue;
mod rng;
mod transport;

use pollux_riscv::DeviceConfig;

const DISK: u8 = 0;
const NET: u8 = 1;
const RNG: u8 = 2;
const CONSOLE_SLOT: u8 = 3;
const READ_ONLY_DISK: u8 = 4;
const EMPTY_SLOT: u8 = 7;
const BUTTON: u8 = 8;
const DISK_SECTORS: u64 = 100_000;
const MAC: [u8; 6] = [0x52, 0x54, 0, 1, 2, 3];

fn new_fixture() -> harness::driver::BoardFixture {
    let disk = |read_only| DeviceConfig::Block { bytes: DISK_SECTORS * 512, read_only, serial: "a serial".into() };
    harness::driver::BoardFixture::new(vec![
        disk(false),
        DeviceConfig::Net { mac: MAC },
        DeviceConfig::Rng,
        DeviceConfig::Console,
        disk(true),
    ])
}
