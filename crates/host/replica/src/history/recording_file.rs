//! Writes one recording of the history through a [writer process](super::writer_process), within the history's space.
//!
//! The replica sends frames of a tag, a number and for [`DATA`] that many bytes. The process responds to each [`CHECK`]
//! with a [`Report`], so its silence shows that the disk hangs.

use super::HistoryDir;
use super::space::HistorySpace;
use super::writer_process::{WriterProcess, WriterRequest, read_line, write_line};
use crate::errors::error_line;
use crate::status::SharedStatus;
use pollux_io::outfile::{self, Content};
use serde::{Deserialize, Serialize};
use std::io::{self, BufRead, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The number is the length of the data that follows.
const DATA: u8 = 0;
/// The number is the space that the host has promised to others.
const CHECK: u8 = 1;
/// The snapshot is complete, so the file is usable.
const KEEP: u8 = 2;

/// The process checks the free space at this interval, and after this much data.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_BYTES: u64 = 4 << 20;
/// A process that sends no report for this long waits for its disk.
const HUNG_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RecordingJob {
    pub(super) storage: HistoryDir,
    pub(super) path: PathBuf,
}

/// The state of a writer process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Report {
    /// How much the whole history may take, once that is known.
    pub(super) allowed_bytes: Option<u64>,
    /// Whether the process has removed older data for lack of space.
    pub(super) has_made_room: bool,
    /// Why the recording has ended.
    pub(super) error: Option<String>,
}

/// The last report of a writer process, and when it has arrived.
#[derive(Clone, Debug)]
pub(super) struct Progress(Arc<Mutex<(Report, Instant)>>);

impl Progress {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new((Report::default(), Instant::now()))))
    }

    fn lock(&self) -> MutexGuard<'_, (Report, Instant)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the last report. Silence counts as an error.
    pub(super) fn report(&self) -> Report {
        let (mut report, heard_at) = self.lock().clone();
        if heard_at.elapsed() > HUNG_TIMEOUT {
            report.error.get_or_insert_with(|| "its disk does not respond".into());
        }
        report
    }

    fn fail(&self, cause: String) {
        self.lock().0.error.get_or_insert(cause);
    }
}

/// Sends the chunks from `inbox` to a new process, and waits for its exit. An empty chunk ends the snapshot.
pub(super) fn forward(
    file_name: String,
    inbox: &Receiver<Vec<u8>>,
    progress: &Progress,
    status: &SharedStatus,
) -> io::Result<()> {
    let spawned = WriterProcess::spawn(&WriterRequest::Recording { file_name });
    let WriterProcess { exit, mut input, mut output } =
        spawned.inspect_err(|error| progress.fail(format!("cannot start its writer: {error}")))?;
    let result = std::thread::scope(|scope| {
        std::thread::Builder::new().name("recorder-report".into()).spawn_scoped(scope, || {
            while let Ok(Some(report)) = read_line(&mut output) {
                *progress.lock() = (report, Instant::now());
            }
        })?;
        let result = send_chunks(inbox, &mut input, status);
        drop(input);
        result
    });
    exit.wait();
    result.inspect_err(|error| progress.fail(format!("its writer has failed: {error}")))
}

fn send_chunks(inbox: &Receiver<Vec<u8>>, input: &mut impl Write, status: &SharedStatus) -> io::Result<()> {
    let mut check_at = Instant::now();
    loop {
        if Instant::now() >= check_at {
            check_at = Instant::now() + CHECK_INTERVAL;
            let reserved_bytes = status.lock().history.reserved_bytes;
            write_header(input, CHECK, reserved_bytes)?;
        }
        match inbox.recv_timeout(check_at.saturating_duration_since(Instant::now())) {
            Ok(chunk) if chunk.is_empty() => write_header(input, KEEP, 0)?,
            Ok(chunk) => {
                write_header(input, DATA, chunk.len() as u64)?;
                input.write_all(&chunk)?;
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
    }
}

fn write_header(input: &mut impl Write, tag: u8, number: u64) -> io::Result<()> {
    let mut header = [tag; 9];
    header[1..].copy_from_slice(&number.to_le_bytes());
    input.write_all(&header)
}

/// The work of a writer process. It removes the file unless its snapshot is complete.
pub(super) fn serve(job: &RecordingJob, input: &mut impl BufRead, output: &mut impl Write) {
    let mut writer = Writer { job, output, report: Report::default(), reserved_bytes: 0, is_usable: false };
    if let Err(error) = writer.run(input) {
        writer.report.error = Some(error_line(&error));
        writer.send_report();
    }
    if !writer.is_usable {
        // It may not have been created.
        let _ = std::fs::remove_file(&job.path);
    }
}

struct Writer<'a, W> {
    job: &'a RecordingJob,
    output: W,
    report: Report,
    reserved_bytes: u64,
    is_usable: bool,
}

impl<W: Write> Writer<'_, W> {
    fn run(&mut self, input: &mut impl BufRead) -> io::Result<()> {
        std::fs::create_dir_all(&self.job.storage.directory)?;
        self.job.storage.prune();
        let mut file = outfile::create(&self.job.path, Content::Recording).map_err(io::Error::other)?;
        let mut checked_bytes = 0;
        let mut data = Vec::new();
        while !input.fill_buf()?.is_empty() {
            let mut header = [0; 9];
            input.read_exact(&mut header)?;
            let [tag, number @ ..] = header;
            let number = u64::from_le_bytes(number);
            match tag {
                KEEP => self.is_usable = true,
                CHECK => {
                    self.reserved_bytes = number;
                    self.check(&file, checked_bytes)?;
                }
                _ => {
                    if number > checked_bytes {
                        checked_bytes = number.max(CHECK_BYTES);
                        self.check(&file, checked_bytes)?;
                    }
                    checked_bytes -= number;
                    data.clear();
                    input.take(number).read_to_end(&mut data)?;
                    file.write_all(&data)?;
                }
            }
        }
        Ok(())
    }

    /// Makes room for `bytes` more, and reports.
    fn check(&mut self, file: &std::fs::File, bytes: u64) -> io::Result<()> {
        // A file that was removed keeps its space while it is open.
        if file.metadata()?.nlink() == 0 {
            return Err(io::Error::other("its current recording was removed"));
        }
        let HistoryDir { directory, workload, .. } = &self.job.storage;
        let space = HistorySpace { directory, workload, reserved_bytes: self.reserved_bytes };
        self.report.has_made_room |= space.prepare_write(&self.job.path, bytes)?;
        self.report.allowed_bytes = Some(space.allowed_bytes()?);
        self.send_report();
        Ok(())
    }

    fn send_report(&mut self) {
        // The data in the pipe is still written after the replica has exited.
        let _ = write_line(&mut self.output, &self.report);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the file and the last report after these frames.
    fn write(frames: &[(u8, u64)]) -> (Option<Vec<u8>>, Report) {
        let directory = tempfile::tempdir().unwrap();
        let storage = HistoryDir { directory: directory.path().join("new"), workload: "db".into(), keep_bytes: 0 };
        let job = RecordingJob { path: storage.directory.join("db.1-a.0.rec"), storage };
        let mut input = Vec::new();
        for &(tag, number) in frames {
            write_header(&mut input, tag, number).unwrap();
            if tag == DATA {
                input.resize(input.len() + number as usize, 7);
            }
        }
        let mut output = Vec::new();
        serve(&job, &mut &input[..], &mut output);
        let last = output.lines().last().unwrap().unwrap();
        (std::fs::read(&job.path).ok(), serde_json::from_str(&last).unwrap())
    }

    #[test]
    fn recording_without_a_complete_snapshot_is_removed() {
        assert_eq!(write(&[(DATA, 2)]).0, None);
        assert_eq!(write(&[(DATA, 2), (KEEP, 0), (DATA, 1)]).0, Some(vec![7; 3]));
    }

    #[test]
    fn recording_ends_as_soon_as_its_space_is_promised_to_others() {
        let (file, report) = write(&[(DATA, 2), (KEEP, 0), (CHECK, u64::MAX), (DATA, 1)]);
        assert_eq!(file, Some(vec![7; 2]));
        assert!(report.error.is_some_and(|error| error.contains("kept for volumes")));
    }
}
