//! `bench native` and `bench reprotect`, on the workloads and loads of `papers`.

use super::series::Series;
use super::system::Processes;
use crate::papers::load::{Sample, requests};
use crate::papers::vm::{Backup, Guest, PRIMARY, Service, Vm};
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

fn redis(address: SocketAddr, (count, depth): (usize, usize), time: Duration) -> Result<Sample> {
    let sample = requests(|address| clients::redis_pipelined(address, depth), address, count, time)?;
    Ok(Sample { work: sample.work * depth as f64, ..sample })
}

/// Runs a job on the host's kernel, or inside `vm`. Returns milliseconds.
fn run_job(root: &Path, vm: Option<&Vm>, name: &str) -> Result<f64> {
    let start = Instant::now();
    let has_passed = match vm {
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
    ensure!(has_passed, "cannot measure {name}: the job failed");
    Ok(start.elapsed().as_secs_f64() * 1e3)
}

/// Starts the redis of `root`, with its own libraries, on the host's kernel.
fn host_redis(root: &Path, processes: &mut Processes) -> Result<SocketAddr> {
    let (address, libraries) = (free_address()?.parse::<SocketAddr>()?, root.join("usr/lib/x86_64-linux-gnu"));
    let mut command = Command::new(libraries.join("ld-linux-x86-64.so.2"));
    // redis chooses its mode by its name, so the link must not be resolved.
    command.arg("--library-path").arg(&libraries).arg(root.join("usr/bin/redis-server"));
    command.args(["--bind", "127.0.0.1", "--save", "", "--port", &address.port().to_string()]);
    processes.push(command.stdout(Stdio::null()).spawn().context("cannot start redis")?);
    wait_until(clients::TIMEOUT, || Ok(clients::connect(address).ok().map(|_| address)))
}

/// Measures the same programs on the host kernel, as a native workload and as a protected native workload.
pub fn native(args: &ServiceArgs, out: &Path) -> Result<bool> {
    let (archive, directory) = (args.debian.build_rootfs(&["redis-server"])?, tempfile::tempdir()?);
    let (root, mut processes) = (directory.path(), Processes::default());
    let unpacked = Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(root).arg("--exclude=dev/*").status();
    ensure!(unpacked.context("cannot start tar")?.success(), "cannot unpack the root file system");
    super::native::build(root, &root.join("workloads"))?;
    let host = host_redis(root, &mut processes)?;
    let (unprotected, protected) =
        (Vm::start(&Guest::Native(root), Backup::None)?, Vm::start(&Guest::Native(root), Backup::Plain)?);
    let systems = [None, Some(&unprotected), Some(&protected)];
    let mut series = Series::new(&["kernel", "native", "protected"]);
    let mut measure_all = |row: &str, measure: &dyn Fn(Option<&Vm>) -> Result<f64>| -> Result<()> {
        // Round 0 warms up.
        for round in 0..=args.rounds {
            for (column, system) in systems.into_iter().enumerate() {
                let value = measure(system)?;
                (round > 0).then(|| series.add(row, column, value));
            }
            protected.settle()?;
        }
        Ok(())
    };
    for name in JOBS {
        measure_all(&format!("{name}, ms"), &|vm| run_job(root, vm, name))?;
    }
    for load @ (count, depth) in LOADS {
        let address = |vm: Option<&Vm>| vm.map_or(host, |vm| vm.address(Service::Redis));
        let row = format!("redis SET, {count} clients, pipeline {depth}, µs");
        measure_all(&row, &|vm| Ok(1e6 / redis(address(vm), load, RUN_DURATION)?.rate()))?;
    }
    series.report(out, "native")
}

/// Gives a busy redis a new backup in each round, and measures what the copy costs its clients.
pub fn reprotect(args: &ServiceArgs, is_native: bool, out: &Path) -> Result<bool> {
    let (root, image);
    let guest = if is_native {
        root = args.debian.build_rootfs(&["redis-server"])?;
        Guest::Native(&root)
    } else {
        image = papers::image(&args.debian, true)?;
        Guest::Debian(&image)
    };
    let mut vm = Vm::start(&guest, Backup::None)?;
    let (address, mut series) = (vm.address(Service::Redis), Series::new(&["value"]));
    for _ in 0..args.rounds {
        let (mut during, start) = (Sample::default(), Instant::now());
        let status = std::thread::scope(|scope| {
            let join = scope.spawn(|| vm.protect(&guest, Backup::Plain));
            while !join.is_finished() || during.work == 0.0 {
                during.add(redis(address, LOADS[1], RUN_DURATION / 5)?);
            }
            join.join().ok().context("the join thread panicked")?
        })?;
        let (seconds, after) = (start.elapsed().as_secs_f64(), redis(address, LOADS[1], RUN_DURATION * 4)?);
        let ms = |ns: u64| ns as f64 / 1e6;
        for (row, value) in [
            ("time to protection, s", seconds),
            ("pause of the guest, p99, ms", ms(status.copy.pause.p99_ns)),
            ("longest pause, ms", ms(status.copy.pause.max_ns)),
            ("longest work for the copy in a pause, ms", ms(status.copy.work_max_ns)),
            ("longest request during the copy, ms", during.latency_ms(100.0)),
            ("requests/s during the copy, relative to afterwards", during.rate() / after.rate()),
        ] {
            series.add(row, 0, value);
        }
        vm.unprotect()?;
    }
    series.report(out, "reprotect")
}
