//! Runs the native workload in which an image's packages are installed, as a child `pollux run` process.

use pollux_api::spec::{Machine, Native, Volume};
use pollux_api::{ByteSize, Spec};
use pollux_demo::PARENT_PID_ENV;
use pollux_image::{NativeConfig, NativeRunner};
use pollux_replica::error_line;
use pollux_storage::volume;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

/// How long a guest may print nothing before the installation fails.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How often the cancellation flag is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Longer lines are split.
const MAX_LINE_BYTES: u64 = 64 << 10;
const MAX_QUEUED_LINES: usize = 1024;

/// Runs installations with `pollux run`.
#[derive(Debug)]
pub struct Installer;

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl NativeRunner for Installer {
    fn run(&mut self, config: &NativeConfig<'_>, on_line: &mut dyn FnMut(&str)) -> Result<(), String> {
        let target = config.mount_point.clone();
        let size = Some(ByteSize(config.volume_bytes));
        let machine = Machine::Native(Native {
            rootfs: Some(config.rootfs.into()),
            command: config.command.clone(),
            volumes: vec![Volume { source: config.volume.into(), target, size, ..Volume::default() }],
            ..Native::default()
        });
        run_workload(machine, config.memory_bytes, on_line)?;
        let volume = volume::Volume::open(config.volume).map_err(|error| error_line(&error))?;
        let name = config.output.file_name().unwrap_or_default().as_encoded_bytes();
        // Package scripts are untrusted, and could leave a symlink here.
        let file = volume.tree.lookup(name).filter(|id| volume.tree.nodes.get(id).is_some_and(|node| node.is_file()));
        let file = file.ok_or("the guest has written no archive")?;
        volume.copy_to(file, config.output).map(drop).map_err(|error| error_line(&error))
    }
}

/// Runs `machine` until it exits. The specification is passed as a file, because flags cannot express every path.
fn run_workload(machine: Machine, memory_bytes: u64, on_line: &mut dyn FnMut(&str)) -> Result<(), String> {
    // Package scripts copy the host name into configuration files.
    let mut spec = Spec { name: "localhost".into(), memory: Some(ByteSize(memory_bytes)), machine, ..Spec::default() };
    spec.resolve_paths(&std::env::current_dir().map_err(|error| error.to_string())?);
    let directory = tempfile::tempdir().map_err(|e| format!("cannot create a temporary directory: {e}"))?;
    let file = directory.path().join("install.toml");
    std::fs::write(&file, spec.to_toml().map_err(|error| error.message)?)
        .map_err(|e| format!("cannot write the installer's specification: {e}"))?;
    let mut command = crate::program::command();
    command.arg("run").arg(&file).env("POLLUX_RUN_DIR", directory.path());
    command.env(PARENT_PID_ENV, std::process::id().to_string()).env_remove("POLLUX_HOST").env_remove("POLLUX_CONTEXT");
    stream_output(command, IDLE_TIMEOUT, on_line)
}

/// Runs `command`, and passes each output line to `on_line`. Fails if the command exits with an error or prints nothing
/// for `idle_timeout`.
fn stream_output(mut command: Command, idle_timeout: Duration, on_line: &mut dyn FnMut(&str)) -> Result<(), String> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = KillOnDrop(command.spawn().map_err(|e| format!("cannot start the machine: {e}"))?);
    let (sender, lines) = mpsc::sync_channel(MAX_QUEUED_LINES);
    let mut readers = Vec::new();
    if let Some(out) = child.0.stdout.take() {
        let sender = sender.clone();
        readers.push(std::thread::spawn(move || read_lines(out, &sender)));
    }
    if let Some(err) = child.0.stderr.take() {
        readers.push(std::thread::spawn(move || read_lines(err, &sender)));
    }
    let mut last_output = Instant::now();
    loop {
        match lines.recv_timeout(idle_timeout.min(POLL_INTERVAL)) {
            Ok(text) => {
                last_output = Instant::now();
                on_line(&text);
            }
            Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => {}
        }
        if pollux_image::is_interrupted() {
            return Err("interrupted".into());
        }
        if last_output.elapsed() >= idle_timeout {
            return Err(format!("the guest has printed nothing for {} s", idle_timeout.as_secs()));
        }
    }
    let status = child.0.wait().map_err(|e| e.to_string())?;
    if status.success() { Ok(()) } else { Err(format!("the guest exited with {status}")) }
}

/// If the environment variable `POLLUX_PARENT` holds the parent's process ID, makes this process exit with that parent
/// (`PR_SET_PDEATHSIG`). Call this early, on the main thread.
pub fn exit_with_parent() {
    let Some(parent) = std::env::var(PARENT_PID_ENV).ok().and_then(|n| n.parse().ok()) else { return };
    let result = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
    let current = rustix::process::getppid().map(|pid| pid.as_raw_nonzero().get());
    if result.is_ok() && current != Some(parent) {
        // The parent exited before the death signal was set.
        std::process::exit(i32::from(pollux_replica::exit::FAILED));
    }
}

fn read_lines(reader_source: impl Read, sender: &mpsc::SyncSender<String>) {
    let mut reader = BufReader::new(reader_source);
    let mut bytes = Vec::new();
    loop {
        bytes.clear();
        match reader.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut bytes) {
            Ok(0) | Err(_) => return,
            Ok(_) => {}
        }
        if sender.send(String::from_utf8_lossy(&bytes).into_owned()).is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_shell(script: &str, idle_timeout: Duration) -> (Vec<String>, Result<(), String>) {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        let mut lines = Vec::new();
        let result = stream_output(command, idle_timeout, &mut |line| lines.push(line.trim_end().to_owned()));
        (lines, result)
    }

    #[test]
    fn passes_every_line_and_reports_a_failed_exit() {
        let timeout = Duration::from_secs(60);
        assert_eq!(run_shell("echo a; echo b", timeout), (vec!["a".into(), "b".into()], Ok(())));
        let (lines, result) = run_shell("echo a; exit 3", timeout);
        assert_eq!(lines, ["a"]);
        assert!(result.expect_err("a non-zero exit status is an error").contains('3'));
    }

    #[test]
    fn silent_guest_times_out() {
        let (_, result) = run_shell("exec sleep 60", Duration::from_millis(50));
        assert!(result.expect_err("a command without output times out").contains("nothing"));
    }

    #[test]
    fn long_line_is_split() {
        let (lines, result) = run_shell("head -c 200000 /dev/zero | tr '\\0' x", Duration::from_secs(60));
        assert!(result.is_ok() && lines.len() == 4, "{} lines", lines.len());
    }
}
