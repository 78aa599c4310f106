//! `pollux run`.

use crate::commands::serve::daemon;
use crate::errors::{self, invalid_argument};
use crate::global::GlobalArgs;
use crate::host_files::{self, Packing};
use crate::spec_args::{SpecArgs, Target};
use crate::wait::WaitArgs;
use anyhow::{Result, ensure};
use clap::Args;
use pollux_api::{Error, ErrorCode, LabelId, Spec, paths};
use pollux_replica::exit::ReplicaExit;
use pollux_replica::{HostSettings, StartAs};
use pollux_trust::Policy;
use std::io::IsTerminal;
use std::path::PathBuf;

/// Only the program knows whether a file that it has not found is the cause of its failure.
const HOST_PROGRAM_HINT: &str = "the program has only itself and its libraries, and no other file of this host; \
    `pollux image build --native --packages PACKAGE` makes a whole root file system for --rootfs";
/// The exit statuses with which a program reports a failure. Higher ones stand for signals.
const PROGRAM_FAILURES: std::ops::RangeInclusive<u8> = 1..=127;

/// The settings of a replica that this process runs.
#[derive(Args, Debug)]
#[group(id = "local")]
struct LocalArgs {
    /// Allow a stale or foreign disk with this label, which the error message shows
    #[arg(long, value_name = "NAME@GENERATION")]
    allow_stale_disk: Vec<LabelId>,
}

#[derive(Args, Debug)]
pub struct RunArgs {
    /// Run the workload in the cluster, and return once it is protected. Its files are copied to the daemon's directory
    #[arg(short, long, conflicts_with = "allow_stale_disk")]
    pub detach: bool,
    /// Print the specification instead of running it
    #[arg(long)]
    dry_run: bool,
    /// List the files that the program needs as a native workload, and those that are missing, instead of running it
    #[arg(long, conflicts_with_all = ["detach", "dry_run", "record"])]
    check: bool,
    /// Record all inputs of a foreground workload in this file, for `pollux debug`
    #[arg(long, value_name = "FILE", conflicts_with_all = ["detach", "dry_run"])]
    record: Option<PathBuf>,
    /// Also record a state digest at this interval; slow, but helps to locate a divergence
    #[arg(long, value_name = "STEPS", requires = "record", value_parser = clap::value_parser!(u64).range(1..))]
    digest_steps: Option<u64>,
    #[command(flatten)]
    docker: DockerArgs,
    #[command(flatten)]
    local: LocalArgs,
    #[command(flatten)]
    spec: SpecArgs,
}

/// Flags of `docker run` that ask for what Pollux does anyway, where it can.
#[derive(Args, Debug)]
struct DockerArgs {
    /// Keep the standard input open, as Pollux always does
    #[arg(short, long)]
    interactive: bool,
    /// Give the workload a terminal, which `pollux console` reaches; without -d, this command must run on one
    #[arg(short, long, conflicts_with = "console")]
    tty: bool,
    /// Keep nothing but the files of -v after the exit, as a foreground workload always does
    #[arg(long)]
    rm: bool,
    /// The platform of the image; a native workload has only this one
    #[arg(long, value_parser = ["linux/amd64"])]
    platform: Option<String>,
}

impl DockerArgs {
    fn check(&self, is_detached: bool) -> Result<(), Error> {
        let has_terminal = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
        let (cause, hint) = match self {
            Self { rm: true, .. } if is_detached => {
                ("--rm with -d: a cluster keeps an exited workload with its data", "remove it with `pollux rm`")
            }
            Self { tty: true, .. } if !has_terminal && !is_detached => {
                ("-t: the input or the output is not a terminal", "leave -t out")
            }
            _ => return Ok(()),
        };
        Err(invalid_argument(format!("cannot use {cause}"), hint))
    }
}

impl RunArgs {
    /// Whether the workload runs in this process.
    pub fn is_foreground(&self) -> bool {
        !self.detach && !self.dry_run && !self.check
    }
}

impl LocalArgs {
    /// Runs the workload in this process.
    fn run(self, mut spec: Spec, role: StartAs) -> Result<ReplicaExit> {
        let socket = paths::socket(&paths::create_run_dir()?, &spec.name);
        let archives = host_files::pack(&mut spec, Packing::default())?;
        let host = HostSettings {
            allow_stale: self.allow_stale_disk,
            temporary_dir: archives.as_ref().map(|directory| directory.path().into()),
            ..HostSettings::standalone(socket, Policy::from_environment())
        };
        crate::commands::serve::replica::confine_and_run(spec, role, host)
    }
}

pub fn run(args: RunArgs, global: &GlobalArgs) -> Result<u8> {
    args.docker.check(args.detach)?;
    if args.check {
        return check(args.spec, global);
    }
    if args.dry_run || args.detach {
        let mut spec = args.spec.load(if args.detach { Target::Daemon } else { Target::Undecided })?;
        if args.detach && args.docker.tty {
            add_terminal(&mut spec);
        }
        if args.dry_run {
            let spec = spec.without_image_copy();
            return global.print(&spec, spec.to_toml()?.trim_end()).map(|()| 0);
        }
        return create_and_start(spec, false, global).map(|()| 0);
    }
    let spec = args.spec.load(Target::Foreground)?;
    let is_taken = global.client().daemon().workload(&spec.name).is_ok();
    ensure!(!is_taken, name_taken_error(format!("cannot run {}: a workload of the cluster has this name", spec.name)));
    let is_host_program = is_host_program(&spec);
    let role = match args.record {
        Some(file) => StartAs::Recorder { file, digest_steps: args.digest_steps },
        None => StartAs::Primary { await_backup: false, listen: None },
    };
    let exit = args.local.run(spec, role)?;
    let has_program_failed = exit.failure.is_none() && PROGRAM_FAILURES.contains(&exit.status);
    if is_host_program && has_program_failed && !global.json {
        eprintln!("{}", errors::hint_line(HOST_PROGRAM_HINT));
    }
    Ok(exit.status)
}

/// Whether the workload runs a program of this host, without a root file system.
fn is_host_program(spec: &Spec) -> bool {
    let pollux_api::spec::Machine::Native(native) = &spec.machine else { return false };
    let has_program = !native.entrypoint.is_empty() || !native.command.is_empty();
    has_program && native.rootfs.is_none() && spec.machine.snapshot().is_none()
}

/// The console of a VM is always a terminal.
fn add_terminal(spec: &mut Spec) {
    if let pollux_api::spec::Machine::Native(native) = &mut spec.machine {
        let mut containers = native.all_containers();
        for container in &mut containers {
            container.runtime.tty = true;
        }
        native.set_containers(containers);
    }
}

fn name_taken_error(message: String) -> Error {
    Error::new(ErrorCode::AlreadyExists, message).hint("choose another name with --name")
}

pub fn create_and_start(spec: Spec, no_wait: bool, global: &GlobalArgs) -> Result<()> {
    let name = spec.name.clone();
    // Reject a duplicate name, because other commands would find the foreground workload first.
    let is_taken = global.client().foreground_workloads()?.iter().any(|other| other.name == name);
    ensure!(!is_taken, name_taken_error(format!("cannot create {name}: a foreground workload has this name")));
    daemon::ensure_running(global)?;
    crate::upload::create(&global.daemon()?, &spec, Packing::default())?;
    let wait = WaitArgs { name, no_wait };
    let mut result = wait.submit(global, |daemon| daemon.start(&wait.name));
    if is_host_program(&spec) {
        match result.as_mut().err().and_then(|error| error.downcast_mut::<Error>()) {
            Some(error) if error.code == ErrorCode::StateNotReached => {
                let earlier = error.hint.take().map(|hint| format!("{hint}; ")).unwrap_or_default();
                error.hint = Some(format!("{earlier}{HOST_PROGRAM_HINT}"));
            }
            Some(_) => {}
            // It may still fail after its start.
            None => tracing::info!("{HOST_PROGRAM_HINT}"),
        }
    }
    result
}

fn check(args: SpecArgs, global: &GlobalArgs) -> Result<u8> {
    let report = pollux_replica::machine::check::check(&args.load(Target::Undecided)?)?;
    let mut lines = vec![format!("{}, with {} libraries", report.files.join(", run by "), report.libraries.len())];
    lines.retain(|_| !report.files.is_empty());
    for (note, files) in &report.notes {
        lines.push(format!("  note     {note} ({})", files.iter().cloned().collect::<Vec<_>>().join(", ")));
    }
    lines.extend(report.missing.iter().map(|missing| format!("  missing  {missing}")));
    if report.missing.is_empty() {
        lines.push("No file is missing. Run the program: `pollux status` names its unsupported syscalls.".into());
        lines.push("A program that checks its own code in memory needs `--no-code-patches`.".into());
    } else {
        lines.push("The program cannot start. `pollux image build --native` makes a root file system.".into());
    }
    let lines: Vec<_> = lines.iter().map(|line| crate::output::sanitize(line)).collect();
    global.print(&report, lines.join("\n"))?;
    Ok(u8::from(!report.missing.is_empty()))
}
