//! `pollux image ls` and `rm`: the images that were built here, and how they are got rid of.

use crate::global::Global;
use anyhow::Result;
use clap::Args;
use pollux_api::Interval;
use pollux_image::cache::{self, Prune};
use std::path::PathBuf;
use std::time::Duration;

const DAY_S: u64 = 24 * 3600;
const MIB: f64 = 1_048_576.0;

#[derive(Args, Debug)]
pub struct ListArgs {
    /// Where images are kept [default: the user's cache directory]
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub struct PruneArgs {
    /// Where images are kept [default: the user's cache directory]
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
    /// Remove images that have not been used for this long
    #[arg(long, value_name = "DURATION", default_value = "7days")]
    older_than: Interval,
    /// Remove all that nothing uses, and the downloaded packages
    #[arg(long, conflicts_with = "older_than")]
    all: bool,
    /// Only say what would be removed
    #[arg(long)]
    dry_run: bool,
}

fn folder(cache: Option<PathBuf>) -> PathBuf {
    cache.unwrap_or_else(pollux_image::default_cache)
}

pub fn list(args: ListArgs, global: &Global) -> Result<()> {
    let folder = folder(args.cache);
    let entries = cache::list(&folder)?;
    if global.json {
        for entry in &entries {
            println!("{}", serde_json::to_string(entry)?);
        }
        return Ok(());
    }
    println!("{:<34} {:>9} {:>9} {:>12}  STATE", "IMAGE", "MiB", "PACKAGES", "UNUSED days");
    for entry in &entries {
        let state = match (entry.whole, entry.in_use) {
            (false, _) => "not whole",
            (true, true) => "in use",
            (true, false) => "",
        };
        let (mib, days) = (entry.bytes as f64 / MIB, entry.unused_s as f64 / DAY_S as f64);
        println!("{:<34} {mib:>9.1} {:>9} {days:>12.1}  {state}", entry.name, entry.packages);
    }
    let total: u64 = entries.iter().map(|entry| entry.bytes).sum();
    println!("{:.1} MiB in {}", total as f64 / MIB, folder.display());
    Ok(())
}

pub fn prune(args: PruneArgs, global: &Global) -> Result<()> {
    let unused = if args.all { Duration::ZERO } else { args.older_than.0 };
    let what = Prune { unused, downloads: args.all, dry_run: args.dry_run };
    let pruned = cache::prune(&folder(args.cache), what)?;
    let verb = if args.dry_run { "would be removed" } else { "removed" };
    let names: String = pruned.removed.iter().map(|name| format!("{name} {verb}\n")).collect();
    let result =
        serde_json::json!({ "removed": pruned.removed, "bytes": pruned.bytes, "dry_run": args.dry_run });
    global.print(&result, format_args!("{names}{:.1} MiB {verb}", pruned.bytes as f64 / MIB))
}
