//! Seekable reading of recording files, and timelines (replays that can move backward and forward) for debugging them.

use crate::inspect::InspectClient;
use crate::machine::engine;
use crate::machine::load::load_snapshot;
use crate::machine::require_determinism;
use crate::machine::snapshot_file::MAX_SNAPSHOT_BYTES;
use anyhow::{Context, Result, bail, ensure};
use pollux_api::spec::Engine;
use pollux_api::{Error, ErrorCode, WorkloadClient};
use pollux_codec::logfile::{LogEnd, LogItem, LogReader};
use pollux_machine::{HeapMemory, Restore, RestoreBuilder};
use pollux_native::PROBE_BYTES;
use pollux_replay::{RecordSource, StopReason, Timeline};
use pollux_riscv::RiscvMachine;
use pollux_types::{Icount, Record};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

const READ_BYTES: usize = 1 << 20;

/// The error context for a failure to restore the initial snapshot.
pub const RESTORE_CONTEXT: &str = "cannot restore the recording's initial snapshot";

/// A reader for a recording file.
pub struct RecordingReader {
    file: File,
    reader: LogReader,
    records: VecDeque<Record>,
    path: PathBuf,
    /// The number of bytes read from the file.
    offset: u64,
}

impl RecordingReader {
    /// Opens a recording, and passes its initial snapshot to `consume` in chunks.
    ///
    /// Fails if the file cannot be opened, or as [`Self::from_file`] does.
    pub fn open(path: &PathBuf, consume: impl FnMut(&[u8]) -> Result<()>) -> Result<Self> {
        Self::from_file(open(path)?, path, consume)
    }

    /// Like [`Self::open`], for an open file that may have been unlinked.
    ///
    /// Fails if the file cannot be read, is not a recording, or is damaged or ends before the end of its snapshot, if
    /// the snapshot is larger than 65 GiB, or with the error of `consume`.
    pub fn from_file(file: File, path: &Path, mut consume: impl FnMut(&[u8]) -> Result<()>) -> Result<Self> {
        let mut log =
            Self { file, reader: LogReader::new(), records: VecDeque::new(), path: path.to_owned(), offset: 0 };
        let mut consumed = 0;
        let mut expected = None;
        while expected.is_none_or(|bytes| consumed < bytes) {
            match log.poll()? {
                Some(LogItem::Header(header)) => {
                    ensure!(
                        header.snapshot_bytes <= MAX_SNAPSHOT_BYTES,
                        "the recording's snapshot exceeds the size limit"
                    );
                    expected = Some(header.snapshot_bytes);
                }
                Some(LogItem::Snapshot { bytes, .. }) => {
                    consumed += bytes.len() as u64;
                    consume(&bytes)?;
                }
                Some(LogItem::Records(records)) => {
                    log.records.extend(records);
                    break;
                }
                None => {
                    log.end()?;
                    break;
                }
            }
        }
        Ok(log)
    }

    /// Returns a reader without records, for a plain snapshot.
    fn empty(path: &Path) -> Result<Self> {
        let mut file = File::open(path)?;
        let offset = file.seek(SeekFrom::End(0))?;
        let reader = LogReader::new();
        let records = VecDeque::new();
        Ok(Self { file, reader, records, path: path.to_owned(), offset })
    }

    /// Returns the next item, or `None` at the end of the file.
    fn poll(&mut self) -> Result<Option<LogItem>> {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let item = self.reader.poll().with_context(|| self.path.display().to_string())?;
            if item.is_some() {
                return Ok(item);
            }
            let count = self.file.read(&mut buffer).with_context(|| format!("cannot read {}", self.path.display()))?;
            if count == 0 {
                return Ok(None);
            }
            self.offset += count as u64;
            self.reader.push(&buffer[..count]);
        }
    }

    /// Returns the next record, or `None` at the end of the file.
    ///
    /// Fails if the file cannot be read or is corrupt.
    pub fn next_record(&mut self) -> Result<Option<Record>> {
        while self.records.is_empty() {
            match self.poll()? {
                Some(LogItem::Records(records)) => self.records.extend(records),
                Some(_) => bail!("cannot read {}: unexpected item after the snapshot", self.path.display()),
                None => return Ok(None),
            }
        }
        Ok(self.records.pop_front())
    }

    /// Returns how the file ends. Call this after the last record.
    ///
    /// Fails as [`LogReader::finish`] does.
    pub fn end(&self) -> Result<LogEnd> {
        self.reader.finish().with_context(|| self.path.display().to_string())
    }
}

/// Opens a recording file.
///
/// Fails as `open(2)` does, with the path in the message.
pub fn open(path: &PathBuf) -> Result<File> {
    File::open(path).with_context(|| format!("cannot open the recording {}", path.display()))
}

/// Returns the first bytes of a recording's snapshot, which identify the kind of machine.
///
/// Fails if the file cannot be read, is not a recording, or is corrupt at its start.
pub fn snapshot_prefix(path: &PathBuf) -> Result<Vec<u8>> {
    let mut log = RecordingReader {
        file: File::open(path)?,
        reader: LogReader::new(),
        records: VecDeque::new(),
        path: path.clone(),
        offset: 0,
    };
    let mut prefix = Vec::new();
    while let Some(item) = log.poll()? {
        match item {
            LogItem::Header(_) => {}
            LogItem::Snapshot { bytes, .. } => prefix.extend_from_slice(&bytes),
            LogItem::Records(_) => break,
        }
        if prefix.len() >= PROBE_BYTES {
            break;
        }
    }
    Ok(prefix)
}

/// A position in a recording: the file offset, and the data that is buffered but not consumed.
#[derive(Clone)]
pub struct RecordingPosition {
    offset: u64,
    reader: LogReader,
    records: VecDeque<Record>,
}

impl RecordSource for RecordingReader {
    type Position = RecordingPosition;
    type Error = anyhow::Error;

    fn position(&self) -> RecordingPosition {
        RecordingPosition { offset: self.offset, reader: self.reader.clone(), records: self.records.clone() }
    }

    fn seek(&mut self, position: &RecordingPosition) -> Result<()> {
        let RecordingPosition { offset, reader, records } = position.clone();
        self.file.seek(SeekFrom::Start(offset)).with_context(|| format!("cannot read {}", self.path.display()))?;
        self.offset = offset;
        self.reader = reader;
        self.records = records;
        Ok(())
    }

    fn next(&mut self) -> Result<Option<Record>> {
        self.next_record()
    }
}

/// Returns whether the file is a machine snapshot.
///
/// Fails if the file cannot be read, or is shorter than a snapshot's magic number.
pub fn is_snapshot(path: &Path) -> Result<bool> {
    let mut prefix = [0; pollux_codec::snapshot::MAGIC.len()];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut prefix));
    read.with_context(|| format!("cannot read {}", path.display()))?;
    Ok(prefix == pollux_codec::snapshot::MAGIC)
}

/// Opens a RISC-V recording for reverse debugging, positioned at its start. The timeline's snapshots may use
/// `memory` bytes. A snapshot file yields a timeline of one instant.
///
/// Fails if the file cannot be read, is damaged, or holds another kind of machine, or if the requested engine is not
/// available.
pub fn timeline(path: &PathBuf, memory: u64, engine_choice: Option<Engine>) -> Result<Timeline<RecordingReader>> {
    // Read errors are reported below.
    let prefix = snapshot_prefix(path).unwrap_or_default();
    if pollux_native::is_native(&prefix) {
        let message = format!("cannot open {}: it is a recording of a native workload", path.display());
        let hint = "such recordings support `observe`, and `debug replay`, `gdb` and `last-write`";
        return Err(Error::new(ErrorCode::Failed, message).hint(hint).into());
    }
    let (machine, log) = if is_snapshot(path)? {
        (load_snapshot(path)?, RecordingReader::empty(path)?)
    } else {
        let mut builder = RiscvMachine::builder(Box::new(HeapMemory));
        let log = RecordingReader::open(path, |chunk| builder.push(chunk).context(RESTORE_CONTEXT))?;
        (builder.finish().context(RESTORE_CONTEXT)?, log)
    };
    new_timeline(machine, log, memory, engine_choice)
}

/// Returns a timeline with one instant: the current state of a running workload.
///
/// Fails if the workload is not a RISC-V VM, if the requested engine is not available, or as [`copy_machine`] does.
pub fn timeline_of_workload(
    workload: &WorkloadClient,
    engine_choice: Option<Engine>,
) -> Result<Timeline<RecordingReader>> {
    require_determinism(&workload.spec()?.machine, &format!("debug {}", workload.name))?;
    new_timeline(copy_machine(workload)?, RecordingReader::empty(Path::new("/dev/null"))?, 0, engine_choice)
}

/// Copies the machine of a running workload, without its disks.
///
/// Fails as [`InspectClient::open`] does, if the session ends early, or if the snapshot is not one of an `M`.
pub fn copy_machine<M: Restore>(workload: &WorkloadClient) -> Result<M> {
    let mut client = InspectClient::open(workload)?;
    let mut builder = M::builder(Box::new(HeapMemory));
    while let Some(chunk) = client.next_snapshot_chunk().context("cannot copy the machine")? {
        builder.push(&chunk)?;
    }
    drop(client);
    Ok(builder.finish()?)
}

fn new_timeline(
    machine: RiscvMachine,
    log: RecordingReader,
    memory: u64,
    engine_choice: Option<Engine>,
) -> Result<Timeline<RecordingReader>> {
    // Report an unavailable engine here, once, instead of at every rewind.
    engine::create(engine_choice)?;
    let engines = Box::new(move || engine::create(engine_choice).unwrap_or_default());
    Ok(Timeline::new(machine, log, engines, usize::try_from(memory)?)?)
}

/// Seeks to the instruction count `at`, or to the end of the recording if it is `None`.
///
/// Fails if `at` is outside the recording, or as [`Timeline::seek`] does.
pub fn seek_to(timeline: &mut Timeline<RecordingReader>, at: Option<u64>) -> Result<()> {
    let stop_reason = timeline.seek(Icount(at.unwrap_or(u64::MAX)))?;
    ensure!(
        stop_reason == StopReason::Reached || at.is_none_or(|at| at == timeline.icount().0),
        "icount is out of range: the recording covers {} to {}",
        timeline.start_icount(),
        timeline.icount()
    );
    Ok(())
}
