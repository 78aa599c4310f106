//! `pollux demo`: the main job, on one machine, to be seen.
//!
//! Starts a switch and three hosts as processes of their own, and talks to the service in the guest from outside through
//! *one* TCP connection. Kills the host that runs the VM with SIGKILL, waits until the VM is protected again on another
//! one, kills that host, and so on. Then judges the history that the clients saw. Exit status 0 only if that is right.

mod clients;
mod fleet;
mod history;
mod redis;
mod table;
mod tiny;

use crate::guest_files::{GuestFiles, GuestSource};
use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use clients::Clients;
use fleet::{Fleet, Seat};
use history::{Failover, Verdict};
use pollux_store::ArbiterPlace;
use std::time::{Duration, Instant};

#[derive(Args, Clone, Debug)]
pub struct DemoArgs {
    /// The guest: Debian with redis, or the small program that comes with Pollux (needs no download)
    #[arg(long, value_enum, default_value = "debian")]
    pub guest: Guest,
    /// Debian's amd64 redis on the host's own CPU instead, without a kernel under it (`pollux run --native`)
    #[arg(long, conflicts_with = "guest")]
    pub native: bool,
    /// How often the host that runs the VM is killed
    #[arg(long, default_value_t = 5)]
    pub failovers: u32,
    /// Let the host hand the VM over to its backup instead of killing it
    #[arg(long)]
    pub switchover: bool,
    /// Seconds of traffic before each kill, and after the last
    #[arg(long, default_value_t = 2.0)]
    pub seconds: f64,
    /// Milliseconds that each client waits between an answer and its next request
    #[arg(long, default_value_t = 0, value_name = "MS", value_parser = clap::value_parser!(u64).range(..=1000))]
    pub pause_ms: u64,
    /// Who decides which host may run the VM: a folder, witness:HOST:PORT, or etcd:HOST:PORT,… [default: a folder of its
    /// own]
    #[arg(long, value_name = "PLACE")]
    pub arbiter: Option<ArbiterPlace>,
    /// Harts of the guest
    #[arg(long, default_value_t = 1)]
    pub harts: u32,
    /// What executes the guest's instructions, on both sides [default: jit on x86-64 Linux, else interpreter]
    #[arg(long, value_parser = ["interpreter", "jit"], env = "POLLUX_ENGINE")]
    pub engine: Option<String>,
    #[command(flatten)]
    pub source: GuestSource,
    /// Print the result as JSON as well
    #[arg(long)]
    pub json: bool,
    /// Keep the working folder (logs of every process, disks)
    #[arg(long)]
    pub keep: bool,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Guest {
    /// Debian 13 riscv64, its own kernel, its own redis-server
    Debian,
    /// The embedded guest: a counter over UDP, blocks on a disk
    Tiny,
}

pub fn run(args: &DemoArgs) -> Result<bool> {
    ensure!((0.5..=3600.0).contains(&args.seconds), "--seconds must be 0.5 to 3600");
    ensure!((1..=10_000).contains(&args.failovers), "--failovers must be 1 to 10000");
    args.source.patience()?;
    let guest = match args.guest {
        _ if args.native => GuestFiles::native(&args.source, say)?,
        Guest::Debian => GuestFiles::debian(&args.source, say)?,
        Guest::Tiny => GuestFiles::tiny(),
    };
    let mut fleet = Fleet::start(args, &guest)?;
    let result = story(args, &mut fleet);
    if result.is_err() || args.keep {
        let folder = fleet.keep();
        eprintln!("the logs of all processes are in {}", folder.display());
    }
    let verdict = result?;
    table::print(&verdict);
    if args.json {
        println!("{}", serde_json::to_string(&verdict)?);
    }
    Ok(verdict.faults.is_empty())
}

fn story(args: &DemoArgs, fleet: &mut Fleet) -> Result<Verdict> {
    let Seat { name, pid, backup, .. } = fleet.await_protected(0)?;
    say(&format!("booting the guest on {name} (pid {pid}), with a backup on {backup}; a third host waits"));
    let patience = args.source.patience()?;
    let boot = match args.guest {
        Guest::Debian => redis::wait_ready(fleet, patience),
        Guest::Tiny => tiny::wait_ready(fleet, patience),
    }
    .context("the guest does not answer")?;
    say(&format!("the service answers after {:.1} s; clients are at work", boot.as_secs_f64()));
    let pause = Duration::from_millis(args.pause_ms);
    let clients = match args.guest {
        Guest::Debian => redis::start(fleet.service(), pause)?,
        Guest::Tiny => tiny::start(fleet.service(), pause)?,
    };
    work(args, &clients)?;
    let first = fleet.await_protected(0)?.status;
    let (mut failovers, mut digests) = (Vec::new(), 0);
    for _ in 0..args.failovers {
        fleet.revive()?;
        let before = fleet.await_protected(0)?;
        let ended_ns = fleet.end(&before, args.switchover)?;
        let after = fleet.await_protected(ended_ns)?;
        let failover = Failover::new(before.name, ended_ns, &after.status);
        say(&format!(
            "{} {} on {}: {} runs the VM, protected by {} after {:.2} s",
            if args.switchover { "switchover of" } else { "kill -9" },
            before.pid,
            before.name,
            after.name,
            after.backup,
            failover.protected_ms / 1e3
        ));
        digests += after.status.digests_agreed;
        failovers.push(failover);
        work(args, &clients)?;
    }
    say("stopping the clients and reading everything back");
    let verdict = Verdict::new(&clients.finish()?, failovers).with_primary(&first);
    Ok(Verdict { boot_s: boot.as_secs_f64(), digests_agreed: digests, ..verdict })
}

/// Lets the clients work for a while.
fn work(args: &DemoArgs, clients: &Clients) -> Result<()> {
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs_f64(args.seconds) {
        std::thread::sleep(Duration::from_millis(50));
        clients.check_alive()?;
    }
    Ok(())
}

fn say(text: &str) {
    eprintln!("demo: {text}");
}
