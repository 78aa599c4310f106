//! `pollux-lab`: measures and tests Pollux from outside. It is a tool for developers and is not installed with `pollux`.
//!
//! Clusters come from `pollux-testbed`. Exit status: 0 if every check passed, 1 if a check or the run failed, 2 for wrong
//! usage.

// A binary exports nothing, so `pub` here only means "visible to the other modules".
#![allow(unreachable_pub)]

mod bench;
mod chaos;
mod cluster;
mod disk;
mod isolate;
mod kvm;
mod link;
mod measure;
mod papers;
mod postgres;
mod process;
mod score;
mod simulate;
mod wire;

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;

/// Benchmarks, fault injection and simulation for Pollux
#[derive(Parser, Debug)]
#[command(version, max_term_width = 100)]
struct Cli {
    /// The pollux binary under test [default: the one in this program's directory]
    #[arg(long, global = true, env = "POLLUX", value_name = "PATH")]
    pollux: Option<PathBuf>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Measure speed against QEMU, the host's kernel or another build, or while a backup is added
    Bench(bench::BenchArgs),
    /// Repeat the experiments of the papers that Pollux builds on, and draw their figures
    Papers(papers::PapersArgs),
    /// Inject random faults into a cluster of hosts in network namespaces, and check what the clients see
    Chaos(chaos::ChaosArgs),
    /// Measure how a cluster reacts to the loss of hosts and to overload
    Cluster(cluster::ClusterArgs),
    /// Test x86-64 VMs on this host's KVM and measure their speed; without KVM, test them in an emulated host
    KvmCheck(kvm::KvmCheckArgs),
    /// Inject faults into copies of a Debian guest, and count those that `pollux observe` detects
    Score(score::ScoreArgs),
    /// Run deployments with faults in virtual time, each from a seed, and check what the clients see
    Simulate(simulate::SimulateArgs),
}

/// Returns an absolute path, because child processes may run in another working directory.
fn find_pollux(explicit_path: Option<PathBuf>) -> Result<PathBuf> {
    let path = match explicit_path {
        Some(path) => std::path::absolute(path)?,
        None => std::env::current_exe().context("cannot find this program's path")?.with_file_name("pollux"),
    };
    ensure!(
        path.is_file(),
        "cannot find the pollux binary: {} is not a file\nhint: build it with `cargo build --release -p pollux`, or pass --pollux",
        path.display()
    );
    Ok(path)
}

/// Returns whether every check passed.
fn run(cli: Cli) -> Result<bool> {
    if !matches!(cli.command, Command::Simulate(_)) {
        let path = find_pollux(cli.pollux)?;
        pollux_demo::processes::BINARY.get_or_init(|| path);
    }
    match cli.command {
        Command::Bench(args) => bench::run(&args),
        Command::Papers(args) => papers::run(&args),
        Command::Chaos(args) => chaos::run(&args),
        Command::Cluster(args) => cluster::run(&args),
        Command::KvmCheck(args) => kvm::run(&args),
        Command::Score(args) => score::run(&args),
        Command::Simulate(args) => Ok(simulate::run(&args)),
    }
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    tracing_subscriber::fmt()
        .with_target(false)
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr)
        .init();
    match run(cli) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("pollux-lab: {}", pollux_replica::error_line(error.as_ref()));
            ExitCode::FAILURE
        }
    }
}
