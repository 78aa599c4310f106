//! `pollux snapshot`: saves a running workload to a directory, or restores it to an earlier point in time.

use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use anyhow::{Context, Result};
use clap::Subcommand;
use pollux_api::spec::Engine;
use pollux_api::{ByteSize, WorkloadClient};
use pollux_replica::control::termination::Cancellation;
use pollux_replica::history::restore::cluster::ClusterHistory;
use pollux_replica::history::restore::spans::{self, Span};
use pollux_replica::history::restore::{self, RestoreOptions, Restored};
use pollux_replica::history::snapshot::{self, SnapshotOptions};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Subcommand, Debug)]
pub enum SnapshotCommand {
    /// Save a running workload's memory and disks, as of one instant, in a directory on this host
    Create {
        /// The workload
        name: String,
        /// The directory to create
        #[arg(value_name = "DIR")]
        directory: PathBuf,
        /// The bandwidth limit in bytes per second [default: the workload's join-bandwidth]
        #[arg(long, value_name = "SIZE")]
        bandwidth: Option<ByteSize>,
        /// The socket of the primary that has scheduled this snapshot
        #[arg(long, hide = true)]
        socket: Option<PathBuf>,
    },
    /// List snapshots, and the span of time that each can restore with the history
    Ls {
        /// The history directories, and any other directories with snapshots
        #[arg(value_name = "DIR", required_unless_present = "workload")]
        directories: Vec<PathBuf>,
        /// Get the history of this workload from all hosts of the cluster
        #[arg(long, value_name = "NAME", conflicts_with = "name")]
        workload: Option<String>,
        /// Only this workload of those in the directories
        #[arg(long)]
        name: Option<String>,
    },
    /// Reconstruct a workload at any instant after a snapshot, from its history
    Restore {
        /// The directory to create
        #[arg(value_name = "DIR")]
        directory: PathBuf,
        /// A snapshot from before the instant, as `snapshot ls` names it [default: the latest such one in the history]
        #[arg(long, value_name = "DIR")]
        snapshot: Option<PathBuf>,
        /// The history that the replicas have kept since the snapshot; repeat it for several directories
        #[arg(long, value_name = "DIR", required_unless_present = "workload")]
        history: Vec<PathBuf>,
        /// Get the history of this workload from all hosts of the cluster
        #[arg(long, value_name = "NAME", conflicts_with = "name")]
        workload: Option<String>,
        /// The instant: the time on the primary's host, as 2026-01-01T12:00:00Z or @SECONDS since 1970; or an icount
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
        SnapshotCommand::Ls { directories, workload: Some(workload), .. } => {
            return list(&spans::of(ClusterHistory::list(global.daemon()?, &workload, &directories)?.listing), global);
        }
        SnapshotCommand::Ls { directories, name, .. } => {
            return list(&spans::list(&directories, name.as_deref())?, global);
        }
        SnapshotCommand::Create { name, directory, bandwidth, socket } => {
            anyhow::ensure!(
                bandwidth != Some(ByteSize(0)),
                invalid_argument("--bandwidth is 0", "leave it out for no limit")
            );
            let (workload, options) = match socket {
                Some(socket) => (WorkloadClient::for_socket(&socket), SnapshotOptions::loopback()),
                None => (global.workload(&name)?, global.snapshot_options(Some(&name))?),
            };
            let icount = snapshot::create(&workload, &directory, &SnapshotOptions { bandwidth, ..options }, &cancel)?;
            (Restored { icount, wall_clock_ns: None }, directory)
        }
        SnapshotCommand::Restore { directory, snapshot, history, at, workload: Some(name), engine, .. } => {
            let parts = ClusterHistory::list(global.daemon()?, &name, &history)?;
            let snapshot = snapshot.map_or_else(|| spans::latest_snapshot(&parts.listing.snapshots, at), Ok);
            let result = snapshot.and_then(|snapshot| {
                let options =
                    RestoreOptions { directory, snapshot, histories: history, at, name: Some(name.clone()), engine };
                Ok((parts.restore(&options, &cancel)?, options.directory))
            });
            match &*parts.missing_hosts.join(", ") {
                "" => result?,
                hosts => result.context(format!("cannot restore {name} (the history on {hosts} is unavailable)"))?,
            }
        }
        SnapshotCommand::Restore { directory, snapshot, history, at, name, engine, .. } => {
            let snapshot = snapshot
                .map_or_else(|| spans::latest_snapshot(&spans::snapshots(&history, name.as_deref())?, at), Ok)?;
            let options = RestoreOptions { directory, snapshot, histories: history, at, name, engine };
            (restore::restore(&options, &cancel)?, options.directory)
        }
    };
    let spec = directory.join(snapshot::SPEC_FILE);
    let time = wall_clock_ns.map(|ns| pollux_api::format_rfc3339(Duration::from_nanos(ns), 3));
    let instant = time.as_ref().map_or_else(|| format!("icount {icount}"), |time| format!("{time} (icount {icount})"));
    let text = format!("saved the state at {instant}; continue it with `pollux run {}`", spec.display());
    global.print(&serde_json::json!({ "icount": icount.0, "time": time, "spec": spec }), text)
}

fn list(spans: &[Span], global: &GlobalArgs) -> Result<()> {
    let time = |ms| pollux_api::format_rfc3339(Duration::from_millis(ms), 3);
    global.print_table(spans, ["SNAPSHOT", "WORKLOAD", "RESTORES FROM", "UNTIL"], |span| {
        let (from, until) = match (span.until_ms, span.until_icount) {
            (Some(ms), _) if ms >= span.index.time_ms => (time(span.index.time_ms), time(ms)),
            (None, Some(icount)) => (span.index.icount.to_string(), icount.to_string()),
            _ => (time(span.index.time_ms), "the snapshot only".into()),
        };
        let gap = if span.ends_at_gap { ", then a gap" } else { "" };
        [span.snapshot.display().to_string(), span.index.workload.clone(), from, until + gap]
    })
}
