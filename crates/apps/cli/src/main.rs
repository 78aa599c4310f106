//! `pollux`: parses the command line, calls the API or a library, and prints the result.

// Nothing in a binary is reachable from outside; `pub` means "visible to the other modules".
#![allow(unreachable_pub)]

mod cluster_spec;
mod colour;
mod commands;
mod completion;
mod container;
mod digest_cache;
mod docker_commands;
mod engine;
mod errors;
mod global;
mod help;
mod host_files;
mod listeners;
mod logs;
mod mount_args;
mod output;
mod primary_watch;
mod program;
mod protection_args;
#[cfg(test)]
mod reference;
mod runtime_args;
mod spec_args;
mod template;
mod time_args;
mod tokens;
mod upload;
mod wait;

use anyhow::Result;
use clap::error::ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use commands::{
    api, apply, cluster, compose, doctor, events, image, inspect, list, manual, protection, run, runner, serve,
    session, snapshot, ssh, stats, status, volume, workload,
};
use global::GlobalArgs;
use pollux_api::{Error, ErrorCode};
use pollux_replica::exit;
use std::io::Write;
use std::process::ExitCode;

/// The status of a process that SIGPIPE has killed, as a shell reports it.
const EXIT_BROKEN_PIPE: u8 = 141;

/// The exit status for invalid arguments.
const EXIT_USAGE: u8 = 2;

/// Keeps an unmodified service or VM running when its host dies
#[derive(Parser, Debug)]
#[command(version, max_term_width = 100)]
struct Cli {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Run a workload in the foreground, or with -d in the cluster
    ///
    /// As with Docker, all arguments after an image are its command, so flags go before the image.
    Run(Box<run::RunArgs>),
    /// Change a workload in the cluster, and restart it only if needed
    ///
    /// The command waits until the workload has been healthy for a while. Otherwise the cluster reverts the change.
    ///
    /// With --name and no file, omitted flags keep their values; the defaults below apply only to a file.
    Apply(Box<apply::ApplyArgs>),
    /// Return a workload to its previous specification
    Rollback(wait::WaitArgs),
    /// List the workloads
    Ls(list::ListArgs),
    /// List the running workloads as Docker does
    Ps(list::PsArgs),
    /// Show the state of a workload and its cause, or the replicas on this host
    Status(status::StatusArgs),
    /// Print the state and the specification of workloads
    ///
    /// The state is in comments, so `pollux apply` accepts the output. With --json and --format, the fields also have
    /// Docker's names.
    Inspect(inspect::InspectArgs),
    /// Show the CPU time, the memory and the I/O of workloads
    Stats(stats::StatsArgs),
    /// List a workload's published ports
    Port(inspect::PortArgs),
    /// Start stopped workloads
    Start(workload::Several<wait::WaitArgs>),
    /// Shut down workloads
    Stop(workload::Several<workload::StopArgs>),
    /// Stop workloads and start them again
    Restart(workload::Several<workload::StopArgs>),
    /// Stop executing workloads; they stay protected, and a failover resumes them
    Pause(workload::NamesArgs),
    /// Continue paused workloads
    Unpause(workload::NamesArgs),
    /// Kill workloads, or send them a signal
    Kill(workload::KillArgs),
    /// Wait until workloads exit, and print their exit statuses
    Wait(workload::NamesArgs),
    /// Remove workloads, and keep their volumes and disks unless told otherwise
    Rm(workload::Several<workload::RmArgs>),
    /// Show a workload's output
    Logs(commands::logs::LogsArgs),
    /// Run a program inside a native workload
    Exec(session::ExecArgs),
    /// Attach to a workload's console
    Console(workload::NameArgs),
    /// Copy files to or from a native workload, or with scp a VM
    Cp(ssh::CpArgs),
    /// Show the processes inside a workload
    Top(pollux_diagnose::TopArgs),
    /// Keep a backup of a workload, or change its replication strategy
    Protect(protection::ProtectArgs),
    /// Run a workload without a backup
    Unprotect(wait::WaitArgs),
    /// Hand a workload over to its backup
    Switchover(wait::WaitArgs),
    /// Move a replica to another host while the workload runs
    Migrate(protection::MigrateArgs),
    /// Kill a replica, print the pause, and wait until the workload is protected again
    TestFailover(protection::TestFailoverArgs),
    /// Pull, build, import, check and list images
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// List the cached images, like `image ls`
    Images(image::cache::ListArgs),
    /// Download a container image, like `image pull`
    Pull(image::cache::PullArgs),
    /// Remove container images
    Rmi(image::cache::RemoveArgs),
    /// Create, read, resize and check volumes
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// Copy a running workload, or restore it to an earlier instant
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Manage the runners, which contain the library OS of native workloads
    #[command(subcommand)]
    Runner(runner::RunnerCommand),
    /// Log in to a VM
    #[command(subcommand)]
    Vm(VmCommand),
    /// Run the services of a Compose file
    Compose(compose::ComposeArgs),
    /// Set up a cluster and manage its hosts
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Print a link that signs in to the dashboard
    ///
    /// If the daemon does not listen on TCP yet, it does so from now on, on 127.0.0.1 only.
    Dashboard(commands::dashboard::DashboardArgs),
    /// Follow the events of the cluster, or print the past ones
    Events(events::EventsArgs),
    /// Post the events of the cluster to a URL
    #[command(subcommand)]
    Webhook(commands::webhook::WebhookCommand),
    /// Serve the HTTP API and the dashboard on TCP, and manage their tokens
    #[command(subcommand)]
    Api(api::ApiCommand),
    /// Check this host and its cluster, and show what one failure would stop
    Doctor(doctor::DoctorArgs),
    /// Examine or watch a workload's processes and kernel from outside
    Observe(pollux_diagnose::ObserveArgs),
    /// Replay or debug a recording
    #[command(subcommand)]
    Debug(pollux_diagnose::DebugCommand),
    /// Run the daemon or a witness
    #[command(subcommand)]
    Serve(serve::ServeCommand),
    /// Run Redis on a local cluster, and kill its hosts in turn
    Demo(pollux_demo::DemoArgs),
    /// Print the completion script for a shell
    ///
    /// The script also completes the names of workloads, hosts and volumes. It must come from the installed version, so
    /// let the shell load it at each start, as with `source <(pollux completion bash)`.
    Completion {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write the manual pages into a directory
    #[command(hide = true)]
    Manual { directory: std::path::PathBuf },
    /// Write a part of a history; a replica starts this command
    #[command(hide = true)]
    HistoryWriter,
    /// Do for a replica or the gateway what its sandbox forbids; those processes start this command
    #[command(hide = true)]
    Broker {
        /// The workload's name, or `gateway`, for `ps` to show
        name: String,
    },
    /// Check a guest in a sandbox; the daemon and `pollux observe watch` start this command
    #[command(hide = true)]
    Detector {
        /// Run this entry of `watch.programs` instead
        #[arg(long, value_name = "COMMAND")]
        program: Option<String>,
    },
    /// Run one replica; the daemon starts this command
    #[command(hide = true)]
    Replica {
        /// The launch file, which has the specification, the role and the host's settings
        file: std::path::PathBuf,
        /// The digest that the file must have
        #[arg(long, value_name = "HEX")]
        sha256: Option<String>,
        /// The control group to join
        #[arg(long, value_name = "DIR")]
        cgroup: Option<std::path::PathBuf>,
    },
}

#[derive(Subcommand, Debug)]
enum VmCommand {
    /// Log in to a VM, or run a command there, with ssh
    Ssh(ssh::SshArgs),
}

impl Command {
    /// Whether the command acts on the host where it runs, although its name suggests the cluster.
    fn is_local(&self) -> bool {
        match self {
            Self::Run(args) => args.is_foreground(),
            Self::Status(args) => args.name.is_none(),
            Self::Cluster(command) => command.is_local(),
            Self::Snapshot(_) | Self::Debug(_) | Self::Serve(_) | Self::Demo(_) => true,
            Self::Runner(command) => !matches!(command, runner::RunnerCommand::Upgrade { .. }),
            Self::Vm(VmCommand::Ssh(_)) => true,
            _ => false,
        }
    }

    fn log_style(&self) -> logs::Style {
        match self {
            Self::Run(args) if !args.detach => logs::Style::Foreground,
            Self::Serve(_) | Self::Replica { .. } | Self::HistoryWriter | Self::Broker { .. } => logs::Style::Service,
            _ => logs::Style::Client,
        }
    }

    /// Whether the process confines itself, which it must do before it starts a thread.
    fn is_confined(&self) -> bool {
        match self {
            Self::Run(args) => args.is_foreground(),
            Self::Serve(commands::serve::ServeCommand::Gateway) => true,
            Self::Replica { .. } | Self::Broker { .. } | Self::Observe(_) | Self::Top(_) | Self::Detector { .. } => {
                true
            }
            _ => false,
        }
    }

    /// The name that `ps`, `top` and `perf` show, of at most 15 bytes. A child of `/proc/self/exe` would be `exe`.
    fn process_name(&self) -> &'static std::ffi::CStr {
        use commands::serve::ServeCommand;
        match self {
            Self::Replica { .. } => c"pollux-replica",
            Self::HistoryWriter => c"pollux-history",
            Self::Broker { .. } => c"pollux-broker",
            Self::Detector { .. } => c"pollux-detector",
            Self::Serve(ServeCommand::Daemon { detach: false, stop: false, shutdown: false, .. }) => c"pollux-daemon",
            Self::Serve(ServeCommand::Gateway) => c"pollux-gateway",
            Self::Serve(ServeCommand::Pod { .. }) => c"pollux-pod",
            Self::Serve(ServeCommand::Witness(_)) => c"pollux-witness",
            _ => c"pollux",
        }
    }
}

/// Runs a command and returns the exit status.
fn dispatch(command: Command, mut global: GlobalArgs) -> Result<u8> {
    global.load_remote()?;
    if command.is_local() {
        global.require_local()?;
    }
    let global = &global;
    // A replica takes the host's directory from its launch file.
    if !matches!(command, Command::Replica { .. } | Command::HistoryWriter | Command::Broker { .. }) {
        pollux_native::runner::RunnerStore::init(runner::EMBEDDED, global.host_state_dir().0);
    }
    match command {
        Command::Run(args) => {
            commands::image::installer::exit_with_parent();
            return run::run(*args, global);
        }
        Command::HistoryWriter => Ok(pollux_replica::history::run_writer_process()?),
        Command::Broker { .. } => pollux_replica::broker::run_broker(),
        Command::Detector { program: None } => pollux_diagnose::run_detector(),
        Command::Detector { program: Some(command) } => pollux_diagnose::supervise_program(&command),
        Command::Replica { file, sha256, cgroup } => {
            return serve::replica::run(&file, sha256.as_deref(), cgroup.as_deref());
        }
        Command::Debug(args) => {
            return pollux_diagnose::debug(args, &global.diagnose_options()?);
        }
        Command::Observe(args) => return pollux_diagnose::observe(args, &global.diagnose_options()?),
        Command::Top(args) => return pollux_diagnose::top(args, &global.diagnose_options()?),
        Command::Status(args) => return status::run(&args, global),
        Command::Doctor(args) => return doctor::run(&args, global),
        Command::Exec(args) => return session::exec(args, global),
        Command::Cp(args) => return ssh::cp(args, global),
        Command::Vm(VmCommand::Ssh(args)) => return ssh::ssh(args, global),
        Command::Image(command) => image::run(command, global),
        Command::Compose(args) => return compose::run(&args, global),
        Command::Volume(command) => return volume::run(&command, global),
        Command::Demo(args) => return pollux_demo::run(&args, global.json).map(|passed| u8::from(!passed)),
        Command::Inspect(args) => return inspect::inspect(&args, global),
        Command::Start(args) => return args.run("start", workload::start, global),
        Command::Stop(args) => return args.run("stop", workload::stop, global),
        Command::Restart(args) => return args.run("restart", workload::restart, global),
        Command::Rm(args) => return args.run("remove", workload::remove_if_present, global),
        Command::Kill(args) => return workload::kill(&args, global),
        Command::Wait(args) => return workload::wait(&args, global),
        Command::Pause(args) => return workload::set_paused(&args, true, global),
        Command::Unpause(args) => return workload::set_paused(&args, false, global),
        Command::Rmi(args) => return image::cache::remove(&args, global),
        Command::Ls(args) => list::list(&args, global),
        Command::Apply(args) => apply::run(*args, global),
        Command::Rollback(args) => apply::roll_back(&args, global),
        Command::Ps(args) => list::ps(&args, global),
        Command::Stats(args) => stats::run(&args, global),
        Command::Port(args) => inspect::port(&args, global),
        Command::Dashboard(args) => commands::dashboard::run(&args, global),
        Command::Events(args) => events::run(&args, global),
        Command::Images(args) => image::cache::list(args, global),
        Command::Pull(args) => image::cache::pull(&args, global),
        Command::Logs(args) => commands::logs::run(&args, global),
        Command::Console(args) => session::console(&args.name, global),
        Command::Protect(args) => protection::protect(&args, global),
        Command::Unprotect(args) => protection::unprotect(&args, global),
        Command::Switchover(args) => protection::switchover(&args, global),
        Command::Migrate(args) => protection::migrate(&args, global),
        Command::TestFailover(args) => protection::test_failover(&args, global),
        Command::Snapshot(command) => snapshot::run(command, global),
        Command::Cluster(command) => cluster::run(command, global),
        Command::Serve(command) => serve::run(command, global),
        Command::Runner(command) => runner::run(&command, global),
        Command::Webhook(command) => commands::webhook::run(command, global),
        Command::Api(command) => api::run(command, global),
        Command::Completion { shell } => completion::print_script(shell),
        Command::Manual { directory } => manual::manual(&directory),
    }
    .map(|()| 0)
}

fn command() -> clap::Command {
    help::add_groups_and_examples(Cli::command())
}

/// `println!` panics if it cannot write. Returns the cause of such a panic, which `main` reports as an error.
fn stdout_panic_cause(panic: &(dyn std::any::Any + Send)) -> Option<&str> {
    panic.downcast_ref::<String>()?.strip_prefix("failed printing to ")
}

/// Reports an error that occurs before the arguments are available and the log is set up.
fn usage_error(error: &Error) -> ExitCode {
    let json = std::env::args_os().take_while(|arg| arg != "--").any(|arg| arg == "--json");
    let _ = writeln!(std::io::stderr(), "{}", errors::render(error, json));
    ExitCode::from(EXIT_USAGE)
}

fn main() -> ExitCode {
    pollux_sandbox::report_refused_syscalls();
    #[cfg(target_arch = "x86_64")]
    pollux_worker::run_if_guest_process();
    completion::run_if_requested();
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if stdout_panic_cause(panic.payload()).is_none() {
            default_hook(panic);
        }
    }));
    let mut parser = command();
    let mut args = docker_commands::remove_container_prefix(&parser, std::env::args_os().collect());
    // Building every subcommand takes a quarter of the time of a short command, and only `run` needs it.
    if args.iter().any(|arg| arg == "run") {
        parser.build();
        args = container::end_flags_after_image(&parser, args);
    }
    let matches = match parser.try_get_matches_from(args) {
        Ok(matches) => matches,
        Err(error) if !error.use_stderr() || error.kind() == DisplayHelpOnMissingArgumentOrSubcommand => error.exit(),
        Err(error) => return usage_error(&errors::from_usage(&error)),
    };
    let Cli { global, command } = match Cli::from_arg_matches(&matches) {
        Ok(cli) => cli,
        Err(error) => return usage_error(&errors::from_usage(&error)),
    };
    // The name is only for display.
    _ = rustix::thread::set_name(command.process_name());
    let log = match logs::Log::init(command.log_style(), global.verbose) {
        Ok(log) => log,
        Err(error) => return usage_error(&error),
    };
    if !command.is_confined() {
        logs::start_queue();
    }
    let report = |error: anyhow::Error| {
        let mut error = errors::from_command(&error, help::action(&help::path(&matches)));
        error.hint = error.hint.map(|hint| global.complete_hint(hint));
        log.print(&errors::render(&error, global.json));
        if error.code == ErrorCode::HeldElsewhere { exit::HALTED } else { exit::FAILED }
    };
    let status = match std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| dispatch(command, global.clone()))) {
        Ok(Ok(status)) => status,
        Ok(Err(error)) if output::is_closed_pipe(&error) => EXIT_BROKEN_PIPE,
        Ok(Err(error)) => report(error),
        Err(panic) => match stdout_panic_cause(&*panic) {
            Some(cause) if cause.contains("Broken pipe") => EXIT_BROKEN_PIPE,
            Some(cause) => report(anyhow::anyhow!("cannot write to {cause}")),
            None => std::panic::resume_unwind(panic),
        },
    };
    log.close();
    ExitCode::from(status)
}
