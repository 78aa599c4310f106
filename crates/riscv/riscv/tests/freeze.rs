//! Tests that a copy-on-write snapshot streams the state at the freeze while the machine runs, and can be
//! restored incrementally.

use crate::world;
use crate::world::frames::udp;
use crate::world::{NET, Random};
use pollux_codec::snapshot as container;
use pollux_machine::{
    CowSnapshot, HeapMemory, Inspect, Memory, MemorySource, Replayable, Restore, RestoreBuilder, SnapshotChunks,
};
use pollux_riscv::snapshot::SnapshotError;
use pollux_riscv::{Boot, Computer, Config, Machine, OnReset, RAM_BASE, StopReason};
use pollux_types::{GuestAddr, Input};
use std::cell::Cell;
use std::rc::Rc;

const REBOOT: &[u8] = include_bytes!("../../../../guests/reboot/reboot.elf");
/// A loop that stores a changing value to every page of RAM from page 16 on.
const WRITER: [u32; 8] = [
    0x00010297, // auipc t0, 0x10: start address
    0x007f0317, // auipc t1, 0x7f0: end address
    0x00001e37, // lui t3, 1: a page
    0x0072b023, // sd t2, 0(t0)
    0x00138393, // addi t2, t2, 1
    0x01c282b3, // add t0, t0, t3
    0xfe62eae3, // bltu t0, t1, -12
    0xfe5ff06f, // j -28: again
];
const RAM_BYTES: u64 = 8 << 20;

fn writer() -> Computer {
    let image: Vec<u8> = WRITER.iter().flat_map(|word| word.to_le_bytes()).collect();
    let config = Config { ram_bytes: RAM_BYTES, ..Config::default() };
    let boot = Boot::Firmware { image: &image, kernel: None, initrd: None, command_line: "" };
    Computer::new(&config, boot).expect("a machine")
}

fn run(machine: &mut Computer, steps: u64) {
    let until = machine.icount().after(steps);
    assert_eq!(machine.run(until), StopReason::Limit);
}

fn frozen_size(machine: &mut Computer) -> u64 {
    machine.compute_snapshot_size(usize::MAX).expect("all of it")
}

/// Reads the rest of the snapshot stream.
fn read_remaining(machine: &mut Computer, max_pages: usize) -> Vec<u8> {
    let mut stream = Vec::new();
    while machine.read_snapshot(max_pages, &mut stream) {}
    stream
}

fn restore_streamed(bytes: &[u8], chunk: usize) -> Result<Computer, SnapshotError> {
    let mut builder = Computer::builder(Box::new(HeapMemory));
    bytes.chunks(chunk).try_for_each(|chunk| builder.push(chunk))?;
    builder.finish()
}

#[test]
fn frozen_stream_equals_snapshot_despite_guest_writes() {
    let (mut machine, mut undisturbed) = (writer(), writer());
    for steps in [0, 1_000, 20_000, 33_333] {
        run(&mut machine, steps);
        let snapshot = machine.snapshot();
        machine.begin_snapshot();
        run(&mut machine, 2_000);
        while machine.compute_snapshot_size(100).is_none() {
            run(&mut machine, 500);
        }
        assert_eq!(frozen_size(&mut machine), snapshot.len() as u64);
        let mut stream = Vec::new();
        while machine.read_snapshot(7, &mut stream) {
            run(&mut machine, 100);
        }
        assert!(stream == snapshot, "after {steps} steps");
        assert!(machine.snapshot() != snapshot, "the machine kept running");
        machine.discard_snapshot();
    }
    let until = machine.icount();
    undisturbed.run(until);
    assert!(machine.snapshot() == undisturbed.snapshot(), "freezing is not visible to the guest");
    assert_eq!(machine.digest().ram, undisturbed.digest().ram);
}

#[test]
fn busy_machine_keeps_serving_while_frozen() {
    let mut world = world::busy("");
    let snapshot = world.machine.snapshot();
    world.machine.begin_snapshot();
    world.send(Input::Packet { slot: NET, frame: udp("GET 1 2\n") });
    assert!(world.run_until(|world| world.frames.iter().any(|frame| frame.windows(3).any(|w| w == b"1 2"))));
    assert_eq!(frozen_size(&mut world.machine), snapshot.len() as u64);
    assert!(read_remaining(&mut world.machine, 1) == snapshot);
}

#[test]
fn chunked_snapshot_round_trips() {
    let mut machine = world::busy("").machine;
    let snapshot = machine.snapshot();
    let mut pieces = SnapshotChunks::new(&mut machine);
    assert_eq!(pieces.bytes(), snapshot.len() as u64);
    let mut builder = Computer::builder(Box::new(HeapMemory));
    let mut all = Vec::new();
    for chunk in pieces.by_ref() {
        assert!(!chunk.is_empty() && chunk.len() <= (1 << 20) + 4096, "bounded");
        builder.push(&chunk).unwrap();
        all.extend(chunk);
    }
    assert!(all == snapshot);
    drop(pieces);
    assert_eq!(machine.snapshot_icount(), None, "the image is released");
    assert!(builder.finish().unwrap().snapshot() == snapshot);
    for chunk in [61, 4096, 100_003] {
        assert!(restore_streamed(&snapshot, chunk).unwrap().snapshot() == snapshot, "in pieces of {chunk}");
    }
}

#[test]
fn builder_rejects_truncated_corrupt_or_reordered_stream() {
    let snapshot = world::busy("").machine.snapshot();
    let mut random = Random(0xc07);
    for _ in 0..100 {
        let cut = random.below(snapshot.len() as u64) as usize;
        assert!(matches!(restore_streamed(&snapshot[..cut], 5_000), Err(SnapshotError::Container(_))), "{cut} bytes");
        let mut damaged = snapshot.clone();
        damaged[cut] ^= 1 + random.below(255) as u8;
        assert!(restore_streamed(&damaged, 5_000).is_err(), "byte {cut}");
    }
    assert!(restore_streamed(&[&snapshot[..], b"x"].concat(), 5_000).is_err());
    let mut sections = container::decode(&snapshot).unwrap();
    let last = sections.len() - 1;
    sections.swap(last, last - 1);
    let shuffled = container::encode(sections.iter().copied());
    assert!(Computer::restore(&shuffled).is_ok(), "a non-streaming restore accepts any order");
    assert!(restore_streamed(&shuffled, 5_000).is_err());
    sections.remove(last - 1);
    let bare = container::encode(sections);
    assert_eq!(restore_streamed(&bare, 5_000).err(), Some(SnapshotError::Missing { kind: 0xff03 }));
}

#[test]
fn frozen_image_survives_reboots() {
    let config = Config { ram_bytes: RAM_BYTES, on_reset: OnReset::Restart, ..Config::default() };
    let boot = Boot::Kernel { image: REBOOT, initrd: None, command_line: "" };
    let mut machine = Computer::new(&config, boot).expect("a machine");
    let run_to_reboot = |machine: &mut Computer, restarts: u64| {
        for _ in 0..10_000 {
            if machine.reboot_count() >= restarts {
                return;
            }
            machine.run(machine.icount().after(1_000));
            while machine.take_output().is_some() {}
            for output in machine.pending_requests() {
                if let pollux_types::Output::Disk(request) = output {
                    let len = match request.op {
                        pollux_types::DiskOp::Read { len, .. } => len as usize,
                        _ => 0,
                    };
                    let (slot, request, data) = (request.slot, request.request, vec![0; len]);
                    let status = pollux_types::DiskStatus::Ok;
                    machine.apply(&Input::DiskDone { slot, request, status, data });
                }
            }
        }
        panic!("it does not reboot");
    };
    run_to_reboot(&mut machine, 1);
    let snapshot = machine.snapshot();
    machine.begin_snapshot();
    run_to_reboot(&mut machine, 3);
    assert_eq!(frozen_size(&mut machine), snapshot.len() as u64);
    run_to_reboot(&mut machine, 4);
    assert!(read_remaining(&mut machine, 3) == snapshot);
    machine.discard_snapshot();
    run_to_reboot(&mut machine, 6);
}

#[test]
fn inspection_shows_state_at_freeze() {
    let mut machine = writer();
    assert!(!machine.inspect_memory(GuestAddr(RAM_BASE), &mut [0; 8]), "there is no image");
    run(&mut machine, 50_000);
    let addr = GuestAddr(RAM_BASE + 0x20_0ffc);
    let mut at_freeze = [0; 8];
    machine.ram().read(addr, &mut at_freeze).expect("RAM");
    let (icount, mut harts) = (machine.icount(), machine.describe_hart(0));
    harts.push(("virtual_ns".into(), machine.time().0));
    machine.begin_snapshot();
    run(&mut machine, 50_000);
    let (mut now, mut inspected) = ([0; 8], [0; 8]);
    machine.ram().read(addr, &mut now).expect("RAM");
    assert!(machine.inspect_memory(addr, &mut inspected));
    assert!(inspected == at_freeze && inspected != now, "{at_freeze:?} then, {inspected:?} seen, {now:?} now");
    assert_eq!((machine.snapshot_icount(), machine.inspect_harts()), (Some(icount), vec![harts]));
    let names: Vec<_> = machine.inspect_devices().iter().map(|device| device.name).collect();
    assert_eq!(names, ["clint", "plic", "uart", "rtc", "board", "virtio"]);
    assert!(!machine.inspect_memory(GuestAddr(RAM_BASE + RAM_BYTES - 4), &mut inspected), "the range ends outside RAM");
    while machine.read_snapshot(100, &mut Vec::new()) {}
    assert!(!machine.inspect_memory(addr, &mut inspected), "streamed pages are released");
}

/// A memory source that counts allocations and releases.
struct CountingMemory(Rc<Cell<(usize, usize)>>);

impl MemorySource for CountingMemory {
    fn allocate(&mut self, bytes: usize) -> Option<Memory> {
        let (allocated, released) = self.0.get();
        self.0.set((allocated + 1, released));
        Some(Memory::Borrowed(Box::leak(vec![0; bytes].into_boxed_slice())))
    }

    fn release(&mut self, memory: Memory) {
        assert_eq!(memory.len() as u64, RAM_BYTES);
        let (allocated, released) = self.0.get();
        self.0.set((allocated, released + 1));
    }
}

#[test]
fn host_memory_is_released_on_reboot() {
    let config = Config { ram_bytes: RAM_BYTES, on_reset: OnReset::Restart, ..Config::default() };
    let boot = Boot::Kernel { image: REBOOT, initrd: None, command_line: "" };
    let counts = Rc::new(Cell::new((0, 0)));
    let mut lent = Computer::new_in(&config, boot, Box::new(CountingMemory(counts.clone()))).expect("a machine");
    let mut own = Computer::new(&config, boot).expect("a machine");
    for machine in [&mut lent, &mut own] {
        while machine.reboot_count() < 2 && machine.icount().0 < 10_000_000 {
            machine.run(machine.icount().after(10_000));
            while machine.take_output().is_some() {}
        }
    }
    assert_eq!(
        (lent.reboot_count(), counts.get()),
        (own.reboot_count(), (own.reboot_count() as usize + 1, own.reboot_count() as usize))
    );
    assert!(lent.snapshot() == own.snapshot(), "the memory source does not affect the state");
    let mut builder = Computer::builder(Box::new(CountingMemory(counts.clone())));
    builder.push(&lent.snapshot()).unwrap();
    assert!(builder.finish().unwrap().snapshot() == own.snapshot());
}

struct NoMemory;

impl MemorySource for NoMemory {
    fn allocate(&mut self, _bytes: usize) -> Option<Memory> {
        None
    }
}

#[test]
fn builder_reports_out_of_memory() {
    let mut builder = Computer::builder(Box::new(NoMemory));
    let refused = builder.push(&writer().snapshot());
    assert_eq!(refused, Err(SnapshotError::NoMemory { bytes: RAM_BYTES }));
}
