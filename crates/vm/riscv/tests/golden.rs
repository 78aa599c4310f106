//! Golden snapshots of a machine with I/O in flight and of one with a pending power button press. Every version must
//! still restore and run identically, and the newest must be written back byte for byte.
//!
//! This test fails if a section changes without a new version. To fix it, add the version and a reader for the old one,
//! append a directory to [`VERSION_DIRS`], and run `POLLUX_WRITE_GOLDEN=1 cargo test -p pollux-riscv golden::` to write
//! the missing files. Keep the old files.

use crate::harness;
use crate::harness::NET;
use crate::harness::frames::udp_request;
use pollux_codec::snapshot as container;
use pollux_machine::{HeapMemory, Replayable, Restore, RestoreBuilder};
use pollux_riscv::{Boot, Config, Machine, RiscvMachine, StopReason};
use pollux_types::{ClockRate, GuestAddr, Input};
use std::path::{Path, PathBuf};

/// Instructions that a restored machine executes before its digest is compared.
const STEPS: u64 = 200_000;

/// The directories under `tests/golden/`, newest last.
const VERSION_DIRS: [&str; 1] = ["v1"];

fn golden_path(dir: &str, file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(dir).join(file)
}

/// Creates a machine with a disk request in flight.
fn busy_machine() -> RiscvMachine {
    let mut vm = harness::boot_busy_guest("golden");
    vm.schedule_input(Input::Packet { slot: NET, frame: udp_request("GET 1 2\n") });
    vm.machine
}

/// A program that performs the (address, value) stores in the table after its code, up to address 0, and then
/// waits.
const STORE_LOOP: [u32; 10] = [
    0x0000_0297, // auipc t0, 0
    0x0282_8293, // addi t0, t0, 40: the table
    0x0002_e303, // lwu t1, 0(t0)
    0x0003_0a63, // beqz t1, 20
    0x0042_a383, // lw t2, 4(t0)
    0x0073_2023, // sw t2, 0(t1)
    0x0082_8293, // addi t0, t0, 8
    0xfedf_f06f, // j -20
    0x1050_0073, // wfi
    0xffdf_f06f, // j -4
];
/// The stores of a power button driver: accept VERSION_1, set up both queues, provide buffers for three of a
/// press's four events, and select the name. Registers as in virtio 1.2, 4.2.2.
const BUTTON_DRIVER_STORES: [(u32, u32); 31] = {
    const MMIO_BASE: u32 = 0x1000_9000;
    const TABLE: u32 = 0x8010_0000;
    const AVAIL: u32 = 0x8010_1000;
    const USED: u32 = 0x8010_2000;
    [
        (MMIO_BASE + 0x70, 3),
        (MMIO_BASE + 0x24, 1),
        (MMIO_BASE + 0x20, 1),
        (MMIO_BASE + 0x70, 11),
        // Three descriptors, each for a device-writable buffer of 8 bytes.
        (TABLE, 0x8010_3000),
        (TABLE + 8, 8),
        (TABLE + 12, 2),
        (TABLE + 16, 0x8010_3008),
        (TABLE + 24, 8),
        (TABLE + 28, 2),
        (TABLE + 32, 0x8010_3010),
        (TABLE + 40, 8),
        (TABLE + 44, 2),
        (AVAIL, 3 << 16),
        (AVAIL + 4, 1 << 16),
        (AVAIL + 8, 2),
        (MMIO_BASE + 0x38, 16),
        (MMIO_BASE + 0x80, TABLE),
        (MMIO_BASE + 0x90, AVAIL),
        (MMIO_BASE + 0xa0, USED),
        (MMIO_BASE + 0x44, 1),
        (MMIO_BASE + 0x30, 1),
        (MMIO_BASE + 0x38, 16),
        (MMIO_BASE + 0x80, TABLE + 0x4000),
        (MMIO_BASE + 0x90, AVAIL + 0x4000),
        (MMIO_BASE + 0xa0, USED + 0x4000),
        (MMIO_BASE + 0x44, 1),
        (MMIO_BASE + 0x70, 15),
        (MMIO_BASE + 0x50, 0),
        (MMIO_BASE + 0x100, 1),
        (0, 0),
    ]
};

/// Creates a machine that has delivered three of the four events of a button press.
fn button_machine() -> RiscvMachine {
    let stores = BUTTON_DRIVER_STORES.iter().flat_map(|(addr, value)| [*addr, *value]);
    let image: Vec<u8> = STORE_LOOP.into_iter().chain(stores).flat_map(u32::to_le_bytes).collect();
    let config = Config { ram_bytes: 4 << 20, ..Config::default() };
    let boot = Boot::Firmware { image: &image, kernel: None, initrd: None, command_line: "" };
    let mut machine = RiscvMachine::new(&config, boot).expect("create the machine");
    assert_eq!(machine.run(machine.icount().after(1_000)), StopReason::Idle { wake: None });
    machine.apply(&Input::PowerButton);
    let mut used_ring = [0; 4];
    machine.ram().read(GuestAddr(0x8010_2000), &mut used_ring).expect("read the used ring");
    assert_eq!(used_ring, [0, 0, 3, 0], "three events are delivered");
    machine
}

/// Runs the machine without external input, skipping idle time, and returns its digest as text.
fn digest_after_steps(mut machine: RiscvMachine) -> String {
    let until = machine.icount().after(STEPS);
    loop {
        match machine.run(until) {
            StopReason::Output => while machine.take_output().is_some() {},
            StopReason::Idle { wake: Some(time) } => machine.apply(&Input::Clock { time, rate: ClockRate::default() }),
            StopReason::Idle { wake: None } | StopReason::Limit | StopReason::Halted => break,
        }
    }
    format!("{:?} at {:?}", machine.digest(), machine.icount())
}

/// Returns the RAM part of a digest. Hart and device hashes depend on the state encoding, which differs
/// between versions.
fn ram_part(digest: &str) -> &str {
    digest.split_once("ram: ").map_or("", |(_, memory)| memory.trim())
}

/// Returns each section's kind, version and length. The RAM length is omitted, because it depends on the
/// guest.
fn section_summaries(snapshot: &[u8]) -> Vec<(u16, u16, usize)> {
    const RAM: u16 = 0xff03;
    let sections = container::decode(snapshot).expect("decode the snapshot");
    let summarize =
        |(kind, version, bytes): &(u16, u16, &[u8])| (*kind, *version, if *kind == RAM { 0 } else { bytes.len() });
    sections.iter().map(summarize).collect()
}

/// Creates a machine with non-trivial state.
type MachineBuilder = fn() -> RiscvMachine;

/// Writes missing golden files if `POLLUX_WRITE_GOLDEN` is set.
fn write_if_requested(build_machine: MachineBuilder, file: &Path, digest_file: &Path) {
    if std::env::var_os("POLLUX_WRITE_GOLDEN").is_none() || file.exists() {
        return;
    }
    let snapshot = build_machine().snapshot();
    let restored = RiscvMachine::restore(&snapshot).expect("restore the new snapshot");
    std::fs::create_dir_all(file.parent().expect("the path has a parent directory")).unwrap();
    std::fs::write(file, &snapshot).unwrap();
    std::fs::write(digest_file, digest_after_steps(restored) + "\n").unwrap();
}

/// Checks that this build writes the newest golden format, for both a restored and a fresh machine.
fn assert_format_unchanged(name: &str, build_machine: MachineBuilder, restored: &RiscvMachine, golden: &[u8]) {
    assert!(restored.snapshot() == golden, "{name}: a section changed without a new version");
    assert_eq!(
        section_summaries(&build_machine().snapshot()),
        section_summaries(golden),
        "{name}: a new version needs golden files in a new directory"
    );
}

#[test]
fn golden_snapshots_restore_and_format_is_unchanged() {
    let machines: [(&str, MachineBuilder); 2] = [("busy", busy_machine), ("button", button_machine)];
    for (dir, (name, build_machine)) in VERSION_DIRS.iter().flat_map(|dir| machines.map(|entry| (*dir, entry))) {
        let file = golden_path(dir, &format!("{name}.snapshot"));
        let digest_file = golden_path(dir, &format!("{name}.digest"));
        let is_newest = VERSION_DIRS.last() == Some(&dir);
        if is_newest {
            write_if_requested(build_machine, &file, &digest_file);
        }
        let golden = std::fs::read(&file).expect("read the golden snapshot");
        let restored = RiscvMachine::restore(&golden).expect("restore the golden snapshot");
        if is_newest {
            assert_format_unchanged(name, build_machine, &restored, &golden);
        }
        let mut builder = RiscvMachine::builder(Box::new(HeapMemory));
        golden.chunks(1_000).try_for_each(|chunk| builder.push(chunk)).expect("restore the snapshot as a stream");
        let streamed = builder.finish().unwrap();
        assert!(streamed.snapshot() == restored.snapshot(), "{dir}/{name}");
        let actual = digest_after_steps(restored);
        let expected = std::fs::read_to_string(digest_file).expect("read the golden digest");
        let comparable_part = if is_newest { str::trim } else { ram_part };
        assert_eq!(comparable_part(&actual), comparable_part(&expected), "{dir}/{name}");
    }
}
