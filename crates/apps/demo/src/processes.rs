//! Starts `pollux` processes, each with a runtime directory and a log file, and waits until they are ready.

use anyhow::{Context, Result, bail, ensure};
use pollux_api::{ReplicaStatus, WorkloadClient, paths};
use std::cell::RefCell;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// How long a helper process may take to be ready.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// The environment variable that holds a parent's process ID. `pollux` exits when that parent exits.
pub const PARENT_PID_ENV: &str = "POLLUX_PARENT";

/// The `pollux` binary to start. `pollux-lab` sets it; the default is the running executable.
pub static BINARY: OnceLock<PathBuf> = OnceLock::new();

/// The path of the `pollux` binary: see [`BINARY`].
///
/// Fails if that is not set and the path of this executable cannot be determined.
pub fn binary() -> Result<PathBuf> {
    BINARY.get().cloned().map_or_else(std::env::current_exe, Ok).context("cannot find the pollux binary")
}

/// Makes the child exit with this process, even after SIGKILL. `PR_SET_PDEATHSIG` refers to the parent
/// *thread*, so this has an effect only on the main thread.
pub fn exit_with_parent(command: &mut Command) {
    if std::thread::current().name() == Some("main") {
        command.env(PARENT_PID_ENV, std::process::id().to_string());
    }
}

/// Returns a loopback address with a [free port](pollux_fs::ports::free_port).
///
/// Fails if no port is free.
pub fn free_address() -> Result<String> {
    let port = pollux_fs::ports::free_port().context("cannot find a free port")?;
    Ok(format!("127.0.0.1:{port}"))
}

/// The replica whose socket is `INSTANCE.sock` in `directory`.
pub fn replica(directory: &Path, instance: &str) -> WorkloadClient {
    WorkloadClient::for_socket(&paths::socket(directory, instance))
}

/// The status of [`replica`].
///
/// Fails if the replica cannot be reached, or returns an error.
pub fn status_of(directory: &Path, instance: &str) -> Result<ReplicaStatus> {
    Ok(replica(directory, instance).status()?)
}

/// Returns a `pollux` command without arguments, run through `prefix` (such as `ip netns exec NAME`). Its output is
/// appended to `NAME.log`.
///
/// Fails if the log cannot be opened, or as [`binary`] does.
pub fn command(directory: &Path, name: &str, prefix: &[String]) -> Result<Command> {
    let log = File::options().create(true).append(true).open(directory.join(format!("{name}.log")))?;
    let mut command = command_with_prefix(prefix, &binary()?);
    exit_with_parent(&mut command);
    command.env("POLLUX_RUN_DIR", directory).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    Ok(command)
}

/// Returns a command that runs `program` through `prefix`, which may be empty.
#[must_use]
pub fn command_with_prefix(prefix: &[String], program: &Path) -> Command {
    let [first, args @ ..] = prefix else { return Command::new(program) };
    let mut command = Command::new(first);
    command.args(args).arg(program);
    command
}

/// Starts [`command`] with the arguments that `build` adds.
///
/// Fails as [`command`] does, or if the process cannot be started.
pub fn spawn(directory: &Path, name: &str, build: impl FnOnce(&mut Command)) -> Result<Child> {
    let mut command = command(directory, name, &[])?;
    build(&mut command);
    command.spawn().with_context(|| format!("cannot start the {name}"))
}

/// Polls `ready` until it returns a value or an error. Fails after `timeout`.
pub fn wait_until<T>(timeout: Duration, mut ready: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let start = Instant::now();
    loop {
        if let Some(value) = ready()? {
            return Ok(value);
        }
        ensure!(start.elapsed() < timeout, "timed out after {timeout:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Polls `ready` until it returns a value. Fails if `child` exits. After 20 s, kills the child and fails.
pub fn wait_until_ready<T>(name: &str, child: &RefCell<Child>, mut ready: impl FnMut() -> Option<T>) -> Result<T> {
    let result = wait_until(START_TIMEOUT, || match (ready(), child.borrow_mut().try_wait()?) {
        (None, Some(status)) => bail!("the process has exited ({status})"),
        (value, _) => Ok(value),
    });
    result.inspect_err(|_| _ = child.borrow_mut().kill()).with_context(|| format!("cannot start {name}"))
}
