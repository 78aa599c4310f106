//! Connects the two measurements of a join. The sender thread measures the copy, and the protocol measures the log.

use crate::machine::AnyMachine;
use pollux_api::{JoinProgress, JoinStage};
use pollux_io::clock;
use pollux_replication::Replicator;
use std::time::Duration;

/// A longer estimate of the remaining time only means that the transfer has paused.
pub(super) const MAX_ESTIMATE_S: u64 = 24 * 3600;

/// Returns the bytes of the machine and its disks that have not been sent.
pub(super) fn unsent_bytes(join: &JoinProgress) -> u64 {
    join.total_bytes.saturating_sub(join.sent_bytes) + join.disk_left_bytes
}

/// Tells an operator that `bottleneck` limits the workload's `traffic`.
pub(super) fn describe_slowdown(bottleneck: &str, traffic: &str, bytes_per_s: u64) -> String {
    let mib_per_s = bytes_per_s as f64 / f64::from(1 << 20);
    format!("{bottleneck} is too slow for the workload's {traffic} (limited to {mib_per_s:.1} MiB/s)")
}

/// Gives the protocol the remaining time of the copy, and adds the state of the log to `join`.
pub(crate) fn update(replicator: &mut Replicator<AnyMachine>, join: &mut JoinProgress) {
    let Some(log) = replicator.join_log_status(clock::now()) else { return };
    let copy_left_ms = unsent_bytes(join).saturating_mul(1000).checked_div(join.bytes_per_s);
    replicator.set_copy_time_left(copy_left_ms.map(Duration::from_millis));
    join.log_left_bytes = log.backlog_bytes;
    let bottleneck = if log.is_link_bound { "the link" } else { "the backup" };
    join.slowdown = log.limit_bytes_per_s.map(|limit| describe_slowdown(bottleneck, "input", limit));
    if join.stage == JoinStage::CatchUp {
        join.left_s = log.time_left.map(|left| left.as_secs() + 1).filter(|left_s| *left_s < MAX_ESTIMATE_S);
    }
}
