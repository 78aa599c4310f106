//! Spawns and terminates the guest process.
//!
//! The guest process gets exactly three dedicated descriptors: the IPC socket, the memory file, and a pipe
//! for diagnostics and traces. It must not inherit the host's standard error, which may be a readable
//! terminal or a file that it could overwrite.

use crate::ipc::{GUEST_PROCESS_ARG, GuestRequest, GuestResponse, IpcChannel};
use crate::machine::BuildError;
use crate::progress::{Activity, ProgressProbe};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// How long to wait for a response before returning to the caller's event loop. CPU-bound guest code returns sooner,
/// but a slow syscall (a large `execve` or `fork`) or a busy host may take longer.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(10);
/// Keeps the guest process's C library from using the upper halves of the vector registers (`sys::enter`).
const TUNABLES: &str = "glibc.cpu.hwcaps=-AVX,-AVX2,-AVX_Fast_Unaligned_Load,-AVX512F,-AVX512VL,-AVX512BW";

/// Offset of the root image in the memory file, which is the guest process's standard output. For debuggers.
pub const ROOT_IMAGE_OFFSET: u64 = crate::memory_file::ROOT;

/// Returns the PID of the guest process whose parent is `host_pid`.
#[must_use]
pub fn find_guest_process(host_pid: u64) -> Option<u32> {
    let proc_file_contains = |pid, file, text: &str| {
        std::fs::read_to_string(format!("/proc/{pid}/{file}")).is_ok_and(|pids| pids.contains(text))
    };
    let mut pids = std::fs::read_dir("/proc").ok()?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.find(|&pid: &u32| {
        proc_file_contains(pid, "status", &format!("PPid:\t{host_pid}\n"))
            && proc_file_contains(pid, "cmdline", GUEST_PROCESS_ARG)
    })
}

/// A guest process, which is killed on drop.
pub(crate) struct GuestProcess {
    child: Child,
    pub(crate) activity: Arc<Activity>,
    /// Forwards the process's standard error.
    stderr_relay: Option<JoinHandle<()>>,
}

impl GuestProcess {
    /// Spawns a guest process, sends it `request` and returns its first response.
    pub(crate) fn start(
        memory: &File,
        request: &GuestRequest,
    ) -> Result<(Self, IpcChannel<UnixStream>, GuestResponse), BuildError> {
        let ((host_end, guest_end), (mut stderr_reader, stderr_writer)) = (UnixStream::pair()?, io::pipe()?);
        let relay = std::thread::Builder::new().name("guest".into()).spawn(move || {
            // Avoid `io::copy`, which holds the standard error lock while it waits.
            let mut bytes = [0; 16 << 10];
            while let Ok(len @ 1..) = stderr_reader.read(&mut bytes) {
                let _ = io::stderr().write_all(&bytes[..len]);
            }
        })?;
        let child = Command::new("/proc/self/exe")
            .arg(GUEST_PROCESS_ARG)
            .env_clear()
            .env("GLIBC_TUNABLES", TUNABLES)
            .stdin(OwnedFd::from(guest_end))
            .stdout(Stdio::from(memory.try_clone()?))
            .stderr(stderr_writer)
            // Ctrl-C must reach only the host process, which shuts the machine down cleanly.
            .process_group(0)
            .spawn()?;
        let process = Self { child, activity: Arc::default(), stderr_relay: Some(relay) };
        let mut channel = IpcChannel::new(host_end);
        channel.send(request)?;
        match channel.receive()? {
            GuestResponse::Rejected { reason } => Err(BuildError::Rejected(reason)),
            response => {
                channel.stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
                Ok((process, channel, response))
            }
        }
    }

    /// Returns whether a signal or debugger has stopped the process.
    pub(crate) fn is_stopped(&self) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap_or_default();
        status.to_lowercase().contains("state:\tt")
    }

    pub(crate) fn progress_probe(&self) -> ProgressProbe {
        ProgressProbe::new(rustix::process::Pid::from_child(&self.child), self.activity.clone())
    }

    /// Kills and reaps the process, and drains its standard error.
    fn terminate(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = self.stderr_relay.take().map(JoinHandle::join);
    }

    /// Exits the host process after a guest process failure, so that a backup can take over.
    pub(crate) fn abort(&mut self, reason: &str) -> ! {
        self.terminate();
        // Bypass the logger, whose thread would not run before the exit.
        let _ = writeln!(io::stderr(), "error: the guest process failed: {reason}");
        std::process::exit(1)
    }
}

impl Drop for GuestProcess {
    fn drop(&mut self) {
        self.terminate();
    }
}
