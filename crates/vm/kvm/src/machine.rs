//! The machine: RAM, devices and saved state, and a VM in KVM from the first run on.
//!
//! Invariant: while the guest is not running, the fields hold its complete state, and only inputs and checkpoints
//! change it. KVM's clocks advance during a suspension, so KVM's state is read once, when the suspension begins.

use crate::board::{Board, Power};
use crate::boot::Boot;
use crate::checkpoint::Tracker;
use crate::config::{Config, Reboot};
use crate::cpu_model::{CpuModel, Host};
use crate::digest::PageHashes;
use crate::error::{BootError, HostError, cannot};
use crate::hardware::Hardware;
use crate::page_set::PageSet;
use crate::snapshot::Snapshot;
use crate::sys::ram::{OwnedRam, Ram};
use crate::vm::{Shared, Vm};
use pollux_machine::{Machine, MemorySource, Preempt, StopReason, TrackChanges};
use pollux_types::{ConsoleId, GuestAddr, Icount, Input, Output, SlotId, VirtTime};
use pollux_virtio::GuestMemory;
use std::cell::OnceCell;
use std::collections::VecDeque;
use std::sync::Arc;

/// An x86-64 VM. It is free-running: see [`Machine::is_free_running`].
pub struct KvmMachine {
    pub(crate) config: Config,
    pub(crate) model: CpuModel,
    /// An encoded [`Boot`] if the machine reboots in place, and otherwise empty.
    pub(crate) boot_files: Arc<Vec<u8>>,
    pub(crate) icount: Icount,
    pub(crate) time: VirtTime,
    /// KVM's state at the last suspension. `None` stands for the state at the kernel's entry point.
    pub(crate) hardware: Option<Hardware>,
    /// Outputs move here in batches, so that a fast guest cannot keep its host in `take_output`.
    pub(crate) outputs: VecDeque<Output>,
    /// The pages that may not be zero.
    pub(crate) written: PageSet,
    pub(crate) hashes: PageHashes,
    pub(crate) tracker: Tracker,
    /// A checkpoint that is being applied, and the offset of its next page.
    pub(crate) incoming: Option<(Vec<u8>, usize)>,
    pub(crate) snapshot: Option<Snapshot>,
    /// Whether the last run has ended at a reset. Only the next one reboots, so that observers can see the old memory.
    has_stopped_at_reset: bool,
    /// Set once the host is known to provide the CPU model.
    host: OnceCell<Host>,
    failure_handler: fn(&HostError),
    pub(crate) vm: Option<Vm>,
    pub(crate) shared: Arc<Shared>,
    /// Must be dropped last.
    pub(crate) ram: OwnedRam,
}

impl KvmMachine {
    /// Creates a machine at the kernel's entry point, with the CPU model of this host.
    ///
    /// Fails with `Config` if `config` is invalid or has more memory than the CPU can address, with `Memory` if the
    /// RAM cannot be allocated, with `Kernel` if the boot files cannot be loaded, and with `Host` if KVM cannot be
    /// used.
    pub fn new(config: &Config, boot: Boot<'_>, memory: Box<dyn MemorySource>) -> Result<Self, BootError> {
        let mut machine = Self::without_host(config, boot, memory)?;
        let host = Host::open()?;
        if config.ram_end() > 1 << host.model.address_bits() {
            return Err(BootError::Config("this host's CPU cannot address that much memory".into()));
        }
        machine.model = host.model.clone();
        machine.host = host.into();
        Ok(machine)
    }

    /// Creates a machine that has no CPU model yet.
    pub(crate) fn without_host(
        config: &Config,
        boot: Boot<'_>,
        memory: Box<dyn MemorySource>,
    ) -> Result<Self, BootError> {
        config.validate().map_err(BootError::Config)?;
        let mut machine = Self::allocate(config, memory).ok_or(BootError::Memory { bytes: config.ram_bytes })?;
        boot.load(config, &machine.ram).map_err(BootError::Kernel)?;
        if config.reboot != Reboot::NEVER {
            machine.boot_files = Arc::new(pollux_persist::encode(&boot));
        }
        Ok(machine)
    }

    /// Creates a machine with zeroed RAM from a valid config.
    pub(crate) fn allocate(config: &Config, memory: Box<dyn MemorySource>) -> Option<Self> {
        let ram = OwnedRam::allocate(config.ram_bytes as usize, memory)?;
        Some(Self {
            config: config.clone(),
            model: CpuModel::default(),
            boot_files: Arc::default(),
            icount: Icount(0),
            time: VirtTime(0),
            hardware: None,
            outputs: VecDeque::new(),
            written: PageSet::new(ram.pages()),
            hashes: PageHashes::new(ram.pages()),
            tracker: Tracker::new(ram.pages()),
            incoming: None,
            snapshot: None,
            has_stopped_at_reset: false,
            host: OnceCell::new(),
            failure_handler: |_| (),
            vm: None,
            shared: Arc::new(Shared::new(Board::new(config, ram.clone()))),
            ram,
        })
    }

    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Checks that this host has KVM, and can provide the machine's CPU features and TSC rate.
    ///
    /// Fails with a [`HostError`] that says what the host lacks. After one success, the host is not checked again.
    pub fn check_host(&self) -> Result<(), HostError> {
        self.host().map(drop)
    }

    fn host(&self) -> Result<&Host, HostError> {
        if let Some(host) = self.host.get() {
            return Ok(host);
        }
        let host = Host::open()?;
        host.check(&self.model)?;
        Ok(self.host.get_or_init(|| host))
    }

    /// Sets the function that asks for a call of [`Machine::run`], after an output, a reset or new room for input. It
    /// runs on confined threads: it may lock, allocate, read the clock and write to a descriptor, and must not block.
    pub fn set_waker(&mut self, waker: impl Fn() + Send + Sync + 'static) {
        *self.shared.waker() = Box::new(waker);
    }

    /// Sets a function that the caller's thread runs after KVM has failed, before any further output or state leaves the
    /// machine. A replica exits there, so that its backup takes over and does not receive the power-off.
    pub fn set_failure_handler(&mut self, handler: fn(&HostError)) {
        self.failure_handler = handler;
    }

    pub(crate) fn report_failure(&self) {
        if let Some(failure) = self.shared.failure.get() {
            (self.failure_handler)(failure);
        }
    }

    /// Returns why the machine has halted with [`crate::FAILURE_STATUS`] on this host.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.shared.failure.get().map(HostError::to_string)
    }

    /// Flips one bit (0 to 7) of the byte at `addr`, for fault injection. Does nothing outside RAM.
    pub fn flip_ram_bit(&mut self, addr: GuestAddr, bit: u8) {
        self.prepare_for_writes();
        let mut ram: &Ram = &self.ram;
        let mut byte = [0];
        let _ = ram.read(addr, &mut byte).and_then(|()| ram.write(addr, &[byte[0] ^ 1 << (bit & 7)]));
    }

    /// Returns whether the guest has requested a reboot, and still has the memory of its last boot.
    #[must_use]
    pub fn is_reboot_pending(&self) -> bool {
        self.power() == Power::Resetting && self.incoming.is_none()
    }

    /// Makes the checkpoint and the snapshot independent of RAM.
    fn prepare_for_writes(&mut self) {
        self.continue_capture(usize::MAX);
        self.detach_snapshot();
    }

    pub(crate) fn is_running(&self) -> bool {
        self.vm.as_ref().is_some_and(Vm::is_running)
    }

    fn power(&self) -> Power {
        self.shared.board().registers.power
    }

    /// Adds the pages that vCPUs and devices have written to every set that tracks them.
    pub(crate) fn collect_dirty_pages(&mut self) {
        if let Some(vm) = &self.vm {
            self.shared.or_halt(vm.bus.vm.sync_dirty_log().map_err(cannot("read the dirty log")));
        }
        for (index, bits) in self.ram.take_dirty() {
            for set in [&mut self.written, &mut self.hashes.stale, &mut self.tracker.dirty] {
                set.insert_word(index, bits);
            }
        }
    }

    pub(crate) fn create_vm(&self) -> Result<Vm, HostError> {
        Vm::new(self.host()?, &self.model, self.config.vcpus, self.ram.clone(), self.shared.clone(), self.time)
    }

    pub(crate) fn destroy_vm(&mut self) {
        if self.vm.is_some() {
            self.suspend();
            self.collect_dirty_pages();
            self.vm = None;
        }
    }

    fn reboot(&mut self) -> Result<(), HostError> {
        self.destroy_vm();
        let boot: Boot<'_> = postcard::from_bytes(&self.boot_files).map_err(cannot("read the boot files"))?;
        boot.load(&self.config, &self.ram).map_err(cannot("load the kernel"))?;
        self.hardware = None;
        if self.power() == Power::Resetting {
            self.shared.board().reboot();
        }
        Ok(())
    }

    fn resume(&mut self) -> Result<(), HostError> {
        self.prepare_for_writes();
        if self.power() == Power::Resetting {
            self.has_stopped_at_reset = !self.has_stopped_at_reset;
            if self.has_stopped_at_reset {
                self.shared.waker()();
                return Ok(());
            }
            self.reboot()?;
        }
        let vm = match &mut self.vm {
            Some(vm) => vm,
            None => {
                let vm = self.create_vm()?;
                vm.load(self.hardware.as_ref())?;
                self.vm.insert(vm)
            }
        };
        self.time = vm.bus.time();
        if vm.is_running() { Ok(()) } else { vm.resume() }
    }

    /// Calls `f` while the guest is suspended. A running guest continues afterwards.
    pub(crate) fn while_suspended<T>(&mut self, f: impl FnOnce(&mut Self) -> T) -> T {
        let was_running = self.is_running();
        self.suspend();
        self.collect_dirty_pages();
        let value = f(self);
        if was_running && self.power() == Power::On {
            let result = self.resume();
            self.shared.or_halt(result);
        }
        value
    }
}

impl Machine for KvmMachine {
    fn icount(&self) -> Icount {
        self.icount
    }

    fn time(&self) -> VirtTime {
        self.time
    }

    fn run(&mut self, until: Icount) -> StopReason {
        let may_run = until > self.icount;
        if may_run && self.power() != Power::Off {
            self.icount = self.icount.after(1);
            let result = self.resume();
            self.shared.or_halt(result);
        }
        let is_off = self.power() == Power::Off;
        if is_off {
            self.suspend();
        }
        self.outputs.append(&mut self.shared.board().outputs);
        match (self.outputs.is_empty(), is_off, may_run) {
            (false, ..) => StopReason::Output,
            (_, true, _) => StopReason::Halted,
            (.., true) => StopReason::Idle { wake: None },
            _ => StopReason::Limit,
        }
    }

    fn apply(&mut self, input: &Input) {
        if matches!(input, Input::Clock { .. } | Input::LinkUp { .. }) {
            return;
        }
        self.prepare_for_writes();
        let mut board = self.shared.board();
        board.apply(input);
        self.outputs.append(&mut board.outputs);
        let result = self.vm.as_ref().filter(|vm| vm.is_running()).map_or(Ok(()), |vm| vm.bus.update_irqs(&mut board));
        drop(board);
        self.shared.or_halt(result);
    }

    fn is_mid_step(&self) -> bool {
        self.incoming.is_some()
    }

    fn reboot_count(&self) -> u64 {
        self.shared.board().registers.reboots
    }

    fn take_output(&mut self) -> Option<Output> {
        self.report_failure();
        self.outputs.pop_front()
    }

    fn can_receive_packet(&self, slot: SlotId) -> bool {
        self.shared.board().can_receive_packet(slot)
    }

    fn console_capacity(&self, console: ConsoleId) -> usize {
        self.shared.board().console_capacity(console)
    }

    fn pending_requests(&self) -> Vec<Output> {
        self.shared.board().pending_requests()
    }

    fn is_free_running(&self) -> bool {
        true
    }

    fn suspend(&mut self) {
        if let Some(vm) = self.vm.as_mut().filter(|vm| vm.is_running()) {
            self.hardware = self.shared.or_halt(vm.suspend(&self.model));
            self.time = vm.bus.time();
        }
        self.outputs.append(&mut self.shared.board().outputs);
    }

    fn preemption(&self) -> Option<&dyn Preempt> {
        None
    }

    fn preemption_mut(&mut self) -> Option<&mut dyn Preempt> {
        None
    }
}
