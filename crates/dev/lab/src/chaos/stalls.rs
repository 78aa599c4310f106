//! How long this machine itself answered nobody: one thread only wants to wake, another
//! only wants a page of its own on the disk that the VMs' images are on.

use pollux_io::clock;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Between two tries.
const EVERY: Duration = Duration::from_millis(20);
/// What takes no longer is no stall, but what every VM has to live with.
const STALL_NS: u64 = 100_000_000;
const PAGE: [u8; 4096] = [0xa5; 4096];

/// From when until when, nanoseconds; in the order in which they ended.
type Spans = Vec<(u64, u64)>;

/// What answered nobody.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Of {
    /// No VM is to blame for that.
    Processors,
    /// A VM that writes too much may be.
    Disk,
}

/// The two threads, which end with this value.
pub struct Stalls {
    spans: [Arc<Mutex<Spans>>; 2],
    over: Arc<AtomicBool>,
}

impl Stalls {
    /// Begins to look; `work` is where the images are.
    pub fn watch(work: &Path) -> io::Result<Self> {
        let stalls = Self { spans: Default::default(), over: Arc::default() };
        let file = tempfile::tempfile_in(work)?;
        file.write_all_at(&PAGE, 0)?;
        file.sync_all()?;
        stalls.repeat("stalls-cpu", Of::Processors, || ())?;
        stalls.repeat("stalls-disk", Of::Disk, move || write(&file))?;
        Ok(stalls)
    }

    fn repeat(&self, name: &str, of: Of, mut work: impl FnMut() + Send + 'static) -> io::Result<()> {
        let (spans, over) = (self.spans[of as usize].clone(), self.over.clone());
        std::thread::Builder::new().name(name.into()).spawn(move || {
            while !over.load(Ordering::Relaxed) {
                let from = clock::now().0 + EVERY.as_nanos() as u64;
                std::thread::sleep(EVERY);
                work();
                let until = clock::now().0;
                if until.saturating_sub(from) >= STALL_NS {
                    spans.lock().unwrap_or_else(PoisonError::into_inner).push((from, until));
                }
            }
        })?;
        Ok(())
    }

    /// How much of this time it was, milliseconds.
    pub fn within(&self, of: Of, from: u64, until: u64) -> f64 {
        covered(&self.spans[of as usize].lock().unwrap_or_else(PoisonError::into_inner), from, until) as f64
            / 1e6
    }
}

impl Drop for Stalls {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
    }
}

/// A disk that fails is not looked for here: the VMs on it say so.
fn write(file: &File) {
    let _ = file.write_all_at(&PAGE, 0).and_then(|()| file.sync_data());
}

/// How much of a time the spans cover together.
fn covered(spans: &[(u64, u64)], from: u64, until: u64) -> u64 {
    let mut inside: Spans =
        spans.iter().map(|span| (span.0.max(from), span.1.min(until))).filter(|(a, b)| a < b).collect();
    inside.sort_unstable();
    let (mut sum, mut end) = (0, from);
    for (a, b) in inside {
        sum += b.saturating_sub(a.max(end));
        end = end.max(b);
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_in_which_both_stood_still_counts_once() {
        let spans = [(10, 20), (15, 30), (40, 50), (12, 14)];
        assert_eq!(covered(&spans, 0, 100), 30);
        assert_eq!(covered(&spans, 18, 45), 17);
        assert_eq!(covered(&spans, 30, 40), 0);
    }
}
