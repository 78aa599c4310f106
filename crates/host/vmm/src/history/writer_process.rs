//! The processes that access a history's directory for a replica (`pollux history-writer`).
//!
//! Invariant: the replica's own process never accesses that directory. A thread that waits for a frozen or hung file system
//! cannot be killed, and would keep the replica's lock, its disks and its sockets after its exit.
//!
//! A process gets its [`Job`] as the first line of its standard input, and exits when that input ends.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

/// What a process writes. It is the first line of its input, and the settings are the second.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Job {
    Recording,
    Schedule,
}

/// The replica's end of a process.
pub(super) struct WriterProcess {
    pub(super) child: Child,
    pub(super) input: ChildStdin,
    pub(super) output: BufReader<ChildStdout>,
}

impl WriterProcess {
    pub(super) fn spawn(job: Job, settings: &impl Serialize) -> io::Result<Self> {
        let mut command = Command::new("/proc/self/exe");
        command.arg0("pollux").arg("history-writer").stdin(Stdio::piped()).stdout(Stdio::piped());
        // A signal from the terminal must not end the process before the replica has sent its last records.
        let mut child = command.process_group(0).spawn()?;
        let mut input = child.stdin.take().expect("the input is a pipe");
        let output = BufReader::new(child.stdout.take().expect("the output is a pipe"));
        write_line(&mut input, &job)?;
        write_line(&mut input, settings)?;
        Ok(Self { child, input, output })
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
