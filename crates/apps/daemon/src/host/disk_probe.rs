//! Shows that the file system of the state directory takes a synced write, and judges the results.

use crate::host::config::HostDir;
use pollux_cluster::DiskCondition;
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::time::{Duration, Instant};

/// A disk hangs if a probe takes longer.
pub(crate) const HUNG_TIMEOUT: Duration = Duration::from_secs(8);
/// A probe that takes longer is slow.
const SLOW_PROBE: Duration = Duration::from_millis(100);
/// A disk is slow once this many of the last eight probes were, and until at most this many were.
const SLOW_TO_FAIL: u32 = 6;
const SLOW_TO_RECOVER: u32 = 1;
/// A disk that has failed or hung works again after this many successful probes in a row.
const SUCCESSES_TO_RECOVER: u32 = 2;

/// Overwrites one block. That needs no free space, and no commit of the file system's journal.
pub(crate) fn probe(dir: &HostDir) -> io::Result<()> {
    let file = File::options().create(true).truncate(false).write(true).mode(0o600).open(dir.path().join("probe"))?;
    file.write_all_at(&[0xa5; 4096], 0)?;
    file.sync_data()
}

/// Returns whether `error` is a shortage, which says nothing about the disk. A full one is reported separately.
fn is_shortage(error: &io::Error) -> bool {
    let shortages = [Errno::NOSPC, Errno::DQUOT, Errno::MFILE, Errno::NFILE, Errno::NOMEM];
    Errno::from_io_error(error).is_some_and(|errno| shortages.contains(&errno))
}

/// The results of the recent probes.
#[derive(Debug, Default)]
pub(crate) struct DiskProbes {
    /// When the probe in progress has started.
    started_at: Option<Instant>,
    condition: DiskCondition,
    /// One bit for each of the last probes, which is set if that was slow.
    slow_probes: u8,
    successes: u32,
}

impl DiskProbes {
    pub(crate) fn record_start(&mut self, now: Instant) {
        self.started_at = Some(now);
    }

    pub(crate) fn record_result(&mut self, result: &io::Result<()>, now: Instant) {
        let duration = now.saturating_duration_since(self.started_at.take().unwrap_or(now));
        self.slow_probes = self.slow_probes << 1 | u8::from(duration > SLOW_PROBE);
        let fault = match result {
            Err(error) if !is_shortage(error) => Some(DiskCondition::Failed(error.to_string())),
            _ => (duration > HUNG_TIMEOUT).then_some(DiskCondition::Hung),
        };
        if let Some(fault) = fault {
            self.condition = fault;
            self.successes = 0;
            return;
        }
        self.successes = self.successes.saturating_add(1);
        let slow_probes = self.slow_probes.count_ones();
        self.condition = match self.condition {
            DiskCondition::Failed(_) | DiskCondition::Hung if self.successes < SUCCESSES_TO_RECOVER => return,
            DiskCondition::Slow if slow_probes > SLOW_TO_RECOVER => return,
            _ if slow_probes >= SLOW_TO_FAIL => DiskCondition::Slow,
            _ => DiskCondition::Sound,
        };
    }

    pub(crate) fn condition(&self, now: Instant) -> DiskCondition {
        let is_overdue = self.started_at.is_some_and(|at| now.saturating_duration_since(at) > HUNG_TIMEOUT);
        if is_overdue { DiskCondition::Hung } else { self.condition.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(probes: &mut DiskProbes, duration_ms: u64, result: Result<(), Errno>) -> DiskCondition {
        let start = Instant::now();
        let end = start + Duration::from_millis(duration_ms);
        probes.record_start(start);
        probes.record_result(&result.map_err(Into::into), end);
        probes.condition(end)
    }

    #[test]
    fn error_is_a_fault_at_once_unless_the_disk_is_only_full() {
        let mut probes = DiskProbes::default();
        assert_eq!(run(&mut probes, 1, Err(Errno::NOSPC)), DiskCondition::Sound);
        assert!(matches!(run(&mut probes, 1, Err(Errno::ROFS)), DiskCondition::Failed(_)));
        assert!(matches!(run(&mut probes, 1, Ok(())), DiskCondition::Failed(_)));
        assert_eq!(run(&mut probes, 1, Ok(())), DiskCondition::Sound);
    }

    #[test]
    fn probe_without_a_result_shows_a_hung_disk() {
        let mut probes = DiskProbes::default();
        let start = Instant::now();
        probes.record_start(start);
        assert_eq!(probes.condition(start + HUNG_TIMEOUT / 2), DiskCondition::Sound);
        assert_eq!(probes.condition(start + HUNG_TIMEOUT * 2), DiskCondition::Hung);
    }

    #[test]
    fn occasional_results_do_not_change_the_condition() {
        let mut probes = DiskProbes::default();
        for (settled_ms, condition) in [(1, DiskCondition::Sound), (500, DiskCondition::Slow)] {
            for _ in 0..8 {
                run(&mut probes, settled_ms, Ok(()));
            }
            for duration_ms in [1, 500].repeat(10) {
                assert_eq!(run(&mut probes, duration_ms, Ok(())), condition);
            }
        }
    }
}
