//! A VM that is kept one by checkpoints: what `pollux-replica` does around the shipped rules.
//!
//! The toy's state is one part, the end another; that is queued behind releases and before messages, as the node does it.
//!
//! Not here: when a checkpoint may be made, and when it takes the log's place (`pollux-protocol`).

use super::step::{NO_TIME, icount};
use super::toy::Toy;
use super::world::{Side, World};
use pollux_protocol::Strategy;
use pollux_types::{CheckpointPart, Checkpoints, RecordBody};
use std::num::NonZeroU32;
use std::sync::Arc;

/// How often does not matter: they are made whenever they may be.
const STRATEGY: Strategy = Strategy::Checkpoint(Checkpoints { every_ms: NonZeroU32::MAX, cold: false });

impl World {
    /// The live side has a backup from here on, and its log says how they are kept one.
    pub(super) fn tell_strategy(&mut self, host: usize) {
        let at = &mut self.hosts[host];
        if let (true, Side::Live(primary)) = (self.left.by_checkpoints, &mut at.side) {
            let primary = Arc::make_mut(primary);
            primary.admit(icount(at.toy.icount), RecordBody::Control(STRATEGY.control()));
            primary.set_strategy(STRATEGY);
        }
    }

    /// Whether a checkpoint may be made, and would be another one than the last.
    pub(super) fn may_make_checkpoint(&self, host: usize) -> bool {
        let at = &self.hosts[host];
        let may = matches!(&at.side, Side::Live(primary) if primary.may_begin_checkpoint());
        may && !at.drowsy && at.parts.is_empty() && self.left.checkpoints > 0
    }

    /// The machine is held, behind a flush.
    pub(super) fn make_checkpoint(&mut self, host: usize) -> bool {
        let at = &mut self.hosts[host];
        let (now, stands) = (at.now(), icount(at.toy.icount));
        let Side::Live(primary) = &mut at.side else { return false };
        let primary = Arc::make_mut(primary);
        primary.flush(now, stands, NO_TIME);
        primary.admit(stands, RecordBody::Progress);
        primary.flush(now, stands, NO_TIME);
        if primary.begin_checkpoint().is_none() {
            return false;
        }
        self.left.checkpoints -= 1;
        at.parts = vec![CheckpointPart::End, CheckpointPart::Machine(at.toy.to_bytes())];
        self.obey(host);
        true
    }

    /// What there is room for is queued.
    pub(super) fn queue_parts(&mut self, host: usize) {
        let at = &mut self.hosts[host];
        let Side::Live(primary) = &mut at.side else { return at.parts.clear() };
        if !primary.makes_checkpoints() {
            return at.parts.clear();
        }
        while let Some(part) = at.parts.pop_if(|part| primary.has_room_for(part)) {
            Arc::make_mut(primary).queue_part(part);
        }
    }

    /// A backup takes the newest checkpoint, if it has one that it can use.
    pub(super) fn install(&mut self, host: usize) -> bool {
        let at = &mut self.hosts[host];
        let now = at.now();
        let Side::Standby(backup) = &mut at.side else { return false };
        if !self.left.by_checkpoints {
            return false;
        }
        let backup = Arc::make_mut(backup);
        backup.set_warm(self.left.warm);
        let Some(checkpoint) = backup.poll_checkpoint() else { return false };
        at.toy = Toy::from_bytes(&checkpoint.machine);
        at.passed_over = true;
        at.unconfirmed.clear();
        backup.pass_over(checkpoint.lsn);
        backup.handle_executed(now, icount(at.toy.icount), NO_TIME);
        self.obey(host);
        true
    }
}
