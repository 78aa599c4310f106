//! Generates the fuzzing seeds that need a machine. Run `cargo run --release --example seeds` in `fuzz/`. The
//! other seeds are golden files and guest programs, which `.ci/fuzz` lists.

#[path = "../../tests/prng.rs"]
mod random;

use pollux_codec::snapshot;
use pollux_riscv::{Boot, Config, DeviceConfig, Machine, RiscvMachine, StopReason};
use pollux_types::{ClockRate, ConsoleId, DiskOp, DiskStatus, Icount, Input, Output};
use std::path::Path;

const TINY: &[u8] = include_bytes!("../../guests/tiny/tiny.elf");
/// `wfi` in a loop.
const IDLE: &[u8] = &[0x73, 0x00, 0x50, 0x10, 0x6f, 0xf0, 0xdf, 0xff];

fn config(harts: u32) -> Config {
    let devices = vec![
        DeviceConfig::Block { bytes: 1 << 20, read_only: false, serial: "tiny".into() },
        DeviceConfig::Net { mac: [2; 6] },
        DeviceConfig::Rng,
        DeviceConfig::Console,
    ];
    Config { ram_bytes: 8 << 20, harts, devices, rtc_base_ns: 1, ..Config::default() }
}

fn write_seed(target: &str, name: &str, bytes: &[u8]) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds").join(target);
    std::fs::create_dir_all(&directory).expect("create the seed directory");
    std::fs::write(directory.join(name), bytes).unwrap();
    println!("{target}/{name}: {} bytes", bytes.len());
}

/// Empties the RAM section, so that the seed is small and mutations hit device and CPU state.
fn without_ram(bytes: &[u8]) -> Vec<u8> {
    let sections = snapshot::decode(bytes).expect("decode the snapshot");
    let empty = |(kind, version, content)| (kind, version, if kind == 0xff03 { &[][..] } else { content });
    snapshot::encode(sections.into_iter().map(empty))
}

/// Runs the tiny guest, and responds to at most `responses` of its requests.
fn run(machine: &mut RiscvMachine, steps: u64, responses: usize) {
    let mut remaining_responses = responses;
    loop {
        match machine.run(Icount(steps)) {
            StopReason::Output => {
                while let Some(output) = machine.take_output() {
                    let input = match output {
                        Output::Disk(request) => {
                            let data = match request.op {
                                DiskOp::Read { len, .. } => vec![0; len as usize],
                                _ => Vec::new(),
                            };
                            let slot = request.slot;
                            let request = request.request;
                            Input::DiskDone { slot, request, status: DiskStatus::Ok, data }
                        }
                        Output::EntropyWanted { slot, request, len } => {
                            Input::Entropy { slot, request, bytes: vec![3; len as usize] }
                        }
                        _ => continue,
                    };
                    if remaining_responses > 0 {
                        remaining_responses -= 1;
                        machine.apply(&input);
                    }
                }
            }
            StopReason::Idle { wake: Some(time) } => {
                machine.apply(&Input::Clock { time, rate: ClockRate::default() });
                if machine.icount().0 >= steps || remaining_responses == 0 {
                    return;
                }
                remaining_responses -= 1;
            }
            _ => return,
        }
    }
}

/// Writes inputs for `guest::run`: the ring size, followed by actions.
fn virtio_seeds() {
    const LARGE: u8 = 8;
    // A read, a write and a flush, with a save and restore in between, and a response from the host.
    let request = |kind: u8, sector: u16| {
        let [low, high] = sector.to_le_bytes();
        vec![1, kind, 1, low, high, 0, 0x10, 0, 1, 2, 0]
    };
    let disk = [&[LARGE][..], &request(0, 3), &request(1, 3), &[12], &request(2, 0), &request(3, 0), &[2, 0, 0]];
    write_seed("virtio_blk", "requests", &disk.concat());
    let broken_rings = [4, 6, 0, 1, 0, 0x40, 0, 1, 0, 0, 2, 0x10, 0, 7, 0, 0, 8, 2, 0, 0, 12, 13, 2];
    // Descriptor chains on both queues, packets, console input, entropy and a reset.
    let chain = |ring: u8, readable: u8| [0, ring, 1, readable, 0x40, 1, 0x40, 1];
    let two_queue_actions =
        [&[LARGE][..], &chain(0, 0), &[3, 60, 0, 7], &chain(1, 2), &[4, 9, 0, 12], &chain(0, 0), &[13, 4]];
    write_seed("virtio_net", "chains", &two_queue_actions.concat());
    write_seed("virtio_console", "chains", &two_queue_actions.concat());
    let single_queue_chain = |readable: u8| [0, 1, readable, 0x40, 0, 0x40, 0];
    let rng = [
        &[LARGE][..],
        &single_queue_chain(0),
        &[2, 0, 0],
        &single_queue_chain(0),
        &[12, 5, 1, 2, 3, 4],
        &single_queue_chain(1),
    ];
    write_seed("virtio_rng", "chains", &rng.concat());
    for target in ["virtio_blk", "virtio_net", "virtio_console", "virtio_rng"] {
        write_seed(target, "tangle", &broken_rings);
    }
    // Write, read and save every device.
    let access_device = |device: u8| [device << 5, 4, 0, 0, 0x83, device << 5 | 4, 4, 0, 0, device << 5 | 7, 0, 0];
    let device_actions: Vec<u8> = (0..8).flat_map(access_device).collect();
    write_seed("devices", "all", &[&[1, 0, 0, 0, 0, 0, 0, 0, 0][..], &device_actions].concat());
}

/// Writes inputs for the target `switch`: actions of two guests, with frames as `packet` builds them.
fn switch_seeds() {
    const REGISTER_MAC: u8 = 15;
    const CONNECT: u8 = 11;
    let arp = [0, 4, 0, 0, 0];
    // A segment of the observed connection. Values below 0x60 select ACK, and values below 0x80 SYN-ACK.
    let segment = |flags: u8| [0, 0, 0, flags, 0, 0, 0, 0];
    let data = [0, 0, 0x10, 0, 200, 0, 0, 0, 0, 0];
    let fin = segment(0x91);
    let client = |selector: u8| [12, selector];
    let forward = [
        &[0][..],
        &arp,
        &[CONNECT, REGISTER_MAC, 0],
        &segment(0x60),
        &client(0),
        &segment(0),
        &data,
        &client(0x40),
        &client(0x80),
        &segment(0),
        &fin,
        &[REGISTER_MAC, 0],
        &segment(0),
    ];
    write_seed("switch", "forward", &forward.concat());
    // An outgoing connection: the guest's SYN, the handshake, data in both directions, and a close.
    let syn = [0, 0, 0x40, 0, 0, 0, 0, 0];
    let outbound = [
        &[0][..],
        &arp,
        &syn,
        &[REGISTER_MAC, 0],
        &segment(0),
        &data,
        &client(0),
        &[REGISTER_MAC, 0],
        &segment(0),
        &fin,
        &client(0xc0),
    ];
    write_seed("switch", "outward", &outbound.concat());
    let udp = |selector: u8| [0, 2, selector, 40, 0, 0, 0];
    let query = [0, 2, 2, 7, 1, b'v', 0, 0, 1, 0, 1, 0, 0];
    let actions = [&[0][..], &arp, &udp(0), &[14, 60, 0], &query, &[14, 9, 0], &[13, 0xff, 0xff], &udp(4)];
    write_seed("switch", "udp", &actions.concat());
    let dhcp =
        |selector: u8, options: &[u8]| [&[0, 3, selector, 1, options.len() as u8][..], options, &[5, 0]].concat();
    let actions =
        [&[0][..], &dhcp(0, &[55, 3, 1, 3, 6]), &dhcp(0x10, &[50, 4, 10, 0, 2, 15]), &dhcp(0x30, &[1, 12, 2, 65, 66])];
    write_seed("switch", "dhcp", &actions.concat());
    let ping = [0, 5, 0, 56, 0, 0, 0];
    let mac_move_actions =
        [&[0][..], &arp, &ping, &[0x80, 0x84, 0, 0, 0], &[0x80, 5, 0, 56, 0, 0, 0], &[10, 2, 9, 9, 0], &ping];
    write_seed("switch", "ping-and-move", &mac_move_actions.concat());
}

/// Writes enough random bytes for a complete program in each privilege mode.
fn jit_seeds() {
    for (name, selector, len) in
        [("machine", 0, 1500), ("supervisor", 4, 1500), ("user", 8, 1500), ("three-harts", 3, 700)]
    {
        let mut state = selector;
        let random = (0..len).map(|_| random::splitmix(&mut state) as u8);
        let bytes: Vec<u8> = std::iter::once(selector as u8).chain(random).collect();
        write_seed("jit", name, &bytes);
    }
}

/// Writes a snapshot of a native workload with one page of memory. Its metadata is the golden sample.
fn native_snapshot_seed() {
    let golden = include_str!("../../crates/native/native/tests/golden/v8/messages.txt");
    let sample = golden.lines().find_map(|line| line.strip_prefix("SnapshotMetadata ")).expect("find the sample");
    let (hex, _) = sample.split_once(' ').expect("find the sample's bytes");
    let byte_at = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("parse a byte");
    let metadata = Vec::from_iter((0..hex.len()).step_by(2).map(byte_at));
    let memory = [&[0; 8][..], &[1; 4096]].concat();
    // The kinds and versions are in `docs/internals/wire.md`.
    let sections = [(0x0112, 4, &metadata[..]), (0x0115, 1, b"runner"), (0x0103, 1, b"root"), (0x0113, 1, &memory)];
    write_seed("native_snapshot", "one-page", &snapshot::encode(sections));
}

/// Writes an ELF file whose only function is in `.eh_frame_hdr`, and has instructions that a native machine patches.
fn native_seed() {
    const TABLE: u32 = 176;
    const DESCRIPTION: u32 = 200;
    const CODE: u32 = 224;
    const END: u32 = 232;
    let mut file = vec![0; END as usize];
    let mut put = |offset: u32, words: &[u32]| {
        let bytes = Vec::from_iter(words.iter().flat_map(|word| word.to_le_bytes()));
        file[offset as usize..][..bytes.len()].copy_from_slice(&bytes);
    };
    put(0, &[0x464c_457f, 0x01_0102, 0, 0, 62 << 16 | 3, 1, CODE, 0, 64, 0, 0, 0, 0, 56 << 16 | 64, 2]);
    // `PT_LOAD` and `PT_GNU_EH_FRAME`.
    put(64, &[1, 5, 0, 0, 0, 0, 0, 0, END, 0, END]);
    put(120, &[0x6474_e550, 4, TABLE, 0, TABLE]);
    put(TABLE, &[0x3b03_1b01, 0, 1, CODE - TABLE, DESCRIPTION - TABLE]);
    put(DESCRIPTION, &[12, 0, CODE - DESCRIPTION - 8, END - CODE]);
    // `pause`, `cpuid`, `rdtsc`, `nop` and `ret`.
    put(CODE, &[0xa20f_90f3, 0xc390_310f]);
    assert!(pollux_worker::patched_positions(&file).0.contains(&u64::from(CODE + 1)));
    write_seed("native", "function", &file);
}

fn main() {
    native_seed();
    native_snapshot_seed();
    virtio_seeds();
    jit_seeds();
    switch_seeds();
    let idle = Boot::Kernel { image: IDLE, initrd: None, command_line: "" };
    let machine = RiscvMachine::new(&config(1), idle).expect("create the machine");
    write_seed("snapshot", "idle", &machine.snapshot());
    let firmware = Boot::Firmware { image: IDLE, kernel: None, initrd: None, command_line: "" };
    let mut machine = RiscvMachine::new(&config(2), firmware).expect("create the machine");
    machine.run(Icount(20));
    write_seed("snapshot", "firmware-two-harts", &without_ram(&machine.snapshot()));
    for (name, steps, responses) in
        [("tiny-starting", 40_000, 0), ("tiny-asking", 3_000_000, 1), ("tiny-ready", 9_000_000, 64)]
    {
        let tiny = Boot::Kernel { image: TINY, initrd: None, command_line: "" };
        let mut machine = RiscvMachine::new(&config(1), tiny).expect("create the machine");
        run(&mut machine, steps, responses);
        machine.apply(&Input::Packet { slot: 1, frame: vec![9; 60] });
        machine.apply(&Input::Console { console: ConsoleId::Uart, bytes: b"help".to_vec() });
        println!("{name}: {:?}, {} pending requests", machine.icount(), machine.pending_requests().len());
        write_seed("snapshot", name, &without_ram(&machine.snapshot()));
    }
    for (name, selector, program) in [("tiny-kernel", 0, TINY), ("flat-kernel", 1, IDLE), ("tiny-firmware", 4, TINY)] {
        write_seed("boot", name, &[&[selector], program].concat());
    }
    let mut linux = [0; 96];
    linux[8..16].copy_from_slice(&0x20_0000u64.to_le_bytes());
    linux[16..24].copy_from_slice(&0x1_0000u64.to_le_bytes());
    linux[56..60].copy_from_slice(b"RSC\x05");
    write_seed("boot", "linux-with-initrd", &[&[2], &linux[..], &[5; 96]].concat());
    write_seed("boot", "linux-under-firmware", &[&[6], &linux[..], &linux[..]].concat());
}
