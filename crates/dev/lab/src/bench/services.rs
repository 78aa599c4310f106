//! `bench join` measures the cost of adding a backup to a running redis. The VM is that of [`crate::papers`].

use super::series::Series;
use crate::measure::clients;
use crate::measure::load::{Sample, run_clients};
use crate::measure::vm::{BackupKind, Guest, Service, Vm};
use crate::measure::workload::Side;
use crate::papers;
use anyhow::{Context, Result};
use clap::Args;
use pollux_demo::guest_files::DebianSource;
use std::path::Path;
use std::time::{Duration, Instant};

const CLIENTS: usize = 16;
const RUN_DURATION: Duration = Duration::from_millis(500);

#[derive(Args, Clone, Debug)]
pub struct ServiceArgs {
    /// Number of repetitions of each measurement
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    #[command(flatten)]
    debian: DebianSource,
}

/// Gives a busy redis a new backup in each round, and measures what the copy costs its clients.
pub fn bench_join(args: &ServiceArgs, is_native: bool, out: &Path) -> Result<bool> {
    let (root, image);
    let guest = if is_native {
        root = args.debian.build_rootfs(&["redis-server"], &[])?;
        Guest::Native { root: &root, cpus: 1 }
    } else {
        image = papers::image(&args.debian, true)?;
        Guest::Debian(&image)
    };
    let mut vm = Vm::start(&guest, BackupKind::None)?;
    let address = vm.address(Service::Redis);
    let mut series = Series::new(&["value"]);
    for _ in 0..args.rounds {
        let mut during_copy = Sample::default();
        let start = Instant::now();
        std::thread::scope(|scope| {
            let protect_thread = scope.spawn(|| vm.workload.set_protected(true));
            while !protect_thread.is_finished() || during_copy.work == 0.0 {
                during_copy.add(run_clients(clients::redis, address, CLIENTS, RUN_DURATION / 5)?);
            }
            protect_thread.join().ok().context("the thread that adds the backup panicked")?
        })?;
        let seconds = start.elapsed().as_secs_f64();
        let after_copy = run_clients(clients::redis, address, CLIENTS, RUN_DURATION * 4)?;
        let status = vm.workload.status(Side::Primary)?;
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
        vm.workload.set_protected(false)?;
    }
    series.report(out, "join")
}
