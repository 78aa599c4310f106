//! The guest's process as its node sees it: how it is started, what it takes of the host, and how it ends.
//!
//! Invariant: it has three descriptors, all made for it: its link, its memory, and a pipe for its last words and its trace. The
//! node's own standard error may be a terminal that can be read, or a file that can be overwritten.

use crate::machine::BuildError;
use crate::talk::{Answer, Ask, Link, WORD};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;
use std::time::Duration;

/// How long the node waits for a run's end before it looks at the world. Guest code that computes comes back sooner, by itself;
/// a step may take longer (a large program is loaded, a process copied), and so may a busy host.
const PATIENCE: Duration = Duration::from_millis(10);
/// The C library of the guest's process leaves the upper halves of vector registers alone (`sys::enter`).
const TUNABLES: &str = "glibc.cpu.hwcaps=-AVX,-AVX2,-AVX_Fast_Unaligned_Load,-AVX512F,-AVX512VL,-AVX512BW";

/// Where a debugger finds the root image in the file that is the standard output of a guest's process.
pub const ROOT_PLACE: u64 = crate::file::ROOT;

/// The process id of the guest's process of a node on this host.
#[must_use]
pub fn process_of(node: u64) -> Option<u32> {
    let says = |pid, file, text: &str| {
        std::fs::read_to_string(format!("/proc/{pid}/{file}")).is_ok_and(|all| all.contains(text))
    };
    let mut all =
        std::fs::read_dir("/proc").ok()?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    all.find(|&pid: &u32| says(pid, "status", &format!("PPid:\t{node}\n")) && says(pid, "cmdline", WORD))
}

/// A guest's process, which ends with this.
pub(crate) struct Process {
    child: Child,
    /// Passes on what it writes to its standard error.
    relay: Option<JoinHandle<()>>,
}

impl Process {
    /// Starts one with a machine's memory, and has its first answer.
    pub(crate) fn start(memory: &File, ask: &Ask) -> Result<(Self, Link<UnixStream>, Answer), BuildError> {
        let ((here, there), (mut said, says)) = (UnixStream::pair()?, io::pipe()?);
        let relay = std::thread::Builder::new().name("guest".into()).spawn(move || {
            // Not `io::copy`, which keeps the standard error locked while it waits.
            let mut bytes = [0; 16 << 10];
            while let Ok(len @ 1..) = said.read(&mut bytes) {
                let _ = io::stderr().write_all(&bytes[..len]);
            }
        })?;
        let child = Command::new("/proc/self/exe")
            .arg(WORD)
            .env_clear()
            .env("GLIBC_TUNABLES", TUNABLES)
            .stdin(OwnedFd::from(there))
            .stdout(Stdio::from(memory.try_clone()?))
            .stderr(says)
            // Ctrl-C is for the node, which ends the machine in order.
            .process_group(0)
            .spawn()?;
        let process = Self { child, relay: Some(relay) };
        let mut link = Link::new(here);
        link.send(ask)?;
        match link.receive()? {
            Answer::Refused { why } => Err(BuildError::Refused(why)),
            answer => {
                link.stream.set_read_timeout(Some(PATIENCE))?;
                Ok((process, link, answer))
            }
        }
    }

    /// Whether a signal or a debugger holds it.
    pub(crate) fn is_stopped(&self) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap_or_default();
        status.to_lowercase().contains("state:\tt")
    }

    /// Leaves no zombie, and none of its words unsaid.
    fn end(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = self.relay.take().map(JoinHandle::join);
    }

    /// The guest's process is part of this host: without it this process has nothing to do, and a backup has.
    pub(crate) fn lose(&mut self, why: &str) -> ! {
        self.end();
        // Not to the log, whose thread would not get to write it.
        let _ = writeln!(io::stderr(), "error: the guest's process is gone: {why}");
        std::process::exit(1)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.end();
    }
}
