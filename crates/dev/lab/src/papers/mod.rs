//! `pollux-lab papers`: the experiments of the papers that Pollux stands on, on today's guest and with all of its strategies;
//! their numbers beside ours.
//!
//! ```text
//!   paper ─► VMs that wait (`vm`) ─► the same load (`load`) on one, then on the other, again and again ─► page, figures
//! ```
//!
//! A machine's speed changes from minute to minute. So every number is a ratio of two runs that follow each other, and the
//! median of several such.
//!
//! Not here: what Pollux does with a strategy (`pollux-protocol`), and how fast it is beside QEMU (`bench`).

mod bressoud;
pub(crate) mod clients;
pub mod figure;
mod link;
pub(crate) mod load;
mod observers;
mod page;
mod remus;
mod strategies;
mod tardigrade;
pub(crate) mod vm;
mod vmft;

use crate::bench::results::median;
use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use load::{Load, Sample};
use pollux_demo::guest_files::{DebianSource, OwnFile};
use pollux_image::Image;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use vm::{Backup, Guest, Vm};

/// What the guest has; a quick run goes without the last.
const PACKAGES: [&str; 5] = ["gcc", "libc6-dev", "redis-server", "nginx", "postgresql"];
const DISK_BYTES: u64 = 2 << 30;
/// Starts PostgreSQL, with a wholesaler's tables.
pub(crate) const DATABASE: OwnFile = ("papers/database", include_bytes!("guest/database"), 0o755);
pub(crate) const ORDERS: OwnFile = ("papers/orders.sql", include_bytes!("guest/orders.sql"), 0o644);
const FILES: [OwnFile; 5] = [
    ("etc/pollux/services/redis", include_bytes!("guest/services"), 0o755),
    ("papers/agent.c", include_bytes!("guest/agent.c"), 0o644),
    ("papers/nginx.conf", include_bytes!("guest/nginx.conf"), 0o644),
    DATABASE,
    ORDERS,
];

#[derive(Args, Clone, Debug)]
pub struct PapersArgs {
    /// Which [default: all]
    #[arg(value_enum)]
    pub papers: Vec<Paper>,
    /// Where the tables and figures are written
    #[arg(long, value_name = "DIR", default_value = "papers")]
    pub out: PathBuf,
    /// Fewer points, each measured once
    #[arg(long)]
    pub quick: bool,
    #[command(flatten)]
    pub debian: DebianSource,
}

/// What can be repeated.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Paper {
    /// Bressoud and Schneider 1995: what epochs cost, by their length
    Bressoud,
    /// Cully et al. 2008: what checkpoints cost, by how often they are made
    Remus,
    /// Scales et al. 2010: what lockstep costs, and how large its log is
    Vmft,
    /// Lorch et al. 2015: a service without a kernel, beside the same in a VM
    Tardigrade,
    /// All of Pollux's strategies side by side: which to choose
    Strategies,
    /// What it costs a VM to be watched, by where the observer sits
    Observers,
}

/// What all experiments share.
struct Lab<'a> {
    args: &'a PapersArgs,
    image: Image,
    /// The VM without a backup that the others are measured by.
    alone: Vm,
}

/// Two ways to run a load, in turns.
struct Compared {
    /// The second one's speed, the first one's being 1.
    speed: f64,
    /// All runs of each as one.
    first: Sample,
    second: Sample,
}

impl Lab<'_> {
    fn start(&self, backup: Backup) -> Result<Vm> {
        Vm::start(&Guest::Debian(&self.image), backup)
    }

    /// How long one run of a load is.
    fn time(&self) -> Duration {
        Duration::from_millis(if self.args.quick { 200 } else { 400 })
    }

    fn in_turns(
        &self,
        pairs: u32,
        first: impl Fn() -> Result<Sample>,
        second: impl Fn() -> Result<Sample>,
    ) -> Result<Compared> {
        let (mut ratios, mut all) = (Vec::new(), [Sample::default(), Sample::default()]);
        for _ in 0..if self.args.quick { 1 } else { pairs } {
            let both = [first()?, second()?];
            ratios.push(both[1].rate() / both[0].rate());
            all.iter_mut().zip(both).for_each(|(all, one)| all.add(one));
        }
        let [first, second] = all;
        Ok(Compared { speed: median(&ratios).context("nothing was measured")?, first, second })
    }

    /// A load on the VM without a backup, and on this one.
    fn compare(&self, vm: &Vm, load: Load) -> Result<Compared> {
        // What these two show is a few percent, and a machine's moods are more.
        let pairs = if matches!(load, Load::Compile | Load::Compute) { 15 } else { 5 };
        self.in_turns(pairs, || self.alone.measure(load, self.time()), || vm.measure(load, self.time()))
    }

    /// The same, against the slower of two VMs without a backup that have the load at once. A pair whose backup executes needs
    /// two processors and is as fast as the slower: that much is this machine's doing, and no protocol's.
    fn compare_with_two(&self, vm: &Vm, neighbour: &Vm, load: Load) -> Result<Compared> {
        let slower = || {
            std::thread::scope(|scope| {
                let other = scope.spawn(|| neighbour.measure(load, self.time()));
                let (one, other) = (
                    self.alone.measure(load, self.time())?,
                    other.join().ok().context("a load has panicked")??,
                );
                Ok(if one.rate() < other.rate() { one } else { other })
            })
        };
        self.in_turns(5, slower, || vm.measure(load, self.time()))
    }

    /// All, or the first and the last.
    fn some<T: Copy>(&self, all: &[T]) -> Vec<T> {
        all.iter().step_by(if self.args.quick { (all.len() - 1).max(1) } else { 1 }).copied().collect()
    }
}

/// The guest with the agent and its services. `quick` leaves PostgreSQL out.
pub(crate) fn image(debian: &DebianSource, quick: bool) -> Result<Image> {
    eprintln!("papers: looking for the Debian image (the first time it is built: a few minutes)");
    debian.build(&PACKAGES[..PACKAGES.len() - usize::from(quick)], DISK_BYTES, "papers-overlay", &FILES)
}

pub fn run(args: &PapersArgs) -> Result<bool> {
    std::fs::create_dir_all(&args.out)
        .with_context(|| format!("cannot make the directory {}", args.out.display()))?;
    let image = image(&args.debian, args.quick)?;
    let begun = Instant::now();
    let lab = Lab { args, alone: Vm::start(&Guest::Debian(&image), Backup::None)?, image };
    let papers = if args.papers.is_empty() { Paper::value_variants() } else { &args.papers };
    for paper in papers {
        let name = format!("{paper:?}").to_lowercase();
        eprintln!("papers: {name} ({} s)", begun.elapsed().as_secs());
        let page = match paper {
            Paper::Bressoud => bressoud::run(&lab),
            Paper::Remus => remus::run(&lab),
            Paper::Vmft => vmft::run(&lab),
            Paper::Tardigrade => tardigrade::run(&lab),
            Paper::Strategies => strategies::run(&lab),
            Paper::Observers => observers::run(&lab),
        };
        page.with_context(|| name.clone())?.write(&args.out, &name, args.quick)?;
    }
    println!("The pages and figures are in {} ({} s)", args.out.display(), begun.elapsed().as_secs());
    Ok(true)
}
