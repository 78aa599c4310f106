//! Waits until a workload has reached the state that a command has asked for.

use crate::global::GlobalArgs;
use anyhow::Result;
use clap::Args;
use pollux_api::{DesiredState, Diagnosis, Error, ErrorCode, State, WorkloadClient, WorkloadInfo};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The pause between requests. A daemon responds only after it has next read the store, so this just keeps a failing
/// request from spinning.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long, in total, a workload may stay in states that need an operator. The daemon retries failed attempts every 10
/// s.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(8);
/// How long the diagnosis may stay unchanged. It is long because comparing large disks reports no progress.
const STALLED_TIMEOUT: Duration = Duration::from_secs(600);
/// How often the progress of a copy is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Args, Clone, Debug)]
pub struct WaitArgs {
    /// The workload
    pub name: String,
    /// Return once the cluster has accepted the request
    #[arg(long)]
    pub no_wait: bool,
}

/// Detects that a wait will not end without an operator.
pub struct Watchdog {
    checked_at: Instant,
    blocked_for: Duration,
    last_diagnosis: Option<(Diagnosis, Instant)>,
    /// The restart count of each workload when it was first seen restarting.
    first_restarts: BTreeMap<String, u64>,
}

impl Watchdog {
    pub fn new() -> Self {
        Self {
            checked_at: Instant::now(),
            blocked_for: Duration::ZERO,
            last_diagnosis: None,
            first_restarts: BTreeMap::new(),
        }
    }

    /// Checks the latest state of a workload that has not reached the requested state. Fails with the cause if further
    /// waiting is futile.
    pub fn check(&mut self, verb: &str, info: Result<&WorkloadInfo, &Error>) -> Result<(), Error> {
        let elapsed = std::mem::replace(&mut self.checked_at, Instant::now()).elapsed();
        let WorkloadInfo { name, diagnosis, desired, task, .. } = match info {
            Ok(info) => info,
            Err(error) => {
                self.blocked_for += elapsed;
                let is_transient = matches!(error.code, ErrorCode::Unreachable | ErrorCode::StoreUnavailable);
                return if is_transient && self.blocked_for < BLOCKED_TIMEOUT { Ok(()) } else { Err(error.clone()) };
            }
        };
        let Diagnosis { state, cause, hint } = diagnosis;
        // An unprotected workload has a hint even while it is being moved.
        let is_moving = task.is_some() && info.is_ok_and(|info| info.processes.len() > 1);
        if matches!(state, State::Down | State::Blocked | State::Unprotected | State::Degraded | State::Stopping)
            && hint.is_some()
            && !is_moving
        {
            self.blocked_for += elapsed;
        }
        let since = self
            .last_diagnosis
            .take()
            .filter(|(last, _)| last == diagnosis)
            .map_or_else(Instant::now, |(_, since)| since);
        self.last_diagnosis = Some((diagnosis.clone(), since));
        // A workload that has failed after the command began would only fail again.
        let restarts = info.map_or(0, |info| info.restarts);
        let has_failed =
            *state == State::Restarting && restarts > *self.first_restarts.entry(name.clone()).or_insert(restarts);
        let is_stopped = has_failed || *state == State::Stopped && *desired != DesiredState::Running;
        if is_stopped || self.blocked_for > BLOCKED_TIMEOUT || since.elapsed() > STALLED_TIMEOUT {
            let message = format!("cannot {verb} {name}: it is {state}: {cause}");
            return Err(Error { hint: hint.clone(), ..Error::new(ErrorCode::StateNotReached, message) });
        }
        Ok(())
    }
}

/// Polls until `is_done` returns true. Fails with `StateNotReached` and the cause if the workload does not get there.
pub fn until(
    workload: &WorkloadClient,
    verb: &str,
    is_done: impl Fn(&WorkloadInfo) -> bool,
) -> Result<WorkloadInfo, Error> {
    let (mut watchdog, mut printed_at) = (Watchdog::new(), Instant::now());
    loop {
        match workload.info() {
            Ok(info) if is_done(&info) => return Ok(info),
            Ok(info) if info.diagnosis.state == State::Protecting && printed_at.elapsed() > PROGRESS_INTERVAL => {
                printed_at = Instant::now();
                tracing::info!("{}: {}", info.name, info.diagnosis.cause);
            }
            other => watchdog.check(verb, other.as_ref())?,
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

impl WaitArgs {
    /// Waits unless `--no-wait` is given, and prints the workload's state.
    pub fn wait_and_print(
        &self,
        global: &GlobalArgs,
        verb: &str,
        is_done: impl Fn(&WorkloadInfo) -> bool,
    ) -> Result<()> {
        let workload = global.workload(&self.name)?;
        print(global, &if self.no_wait { workload.info()? } else { until(&workload, verb, is_done)? })
    }
}

/// Prints the state of a workload on one line.
pub fn print(global: &GlobalArgs, info: &WorkloadInfo) -> Result<()> {
    let Diagnosis { state, cause, .. } = &info.diagnosis;
    global.print(
        &info.clone().with_hidden_env(),
        format_args!("{}: {state} ({})", info.name, crate::output::sanitize(cause)),
    )
}
