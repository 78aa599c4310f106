//! Waits for the job of a request, and prints the result.

use crate::global::GlobalArgs;
use crate::output::sanitize;
use anyhow::Result;
use clap::Args;
use pollux_api::{DaemonClient, Diagnosis, Error, ExitReason, Job, LogEvent, LogStart, State, WorkloadInfo};
use std::collections::BTreeSet;
use std::time::Duration;

/// The pause between requests where no job reports the result.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How many lines of a run that has failed are shown.
const LAST_LINES: usize = 5;

#[derive(Args, Clone, Debug)]
pub struct WaitArgs {
    /// The workload
    pub name: String,
    /// Return once the cluster has accepted the request
    #[arg(long)]
    pub no_wait: bool,
}

/// Waits until `job` has succeeded. Logs each step of a join once, and after a failure the workload's last output.
pub fn for_job(daemon: &DaemonClient, job: Job) -> Result<Job, Error> {
    let mut progress = Progress::default();
    let submitted = job.clone();
    let result = daemon.wait(job, |job| {
        if let Some(info) = &job.workload
            && let Some(step) = progress.next_step(&info.diagnosis)
        {
            tracing::info!("{}: {step}", info.name);
        }
    });
    if result.is_err() {
        // The job's error is the one to report.
        for line in last_output(daemon, &submitted).unwrap_or_default() {
            tracing::warn!("{} has printed: {}", submitted.subject, sanitize(&line));
        }
    }
    result
}

/// Returns the last lines of the workload's run that has failed during `job`, if one has.
fn last_output(daemon: &DaemonClient, job: &Job) -> Result<Vec<String>, Error> {
    let exit = daemon.workload(&job.subject)?.runs.last().and_then(|run| run.exit);
    if !exit.is_some_and(|exit| exit.reason == ExitReason::Guest && exit.status != 0 && exit.at_ms >= job.created_ms) {
        return Ok(Vec::new());
    }
    let mut connection = daemon.previous_logs(&job.subject, None, 1)?;
    connection.receive::<LogStart>()?;
    let mut output = Vec::new();
    while let (LogEvent::Part(_), bytes) = connection.receive()? {
        output.extend(bytes);
    }
    let mut lines = Vec::from_iter(String::from_utf8_lossy(&output).lines().map(String::from));
    Ok(lines.split_off(lines.len().saturating_sub(LAST_LINES)))
}

/// The steps of a join that were logged. The daemon repeats the current one every two seconds.
#[derive(Default)]
struct Progress(BTreeSet<String>);

impl Progress {
    fn next_step(&mut self, diagnosis: &Diagnosis) -> Option<String> {
        let is_new = diagnosis.state == State::Protecting && self.0.insert(diagnosis.cause.clone());
        is_new.then(|| sanitize(&diagnosis.cause))
    }
}

impl WaitArgs {
    /// Sends a request to the workload's daemon, waits unless `--no-wait` is given, and prints the workload's state.
    pub fn submit(&self, global: &GlobalArgs, request: impl FnOnce(&DaemonClient) -> Result<Job, Error>) -> Result<()> {
        let workload = global.workload(&self.name)?;
        let (daemon, job) = workload.daemon().and_then(|daemon| Ok((daemon, request(daemon)?)))?;
        let reached = if self.no_wait { None } else { for_job(daemon, job)?.workload };
        print(global, &reached.map_or_else(|| workload.info(), Ok)?)
    }
}

/// Prints the state of a workload on one line.
pub fn print(global: &GlobalArgs, info: &WorkloadInfo) -> Result<()> {
    let Diagnosis { state, cause, .. } = &info.diagnosis;
    let state = crate::colour::state(state);
    global.print(&info.clone().redacted(), format_args!("{}: {state} ({})", info.name, sanitize(cause)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_lines_do_not_repeat() {
        let mut progress = Progress::default();
        let step =
            |cause: &str| progress.next_step(&Diagnosis { state: State::Protecting, cause: cause.into(), hint: None });
        assert_eq!(Vec::from_iter(["a", "a", "b", "a", "c"].into_iter().filter_map(step)), ["a", "b", "c"]);
    }
}
