//! `pollux observe`: inspects a guest from outside. Nothing runs in the guest.
//!
//! The target is a running workload, a snapshot, or an instant of a recording. The process enters a sandbox before it
//! parses guest data. It first replays a recording, which needs more than the sandbox allows.

use crate::guest::{Observation, age_ms, watch_settings};
use crate::native_replay;
use crate::remote::{ChunkCache, RemoteView};
use crate::views::{self, View};
use crate::watch::{self, WatchArgs};
use crate::{Options, unsupported};
use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use pollux_api::spec::{Engine, MachineKind};
use pollux_api::{ReplicaStatus, Side, WorkloadClient, paths};
use pollux_machine::CowSnapshot;
use pollux_observer::{CachedKernelInfo, Kernel, KernelInfo, MemoryView, SnapshotView};
use pollux_replica::history::recording;
use pollux_replica::inspect::InspectClient;
use pollux_replica::machine::load::load_vm;
use pollux_sandbox::{Access, Job, Sandbox};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const MAX_CACHE_BYTES: u64 = 1 << 20;

/// The arguments of `pollux observe`.
#[derive(Args, Debug)]
pub struct ObserveArgs {
    /// The name of a running workload, or the path of a snapshot or recording
    target: PathBuf,
    /// Inspect the backup, which does not slow the guest down
    #[arg(long, global = true)]
    backup: bool,
    /// The instant of a recording to inspect [default: its end]
    #[arg(long, value_name = "ICOUNT", global = true)]
    at: Option<u64>,
    /// The execution engine for a recording [default: jit, where the host supports it]
    #[arg(long, global = true)]
    engine: Option<Engine>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    #[command(flatten)]
    View(View),
    /// Check a running workload repeatedly, report crashes, hangs, intrusions and pressure, and react to them
    Watch(WatchArgs),
}

/// The arguments of `pollux top`.
#[derive(Args, Debug)]
pub struct TopArgs {
    /// The workload
    name: String,
    /// Inspect the backup, which does not slow the guest down
    #[arg(long)]
    backup: bool,
}

/// Runs `pollux top`, which is Docker's name for the view `ps` of a running workload.
///
/// Fails if the workload cannot be found or inspected, or if the sandbox cannot be entered.
pub fn top(args: TopArgs, options: &Options) -> Result<u8> {
    show_running(&options.workload(&args.name, args.backup)?, &View::Ps, options.json)
}

/// Leaves this process its open descriptors, and the right to create `output`.
fn confine(output: Option<&Path>) -> Result<()> {
    let mut sandbox = Sandbox::new(if output.is_some() { Job::ObserverWithOutput } else { Job::Observer });
    if let Some(directory) = output.and_then(Path::parent) {
        sandbox.allow(Path::new(".").join(directory), Access::Create);
    }
    sandbox.enter().context("cannot confine the observer")
}

/// Prints a view of a running workload. The process stays in the sandbox.
fn show_running(workload: &WorkloadClient, view: &View, json: bool) -> Result<u8> {
    let status = workload.status()?;
    if status.kind == MachineKind::Native && matches!(view, View::Core { .. }) {
        // Each query to a running workload sees another instant.
        let mut timeline = native_replay::NativeTimeline::of_machine(recording::copy_machine(workload)?);
        timeline.go_to(None)?;
        confine(view.file())?;
        return views::show_native(timeline.machine(), Observation::default(), view, json).map(|()| 0);
    }
    let settings = if matches!(view, View::Check { .. }) { watch_settings(workload)? } else { Default::default() };
    let mut session = InspectClient::observe(workload)?;
    let observation = Observation { age_ms: Some(age_ms(&session.state)), settings };
    if session.is_native() {
        confine(view.file())?;
        return views::show_native(&mut session, observation, view, json).map(|()| 0);
    }
    let mut cache = KernelInfoCache::open_for(workload, &status)?;
    confine(view.file())?;
    let mut chunks = ChunkCache::default();
    let remote = RemoteView::new(session, &mut chunks);
    let result = show(view, json, observation, &remote, &mut cache);
    remote.take_error().and(result)
}

/// Runs `pollux observe`.
///
/// Fails with `Unsupported` if an option or `watch` does not apply to the target, if the target cannot be found, read
/// or inspected, or if the sandbox cannot be entered.
pub fn observe(args: ObserveArgs, options: &Options) -> Result<u8> {
    let path = &args.target;
    let json = options.json;
    let unsupported_error = |cause: &str| unsupported(format!("cannot observe {}: {cause}", path.display()));
    let workload = options.target(path, args.backup)?;
    ensure!(workload.is_some() || !args.backup, unsupported_error("--backup needs a running workload"));
    let wants_primary = matches!(args.command, Command::View(View::Read { primary: true, .. }));
    ensure!(!wants_primary || !args.backup, unsupported_error("--primary and --backup exclude each other"));
    ensure!(!wants_primary || workload.is_some(), unsupported_error("--primary needs a running workload"));
    let is_recording = workload.is_none() && !recording::is_snapshot(path)?;
    ensure!(
        is_recording || (args.at.is_none() && args.engine.is_none()),
        unsupported_error("--at and --engine need a recording")
    );
    match (args.command, workload) {
        (Command::Watch(watch), Some(workload)) => watch::run(watch, &workload, options),
        (Command::Watch(_), None) => Err(unsupported_error("`watch` needs a running workload").into()),
        (Command::View(view @ View::Read { primary: false, .. }), Some(workload)) => {
            let backup = WorkloadClient { side: Side::Backup, ..workload.clone() };
            let has_backup = backup.status().is_ok_and(|status| status.role == pollux_api::Role::Backup);
            show_running(if has_backup { &backup } else { &workload }, &view, json)
        }
        (Command::View(view), Some(workload)) => show_running(&workload, &view, json),
        (Command::View(view), None) if native_replay::is_native(path) => {
            ensure!(args.engine.is_none(), unsupported_error("--engine does not apply to a native workload"));
            let mut timeline = native_replay::NativeTimeline::open(path)?;
            timeline.go_to(args.at)?;
            confine(view.file())?;
            views::show_native(timeline.machine(), Observation::default(), &view, json).map(|()| 0)
        }
        (Command::View(view), None) if is_recording => {
            let mut timeline = recording::timeline(path, 0, args.engine)?;
            recording::seek_to(&mut timeline, args.at)?;
            confine(view.file())?;
            show(
                &view,
                json,
                Observation::default(),
                &SnapshotView::new(timeline.machine()),
                &mut KernelInfoCache::default(),
            )
        }
        (Command::View(view), None) => {
            let mut machine = load_vm(path)?;
            machine.begin_snapshot();
            let machine = machine.inspector().ok_or_else(|| unsupported_error("its memory cannot be read"))?;
            confine(view.file())?;
            show(&view, json, Observation::default(), &SnapshotView::new(machine), &mut KernelInfoCache::default())
        }
    }
}

/// Identifies one boot of a guest: the replica's process ID and start time, and the guest's reboot count.
type BootId = (u32, u64, u64);

fn boot_id(status: &ReplicaStatus) -> BootId {
    (status.pid, status.timeline.started_ns, status.machine.reboots)
}

/// The kernel's symbols and types from an earlier inspection, stored in `NAME.kernel` in the runtime directory. The
/// guest controls this data, so it is used only for the boot that it was read from.
#[derive(Default)]
struct KernelInfoCache {
    file: Option<(File, BootId)>,
    cached_info: Option<CachedKernelInfo>,
}

impl KernelInfoCache {
    /// Opens the cache for a session that has started after `earlier`. Without a cache, an inspection is only slower.
    fn open_for(workload: &WorkloadClient, earlier: &ReplicaStatus) -> Result<Self> {
        let boot = boot_id(earlier);
        // A failover or reboot between the two status queries would attribute the memory snapshot to the wrong boot.
        let is_same_boot = boot_id(&workload.status()?) == boot;
        Ok(is_same_boot.then(|| Self::open(&workload.name, boot)).flatten().unwrap_or_default())
    }

    fn open(name: &str, boot: BootId) -> Option<Self> {
        let path = paths::create_run_dir().ok()?.join(format!("{name}.kernel"));
        let mut options = File::options();
        let mut file = options.read(true).write(true).create(true).truncate(false).mode(0o600).open(path).ok()?;
        let mut text = Vec::new();
        (&mut file).take(MAX_CACHE_BYTES).read_to_end(&mut text).ok()?;
        // The sandbox forbids truncation, so the tail of a longer entry may follow.
        let entry: Option<(BootId, CachedKernelInfo)> =
            serde_json::Deserializer::from_slice(&text).into_iter().next().and_then(Result::ok);
        let cached_info = entry.filter(|(cached, _)| *cached == boot).map(|(_, cached_info)| cached_info);
        Some(Self { file: Some((file, boot)), cached_info })
    }

    fn store(&mut self, cached_info: &CachedKernelInfo) {
        if let Some((file, boot)) = &mut self.file
            && let Ok(text) = serde_json::to_vec(&(boot, cached_info))
        {
            let _ = file.seek(SeekFrom::Start(0)).and_then(|_| file.write_all(&text));
        }
    }
}

fn show(
    view: &View,
    json: bool,
    observation: Observation,
    memory: &dyn MemoryView,
    cache: &mut KernelInfoCache,
) -> Result<u8> {
    let kernel_info = cache.cached_info.as_ref().and_then(|cached_info| KernelInfo::from_cache(cached_info, memory));
    let kernel = match &kernel_info {
        Some(kernel_info) => kernel_info.open_at(memory),
        None => Kernel::open(memory)?,
    };
    views::show(&kernel, observation, view, json)?;
    if kernel.is_complete()
        && let Some(cached_info) = &kernel.info().take_update()
    {
        cache.store(cached_info);
    }
    for warning in kernel.warnings() {
        tracing::warn!("{warning}");
    }
    Ok(0)
}
