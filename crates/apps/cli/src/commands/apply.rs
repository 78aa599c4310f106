//! `pollux apply` and `pollux rollback`: change a workload's specification, and show the difference.

use super::run;
use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use crate::output::sanitize;
use crate::spec_args::{SpecArgs, Target};
use crate::upload;
use crate::wait::WaitArgs;
use anyhow::Result;
use clap::Args;
use pollux_api::{Applied, Change, ErrorCode, Spec};
use std::path::Path;

/// A directory that cannot exist. The files that the cluster has are resolved against it, so that no file of this host
/// with the same name replaces them.
const CLUSTER_COPIES: &str = "/dev/null/cluster";

#[derive(Args, Debug)]
pub struct ApplyArgs {
    /// Show the difference, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Return once the cluster has accepted the request
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    spec: SpecArgs,
}

pub fn run(args: ApplyArgs, global: &GlobalArgs) -> Result<()> {
    let base = match args.spec.name_without_file() {
        Some(name) => {
            let mut spec = global.workload(name)?.daemon()?.workload(name)?.spec;
            spec.resolve_paths(Path::new(CLUSTER_COPIES));
            spec
        }
        None if args.spec.has_file() => Spec::default(),
        None => return Err(invalid_argument("no workload is named", "name a file, or a workload with --name").into()),
    };
    let mut spec = args.spec.load_over(base, Target::Daemon)?;
    let name = spec.name.clone();
    let (workload, old) = match global.workload(&name).and_then(|workload| Ok((workload.info()?, workload))) {
        Err(error) if error.code == ErrorCode::NotFound && args.dry_run => {
            return global.print_message(format_args!("{name} would be created"));
        }
        Err(error) if error.code == ErrorCode::NotFound => return run::create_and_start(spec, args.no_wait, global),
        found => found.map(|(info, workload)| (workload, info.spec))?,
    };
    for path in
        spec.machine.paths_mut().1.into_iter().filter(|path| path.is_absolute() && !path.starts_with(CLUSTER_COPIES))
    {
        tracing::warn!("{name} keeps the data that it has; {} is not copied", path.display());
    }
    let applied = upload::apply(workload.daemon()?, &old, spec, args.dry_run)?;
    report(applied, &WaitArgs { name, no_wait: args.no_wait }, global)
}

pub fn roll_back(args: &WaitArgs, global: &GlobalArgs) -> Result<()> {
    report(global.workload(&args.name)?.daemon()?.roll_back(&args.name)?, args, global)
}

/// Prints the changes, and waits for their job.
fn report(Applied { changes, job }: Applied, wait: &WaitArgs, global: &GlobalArgs) -> Result<()> {
    for change @ Change { key, old, new, needs_restart } in &changes {
        let [old, new] = [old, new].map(|value| sanitize(value.as_deref().unwrap_or("(not set)")));
        global
            .print(change, format_args!("{key}: {old} -> {new}{}", if *needs_restart { " (restart)" } else { "" }))?;
    }
    if changes.is_empty() {
        return global.print_message(format_args!("{}: unchanged", wait.name));
    }
    job.map_or(Ok(()), |job| wait.submit(global, |_| Ok(job)))
}
