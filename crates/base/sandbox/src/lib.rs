//! Confines a process to what its job needs.
//!
//! ```text
//!  Sandbox { job, files, capabilities } ── enter() ──► Landlock ──► capabilities ──► seccomp
//! ```
//!
//! | Mechanism | Limits | Without it |
//! |---|---|---|
//! | Landlock | files, signals, and the tracing of other processes | the process has its user's files |
//! | capabilities | what root or `AmbientCapabilities=` would allow | |
//! | seccomp | syscalls and their arguments, by [`Job`] | the process can reach its daemon's socket |
//!
//! None of them needs a privilege. A mechanism that the kernel lacks is skipped, and [`KernelSupport`] reports that.
//!
//! Invariant: a process cannot leave its sandbox, and its children inherit it.
//!
//! Source: landlock(7), capabilities(7), seccomp(2).

mod capabilities;
mod files;
mod filter;
mod sys;

pub use files::{Access, FileRule};
pub use filter::{Job, syscall_name};
pub use rustix::thread::CapabilitySet;
pub use sys::report_refused_syscalls;

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How long a thread that has ended may still be listed.
const THREAD_EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The first version of Landlock that limits signals (Linux 6.12).
const LANDLOCK_WITH_SIGNALS: u32 = 6;

/// What a process may still do.
#[derive(Clone, Debug)]
pub struct Sandbox {
    pub job: Job,
    /// `None` leaves the process all files of its user.
    pub files: Option<Vec<FileRule>>,
    /// Those that it keeps if it has them. Root also keeps `CAP_DAC_OVERRIDE` if it needs that for one of `files`.
    pub capabilities: CapabilitySet,
}

impl Sandbox {
    /// Returns a sandbox without capabilities, and with only the files that the C library and the job always need.
    #[must_use]
    pub fn new(job: Job) -> Self {
        Self { job, files: Some(files::system_rules(job)), capabilities: CapabilitySet::empty() }
    }

    /// Adds a rule. One for a path that does not exist has no effect.
    pub fn allow(&mut self, path: impl Into<PathBuf>, access: Access) {
        if let Some(files) = &mut self.files {
            files.push(FileRule { path: path.into(), access });
        }
    }

    /// Confines this process irreversibly. Landlock and capabilities belong to a thread, so the process must have only
    /// one. An observer may have more, because its filter, which covers them, allows hardly any use of either.
    ///
    /// Fails if the process has another thread, or if the kernel has a mechanism and rejects its rules.
    pub fn enter(&self) -> io::Result<()> {
        if !matches!(self.job, Job::Observer | Job::ObserverWithOutput) {
            wait_for_single_thread()?;
        }
        rustix::thread::set_no_new_privs(true)?;
        let mut kept = self.capabilities;
        if let Some(rules) = &self.files {
            if capabilities::needs_override(rules)? {
                kept |= CapabilitySet::DAC_OVERRIDE;
            }
            files::restrict(rules).map_err(|error| io::Error::other(format!("cannot restrict the files: {error}")))?;
        }
        capabilities::keep_only(kept)?;
        if !KernelSupport::detect().has_seccomp {
            tracing::warn!("this process's syscalls are unrestricted, because the kernel has no seccomp filters");
            return Ok(());
        }
        report_refused_syscalls();
        sys::install_filter(&filter::compile(self.job).map_err(io::Error::other)?)
    }
}

fn wait_for_single_thread() -> io::Result<()> {
    let started = Instant::now();
    // A host without /proc cannot tell.
    while std::fs::read_dir("/proc/self/task").is_ok_and(|threads| threads.count() > 1) {
        if started.elapsed() > THREAD_EXIT_TIMEOUT {
            return Err(io::Error::other("the process has another thread, which would stay unconfined"));
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// The mechanisms that this process can use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KernelSupport {
    pub has_seccomp: bool,
    /// The ABI version of Landlock, or 0 if the kernel lacks it, has it disabled, or a container forbids it.
    pub landlock_version: u32,
}

impl KernelSupport {
    #[must_use]
    pub fn detect() -> Self {
        Self { has_seccomp: sys::has_filters(), landlock_version: sys::landlock_version() }
    }

    /// Returns whether a confined process cannot signal the other processes of its user.
    #[must_use]
    pub fn limits_signals(self) -> bool {
        self.landlock_version >= LANDLOCK_WITH_SIGNALS
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, File};
    use std::io::{Read, Write};
    use std::path::Path;
    use std::process::Command;

    const DIRECTORY_VARIABLE: &str = "POLLUX_TEST_SANDBOX";

    /// Runs the calling test again in a process of its own, which calls `work` with a directory that has the file `old`.
    /// Returns that process's standard error.
    fn in_child(work: fn(&Path)) -> String {
        if let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) {
            work(directory.as_ref());
            std::process::exit(0);
        }
        let directory = tempfile::tempdir().expect("create a temporary directory");
        fs::write(directory.path().join("old"), "secret").expect("write the file");
        let mut command = Command::new(std::env::current_exe().expect("find the test program"));
        command.args(["--nocapture", "--exact", std::thread::current().name().expect("the test has a name")]);
        let output = command.env(DIRECTORY_VARIABLE, directory.path()).output().expect("run the test again");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).into()
    }

    #[test]
    fn observer_can_use_only_its_open_files() {
        let log = in_child(|directory| {
            let path = directory.join("old");
            let mut file = File::open(&path).expect("open the file");
            Sandbox::new(Job::Observer).enter().expect("enter the sandbox");
            file.read_exact(&mut [0; 6]).expect("read the open file");
            assert!(File::open(&path).is_err());
            assert!(File::create(directory.join("new")).is_err());
            assert!(fs::remove_file(&path).is_err());
            assert!(std::net::TcpListener::bind("127.0.0.1:0").is_err());
            assert!(std::net::UdpSocket::bind("127.0.0.1:0").is_err());
            assert_eq!(
                std::os::unix::process::CommandExt::exec(&mut Command::new("/bin/false")).kind(),
                io::ErrorKind::PermissionDenied
            );
        });
        assert_eq!(log.matches("the sandbox has refused the syscall socket\n").count(), 1, "{log}");
    }

    #[test]
    fn observer_with_output_creates_a_file_and_reads_none() {
        let log = in_child(|directory| {
            let has_landlock = KernelSupport::detect().landlock_version > 0;
            let mut sandbox = Sandbox::new(Job::ObserverWithOutput);
            sandbox.allow(directory, Access::Create);
            sandbox.enter().expect("enter the sandbox");
            File::create(directory.join("new")).and_then(|mut file| file.write_all(b"core")).expect("write the file");
            assert_eq!(File::open(directory.join("old")).is_err(), has_landlock);
            eprintln!("finished");
        });
        assert_eq!(log, "finished\n");
    }
}
