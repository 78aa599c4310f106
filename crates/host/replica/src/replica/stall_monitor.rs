//! The thread that detects a stalled guest process, reports it in the status, and gives the workload up to the other
//! replicas.
//!
//! The replication loop normally keeps running, and is asked to hand over or to leave. It may also be blocked in a
//! request to the guest process. This thread therefore stops the keepalives too, so that the other replicas continue
//! without this one, and then ends the process.
//!
//! Invariant: a replica exits only if it is not needed, so a guest process that resumes can continue as the last copy.

use crate::election::claim::ElectionState;
use crate::exit;
use crate::machine::StallProbe;
use crate::replica::context::ReplicaContext;
use crate::settings::settings;
use crate::status::SharedStatus;
use pollux_api::{Error, ErrorCode, Role};
use pollux_io::events::EventSender;
use pollux_io::link::KeepaliveControl;
use pollux_replication::{Event, HandoverCause};
use pollux_types::Generation;
use std::io;
use std::time::Duration;

/// Stalls are measured in samples, so that a pause of this whole process does not count.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The samples in a second. The status shows a stall of this length, and the store is checked at this interval.
const SAMPLES_PER_SECOND: u64 = 4;

struct StallMonitor {
    probe: Box<dyn StallProbe>,
    status: SharedStatus,
    events: EventSender,
    keepalives: KeepaliveControl,
    claim: Option<ElectionState>,
    /// The stall timeout in samples.
    timeout_samples: u64,
}

/// Starts the thread, which runs until the process exits.
pub(crate) fn spawn(
    probe: Box<dyn StallProbe>,
    context: &ReplicaContext,
    claim: Option<ElectionState>,
) -> io::Result<()> {
    let timeout_samples = settings(&context.spec).protocol.stall_timeout.div_duration_f64(SAMPLE_INTERVAL) as u64;
    let status = context.io.status.clone();
    let events = context.io.sender();
    let keepalives = context.io.links.keepalive_control();
    let monitor = StallMonitor { probe, status, events, keepalives, claim, timeout_samples };
    std::thread::Builder::new().name("stall-monitor".into()).spawn(move || monitor.run()).map(drop)
}

impl StallMonitor {
    fn run(mut self) {
        let mut samples = 0;
        loop {
            std::thread::sleep(SAMPLE_INTERVAL);
            samples = if self.probe.poll_stalled() { samples + 1 } else { 0 };
            let is_stalled = samples >= SAMPLES_PER_SECOND;
            let was_stalled = std::mem::replace(&mut self.status.lock().machine.stalled, is_stalled);
            match (was_stalled, is_stalled) {
                (false, true) => tracing::error!("the guest process is stopped, frozen or blocked"),
                (true, false) => {
                    tracing::info!("the guest process runs again");
                    self.keepalives.set_muted(false);
                }
                _ => {}
            }
            if is_stalled && samples.is_multiple_of(SAMPLES_PER_SECOND) {
                self.handle_stall(samples);
            }
        }
    }

    fn handle_stall(&mut self, samples: u64) {
        let status = self.status.report();
        // A backup leaves earlier, so that a primary does not hand over to one that has been stalled for as long.
        let is_backup_overdue = samples >= self.timeout_samples * 3 / 4;
        let should_give_up = match status.role {
            // A failover would resume a paused guest.
            Role::Primary => samples >= self.timeout_samples && !status.paused,
            Role::Backup => is_backup_overdue,
            Role::Joining if is_backup_overdue => self.exit(),
            _ => false,
        };
        if self.claim.as_mut().is_some_and(|claim| claim.is_superseded(Generation(status.generation))) {
            self.exit();
        }
        if should_give_up {
            self.keepalives.set_muted(true);
            let _ = self.events.send(Event::HandOver(HandoverCause::Stalled));
        }
    }

    fn exit(&self) -> ! {
        self.probe.kill();
        let message = "the guest process makes no progress; the workload continues without this replica";
        exit::abort(exit::HALTED, Error::new(ErrorCode::Failed, message))
    }
}
