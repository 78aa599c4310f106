//! Memory usage, and the out-of-memory killer.
//!
//! Only the host knows which pages are in use, and two hosts may disagree. A syscall that reports usage therefore waits,
//! with all other threads, for a measurement that the primary makes and logs as an input. The primary also chooses the
//! victim when memory runs out, and says when memory is *short*. New kernel objects and buffers are then refused.
//!
//! Source: proc_meminfo(5), proc_pid_oom_score_adj(5); Linux, `Documentation/admin-guide/cgroup-v2.rst`.

use crate::abi::time::NS_PER_SECOND;
use crate::backend::{AddressSpaceId, TaskId};
use crate::kernel::Libos;
use crate::vma::PAGE;
use alloc::string::String;
use pollux_types::VirtTime;
use serde::{Deserialize, Serialize};

/// How often per second syscalls that are not mainly about memory may ask for a measurement, counting their retries.
const OPTIONAL_MEASUREMENTS_PER_SECOND: u32 = 16;
/// The `oom_score_adj` that exempts a process, and the number of units that equals the whole memory.
const OOM_SCORE_ADJ_MIN: i16 = -1000;

/// A request for a measurement of the machine's memory usage.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MemoryRequest {
    /// The address space whose resident size is also needed.
    pub space: Option<AddressSpaceId>,
}

/// The process that the out-of-memory killer has chosen.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OomVictim {
    /// All processes in this address space are killed.
    pub space: AddressSpaceId,
    /// The PID of the first of them.
    pub pid: u32,
    /// Its name (`comm`), which the guest controls.
    pub name: String,
}

/// The machine's memory in bytes.
pub(crate) struct MemorySummary {
    pub(crate) total: u64,
    /// Used by programs and their kernel objects, at the last measurement.
    pub(crate) programs: u64,
    /// Used by file data.
    pub(crate) files: u64,
    pub(crate) free: u64,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct MemoryState {
    request: Option<(TaskId, MemoryRequest)>,
    used_bytes: u64,
    /// For syscalls that report a peak, and for those that end one.
    pub(crate) reports: OptionalMeasurements,
    pub(crate) releases: OptionalMeasurements,
    is_short: bool,
}

/// Limits the rate of measurements that a syscall can do without.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct OptionalMeasurements {
    /// The current second of virtual time, and the measurements in it.
    second: u64,
    count: u32,
}

impl OptionalMeasurements {
    /// Returns whether a syscall may ask for a measurement now.
    pub(crate) fn take(&mut self, now: VirtTime) -> bool {
        let second = now.0 / NS_PER_SECOND;
        if second != self.second {
            *self = Self { second, count: 0 };
        }
        self.count = self.count.saturating_add(1);
        self.count <= OPTIONAL_MEASUREMENTS_PER_SECOND
    }
}

impl Libos {
    /// Returns the measurement that the guest waits for. No thread is scheduled until [`Libos::apply_measurement`].
    #[must_use]
    #[inline]
    pub fn memory_request(&self) -> Option<MemoryRequest> {
        self.memory.request.map(|(_, request)| request)
    }

    /// Schedules no thread until [`Libos::apply_measurement`] wakes `task`.
    pub(crate) fn request_measurement(&mut self, task: TaskId, space: Option<AddressSpaceId>) {
        // The thread of another CPU may have asked first. It asks again after this measurement.
        if let Some((earlier, _)) = self.memory.request.replace((task, MemoryRequest { space })) {
            self.wake_task(earlier);
        }
    }

    /// Completes the [`MemoryRequest`] with the bytes that count against the limit, and the resident size of its address space.
    pub fn apply_measurement(&mut self, used_bytes: u64, resident_bytes: u64) {
        let Some((id, request)) = self.memory.request.take() else { return };
        self.memory.used_bytes = used_bytes;
        if let Some(space) = request.space.and_then(|id| self.spaces.get_mut(&id)) {
            space.resident_bytes = resident_bytes;
            space.peak_resident_bytes = space.peak_resident_bytes.max(resident_bytes);
        }
        if let Some(task) = self.tasks.get_mut(&id) {
            task.progress.has_measurement = true;
            self.wake_task(id);
            self.run_queue.move_to_front(id);
        }
    }

    /// Adds the measurements of a process's address space to its usage. Call it before the usage is reported, and before the
    /// process leaves that address space.
    pub(crate) fn update_peak_resident_size(&mut self, pid: u32) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        if let Some(space) = self.spaces.get(&process.space)
            && process.exit_status.is_none()
        {
            process.usage.peak_resident_bytes = process.usage.peak_resident_bytes.max(space.peak_resident_bytes);
        }
    }

    /// Returns whether new kernel objects and buffers are refused.
    #[must_use]
    #[inline]
    pub fn is_memory_short(&self) -> bool {
        self.memory.is_short
    }

    /// Starts or ends that refusal. All replicas must call it at the same step.
    pub fn set_memory_short(&mut self, is_short: bool) {
        self.memory.is_short = is_short;
        self.limit_out_of_order_data();
    }

    pub(crate) fn memory_summary(&self) -> MemorySummary {
        let total = self.config.max_memory;
        let files = self.vfs.used_pages * PAGE;
        let programs = self.memory.used_bytes.saturating_sub(files).min(total);
        MemorySummary { total, programs, files, free: (total - programs).saturating_sub(files) }
    }

    /// Chooses the process with the largest resident size, adjusted by its `oom_score_adj`. Changes no state.
    pub fn choose_oom_victim(&self, resident_bytes: impl Fn(AddressSpaceId) -> u64) -> Option<OomVictim> {
        let unit = self.config.max_memory / u64::from(OOM_SCORE_ADJ_MIN.unsigned_abs());
        let victim = self.processes.values().filter(|process| !process.tasks.is_empty()).max_by_key(|process| {
            let score =
                i128::from(resident_bytes(process.space)) + i128::from(process.oom_score_adj) * i128::from(unit);
            (process.oom_score_adj != OOM_SCORE_ADJ_MIN, score)
        })?;
        let name = String::from_utf8_lossy(self.task_name(*victim.tasks.first()?)).into_owned();
        Some(OomVictim { space: victim.space, pid: victim.id, name })
    }
}
