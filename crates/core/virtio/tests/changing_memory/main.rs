//! Tests the devices with memory that a vCPU changes concurrently. `pollux-riscv` tests their function.

mod exercise;

use exercise::Access::{Fence, Read, Write};
use exercise::{ChangingMemory, exercise};
use pollux_types::Input;
use pollux_virtio::{DeviceConfig, mmio::Slot};
use xxhash_rust::xxh3::xxh3_64_with_seed;

#[test]
fn devices_survive_changing_memory() {
    let run = |seed| {
        let choices: Vec<_> = (0..128).flat_map(|index| xxh3_64_with_seed(&[index], seed).to_le_bytes()).collect();
        std::panic::catch_unwind(|| exercise(&choices)).unwrap_or_else(|_| panic!("seed {seed} fails"))
    };
    assert!((0..5000).map(run).sum::<usize>() > 5000, "too few requests are valid");
}

#[test]
fn chain_is_read_once_and_between_fences() {
    let mut memory = ChangingMemory::new(&[]);
    let mut slot = Slot::new(&DeviceConfig::Net { mac: [2; 6] });
    memory.start_driver(&mut slot);
    slot.handle_input(0, &Input::Packet { slot: 0, frame: vec![1; 60] }, &mut memory, &mut Default::default());
    let take = [Read(0x42), Fence, Read(0x44), Read(0), Read(14), Read(16)];
    let complete = [Write(0x1000), Write(0x84), Write(0x88), Fence, Write(0x82), Fence, Read(0x40)];
    assert_eq!(memory.accesses.take(), [&take[..], &complete].concat());
}
