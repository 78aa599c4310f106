//! `pollux`: the one binary. Thin: parses, calls, says how it went.
//!
//! Exit statuses are part of the interface; see [`exit`].

// In a binary nothing is reachable from outside; `pub` here means "for the other files".
#![allow(unreachable_pub)]

mod again;
mod choices;
mod commands;
mod config;
mod desk;
mod engine;
mod exit;
mod files;
mod guest;
mod images;
mod journal;
mod logs;
mod marks;
mod net_spec;
mod orbit;
mod recording;
mod sandbox;
mod signals;
mod tenure;
mod trusted;
mod volume_spec;

use clap::{Parser, Subcommand};
use pollux_daemon::Move;
use pollux_host::why;
use std::process::ExitCode;

/// Keeps an unmodified virtual machine running when the host under it dies.
#[derive(Parser, Debug)]
#[command(version, about, after_help = exit::HELP, max_term_width = 100)]
struct Cli {
    /// Say more (-v: debug, -vv: trace); POLLUX_LOG takes a tracing filter
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    verbose: u8,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Start a VM, alone or protected by a backup
    Run(Box<commands::run::RunArgs>),
    /// Wait for a primary, replay it, take over when it dies
    Backup(commands::backup::BackupArgs),
    /// Run the user-space network switch with its gateway (DHCP, NAT, port forwards)
    Switch(commands::switch::SwitchArgs),
    /// Show the VMs that run on this host
    Status(commands::status::StatusArgs),
    /// Attach to a VM's console socket
    Console(commands::status::ConsoleArgs),
    /// Run a program in the machine of another one (`pollux run --native`), and wait for its end
    Exec(commands::exec::ExecArgs),
    /// Show what the programs of such a machine have said
    Logs(commands::exec::LogsArgs),
    /// Attach this host's gdb to the program of a native machine
    Gdb(commands::gdb::GdbArgs),
    /// Give a VM that runs a backup, which takes over when its host dies
    Protect(commands::protect::ProtectArgs),
    /// Let a VM run on without its backup
    Unprotect(commands::cluster::OneArgs),
    /// Give a VM to its backup: it runs on there, and no client loses its connection
    Switchover(commands::cluster::OneArgs),
    /// Copy a VM, machine and disks as they are at one instant, into a folder while it runs
    Snapshot(commands::snapshot::SnapshotArgs),
    /// Put a VM back to any instant since a snapshot, by its journal
    Restore(commands::restore::RestoreArgs),
    /// Change how the two sides of a VM are kept one, while it runs
    Strategy(commands::protect::StrategyArgs),
    /// Let a guest execute nothing; it stays protected, and can be looked into
    Pause(commands::protect::PauseArgs),
    /// Let a guest that was paused go on
    Resume(commands::protect::PauseArgs),
    /// End a VM, on both sides
    Stop(commands::status::StopArgs),
    /// Look after a VM's disks
    Disk(commands::disk::DiskArgs),
    /// Run a VM alone and write its log to a file
    Record(Box<commands::record::RecordArgs>),
    /// Replay a recording bit-exactly, checking its digests
    Replay(commands::replay::ReplayArgs),
    /// See the processes, log, sockets and files of the Linux in a machine, from outside
    Observe(commands::observe::ObserveArgs),
    /// Watch a VM and the processes inside it
    Top(commands::top::TopArgs),
    /// Go back and forth in a recording with gdb
    Debug(commands::debug::DebugArgs),
    /// Say who wrote to memory, or called a function of the kernel, in a recording
    When(commands::when::WhenArgs),
    /// List the programs that began and ended in a recording, and what went wrong in its kernel
    Timeline(commands::timeline::TimelineArgs),
    /// Say where a recording's guest spent its instructions
    Profile(commands::profile::ProfileArgs),
    /// Say what is wrong in a guest while it runs, and do something about it
    Watch(commands::watch::WatchArgs),
    /// Try a remedy on a copy of a VM, beside one that is left as it is
    Drill(commands::drill::DrillArgs),
    /// Build a Debian guest image
    Image(commands::image::ImageArgs),
    /// Log in to a guest, or run a command there, with the host's ssh
    Ssh(commands::ssh::SshArgs),
    /// Copy files to or from a guest, with the host's scp
    Cp(commands::ssh::CpArgs),
    /// See a real service survive `kill -9` of its primary
    Demo(pollux_lab::demo::DemoArgs),
    /// Time guest workloads on Pollux and on QEMU, side by side
    Bench(pollux_lab::bench::BenchArgs),
    /// Repeat the experiments of the papers that Pollux stands on, and draw their figures
    Papers(pollux_lab::papers::PapersArgs),
    /// Run whole deployments with faults in virtual time, each from a seed, and check what clients see
    Simulate(commands::simulate::SimulateArgs),
    /// Break real pairs of Debian with redis at random, and check what their clients see
    Chaos(pollux_lab::chaos::ChaosArgs),
    /// Inject faults into copies of a Debian guest, and see which of them are named from outside
    Score(pollux_lab::score::ScoreArgs),
    /// Be the third place that decides who runs a VM, for hosts that share no storage
    Witness(commands::witness::WitnessArgs),
    /// Make a cluster of hosts, let others in, be the daemon of this one
    Host(commands::host::HostArgs),
    /// Create, start, stop and list the VMs of a cluster
    Vm(commands::cluster::VmCommand),
    /// Say why a cluster's VM is not protected, and what to do
    Why(commands::cluster::OneArgs),
    /// Move a replica of a cluster's VM to another host while it runs
    Migrate(commands::cluster::MigrateArgs),
    /// Move every VM off a host, without stopping one
    Drain(commands::cluster::DrainArgs),
    /// Run a cluster's VM without a backup until `pollux protect`
    PauseProtection(commands::cluster::OneArgs),
    /// Kill the live side of a cluster's VM, and see its backup take over
    TestFailover(commands::cluster::OneArgs),
    /// Kill the backup of a cluster's VM, and see it get a new one
    TestBackupLoss(commands::cluster::OneArgs),
    /// What has happened in the cluster, one JSON object a line
    Events(commands::cluster::EventsArgs),
    /// Inspect or reset who may run a VM
    Arbiter(commands::arbiter::ArbiterArgs),
    /// Show and change whom this host trusts: its key, the peers that it knows, tokens
    Trust(commands::trust::TrustCommand),
}

/// Returns the exit status.
fn run(command: Command) -> anyhow::Result<u8> {
    match command {
        Command::Run(args) => commands::run::run(*args),
        Command::Backup(args) => commands::backup::run(args),
        Command::Switch(args) => commands::switch::run(args),
        Command::Status(args) => commands::status::status(&args),
        Command::Console(args) => commands::status::console(&args),
        Command::Exec(args) => commands::exec::exec(&args),
        Command::Logs(args) => commands::exec::logs(&args),
        Command::Gdb(args) => commands::gdb::run(&args),
        Command::Protect(args) => commands::protect::protect(&args),
        Command::Unprotect(args) => commands::cluster::unprotect(&args),
        Command::Switchover(args) => commands::cluster::switchover(&args),
        Command::Snapshot(args) => commands::snapshot::run(&args),
        Command::Restore(args) => commands::restore::run(&args),
        Command::Strategy(args) => commands::protect::strategy(&args),
        Command::Pause(args) => commands::protect::pause(&args, true),
        Command::Resume(args) => commands::protect::pause(&args, false),
        Command::Stop(args) => commands::status::stop(&args),
        Command::Disk(args) => commands::disk::run(&args),
        Command::Record(args) => commands::record::run(*args),
        Command::Replay(args) => commands::replay::run(&args),
        Command::Observe(args) => commands::observe::run(&args),
        Command::Top(args) => commands::top::run(&args),
        Command::Debug(args) => commands::debug::run(&args),
        Command::When(args) => commands::when::run(&args),
        Command::Timeline(args) => commands::timeline::run(&args),
        Command::Profile(args) => commands::profile::run(&args),
        Command::Watch(args) => commands::watch::run(args),
        Command::Drill(args) => commands::drill::run(&args),
        Command::Image(args) => commands::image::run(args),
        Command::Ssh(args) => commands::ssh::ssh(args),
        Command::Cp(args) => commands::ssh::cp(args),
        Command::Demo(args) => pollux_lab::demo::run(&args).map(exit::of_trial),
        Command::Bench(args) => pollux_lab::bench::run(&args).map(exit::of_trial),
        Command::Papers(args) => pollux_lab::papers::run(&args).map(exit::of_trial),
        Command::Simulate(args) => commands::simulate::run(&args),
        Command::Chaos(args) => pollux_lab::chaos::run(&args).map(exit::of_trial),
        Command::Score(args) => pollux_lab::score::run(&args).map(exit::of_trial),
        Command::Witness(args) => commands::witness::run(&args),
        Command::Host(args) => commands::host::run(args),
        Command::Vm(args) => commands::cluster::vm(&args),
        Command::Why(args) => commands::cluster::why(&args),
        Command::Migrate(args) => commands::cluster::migrate(args),
        Command::Drain(args) => commands::cluster::drain(&args),
        Command::PauseProtection(args) => commands::cluster::pause(&args),
        Command::TestFailover(args) => commands::cluster::task(&args, Move::TestFailover),
        Command::TestBackupLoss(args) => commands::cluster::task(&args, Move::TestBackupLoss),
        Command::Events(args) => commands::cluster::events(&args),
        Command::Arbiter(args) => commands::arbiter::run(&args),
        Command::Trust(args) => commands::trust::run(&args),
    }
}

/// `pollux status | head` is no bug: `println!` panics when its reader has gone, where other programs end without a word.
fn end_with_reader() {
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| match panic.payload_as_str() {
        Some(text) if text.starts_with("failed printing to stdout: Broken pipe") => {}
        _ => usual(panic),
    }));
}

fn main() -> ExitCode {
    pollux_native::serve_if_asked();
    commands::image_machine::end_with_parent();
    end_with_reader();
    let cli = Cli::parse();
    let log = logs::Log::init(cli.verbose);
    let code = match run(cli.command) {
        Ok(code) => code,
        Err(mut error) => {
            if let Some(again) = error.downcast_ref::<again::Again>() {
                log.close();
                error = again::begin(again);
                eprintln!("pollux: {}", why(&error));
                return ExitCode::from(exit::of_error(&error));
            }
            log.say(&format!("pollux: {}", why(&error)));
            exit::of_error(&error)
        }
    };
    log.close();
    ExitCode::from(code)
}
