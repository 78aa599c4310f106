//! A VM in KVM, with one thread for each vCPU.
//!
//! Invariant: a thread owns its vCPU while the guest runs, and returns it only after `KVM_RUN` has failed with `EINTR`.
//! KVM completes a port or MMIO instruction at the next entry, so the registers are incomplete after any other exit.

use crate::board::{Board, Power, irq};
use crate::cpu_model::{CpuModel, Host};
use crate::error::{HostError, cannot};
use crate::hardware::Hardware;
use crate::sys::ram::{MappedVm, Ram};
use kvm_bindings::{
    KVM_CAP_ENFORCE_PV_FEATURE_CPUID, KVM_CAP_PMU_CAPABILITY, KVM_PIT_SPEAKER_DUMMY, kvm_enable_cap, kvm_pit_config,
};
use kvm_ioctls::{KvmRunWrapper, VcpuExit, VcpuFd, VmFd};
use pollux_types::{Output, VirtTime};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use vmm_sys_util::signal::{Killable, SIGRTMIN, register_signal_handler, unblock_signal};

/// The status of the [`Output::PowerOff`] with which a machine halts if KVM fails.
pub const FAILURE_STATUS: i32 = 125;
/// A vCPU waits after a device access while this many outputs are queued.
const MAX_QUEUED_OUTPUTS: usize = 1024;
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The guest is notified of a longer suspension, so that its watchdogs report no lockup.
const LONG_SUSPENSION: Duration = Duration::from_secs(1);
/// Three pages outside RAM, which Intel CPUs need for real mode.
const TSS_ADDRESS: usize = 0xfffb_d000;

/// What a machine shares with the threads of its VMs.
pub(crate) struct Shared {
    board: Mutex<Board>,
    waker: Mutex<Box<dyn Fn() + Send>>,
    pub(crate) failure: OnceLock<HostError>,
}

impl Shared {
    pub(crate) fn new(board: Board) -> Self {
        Self { board: Mutex::new(board), waker: Mutex::new(Box::new(|| ())), failure: OnceLock::new() }
    }

    pub(crate) fn board(&self) -> MutexGuard<'_, Board> {
        self.board.lock().expect("a device model has panicked")
    }

    pub(crate) fn waker(&self) -> MutexGuard<'_, Box<dyn Fn() + Send>> {
        self.waker.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Halts the machine if `result` is an error.
    pub(crate) fn or_halt<T>(&self, result: Result<T, HostError>) -> Option<T> {
        let halt = |error| {
            tracing::error!(%error, "the VM has failed");
            let _ = self.failure.set(error);
            self.board().shut_down(Output::PowerOff { status: FAILURE_STATUS });
            self.waker()();
        };
        result.map_err(halt).ok()
    }
}

/// Connects a VM to the board.
pub(crate) struct Bus {
    pub(crate) vm: MappedVm,
    shared: Arc<Shared>,
    is_stopping: AtomicBool,
    /// The levels that KVM has, with a bit for each line. It changes only under the board's lock.
    irq_levels: AtomicU32,
    created_at: (Instant, VirtTime),
}

impl Bus {
    pub(crate) fn time(&self) -> VirtTime {
        VirtTime(self.created_at.1.0.saturating_add(self.created_at.0.elapsed().as_nanos() as u64))
    }

    /// Passes the board's interrupts to KVM.
    pub(crate) fn update_irqs(&self, board: &mut Board) -> Result<(), HostError> {
        let set = |line, level| self.vm.fd.set_irq_line(line, level).map_err(cannot("set an interrupt line"));
        if board.take_serial_edge() {
            set(irq::SERIAL, true)?;
            set(irq::SERIAL, false)?;
        }
        let old = self.irq_levels.load(Ordering::Relaxed);
        for (line, level) in board.irq_levels().filter(|(line, level)| (old >> line & 1 == 1) != *level) {
            set(line, level)?;
            self.irq_levels.fetch_xor(1 << line, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns false if the guest has reset or powered off the machine.
    fn handle_exit(&self, exit: VcpuExit<'_>) -> Result<bool, HostError> {
        let mut board = self.shared.board();
        let had_outputs = !board.outputs.is_empty();
        match exit {
            _ if board.registers.power != Power::On => {}
            VcpuExit::IoIn(port, data) => board.read_port(port, data, || self.time().0),
            VcpuExit::IoOut(port, data) => board.write_port(port, data),
            VcpuExit::MmioRead(addr, data) => board.read_mmio(addr, data),
            VcpuExit::MmioWrite(addr, data) => board.write_mmio(addr, data),
            // A triple fault.
            VcpuExit::Shutdown => board.reset(),
            other => return Err(HostError::new("run a vCPU", format!("KVM has exited with {other:?}"))),
        }
        self.update_irqs(&mut board)?;
        let is_on = board.registers.power == Power::On;
        let mut queued = board.outputs.len();
        let must_wake = std::mem::take(&mut board.has_new_room) || !is_on || (queued > 0 && !had_outputs);
        drop(board);
        if must_wake {
            self.shared.waker()();
        }
        while queued >= MAX_QUEUED_OUTPUTS && !self.is_stopping.load(Ordering::SeqCst) {
            thread::park_timeout(QUEUE_POLL_INTERVAL);
            queued = self.shared.board().outputs.len();
        }
        Ok(is_on)
    }

    fn run_vcpu(&self, vcpu: &mut VcpuFd) -> Result<(), HostError> {
        loop {
            let continues = match vcpu.run() {
                Ok(exit) => self.handle_exit(exit)?,
                Err(error) if error.errno() == libc::EINTR => !self.is_stopping.load(Ordering::SeqCst),
                // Another vCPU has started this one.
                Err(error) if error.errno() == libc::EAGAIN => true,
                Err(error) => return Err(HostError::new("run a vCPU", error)),
            };
            if !continues {
                return Ok(());
            }
        }
    }
}

struct VcpuThread {
    handle: JoinHandle<()>,
    resume: SyncSender<VcpuFd>,
    stopped: Receiver<VcpuFd>,
    /// A second mapping of `kvm_run`, for `immediate_exit`.
    control: KvmRunWrapper,
}

impl VcpuThread {
    fn spawn(id: u32, vcpu: &VcpuFd, bus: Arc<Bus>) -> Result<Self, HostError> {
        let control = KvmRunWrapper::mmap_from_fd(vcpu, bus.vm.fd.run_size()).map_err(cannot("map a vCPU"))?;
        let (resume, resumed) = sync_channel(1);
        let (stop, stopped) = sync_channel(1);
        let main = move || {
            let setup = unblock_signal(SIGRTMIN()).map_err(cannot("unblock the stop signal"));
            let setup = setup.and_then(|()| crate::seccomp::confine());
            for mut vcpu in resumed {
                bus.shared.or_halt(setup.clone().and_then(|()| bus.run_vcpu(&mut vcpu)));
                let _ = stop.send(vcpu);
            }
        };
        let handle = thread::Builder::new().name(format!("vcpu{id}")).spawn(main).map_err(cannot("start a thread"))?;
        Ok(Self { handle, resume, stopped, control })
    }
}

/// The stop signal only has to interrupt `KVM_RUN`.
extern "C" fn ignore_signal(_: libc::c_int, _: *mut libc::siginfo_t, _: *mut libc::c_void) {}

fn capability(cap: u32) -> kvm_enable_cap {
    kvm_enable_cap { cap, args: [1, 0, 0, 0], ..Default::default() }
}

fn create_vm(host: &Host) -> Result<VmFd, kvm_ioctls::Error> {
    let vm = loop {
        match host.kvm.create_vm() {
            Err(error) if error.errno() == libc::EINTR => {}
            result => break result?,
        }
    };
    // Performance counters are not saved, and on AMD no CPUID bit hides them.
    if vm.check_extension_raw(KVM_CAP_PMU_CAPABILITY.into()) > 0 {
        vm.enable_cap(&capability(KVM_CAP_PMU_CAPABILITY))?;
    }
    vm.set_tss_address(TSS_ADDRESS)?;
    Ok(vm)
}

pub(crate) struct Vm {
    /// Empty while the guest runs.
    pub(crate) vcpus: Vec<VcpuFd>,
    threads: Vec<VcpuThread>,
    pub(crate) bus: Arc<Bus>,
    stopped_at: Instant,
}

impl Vm {
    /// Creates a stopped VM whose clock starts at `time`. [`Vm::load`] must follow.
    pub(crate) fn new(
        host: &Host,
        model: &CpuModel,
        vcpus: u32,
        ram: Arc<Ram>,
        shared: Arc<Shared>,
        time: VirtTime,
    ) -> Result<Self, HostError> {
        register_signal_handler(SIGRTMIN(), ignore_signal).map_err(cannot("handle the stop signal"))?;
        let vm = create_vm(host).and_then(|vm| MappedVm::new(vm, ram)).map_err(cannot("create a VM"))?;
        vm.fd.create_irq_chip().map_err(cannot("create the interrupt controllers"))?;
        let pit = kvm_pit_config { flags: KVM_PIT_SPEAKER_DUMMY, ..Default::default() };
        vm.fd.create_pit2(pit).map_err(cannot("create the PIT"))?;
        // Assume the opposite levels, so that the first update sets every line.
        let levels = shared.board().irq_levels().map(|(line, level)| u32::from(!level) << line).sum::<u32>();
        let now = Instant::now();
        let bus = Bus { vm, shared, is_stopping: true.into(), irq_levels: levels.into(), created_at: (now, time) };
        let mut this = Self { vcpus: Vec::new(), threads: Vec::new(), bus: Arc::new(bus), stopped_at: now };
        for id in 0..vcpus {
            let vcpu = this.bus.vm.fd.create_vcpu(id.into()).map_err(cannot("create a vCPU"))?;
            // KVM checks all other state against the CPUID, and forbids changing it after the first run.
            vcpu.set_cpuid2(&model.cpuid(id)?).map_err(cannot("set the CPU model"))?;
            vcpu.enable_cap(&capability(KVM_CAP_ENFORCE_PV_FEATURE_CPUID)).map_err(cannot("enforce the CPU model"))?;
            if model.tsc_khz != host.model.tsc_khz {
                vcpu.set_tsc_khz(model.tsc_khz).map_err(cannot("set the TSC rate"))?;
            }
            this.threads.push(VcpuThread::spawn(id, &vcpu, this.bus.clone())?);
            this.vcpus.push(vcpu);
        }
        Ok(this)
    }

    /// Loads saved state, or else the state at the kernel's entry point.
    pub(crate) fn load(&self, hardware: Option<&Hardware>) -> Result<(), HostError> {
        match hardware {
            Some(hardware) => hardware.load(&self.bus.vm.fd, &self.vcpus),
            None => crate::boot::set_entry_state(&self.vcpus),
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        !self.bus.is_stopping.load(Ordering::SeqCst)
    }

    /// Starts the vCPUs of a stopped VM.
    pub(crate) fn resume(&mut self) -> Result<(), HostError> {
        self.bus.update_irqs(&mut self.bus.shared.board())?;
        if self.stopped_at.elapsed() > LONG_SUSPENSION {
            // This fails if the guest does not use kvmclock.
            for vcpu in self.vcpus.iter() {
                _ = vcpu.kvmclock_ctrl();
            }
        }
        self.bus.is_stopping.store(false, Ordering::SeqCst);
        for (thread, mut vcpu) in self.threads.iter().zip(self.vcpus.drain(..)) {
            vcpu.set_kvm_immediate_exit(0);
            thread.resume.send(vcpu).expect("a vCPU thread has panicked");
        }
        Ok(())
    }

    fn stop(&mut self) {
        if self.bus.is_stopping.swap(true, Ordering::SeqCst) {
            return;
        }
        for thread in &mut self.threads {
            // The flag stops a thread that handles the signal outside `KVM_RUN`.
            thread.control.as_mut_ref().immediate_exit = 1;
            let _ = thread.handle.kill(SIGRTMIN());
        }
        self.vcpus.extend(self.threads.iter().filter_map(|thread| thread.stopped.recv().ok()));
        self.stopped_at = Instant::now();
    }

    /// Stops the vCPUs and reads KVM's state.
    pub(crate) fn suspend(&mut self, model: &CpuModel) -> Result<Hardware, HostError> {
        self.stop();
        assert_eq!(self.vcpus.len(), self.threads.len(), "a vCPU thread has panicked");
        Hardware::save(&self.bus.vm.fd, &self.vcpus, model)
    }
}

impl Drop for Vm {
    fn drop(&mut self) {
        self.stop();
        for VcpuThread { handle, resume, .. } in self.threads.drain(..) {
            drop(resume);
            let _ = handle.join();
        }
    }
}
