//! `pollux image ls` and `rm`: the image cache.

use crate::global::GlobalArgs;
use anyhow::Result;
use clap::Args;
use pollux_api::Interval;
use pollux_image::cache::{self, PruneOptions};
use std::path::PathBuf;
use std::time::Duration;

const SECONDS_PER_DAY: u64 = 24 * 3600;
const MIB: f64 = 1_048_576.0;

#[derive(Args, Debug)]
pub struct ListArgs {
    /// The image cache [default: the user's cache directory]
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub struct PruneArgs {
    /// The image cache [default: the user's cache directory]
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
    /// Remove images that have not been used for this long
    #[arg(long, value_name = "DURATION", default_value = "7days")]
    older_than: Interval,
    /// Remove all unused images, and the downloaded packages
    #[arg(long, conflicts_with = "older_than")]
    all: bool,
    /// Only print what would be removed
    #[arg(long)]
    dry_run: bool,
}

fn cache_dir(cache: Option<PathBuf>) -> PathBuf {
    cache.unwrap_or_else(pollux_image::default_cache)
}

pub fn list(args: ListArgs, global: &GlobalArgs) -> Result<()> {
    let directory = cache_dir(args.cache);
    let entries = cache::list(&directory)?;
    if global.json {
        for entry in &entries {
            println!("{}", serde_json::to_string(entry)?);
        }
        return Ok(());
    }
    println!("{:<34} {:>9} {:>9} {:>12}  STATE", "IMAGE", "MiB", "PACKAGES", "UNUSED days");
    for entry in &entries {
        let state = match (entry.complete, entry.in_use) {
            (false, _) => "incomplete",
            (true, true) => "in use",
            (true, false) => "",
        };
        let (mib, days) = (entry.bytes as f64 / MIB, entry.unused_s as f64 / SECONDS_PER_DAY as f64);
        println!("{:<34} {mib:>9.1} {:>9} {days:>12.1}  {state}", entry.name, entry.packages);
    }
    let total: u64 = entries.iter().map(|entry| entry.bytes).sum();
    println!("{:.1} MiB in {}", total as f64 / MIB, directory.display());
    Ok(())
}

pub fn prune(args: PruneArgs, global: &GlobalArgs) -> Result<()> {
    let unused = if args.all { Duration::ZERO } else { args.older_than.0 };
    let options = PruneOptions { unused, downloads: args.all, dry_run: args.dry_run };
    let pruned = cache::prune(&cache_dir(args.cache), options)?;
    let verb = if args.dry_run { "would be removed" } else { "removed" };
    let names: String = pruned.removed.iter().map(|name| format!("{name} {verb}\n")).collect();
    let result = serde_json::json!({ "removed": pruned.removed, "bytes": pruned.bytes, "dry_run": args.dry_run });
    global.print(&result, format_args!("{names}{:.1} MiB {verb}", pruned.bytes as f64 / MIB))
}
