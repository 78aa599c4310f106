//! `pollux-lab chaos`: real pairs of real Debian and redis, broken at random, and judged by what their clients saw.
//!
//! With two hosts a round is a pair of its own; with three one VM lives on, is given a new backup after each
//! blow, and is hit again. Two clients work through one TCP connection each, faults hit the VM at some phase of the
//! protocol, and who survives must explain every answer that was ever given. Map: [`plan`] what happens, from a seed;
//! [`cable`] and [`wire`] the hosts and the links between them; [`store`] the arbiter; [`base`] and [`hosts`] the
//! processes; [`clients`] who asks; [`judge`], [`watch`] and [`bounds`] what must hold, but for what the machine itself does ([`stalls`]); [`round`] one round, [`life`] many
//! of one VM; [`board`] all of them.
//!
//! Not here: hosts that are really several.

mod base;
mod board;
mod bounds;
mod cable;
mod clients;
mod hosts;
mod judge;
mod life;
mod log;
mod plan;
mod round;
mod stalls;
mod store;
mod strategy;
mod watch;
mod wire;

use anyhow::{Context, Result, bail, ensure};
use base::Base;
use board::Board;
use cable::Cable;
use clap::Args;
use hosts::Setup;
use life::Life;
use plan::Plan;
use pollux_api::describe;
use pollux_demo::guest_files::{GuestFiles, GuestSource};
use round::{Ending, Outcome, Rules};
use stalls::Stalls;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use store::Kind;
use strategy::Strategy;

/// Pairs in a row that do not come up before the run is given up.
const NOT_BEGUN_MAX: u64 = 3;

#[derive(Args, Clone, Debug)]
pub struct ChaosArgs {
    /// Go on until the backup has taken over so often
    #[arg(long, default_value_t = 10, conflicts_with_all = ["minutes", "round"])]
    pub failovers: u64,
    /// Go on for so long instead
    #[arg(long, conflicts_with = "round")]
    pub minutes: Option<f64>,
    /// Where chance starts: which faults, in which order [default: the time]
    #[arg(long)]
    pub seed: Option<u64>,
    /// Only this round of --seed
    #[arg(long, requires = "seed")]
    pub round: Option<u64>,
    /// 2: each round is a pair of its own. 3: one VM lives through them all, and is given a new backup after each
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(2..=3))]
    pub hosts: u8,
    /// What decides which host may run the VM, and is lost now and then
    #[arg(long = "store", value_name = "STORE", value_enum, default_value_t = Kind::Directory)]
    pub arbiter: Kind,
    /// Keep every pair one VM in this way [default: another one each round]
    #[arg(long, value_enum)]
    pub strategy: Option<Strategy>,
    /// Debian's redis for x86-64 with a volume, on the host's own CPU and without a kernel, in place of a VM
    #[arg(long, conflicts_with = "kernel")]
    pub native: bool,
    /// All hosts on the loopback device: needs no root, and leaves the faults of the link out
    #[arg(long)]
    pub no_netns: bool,
    #[command(flatten)]
    pub source: GuestSource,
    /// Print the scoreboard as JSON as well
    #[arg(long)]
    pub json: bool,
    /// Where the working folders of rounds are made, and kept if something is wrong [default: the system's]
    #[arg(long, value_name = "DIR")]
    pub work: Option<PathBuf>,
}

/// A binary without the hooks ignores their variables, so rounds with disk and store faults would pass without a fault.
fn ensure_fault_hooks() -> Result<()> {
    let path = pollux_demo::processes::binary()?;
    let bytes = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let text = String::from_utf8_lossy(&bytes);
    ensure!(
        [pollux_store::fault::VARIABLE, pollux_storage::fault::VARIABLE]
            .iter()
            .all(|name| text.contains(name)),
        "cannot inject faults: {} has no fault hooks\nhint: cargo build --release --features fault-injection",
        path.display()
    );
    Ok(())
}

fn say(text: &str) {
    eprintln!("chaos: {text}");
}

/// What a run is played on.
struct Ground<'a> {
    args: &'a ChaosArgs,
    seed: u64,
    guest: GuestFiles,
    cable: Option<Cable>,
    work: PathBuf,
    interrupted: Arc<AtomicBool>,
    stalls: Stalls,
}

/// One run of the command.
struct Run<'a> {
    ground: &'a Ground<'a>,
    /// By their number of harts.
    bases: BTreeMap<u32, Base>,
    board: Board,
    begun: Instant,
}

pub fn run(args: &ChaosArgs) -> Result<bool> {
    ensure!(args.minutes.is_none_or(|m| (0.0..=1e6).contains(&m)), "--minutes must be 0 to 1000000");
    ensure!(
        !args.native || args.strategy.is_none_or(|one| one == one.for_programs()),
        "--strategy checkpoint and journal are for VMs with a kernel: --native has lockstep and epoch"
    );
    ensure_fault_hooks()?;
    if let Some(why) = store::obstacle(args.arbiter) {
        bail!("{why}");
    }
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let seed = args.seed.unwrap_or_else(|| now.map_or(1, |since| since.as_secs()));
    let hosts = usize::from(args.hosts);
    let cable = match (args.no_netns, cable::obstacle()) {
        (true, _) => None,
        (false, None) => Some(
            Cable::lay(seed, hosts).context("cannot make the hosts' networks; --no-netns goes without")?,
        ),
        (false, Some(why)) => {
            bail!("{why}; --no-netns runs all hosts on the loopback device, without link faults")
        }
    };
    let guest = if args.native {
        GuestFiles::native(&args.source, say)
    } else {
        GuestFiles::debian(&args.source, say)
    }?;
    say(&format!("seed {seed}"));
    let interrupted = Arc::new(AtomicBool::new(false));
    for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM] {
        signal_hook::flag::register(signal, interrupted.clone())?;
    }
    let work = args.work.clone().unwrap_or_else(std::env::temp_dir);
    std::fs::create_dir_all(&work).with_context(|| format!("cannot make {}", work.display()))?;
    let stalls = Stalls::watch(&work).with_context(|| format!("cannot write to {}", work.display()))?;
    let ground = Ground { args, seed, guest, cable, interrupted, work, stalls };
    let mut board = Board::new(seed, ground.cable.is_some(), hosts, args.arbiter);
    (board.strategy, board.native) = (args.strategy, args.native);
    let mut run = Run { ground: &ground, bases: BTreeMap::new(), board, begun: Instant::now() };
    run.rounds()?;
    run.board.seconds = run.begun.elapsed().as_secs_f64();
    run.board.frames = ground.cable.as_ref().map_or([0; 2], Cable::frames);
    run.board.print();
    if args.json {
        println!("{}", serde_json::to_string(&run.board)?);
    }
    Ok(run.board.violations.is_empty())
}

impl Ground<'_> {
    fn is_interrupted(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
    }

    fn setup<'a>(&'a self, plan: &Plan, base: Option<&'a Base>) -> Setup<'a> {
        Setup {
            guest: &self.guest,
            memory: self.args.source.memory,
            harts: plan.harts,
            digest_ms: plan.digest_ms,
            base,
            hosts: usize::from(self.args.hosts),
            cable: self.cable.as_ref(),
            arbiter: self.args.arbiter,
        }
    }

    /// What round `number` does, to a pair of its own or to a VM that lives on.
    fn plan(&self, number: u64) -> Plan {
        let draw = if self.args.hosts > 2 { Plan::draw_of_life } else { Plan::draw };
        let plan = draw(self.seed, number, self.cable.is_some());
        let strategy = self.args.strategy.unwrap_or(plan.strategy);
        match self.args.native {
            // A program starts at once, and needs no snapshot to start from.
            true => Plan { strategy: strategy.for_programs(), harts: 1, boots: true, ..plan },
            false => Plan { strategy, ..plan },
        }
    }

    fn directory(&self) -> Result<tempfile::TempDir> {
        let directory = tempfile::Builder::new().prefix("pollux-chaos").tempdir_in(&self.work);
        directory.context("cannot make a working directory")
    }
}

impl<'a> Run<'a> {
    fn rounds(&mut self) -> Result<()> {
        let mut in_a_row = 0;
        let mut number = self.ground.args.round.unwrap_or(0);
        while !self.is_over(number) {
            let before = (number, self.board.rounds);
            let result = if self.ground.args.hosts > 2 { self.live(&mut number) } else { self.one(number) };
            if self.ground.is_interrupted() {
                say("interrupted; this is what there is");
                break;
            }
            if let Err(error) = result {
                in_a_row = if self.board.rounds > before.1 { 1 } else { in_a_row + 1 };
                self.board.not_begun += 1;
                say(&format!("round {number} could not begin: {}", describe(&error)));
                ensure!(in_a_row < NOT_BEGUN_MAX, "no pair comes up");
            } else {
                in_a_row = 0;
            }
            number = number.max(before.0 + 1);
        }
        Ok(())
    }

    fn is_over(&self, number: u64) -> bool {
        let args = self.ground.args;
        match (args.round, args.minutes) {
            (Some(only), _) => number > only,
            (None, Some(minutes)) => self.begun.elapsed().as_secs_f64() >= minutes * 60.0,
            (None, None) => self.board.failovers >= args.failovers,
        }
    }

    fn rules(&self) -> Rules<'a> {
        let (seed, arbiter) = (self.ground.seed, self.ground.args.arbiter);
        Rules { seed, arbiter, quiet_ms: self.board.quiet_ms[2], stalls: &self.ground.stalls }
    }

    /// A round with a pair of its own.
    fn one(&mut self, number: u64) -> Result<()> {
        let ground = self.ground;
        let plan = ground.plan(number);
        let timeout = ground.args.source.start_timeout.0;
        if !plan.boots && !self.bases.contains_key(&plan.harts) {
            say(&format!("booting the guest with {} harts, to start rounds from", plan.harts));
            let base = Base::boot(&ground.setup(&plan, None), &ground.work, timeout)
                .context("cannot boot the guest that rounds start from")?;
            self.bases.insert(plan.harts, base);
        }
        let base = self.bases.get(&plan.harts).filter(|_| !plan.boots);
        let (directory, begun, setup) = (ground.directory()?, Instant::now(), ground.setup(&plan, base));
        let outcome = match round::play(&setup, &plan, self.rules(), directory.path(), timeout) {
            Ok(outcome) => outcome,
            Err(error) => {
                return Err(error.context(format!("the logs are in {}", directory.keep().display())));
            }
        };
        if !ground.is_interrupted() {
            let kept = (!outcome.faults.is_empty()).then(|| directory.keep());
            self.tell(&outcome, begun, kept);
        }
        Ok(())
    }

    /// Rounds with one VM, from `number` on, until the run is over, something is wrong, or two faults at once have ended it.
    fn live(&mut self, number: &mut u64) -> Result<()> {
        let ground = self.ground;
        let (directory, timeout) = (ground.directory()?, ground.args.source.start_timeout.0);
        say("booting a VM among three hosts");
        let setup = ground.setup(&ground.plan(*number), None);
        let lost = |error: anyhow::Error, directory: tempfile::TempDir| {
            error.context(format!("the logs are in {}", directory.keep().display()))
        };
        let mut life = match Life::begin(&setup, directory.path(), timeout) {
            Ok(life) => life,
            Err(error) => return Err(lost(error, directory)),
        };
        self.board.lives += 1;
        while !self.is_over(*number) {
            let begun = Instant::now();
            let outcome = match life.play(&ground.plan(*number), self.rules()) {
                Ok(outcome) => outcome,
                Err(error) => return Err(lost(error, directory)),
            };
            if ground.is_interrupted() {
                return Ok(());
            }
            *number += 1;
            if !outcome.faults.is_empty() {
                drop(life);
                self.tell(&outcome, begun, Some(directory.keep()));
                return Ok(());
            }
            self.tell(&outcome, begun, None);
            if outcome.ending == Ending::Double {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Counts a round, and says how it went.
    fn tell(&mut self, outcome: &Outcome, begun: Instant, kept: Option<PathBuf>) {
        self.board.add(outcome, kept);
        let protected =
            outcome.protected_ms.map_or_else(String::new, |ms| format!(", protected again after {ms:.0} ms"));
        let stalled = match outcome.stalled_ms {
            [0.0, 0.0] => String::new(),
            [cpu, disk] => format!(", {cpu:.0} ms of them no processor for anybody, {disk:.0} ms no disk"),
        };
        let wrong = match outcome.faults.as_slice() {
            [] => String::new(),
            faults => format!("; WRONG: {}", faults.join("; ")),
        };
        say(&format!(
            "round {}, {:.1} s: {}: {:?}, live after {:.0} ms{protected}, gap {:.0} of {:.0} ms from {:.0} ms on (before all faults {:.0} ms){stalled}, {} replies{wrong}",
            outcome.plan.round,
            begun.elapsed().as_secs_f64(),
            outcome.plan,
            outcome.ending,
            outcome.takeover_ms,
            outcome.gap_ms,
            outcome.allowed_ms,
            outcome.gap_at_ms,
            outcome.quiet_ms,
            outcome.counts.checked,
        ));
    }
}
