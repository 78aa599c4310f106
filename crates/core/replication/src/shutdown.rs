//! Shutdown of the workload on the primary, initiated by the guest or by an operator.
//!
//! Invariants: the workload's final output is released last. The log extends to the logical time (icount) of the exit,
//! so that a replay stops exactly there.
//!
//! `backup_loop` handles the backup's side, and `pollux-arbiter` decides whether the workload may restart.

use crate::host_io::HostIo;
use crate::primary_loop::PrimaryLoop;
use crate::{MAX_DIGEST_PAGES_PER_STEP, NextStep};
use pollux_machine::Replayable;
use pollux_protocol::HostTime;
use pollux_types::{Control, Output, RecordBody};

/// Progress of the shutdown.
#[derive(Debug, Default)]
pub(crate) struct ShutdownState {
    /// An operator has requested a stop.
    stop_requested: bool,
    /// The workload has exited, and its final output is waiting to be released.
    exited: bool,
    /// The log extends to the icount of the exit.
    log_closed: bool,
}

impl ShutdownState {
    /// Creates the state after a takeover, when the workload may have exited or a stop may be pending.
    pub(crate) fn after_takeover(stop_requested: bool, exited: bool) -> Self {
        Self { stop_requested, exited, log_closed: false }
    }

    /// Records an operator's stop request.
    pub(crate) fn request_stop(&mut self) {
        self.stop_requested = true;
    }

    /// Records that the machine has produced its final output.
    pub(crate) fn set_exited(&mut self) {
        self.exited = true;
    }

    pub(crate) fn is_stop_requested(&self) -> bool {
        self.stop_requested
    }

    pub(crate) fn has_exited(&self) -> bool {
        self.exited
    }
}

impl<M: Replayable> PrimaryLoop<M> {
    /// Logs a pending stop request. Returns true if this stopped the workload.
    pub(crate) fn log_stop_request(&mut self, io: &mut impl HostIo) -> bool {
        let stop_requested = core::mem::take(&mut self.shutdown.stop_requested);
        if stop_requested {
            self.suspend(io);
            self.log_and_apply(io, RecordBody::Control(Control::Stop));
            let icount = self.machine.icount();
            self.protocol.hold_output(io.now(), icount, Output::PowerOff { status: 0 });
            // A replay ends at the Stop record, so the log needs no closing record.
            self.shutdown.exited = true;
            self.shutdown.log_closed = true;
        }
        stop_requested
    }

    /// Runs one iteration after the workload has exited: closes the log and releases the remaining outputs.
    pub(crate) fn step_shutdown(&mut self, io: &mut impl HostIo, now: HostTime) -> NextStep {
        if !self.shutdown.log_closed && !self.close_log(io) {
            return NextStep::Continue;
        }
        self.protocol.flush(now, self.machine.icount(), self.machine.time());
        if self.protocol.is_speculating() {
            self.advance_checkpoint(io, now, false);
        }
        match self.process_protocol_effects(io) {
            Some(outcome) => NextStep::Finished(outcome),
            None => self.wait_until(now, [None, None]),
        }
    }

    /// Writes a final record at the current icount, so that a replay reaches the exit. Returns false if the final state
    /// digest needs more hashing.
    fn close_log(&mut self, io: &mut impl HostIo) -> bool {
        if self.digests.interval.is_zero() || self.machine.is_mid_step() || self.machine.is_free_running() {
            self.log_and_apply(io, RecordBody::Progress);
        } else if self.machine.prepare_digest(MAX_DIGEST_PAGES_PER_STEP) {
            self.take_digest(io);
        } else {
            return false;
        }
        self.shutdown.log_closed = true;
        true
    }
}
