//! `bench native` compares native workloads (processes in Pollux's sandbox) with the host kernel. `bench reprotect`
//! measures the cost of adding a backup to a running redis. Both reuse the VM setup and load generators of
//! [`crate::papers`].

use super::series::Series;
use super::system::Processes;
use crate::papers::load::{Sample, run_clients};
use crate::papers::vm::{BackupKind, Guest, PRIMARY, Service, Vm};
use crate::papers::{self, clients};
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_api::{ExecRequest, ReplicaRequest, Response};
use pollux_demo::guest_files::DebianSource;
use pollux_demo::processes::{free_address, replica, wait_until};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Workloads from `guests/workloads`: one compute-bound, and one for each expensive part of the library OS.
const JOBS: [&str; 6] = ["integer", "getppid", "fault", "pipe", "fork", "exec"];
/// Redis loads, as client count and pipeline depth.
const LOADS: [(usize, usize); 3] = [(1, 1), (16, 1), (16, 16)];
const RUN_DURATION: Duration = Duration::from_millis(500);

#[derive(Args, Clone, Debug)]
pub struct ServiceArgs {
    /// Number of repetitions of each measurement
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    #[command(flatten)]
    debian: DebianSource,
}

fn run_redis_load(address: SocketAddr, (client_count, depth): (usize, usize), duration: Duration) -> Result<Sample> {
    let sample = run_clients(|address| clients::redis_pipelined(address, depth), address, client_count, duration)?;
    Ok(Sample { work: sample.work * depth as f64, ..sample })
}

/// Runs a job on the host's kernel, or inside `vm`. Returns milliseconds.
fn run_job(root: &Path, vm: Option<&Vm>, name: &str) -> Result<f64> {
    let start = Instant::now();
    let succeeded = match vm {
        None => Command::new(root.join("workloads")).arg(name).output()?.status.success(),
        Some(vm) => {
            let exec = ExecRequest { command: vec!["/workloads".into(), name.into()], ..Default::default() };
            let workload = replica(vm.directory(), PRIMARY).with_timeout(Some(clients::TIMEOUT));
            let mut session = workload.open(ReplicaRequest::Exec(exec))?.1;
            loop {
                if let Response::Exited(status) = session.receive()?.0 {
                    break status == 0;
                }
            }
        }
    };
    ensure!(succeeded, "cannot measure {name}: the job failed");
    Ok(start.elapsed().as_secs_f64() * 1e3)
}

/// Starts the redis of `root`, with its own libraries, on the host's kernel.
fn start_host_redis(root: &Path, processes: &mut Processes) -> Result<SocketAddr> {
    let (address, libraries) = (free_address()?.parse::<SocketAddr>()?, root.join("usr/lib/x86_64-linux-gnu"));
    let mut command = Command::new(libraries.join("ld-linux-x86-64.so.2"));
    // redis chooses its mode by its name, so the link must not be resolved.
    command.arg("--library-path").arg(&libraries).arg(root.join("usr/bin/redis-server"));
    command.args(["--bind", "127.0.0.1", "--save", "", "--port", &address.port().to_string()]);
    processes.push(command.stdout(Stdio::null()).spawn().context("cannot start redis")?);
    wait_until(clients::TIMEOUT, || Ok(clients::connect(address).ok().map(|_| address)))
}

/// Measures the same programs on the host kernel, as a native workload and as a protected native workload.
pub fn bench_native(args: &ServiceArgs, out: &Path) -> Result<bool> {
    let (archive, directory) = (args.debian.build_rootfs(&["redis-server"], &[])?, tempfile::tempdir()?);
    let (root, mut processes) = (directory.path(), Processes::default());
    let unpacked = Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(root).arg("--exclude=dev/*").status();
    ensure!(unpacked.context("cannot start tar")?.success(), "cannot unpack the root file system");
    super::native::build(root, &root.join("workloads"))?;
    let host_address = start_host_redis(root, &mut processes)?;
    let (unprotected, protected) =
        (Vm::start(&Guest::Native(root), BackupKind::None)?, Vm::start(&Guest::Native(root), BackupKind::Local)?);
    let systems = [None, Some(&unprotected), Some(&protected)];
    let mut series = Series::new(&["kernel", "native", "protected"]);
    let mut measure_all = |row: &str, measure: &dyn Fn(Option<&Vm>) -> Result<f64>| -> Result<()> {
        // Round 0 warms up.
        for round in 0..=args.rounds {
            for (column, system) in systems.into_iter().enumerate() {
                let value = measure(system)?;
                (round > 0).then(|| series.add(row, column, value));
            }
            protected.wait_until_caught_up()?;
        }
        Ok(())
    };
    for name in JOBS {
        measure_all(&format!("{name}, ms"), &|vm| run_job(root, vm, name))?;
    }
    for load @ (client_count, depth) in LOADS {
        let address = |vm: Option<&Vm>| vm.map_or(host_address, |vm| vm.address(Service::Redis));
        let row = format!("redis SET, {client_count} clients, pipeline {depth}, µs");
        measure_all(&row, &|vm| Ok(1e6 / run_redis_load(address(vm), load, RUN_DURATION)?.rate()))?;
    }
    series.report(out, "native")
}

/// Gives a busy redis a new backup in each round, and measures what the copy costs its clients.
pub fn bench_reprotect(args: &ServiceArgs, is_native: bool, out: &Path) -> Result<bool> {
    let (root, image);
    let guest = if is_native {
        root = args.debian.build_rootfs(&["redis-server"], &[])?;
        Guest::Native(&root)
    } else {
        image = papers::image(&args.debian, true)?;
        Guest::Debian(&image)
    };
    let mut vm = Vm::start(&guest, BackupKind::None)?;
    let (address, mut series) = (vm.address(Service::Redis), Series::new(&["value"]));
    for _ in 0..args.rounds {
        let (mut during_copy, start) = (Sample::default(), Instant::now());
        let status = std::thread::scope(|scope| {
            let protect_thread = scope.spawn(|| vm.protect(&guest, BackupKind::Local));
            while !protect_thread.is_finished() || during_copy.work == 0.0 {
                during_copy.add(run_redis_load(address, LOADS[1], RUN_DURATION / 5)?);
            }
            protect_thread.join().ok().context("the thread that adds the backup panicked")?
        })?;
        let (seconds, after_copy) =
            (start.elapsed().as_secs_f64(), run_redis_load(address, LOADS[1], RUN_DURATION * 4)?);
        let ms = |ns: u64| ns as f64 / 1e6;
        for (row, value) in [
            ("time to protection, s", seconds),
            ("pause of the guest, p99, ms", ms(status.copy.pause.p99_ns)),
            ("longest pause, ms", ms(status.copy.pause.max_ns)),
            ("longest copy work within one pause, ms", ms(status.copy.work_max_ns)),
            ("longest request during the copy, ms", during_copy.latency_ms(100.0)),
            ("requests/s during the copy, relative to afterwards", during_copy.rate() / after_copy.rate()),
        ] {
            series.add(row, 0, value);
        }
        vm.unprotect()?;
    }
    series.report(out, "reprotect")
}
