//! What the views need from a guest, and its implementation for a Linux kernel in a VM.

use anyhow::Result;
use pollux_api::{Error, ErrorCode, InspectSnapshotInfo, WorkloadClient, spec};
use pollux_observer::detect::{Finding, Thresholds};
use pollux_observer::{Kernel, Record};
use pollux_view::{File, LogRecord, Mapping, Mount, Process, Socket, System, Thread};
use serde::Serialize;

/// A thread and its stack, innermost frame first.
#[derive(Serialize)]
pub(crate) struct ThreadStack {
    pub tid: u32,
    pub name: String,
    pub stack: Vec<String>,
}

/// A guest of any kind. The methods that take a process ID fail with [`no_process`].
pub(crate) trait Guest {
    fn icount(&self) -> u64;
    fn system(&self) -> System;
    fn processes(&self) -> Vec<Process>;
    fn sockets(&self) -> Vec<Socket>;
    fn log(&self) -> Vec<LogRecord>;
    fn mounts(&self) -> Result<Vec<Mount>>;
    fn threads(&self, pid: u32) -> Result<Vec<Thread>>;
    fn files(&self, pid: u32) -> Result<Vec<File>>;
    fn mappings(&self, pid: u32) -> Result<Vec<Mapping>>;
    fn stacks(&self, pid: u32) -> Result<Vec<ThreadStack>>;
    /// Returns a file of `/proc`, with NUL bytes replaced by newlines.
    fn proc_file(&self, path: &str) -> Option<String>;
    fn findings(&self, thresholds: &Thresholds) -> Vec<Finding>;
    /// Fails with `Unsupported` if the guest has none.
    fn kernel(&self) -> Result<&Kernel<'_>>;
}

pub(crate) fn no_process(pid: impl std::fmt::Display) -> Error {
    let message = format!("cannot find process {pid} in the guest");
    Error::new(ErrorCode::Failed, message).hint("the view `ps` lists the processes")
}

/// The circumstances of an inspection. The default suits a snapshot or a recording.
#[derive(Default)]
pub(crate) struct Observation {
    /// How far the state is behind the primary.
    pub age_ms: Option<u64>,
    pub settings: spec::Watch,
}

pub(crate) fn age_ms(info: &InspectSnapshotInfo) -> u64 {
    info.age_ns / 1_000_000
}

pub(crate) fn format_age(age_ms: u64) -> String {
    format!("{:.1} s old", age_ms as f64 / 1000.0)
}

pub(crate) fn watch_settings(workload: &WorkloadClient) -> Result<spec::Watch> {
    Ok(workload.spec()?.watch.unwrap_or_default())
}

pub(crate) fn thresholds(settings: &spec::Watch) -> Thresholds {
    let default = Thresholds::default();
    Thresholds {
        hung_ns: settings.hung.map_or(default.hung_ns, |hung| hung.nanos()),
        pressure: settings.pressure.unwrap_or(default.pressure),
    }
}

impl Observation {
    /// Runs the detectors once. The result for an old state starts with a finding that says so.
    pub(crate) fn check(&self, guest: &dyn Guest) -> Vec<Finding> {
        let stale = self.age_ms.and_then(|age_ms| Finding::for_stale_view(guest.icount(), age_ms));
        let all = stale.into_iter().chain(guest.findings(&thresholds(&self.settings)));
        all.filter(|finding| !finding.is_ignored(&self.settings.ignore))
            .map(|finding| Finding { age_ms: self.age_ms, ..finding })
            .collect()
    }
}

fn find_process<'k>(kernel: &'k Kernel<'k>, pid: u32) -> Result<Record<'k>> {
    kernel.thread_group_leader(pid).ok_or_else(|| no_process(pid).into())
}

impl Guest for Kernel<'_> {
    fn icount(&self) -> u64 {
        self.icount().0
    }

    fn system(&self) -> System {
        self.system()
    }

    fn processes(&self) -> Vec<Process> {
        self.processes()
    }

    fn sockets(&self) -> Vec<Socket> {
        self.sockets()
    }

    fn log(&self) -> Vec<LogRecord> {
        self.log()
    }

    fn mounts(&self) -> Result<Vec<Mount>> {
        Ok(self.mounts())
    }

    fn threads(&self, pid: u32) -> Result<Vec<Thread>> {
        Ok(self.threads(&find_process(self, pid)?).iter().map(|task| self.thread(task)).collect())
    }

    fn files(&self, pid: u32) -> Result<Vec<File>> {
        Ok(self.files(&find_process(self, pid)?))
    }

    fn mappings(&self, pid: u32) -> Result<Vec<Mapping>> {
        Ok(self.mappings(&find_process(self, pid)?))
    }

    fn stacks(&self, pid: u32) -> Result<Vec<ThreadStack>> {
        let describe = |task: &Record<'_>| {
            let Thread { tid, name, .. } = self.thread(task);
            ThreadStack { tid, name, stack: self.stack(task) }
        };
        Ok(self.threads(&find_process(self, pid)?).iter().map(describe).collect())
    }

    fn proc_file(&self, path: &str) -> Option<String> {
        self.proc_file(path)
    }

    fn findings(&self, thresholds: &Thresholds) -> Vec<Finding> {
        self.run_all_detectors(thresholds)
    }

    fn kernel(&self) -> Result<&Kernel<'_>> {
        Ok(self)
    }
}
