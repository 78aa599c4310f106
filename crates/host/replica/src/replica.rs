//! Runs one replica (a workload's primary or backup process), from its start to its exit.
//!
//! ```text
//!  StartAs::Primary ─► starting ─► unprotected ◄── backup lost ── primary ─► handing-over ─► exit
//!                                   ▲ └───── backup joins ──────────▲
//!                                   └─ draining ◄─ claiming ◄─┐
//!  StartAs::Backup ──► waiting ──► joining ──────► backup ────┘
//! ```
//!
//! A backup that has lost its primary asks the shared store to make it primary (claiming), and then replays the rest of
//! its log (draining). After a switchover, the replica that has handed over continues as a backup.
//!
//! Every change of role happens within one call of [`Replica::run`], with the same specification and the same
//! resources.

mod backup;
mod bottleneck;
mod context;
mod primary;
mod run_loop;
mod stall_monitor;
mod volume_growth;

use crate::broker::Broker;
use crate::confinement::{self, RoleFiles};
use crate::exit::ReplicaExit;
use crate::host_settings::HostSettings;
use crate::layer::LayerFile;
use crate::machine;
use anyhow::{Context as _, Result};
use context::ReplicaContext;
use pollux_api::Spec;
use std::path::PathBuf;

/// The role in which a replica starts.
#[derive(Clone, Debug)]
pub enum StartAs {
    /// Boots the workload. With a store it registers as the primary, and backups can join.
    Primary {
        /// Does not run the guest until the first backup has joined, or until an `Unprotect` request.
        await_backup: bool,
        /// See [`pollux_api::LaunchRole::Primary`].
        listen: Option<String>,
    },
    /// Waits for a primary, joins it, and takes over when it fails. Needs a store.
    Backup {
        /// See [`pollux_api::LaunchRole::Backup`].
        listen: String,
    },
    /// Boots the workload without a store, and writes a recording of all its inputs.
    Recorder {
        file: PathBuf,
        /// Also records a state digest at this interval of the machine's logical clock (icount).
        digest_steps: Option<u64>,
    },
}

/// A replica of a workload, on any kind of machine.
#[derive(Debug)]
pub struct Replica {
    spec: Spec,
    role: StartAs,
    host: HostSettings,
    layer: Option<LayerFile>,
    broker: Broker,
}

impl StartAs {
    fn files(&self) -> RoleFiles<'_> {
        match self {
            Self::Primary { listen, .. } => RoleFiles { listen: listen.as_deref(), recording: None },
            Self::Backup { listen } => RoleFiles { listen: Some(listen), recording: None },
            Self::Recorder { file, .. } => RoleFiles { listen: None, recording: Some(file) },
        }
    }
}

impl Replica {
    /// Makes this process a replica, and [confines](confinement) it irreversibly. It must have one thread.
    ///
    /// Fails if `spec` is invalid, if this host cannot run its machine, or if the process cannot be confined.
    pub fn confine(spec: Spec, role: StartAs, host: HostSettings) -> Result<Self> {
        spec.validate().map_err(pollux_api::Error::from)?;
        if matches!(role, StartAs::Recorder { .. }) {
            machine::require_determinism(&spec.machine, "record the workload")?;
        }
        if let Some(state_dir) = &host.state_dir {
            crate::exit::record_aborts_in(state_dir.clone());
        }
        machine::factory(&spec).prepare_process(&spec)?;
        let layer = LayerFile::create(&spec, host.state_dir.as_deref())?;
        let broker = confinement::confine_replica(&spec, &host, role.files())?;
        Ok(Self { spec, role, host, layer, broker })
    }

    /// Runs the replica until the workload exits, the replica is stopped, or another replica has become the primary.
    ///
    /// The call serves the API on `host.socket` and handles SIGINT, SIGTERM and SIGHUP, and its threads live until the
    /// process exits.
    ///
    /// Fails if the replica cannot start or join its primary, or if a recording cannot be finished. Any other end of a
    /// running replica is reported in the [`ReplicaExit`].
    pub fn run(self) -> Result<ReplicaExit> {
        // The broker is dropped last, because it removes the sockets.
        let Self { broker: _broker, spec, role, host, layer } = self;
        let mut context = ReplicaContext::new(spec, host, layer)?;
        let (mut replicator, mut claim) = match &role {
            StartAs::Primary { await_backup, listen } => {
                primary::start(&mut context, *await_backup, listen.as_deref())?
            }
            StartAs::Recorder { file, digest_steps } => (primary::record(&mut context, file, *digest_steps)?, None),
            StartAs::Backup { listen } => match backup::join(&mut context, listen)? {
                Some((replicator, claim)) => (replicator, Some(claim)),
                None => return Ok(ReplicaExit::with_status(0)),
            },
        };
        if let Some(process) = replicator.machine().guest_process() {
            stall_monitor::spawn(process.probe(), &context, claim.clone()).context("cannot spawn the stall monitor")?;
        }
        let (outcome, exit) = context.run(&mut replicator);
        if let Some(claim) = &mut claim {
            claim.retire_after(replicator.role(), &outcome, replicator.status().generation);
        }
        if let StartAs::Recorder { file, .. } = &role {
            let finished = context.io.finish_recording();
            finished.with_context(|| format!("cannot finish the recording {}", file.display()))?;
        }
        context.serve_last_state(&mut replicator, &outcome);
        Ok(exit)
    }
}
