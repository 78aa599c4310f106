//! The main loop of the guest's thread: one step of the replication loop, then a bounded amount of work for
//! each background job.

use super::bottleneck::{BottleneckDetector, Sample};
use super::volume_growth::VolumeGrowth;
use crate::control::sessions::GuestSessions;
use crate::election::probe::StoreProbe;
use crate::history::HistoryWriter;
use crate::host_io::SystemIo;
use crate::inspect::Inspector;
use crate::join::machine_copy::MachineCopier;
use crate::machine::AnyMachine;
use crate::orbit::Orbits;
use crate::runner_upgrade::RunnerUpgrades;
use crate::settings;
use pollux_api::{
    CheckpointStats, DeviceStats, Histogram, Latency, OutputStats, ProtectionState, ResourceUsage, SlowBackup,
};
use pollux_io::clock;
use pollux_io::net::NetPort;
use pollux_io::rate::RateLimiter;
use pollux_machine::LogReaders;
use pollux_protocol::{BackupPace, HoldSummary, Role, Strategy};
use pollux_replication::{HostTime, NextStep, Outcome, Replicator};
use pollux_storage::scrub::Scrubber;
use pollux_types::{CheckpointConfig, nanos};

/// An iteration normally takes well under a millisecond. One that exceeds this threshold is logged, but
/// not as a warning, because keepalives continue meanwhile.
const STALL_NS: u64 = 100_000_000;
/// How often the status is updated.
const STATUS_INTERVAL_NS: u64 = 100_000_000;
/// How long an update waits for an iteration that happens anyway, such as that of a heartbeat.
const STATUS_DELAY_NS: u64 = 60_000_000;

/// The jobs that run between two iterations. A machine has only one copy-on-write snapshot; a machine copy has priority
/// for it, then an inspection, then the history.
pub(crate) struct RunLoop {
    pub(crate) copier: MachineCopier,
    pub(crate) inspector: Inspector,
    pub(crate) history: Option<HistoryWriter>,
    pub(crate) orbits: Option<Orbits<AnyMachine>>,
    pub(crate) growth: VolumeGrowth,
    pub(crate) upgrades: RunnerUpgrades,
    pub(crate) sessions: GuestSessions,
}

impl RunLoop {
    /// Runs `replicator` until it finishes.
    pub(crate) fn run(&mut self, replicator: &mut Replicator<AnyMachine>, io: &mut SystemIo) -> Outcome {
        let Self { copier, inspector, history, orbits, growth, upgrades, sessions } = self;
        let mut status_at = 0;
        let mut detector = BottleneckDetector::default();
        let mut stall_log_limiter = RateLimiter::default();
        // A program may ask for the free space of its root file system at once.
        poll_growth(growth, replicator, io);
        loop {
            let iteration_start = clock::now().0;
            let is_primary = matches!(replicator, Replicator::Primary(_));
            io.begin_iteration(is_primary);
            let readers = log_readers(replicator, io);
            let has_work = match replicator.machine().guest_process() {
                Some(process) => process.poll_host(io, readers),
                None => false,
            };
            let next = replicator.step(io);
            if is_primary && matches!(replicator, Replicator::Backup(_)) {
                sessions.end_all();
            }
            io.links.set_monitored(|peer| replicator.is_monitored_by(peer));
            if let Some(orbits) = orbits {
                orbits.poll(replicator, io);
            }
            poll_growth(growth, replicator, io);
            let has_upgrade = upgrades.poll(replicator, &io.status);
            let copy_at = copier.poll(replicator, io);
            inspector.track(replicator, HostTime(io.heard_ns), copier.is_active());
            let is_snapshot_busy = copier.is_active() || inspector.is_active();
            let history_at = history.as_mut().map(|history| history.poll(replicator, io, is_snapshot_busy));
            let is_snapshot_needed = copier.is_active() || history.as_ref().is_some_and(HistoryWriter::is_active);
            let inspect_at = inspector.poll(replicator, is_snapshot_needed);
            let now = clock::now().0;
            if now - iteration_start > STALL_NS
                && let Some(suppressed) = stall_log_limiter.try_acquire()
            {
                let ms = (now - iteration_start) / 1_000_000;
                tracing::info!(ms, suppressed, "the replication loop was delayed, and so were the guest's outputs");
            }
            if now >= status_at {
                status_at = now + STATUS_INTERVAL_NS;
                update_status(replicator, io, &mut detector);
            }
            match next {
                NextStep::Continue => {}
                NextStep::WaitUntil(_) if has_work || has_upgrade => {}
                NextStep::WaitUntil(at) => {
                    let deadlines = [copy_at, inspect_at, history_at, Some(HostTime(status_at + STATUS_DELAY_NS))];
                    io.wait(deadlines.into_iter().flatten().fold(at, HostTime::min));
                }
                NextStep::Finished(outcome) => {
                    update_status(replicator, io, &mut detector);
                    io.close(!matches!(outcome, Outcome::Halted(_)));
                    if let Some(history) = history {
                        history.close(replicator.machine().icount(), io);
                    }
                    return outcome;
                }
            }
        }
    }
}

fn poll_growth(growth: &mut VolumeGrowth, replicator: &mut Replicator<AnyMachine>, io: &SystemIo) {
    if !matches!(replicator, Replicator::Primary(_)) {
        return growth.reset();
    }
    let machine = replicator.machine();
    let Some(request) = machine.guest_process().map(|process| process.growth_request()) else { return };
    let image_bytes = |slot| machine.layout().disks.iter().find(|disk| disk.slot == slot).map_or(0, |disk| disk.bytes);
    growth.poll(request, image_bytes, io);
}

/// Returns what replays the log of a primary, or `None` on a backup.
fn log_readers(replicator: &Replicator<AnyMachine>, io: &SystemIo) -> Option<LogReaders> {
    let is_recorded = io.recorders.current.is_some() || io.recorders.next.is_some();
    matches!(replicator, Replicator::Primary(_)).then(|| match replicator.backups().is_empty() {
        _ if replicator.strategy().is_speculative() => LogReaders::None,
        false if replicator.strategy().backup_executes() => LogReaders::Backup,
        false => LogReaders::Deferred,
        true if is_recorded || replicator.join_backlog_bytes().is_some() => LogReaders::Deferred,
        true => LogReaders::None,
    })
}

fn latency(summary: HoldSummary) -> Latency {
    Latency { p50_ns: summary.p50_ns, p99_ns: summary.p99_ns, max_ns: summary.max_ns }
}

fn histogram(summary: &HoldSummary) -> Histogram {
    let mut histogram = Histogram { sum_ns: summary.sum_ns, ..Histogram::default() };
    for (exponent, count) in (3..).zip(summary.octaves) {
        histogram.count(1 << exponent, count);
    }
    histogram
}

/// Leaves out the memory of a VM, which is measured on request.
fn measure_usage(guest: ResourceUsage, io: &SystemIo) -> ResourceUsage {
    let cpu_ns = guest.cpu_ns + clock::process_cpu_time_ns();
    ResourceUsage {
        at_ns: clock::now().0,
        cpu_ns,
        memory_bytes: guest.memory_bytes,
        threads: guest.threads,
        ..io.traffic
    }
}

fn slow_backups(replicator: &Replicator<AnyMachine>, io: &SystemIo) -> Vec<SlowBackup> {
    let mut slow_backups = Vec::new();
    for (peer, pace) in replicator.slow_backups() {
        let pace = match pace {
            BackupPace::Limiting => pollux_api::BackupPace::Limiting,
            BackupPace::Behind => pollux_api::BackupPace::Behind,
        };
        let backup = io.status.backups().into_iter().find(|(id, _)| *id == peer);
        slow_backups.extend(backup.map(|(_, address)| SlowBackup { address, pace }));
    }
    slow_backups
}

fn update_status(replicator: &mut Replicator<AnyMachine>, io: &mut SystemIo, detector: &mut BottleneckDetector) {
    let report = replicator.status();
    let strategy = replicator.strategy();
    let checkpoints = replicator.checkpoint_stats();
    let hold_times = replicator.hold_times();
    if matches!(strategy, Strategy::Checkpoint(CheckpointConfig { cold: true, .. })) && report.role == Role::Backup {
        io.page_out(report.acked);
    }
    let icount = replicator.machine().icount();
    let time = replicator.machine().time();
    let containers = replicator.machine().guest_process().map(|process| process.containers()).unwrap_or_default();
    let runner = replicator.machine().guest_process().map(|process| process.runner_digest());
    let limits_reached =
        replicator.machine().guest_process().map(|process| process.limits_reached()).unwrap_or_default();
    let nets_down = io.nets_down();
    let disks_hung = io.hung_disks();
    let net_faults = io.net_ports().filter_map(NetPort::fault).collect();
    let hook_error = io.net_ports().find_map(NetPort::hook_error);
    let address_error = io.net_ports().find_map(NetPort::address_error);
    let damaged_files = io.scrubber.as_ref().map(Scrubber::damaged_files).unwrap_or_default();
    let repaired_blocks = io.scrubber.as_ref().map_or(0, Scrubber::repaired_blocks);
    let devices = DeviceStats {
        packets_dropped: io.packets_dropped(),
        nets_down,
        net_faults,
        hook_error,
        address_error,
        disks_hung,
        damaged_files,
        repaired_blocks,
    };
    let store_fault = io.join.probe().and_then(StoreProbe::fault);
    let guest_usage = replicator.machine().guest_process().map(|process| process.usage()).unwrap_or_default();
    let usage = measure_usage(guest_usage, io);
    let is_primary = matches!(replicator, Replicator::Primary(_));
    let bottleneck = match replicator.machine().guest_process() {
        Some(process) if is_primary => detector.handle_sample(Sample {
            at_ns: usage.at_ns,
            is_parallel: process.has_parallel_threads(),
            guest_cpu_ns: guest_usage.cpu_ns,
            delay_ns: hold_times.sum_ns.saturating_add(checkpoints.pauses.sum_ns),
            is_contended: process.is_computation_contended(),
        }),
        _ => None,
    };
    let slow_backups = slow_backups(replicator, io);
    io.status.set_guest_state(replicator.guest_state());
    let mut status = io.status.lock();
    status.slow_backups = slow_backups;
    if let Some(join) = &mut status.join {
        crate::join::progress::update(replicator, join);
    }
    for limit in limits_reached.keys().filter(|limit| is_primary && !status.limits_reached.contains_key(*limit)) {
        tracing::warn!("the workload has reached its limit \"{limit}\"; see Limits in the reference");
    }
    status.limits_reached = limits_reached;
    status.usage = usage;
    status.bottleneck = bottleneck;
    status.store_fault = store_fault;
    status.role = settings::role(report.role);
    status.generation = report.generation.0;
    if status.role.is_paired() {
        status.protection = ProtectionState::Protected;
    }
    status.paused = replicator.is_paused();
    let uses_temporary_remus = strategy == Strategy::TemporaryRemus;
    if is_primary && uses_temporary_remus && !status.uses_temporary_remus {
        tracing::info!("using checkpoints, because a replay cannot preempt a computation");
    } else if is_primary && !uses_temporary_remus && status.uses_temporary_remus {
        tracing::info!("using the strategy {strategy} again");
    }
    status.uses_temporary_remus = uses_temporary_remus;
    let strategy = settings::from_protocol(replicator.lasting_strategy());
    if status.strategy != strategy {
        status.log.diverged_backups = 0;
    }
    status.strategy = strategy;
    let count = checkpoints.count;
    let bytes = checkpoints.bytes;
    let pause = latency(checkpoints.pauses);
    status.checkpoints = CheckpointStats { count, bytes, pause, paused_ns: checkpoints.pauses.sum_ns };
    status.machine.icount = icount.0;
    status.machine.time_ns = time.0;
    status.machine.steps_per_s = replicator.steps_per_s();
    let is_protected_primary = status.role == pollux_api::Role::Primary;
    let log = &mut status.log;
    log.lsn = report.lsn.0;
    log.acked = report.acked.0;
    log.sent_bytes = io.sent_bytes();
    log.lag_ns = nanos(report.lag);
    log.lag_max_ns = log.lag_max_ns.max(nanos(report.lag));
    log.share_permille = report.share_permille;
    if is_protected_primary {
        log.lag_histogram.observe(nanos(report.lag));
    }
    status.outputs = OutputStats {
        held: report.held_outputs as u64,
        released: report.released_outputs,
        hold: latency(hold_times),
        hold_histogram: histogram(&hold_times),
    };
    status.containers = containers;
    status.runner = runner;
    status.devices = devices;
}
