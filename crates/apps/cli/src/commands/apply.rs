//! `pollux apply` and `pollux rollback`: change a workload's specification, and show the difference.

use super::run;
use crate::cluster_spec::{self, CLUSTER_COPIES};
use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use crate::host_files::{Packing, this_machine};
use crate::output::sanitize;
use crate::spec_args::{SpecArgs, Target};
use crate::upload;
use crate::wait::WaitArgs;
use anyhow::Result;
use clap::Args;
use pollux_api::allowlist::{Allowlist, AllowlistFile, entries_of};
use pollux_api::spec::Machine;
use pollux_api::{Applied, Change, DesiredState, ErrorCode, Spec};
use std::path::Path;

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
    let mut unnamed = Allowlist::new();
    let base = match args.spec.name_without_file() {
        Some(name) => {
            let daemon = global.workload(name)?.daemon()?.clone();
            let allowlist = AllowlistFile::of(&daemon, name).read();
            let mut spec = daemon.workload(name)?.spec;
            cluster_spec::restrict(&mut spec, name, &allowlist)?;
            spec.resolve_paths(Path::new(CLUSTER_COPIES));
            unnamed = &entries_of(&spec, &this_machine()) - &allowlist;
            spec
        }
        None if args.spec.has_file() => Spec::default(),
        None => return Err(invalid_argument("no workload is named", "name a file, or a workload with --name").into()),
    };
    let has_file = args.spec.has_file();
    let mut spec = args.spec.load_over(base, Target::Daemon)?;
    let name = spec.name.clone();
    // A workload that has vanished meanwhile must not be created from the cluster's keys, as if the user had written them.
    let (workload, old) = match global.workload(&name).and_then(|workload| Ok((workload.info()?, workload))) {
        Err(error) if error.code == ErrorCode::NotFound && args.dry_run => {
            return global.print_message(format_args!("{name} would be created"));
        }
        Err(error) if error.code == ErrorCode::NotFound && has_file => {
            return run::create_and_start(spec, args.no_wait, global);
        }
        Ok((info, _)) if info.desired == DesiredState::Deleted && !args.dry_run && has_file => {
            return run::create_and_start(spec, args.no_wait, global);
        }
        found => found.map(|(info, workload)| (workload, info.spec))?,
    };
    let mut with_data = spec.clone();
    if let (Machine::Native(new), Machine::Native(old)) = (&mut with_data.machine, &old.machine) {
        new.inherit_volume_names(old);
        for lost in old.volumes.iter().filter(|old| new.volumes.iter().all(|new| new.name != old.name)) {
            let volume = lost.name.as_deref().unwrap_or_default();
            tracing::warn!("{name} loses {}; the data stays in the volume {volume}", sanitize(&lost.mount_point()));
        }
    }
    let is_vm = !matches!(spec.machine, Machine::Native(_));
    for (path, used) in spec.machine.disk_paths_mut().into_iter().zip(with_data.machine.disks()) {
        if path.is_absolute() && !path.starts_with(CLUSTER_COPIES) && (is_vm || used.path != *path) {
            tracing::warn!("{name} keeps the data that it has; {} is not copied", path.display());
        }
    }
    let packing = Packing { is_dry_run: args.dry_run, ..Packing::default() };
    let applied = upload::apply(workload.daemon()?, &old, spec, &unnamed, packing)?;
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
