//! The commands that inspect a running guest (`pollux observe`, `pollux top`) and that debug recordings (`pollux debug`).
//!
//! Each command is a clap type and a function that returns the exit status of the process. A daemon uses the
//! [`Watcher`], the [`ActionRunner`] and the [`MemoryReader`] too.
#![forbid(unsafe_code)]

mod actions;
mod core_file;
mod detector;
mod gdb_native;
mod gdb_server;
mod guest;
mod last;
mod native_guest;
mod native_replay;
mod observe;
mod program;
mod read;
mod remote;
mod replay;
mod views;
mod watch;
mod watcher;

pub use actions::{ActionHooks, ActionRunner, ActionTarget, actions_for};
pub use detector::{Check, Event, MemoryReader, Report, run_detector};
pub use native_guest::native_sockets;
pub use observe::{ObserveArgs, TopArgs, observe, top};
pub use pollux_view::Socket;
pub use program::{CUSTOM_KIND, supervise_program};
pub use watcher::{Source, StopSignal, WatchEvent, WatchPlan, Watcher};

use anyhow::Result;
use clap::{Args, Subcommand};
use pollux_api::spec::Engine;
use pollux_api::{ByteSize, Client, Error, ErrorCode, Interval, Side, WorkloadClient};
use pollux_replay::Timeline;
use pollux_replica::history::recording::{self, RecordingReader};
use pollux_replica::history::snapshot::SnapshotOptions;
use std::path::{Path, PathBuf};

const DEFAULT_MEMORY: ByteSize = ByteSize(2 << 30);
const VM_FLAGS: &str = "--memory and --engine do not apply to a native workload";

/// The global flags of the command line.
#[derive(Clone, Debug)]
pub struct Options {
    pub client: Client,
    /// Prints JSON instead of text.
    pub json: bool,
    /// Snapshot settings for the commands that copy a running VM.
    pub snapshot: SnapshotOptions,
}

impl Options {
    fn workload(&self, name: &str, backup: bool) -> Result<WorkloadClient, Error> {
        let side = if backup { Side::Backup } else { Side::Primary };
        Ok(WorkloadClient { side, ..self.client.workload(name)? })
    }

    /// Returns the workload that `target` names, or `None` if it is a file. A running workload takes
    /// precedence.
    fn target(&self, target: &Path, backup: bool) -> Result<Option<WorkloadClient>, Error> {
        let Some(name) = target.to_str().filter(|name| !name.contains('/')) else { return Ok(None) };
        let workload = self.workload(name, backup);
        if !target.exists() {
            return workload.map(Some);
        }
        Ok(workload.ok().filter(|workload| workload.status().is_ok()))
    }
}

/// The subcommands of `pollux debug`.
#[derive(Subcommand, Debug)]
pub enum DebugCommand {
    /// Replay a recording and verify its state digests
    Replay(replay::ReplayArgs),
    /// Debug a recording, a snapshot or a running workload with gdb
    Gdb(gdb_server::GdbArgs),
    /// Find the last write to a memory address in a recording
    LastWrite(last::WriteArgs),
    /// Find the last call of a kernel function in a recording
    LastCall(last::CallArgs),
    /// Find the last start of a program in a recording
    LastExec(last::ExecArgs),
    /// Find the exit of a process or thread in a recording
    LastExit(last::ExitArgs),
}

/// Runs a subcommand of `pollux debug`.
///
/// Fails if the recording or the workload cannot be opened or read, or if an option does not apply to it. A search
/// that finds nothing is no error, and returns the exit status 1.
pub fn debug(command: DebugCommand, options: &Options) -> Result<u8> {
    let json = options.json;
    match command {
        DebugCommand::Replay(args) => replay::run(args, json),
        DebugCommand::Gdb(args) => gdb_server::run(&args, options),
        DebugCommand::LastWrite(args) => last::last_write(&args, json),
        DebugCommand::LastCall(args) => last::last_call(&args, json),
        DebugCommand::LastExec(args) => last::last_exec(&args, json),
        DebugCommand::LastExit(args) => last::last_exit(&args, json),
    }
}

/// The arguments of commands that seek in a recording.
#[derive(Args, Debug)]
struct RecordingArgs {
    /// A recording, from `pollux run --record` or a history directory
    recording: PathBuf,
    /// Memory for intermediate snapshots, which speed up going backwards in a VM [default: 2G]
    #[arg(long, value_name = "SIZE")]
    memory: Option<ByteSize>,
    /// The execution engine [default: jit, where the host supports it]
    #[arg(long)]
    engine: Option<Engine>,
}

impl RecordingArgs {
    /// Replays the recording up to the icount (instruction count) `at`, or to its end.
    fn open_at(&self, at: Option<u64>) -> Result<Timeline<RecordingReader>> {
        let mut timeline = recording::timeline(&self.recording, self.memory.unwrap_or(DEFAULT_MEMORY).0, self.engine)?;
        recording::seek_to(&mut timeline, at)?;
        Ok(timeline)
    }
}

fn nonzero_interval(text: &str) -> Result<Interval, String> {
    let interval: Interval = text.parse()?;
    if interval.0.is_zero() { Err("the interval must be longer than 0s".into()) } else { Ok(interval) }
}

/// The error for a flag or view that does not apply to its target.
fn unsupported(message: impl Into<String>) -> Error {
    Error::new(ErrorCode::Unsupported, message)
}
