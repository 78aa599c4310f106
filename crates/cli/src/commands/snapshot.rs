//! `pollux snapshot`: saves a running workload to a directory, or restores a VM to an earlier point in time.

use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use anyhow::Result;
use clap::Subcommand;
use pollux_api::ByteSize;
use pollux_api::spec::Engine;
use pollux_vmm::restore::{self, RestoreOptions};
use pollux_vmm::snapshot::{self, SnapshotOptions};
use pollux_vmm::termination::Cancellation;
use std::path::PathBuf;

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
    /// Reconstruct a VM at any instant after a snapshot, from its history
    Restore {
        /// The directory to create
        #[arg(value_name = "DIR")]
        directory: PathBuf,
        /// A snapshot from before the instant
        #[arg(long, value_name = "DIR")]
        snapshot: PathBuf,
        /// The history that a replica has kept since the snapshot
        #[arg(long, value_name = "DIR")]
        history: PathBuf,
        /// The instant: an icount, or the guest's time as @SECONDS since 1970
        #[arg(long, value_name = "INSTANT")]
        at: restore::RestorePoint,
        /// The VM, if the history has recordings of several
        #[arg(long)]
        name: Option<String>,
        /// The execution engine [default: jit where supported]
        #[arg(long)]
        engine: Option<Engine>,
    },
}

pub fn run(command: SnapshotCommand, global: &GlobalArgs) -> Result<()> {
    let cancel = Cancellation::on_signals()?;
    let (icount, directory) = match command {
        SnapshotCommand::Create { name, directory, bandwidth } => {
            anyhow::ensure!(
                bandwidth != Some(ByteSize(0)),
                invalid_argument("--bandwidth is 0", "leave it out for no limit")
            );
            let options = SnapshotOptions { bandwidth, ..global.snapshot_options(Some(&name))? };
            (snapshot::create(&global.workload(&name)?, &directory, &options, &cancel)?, directory)
        }
        SnapshotCommand::Restore { directory, snapshot, history, at, name, engine } => {
            let options = RestoreOptions { directory, snapshot, history, at, name, engine };
            (restore::restore(&options, &cancel)?, options.directory)
        }
    };
    let spec = directory.join(snapshot::SPEC_FILE);
    let text = format!("saved the state at icount {icount}; continue it with `pollux run {}`", spec.display());
    global.print(&serde_json::json!({ "icount": icount.0, "spec": spec }), text)
}
