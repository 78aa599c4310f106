//! `pollux demo`: runs a service on three hosts of a cluster, which are killed and shut down in turn.
//!
//! One client increments a counter over a single TCP connection, and another writes to the disk. At the end the demo
//! checks every reply and reads every acknowledged write back.

mod clients;
mod history;
mod redis;
mod table;
mod tiny;

use crate::cluster::{LocalCluster, Signal};
use crate::guest_files::{GuestFiles, GuestSource, VOLUME_BYTES, VOLUME_MOUNT_POINT};
use crate::processes::{binary, free_address, wait_until};
use anyhow::{Context, Result, ensure};
use clap::Args;
use clients::Clients;
use history::{DemoReport, Failover};
use pollux_api::{ByteSize, Interval, ReplicaStatus, describe};
use pollux_image::ImageError;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

/// The workload's name.
const WORKLOAD_NAME: &str = "demo";
/// The host that the clients connect to. It has no replica and is never killed, because that would end their connections.
const CLIENT_HOST: usize = 3;
/// The built-in guest.
const TINY_ELF: &[u8] = include_bytes!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../guests/tiny/tiny.elf"));
const TINY_DISK_BYTES: u64 = 8 << 20;

/// The flags of `pollux demo`.
#[derive(Args, Clone, Debug)]
pub struct DemoArgs {
    /// Run redis in a Debian RISC-V VM instead of natively
    #[arg(long)]
    vm: bool,
    /// Run the small built-in guest, which needs no download
    #[arg(long, conflicts_with_all = ["vm", "kernel"])]
    built_in: bool,
    /// Fail if Debian's redis is not available, instead of running the built-in guest
    #[arg(long, conflicts_with = "built_in")]
    no_fallback: bool,
    /// How often the primary's host is killed or shut down
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    failovers: u32,
    /// How long the clients work before each failover, and after the last
    #[arg(long, default_value = "2s", value_name = "DURATION")]
    interval: Interval,
    #[command(flatten)]
    source: GuestSource,
    /// Keep the cluster's directory with its logs and disks
    #[arg(long)]
    keep: bool,
    /// Print the address of the cluster's dashboard, and keep the cluster running until Ctrl-C
    #[arg(long)]
    dashboard: bool,
}

/// Runs the demo and prints its result, as one JSON object if `json` is set. Returns whether all checks have passed.
///
/// Fails if the guest or the cluster cannot be started, if a failover does not complete, if a client loses its
/// connection, or if the result cannot be printed.
pub fn run(args: &DemoArgs, json: bool) -> Result<bool> {
    if cfg!(debug_assertions) {
        print_step("this debug build is slower than a release; `cargo run --release -- demo` shows the real times");
    }
    let guest = choose_guest(args)?;
    let cluster = LocalCluster::start(&binary()?, CLIENT_HOST)?;
    print_step("started a cluster on this machine: host1 to host3 run replicas, and the clients connect to host4");
    let dashboard = args.dashboard.then(|| open_dashboard(&cluster)).transpose()?;
    let result = run_failovers(args, &guest, &cluster);
    if args.keep || !result.as_ref().is_ok_and(|report| report.faults.is_empty()) {
        cluster.keep_directory();
        print_step(&format!("the logs of all processes are in {}", cluster.directory().display()));
    }
    let report = result?;
    let text = if json { serde_json::to_string(&report)? + "\n" } else { table::render(&report) };
    std::io::stdout().write_all(text.as_bytes())?;
    if let Some(address) = dashboard {
        keep_running(&guest, &cluster, &address)?;
    }
    Ok(report.faults.is_empty())
}

fn choose_guest(args: &DemoArgs) -> Result<GuestFiles> {
    let redis_guest = if args.built_in {
        return Ok(GuestFiles::built_in());
    } else if args.vm || args.source.kernel.is_some() {
        GuestFiles::debian(&args.source, print_step)
    } else {
        GuestFiles::native(&args.source, print_step)
    };
    match redis_guest {
        Err(error) if !args.no_fallback && !matches!(error.downcast_ref(), Some(ImageError::Interrupted)) => {
            print_step(&describe(&error));
            print_step("falling back to the built-in guest, a RISC-V VM with a counter over UDP and a disk");
            Ok(GuestFiles::built_in())
        }
        other => other,
    }
}

/// The flags of `pollux run` that describe the machine. Creates the built-in guest's files in `directory`.
fn machine_flags(guest: &GuestFiles, directory: &Path) -> Result<Vec<String>> {
    let path_text = |path: &Path| path.display().to_string();
    if let Some((rootfs, command)) = &guest.program {
        let volume =
            format!("{}:{VOLUME_MOUNT_POINT},size={}", path_text(&directory.join("data.img")), ByteSize(VOLUME_BYTES));
        let flags = ["--rootfs", &path_text(rootfs), "--volume", &volume, "--"];
        return Ok(flags.iter().chain(*command).map(ToString::to_string).collect());
    }
    let (Some(kernel), Some(disk)) = (&guest.kernel, &guest.disk) else {
        let kernel = directory.join("tiny.elf");
        let disk = directory.join("tiny.img");
        std::fs::write(&kernel, TINY_ELF)?;
        std::fs::File::create(&disk)?.set_len(TINY_DISK_BYTES)?;
        return Ok(vec!["--kernel".into(), path_text(&kernel), "--disk".into(), path_text(&disk)]);
    };
    let flags = ["--kernel", &path_text(kernel), "--disk", &path_text(disk), "--append", &guest.command_line];
    let initrd = guest.initrd.iter().flat_map(|initrd| ["--initrd".into(), path_text(initrd)]);
    Ok(flags.map(String::from).into_iter().chain(initrd).collect())
}

/// Starts the workload with one command, and starts the clients once it responds. Also returns how long the start took.
fn start(args: &DemoArgs, guest: &GuestFiles, cluster: &LocalCluster) -> Result<(Clients, Duration)> {
    let host_port = free_address()?.parse::<SocketAddr>()?.port();
    let service = SocketAddr::from((LocalCluster::publish_address(CLIENT_HOST), host_port));
    let port = format!("{host_port}:{}", guest.port.rsplit(':').next().unwrap_or_default());
    let memory = args.source.memory.to_string();
    let machine = machine_flags(guest, cluster.directory())?;
    let mut command = vec!["run", "-d", "--name", WORKLOAD_NAME, "--memory", &memory, "-p", &port];
    command.extend(machine.iter().map(String::as_str));
    let quote = |arg: &&str| if arg.is_empty() || arg.contains(' ') { format!("'{arg}'") } else { (*arg).into() };
    print_step(&format!("host1$ pollux {}", command.iter().map(quote).collect::<Vec<_>>().join(" ")));
    let started = Instant::now();
    cluster.run(0, &command)?;

    wait_until(args.source.start_timeout.0, || Ok(is_responding(guest, service).then_some(())))
        .context("cannot reach the service")?;
    let boot_time = started.elapsed();
    print_step(&format!("the service responds at {service} after {:.1} s", boot_time.as_secs_f64()));
    Ok((if is_built_in(guest) { tiny::start(service) } else { redis::start(service) }?, boot_time))
}

/// Waits until the workload is protected. Returns the hosts of the primary and the backup, and the primary's status.
fn wait_protected(cluster: &LocalCluster) -> Result<(usize, usize, ReplicaStatus)> {
    let info = cluster.wait_protected(WORKLOAD_NAME)?;
    let primary = cluster.host_index(info.primary.as_ref())?;
    Ok((primary, cluster.host_index(info.backups.first())?, cluster.replica(primary, WORKLOAD_NAME).status()?))
}

fn run_failovers(args: &DemoArgs, guest: &GuestFiles, cluster: &LocalCluster) -> Result<DemoReport> {
    let (clients, boot_time) = start(args, guest, cluster)?;
    let mut clients = clients.run_for(args.interval.0)?;
    let first_primary_status = wait_protected(cluster)?.2;
    let mut failovers = Vec::new();
    let mut digests_agreed = 0;
    let faults = [(Signal::KILL, "killed"), (Signal::TERM, "shut down")];
    for (signal, verb) in faults.into_iter().cycle().take(args.failovers as usize) {
        let (host, _, before) = wait_protected(cluster)?;
        digests_agreed += before.log.digests_agreed;
        let killed_ns = cluster.signal_host(host, signal)?;
        let (primary, backup, after) = wait_protected(cluster)?;
        let [name, primary, backup] = [host, primary, backup].map(LocalCluster::host_name);
        ensure!(after.timeline.live_ns > killed_ns, "cannot fail over: the workload has restarted on {primary}");
        let failover = Failover::new(&format!("{name} {verb}"), killed_ns, &after);
        let seconds = failover.protected_ms / 1e3;
        print_step(&format!("{name} {verb}: {primary} took over, protected by {backup} after {seconds:.1} s"));
        failovers.push(failover);
        cluster.restart_host(host)?;
        clients = clients.run_for(args.interval.0)?;
    }
    print_step("stopping the clients and reading every acknowledged write back");
    let report = DemoReport::new(&clients.finish()?, failovers).with_primary_stats(&first_primary_status);
    Ok(DemoReport { boot_s: boot_time.as_secs_f64(), digests_agreed, ..report })
}

/// Serves the dashboard on every host, and prints the address of the one that is never killed.
fn open_dashboard(cluster: &LocalCluster) -> Result<String> {
    let listen = |host| cluster.run(host, &["api", "listen", "127.0.0.1:0"]);
    let urls = (0..=CLIENT_HOST).map(listen).collect::<Result<Vec<_>>>()?;
    let token = cluster.run(CLIENT_HOST, &["api", "token", "demo", "--role", "admin"])?;
    let address = format!("{}/#token={}", urls[CLIENT_HOST].trim(), token.trim());
    print_step(&format!("the dashboard is at {address}"));
    print_step("its certificate is from the cluster's own CA, so the browser asks for a confirmation");
    Ok(address)
}

/// Keeps sending requests, so that the dashboard has something to show, until a termination signal arrives.
fn keep_running(guest: &GuestFiles, cluster: &LocalCluster, address: &str) -> Result<()> {
    let mut signals = pollux_io::signals::termination_signals()?;
    let port = cluster
        .client(CLIENT_HOST)
        .daemon()
        .workload(WORKLOAD_NAME)?
        .spec
        .ports
        .first()
        .map_or(0, |port| port.host.port());
    print_step(&format!("the cluster keeps running until Ctrl-C: {address}"));
    while signals.pending().next().is_none() {
        is_responding(guest, (LocalCluster::publish_address(CLIENT_HOST), port).into());
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

fn is_built_in(guest: &GuestFiles) -> bool {
    guest.kernel.is_none() && guest.program.is_none()
}

fn is_responding(guest: &GuestFiles, service: SocketAddr) -> bool {
    if is_built_in(guest) { tiny::is_responding(service) } else { redis::is_responding(service) }
}

fn print_step(text: &str) {
    let _ = writeln!(std::io::stderr(), "demo: {text}");
}
