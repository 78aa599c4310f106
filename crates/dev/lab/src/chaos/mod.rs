//! `pollux-lab chaos`: injects random faults into real primary/backup pairs that run Debian and redis, and checks what
//! their clients observed.
//!
//! A run consists of rounds, each with one main fault. With two hosts, each round uses a new pair. With three, one VM
//! survives all rounds and gets a new backup after each fault. Two clients use one TCP connection each, faults hit a
//! chosen protocol phase, and the surviving replica's state must be consistent with every response. All hosts are
//! processes on one machine.
//!
//! - [`plan`]: derives the faults from a seed.
//! - [`network`], [`wire`]: network namespaces and links.
//! - [`store`]: the shared store that elects the primary.
//! - [`base`], [`hosts`]: the snapshot that rounds start from, and the replica processes.
//! - [`clients`]: the load.
//! - [`checker`], [`split_brain`], [`bounds`]: checks for consistency, split brain and client wait time.
//! - [`stalls`]: measures stalls of the test machine itself.
//! - [`round`], [`long_lived`]: one round, and many rounds with one VM.
//! - [`scoreboard`]: aggregate results.

mod base;
mod bounds;
mod checker;
mod clients;
mod hosts;
mod log;
mod long_lived;
pub mod network;
mod plan;
mod round;
mod scoreboard;
mod split_brain;
mod stalls;
mod store;
mod strategy;
pub mod wire;

use anyhow::{Context, Result, bail, ensure};
use base::BaseSnapshot;
use clap::Args;
use hosts::Setup;
use long_lived::LongLivedVm;
use network::Network;
use plan::Plan;
use pollux_api::describe;
use pollux_demo::guest_files::{GuestFiles, GuestSource};
use round::{Outcome, RoundEnd, RunContext};
use scoreboard::Scoreboard;
use stalls::StallMonitor;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use store::StoreKind;
use strategy::Strategy;

/// Consecutive failed pair starts after which the run aborts.
const MAX_START_FAILURES: u64 = 3;

#[derive(Args, Clone, Debug)]
pub struct ChaosArgs {
    /// Run until this many failovers have occurred
    #[arg(long, default_value_t = 10, conflicts_with_all = ["minutes", "round"])]
    pub failovers: u64,
    /// Run for this many minutes instead
    #[arg(long, conflicts_with = "round")]
    pub minutes: Option<f64>,
    /// Seed for the fault schedule [default: the current time]
    #[arg(long)]
    pub seed: Option<u64>,
    /// Run only this round of --seed
    #[arg(long, requires = "seed")]
    pub round: Option<u64>,
    /// 2: use a new pair in each round. 3: keep one VM and give it a new backup after each round
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(2..=3))]
    pub hosts: u8,
    /// Type of store that elects the primary; outages are injected into it too
    #[arg(long = "store", value_name = "STORE", value_enum, default_value_t = StoreKind::Directory)]
    pub arbiter: StoreKind,
    /// Replication strategy for all rounds [default: varies by round]
    #[arg(long, value_enum)]
    pub strategy: Option<Strategy>,
    /// Run Debian's x86-64 redis with a volume as a native workload instead of a VM
    #[arg(long, conflicts_with = "kernel")]
    pub native: bool,
    /// Run all hosts on the loopback device; needs no root but omits link faults
    #[arg(long)]
    pub no_netns: bool,
    #[command(flatten)]
    pub source: GuestSource,
    /// Also print the scoreboard as JSON
    #[arg(long)]
    pub json: bool,
    /// Parent of the rounds' working directories, which are kept on failure [default: the temporary
    /// directory]
    #[arg(long, value_name = "DIR")]
    pub work: Option<PathBuf>,
}

/// Fails unless the `pollux` binary was built with fault injection. Other builds ignore the fault environment
/// variables, so rounds with disk and store faults would pass without testing anything.
fn ensure_fault_hooks() -> Result<()> {
    let path = pollux_demo::processes::binary()?;
    let bytes = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let text = String::from_utf8_lossy(&bytes);
    ensure!(
        [pollux_store::fault::ENV_VAR, pollux_storage::fault::ENV_VAR].iter().all(|name| text.contains(name)),
        "cannot inject faults: {} has no fault hooks\nhint: cargo build --release --features fault-injection",
        path.display()
    );
    Ok(())
}

fn log(text: &str) {
    eprintln!("chaos: {text}");
}

/// Resources shared by all rounds.
struct Environment<'a> {
    args: &'a ChaosArgs,
    seed: u64,
    guest: GuestFiles,
    network: Option<Network>,
    work_dir: PathBuf,
    interrupted: Arc<AtomicBool>,
    stalls: StallMonitor,
}

/// One run of the command.
struct Run<'a> {
    env: &'a Environment<'a>,
    /// Base snapshots by hart count.
    base_snapshots: BTreeMap<u32, BaseSnapshot>,
    scoreboard: Scoreboard,
    started: Instant,
}

pub fn run(args: &ChaosArgs) -> Result<bool> {
    ensure!(args.minutes.is_none_or(|m| (0.0..=1e6).contains(&m)), "--minutes must be 0 to 1000000");
    ensure_fault_hooks()?;
    if let Some(reason) = store::unavailable_reason(args.arbiter) {
        bail!("{reason}");
    }
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let seed = args.seed.unwrap_or_else(|| now.map_or(1, |since| since.as_secs()));
    let hosts = usize::from(args.hosts);
    let network = match (args.no_netns, network::unavailable_reason()) {
        (true, _) => None,
        (false, None) => Some(
            Network::create(seed, hosts)
                .context("cannot create the network namespaces (--no-netns runs without them)")?,
        ),
        (false, Some(reason)) => {
            bail!(
                "cannot create the network namespaces: {reason}\n\
                 hint: --no-netns runs all hosts on the loopback device, without link faults"
            )
        }
    };
    let guest =
        if args.native { GuestFiles::native(&args.source, log) } else { GuestFiles::debian(&args.source, log) }?;
    log(&format!("seed {seed}"));
    let interrupted = Arc::new(AtomicBool::new(false));
    for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM] {
        signal_hook::flag::register(signal, interrupted.clone())?;
    }
    let work_dir = args.work.clone().unwrap_or_else(std::env::temp_dir);
    std::fs::create_dir_all(&work_dir).with_context(|| format!("cannot create {}", work_dir.display()))?;
    let stalls = StallMonitor::start(&work_dir).with_context(|| format!("cannot write to {}", work_dir.display()))?;
    let env = Environment { args, seed, guest, network, interrupted, work_dir, stalls };
    let mut scoreboard = Scoreboard::new(seed, env.network.is_some(), hosts, args.arbiter);
    (scoreboard.strategy, scoreboard.native) = (args.strategy, args.native);
    let mut run = Run { env: &env, base_snapshots: BTreeMap::new(), scoreboard, started: Instant::now() };
    run.run_rounds()?;
    run.scoreboard.seconds = run.started.elapsed().as_secs_f64();
    run.scoreboard.frames = env.network.as_ref().map_or([0; 2], Network::frame_counts);
    run.scoreboard.print();
    if args.json {
        println!("{}", serde_json::to_string(&run.scoreboard)?);
    }
    Ok(run.scoreboard.violations.is_empty())
}

impl Environment<'_> {
    fn is_interrupted(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
    }

    fn setup<'a>(&'a self, plan: &Plan, base: Option<&'a BaseSnapshot>) -> Setup<'a> {
        Setup {
            guest: &self.guest,
            memory: self.args.source.memory,
            harts: plan.harts,
            digest_interval_ms: plan.digest_interval_ms,
            base,
            hosts: usize::from(self.args.hosts),
            network: self.network.as_ref(),
            store_kind: self.args.arbiter,
        }
    }

    /// Returns the plan for round `number`.
    fn plan(&self, number: u64) -> Plan {
        let generate = if self.args.hosts > 2 { Plan::generate_long_lived } else { Plan::generate };
        let plan = generate(self.seed, number, self.network.is_some());
        let is_supported = !(self.args.native && plan.strategy == Strategy::Remus);
        let strategy = self.args.strategy.unwrap_or(if is_supported { plan.strategy } else { Strategy::Lockstep });
        match self.args.native {
            // A native workload boots quickly, so it never starts from a snapshot.
            true => Plan { strategy, harts: 1, boots: true, ..plan },
            false => Plan { strategy, ..plan },
        }
    }

    fn create_round_dir(&self) -> Result<tempfile::TempDir> {
        let directory = tempfile::Builder::new().prefix("pollux-chaos").tempdir_in(&self.work_dir);
        directory.context("cannot create a working directory")
    }
}

impl<'a> Run<'a> {
    fn run_rounds(&mut self) -> Result<()> {
        let mut consecutive_failures = 0;
        let mut number = self.env.args.round.unwrap_or(0);
        while !self.is_finished(number) {
            let before = (number, self.scoreboard.rounds);
            let result =
                if self.env.args.hosts > 2 { self.run_long_lived_vm(&mut number) } else { self.run_pair_round(number) };
            if self.env.is_interrupted() {
                log("interrupted; results so far follow");
                break;
            }
            if let Err(error) = result {
                consecutive_failures = if self.scoreboard.rounds > before.1 { 1 } else { consecutive_failures + 1 };
                self.scoreboard.failed_starts += 1;
                log(&format!("cannot start round {number}: {}", describe(&error)));
                ensure!(consecutive_failures < MAX_START_FAILURES, "cannot start a pair after repeated attempts");
            } else {
                consecutive_failures = 0;
            }
            number = number.max(before.0 + 1);
        }
        Ok(())
    }

    fn is_finished(&self, number: u64) -> bool {
        let args = self.env.args;
        match (args.round, args.minutes) {
            (Some(only), _) => number > only,
            (None, Some(minutes)) => self.started.elapsed().as_secs_f64() >= minutes * 60.0,
            (None, None) => self.scoreboard.failovers >= args.failovers,
        }
    }

    fn run_context(&self) -> RunContext<'a> {
        let (seed, arbiter) = (self.env.seed, self.env.args.arbiter);
        RunContext {
            seed,
            store_kind: arbiter,
            baseline_wait_ms: self.scoreboard.baseline_wait_ms[2],
            stalls: &self.env.stalls,
        }
    }

    /// Runs one round with a new pair.
    fn run_pair_round(&mut self, number: u64) -> Result<()> {
        let env = self.env;
        let plan = env.plan(number);
        let timeout = env.args.source.start_timeout.0;
        if !plan.boots && !self.base_snapshots.contains_key(&plan.harts) {
            log(&format!("booting the base guest with {} harts", plan.harts));
            let base = BaseSnapshot::boot(&env.setup(&plan, None), &env.work_dir, timeout)
                .context("cannot boot the base guest")?;
            self.base_snapshots.insert(plan.harts, base);
        }
        let base = self.base_snapshots.get(&plan.harts).filter(|_| !plan.boots);
        let (directory, started, setup) = (env.create_round_dir()?, Instant::now(), env.setup(&plan, base));
        let outcome = match round::run_round(&setup, &plan, self.run_context(), directory.path(), timeout) {
            Ok(outcome) => outcome,
            Err(error) => {
                return Err(error.context(format!("the logs are in {}", directory.keep().display())));
            }
        };
        if !env.is_interrupted() {
            let log_dir = (!outcome.failures.is_empty()).then(|| directory.keep());
            self.record_round(&outcome, started, log_dir);
        }
        Ok(())
    }

    /// Runs rounds on one VM, starting at `number`, until the run ends, a check fails or a double fault
    /// destroys the VM.
    fn run_long_lived_vm(&mut self, number: &mut u64) -> Result<()> {
        let env = self.env;
        let (directory, timeout) = (env.create_round_dir()?, env.args.source.start_timeout.0);
        log("booting a VM on three hosts");
        let setup = env.setup(&env.plan(*number), None);
        let keep_logs = |error: anyhow::Error, directory: tempfile::TempDir| {
            error.context(format!("the logs are in {}", directory.keep().display()))
        };
        let mut vm = match LongLivedVm::boot(&setup, directory.path(), timeout) {
            Ok(vm) => vm,
            Err(error) => return Err(keep_logs(error, directory)),
        };
        self.scoreboard.long_lived_vms += 1;
        while !self.is_finished(*number) {
            let started = Instant::now();
            let outcome = match vm.run_round(&env.plan(*number), self.run_context()) {
                Ok(outcome) => outcome,
                Err(error) => return Err(keep_logs(error, directory)),
            };
            if env.is_interrupted() {
                return Ok(());
            }
            *number += 1;
            if !outcome.failures.is_empty() {
                drop(vm);
                self.record_round(&outcome, started, Some(directory.keep()));
                return Ok(());
            }
            self.record_round(&outcome, started, None);
            if outcome.ending == RoundEnd::DoubleFault {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Adds a round to the scoreboard and logs its result.
    fn record_round(&mut self, outcome: &Outcome, started: Instant, log_dir: Option<PathBuf>) {
        self.scoreboard.add(outcome, log_dir);
        let protected =
            outcome.reprotect_ms.map_or_else(String::new, |ms| format!(", protected again after {ms:.0} ms"));
        let stalled = match outcome.stalled_ms {
            [0.0, 0.0] => String::new(),
            [cpu, disk] => format!(", including host stalls of {cpu:.0} ms (CPU) and {disk:.0} ms (disk)"),
        };
        let failures = match outcome.failures.as_slice() {
            [] => String::new(),
            failed_checks => format!("; FAILED: {}", failed_checks.join("; ")),
        };
        log(&format!(
            "round {}, {:.1} s: {}: {:?}, takeover after {:.0} ms{protected}, longest client wait {:.0} ms (limit \
             {:.0} ms) at {:.0} ms into the round ({:.0} ms without faults){stalled}, {} replies{failures}",
            outcome.plan.round,
            started.elapsed().as_secs_f64(),
            outcome.plan,
            outcome.ending,
            outcome.takeover_ms,
            outcome.longest_wait_ms,
            outcome.wait_limit_ms,
            outcome.longest_wait_at_ms,
            outcome.baseline_wait_ms,
            outcome.counts.checked,
        ));
    }
}
