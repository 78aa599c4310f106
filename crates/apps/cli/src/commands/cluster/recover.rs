//! `pollux cluster recover`: lists the copies of a workload's disks, and continues from one.

use crate::global::GlobalArgs;
use crate::output::{confirm, format_time, or_dash, sanitize};
use crate::wait::WaitArgs;
use anyhow::Result;
use clap::Args;
use pollux_api::{CopyInfo, DiskCopy, HostName, RecoveryRequest};

#[derive(Args, Debug)]
pub struct RecoverArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Start the workload from the copy on this host; a copy that has other writes is set aside
    #[arg(long, value_name = "HOST")]
    from: Option<String>,
    /// Accept the loss of data without a question
    #[arg(short, long, requires = "from")]
    yes: bool,
}

pub fn run(args: &RecoverArgs, global: &GlobalArgs) -> Result<()> {
    let name = &args.wait.name;
    let copies = global.daemon()?.copies(&args.wait.name)?;
    let Some(from) = args.from.clone().map(HostName) else {
        anyhow::ensure!(!args.wait.no_wait, crate::errors::invalid_argument("--no-wait needs --from", "leave it out"));
        return list(name, &copies, global);
    };
    let chosen = copies.into_iter().find(|copy| copy.host == from && copy.set_aside.is_none());
    let losses = chosen.map(|copy| copy.losses).unwrap_or_default();
    if !losses.is_empty() && !args.yes {
        confirm(&format!("recover {name} from {from}"), &losses.join("; "))?;
    }
    args.wait.submit(global, |daemon| daemon.recover(name, &RecoveryRequest { from, accepted_losses: losses }))
}

fn list(name: &str, copies: &[CopyInfo], global: &GlobalArgs) -> Result<()> {
    global.print_table(copies, ["HOST", "GENERATION", "COMMIT", "WRITTEN BY", "LAST WRITE", "IF CHOSEN"], |info| {
        let outcome = match (&info.set_aside, &info.unusable) {
            (Some(directory), _) => format!("set aside in {directory}"),
            (_, Some(cause)) => format!("not possible: {cause}"),
            _ if info.losses.is_empty() => "nothing is lost".into(),
            _ => info.losses.join("; "),
        };
        let copy = info.copy.as_ref();
        let generation = copy.map(|copy| copy.generation);
        let commits = copy.and_then(DiskCopy::commits);
        let writer = copy.map(|copy| if copy.is_from_primary { "primary" } else { "backup" });
        let in_use = if info.is_up { "in use" } else { "when its host failed" };
        let time = copy.map(|copy| copy.written_ms.map_or_else(|| in_use.into(), format_time));
        [info.host.to_string(), or_dash(generation), or_dash(commits), or_dash(writer), or_dash(time), outcome]
    })?;
    if let Some(best) = copies.iter().find(|copy| copy.unusable.is_none())
        && !global.json
    {
        let warning = if best.losses.is_empty() { "" } else { ", and may lose data as listed" };
        let hint = format!(
            "`pollux cluster recover {name} --from {}` continues from that copy{warning}",
            sanitize(&best.host.0)
        );
        println!("{}", crate::errors::hint_line(&hint));
    }
    Ok(())
}
