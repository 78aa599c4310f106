//! Booting, resets, the power button, snapshots and confinement.

use super::guest::{KERNEL, RAM_BYTES, boot};
use super::harness::{Guest, apply_changes, config, copy, hashes, read_changes, restore};
use crate::{Boot, Config, KvmMachine, Reboot};
use pollux_machine::{CowSnapshot, HeapMemory, Inspect, Machine, Memory, MemorySource, SnapshotChunks, TrackChanges};
use pollux_types::{GuestAddr, Input, Output};
use std::io::ErrorKind;
use std::panic::{AssertUnwindSafe, catch_unwind};

fn finish_snapshot(machine: &mut KvmMachine) -> KvmMachine {
    let size = std::iter::repeat_with(|| machine.compute_snapshot_size(3)).flatten().next();
    let mut bytes = Vec::new();
    while machine.read_snapshot(3, &mut bytes) {}
    assert_eq!(size, Some(bytes.len() as u64));
    restore(bytes.chunks(1001)).unwrap()
}

pub(super) fn guest_reboots_after_a_failover() {
    let mut guest = Guest::start("idle");
    for (reboots, command) in [(1, "!"), (2, "#")] {
        guest.fail_over();
        let backup = guest.protect();
        guest.send(command);
        guest.run_until(|guest| guest.machine.reboot_count() == reboots);
        guest.switch_over(backup);
        guest.advance();
    }
    let mut guest = Guest::boot(&Config { reboot: Reboot::NEVER, ..config(RAM_BYTES) }, boot("idle"));
    guest.advance();
    guest.send("!");
    guest.run_until(|guest| guest.exit == Some(Output::Reset));
}

pub(super) fn warm_reset_is_a_panic() {
    let mut guest = Guest::start("idle");
    guest.send("%!");
    guest.run_until(|guest| guest.exit == Some(Output::PowerOff { status: 1 }));
    let reboot = Reboot { after_reset: false, after_panic: true };
    let mut guest = Guest::boot(&Config { reboot, ..config(RAM_BYTES) }, boot("idle"));
    guest.advance();
    guest.fail_over();
    guest.send("%!");
    guest.run_until(|guest| guest.machine.is_reboot_pending());
    guest.run_until(|guest| guest.machine.reboot_count() == 1);
    guest.advance();
    guest.send("!");
    guest.run_until(|guest| guest.exit == Some(Output::Reset));
}

pub(super) fn power_button_survives_a_failover() {
    let mut guest = Guest::start("idle");
    guest.suspend();
    guest.machine.apply(&Input::PowerButton);
    guest.fail_over();
    guest.run_until(|guest| guest.exit == Some(Output::PowerOff { status: 0 }) && guest.console == "button");
}

pub(super) fn snapshot_shows_one_instant_of_a_running_guest() {
    let mut guest = Guest::start("load");
    guest.suspend();
    let expected = hashes(&mut guest.machine);
    let rounds = guest.rounds();
    guest.machine.begin_snapshot();
    guest.advance();
    let mut bytes = [0; 16];
    assert!(guest.machine.inspect_memory(GuestAddr(0x1ff8), &mut bytes));
    assert_eq!(bytes[8..], rounds[0].to_le_bytes());
    assert!(guest.machine.inspect_harts()[1].contains(&("lstar".into(), 0x820)));
    assert_eq!(hashes(&mut finish_snapshot(&mut guest.machine)), expected);
    // `tests/untrusted` needs a sample for each version of the format.
    if let Some(path) = std::env::var_os("POLLUX_KVM_SAMPLE") {
        std::fs::write(path, SnapshotChunks::new(&mut guest.machine).flatten().collect::<Vec<_>>()).unwrap();
    }
}

pub(super) fn vcpu_threads_are_confined() {
    let mut guest = Guest::boot(&config(RAM_BYTES), boot("storm"));
    let (sender, receiver) = std::sync::mpsc::channel();
    guest.machine.set_waker(move || {
        let errors = [std::fs::File::open("/dev/null").err(), std::os::unix::net::UnixDatagram::unbound().err()];
        let _ = sender.send(errors.map(|error| error.map(|error| error.kind())));
    });
    guest.advance();
    assert_eq!(receiver.try_recv(), Ok([Some(ErrorKind::PermissionDenied); 2]));
}

/// Memory that a snapshot cannot preserve by forking.
struct BorrowedMemory;

impl MemorySource for BorrowedMemory {
    fn allocate(&mut self, bytes: usize) -> Option<Memory> {
        Some(Memory::Borrowed(vec![0; bytes].leak()))
    }
}

#[test]
fn snapshot_of_a_backup_survives_checkpoints_and_a_takeover() {
    for memory in [Box::new(HeapMemory) as Box<dyn MemorySource>, Box::new(BorrowedMemory)] {
        let mut backup = KvmMachine::without_host(&config(RAM_BYTES), boot("idle"), memory).unwrap();
        let expected = hashes(&mut backup);
        let mut primary = copy(&mut backup);
        primary.start_tracking();
        backup.begin_snapshot();
        // The second capture must include the unread page of the first.
        for address in [0x7000, 0x20_0000] {
            primary.flip_ram_bit(GuestAddr(address), 0);
            primary.capture_changes();
        }
        apply_changes(&mut backup, read_changes(&mut primary)).unwrap();
        assert_eq!(hashes(&mut backup), hashes(&mut primary));
        backup.flip_ram_bit(GuestAddr(0x9000), 0);
        assert_ne!(hashes(&mut backup), hashes(&mut primary));
        assert_eq!(hashes(&mut finish_snapshot(&mut backup)), expected);
    }
}

#[test]
fn capture_in_batches_shows_one_instant() {
    let mut primary = KvmMachine::without_host(&config(RAM_BYTES), boot("idle"), Box::new(HeapMemory)).unwrap();
    let mut backup = copy(&mut primary);
    let mut changes = Vec::new();
    let write = |machine: &mut KvmMachine| {
        for page in 0..100 {
            machine.flip_ram_bit(GuestAddr(page << 12), 0);
        }
    };
    primary.start_tracking();
    write(&mut primary);
    primary.capture_changes();
    let expected = hashes(&mut primary);
    assert!(primary.read_changes(7, &mut changes) && primary.continue_capture(30));
    write(&mut primary);
    assert!(!primary.continue_capture(0));
    apply_changes(&mut backup, [changes, read_changes(&mut primary)].concat()).unwrap();
    assert_eq!(hashes(&mut backup), expected);
}

#[test]
fn bad_configs_and_boot_files_are_refused() {
    let valid = config(RAM_BYTES);
    let long_text = "x".repeat(2 << 20);
    for (config, boot, cause) in [
        (config(RAM_BYTES + 4096), boot(""), "multiple of 2 MiB"),
        (Config { vcpus: 0, ..valid.clone() }, boot(""), "number of CPUs"),
        (valid.clone(), Boot { kernel: &KERNEL[1..], ..boot("") }, "not a bzImage"),
        (valid.clone(), Boot { kernel: &KERNEL[..1000], ..boot("") }, "truncated"),
        (valid.clone(), Boot { initrd: Some(long_text.as_bytes()), ..boot("") }, "needs 19 MiB"),
        (valid.clone(), boot(&long_text), "command line"),
    ] {
        let error = KvmMachine::new(&config, boot, Box::new(HeapMemory)).err().unwrap().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn no_port_or_address_causes_a_panic() {
    use crate::config::VIRTIO_BASE;
    use pollux_virtio::GuestMemory;
    let machine = KvmMachine::without_host(&config(RAM_BYTES), boot(""), Box::new(HeapMemory)).unwrap();
    let mut board = machine.shared.board();
    let mut ram = &**machine.ram;
    for (len, value) in (0..=8).flat_map(|len| [0, 9, 0xff].map(|value| (len, value))) {
        let from = &[value; 8][..len];
        let to = &mut [0; 8][..len];
        for at in 0..=u16::MAX {
            board.write_port(at, from);
            board.read_port(at, to, || u64::MAX);
            board.write_mmio(VIRTIO_BASE - 8 + u64::from(at), from);
            board.read_mmio(VIRTIO_BASE - 8 + u64::from(at), to);
        }
        for at in (RAM_BYTES - 9..RAM_BYTES + 2).chain([4 << 30, u64::MAX]) {
            let results = [ram.write(GuestAddr(at), from).is_ok(), ram.read(GuestAddr(at), to).is_ok()];
            assert_eq!(results, [at <= RAM_BYTES - len as u64; 2]);
        }
    }
}

#[test]
fn failure_is_reported_before_outputs_and_checkpoints() {
    let mut machine = KvmMachine::without_host(&config(RAM_BYTES), boot(""), Box::new(HeapMemory)).unwrap();
    machine.set_failure_handler(|error| panic!("{error}"));
    // No host provides an empty CPU model.
    machine.run(pollux_types::Icount(1));
    assert!(catch_unwind(AssertUnwindSafe(|| machine.take_output())).is_err());
    assert!(catch_unwind(AssertUnwindSafe(|| machine.capture_changes())).is_err());
}
