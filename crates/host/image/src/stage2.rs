//! The second stage: installs packages inside a VM.
//!
//! ```text
//!   root disk (vda), files unpacked ─┐
//!   second disk (vdb): packages,     ├─► `VmRunner` ─► `guest/systemd/stage2` as init:
//!   plan, scripts, files             │        runs dpkg by the plan, then `finish`, then powers off
//!   kernel, initramfs               ─┘   console ─► progress, install.log, result
//! ```
//!
//! No package code runs on the host, which needs neither root nor binfmt emulation. Console output is
//! untrusted: it is bounded, and only the status markers determine the result.

use crate::assemble::create_disk;
use crate::{Architecture, ImageError, Progress, io_error};
use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{LineWriter, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Runs dpkg by the plan in the script's own directory, and then the script `finish` there.
pub(crate) const STEPS_SCRIPT: &str = include_str!("guest/steps");
/// The init script and the scripts that it runs.
const SCRIPTS: [(&str, &str); 3] = [
    ("stage2", include_str!("guest/systemd/stage2")),
    ("steps", STEPS_SCRIPT),
    ("finish", include_str!("guest/systemd/finish")),
];
/// RAM of the installer VM.
const RAM_BYTES: u64 = 2 << 30;
/// Console lines included in an error.
const ERROR_TAIL_LINES: usize = 15;
/// The log is truncated at this size.
const MAX_LOG_BYTES: u64 = 32 << 20;
/// The guest's last line after a successful installation.
const DONE_MARKER: &str = "pollux-stage2: done";
/// Extra space on the second disk.
const SPARE_BYTES: u64 = 48 << 20;

/// The configuration of an installer VM.
#[derive(Clone, Copy, Debug)]
pub struct BootConfig<'a> {
    pub architecture: Architecture,
    /// Linux `Image` or `bzImage`.
    pub kernel: &'a Path,
    /// Initial RAM disk.
    pub initrd: &'a Path,
    /// The writable root disk.
    pub disk: &'a Path,
    /// The read-only disk with packages and scripts.
    pub second_disk: &'a Path,
    /// The kernel's command line.
    pub command_line: &'a str,
    /// Bytes of RAM.
    pub ram_bytes: u64,
}

/// Runs VMs on behalf of this crate.
pub trait VmRunner {
    /// Runs the VM until the guest powers off, passing each console line to `line`. Fails if the VM stops in
    /// another way or prints nothing for too long.
    fn run(&mut self, boot: &BootConfig<'_>, line: &mut dyn FnMut(&str)) -> Result<(), String>;
}

/// The inputs of a second stage.
pub(crate) struct InstallJob<'a> {
    /// The package names and files.
    pub(crate) debs: &'a [(String, PathBuf)],
    /// The installation order (see `plan`).
    pub(crate) plan: String,
    /// A directory to copy over the system at the end.
    pub(crate) files: &'a Path,
    /// Names and contents of files to place next to the scripts.
    pub(crate) extra_files: Vec<(&'static str, String)>,
    /// A static busybox.
    pub(crate) busybox: &'a Path,
}

/// Returns the scripts, for the cache key.
pub(crate) fn builtin_content() -> String {
    SCRIPTS.iter().map(|(_, text)| *text).collect()
}

/// Runs `job` on the kernel, initrd and disk.img in `staging`.
pub(crate) fn install(
    job: &InstallJob<'_>,
    architecture: Architecture,
    staging: &Path,
    runner: &mut dyn VmRunner,
    progress: &mut dyn Progress,
) -> Result<(), ImageError> {
    let second_disk_path = staging.join("second.img");
    let tree = staging.join("second");
    populate_second_disk(job, &tree)?;
    create_disk(&second_disk_path, &tree, bytes_under(&tree) / 8 * 9 + SPARE_BYTES)?;
    fs::remove_dir_all(&tree).map_err(io_error("cannot remove", &tree))?;
    let log_path = staging.join("install.log");
    progress.note(&format!("logging the guest console to {}", log_path.display()));
    let boot = BootConfig {
        architecture,
        kernel: &staging.join("kernel"),
        initrd: &staging.join("initrd"),
        disk: &staging.join("disk.img"),
        second_disk: &second_disk_path,
        command_line: &format!("{} init=/mnt/stage2 pollux.second-disk=/dev/vdb", architecture.command_line()),
        ram_bytes: RAM_BYTES,
    };
    supervise(log_path, job.debs.len(), progress, |line| runner.run(&boot, line))?;
    fs::remove_file(&second_disk_path).map_err(io_error("cannot remove", &second_disk_path))
}

/// Calls `run` for a guest that installs `packages` packages, and logs its console. Fails unless it reports success.
pub(crate) fn supervise(
    log_path: PathBuf,
    packages: usize,
    progress: &mut dyn Progress,
    run: impl FnOnce(&mut dyn FnMut(&str)) -> Result<(), String>,
) -> Result<(), ImageError> {
    let log = File::create(&log_path).map_err(io_error("cannot create", &log_path))?;
    let mut console = ConsoleLog::new(LineWriter::new(log), 2 * packages as u64);
    let run_result = run(&mut |line| console.push_line(line, progress));
    let guest_result = console.result();
    // An error that the guest has reported says more than its exit status.
    let result = if console.first_error.is_some() { guest_result } else { run_result.and(guest_result) };
    result.map_err(|context| ImageError::SecondStage { context, log: log_path, output: console.tail() })
}

/// Writes the second disk's files into `tree`.
fn populate_second_disk(job: &InstallJob<'_>, tree: &Path) -> Result<(), ImageError> {
    let debs = tree.join("debs");
    fs::create_dir_all(&debs).map_err(io_error("cannot create", &debs))?;
    for (_, from) in job.debs {
        let to = debs.join(from.file_name().unwrap_or_default());
        fs::hard_link(from, &to).or_else(|_| fs::copy(from, &to).map(drop)).map_err(io_error("cannot copy to", &to))?;
    }
    let write_executable = |name: &str, content: &[u8]| {
        let path = tree.join(name);
        fs::write(&path, content).map_err(io_error("cannot write", &path))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))
            .map_err(io_error("cannot set permissions on", &path))
    };
    for (name, text) in SCRIPTS {
        write_executable(name, text.as_bytes())?;
    }
    write_executable("busybox", &fs::read(job.busybox).map_err(io_error("cannot read", job.busybox))?)?;
    for (name, text) in [("plan", &job.plan)].into_iter().chain(job.extra_files.iter().map(|(n, t)| (*n, t))) {
        let path = tree.join(name);
        fs::write(&path, text).map_err(io_error("cannot write", &path))?;
    }
    let files = tree.join("files");
    fs::rename(job.files, &files).map_err(io_error("cannot move", job.files))
}

/// Returns the size of a directory tree, with each file rounded up to blocks.
fn bytes_under(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let size = |path: PathBuf| match path.symlink_metadata() {
        Ok(meta) if meta.is_dir() => bytes_under(&path) + 4096,
        Ok(meta) => meta.len().next_multiple_of(4096),
        Err(_) => 0,
    };
    entries.map(|entry| size(entry.path())).sum()
}

/// Logs the guest's console and tracks progress and status.
struct ConsoleLog<W: Write> {
    log: W,
    logged_bytes: u64,
    last_lines: VecDeque<String>,
    done: bool,
    first_error: Option<String>,
    failed_package: Option<String>,
    steps: u64,
    steps_total: u64,
}

impl<W: Write> ConsoleLog<W> {
    fn new(log: W, steps_total: u64) -> Self {
        Self {
            log,
            logged_bytes: 0,
            last_lines: VecDeque::new(),
            done: false,
            first_error: None,
            failed_package: None,
            steps: 0,
            steps_total,
        }
    }

    fn push_line(&mut self, line: &str, progress: &mut dyn Progress) {
        let line = line.trim_end();
        self.logged_bytes += line.len() as u64 + 1;
        if self.logged_bytes <= MAX_LOG_BYTES {
            // Ignore write errors, because the result does not depend on the log.
            let _ = writeln!(self.log, "{line}");
        }
        // dpkg prints both lines once per package.
        if line.starts_with("Unpacking ") || line.starts_with("Setting up ") {
            self.steps += 1;
            progress.advance(self.steps.min(self.steps_total), self.steps_total);
        }
        if let Some(rest) = line.strip_prefix("dpkg: error processing ") {
            // `package NAME (--configure):` or `archive FILE (--unpack):`
            self.failed_package = rest.split_whitespace().nth(1).map(str::to_owned);
        }
        if let Some(message) = line.strip_prefix("pollux-stage2: ") {
            self.done = line == DONE_MARKER;
            if !self.done && self.first_error.is_none() {
                // The step's own message names all of its packages.
                let package = self.failed_package.take().map(|name| format!("dpkg failed to install {name}"));
                self.first_error = package.or_else(|| Some(message.to_owned()));
            }
            return;
        }
        if !line.is_empty() {
            self.last_lines.push_back(line.to_owned());
        }
        if self.last_lines.len() > ERROR_TAIL_LINES {
            self.last_lines.pop_front();
        }
    }

    /// Fails unless the guest reported success and no error.
    fn result(&mut self) -> Result<(), String> {
        let _ = self.log.flush();
        if self.done && self.first_error.is_none() {
            return Ok(());
        }
        Err(self.first_error.clone().unwrap_or_else(|| "the guest stopped before the installation finished".into()))
    }

    fn tail(&self) -> String {
        Vec::from_iter(self.last_lines.iter().map(String::as_str)).join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn console_with(lines: &[&str]) -> ConsoleLog<Vec<u8>> {
        let mut console = ConsoleLog::new(Vec::new(), 4);
        for line in lines.iter() {
            console.push_line(line, &mut ());
        }
        console
    }

    #[test]
    fn success_requires_done_marker() {
        assert!(console_with(&["Setting up a (1) ...\r", "pollux-stage2: done\r"]).result().is_ok());
        assert!(console_with(&["Setting up a (1) ..."]).result().is_err(), "the done marker is missing");
        let failed = console_with(&["pollux-stage2: cannot configure x", "pollux-stage2: failed"]).result();
        assert_eq!(failed.expect_err("the guest reported a failure"), "cannot configure x");
        let both = console_with(&["pollux-stage2: cannot configure x", "pollux-stage2: done"]).result();
        assert!(both.is_err(), "the done marker does not clear a failure");
    }

    #[test]
    fn error_names_the_failed_package() {
        let lines = ["dpkg: error processing package b (--configure):", "pollux-stage2: cannot configure a b c"];
        assert_eq!(console_with(&lines).result(), Err("dpkg failed to install b".into()));
    }

    #[test]
    fn console_log_is_bounded() {
        let mut console = ConsoleLog::new(std::io::sink(), 1);
        let long = "x".repeat(1 << 20);
        for _ in 0..64 {
            console.push_line(&long, &mut ());
        }
        assert!(console.last_lines.len() <= ERROR_TAIL_LINES);
        assert!(console.logged_bytes > MAX_LOG_BYTES, "the log limit was exceeded");
    }
}
