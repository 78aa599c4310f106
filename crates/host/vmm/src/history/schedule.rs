//! Scheduled snapshots, which the primary keeps beside its recordings as `NAME.MILLISECONDS.snapshot`.
//!
//! A replica takes its first one soon after it has become the primary, and another after a gap, so that its directory
//! alone can restore what follows. A child process receives the copy, because it holds a second machine.

use crate::history::snapshot::INDEX_FILE;
use crate::host_settings::HostSettings;
use crate::status::SharedStatus;
use pollux_api::spec::History;
use pollux_api::{ProtectionState, Role};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, UNIX_EPOCH};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Only one copy runs at a time, so a primary without a backup leaves this much time for a new one.
const BACKUP_PRIORITY: Duration = Duration::from_secs(10);
/// The longest wait after a failure, or between two snapshots that follow gaps.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
const SUFFIX: &str = ".snapshot";
/// The digits of the milliseconds since the Unix epoch, from the year 2001 to 2286.
const TIME_DIGITS: usize = 13;

/// Returns the time in the name of a scheduled snapshot. A user's own may have a date or a counter in that place.
fn scheduled_time(workload: &str, name: &str) -> Option<u64> {
    let digits = name.strip_prefix(workload)?.strip_prefix('.')?.strip_suffix(SUFFIX)?;
    if digits.len() == TIME_DIGITS { digits.parse().ok() } else { None }
}

struct Schedule {
    history: History,
    workload: String,
    socket: PathBuf,
    /// The trust directory, if the replica authenticates even its own host.
    trust: Option<PathBuf>,
    has_store: bool,
}

/// Starts the thread, if the specification schedules snapshots.
pub(crate) fn spawn(status: SharedStatus, host: &HostSettings) -> std::io::Result<()> {
    let spec = status.spec();
    let Some((interval, history)) = spec.history.and_then(|history| Some((history.snapshot_interval?, history))) else {
        return Ok(());
    };
    let trust = (!host.policy.is_plaintext(Ipv4Addr::LOCALHOST.into())).then(|| host.policy.trust().directory().into());
    let schedule =
        Schedule { history, workload: spec.name, socket: host.socket.clone(), trust, has_store: host.store.is_some() };
    std::thread::Builder::new().name("snapshots".into()).spawn(move || schedule.run(&status, interval.0)).map(drop)
}

impl Schedule {
    fn run(&self, shared: &SharedStatus, interval: Duration) {
        let mut last_attempt = None::<Instant>;
        let mut unprotected_since = Instant::now();
        loop {
            std::thread::sleep(POLL_INTERVAL);
            let status = shared.report();
            let is_available = status.join.is_none() && status.protection != ProtectionState::AwaitingBackup;
            if status.role != Role::Unprotected || !is_available {
                unprotected_since = Instant::now();
            }
            let is_settled = status.role == Role::Primary
                || status.role == Role::Unprotected
                    && (!self.has_store || unprotected_since.elapsed() >= BACKUP_PRIORITY);
            let is_urgent = status.history.gap_ms.is_some() || status.history.snapshot_error.is_some();
            let delay = if is_urgent { interval.min(RETRY_INTERVAL) } else { interval };
            if is_available
                && is_settled
                && status.history.is_recording
                && last_attempt.is_none_or(|at| at.elapsed() >= delay)
            {
                let error = self.take_snapshot().err();
                if let Some(cause) = &error {
                    tracing::warn!("cannot take the scheduled snapshot: {cause}");
                }
                shared.lock().history.snapshot_error = error;
                last_attempt = Some(Instant::now());
                self.prune();
            }
        }
    }

    fn take_snapshot(&self) -> Result<(), String> {
        let name =
            format!("{}.{:0TIME_DIGITS$}{SUFFIX}", self.workload, UNIX_EPOCH.elapsed().unwrap_or_default().as_millis());
        let mut command = Command::new("/proc/self/exe");
        command.args(["snapshot", "create", "--socket"]).arg(&self.socket);
        command.arg("--").arg(&self.workload).arg(self.history.dir.join(name)).stdin(Stdio::null());
        command.env_remove("POLLUX_TRUST").envs(self.trust.iter().map(|directory| ("POLLUX_TRUST", directory)));
        let output = command.output().map_err(|error| error.to_string())?;
        let text = String::from_utf8_lossy(&output.stderr);
        let cause =
            text.lines().rev().find_map(|line| Some(line.strip_prefix("error[")?.split_once("]: ")?.1.to_owned()));
        if output.status.success() { Ok(()) } else { Err(cause.unwrap_or_else(|| output.status.to_string())) }
    }

    /// Removes the incomplete scheduled snapshots, and the oldest beyond the limit.
    fn prune(&self) {
        let time = |name: &str| scheduled_time(&self.workload, name);
        let entries = std::fs::read_dir(&self.history.dir).into_iter().flatten().flatten();
        let mut found =
            Vec::from_iter(entries.filter_map(|entry| Some((time(entry.file_name().to_str()?)?, entry.path()))));
        found.sort();
        let mut to_keep = self.history.keep_snapshots.unwrap_or(History::DEFAULT_KEPT_SNAPSHOTS);
        for (_, path) in found.into_iter().rev() {
            if to_keep > 0 && path.join(INDEX_FILE).exists() {
                to_keep -= 1;
                continue;
            }
            // Without its index, a partly removed snapshot is not listed.
            let _ = std::fs::remove_file(path.join(INDEX_FILE));
            if let Err(error) = std::fs::remove_dir_all(&path) {
                tracing::warn!(%error, path = %path.display(), "cannot remove an old snapshot");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_with_a_date_is_not_a_scheduled_one() {
        assert_eq!(scheduled_time("db", "db.1798769010000.snapshot"), Some(1_798_769_010_000));
        for own in ["1", "20261231", "202612312359", "20261231235959", "1798769010"] {
            assert_eq!(scheduled_time("db", &format!("db.{own}.snapshot")), None, "{own}");
        }
    }
}
