//! Measures stalls of the test machine. One thread measures wake-up latency; another syncs a page to the disk
//! that holds the VM images.

use pollux_io::clock;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// Minimum delay that counts as a stall.
const STALL_THRESHOLD_NS: u64 = 100_000_000;
const PAGE: [u8; 4096] = [0xa5; 4096];

/// Start and end times in nanoseconds, ordered by end time.
type Spans = Vec<(u64, u64)>;

/// The stalled resource.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resource {
    /// A CPU stall is never caused by the VM.
    Cpu,
    /// A disk stall may be caused by a VM that writes too much.
    Disk,
}

/// The two probe threads. They exit on drop.
pub struct StallMonitor {
    spans: [Arc<Mutex<Spans>>; 2],
    stop_requested: Arc<AtomicBool>,
}

impl StallMonitor {
    /// Starts the probes. `work` is the directory of the disk images.
    pub fn start(work_dir: &Path) -> io::Result<Self> {
        let stalls = Self { spans: Default::default(), stop_requested: Arc::default() };
        let file = tempfile::tempfile_in(work_dir)?;
        file.write_all_at(&PAGE, 0)?;
        file.sync_all()?;
        stalls.spawn_probe("stalls-cpu", Resource::Cpu, || ())?;
        stalls.spawn_probe("stalls-disk", Resource::Disk, move || write_and_sync_page(&file))?;
        Ok(stalls)
    }

    fn spawn_probe(&self, name: &str, resource: Resource, mut probe: impl FnMut() + Send + 'static) -> io::Result<()> {
        let (spans, stop_requested) = (self.spans[resource as usize].clone(), self.stop_requested.clone());
        std::thread::Builder::new().name(name.into()).spawn(move || {
            while !stop_requested.load(Ordering::Relaxed) {
                let from = clock::now().0 + PROBE_INTERVAL.as_nanos() as u64;
                std::thread::sleep(PROBE_INTERVAL);
                probe();
                let until = clock::now().0;
                if until.saturating_sub(from) >= STALL_THRESHOLD_NS {
                    spans.lock().unwrap_or_else(PoisonError::into_inner).push((from, until));
                }
            }
        })?;
        Ok(())
    }

    /// Returns how many milliseconds of the given interval the resource was stalled.
    pub fn stalled_ms(&self, resource: Resource, from: u64, until: u64) -> f64 {
        union_length(&self.spans[resource as usize].lock().unwrap_or_else(PoisonError::into_inner), from, until) as f64
            / 1e6
    }
}

impl Drop for StallMonitor {
    fn drop(&mut self) {
        self.stop_requested.store(true, Ordering::Relaxed);
    }
}

/// Ignores errors, because the VMs report disk failures themselves.
fn write_and_sync_page(file: &File) {
    let _ = file.write_all_at(&PAGE, 0).and_then(|()| file.sync_data());
}

/// Returns the length of the union of `spans` within the given interval.
fn union_length(spans: &[(u64, u64)], from: u64, until: u64) -> u64 {
    let mut clipped: Spans =
        spans.iter().map(|span| (span.0.max(from), span.1.min(until))).filter(|(a, b)| a < b).collect();
    clipped.sort_unstable();
    let (mut sum, mut end) = (0, from);
    for (a, b) in clipped {
        sum += b.saturating_sub(a.max(end));
        end = end.max(b);
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_spans_count_once() {
        let spans = [(10, 20), (15, 30), (40, 50), (12, 14)];
        assert_eq!(union_length(&spans, 0, 100), 30);
        assert_eq!(union_length(&spans, 18, 45), 17);
        assert_eq!(union_length(&spans, 30, 40), 0);
    }
}
