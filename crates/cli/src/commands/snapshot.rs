//! `pollux snapshot`: saves a running workload to a directory, or restores it to an earlier point in time.

use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use anyhow::Result;
use clap::Subcommand;
use pollux_api::ByteSize;
use pollux_api::spec::Engine;
use pollux_vmm::restore::{self, RestoreOptions, Restored};
use pollux_vmm::snapshot::{self, SnapshotOptions};
use pollux_vmm::termination::Cancellation;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

#[derive(Subcommand, Debug)]
pub enum SnapshotCommand {
    /// Save a running workload's memory and disks, as of one instant, in a directory on this host
    Create {
        /// The workload
        name: String,
        /// The directory to create
        #[arg(value_name = "DIR")]
        directory: PathBuf,
        /// The bandwidth limit in bytes per second [default: the workload's clone-bandwidth]
        #[arg(long, value_name = "SIZE")]
        bandwidth: Option<ByteSize>,
    },
    /// Reconstruct a workload at any instant after a snapshot, from its history
    Restore {
        /// The directory to create
        #[arg(value_name = "DIR")]
        directory: PathBuf,
        /// A snapshot from before the instant
        #[arg(long, value_name = "DIR")]
        snapshot: PathBuf,
        /// The history that the replicas have kept since the snapshot; repeat it for several directories
        #[arg(long, value_name = "DIR", required = true)]
        history: Vec<PathBuf>,
        /// The instant: an icount, or the time on the primary's host as @SECONDS since 1970
        #[arg(long, value_name = "INSTANT")]
        at: restore::RestorePoint,
        /// The workload, if the history has recordings of several
        #[arg(long)]
        name: Option<String>,
        /// The execution engine of a VM [default: jit where supported]
        #[arg(long)]
        engine: Option<Engine>,
    },
}

pub fn run(command: SnapshotCommand, global: &GlobalArgs) -> Result<()> {
    let cancel = Cancellation::on_signals()?;
    let (Restored { icount, wall_clock_ns }, directory) = match command {
        SnapshotCommand::Create { name, directory, bandwidth } => {
            anyhow::ensure!(
                bandwidth != Some(ByteSize(0)),
                invalid_argument("--bandwidth is 0", "leave it out for no limit")
            );
            let options = SnapshotOptions { bandwidth, ..global.snapshot_options(Some(&name))? };
            let icount = snapshot::create(&global.workload(&name)?, &directory, &options, &cancel)?;
            (Restored { icount, wall_clock_ns: None }, directory)
        }
        SnapshotCommand::Restore { directory, snapshot, history, at, name, engine } => {
            let options = RestoreOptions { directory, snapshot, histories: history, at, name, engine };
            (restore::restore(&options, &cancel)?, options.directory)
        }
    };
    let spec = directory.join(snapshot::SPEC_FILE);
    let time =
        wall_clock_ns.map(|ns| humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_nanos(ns)).to_string());
    let instant = time.as_ref().map_or_else(|| format!("icount {icount}"), |time| format!("{time} (icount {icount})"));
    let text = format!("saved the state at {instant}; continue it with `pollux run {}`", spec.display());
    global.print(&serde_json::json!({ "icount": icount.0, "time": time, "spec": spec }), text)
}
