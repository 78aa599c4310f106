//! Memory usage, and the out-of-memory killer.
//!
//! Only the host knows which pages are in use, and two hosts may disagree. A syscall that reports usage therefore waits,
//! with all other threads, for a measurement that the primary makes and logs as an input. The primary also chooses the
//! victim when memory runs out, and says when memory is *short*. New kernel objects and buffers are then refused.
//!
//! Source: proc_meminfo(5), proc_pid_oom_score_adj(5); Linux, `Documentation/admin-guide/cgroup-v2.rst`.

use crate::abi::time::NS_PER_SECOND;
use crate::backend::{AddressSpaceId, TaskId};
use crate::context::Context;
use crate::fs::FileSystem;
use crate::mm::Memory;
use crate::task::Tasks;
use crate::vma::{PAGE, Vma};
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
pub(crate) struct Measurements {
    request: Option<(TaskId, MemoryRequest)>,
    used_bytes: u64,
    /// For syscalls that report a peak, and for those that end one.
    reports: OptionalMeasurements,
    releases: OptionalMeasurements,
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

impl Memory {
    /// See [`crate::Libos::memory_request`].
    #[inline]
    pub(crate) fn memory_request(&self) -> Option<MemoryRequest> {
        self.measurements.request.map(|(_, request)| request)
    }

    /// Schedules no thread until [`crate::Libos::apply_measurement`] wakes `task`.
    pub(crate) fn request_measurement(
        &mut self,
        context: &mut Context,
        tasks: &mut Tasks,
        task: TaskId,
        space: Option<AddressSpaceId>,
    ) {
        // The thread of another CPU may have asked first. It asks again after this measurement.
        if let Some((earlier, _)) = self.measurements.request.replace((task, MemoryRequest { space })) {
            tasks.wake_task(context, earlier);
        }
    }

    /// See [`crate::Libos::apply_measurement`].
    pub(crate) fn apply_measurement(
        &mut self,
        context: &mut Context,
        tasks: &mut Tasks,
        used_bytes: u64,
        resident_bytes: u64,
    ) {
        let Some((id, request)) = self.measurements.request.take() else { return };
        self.measurements.used_bytes = used_bytes;
        if let Some(space) = request.space.and_then(|id| self.spaces.get_mut(&id)) {
            space.resident_bytes = resident_bytes;
            space.peak_resident_bytes = space.peak_resident_bytes.max(resident_bytes);
        }
        if let Some(task) = tasks.task_mut(id) {
            task.progress.has_measurement = true;
            tasks.wake_first(context, id);
        }
    }

    /// Adds the measurements of a process's address space to its usage. Call it before the usage is reported, and before the
    /// process leaves that address space.
    pub(crate) fn update_peak_resident_size(&mut self, tasks: &mut Tasks, pid: u32) {
        let Some(process) = tasks.process_mut(pid) else { return };
        if let Some(space) = self.spaces.get(&process.space)
            && process.exit_status.is_none()
        {
            process.usage.peak_resident_bytes = process.usage.peak_resident_bytes.max(space.peak_resident_bytes);
        }
    }

    pub(crate) fn memory_summary(&self, context: &Context, fs: &FileSystem) -> MemorySummary {
        let total = context.config.max_memory;
        let files = fs.vfs().used_pages * PAGE;
        let programs = self.measurements.used_bytes.saturating_sub(files).min(total);
        MemorySummary { total, programs, files, free: (total - programs).saturating_sub(files) }
    }

    /// See [`crate::Libos::choose_oom_victim`].
    pub(crate) fn choose_oom_victim(
        &self,
        context: &Context,
        tasks: &Tasks,
        resident_bytes: impl Fn(AddressSpaceId) -> u64,
    ) -> Option<OomVictim> {
        let unit = context.config.max_memory / u64::from(OOM_SCORE_ADJ_MIN.unsigned_abs());
        let victim = tasks.processes().values().filter(|process| !process.tasks.is_empty()).max_by_key(|process| {
            let score =
                i128::from(resident_bytes(process.space)) + i128::from(process.oom_score_adj) * i128::from(unit);
            (process.oom_score_adj != OOM_SCORE_ADJ_MIN, score)
        })?;
        let name = String::from_utf8_lossy(tasks.task_name(*victim.tasks.first()?)).into_owned();
        Some(OomVictim { space: victim.space, pid: victim.id, name })
    }

    /// Returns whether a report may cause another measurement in this second.
    pub(crate) fn may_measure_for_report(&mut self, context: &Context) -> bool {
        self.measurements.reports.take(context.now)
    }

    /// Returns whether the release of memory may cause another measurement in this second.
    pub(crate) fn may_measure_for_release(&mut self, context: &Context) -> bool {
        self.measurements.releases.take(context.now)
    }

    /// Returns the size of all private writable mappings, as `Committed_AS` does.
    pub(crate) fn committed_bytes(&self) -> u64 {
        self.spaces.values().map(|space| space.bytes_where(Vma::is_data)).sum()
    }
}
