//! Runs Debian in a VM, and drives its console.

use super::{HostConfig, Process, eventually, spawn, strings, wait_paired};
use pollux_demo::guest_files::DebianSource;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

pub const BOOT_TIMEOUT: Duration = Duration::from_secs(400);

/// A minimal Debian image that runs redis; the first call downloads and builds it.
pub fn image() -> &'static pollux_image::Image {
    static IMAGE: OnceLock<pollux_image::Image> = OnceLock::new();
    IMAGE.get_or_init(|| {
        pollux_testing::require!("apt-get", "mke2fs");
        DebianSource::default().build_with_redis().expect("cannot build the Debian image")
    })
}

/// A running VM and a connection to its console.
pub struct Vm {
    pub process: Process,
    console: UnixStream,
    buffered: String,
}

impl Vm {
    /// Starts `pollux run`.
    pub fn start(dir: &Path, args: &[String]) -> Self {
        Self::attach(dir, |console| spawn(dir, "vm", &[], &[&strings(&["run"]), console, args].concat()))
    }

    /// Starts a primary, and pairs it with the instance `backup`, which listens at `listen`.
    pub fn start_protected(dir: &Path, listen: &str, flags: &[String]) -> Self {
        let vm =
            Self::attach(dir, |console| HostConfig::default().start_primary(dir, listen, &[console, flags].concat()));
        wait_paired(dir);
        vm
    }

    fn attach(dir: &Path, start: impl FnOnce(&[String]) -> Process) -> Self {
        let socket = dir.join("console");
        let process = start(&strings(&["--console", &format!("socket={}", socket.display())]));
        let console = eventually("the console socket exists", || UnixStream::connect(&socket).ok());
        console.set_read_timeout(Some(Duration::from_millis(100))).expect("set the read timeout");
        Self { process, console, buffered: String::new() }
    }

    /// Consumes console output up to and including `text`.
    pub fn wait_for(&mut self, text: &str) {
        self.take_until(text);
    }

    /// Like [`Self::wait_for`], and returns the output before `text`.
    pub fn take_until(&mut self, text: &str) -> String {
        let start = Instant::now();
        let mut buffer = [0; 4096];
        loop {
            if let Some(at) = self.buffered.find(text) {
                let before = self.buffered[..at].to_owned();
                self.buffered.drain(..at + text.len());
                return before;
            }
            assert!(
                start.elapsed() < BOOT_TIMEOUT,
                "timed out waiting for {text:?}:\n{}\n{}",
                self.buffered,
                self.process.log()
            );
            match self.console.read(&mut buffer) {
                Ok(n) if n > 0 => self.buffered.push_str(&String::from_utf8_lossy(&buffer[..n])),
                _ => {
                    assert!(self.process.is_running(), "the VM has exited:\n{}\n{}", self.buffered, self.process.log())
                }
            }
        }
    }

    /// Waits for the shell, and disables its prompt, line wrapping and kernel messages.
    pub fn wait_for_shell(&mut self) {
        self.wait_for("root@pollux");
        self.run_command("stty cols 500; PS1=; dmesg -n 1; bind 'set enable-bracketed-paste off'");
    }

    /// Runs a shell command and returns its output. The quotes keep the echoed command line from matching the
    /// two markers.
    pub fn run_command(&mut self, command: &str) -> Vec<String> {
        self.type_line(&format!("echo TH''IS; {command}; echo TH''AT"));
        self.wait_for("THIS\r\n");
        self.take_until("THAT\r\n").lines().map(str::to_owned).collect()
    }

    pub fn type_line(&mut self, line: &str) {
        writeln!(self.console, "{line}").expect("write to the console");
    }
}

pub fn kernel_args(image: &pollux_image::Image, disk: &Path) -> Vec<String> {
    let mut args = strings(&["--name", "vm", "--append", &image.command_line]);
    for (flag, path) in [("--kernel", &image.kernel), ("--initrd", &image.initrd)] {
        args.extend([flag.to_owned(), path.display().to_string()]);
    }
    args.extend(["--disk".into(), disk.display().to_string()]);
    args
}

pub fn fresh_disk(image: &pollux_image::Image, to: PathBuf) -> PathBuf {
    pollux_image::copy_disk_image(&image.disk, &to).expect("copy the disk image");
    to
}

/// Starts Debian as a primary and a backup, with `extra_flags` for both and `backup_flags` for the backup only. Returns
/// the primary and the backup.
pub fn start_debian_pair(dir: &Path, extra_flags: &[String], backup_flags: &[String]) -> (Vm, Process) {
    let flags = |disk: &Path| [&kernel_args(image(), disk), extra_flags].concat();
    let (backup, listen) =
        HostConfig::default().start_backup(dir, "backup", &[&flags(&dir.join("backup.img")), backup_flags].concat());
    (Vm::start_protected(dir, &listen, &flags(&fresh_disk(image(), dir.join("primary.img")))), backup)
}
