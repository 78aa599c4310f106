//! The processes that access a history's directory for a replica (`pollux history-writer`). Its broker starts them.
//!
//! Invariant: the replica's own process never accesses that directory. A thread that waits for a frozen or hung file system
//! cannot be killed, and would keep the replica's lock, its disks and its sockets after its exit. The directory may also have
//! the histories of other workloads.
//!
//! A process gets its job from the broker, as the first line of its standard input, and exits when that input ends.

use pollux_fs::broker::{Channel, Service};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, BufRead, BufReader, PipeReader, PipeWriter, Write};

/// What a replica may say about a job.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum WriterRequest {
    Recording { file_name: String },
    Schedule,
}

/// Tells when a process has exited.
pub(super) struct WriterExit(Channel);

impl WriterExit {
    pub(super) fn wait(self) {
        // The broker sends nothing more, so this ends with an error.
        let _ = self.0.receive::<()>();
    }
}

/// The replica's end of a process.
pub(super) struct WriterProcess {
    pub(super) exit: WriterExit,
    pub(super) input: PipeWriter,
    pub(super) output: BufReader<PipeReader>,
}

impl WriterProcess {
    pub(super) fn spawn(request: &WriterRequest) -> io::Result<Self> {
        let channel = Channel::open(Service::History)?;
        let ((), descriptors) = channel.call(request)?;
        let [input, output] = descriptors.try_into().map_err(|_| rustix::io::Errno::MFILE)?;
        Ok(Self { exit: WriterExit(channel), input: input.into(), output: BufReader::new(output.into()) })
    }
}

pub(super) fn write_line(output: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    output.write_all(&line)
}

/// Returns `None` at the end of `input`.
pub(super) fn read_line<T: DeserializeOwned>(input: &mut impl BufRead) -> io::Result<Option<T>> {
    let mut line = String::new();
    if input.read_line(&mut line)? == 0 {
        return Ok(None);
    }
    Ok(Some(serde_json::from_str(&line)?))
}
