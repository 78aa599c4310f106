//! A recording as a file, read from any place in it.

use crate::engine;
use crate::inspect::Window;
use anyhow::{Context, Result, anyhow, bail, ensure};
use pollux_api::Workload;
use pollux_api::spec::Engine;
use pollux_codec::logfile::{LogEnd, LogItem, LogReader};
use pollux_io::files::read_pieces;
use pollux_machine::{Build, OwnMemory, Restore};
use pollux_native::FIRST_BYTES;
use pollux_replay::{Halt, Records, Timeline};
use pollux_riscv::Computer;
use pollux_types::{Icount, Record};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

/// Bytes read from the file at a time.
const READ_BYTES: usize = 1 << 20;
/// Largest snapshot that a recording may start from.
pub const SNAPSHOT_BYTES_MAX: u64 = 65 << 30;

/// What is wrong if it cannot be restored.
pub const STARTS_FROM: &str = "the snapshot that the replay starts from";

/// A recording being read.
pub struct Log {
    file: File,
    reader: LogReader,
    records: VecDeque<Record>,
    path: PathBuf,
    /// Bytes of the file that have been read.
    offset: u64,
}

impl Log {
    /// Opens a recording and gives the snapshot that it starts from to `take`, piece by piece.
    pub fn open(path: &PathBuf, take: impl FnMut(&[u8]) -> Result<()>) -> Result<Self> {
        Self::of(open(path)?, path, take)
    }

    /// The same with a file that is open, which may be gone by its name.
    pub fn of(file: File, path: &Path, mut take: impl FnMut(&[u8]) -> Result<()>) -> Result<Self> {
        let mut log = Self {
            file,
            reader: LogReader::new(),
            records: VecDeque::new(),
            path: path.to_owned(),
            offset: 0,
        };
        let (mut taken, mut expected) = (0, None);
        while expected.is_none_or(|bytes| taken < bytes) {
            match log.poll()? {
                Some(LogItem::Header(header)) => {
                    ensure!(
                        header.snapshot_bytes <= SNAPSHOT_BYTES_MAX,
                        "the recording's snapshot is impossibly large"
                    );
                    expected = Some(header.snapshot_bytes);
                }
                Some(LogItem::Snapshot { bytes, .. }) => {
                    taken += bytes.len() as u64;
                    take(&bytes)?;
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

    /// Of a snapshot, behind which nothing was recorded.
    fn nothing(path: &Path) -> Result<Self> {
        let mut file = File::open(path)?;
        let offset = file.seek(SeekFrom::End(0))?;
        let (reader, records) = (LogReader::new(), VecDeque::new());
        Ok(Self { file, reader, records, path: path.to_owned(), offset })
    }

    /// The next item; `None` at the end of the file.
    fn poll(&mut self) -> Result<Option<LogItem>> {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let item = self.reader.poll().with_context(|| self.path.display().to_string())?;
            if item.is_some() {
                return Ok(item);
            }
            let got = self
                .file
                .read(&mut buffer)
                .with_context(|| format!("cannot read {}", self.path.display()))?;
            if got == 0 {
                return Ok(None);
            }
            self.offset += got as u64;
            self.reader.push(&buffer[..got]);
        }
    }

    pub fn next_record(&mut self) -> Result<Option<Record>> {
        while self.records.is_empty() {
            match self.poll()? {
                Some(LogItem::Records(records)) => self.records.extend(records),
                Some(_) => bail!("{}: something other than records behind the snapshot", self.path.display()),
                None => return Ok(None),
            }
        }
        Ok(self.records.pop_front())
    }

    pub fn end(&self) -> Result<LogEnd> {
        self.reader.finish().with_context(|| self.path.display().to_string())
    }
}

/// Opens a recording's file.
pub fn open(path: &PathBuf) -> Result<File> {
    File::open(path).with_context(|| format!("cannot open the recording {}", path.display()))
}

/// The first bytes of the snapshot that a recording starts from: whose it is.
pub fn first_bytes(path: &PathBuf) -> Result<Vec<u8>> {
    let mut log = Log {
        file: File::open(path)?,
        reader: LogReader::new(),
        records: VecDeque::new(),
        path: path.clone(),
        offset: 0,
    };
    let mut first = Vec::new();
    while let Some(item) = log.poll()? {
        match item {
            LogItem::Header(_) => {}
            LogItem::Snapshot { bytes, .. } => first.extend_from_slice(&bytes),
            LogItem::Records(_) => break,
        }
        if first.len() >= FIRST_BYTES {
            break;
        }
    }
    Ok(first)
}

/// Somewhere in a recording: what was read and not taken yet, and where the file goes on.
#[derive(Clone)]
pub struct LogPlace {
    offset: u64,
    reader: LogReader,
    records: VecDeque<Record>,
}

impl Records for Log {
    type Place = LogPlace;
    type Error = anyhow::Error;

    fn place(&self) -> LogPlace {
        LogPlace { offset: self.offset, reader: self.reader.clone(), records: self.records.clone() }
    }

    fn go_to(&mut self, place: &LogPlace) -> Result<()> {
        let LogPlace { offset, reader, records } = place.clone();
        self.file
            .seek(SeekFrom::Start(offset))
            .with_context(|| format!("cannot read {}", self.path.display()))?;
        (self.offset, self.reader, self.records) = (offset, reader, records);
        Ok(())
    }

    fn next(&mut self) -> Result<Option<Record>> {
        self.next_record()
    }
}

/// Whether a file is a snapshot of a machine.
pub fn is_snapshot(path: &Path) -> Result<bool> {
    let mut first = [0; pollux_codec::snapshot::MAGIC.len()];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut first));
    read.with_context(|| format!("cannot read {}", path.display()))?;
    Ok(first == pollux_codec::snapshot::MAGIC)
}

/// The machine of a snapshot.
pub fn machine_of(path: &Path) -> Result<Computer> {
    let refused = |error| anyhow!("snapshot {}: {error}", path.display());
    let mut builder = Computer::builder(Box::new(OwnMemory));
    read_pieces(path, "snapshot", SNAPSHOT_BYTES_MAX, |piece| builder.push(piece).map_err(refused))?;
    builder.finish().map_err(refused)
}

/// A recording of a computer to go back and forth in, from its beginning on; its snapshots may take `memory` bytes. Of a
/// snapshot it is one instant.
pub fn timeline(path: &PathBuf, memory: u64, wanted: Option<Engine>) -> Result<Timeline<Log>> {
    // What cannot be read is said below.
    let first = first_bytes(path).unwrap_or_default();
    ensure!(
        !pollux_native::is_native(&first),
        "{} is of a program without a kernel: `pollux debug replay` runs it again, and there is nothing else to see",
        path.display()
    );
    let (machine, log) = if is_snapshot(path)? {
        (machine_of(path)?, Log::nothing(path)?)
    } else {
        let mut builder = Computer::builder(Box::new(OwnMemory));
        let log = Log::open(path, |piece| builder.push(piece).context(STARTS_FROM))?;
        (builder.finish().context(STARTS_FROM)?, log)
    };
    begin(machine, log, memory, wanted)
}

/// One instant of a running workload.
pub fn instant_of(workload: &Workload, wanted: Option<Engine>) -> Result<Timeline<Log>> {
    let (mut window, mut builder) = (Window::open(workload)?, Computer::builder(Box::new(OwnMemory)));
    while let Some(piece) = window
        .next_piece()
        .context("the machine could not be copied; `pollux snapshot create` may take longer")?
    {
        builder.push(&piece)?;
    }
    drop(window);
    begin(builder.finish()?, Log::nothing(Path::new("/dev/null"))?, 0, wanted)
}

fn begin(machine: Computer, log: Log, memory: u64, wanted: Option<Engine>) -> Result<Timeline<Log>> {
    // Said once, not at every turn back.
    engine::choose(wanted)?;
    let engines = Box::new(move || engine::choose(wanted).unwrap_or_default());
    Ok(Timeline::new(machine, log, engines, usize::try_from(memory)?)?)
}

/// Goes to an instant of a recording, or to its end.
pub fn go_to(timeline: &mut Timeline<Log>, at: Option<u64>) -> Result<()> {
    let halt = timeline.go_to(Icount(at.unwrap_or(u64::MAX)))?;
    ensure!(
        halt == Halt::Reached || at.is_none_or(|at| at == timeline.icount().0),
        "the recording goes from icount {} to {}",
        timeline.begin(),
        timeline.icount()
    );
    Ok(())
}
