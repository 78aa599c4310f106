//! `pollux protect`, `unprotect`, `switchover` and `strategy`: what an operator does to the protection of a VM that runs.

use super::cluster::{self, At};
use super::status::socket;
use crate::choices::{self, Way};
use crate::config::parse_size;
use anyhow::{Result, bail, ensure};
use clap::Args;
use pollux_host::control::{Request, ask};
use pollux_host::status::{Join, Status};
use pollux_protocol::Strategy;
use std::path::Path;
use std::time::{Duration, Instant};

/// How often to look how far it is.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How often to say so.
pub(super) const TELL_EVERY: Duration = Duration::from_secs(1);
/// How long a VM may take to be given away, or to be alone.
const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Args, Debug)]
pub struct ProtectArgs {
    /// A cluster's VM; or, with --backup, the instance that runs one
    pub instance: String,
    /// Where a `pollux backup` waits. In a cluster leave it out: a host is found
    #[arg(long, value_name = "HOST:PORT")]
    pub backup: Option<String>,
    /// Send no more than so much a second, e.g. 50M
    #[arg(long, value_name = "SIZE")]
    pub bandwidth: Option<String>,
    /// Return at once; `pollux status --json` says how far it is
    #[arg(long)]
    pub no_wait: bool,
    /// Give up the backup that is being added
    #[arg(long, conflicts_with_all = ["backup", "bandwidth"])]
    pub cancel: bool,
    #[command(flatten)]
    pub at: At,
}

#[derive(Args, Debug)]
pub struct StrategyArgs {
    /// The instance that runs the VM
    pub instance: String,
    /// How its two sides are kept one VM from now on
    #[arg(value_enum)]
    pub strategy: Way,
    /// Instructions in an epoch, 1000 to 10000000 [default: 32768]
    #[arg(long, value_name = "INSTRUCTIONS")]
    pub epoch: Option<u32>,
    /// Milliseconds that the VM executes between two checkpoints, 1 to 60000 [default: 50; of a journal 2000]
    #[arg(long, value_name = "MS")]
    pub checkpoint_ms: Option<u32>,
    #[command(flatten)]
    pub at: At,
}

/// Changes the way while the VM runs: it stands in the log, so both sides go the same.
pub fn strategy(args: &StrategyArgs) -> Result<u8> {
    let wanted = choices::strategy(Some(args.strategy), args.epoch, args.checkpoint_ms)?;
    let by = |epochs, checkpoints| Request::Strategy { epochs, checkpoints };
    let request = match wanted {
        Strategy::Lockstep => by(None, None),
        Strategy::Epoch(epochs) => by(Some(epochs), None),
        Strategy::Checkpoint(checkpoints) => by(None, Some(checkpoints)),
        Strategy::Chosen(_) => Request::ChooseStrategy,
    };
    order(&args.at.live_side(&args.instance)?, request)?;
    args.at.done(&format!("{}: {wanted}", args.instance))
}

#[derive(Args, Debug)]
pub struct PauseArgs {
    /// The instance that runs the VM
    pub instance: String,
    #[command(flatten)]
    pub at: At,
}

/// Makes the guest stand still, or go on.
pub fn pause(args: &PauseArgs, stands: bool) -> Result<u8> {
    let (request, word) = if stands { (Request::Pause, "is paused") } else { (Request::Resume, "goes on") };
    let (socket, begun) = (args.at.live_side(&args.instance)?, Instant::now());
    order(&socket, request)?;
    while status(&socket)?.paused != stands {
        ensure!(begun.elapsed() < PATIENCE, "it has taken the order, and not followed it");
        std::thread::sleep(LOOK_EVERY);
    }
    args.at.done(&format!("{} {word}", args.instance))
}

pub(super) fn order(socket: &Path, request: Request) -> Result<()> {
    match ask(socket, request)?.get("error") {
        Some(error) => bail!("{}", error.as_str().unwrap_or("refused")),
        None => Ok(()),
    }
}

pub(super) fn status(socket: &Path) -> Result<Status> {
    Ok(serde_json::from_value(ask(socket, Request::Status)?)?)
}

pub fn protect(args: &ProtectArgs) -> Result<u8> {
    if args.backup.is_none() && !args.cancel {
        ensure!(args.bandwidth.is_none(), "--bandwidth is for a backup that is named: --backup HOST:PORT");
        return cluster::protect(&args.instance, args.no_wait, &args.at);
    }
    let socket = args.at.live_side(&args.instance)?;
    let Some(backup) = args.backup.clone().filter(|_| !args.cancel) else {
        order(&socket, Request::CancelProtect)?;
        return args.at.done(&format!("{} is given no backup for now", args.instance));
    };
    let bytes_per_s = args.bandwidth.as_deref().map(parse_size).transpose()?;
    let before = status(&socket)?.timeline.joined_ns;
    order(&socket, Request::Protect { backup: backup.clone(), bytes_per_s, snapshot: None })?;
    if args.no_wait {
        return args.at.done(&format!("{} is being copied to {backup}", args.instance));
    }
    let (mut told, mut begun) = (Instant::now(), false);
    loop {
        let status = status(&socket)?;
        if status.timeline.joined_ns > before {
            return args.at.done(&format!("{} is protected: its backup is at {backup}", status.vm));
        }
        match &status.join {
            Some(join) => {
                begun = true;
                if told.elapsed() >= TELL_EVERY {
                    told = Instant::now();
                    eprintln!("{}", line(join));
                }
            }
            None if begun || status.join_failed.is_some() => {
                bail!(
                    "{} has no backup: {}",
                    status.vm,
                    status.join_failed.unwrap_or_else(|| "it did not join".into())
                );
            }
            None => {}
        }
        std::thread::sleep(LOOK_EVERY);
    }
}

fn line(join: &Join) -> String {
    let mib = |bytes: u64| bytes as f64 / 1_048_576.0;
    let (sent, rate) = (mib(join.sent_bytes + join.disk_sent_bytes), mib(join.bytes_per_s));
    let left = join.left_s.map_or_else(String::new, |left_s| format!(", about {left_s} s left"));
    format!("{}: {sent:.0} MiB sent, {rate:.0} MiB/s{left}", join.stage)
}

/// Waits until the instance is no longer `role`, or gone.
fn wait_while(socket: &Path, role: &str) -> Option<Status> {
    let begun = Instant::now();
    while begun.elapsed() < PATIENCE {
        match status(socket) {
            Ok(status) if status.role == role => {}
            Ok(status) => return Some(status),
            Err(_) => return None,
        }
        std::thread::sleep(LOOK_EVERY);
    }
    None
}

pub fn unprotect(instance: &str, at: &At) -> Result<u8> {
    let socket = socket(instance)?;
    order(&socket, Request::Unprotect)?;
    wait_while(&socket, "primary");
    match wait_while(&socket, "claiming") {
        Some(status) if status.role == "solo" => at.done(&format!("{} runs on without a backup", status.vm)),
        _ => bail!("{} has not come to run alone; pollux status says how it is", instance),
    }
}

pub fn switchover(instance: &str, at: &At) -> Result<u8> {
    let socket = socket(instance)?;
    order(&socket, Request::Switchover)?;
    wait_while(&socket, "primary");
    wait_while(&socket, "handing-over");
    match wait_while(&socket, "claiming") {
        Some(status) if matches!(status.role.as_str(), "solo" | "primary") => {
            bail!("the backup has not taken {} over: it runs on here", status.vm)
        }
        _ => at.done("the VM runs on at its backup"),
    }
}
