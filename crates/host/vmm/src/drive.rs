//! The loop of the guest's thread: one step of the node, then a bounded share of each background job.

use crate::copying::Copying;
use crate::history::Journal;
use crate::inspect::Inspector;
use crate::machine::AnyMachine;
use crate::orbit::Orbits;
use crate::ports::HostPorts;
use crate::settings;
use pollux_api::{CheckpointStats, DeviceStats, Latency, OutputStats, ProtectionState};
use pollux_io::clock;
use pollux_io::rate::Rate;
use pollux_protocol::{HoldSummary, Role, Strategy};
use pollux_replica::{HostTime, Next, Node, Outcome};
use pollux_types::Checkpoints;

/// An iteration takes well below a millisecond; one that takes this long is logged.
const STALL_NS: u64 = 100_000_000;
/// How often the status is updated.
const STATUS_INTERVAL_NS: u64 = 100_000_000;

/// The jobs that run between two steps. The machine has one frozen image, which goes to a copy first, then to an
/// inspection, then to the history.
pub(crate) struct Driver {
    pub(crate) copying: Copying,
    pub(crate) inspector: Inspector,
    pub(crate) history: Option<Journal>,
    pub(crate) orbits: Option<Orbits<AnyMachine>>,
}

impl Driver {
    /// Runs `node` until it finishes.
    pub(crate) fn run(&mut self, node: &mut Node<AnyMachine>, ports: &mut HostPorts) -> Outcome {
        let Self { copying, inspector, history, orbits } = self;
        let (mut status_at, mut stalls) = (0, Rate::default());
        loop {
            let before = clock::now().0;
            ports.begin_turn(matches!(node, Node::Live(_)));
            let next = node.step(ports);
            if let Some(orbits) = orbits {
                orbits.work(node, ports);
            }
            let copy_at = copying.work(node, ports);
            let is_image_taken = copying.is_at_work() || inspector.is_taken();
            let history_at = history.as_mut().map(|history| history.work(node, ports, is_image_taken));
            let is_copied = copying.is_at_work() || history.as_ref().is_some_and(Journal::is_at_work);
            let inspect_at = inspector.work(node, is_copied);
            let now = clock::now().0;
            if now - before > STALL_NS
                && let Some(suppressed) = stalls.take()
            {
                let ms = (now - before) / 1_000_000;
                tracing::warn!(
                    ms,
                    suppressed,
                    "this host has stalled the guest; the peer may suspect a failure"
                );
            }
            if now >= status_at {
                status_at = now + STATUS_INTERVAL_NS;
                update_status(node, ports);
            }
            match next {
                Next::Again => {}
                Next::WaitUntil(at) => {
                    let deadlines = [copy_at, inspect_at, history_at, Some(HostTime(status_at))];
                    ports.wait(deadlines.into_iter().flatten().fold(at, HostTime::min));
                }
                Next::Finished(outcome) => {
                    update_status(node, ports);
                    ports.close(!matches!(outcome, Outcome::Halted(_)));
                    if let Some(history) = history {
                        history.end(node.machine().icount(), ports);
                    }
                    return outcome;
                }
            }
        }
    }
}

fn latency(summary: HoldSummary) -> Latency {
    Latency { p50_ns: summary.p50_ns, p99_ns: summary.p99_ns, max_ns: summary.max_ns }
}

fn update_status(node: &mut Node<AnyMachine>, ports: &mut HostPorts) {
    let (report, strategy, checkpoints) = (node.report(), node.strategy(), node.checkpoints());
    if matches!(strategy, Strategy::Checkpoint(Checkpoints { cold: true, .. }))
        && report.state == Role::Backup
    {
        ports.rest(report.acked);
    }
    let (icount, time) = (node.machine().icount(), node.machine().time());
    let (nets_down, disks_hung) = (ports.nets_down(), ports.disks_hung());
    let devices = DeviceStats { packets_dropped: ports.packets_dropped(), nets_down, disks_hung };
    let mut status = ports.status.lock();
    (status.role, status.generation) = (settings::role(report.state), report.generation.0);
    if status.role.is_paired() {
        status.protection = ProtectionState::Protected;
    }
    status.paused = node.is_paused();
    (status.strategy, status.checkpointing) = (settings::from_protocol(strategy), !strategy.executes());
    let (count, bytes, pause) = (checkpoints.count, checkpoints.bytes, latency(checkpoints.pauses));
    status.checkpoints = CheckpointStats { count, bytes, pause };
    (status.machine.icount, status.machine.time_ns) = (icount.0, time.0);
    status.machine.steps_per_s = node.steps_per_s();
    let log = &mut status.log;
    (log.lsn, log.acked, log.sent_bytes) = (report.lsn.0, report.acked.0, ports.sent_bytes());
    (log.lag_ns, log.lag_max_ns) = (report.lag_ns, log.lag_max_ns.max(report.lag_ns));
    log.share_permille = report.share_permille;
    status.outputs =
        OutputStats { held: report.held as u64, released: report.released, hold: latency(report.hold) };
    status.devices = devices;
}
