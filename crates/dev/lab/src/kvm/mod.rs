//! `pollux-lab kvm-check`: tests x86-64 VMs from outside, with Debian and redis on two vCPUs.
//!
//! CI, the soak tier and users with real hardware run the same code. On a host without KVM, the command builds the
//! guest and then runs itself in an emulated host, where times say nothing about real speed.

mod client;
mod cluster;
mod launcher;
mod pair;
mod switch;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use pollux_demo::guest_files::{DebianSource, REDIS_SERVICE};
use pollux_image::Architecture;
use std::path::Path;
use std::time::{Duration, Instant};

const DISK_BYTES: u64 = 256 << 20;
/// How long a boot, a shutdown or a reply may take. It allows for an emulated host on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Args, Debug)]
pub struct KvmCheckArgs {
    /// How often the primary is killed
    #[arg(long, default_value_t = 30)]
    failovers: u32,
    /// Leave these parts out
    #[arg(long, value_delimiter = ',')]
    skip: Vec<Part>,
    #[command(flatten)]
    debian: DebianSource,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Part {
    /// All checks of two replicas without a daemon, including the next three
    Pair,
    /// Compare the protected VM's speed with the unprotected one's
    Benchmark,
    /// Reboot the protected guest, and fail over afterwards
    Reboot,
    /// Boot again, and watch the backup while a task hangs and the kernel panics
    Faults,
    /// Resume a snapshot in a cluster of three hosts, and run the commands on it
    Cluster,
}

pub fn run(args: &KvmCheckArgs) -> Result<bool> {
    let debian = DebianSource { architecture: Architecture::Amd64, ..args.debian.clone() };
    let mut image = debian.build(&["redis-server"], DISK_BYTES, &[REDIS_SERVICE])?;
    if let Some(mut command) = pollux_testing::rerun_with_kvm() {
        println!("KVM is not usable here, so the check runs in an EMULATED host: its times are not those of hardware");
        return Ok(command.args(std::env::args_os().skip(1)).status().context("cannot run .ci/with-kvm")?.success());
    }
    if pollux_testing::is_emulated() {
        // Mitigations are slow to emulate, and pages of zeros are not copied to a backup.
        image.command_line += " mitigations=off init_on_free=1";
    }
    let directory = tempfile::Builder::new().prefix("pollux-kvm").tempdir()?;
    let snapshot = directory.path().join("snapshot");
    pair::check(args, &image, directory.path(), &snapshot).inspect_err(|_| print_logs(directory.path()))?;
    if !args.skip.contains(&Part::Cluster) {
        cluster::check(&snapshot)?;
    }
    println!("all checks have passed");
    Ok(true)
}

/// Runs one check, and prints its duration.
fn step<T>(name: &str, check: impl FnOnce() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    let value = check().with_context(|| format!("cannot pass the check `{name}`"))?;
    println!("ok {:6.1} s  {name}", start.elapsed().as_secs_f64());
    Ok(value)
}

/// Prints the end of each log under `directory`, because an emulated host's files are lost when it exits.
fn print_logs(directory: &Path) {
    let tail = ["-type", "f", "-name", "*log", "-exec", "tail", "-v", "-n", "30", "{}", "+"];
    let _ = std::process::Command::new("find").arg(directory).args(tail).status();
}
