//! `pollux-rig`: a Kubernetes cluster of three real nodes on one machine, and the tests and measurements that use it.
//!
//! Each node runs kubelet, containerd and kube-proxy in namespaces of its own. A power-off removes the node's cable, and
//! then kills its processes, so no FIN or RST leaves it. Its disk keeps what the host's page cache had.
//!
//! Invariant: the rig changes nothing outside its directory and its control group, both of which `down` removes.
#![forbid(unsafe_code)]

mod acceptance;
mod audit;
mod clients;
mod cluster;
mod conversion;
mod installation;
mod measurements;

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};
use cluster::{Cluster, Node};
use std::path::PathBuf;
use std::time::Instant;

#[derive(Parser, Debug)]
struct Args {
    /// The directory for the nodes' disks and all logs
    #[arg(long, default_value = "target/rig")]
    dir: PathBuf,
    /// Use the cluster that `up` has started, and leave it running
    #[arg(long, global = true)]
    reuse: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Run the acceptance tests with these numbers, or all ten; the first one installs what the others use
    Test {
        #[arg(value_parser = clap::value_parser!(u8).range(1..=10))]
        numbers: Vec<u8>,
    },
    /// Power off the node of a primary repeatedly, and print the clients' pauses as JSON
    PowerOffs {
        #[arg(default_value_t = 50)]
        count: usize,
    },
    /// Power off the node of a plain StatefulSet, and print as JSON whether it serves again within this time
    Baseline {
        #[arg(default_value_t = 600)]
        seconds: u64,
    },
    /// Print as JSON what the operator, a gateway and the API server do for this many sets
    Scale {
        #[arg(default_value_t = 500)]
        sets: usize,
    },
    /// Start the cluster, and leave it running
    Up,
    /// Stop the cluster, and delete its directory
    Down,
    /// Run a shell command on the cluster's network, with kubectl and helm set up for the namespace of the tests
    Run { script: String },
    /// Load the images again after `cargo xtask package image`
    LoadImages,
    /// Cut the power of a node
    PowerOff { node: Node },
    /// Start a node with the disk that it had
    PowerOn { node: Node },
}

fn with_cluster(cluster: &Cluster, is_reused: bool, work: impl FnOnce() -> Result<()>) -> Result<()> {
    if is_reused {
        return work();
    }
    cluster.stop()?;
    let result = cluster.start().and_then(|()| work());
    if result.is_err() {
        eprintln!("{}", cluster.describe());
    }
    result.and(cluster.stop())
}

fn main() -> Result<()> {
    let Args { dir, reuse, command } = Args::parse();
    ensure!(rustix::process::geteuid().is_root(), "cannot create namespaces\nhint: run this as root");
    let cluster = &Cluster::at(&dir)?;
    let measure = |measurement: &dyn Fn() -> Result<serde_json::Value>| {
        with_cluster(cluster, reuse, || {
            println!("{:#}", measurement()?);
            Ok(())
        })
    };
    match command {
        Command::Test { numbers } => with_cluster(cluster, reuse, || {
            for (number, test) in (1..).zip(acceptance::TESTS) {
                if numbers.is_empty() || numbers.contains(&number) || (number == 1 && !reuse) {
                    let started = Instant::now();
                    (test.run)(cluster).with_context(|| format!("test {number} has failed: {}", test.title))?;
                    println!("test {number} passed in {} s: {}", started.elapsed().as_secs(), test.title);
                }
            }
            Ok(())
        }),
        Command::PowerOffs { count } => measure(&|| measurements::power_offs(cluster, count)),
        Command::Baseline { seconds } => measure(&|| measurements::baseline(cluster, seconds)),
        Command::Scale { sets } => measure(&|| measurements::scale(cluster, sets)),
        Command::Up => cluster.stop().and_then(|()| cluster.start()),
        Command::Down => cluster.stop(),
        Command::Run { script } => {
            let status = cluster.shell_command(&script)?.status()?;
            std::process::exit(status.code().unwrap_or(1))
        }
        Command::LoadImages => cluster.load_images(),
        Command::PowerOff { node } => cluster.power_off(node),
        Command::PowerOn { node } => cluster.power_on(node),
    }
}
