//! `pollux apply`: changes a workload's specification, and shows the difference.

use super::run;
use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use crate::output::sanitize;
use crate::spec_args::{SpecArgs, Target};
use crate::wait;
use anyhow::Result;
use clap::Args;
use pollux_api::{Change, DesiredState, ErrorCode, Request, Response, Spec};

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
            let mut spec = super::workload::require_managed(name, global)?.info()?.spec;
            // The daemon recognises its own copies of the files by this directory.
            spec.resolve_paths(&global.host_state_dir().workload_dir(name));
            spec
        }
        None if args.spec.has_file() => Spec::default(),
        None => return Err(invalid_argument("no workload is named", "name a file, or a workload with --name").into()),
    };
    let mut spec = args.spec.load_over(base, Target::Daemon)?;
    let name = spec.name.clone();
    if global.workload(&name).and_then(|workload| workload.info()).is_err_and(|error| error.code == ErrorCode::NotFound)
    {
        return match args.dry_run {
            true => global.print_message(format_args!("{name} would be created")),
            false => run::create_and_start(spec, args.no_wait, global),
        };
    }
    // Copying a large image can take arbitrarily long.
    let workload = super::workload::require_managed(&name, global)?;
    let directory = global.host_state_dir().workload_dir(&name);
    for path in
        spec.machine.paths_mut().1.into_iter().filter(|path| path.is_absolute() && !path.starts_with(&directory))
    {
        tracing::warn!("{name} keeps the data that it has; {} is not copied", path.display());
    }
    let request = Request::Apply { spec: Box::new(spec), dry_run: args.dry_run };
    let changes = match workload.endpoint.clone().with_timeout(None).call(&request)? {
        Response::Changes(changes) => changes,
        other => return Err(other.into_unexpected_error().into()),
    };
    for change @ Change { key, old, new, needs_restart } in &changes {
        let [old, new] = [old, new].map(|value| sanitize(value.as_deref().unwrap_or("(not set)")));
        global
            .print(change, format_args!("{key}: {old} -> {new}{}", if *needs_restart { " (restart)" } else { "" }))?;
    }
    if changes.is_empty() {
        return global.print_message(format_args!("{name}: unchanged"));
    }
    if args.dry_run {
        return Ok(());
    }
    let is_done = args.no_wait || workload.info()?.desired != DesiredState::Running;
    wait::print(global, &wait::until(&workload, "run", |info| is_done || info.has_requested_backups())?)
}
