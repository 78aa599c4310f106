//! The broker's side of a [writer process](super::writer_process). Only the broker's settings name its paths.

use super::recording_file::RecordingJob;
use super::schedule::Schedule;
use super::writer_process::{WriterRequest, write_line};
use super::{HistoryDir, parse_name};
use crate::host_settings::HostSettings;
use pollux_api::Spec;
use pollux_fs::broker::{self, Channel};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// What a process writes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Job {
    Recording(RecordingJob),
    Schedule(Schedule),
}

/// What a broker knows about the history of its replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct WriterSettings {
    storage: HistoryDir,
    schedule: Option<Schedule>,
}

impl WriterSettings {
    /// Returns `None` if `spec` has no history.
    pub(crate) fn new(spec: &Spec, host: &HostSettings) -> Option<Self> {
        Some(Self { storage: HistoryDir::of(spec)?, schedule: Schedule::new(spec, host) })
    }

    fn job(&self, request: &WriterRequest) -> Option<Job> {
        let WriterRequest::Recording { file_name } = request else { return self.schedule.clone().map(Job::Schedule) };
        let (workload, ..) = parse_name(file_name)?;
        if workload != self.storage.workload || file_name.contains('/') {
            return None;
        }
        Some(Job::Recording(RecordingJob {
            storage: self.storage.clone(),
            path: self.storage.directory.join(file_name),
        }))
    }
}

/// Starts the process that a replica requests on `channel`, and closes the channel when the process has exited.
pub(crate) fn serve(settings: &WriterSettings, channel: &Channel) -> io::Result<()> {
    let (request, _) = channel.receive()?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0("pollux").arg("history-writer").stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
    let job = settings.job(&request).ok_or_else(|| broker::refusal(&request));
    let (job, mut child) = match job.and_then(|job| Ok((job, command.spawn()?))) {
        Ok(started) => started,
        Err(error) => return channel.respond(Err::<(), _>(error), &[]),
    };
    let mut input = child.stdin.take().expect("the input is a pipe");
    let output = child.stdout.take().expect("the output is a pipe");
    let written = write_line(&mut input, &job);
    let responded = channel.respond(written, &[input.into(), output.into()]);
    child.wait()?;
    responded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_can_name_only_a_recording_of_its_own_workload() {
        let storage = HistoryDir { directory: "/history".into(), workload: "db".into(), keep_bytes: 1 };
        let settings = WriterSettings { storage, schedule: None };
        let is_allowed = |name: &str| {
            let file_name = format!("{name}.1-2.3{}", super::super::SUFFIX);
            settings.job(&WriterRequest::Recording { file_name }).is_some()
        };
        assert_eq!(["db", "web", "../db", "/etc/db"].map(is_allowed), [true, false, false, false]);
        assert!(settings.job(&WriterRequest::Schedule).is_none());
    }
}
