//! `pollux-lab papers`: repeats the experiments of the papers that Pollux builds on, with a current guest, and shows
//! the published numbers next to the measured ones.
//!
//! Each experiment starts its VMs with [`crate::measure`], runs the same load on each of them in turn, and writes a
//! Markdown page with figures. The command needs root, for the network namespaces of a distant backup.
//!
//! Host speed varies from minute to minute, so the baseline and the tested configuration run back to back several
//! times, in both orders. Each number is the median of their speed ratios, and is shown with their range. A *control*
//! compares the baseline with a second unprotected VM, and so shows the noise.

mod bressoud;
mod observers;
mod page;
mod remus;
mod strategies;
mod tardigrade;
mod vmft;

use crate::link::Link;
use crate::measure::load::{Load, Sample};
use crate::measure::spread::Spread;
use crate::measure::vm::{BackupKind, Guest, Vm};
use crate::measure::workload::{HOSTS, Side};
use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use pollux_demo::guest_files::{DebianSource, OverlayFile};
use pollux_image::Image;
use pollux_testbed::HostNetwork;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Guest packages. A quick run omits the last one.
const PACKAGES: [&str; 5] = ["gcc", "libc6-dev", "redis-server", "nginx", "postgresql"];
const DISK_BYTES: u64 = 2 << 30;
/// Script that starts PostgreSQL with a TPC-C-like schema.
pub(crate) const DATABASE_SCRIPT: OverlayFile = ("papers/database", include_bytes!("guest/database"), 0o755);
pub(crate) const ORDERS_SQL: OverlayFile = ("papers/orders.sql", include_bytes!("guest/orders.sql"), 0o644);
const FILES: [OverlayFile; 5] = [
    ("etc/pollux/services/redis", include_bytes!("guest/services"), 0o755),
    ("papers/agent.c", include_bytes!("guest/agent.c"), 0o644),
    ("papers/nginx.conf", include_bytes!("guest/nginx.conf"), 0o644),
    DATABASE_SCRIPT,
    ORDERS_SQL,
];

#[derive(Args, Clone, Debug)]
pub struct PapersArgs {
    /// Experiments to run [default: all]
    #[arg(value_enum)]
    pub papers: Vec<Paper>,
    /// Output directory for tables and figures
    #[arg(long, value_name = "DIR", default_value = "papers")]
    pub out: PathBuf,
    /// Measure fewer points, once each
    #[arg(long)]
    pub quick: bool,
    #[command(flatten)]
    pub debian: DebianSource,
}

/// An experiment.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Paper {
    /// Bressoud and Schneider 1995: overhead by epoch length
    Bressoud,
    /// Cully et al. 2008: overhead by checkpoint frequency
    Remus,
    /// Scales et al. 2010: lockstep overhead and log bandwidth
    Vmft,
    /// Lorch et al. 2015: a service on a library OS compared with a VM
    Tardigrade,
    /// Comparison of all replication strategies
    Strategies,
    /// Overhead of `pollux observe`, depending on where it runs
    Observers,
}

/// State shared by all experiments.
struct ExperimentContext<'a> {
    args: &'a PapersArgs,
    image: Image,
    /// The root file system of a native redis, if an experiment needs it.
    redis_root: Option<PathBuf>,
    /// The hosts of a VM with a distant backup. All other VMs and the clients are in the hub.
    network: Arc<HostNetwork>,
    /// The link of the distant backup.
    link: Link,
    /// The unprotected VM that serves as the baseline.
    baseline: Vm,
    /// Another one like it.
    control: Vm,
    /// The root file system of ZooKeeper and etcd, if an experiment needs it.
    services_root: Option<PathBuf>,
}

/// Result of running a load on two configurations in alternation.
struct Comparison {
    /// Speed of the second configuration relative to the first.
    speed: Spread,
    /// Combined samples of each configuration.
    first: Sample,
    second: Sample,
}

impl ExperimentContext<'_> {
    fn start_vm(&self, backup: BackupKind) -> Result<Vm> {
        Vm::start(&Guest::Debian(&self.image), backup)
    }

    /// Starts a VM whose backup is behind [`Self::link`]. Only one can run at a time.
    fn start_distant_vm(&self) -> Result<Vm> {
        self.start_vm(BackupKind::Remote(self.network.clone()))
    }

    /// Returns the duration of one run of a load.
    fn run_duration(&self) -> Duration {
        Duration::from_millis(if self.args.quick { 200 } else { 600 })
    }

    fn compare_alternating(
        &self,
        pairs: u32,
        first: impl Fn() -> Result<Sample>,
        second: impl Fn() -> Result<Sample>,
    ) -> Result<Comparison> {
        let mut ratios = Vec::new();
        let mut first_total = Sample::default();
        let mut second_total = Sample::default();
        for pair in 0..if self.args.quick { 1 } else { pairs } {
            let (first_sample, second_sample) = if pair % 2 == 0 {
                (first()?, second()?)
            } else {
                let second_sample = second()?;
                (first()?, second_sample)
            };
            ratios.push(second_sample.rate() / first_sample.rate());
            first_total.add(first_sample);
            second_total.add(second_sample);
        }
        Ok(Comparison { speed: Spread::of(&ratios), first: first_total, second: second_total })
    }

    /// Compares a load on `vm` with the baseline.
    fn compare(&self, vm: &Vm, load: Load) -> Result<Comparison> {
        // The overhead of these loads is a few percent, which is below the host's noise.
        let pairs = if matches!(load, Load::Compile | Load::Compute) { 8 } else { 6 };
        self.compare_alternating(
            pairs,
            || self.baseline.measure(load, self.run_duration()),
            || vm.measure(load, self.run_duration()),
        )
    }

    /// Returns the speed of an unprotected VM relative to the baseline, which is 1 but for the noise.
    fn noise(&self, load: Load) -> Result<Spread> {
        Ok(self.compare(&self.control, load)?.speed)
    }

    /// Returns all points, or only the first and the last in a quick run.
    fn select_points<T: Copy>(&self, points: &[T]) -> Vec<T> {
        points.iter().step_by(if self.args.quick { (points.len() - 1).max(1) } else { 1 }).copied().collect()
    }
}

/// Builds the guest image with the load-generating agent and the services under test. `quick` omits PostgreSQL.
pub(crate) fn image(debian: &DebianSource, quick: bool) -> Result<Image> {
    eprintln!("papers: preparing the Debian image (the first build takes a few minutes)");
    debian.build(&PACKAGES[..PACKAGES.len() - usize::from(quick)], DISK_BYTES, &FILES)
}

pub fn run(args: &PapersArgs) -> Result<bool> {
    std::fs::create_dir_all(&args.out)
        .with_context(|| format!("cannot create the directory {}", args.out.display()))?;
    crate::isolate::unshare_mounts()?;
    let papers = if args.papers.is_empty() { Paper::value_variants() } else { &args.papers };
    // The hub has no route to a package mirror.
    let image = image(&args.debian, args.quick)?;
    let mut redis_root = None;
    if cfg!(target_arch = "x86_64") && (papers.contains(&Paper::Tardigrade) || papers.contains(&Paper::Vmft)) {
        redis_root = Some(args.debian.build_rootfs(&["redis-server"], &[])?);
    }
    let mut services_root = None;
    if redis_root.is_some() && papers.contains(&Paper::Tardigrade) && !args.quick {
        services_root = Some(args.debian.build_rootfs(&["etcd-server", "zookeeper"], &[])?);
    }
    let network = Arc::new(HostNetwork::create("papers", HOSTS)?);
    network.enter(network.hub())?;
    let link = Link::create(network.clone(), Side::Backup.host(), 0)?;
    let started = Instant::now();
    let baseline = Vm::start(&Guest::Debian(&image), BackupKind::None)?;
    let control = Vm::start(&Guest::Debian(&image), BackupKind::None)?;
    let ctx = ExperimentContext { args, image, redis_root, network, link, baseline, control, services_root };
    for paper in papers {
        let name = format!("{paper:?}").to_lowercase();
        eprintln!("papers: {name} ({} s)", started.elapsed().as_secs());
        let page = match paper {
            Paper::Bressoud => bressoud::run(&ctx),
            Paper::Remus => remus::run(&ctx),
            Paper::Vmft => vmft::run(&ctx),
            Paper::Tardigrade => tardigrade::run(&ctx),
            Paper::Strategies => strategies::run(&ctx),
            Paper::Observers => observers::run(&ctx),
        };
        page.with_context(|| name.clone())?.write(&args.out, &name, args.quick)?;
    }
    println!("The pages and figures are in {} ({} s)", args.out.display(), started.elapsed().as_secs());
    Ok(true)
}
