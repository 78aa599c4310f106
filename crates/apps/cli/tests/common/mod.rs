//! Helpers that start real processes. Each test has its own directory, which is also its runtime directory.

#![cfg_attr(not(target_arch = "x86_64"), allow(dead_code, reason = "the tests of native workloads use the rest"))]

mod client;
pub mod cluster;
pub mod guest;
#[cfg(target_arch = "x86_64")]
pub mod podman;
#[cfg(target_arch = "x86_64")]
pub mod postgres;
#[path = "../../../../../tests/prng.rs"]
mod prng;
mod release;
mod replica;
mod switch;

pub use client::{BLOCKS, Client, CounterClient};
pub use pollux_api::{ErrorCode, ReplicaRequest, ReplicaStatus, Role};
pub use prng::Xorshift as Random;
pub use release::release_binary;
pub use replica::*;
pub use rustix::process::Signal;
pub use switch::Switch;

use rustix::process::{Pid, kill_process};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead, BufReader, PipeWriter};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

pub const POLLUX: &str = env!("CARGO_BIN_EXE_pollux");
pub const TINY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../guests/tiny/tiny.elf");
/// The flags for `guests/tiny`, the minimal RISC-V test guest that is embedded in `pollux`. It serves a counter and
/// disk blocks over UDP.
pub const TINY_VM: [&str; 4] = ["--kernel", TINY, "--memory", "16M"];
/// The sources of the native test programs.
pub const GUEST_SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../guests/linux");
/// How long a test waits for any condition. Only a failing test waits this long.
pub const TIMEOUT: Duration = Duration::from_secs(90);

pub fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Returns the number of rounds per fault: `POLLUX_FAULT_ROUNDS`, or `default`.
pub fn rounds(default: u64) -> u64 {
    std::env::var("POLLUX_FAULT_ROUNDS").ok().and_then(|n| n.parse().ok()).unwrap_or(default)
}

/// Returns the number in an environment variable, or `default`.
pub fn env_number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |number| number.parse().expect("the value is a number"))
}

/// Returns a port that is free on the loopback interface.
pub fn free_port() -> u16 {
    pollux_fs::ports::free_port().expect("find a free port")
}

/// A port that a foreground workload publishes on the loopback interface.
pub struct PublishedPort {
    pub address: SocketAddr,
    /// The flag of `pollux run`.
    pub flag: String,
}

impl PublishedPort {
    /// `guest_port` is `PORT[/udp]`.
    pub fn new(guest_port: &str) -> Self {
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        Self { address, flag: format!("--publish={address}:{guest_port}") }
    }
}

pub fn strings(args: &[impl AsRef<str>]) -> Vec<String> {
    args.iter().map(|arg| arg.as_ref().to_owned()).collect()
}

/// The path of `name` in `dir`, as an argument.
pub fn path_in(dir: &Path, name: &str) -> String {
    dir.join(name).display().to_string()
}

/// Returns a command that runs `pollux` under `wrapper` (such as `ip netns exec NAME`), isolated from the user's
/// workloads and cluster.
fn wrapped_command(dir: &Path, wrapper: &[String]) -> Command {
    program_command(POLLUX, dir, wrapper)
}

fn program_command(program: &str, dir: &Path, wrapper: &[String]) -> Command {
    let mut args = wrapper.iter().map(String::as_str).chain([program]);
    let mut command = Command::new(args.next().expect("the command line is not empty"));
    command.args(args).env("POLLUX_RUN_DIR", dir).env("POLLUX_HOST_DIR", dir.join("host"));
    command.stdin(Stdio::null());
    command
}

pub fn command(dir: &Path) -> Command {
    wrapped_command(dir, &[])
}

/// Runs `pollux`, and returns its exit status and its stdout followed by its stderr.
pub fn pollux(dir: &Path, args: &[impl AsRef<OsStr>]) -> (Option<i32>, String) {
    let output = command(dir).args(args).output().expect("run the command");
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// Runs a command that must succeed, and returns its standard output.
#[track_caller]
pub fn run_ok(dir: &Path, args: &[impl AsRef<OsStr>]) -> String {
    successful_output(command(dir).args(args))
}

#[track_caller]
pub fn successful_output(command: &mut Command) -> String {
    let output = command.output().expect("run the command");
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{command:?}: {}\n{stdout}{stderr}", output.status);
    stdout.into_owned()
}

/// Builds a root file system with the comma-separated `packages`, or finds it in the user's cache.
pub fn build_root(packages: &str, flags: &[&str]) -> PathBuf {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let mut command = program_command(release_binary(), dir.path(), &[]);
    command.args(["image", "build", "--native", "--packages", packages]).args(flags);
    successful_output(&mut command).trim_end().into()
}

/// Runs a command with `--json` that must fail, and returns its exit status and its error.
#[track_caller]
pub fn run_expect_err(dir: &Path, args: &[impl AsRef<OsStr>]) -> (Option<i32>, pollux_api::Error) {
    let mut command = command(dir);
    let output = command.arg("--json").args(args).output().expect("run the command");
    let error = json_error(&output.stderr).unwrap_or_else(|| panic!("{command:?}: {output:?}"));
    (output.status.code(), error)
}

/// Parses the error that a command with `--json` has printed.
pub fn json_error(stderr: &[u8]) -> Option<pollux_api::Error> {
    String::from_utf8_lossy(stderr).lines().find_map(|line| {
        serde_json::from_value(serde_json::from_str::<serde_json::Value>(line).ok()?["error"].take()).ok()
    })
}

/// Records the embedded guest until `should_stop` accepts its status, and returns the recording's path.
pub fn record_tiny(dir: &Path, extra_flags: &[&str], should_stop: fn(&ReplicaStatus) -> bool) -> String {
    let log = path_in(dir, "r.log");
    let args = ["run", "--name", "vm", "--record", &log, "--console", "none"];
    let mut recorder = spawn(dir, "recorder", &[], &strings(&[&args[..], &TINY_VM, extra_flags].concat()));
    wait_for(dir, "vm", "the recording is long enough", should_stop);
    recorder.signal(Signal::TERM);
    recorder.expect_exit(0);
    log
}

/// Creates an empty, sparse disk image.
pub fn blank_disk(dir: &Path, name: &str, bytes: u64) -> String {
    File::create(dir.join(name)).and_then(|file| file.set_len(bytes)).expect("create the disk image");
    path_in(dir, name)
}

/// Creates a disk image with random content, so that the join of a backup must send all of it.
pub fn disk_with_data(dir: &Path, name: &str, bytes: usize) -> String {
    let path = dir.join(name);
    let mut random = Random(9);
    let content: Vec<u8> = (0..bytes / 8).flat_map(|_| random.below(u64::MAX).to_le_bytes()).collect();
    std::fs::write(&path, content).unwrap();
    path.display().to_string()
}

/// Compiles a freestanding x86-64 program, which may include the files in [`GUEST_SOURCES`].
pub fn compile(dir: &Path, name: &str, source: &Path) -> PathBuf {
    let program = dir.join(name);
    let flags = ["-O2", "-ffreestanding", "-nostdlib", "-static", "-fno-builtin", "-fno-stack-protector"];
    let link_flags = ["-no-pie", "-fno-pie", "-fno-tree-loop-distribute-patterns", "-I", GUEST_SOURCES, "-o"];
    let status = Command::new("cc").args(flags).args(link_flags).arg(&program).arg(source).status();
    assert!(status.expect("cannot run cc").success(), "cannot compile the test program");
    program
}

/// Compiles `NAME.c` of [`GUEST_SOURCES`].
pub fn compile_guest_program(dir: &Path, name: &str) -> PathBuf {
    compile(dir, name, &Path::new(GUEST_SOURCES).join(name).with_extension("c"))
}

/// A child process that is killed on drop. If the test has failed, the end of its log is printed.
pub struct Process {
    pub child: Child,
    pub log: PathBuf,
}

impl Process {
    pub fn signal(&self, signal: Signal) {
        if let Some(pid) = Pid::from_raw(self.child.id() as i32) {
            let _ = kill_process(pid, signal);
        }
    }
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }
    pub fn wait(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let start = Instant::now();
        while start.elapsed() < timeout {
            if let Ok(Some(status)) = self.child.try_wait() {
                return Some(status);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        None
    }
    #[track_caller]
    pub fn expect_exit(&mut self, code: i32) {
        let status = self.wait(TIMEOUT);
        assert_eq!(status.and_then(|status| status.code()), Some(code), "{status:?}\n{}", self.log());
    }
    /// Sends SIGKILL and waits for the exit.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = self.log();
            eprintln!(
                "--- {}\n{}",
                self.log.display(),
                &log[log.floor_char_boundary(log.len().saturating_sub(4000))..]
            );
        }
    }
}

/// Starts `pollux` with stdout and stderr redirected to `NAME.log`.
pub fn spawn(dir: &Path, name: &str, wrapper: &[String], args: &[String]) -> Process {
    spawn_logged(wrapped_command(dir, wrapper), dir, name, args, None)
}

/// Like [`spawn`], with the binary that clusters run. Only that has the runner of their snapshots.
pub fn spawn_release(dir: &Path, name: &str, args: &[String]) -> Process {
    spawn_logged(program_command(release_binary(), dir, &[]), dir, name, args, None)
}

fn spawn_logged(mut command: Command, dir: &Path, name: &str, args: &[String], stderr: Option<&PipeWriter>) -> Process {
    let log = dir.join(format!("{name}.log"));
    let file = File::create(&log).expect("open the log file");
    // A foreground workload logs only warnings by default.
    command.env("POLLUX_LOG", "info,gdbstub=warn").args(args).stdout(file.try_clone().expect("open the log file"));
    match stderr {
        Some(pipe) => command.stderr(pipe.try_clone().expect("duplicate the pipe descriptor")),
        None => command.stderr(file),
    };
    Process { child: command.spawn().expect("the program starts"), log }
}

/// Polls `ready` until it returns a value. Panics after [`TIMEOUT`].
#[track_caller]
pub fn eventually<T>(description: &str, mut ready: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = ready() {
            return value;
        }
        assert!(start.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?} waiting until {description}");
        // A poll may start a process. At a fixed short interval, that takes a core from the processes under test.
        std::thread::sleep((start.elapsed() / 8).clamp(ms(5), ms(200)));
    }
}

/// Runs gdb's `commands` against a recording, and returns gdb's output lines. The final `kill` also ends
/// `pollux debug gdb`.
pub fn gdb(log: &str, commands: &[&str]) -> Vec<String> {
    gdb_in(Path::new(log).parent().expect("the recording has a parent directory"), log, commands)
}

/// Like [`gdb`]. `log` is a recording, or the name of a workload in the runtime directory `dir`.
pub fn gdb_in(dir: &Path, log: &str, commands: &[&str]) -> Vec<String> {
    let args = ["debug", "gdb", log, "--listen", "127.0.0.1:0"];
    let mut server = command(dir).args(args).stderr(Stdio::piped()).spawn().expect("spawn the process");
    let mut lines = String::new();
    BufReader::new(server.stderr.take().expect("the stream is piped"))
        .read_line(&mut lines)
        .expect("read the server's address");
    let address =
        lines.split("target remote ").nth(1).and_then(|rest| rest.split('\'').next()).expect("parse the address");
    let connect = format!("target remote {address}");
    let all_commands = ["set pagination off", "set confirm off", &connect];
    let all_commands = all_commands.iter().chain(commands).chain(&["kill"]);
    let output = Command::new("gdb-multiarch")
        .args(["-nx", "-batch"])
        .args(all_commands.flat_map(|command| ["-ex", command]))
        .output()
        .expect("run gdb");
    let status = server.wait().expect("the process exits");
    let lines = |bytes: &[u8]| String::from_utf8_lossy(bytes).lines().map(str::to_owned).collect::<Vec<_>>();
    let lines = [lines(&output.stdout), lines(&output.stderr)].concat();
    assert!(status.success(), "{status}: {}", lines.join("\n"));
    lines
}
