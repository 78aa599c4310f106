//! Decides which scheduled snapshots a host keeps.
//!
//! A snapshot restores the time until the next one. Keeping N snapshots at an interval therefore promises the last N - 1
//! intervals.
//!
//! Invariant: the additional snapshots after starts, failovers and gaps do not shorten that period.

use std::time::Duration;

/// Bounds the space that a workload takes if it restarts again and again.
const MAX_ADDITIONAL_SNAPSHOTS: usize = 8;

/// Returns those of the ascending times, in milliseconds, whose snapshots stay.
pub(super) fn kept_times(times_ms: &[u64], count: u32, interval: Duration) -> Vec<u64> {
    assert!(times_ms.is_sorted(), "the snapshots are in the order of their times");
    let Some(&newest_ms) = times_ms.last() else { return Vec::new() };
    let period = interval.saturating_mul(count.saturating_sub(1));
    // The last snapshot before the period restores its start.
    let first = times_ms.iter().rposition(|time_ms| Duration::from_millis(newest_ms - time_ms) >= period).unwrap_or(0);
    let first = first.min(times_ms.len().saturating_sub(count as usize));
    let mut kept = times_ms[first..].to_vec();
    // Of those between the oldest and the newest, the one that restores the shortest time goes first.
    while kept.len() > count as usize + MAX_ADDITIONAL_SNAPSHOTS
        && let Some(shortest) = (1..kept.len() - 1).min_by_key(|&index| kept[index + 1] - kept[index])
    {
        kept.remove(shortest);
    }
    kept
}

/// Returns those of the `offered_ms` times whose snapshots a backup copies from other hosts, the oldest first. It has those of
/// `own_ms`, and takes its own since `started_ms`.
pub(super) fn missing_times(
    own_ms: &[u64],
    offered_ms: &[u64],
    started_ms: u64,
    count: u32,
    interval: Duration,
) -> Vec<u64> {
    assert!(offered_ms.is_sorted(), "the snapshots are in the order of their times");
    let mut times_ms = own_ms.to_vec();
    for &offer_ms in offered_ms {
        // Two replicas take the same restore point at different times.
        let is_equivalent =
            |&time_ms: &u64| time_ms < started_ms && Duration::from_millis(time_ms.abs_diff(offer_ms)) <= interval / 2;
        if offer_ms < started_ms && !times_ms.iter().any(is_equivalent) {
            times_ms.push(offer_ms);
        }
    }
    times_ms.sort_unstable();
    let mut missing = kept_times(&times_ms, count, interval);
    missing.retain(|time_ms| !own_ms.contains(time_ms));
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(1);

    #[test]
    fn regular_snapshots_are_kept_by_count() {
        assert_eq!(kept_times(&[0, 1001, 2002, 9000], 3, INTERVAL), [1001, 2002, 9000]);
        assert_eq!(kept_times(&[0, 1001], 1, INTERVAL), [1001]);
    }

    #[test]
    fn snapshots_after_crashes_displace_none_and_expire_by_age() {
        assert_eq!(kept_times(&[0, 1000, 1500, 1510], 2, INTERVAL), [0, 1000, 1500, 1510]);
        assert_eq!(kept_times(&[0, 1000, 1500, 1510, 2510], 2, INTERVAL), [1510, 2510]);
    }

    #[test]
    fn crash_loop_keeps_the_time_before_it_in_bounded_space() {
        let mut kept = vec![0, 1000];
        for time_ms in 1500..1900 {
            kept.push(time_ms);
            kept = kept_times(&kept, 2, INTERVAL);
            assert!(kept.starts_with(&[0, 1000]) && kept.ends_with(&[time_ms]));
            assert!(kept.len() <= 2 + MAX_ADDITIONAL_SNAPSHOTS);
        }
    }

    #[test]
    fn new_backup_copies_each_earlier_restore_point_that_it_would_keep() {
        let offered = [0, 1000, 1020, 2000, 3000, 3110];
        assert_eq!(missing_times(&[3120], &offered, 3100, 3, INTERVAL), [1000, 2000, 3000]);
        assert_eq!(missing_times(&[1020, 2020, 3120], &offered, 3100, 3, INTERVAL), [3000]);
        assert!(missing_times(&[30], &[20, 30], 10, 3, INTERVAL).is_empty(), "the first backup has missed nothing");
    }
}
