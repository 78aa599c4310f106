//! Tests that a copy-on-write snapshot streams the state from the moment it began while the machine keeps running, and
//! that the stream can be restored incrementally.

use crate::harness;
use crate::harness::frames::udp_request;
use crate::harness::{NET, Random};
use pollux_codec::snapshot as container;
use pollux_machine::{
    CowSnapshot, HeapMemory, Inspect, Memory, MemorySource, Replayable, Restore, RestoreBuilder, SnapshotChunks,
};
use pollux_riscv::snapshot::SnapshotError;
use pollux_riscv::{Boot, Config, Machine, OnReset, RAM_BASE, RiscvMachine, StopReason};
use pollux_types::{GuestAddr, Input};
use std::cell::Cell;
use std::rc::Rc;

const REBOOT_GUEST: &[u8] = include_bytes!("../../../../guests/reboot/reboot.elf");
/// A loop that stores a changing value to every page of RAM from page 16 on.
const PAGE_WRITER: [u32; 8] = [
    0x00010297, // auipc t0, 0x10: start address
    0x007f0317, // auipc t1, 0x7f0: end address
    0x00001e37, // lui t3, 1: page size
    0x0072b023, // sd t2, 0(t0)
    0x00138393, // addi t2, t2, 1
    0x01c282b3, // add t0, t0, t3
    0xfe62eae3, // bltu t0, t1, -12
    0xfe5ff06f, // j -28: restart
];
const RAM_BYTES: u64 = 8 << 20;

fn page_writer_machine() -> RiscvMachine {
    let image: Vec<u8> = PAGE_WRITER.iter().flat_map(|word| word.to_le_bytes()).collect();
    let config = Config { ram_bytes: RAM_BYTES, ..Config::default() };
    let boot = Boot::Firmware { image: &image, kernel: None, initrd: None, command_line: "" };
    RiscvMachine::new(&config, boot).expect("create the machine")
}

fn run(machine: &mut RiscvMachine, steps: u64) {
    let until = machine.icount().after(steps);
    assert_eq!(machine.run(until), StopReason::Limit);
}

fn snapshot_size(machine: &mut RiscvMachine) -> u64 {
    machine.compute_snapshot_size(usize::MAX).expect("compute the snapshot size in one call")
}

/// Reads the rest of the snapshot stream.
fn read_remaining(machine: &mut RiscvMachine, max_pages: usize) -> Vec<u8> {
    let mut stream = Vec::new();
    while machine.read_snapshot(max_pages, &mut stream) {}
    stream
}

fn restore_streamed(bytes: &[u8], chunk: usize) -> Result<RiscvMachine, SnapshotError> {
    let mut builder = RiscvMachine::builder(Box::new(HeapMemory));
    bytes.chunks(chunk).try_for_each(|chunk| builder.push(chunk))?;
    builder.finish()
}

#[test]
fn cow_stream_equals_snapshot_despite_guest_writes() {
    let mut machine = page_writer_machine();
    let mut reference = page_writer_machine();
    for steps in [0, 1_000, 20_000, 33_333] {
        run(&mut machine, steps);
        let snapshot = machine.snapshot();
        machine.begin_snapshot();
        run(&mut machine, 2_000);
        while machine.compute_snapshot_size(100).is_none() {
            run(&mut machine, 500);
        }
        assert_eq!(snapshot_size(&mut machine), snapshot.len() as u64);
        let mut stream = Vec::new();
        while machine.read_snapshot(7, &mut stream) {
            run(&mut machine, 100);
        }
        assert!(stream == snapshot, "the stream differs from the snapshot after {steps} instructions");
        assert!(machine.snapshot() != snapshot, "the machine kept running");
        machine.discard_snapshot();
    }
    let until = machine.icount();
    reference.run(until);
    assert!(machine.snapshot() == reference.snapshot(), "taking a snapshot is not visible to the guest");
    assert_eq!(machine.digest().ram, reference.digest().ram);
}

#[test]
fn guest_keeps_serving_during_cow_snapshot() {
    let mut vm = harness::boot_busy_guest("");
    let snapshot = vm.machine.snapshot();
    vm.machine.begin_snapshot();
    vm.schedule_input(Input::Packet { slot: NET, frame: udp_request("GET 1 2\n") });
    assert!(vm.run_until(|vm| vm.frames.iter().any(|frame| frame.windows(3).any(|w| w == b"1 2"))));
    assert_eq!(snapshot_size(&mut vm.machine), snapshot.len() as u64);
    assert!(read_remaining(&mut vm.machine, 1) == snapshot);
}

#[test]
fn chunked_snapshot_round_trips() {
    let mut machine = harness::boot_busy_guest("").machine;
    let snapshot = machine.snapshot();
    let mut chunks = SnapshotChunks::new(&mut machine);
    assert_eq!(chunks.bytes(), snapshot.len() as u64);
    let mut builder = RiscvMachine::builder(Box::new(HeapMemory));
    let mut stream = Vec::new();
    for chunk in chunks.by_ref() {
        assert!(!chunk.is_empty() && chunk.len() <= (1 << 20) + 4096, "each chunk is non-empty and bounded in size");
        builder.push(&chunk).unwrap();
        stream.extend(chunk);
    }
    assert!(stream == snapshot);
    drop(chunks);
    assert_eq!(machine.snapshot_icount(), None, "dropping the iterator discards the snapshot");
    assert!(builder.finish().unwrap().snapshot() == snapshot);
    for chunk in [61, 4096, 100_003] {
        assert!(
            restore_streamed(&snapshot, chunk).unwrap().snapshot() == snapshot,
            "restoring in chunks of {chunk} bytes gives a different state"
        );
    }
}

#[test]
fn builder_rejects_truncated_corrupt_or_reordered_stream() {
    let snapshot = harness::boot_busy_guest("").machine.snapshot();
    let mut random = Random(0xc07);
    for _ in 0..100 {
        let offset = random.below(snapshot.len() as u64) as usize;
        assert!(
            matches!(restore_streamed(&snapshot[..offset], 5_000), Err(SnapshotError::Container(_))),
            "{offset} bytes"
        );
        let mut corrupt = snapshot.clone();
        corrupt[offset] ^= 1 + random.below(255) as u8;
        assert!(restore_streamed(&corrupt, 5_000).is_err(), "byte {offset}");
    }
    assert!(restore_streamed(&[&snapshot[..], b"x"].concat(), 5_000).is_err());
    let mut sections = container::decode(&snapshot).unwrap();
    let last = sections.len() - 1;
    sections.swap(last, last - 1);
    let reordered = container::encode(sections.iter().copied());
    assert!(RiscvMachine::restore(&reordered).is_ok(), "a non-streaming restore accepts any order");
    assert!(restore_streamed(&reordered, 5_000).is_err());
    sections.remove(last - 1);
    let without_ram = container::encode(sections);
    assert_eq!(restore_streamed(&without_ram, 5_000).err(), Some(SnapshotError::Missing { kind: 0xff03 }));
}

#[test]
fn cow_snapshot_survives_reboots() {
    let config = Config { ram_bytes: RAM_BYTES, on_reset: OnReset::Restart, ..Config::default() };
    let boot = Boot::Kernel { image: REBOOT_GUEST, initrd: None, command_line: "" };
    let mut machine = RiscvMachine::new(&config, boot).expect("create the machine");
    let run_to_reboot = |machine: &mut RiscvMachine, reboots: u64| {
        for _ in 0..10_000 {
            if machine.reboot_count() >= reboots {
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
                    let slot = request.slot;
                    let request = request.request;
                    let data = vec![0; len];
                    let status = pollux_types::DiskStatus::Ok;
                    machine.apply(&Input::DiskDone { slot, request, status, data });
                }
            }
        }
        panic!("the guest did not reboot");
    };
    run_to_reboot(&mut machine, 1);
    let snapshot = machine.snapshot();
    machine.begin_snapshot();
    run_to_reboot(&mut machine, 3);
    assert_eq!(snapshot_size(&mut machine), snapshot.len() as u64);
    run_to_reboot(&mut machine, 4);
    assert!(read_remaining(&mut machine, 3) == snapshot);
    machine.discard_snapshot();
    run_to_reboot(&mut machine, 6);
}

#[test]
fn inspection_shows_state_at_snapshot_start() {
    let mut machine = page_writer_machine();
    assert!(!machine.inspect_memory(GuestAddr(RAM_BASE), &mut [0; 8]), "inspection fails without a snapshot");
    run(&mut machine, 50_000);
    let addr = GuestAddr(RAM_BASE + 0x20_0ffc);
    let mut at_snapshot = [0; 8];
    machine.ram().read(addr, &mut at_snapshot).expect("read guest RAM");
    let icount = machine.icount();
    let mut harts = machine.describe_hart(0);
    harts.push(("virtual_ns".into(), machine.time().0));
    machine.begin_snapshot();
    run(&mut machine, 50_000);
    let mut now = [0; 8];
    let mut inspected = [0; 8];
    machine.ram().read(addr, &mut now).expect("read guest RAM");
    assert!(machine.inspect_memory(addr, &mut inspected));
    assert!(
        inspected == at_snapshot && inspected != now,
        "at the snapshot: {at_snapshot:?}, inspected: {inspected:?}, now: {now:?}"
    );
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
    let boot = Boot::Kernel { image: REBOOT_GUEST, initrd: None, command_line: "" };
    let counts = Rc::new(Cell::new((0, 0)));
    let mut with_source =
        RiscvMachine::new_in(&config, boot, Box::new(CountingMemory(counts.clone()))).expect("create the machine");
    let mut with_heap = RiscvMachine::new(&config, boot).expect("create the machine");
    for machine in [&mut with_source, &mut with_heap] {
        while machine.reboot_count() < 2 && machine.icount().0 < 10_000_000 {
            machine.run(machine.icount().after(10_000));
            while machine.take_output().is_some() {}
        }
    }
    assert_eq!(
        (with_source.reboot_count(), counts.get()),
        (with_heap.reboot_count(), (with_heap.reboot_count() as usize + 1, with_heap.reboot_count() as usize))
    );
    assert!(with_source.snapshot() == with_heap.snapshot(), "the memory source does not affect the state");
    let mut builder = RiscvMachine::builder(Box::new(CountingMemory(counts.clone())));
    builder.push(&with_source.snapshot()).unwrap();
    assert!(builder.finish().unwrap().snapshot() == with_heap.snapshot());
}

struct NoMemory;

impl MemorySource for NoMemory {
    fn allocate(&mut self, _bytes: usize) -> Option<Memory> {
        None
    }
}

#[test]
fn builder_reports_out_of_memory() {
    let mut builder = RiscvMachine::builder(Box::new(NoMemory));
    let result = builder.push(&page_writer_machine().snapshot());
    assert_eq!(result, Err(SnapshotError::NoMemory { bytes: RAM_BYTES }));
}
