//! What a backend asks and sets between the entry points: scheduling, memory, volumes and diagnostics.

use crate::abi::Regs;
use crate::backend::{AddressSpaceId, Backend, TaskId};
use crate::config::LibosConfig;
use crate::container::ContainerReport;
use crate::fs::volume::growth::GrowthRequest;
use crate::ids::Ino;
use crate::kernel::{Libos, NextAction};
use crate::limit_counts::{LimitCounts, LimitKind};
use crate::mm::usage::{MemoryRequest, OomVictim};
use crate::procfs::{all_cache_files, cpu_info, system_entries};
use crate::report::UnsupportedReport;
use crate::task::scheduler::Preemption;
use crate::task::thread::TaskState;
use crate::vma::{Backing, Vma};
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use linux_raw_sys::general::__NR_clock_nanosleep;
use pollux_types::{DiskStatus, RequestId, SlotId, VirtTime};

impl Libos {
    /// Returns whether `cpu` must call [`Libos::poll`] before it executes more guest code.
    #[must_use]
    pub fn is_interrupted(&self, cpu: usize) -> bool {
        self.tasks.cpus().is_interrupted(cpu) || self.is_exiting()
    }

    /// Returns whether all containers have exited. No task may make another syscall then.
    #[must_use]
    pub fn is_exiting(&self) -> bool {
        self.containers.exit_status().is_some()
    }

    /// Returns when the running thread must give way, or `None` if no other work waits.
    #[must_use]
    pub fn quantum_end(&self) -> Option<VirtTime> {
        self.has_pending_work().then(|| self.tasks.end_of_quantum())
    }

    /// Returns the CPU whose quantum ends first, or `None` if no work waits.
    #[must_use]
    pub fn next_preemption(&self) -> Option<Preemption> {
        if !self.has_pending_work() {
            return None;
        }
        self.tasks.first_preemption()
    }

    /// Returns the files that `space` maps, or `None` if any of its memory can change without its own threads.
    pub(crate) fn unchanging_files(&self, space: AddressSpaceId) -> Option<Vec<Ino>> {
        let is_object = |vma: &&Vma| matches!(vma.backing, Backing::Shared(..) | Backing::CopyOnWrite(..));
        let objects = self.memory.space(space)?.vmas.iter().map(|(_, vma)| vma).filter(is_object);
        let files: Vec<Ino> = objects.map(|vma| vma.file.map(|(ino, _)| ino)).collect::<Option<_>>()?;
        if files.iter().any(|&ino| self.fs.is_paged(ino)) || self.aio.may_write_to(space) {
            return None;
        }
        let is_writable = files.iter().any(|&ino| self.fs.vfs().usage.of(ino).may_write());
        (!is_writable).then_some(files)
    }

    /// Returns whether [`Libos::detach`] would let another thread run.
    #[must_use]
    pub fn should_detach(&self, now: VirtTime) -> bool {
        let Some((task, space)) =
            self.tasks.current_task().and_then(|task| Some((task, self.tasks.space_of_task(task)?)))
        else {
            return false;
        };
        // An alarm may be for another thread of the same process.
        let is_only_thread =
            self.tasks.process(self.tasks.process_of(task.0)).is_some_and(|process| process.tasks.len() == 1);
        let is_alarm_due = self.wake_time().is_some_and(|time| time <= now);
        (self.tasks.has_runnable() || (is_alarm_due && is_only_thread))
            && !self.tasks.is_awaited(&self.context, task)
            && !self.tasks.has_runnable_in(space)
            && !self.tasks.competes_with_other_priority(task)
            && self.unchanging_files(space).is_some()
    }

    /// Detaches the running thread, and schedules another. The backend keeps the thread's registers. Returns `None`,
    /// and changes nothing, if the thread shares memory that can change.
    pub fn detach(&mut self, regs: &mut Regs, backend: &mut dyn Backend) -> Option<NextAction> {
        let (task, space) = self.tasks.current_task().and_then(|task| Some((task, self.tasks.space_of_task(task)?)))?;
        let files = self.unchanging_files(space)?;
        self.context.now = self.context.now.max(backend.now());
        self.tasks.mark_detached(&self.context, task, space, files);
        *regs = Regs::default();
        self.tasks.deschedule(&self.context, regs, TaskState::Detached);
        Some(self.tick(regs, backend))
    }

    /// Changes the time of boot. As after `clock_settime` on Linux, absolute timers and sleeps follow the wall clock, and
    /// relative ones keep their duration.
    pub fn step_wall_clock(&mut self, epoch_ns: u64, now: VirtTime) {
        self.context.now = self.context.now.max(now);
        let before_ns = self.context.wall_clock();
        self.context.config.epoch_ns = epoch_ns;
        // They read the clock without the library OS.
        self.tasks.interrupt_other_cpus();
        self.timers.adjust_realtime_timers(&mut self.context, &self.tasks, before_ns);
        let sleep = u64::from(__NR_clock_nanosleep);
        let sleepers = self.tasks.all_tasks().filter(|task| task.blocked_syscall.is_some_and(|call| call.0 == sleep));
        for id in sleepers.map(|task| task.id).collect::<Vec<_>>() {
            self.tasks.wake_task(&mut self.context, id);
        }
        self.handle_events();
    }

    /// Returns whether new kernel objects and buffers are refused.
    #[must_use]
    #[inline]
    pub fn is_memory_short(&self) -> bool {
        self.context.is_memory_short
    }

    /// Starts or ends that refusal. All replicas must call it at the same step.
    pub fn set_memory_short(&mut self, is_short: bool) {
        self.context.is_memory_short = is_short;
        self.network.limit_out_of_order_data(&mut self.context);
        self.handle_events();
    }

    /// Fills `/proc/cpuinfo` and the caches' files in `/sys` from `cpuid`, which maps a leaf and a subleaf to `eax`, `ebx`,
    /// `ecx` and `edx`.
    pub fn describe_cpu(&mut self, cpuid: impl Fn(u32, u32) -> [u32; 4]) {
        self.system.set_cpu_info(cpu_info(self.context.config.cpus, |leaf| cpuid(leaf, 0)));
        let files = all_cache_files(self.context.config.cpus, cpuid);
        self.fs.add_system_files(&self.context, &system_entries(&files));
        self.system.add_files(files);
    }

    /// Returns the machine config.
    #[must_use]
    pub fn config(&self) -> &LibosConfig {
        &self.context.config
    }

    /// Returns the unsupported features that the guest has used.
    #[must_use]
    pub fn report(&self) -> &UnsupportedReport {
        self.diagnostics.unsupported()
    }

    /// Returns how often the guest has reached each limit.
    #[must_use]
    pub fn limit_counts(&self) -> &LimitCounts {
        self.diagnostics.limit_counts()
    }

    /// Counts that the guest has reached a limit of the backend.
    pub fn record_limit(&mut self, kind: LimitKind) {
        self.diagnostics.record_limit(kind);
    }

    /// Enables or disables `strace`-style syscall tracing.
    pub fn trace(&mut self, enabled: bool) {
        self.diagnostics.set_tracing(enabled);
    }

    /// Returns whether tracing is enabled.
    #[must_use]
    pub fn is_traced(&self) -> bool {
        self.diagnostics.is_tracing()
    }

    /// Takes the oldest trace line.
    pub fn take_trace(&mut self) -> Option<String> {
        self.diagnostics.take_trace()
    }

    /// Returns the next bytes of the deterministic random stream.
    pub fn random_bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = alloc::vec![0; len];
        self.system.fill_random(&mut bytes);
        bytes
    }

    /// Returns the next byte of that stream, without allocating.
    #[inline]
    pub fn random_byte(&mut self) -> u8 {
        let mut byte = [0];
        self.system.fill_random(&mut byte);
        byte[0]
    }

    /// Hashes counters and queues. Diverged replicas soon differ in this hash or in memory.
    #[must_use]
    pub fn state_hash(&self) -> u64 {
        let parts =
            [self.fs.hash_files(), self.context.syscall_count, self.context.now.0, self.system.random_position()];
        parts.iter().fold(self.tasks.hash_tasks(), |hash, part| hash.wrapping_mul(0x100_0000_01b3) ^ part)
    }

    /// Applies an [`pollux_types::Input::DiskDone`]. The data of a read goes straight into the cache.
    pub fn complete_disk_request(
        &mut self,
        slot: SlotId,
        request: RequestId,
        status: DiskStatus,
        data: &[u8],
        backend: &mut dyn Backend,
    ) {
        self.fs.complete_disk_request(&mut self.context, slot, request, status, data, backend);
        self.handle_events();
    }

    /// Extends the image of a volume to `image_bytes`. If that succeeds, a compaction sets `capacity`, in bytes. Files
    /// that exceed it stay, and cannot grow. It rewrites all metadata, even if `capacity` is 0 and so changes nothing.
    pub fn resize_volume(&mut self, slot: SlotId, capacity: u64, image_bytes: u64) {
        self.fs.resize_volume(&self.context, slot, capacity, image_bytes);
    }

    /// Returns an upper bound on the memory that holds data of volumes: the page cache, and the mapped files.
    #[must_use]
    pub fn cache_bytes(&self) -> u64 {
        self.fs.cache_bytes()
    }

    /// Sets by how many bytes the capacity of a volume may grow from now on.
    pub fn set_volume_headroom(&mut self, slot: SlotId, bytes: u64) {
        self.fs.set_volume_headroom(&mut self.context, slot, bytes);
        self.handle_events();
    }

    /// Returns what the backend must answer with [`Libos::resize_volume`] or [`Libos::set_volume_headroom`].
    #[must_use]
    pub fn growth_request(&self) -> Option<GrowthRequest> {
        self.fs.growth_request(&self.context)
    }

    /// Returns the memory of the mapped files that can be paged out, in bytes.
    #[must_use]
    pub fn paged_bytes(&self) -> u64 {
        self.fs.paged_bytes()
    }

    /// Returns the limit for [`Libos::paged_bytes`].
    #[must_use]
    pub fn paging_limit(&self) -> u64 {
        self.fs.paging_limit()
    }

    /// Sets that limit, in bytes. It takes effect at the next step.
    pub fn set_paging_limit(&mut self, bytes: u64) {
        self.fs.set_paging_limit(bytes);
    }

    /// Returns whether `range` lies in one executable mapping of anonymous memory, or of a file without a name.
    #[must_use]
    pub fn is_generated_code(&self, id: AddressSpaceId, range: Range<u64>) -> bool {
        self.memory.is_generated_code(&self.fs, id, range)
    }

    /// Returns the measurement that the guest waits for. No thread is scheduled until [`Libos::apply_measurement`].
    #[must_use]
    #[inline]
    pub fn memory_request(&self) -> Option<MemoryRequest> {
        self.memory.memory_request()
    }

    /// Completes the [`MemoryRequest`] with the bytes that count against the limit, and the resident size of its address space.
    pub fn apply_measurement(&mut self, used_bytes: u64, resident_bytes: u64) {
        self.memory.apply_measurement(&mut self.context, &mut self.tasks, used_bytes, resident_bytes);
        self.handle_events();
    }

    /// Chooses the process with the largest resident size, adjusted by its `oom_score_adj`. Changes no state.
    pub fn choose_oom_victim(&self, resident_bytes: impl Fn(AddressSpaceId) -> u64) -> Option<OomVictim> {
        self.memory.choose_oom_victim(&self.context, &self.tasks, resident_bytes)
    }

    /// Returns the state of each container.
    pub fn container_reports(&self) -> impl Iterator<Item = ContainerReport> {
        self.containers.container_reports()
    }

    /// Makes the following calls act for `cpu`. With `None`, they schedule no task.
    pub fn select_cpu(&mut self, cpu: Option<usize>) {
        self.tasks.select_cpu(cpu);
    }

    /// Returns the selected CPU.
    #[must_use]
    pub fn selected_cpu(&self) -> Option<usize> {
        self.tasks.selected_cpu()
    }

    /// Returns the task that runs on `cpu`.
    #[must_use]
    pub fn task_on(&self, cpu: usize) -> Option<TaskId> {
        self.tasks.task_on(cpu)
    }

    /// Returns the address space of a task.
    #[must_use]
    pub fn space_of_task(&self, task: TaskId) -> Option<AddressSpaceId> {
        self.tasks.space_of_task(task)
    }

    /// Returns a task's name (`comm`).
    #[must_use]
    pub fn task_name(&self, task: TaskId) -> &[u8] {
        self.tasks.task_name(task)
    }

    /// Returns the number of threads in all processes.
    #[must_use]
    pub fn thread_count(&self) -> usize {
        self.tasks.thread_count()
    }

    /// Returns the running task.
    #[must_use]
    #[inline]
    pub fn current_task(&self) -> Option<TaskId> {
        self.tasks.current_task()
    }

    /// Returns whether the running thread has not blocked for some milliseconds.
    #[must_use]
    pub fn is_cpu_bound(&self, now: VirtTime) -> bool {
        self.tasks.is_cpu_bound(now)
    }

    /// Returns whether `task` has an unblocked signal, or is detached and keeps another thread waiting.
    #[must_use]
    pub fn is_awaited(&self, task: TaskId) -> bool {
        self.tasks.is_awaited(&self.context, task)
    }

    /// Returns whether a thread of `space` has been detached since its last syscall. The memory of that address space
    /// differs between replicas.
    #[must_use]
    pub fn is_detached(&self, space: AddressSpaceId) -> bool {
        self.tasks.is_detached(space)
    }

    /// Returns whether the running thread has been detached since its last syscall.
    #[must_use]
    #[inline]
    pub fn is_current_detached(&self) -> bool {
        self.tasks.is_current_detached()
    }

    /// Makes a detached thread runnable at virtual time `now`. When it runs, the backend supplies its registers.
    pub fn attach(&mut self, id: TaskId, now: VirtTime) {
        self.tasks.attach(id, now);
    }

    /// Records that the position of `task` is known again: it has made a syscall, was preempted or is destroyed.
    pub fn end_detachment(&mut self, task: TaskId) {
        self.tasks.end_detachment(&mut self.context, task);
        self.handle_events();
    }

    /// Returns how many bytes of input the console can accept now.
    #[must_use]
    pub fn console_input_space(&self) -> usize {
        self.terminals.console_input_space()
    }
}
