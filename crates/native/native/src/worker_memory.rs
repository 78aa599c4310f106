//! Measures the memory that workers use outside the memory file: their page tables and their private pages.
//!
//! Source: proc_pid_status(5).

use crate::child::Child;
use std::io::{self, Read};
use std::time::{Duration, Instant};

/// A worker is measured again when it has used this much CPU time, because it allocates nothing while it waits.
const SAMPLE_CPU_TIME: Duration = Duration::from_millis(1);
/// An update visits this many workers in turn, and one more for each `VISIT_INTERVAL` since the last update. A visit takes
/// about a hundredth of that.
const MIN_VISITS: usize = 64;
const VISIT_INTERVAL: Duration = Duration::from_micros(100);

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
    /// The worker that the next update visits first.
    next: usize,
    updated_at: Option<Instant>,
    page_table_bytes: u64,
    private_bytes: u64,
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
    /// Measures the workers that are new, those in turn that have run for some time, and one that has run at all.
    pub(crate) fn update(&mut self, workers: &[Child]) {
        self.samples.resize(workers.len(), Sample::default());
        let now = Instant::now();
        let elapsed = self.updated_at.replace(now).map_or(Duration::ZERO, |at| now - at);
        let visits = MIN_VISITS.saturating_add(elapsed.div_duration_f64(VISIT_INTERVAL) as usize).min(workers.len());
        for (index, (sample, worker)) in self.samples.iter_mut().zip(workers).enumerate() {
            let pid = worker.id();
            let turn = (index + workers.len() - self.next % workers.len()) % workers.len();
            if sample.pid == pid && turn >= visits {
                continue;
            }
            let cpu_time = pollux_runner_interface::sys::cpu_time(Some(pid));
            let used = cpu_time.saturating_sub(sample.cpu_time);
            if sample.pid != pid || used >= SAMPLE_CPU_TIME || (turn == 0 && !used.is_zero()) {
                // A worker that has exited uses no memory.
                let status = read_status(pid).unwrap_or_default();
                let page_table_bytes = size_in(&status, "VmPTE:");
                *sample = Sample { pid, cpu_time, page_table_bytes, private_bytes: size_in(&status, "RssAnon:") };
            }
        }
        self.next += if visits < workers.len() { visits } else { 1 };
        self.page_table_bytes = self.page_table_bytes().sum();
        self.private_bytes = self.samples.iter().map(|sample| sample.private_bytes).sum();
    }

    /// Makes the next update measure a worker.
    pub(crate) fn invalidate(&mut self, worker: usize) {
        self.samples[worker].pid = 0;
    }

    pub(crate) fn worker_count(&self) -> usize {
        self.samples.len()
    }

    /// Returns the size of each worker's page tables.
    pub(crate) fn page_table_bytes(&self) -> impl Iterator<Item = u64> {
        self.samples.iter().map(|sample| sample.page_table_bytes)
    }

    /// Returns the size of all workers' private pages.
    pub(crate) fn private_bytes(&self) -> u64 {
        self.private_bytes
    }

    pub(crate) fn total_bytes(&self) -> u64 {
        self.page_table_bytes + self.private_bytes
    }
}
