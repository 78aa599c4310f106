//! Requests for the files that a host keeps for a workload, which its daemon serves without a replica.
//!
//! A file travels in a session as [`FilePart`]s, in either direction. Its holes are not sent.

use crate::{Error, FilePart, Returns, SnapshotIndex, wire};
use pollux_cluster::HostName;
use rustix::fs::{SeekFrom, seek};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

/// The most data that [`send_file`] reads and sends at a time.
pub const CHUNK_BYTES: u64 = 1 << 20;

/// A request for the files that one host keeps for a workload, other than its volumes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum StorageRequest {
    /// Deletes the disks in `set-aside/NAME@TIME`.
    RemoveSetAside { host: HostName, time_ms: u64 },
    /// Lists the history, with paths relative to the host's history directory.
    ListHistory {
        host: HostName,
        #[serde(skip)]
        returns: Returns<HistoryListing>,
    },
    /// Starts a session with a recording or a file of a snapshot.
    ReadHistory { host: HostName, path: String },
}

/// The snapshots and recordings of one workload, in any order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HistoryListing {
    pub snapshots: Vec<(PathBuf, SnapshotIndex)>,
    pub recordings: Vec<RecordingInfo>,
}

/// The part of a run that a recording covers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecordingInfo {
    pub path: PathBuf,
    /// As in [`SnapshotIndex`].
    pub run: u64,
    /// The first icount.
    pub start: u64,
    /// The icount of the last intact record, and the last wall-clock time before that, in nanoseconds since 1970.
    pub end: (u64, u64),
    /// Why it cannot be read beyond that.
    pub damage: Option<String>,
}

/// Sends `file` up to its present length. `check` runs after each read, and its error leaves the transfer incomplete.
///
/// Fails if `file` cannot be read or has shrunk during a read, if `to` cannot be written, or with the error of
/// `check`.
pub fn send_file(file: &File, mut to: impl Write, check: impl Fn() -> io::Result<()>) -> io::Result<()> {
    let bytes = file.metadata()?.len();
    let mut position = 0;
    while position < bytes {
        let start = match seek(file, SeekFrom::Data(position)) {
            Err(rustix::io::Errno::NXIO) => break,
            start => start?,
        };
        position = seek(file, SeekFrom::Hole(start))?.min(bytes);
        for offset in (start..position).step_by(CHUNK_BYTES as usize) {
            let mut chunk = vec![0; CHUNK_BYTES.min(position - offset) as usize];
            file.read_exact_at(&mut chunk, offset).and_then(|()| check())?;
            wire::send(&mut to, &FilePart::Chunk { offset }, &chunk)?;
        }
    }
    check().and_then(|()| wire::send(to, &FilePart::End { bytes }, &[]))
}

/// Fills the empty `file` from the messages that `next` returns. Fails unless the transfer is complete.
pub fn receive_file(file: &File, mut next: impl FnMut() -> Result<(FilePart, Vec<u8>), Error>) -> Result<(), Error> {
    let write_error = |error: io::Error| Error::without_hint(&error);
    loop {
        match next()? {
            (FilePart::Chunk { offset }, chunk) => file.write_all_at(&chunk, offset).map_err(write_error)?,
            (FilePart::End { bytes }, _) => return file.set_len(bytes).map_err(write_error),
        }
    }
}
