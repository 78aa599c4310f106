//! The lockstep strategy (Scales et al. 2010): the backup replays the log continuously, and events are delivered at any
//! instruction. Outputs wait for the backup, but the workload does not. Section numbers below refer to the paper.

use pollux_types::{Icount, Record, RecordBody};

/// Any icount (logical time) is allowed, because the log records it and the backup stops exactly there.
pub(super) fn can_deliver_at(_icount: Icount) -> bool {
    true
}

/// There is no limit: the next event is delivered wherever the machine stops.
pub(super) fn run_limit(_icount: Icount, until: Icount) -> Icount {
    until
}

/// Outputs wait until the backup has acknowledged a barrier record written after them (2.2). Without the barrier, a
/// backup could take over before an output, receive a new event there and produce a different output.
pub(super) fn barrier_record(_icount: Icount) -> Option<RecordBody> {
    Some(RecordBody::OutputBarrier)
}

/// The backup acknowledges on receipt, not on execution (2.1), and immediately if the records contain an output
/// barrier.
pub(super) fn needs_immediate_ack(received: &[Record]) -> bool {
    received.iter().any(|record| matches!(record.body, RecordBody::OutputBarrier))
}

/// The backup follows the primary closely, which keeps failover short.
pub(super) fn backup_executes() -> bool {
    true
}

/// The backup must replay the entire log, including the last output barrier, before it takes over (2.2).
pub(super) fn may_take_over(unexecuted: usize) -> bool {
    unexecuted == 0
}

#[cfg(test)]
mod tests {
    use crate::Strategy::Lockstep;
    use pollux_types::{Icount, Lsn, Record, RecordBody};

    #[test]
    fn events_are_delivered_at_any_icount() {
        for icount in [0, 1, 4095, 1 << 40].map(Icount) {
            assert!(Lockstep.can_deliver_at(icount));
            assert_eq!(Lockstep.run_limit(icount, icount.after(777)), icount.after(777));
        }
    }

    #[test]
    fn output_barrier_needs_immediate_ack() {
        assert_eq!(Lockstep.barrier_record(Icount(5)), Some(RecordBody::OutputBarrier));
        let log = |bodies: &[RecordBody]| {
            let record = |body: &RecordBody| Record { lsn: Lsn(1), icount: Icount(5), body: body.clone() };
            bodies.iter().map(record).collect::<alloc::vec::Vec<_>>()
        };
        assert!(!Lockstep.needs_immediate_ack(&log(&[RecordBody::Progress])));
        assert!(Lockstep.needs_immediate_ack(&log(&[RecordBody::OutputBarrier, RecordBody::Progress])));
    }

    #[test]
    fn backup_executes_and_takes_over_with_empty_log() {
        assert!(Lockstep.backup_executes());
        assert!(Lockstep.may_take_over(0) && !Lockstep.may_take_over(1));
    }
}
