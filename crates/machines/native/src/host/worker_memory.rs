//! Measures the memory that workers use outside the memory file: their page tables and their private pages.
//!
//! Source: proc_pid_status(5).

use std::io::{self, Read};
use std::process::Child;
use std::time::Duration;

/// A worker is measured again when it has used this much CPU time, because it allocates nothing while it waits.
const SAMPLE_CPU_TIME: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    pid: u32,
    cpu_time: Duration,
    page_table_bytes: u64,
    private_bytes: u64,
}

/// The last measurement of each worker.
#[derive(Debug, Default)]
pub(crate) struct WorkerMemory {
    samples: Vec<Sample>,
    updates: usize,
}

/// `fs::read_to_string` would start with a tiny buffer, because the file has no size.
fn read_status(pid: u32) -> io::Result<String> {
    let mut status = String::with_capacity(4096);
    std::fs::File::open(format!("/proc/{pid}/status"))?.take(u64::MAX).read_to_string(&mut status)?;
    Ok(status)
}

/// Returns the size in the line of `status` that starts with `key`, or 0.
fn size_in(status: &str, key: &str) -> u64 {
    let kib = status.lines().find_map(|line| line.strip_prefix(key)?.strip_suffix("kB")?.trim().parse::<u64>().ok());
    kib.unwrap_or(0) << 10
}

impl WorkerMemory {
    /// Measures the workers that are new or have run for some time, and in turn one that has run at all.
    pub(crate) fn update(&mut self, workers: &[Child]) {
        self.samples.resize(workers.len(), Sample::default());
        self.updates = self.updates.wrapping_add(1);
        for (index, (sample, worker)) in self.samples.iter_mut().zip(workers).enumerate() {
            let pid = worker.id();
            let cpu_time = crate::sys::cpu_time(Some(pid));
            let used = cpu_time.saturating_sub(sample.cpu_time);
            let is_next = index == self.updates % workers.len() && !used.is_zero();
            if sample.pid != pid || used >= SAMPLE_CPU_TIME || is_next {
                // A worker that has exited uses no memory.
                let status = read_status(pid).unwrap_or_default();
                let page_table_bytes = size_in(&status, "VmPTE:");
                *sample = Sample { pid, cpu_time, page_table_bytes, private_bytes: size_in(&status, "RssAnon:") };
            }
        }
    }

    /// Makes the next update measure a worker.
    pub(crate) fn invalidate(&mut self, worker: usize) {
        self.samples[worker].pid = 0;
    }

    /// Returns the size of each worker's page tables.
    pub(crate) fn page_table_bytes(&self) -> impl Iterator<Item = u64> {
        self.samples.iter().map(|sample| sample.page_table_bytes)
    }

    /// Returns the size of all workers' private pages.
    pub(crate) fn private_bytes(&self) -> u64 {
        self.samples.iter().map(|sample| sample.private_bytes).sum()
    }

    pub(crate) fn total_bytes(&self) -> u64 {
        self.page_table_bytes().sum::<u64>() + self.private_bytes()
    }
}
