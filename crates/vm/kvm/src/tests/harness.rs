//! A primary and its backup, with a disk, a network that reflects frames, and a console.

use crate::{Boot, Config, DeviceConfig, KvmMachine, Reboot, SnapshotError};
use pollux_machine::{
    HeapMemory, Machine, Replayable, Restore, RestoreBuilder, SnapshotChunks, StopReason, TrackChanges,
};
use pollux_types::{ConsoleId, DiskOp, DiskRequest, DiskStatus, Icount, Input, Output};
use std::time::{Duration, Instant};

pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn config(ram_bytes: u64) -> Config {
    let disk = DeviceConfig::Block { bytes: 1 << 20, read_only: false, serial: "test".into() };
    let devices = vec![disk, DeviceConfig::Net { mac: [2, 0, 0, 0, 0, 1] }, DeviceConfig::Rng];
    let reboot = Reboot { after_reset: true, after_panic: false };
    Config { ram_bytes, vcpus: 2, devices, rtc_base_ns: 1_800_000_000_000_000_000, reboot }
}

pub(super) fn restore(chunks: impl IntoIterator<Item: AsRef<[u8]>>) -> Result<KvmMachine, SnapshotError> {
    let mut builder = KvmMachine::builder(Box::new(HeapMemory));
    chunks.into_iter().try_for_each(|chunk| builder.push(chunk.as_ref()))?;
    builder.finish()
}

pub(super) fn copy(machine: &mut KvmMachine) -> KvmMachine {
    restore(SnapshotChunks::new(machine)).unwrap()
}

pub(super) fn read_changes(machine: &mut KvmMachine) -> Vec<u8> {
    let mut changes = Vec::new();
    while machine.read_changes(16, &mut changes) {}
    changes
}

pub(super) fn apply_changes(machine: &mut KvmMachine, changes: Vec<u8>) -> Result<(), String> {
    machine.begin_apply_changes(changes)?;
    while machine.continue_apply_changes(16) {}
    Ok(())
}

pub(super) fn hashes(machine: &mut KvmMachine) -> (u64, Vec<u64>, Vec<u64>) {
    let digest = machine.digest();
    (digest.ram, digest.harts, digest.devices)
}

/// A machine and the host side of its devices.
pub(super) struct Guest {
    pub(super) machine: KvmMachine,
    pub(super) disk: Vec<u8>,
    pub(super) console: String,
    /// While this is set, disk requests remain pending.
    pub(super) is_disk_stalled: bool,
    pub(super) exit: Option<Output>,
}

impl Guest {
    pub(super) fn boot(config: &Config, boot: Boot<'_>) -> Self {
        Self::new(KvmMachine::new(config, boot, Box::new(HeapMemory)).unwrap(), vec![0; 1 << 20])
    }

    pub(super) fn new(mut machine: KvmMachine, disk: Vec<u8>) -> Self {
        let thread = std::thread::current();
        let pending = machine.pending_requests();
        machine.set_waker(move || thread.unpark());
        let mut guest = Self { machine, disk, console: String::new(), is_disk_stalled: false, exit: None };
        for request in pending {
            guest.serve(request);
        }
        guest
    }

    fn serve(&mut self, output: Output) {
        let input = match output {
            Output::Console { bytes, .. } => return self.console.push_str(&String::from_utf8_lossy(&bytes)),
            Output::Packet { slot, frame } => Input::Packet { slot, frame },
            Output::EntropyWanted { slot, request, len } => {
                Input::Entropy { slot, request, bytes: vec![request as u8; len as usize] }
            }
            Output::Disk(_) if self.is_disk_stalled => return,
            Output::Disk(DiskRequest { slot, request, op }) => {
                let mut data = Vec::new();
                match op {
                    DiskOp::Read { offset, len } => data.extend(&self.disk[offset as usize..][..len as usize]),
                    DiskOp::Write { offset, data } => self.disk[offset as usize..][..data.len()].copy_from_slice(&data),
                    _ => {}
                }
                Input::DiskDone { slot, request, status: DiskStatus::Ok, data }
            }
            exit => return self.exit = Some(exit),
        };
        self.machine.apply(&input);
    }

    fn serve_outputs(&mut self) {
        while let Some(output) = self.machine.take_output() {
            self.serve(output);
        }
    }

    pub(super) fn send(&mut self, text: &str) {
        self.machine.apply(&Input::Console { console: ConsoleId::Uart, bytes: text.into() });
    }

    /// Runs until the condition holds. Returns false if the machine halts or the time ends first.
    pub(super) fn try_run_until(&mut self, timeout: Duration, condition: impl Fn(&Self) -> bool) -> bool {
        let deadline = Instant::now() + timeout;
        while !condition(self) && Instant::now() < deadline {
            match self.machine.run(Icount(u64::MAX)) {
                StopReason::Output => self.serve_outputs(),
                StopReason::Halted => break,
                _ => std::thread::park_timeout(Duration::from_millis(10)),
            }
        }
        condition(self)
    }

    #[track_caller]
    pub(super) fn run_until(&mut self, condition: impl Fn(&Self) -> bool) {
        assert!(
            self.try_run_until(TIMEOUT, condition),
            "{:?} {:?}\n{}",
            self.exit,
            self.machine.failure(),
            self.console
        );
    }

    pub(super) fn suspend(&mut self) {
        self.machine.suspend();
        self.serve_outputs();
    }

    /// Returns a new backup.
    pub(super) fn protect(&mut self) -> KvmMachine {
        self.suspend();
        self.machine.start_tracking();
        self.machine.page_encoder().unwrap().use_differences();
        copy(&mut self.machine)
    }

    /// Updates the backup, and leaves the guest suspended.
    pub(super) fn checkpoint(&mut self, backup: &mut KvmMachine) {
        self.suspend();
        self.machine.capture_changes();
        apply_changes(backup, read_changes(&mut self.machine)).unwrap();
        assert_eq!(hashes(&mut self.machine), hashes(backup));
    }

    /// Continues on the backup after a last checkpoint. The old primary becomes the backup.
    pub(super) fn switch_over(&mut self, mut backup: KvmMachine) -> KvmMachine {
        self.checkpoint(&mut backup);
        backup.start_tracking();
        let next = Self { console: self.console.clone(), ..Self::new(backup, std::mem::take(&mut self.disk)) };
        std::mem::replace(self, next).machine
    }
}
