//! Replays a batch of a native workload's records in one run.
//!
//! Each run wakes the guest's process and then this thread, which costs as much as a small request does. The backup
//! therefore hands the machine the inputs of many runs at once, each with its icount.
//!
//! Invariants: a batch ends before a record that needs this thread, such as a digest or the completion of a read. An
//! output hash and an output barrier are skipped only if the log has a later one, which covers the same outputs. The
//! record after a batch stays in the log until the machine has reached it, so a takeover waits for the batch.

use crate::backup_loop::BackupLoop;
use crate::disks::DiskMode;
use crate::host_io::HostIo;
use pollux_machine::Replayable;
use pollux_protocol::record_buffer_bytes;
use pollux_types::{DiskStatus, Icount, Input, Record, RecordBody};

/// A batch is chosen from this many records, and from this many bytes of them. A run that ends early sends the
/// remaining inputs again.
const MAX_RECORDS: usize = 256;
const MAX_BYTES: u64 = 256 << 10;

/// Returns the icount before which all of `records` can be in a batch. It is that of one of them, or 0.
fn batch_end<'a>(records: impl Iterator<Item = &'a Record>, can_schedule: impl Fn(&Input) -> bool) -> Icount {
    let mut first_excluded = Icount(u64::MAX);
    let mut last_hash = Icount(0);
    let mut last_barrier = Icount(0);
    let mut bytes = 0;
    for record in records.take(MAX_RECORDS) {
        match &record.body {
            RecordBody::OutputHash(_) => last_hash = record.icount,
            RecordBody::OutputBarrier => last_barrier = record.icount,
            RecordBody::Progress | RecordBody::WallClock { .. } => {}
            RecordBody::Input(input) if can_schedule(input) => {}
            _ => first_excluded = first_excluded.min(record.icount),
        }
        bytes += record_buffer_bytes(record);
        if bytes > MAX_BYTES {
            break;
        }
    }
    first_excluded.min(last_hash).min(last_barrier)
}

impl<M: Replayable> BackupLoop<M> {
    /// Removes a batch from the log, and schedules its inputs. The next record must be after the machine's icount.
    pub(crate) fn schedule_batch(&mut self, io: &mut impl HostIo) {
        // A snapshot has to wait for the end of a batch, so a running one is not extended.
        if self.machine.is_mid_step() || !self.protocol.strategy().backup_executes() {
            return;
        }
        let Some(scheduler) = self.machine.input_scheduler() else { return };
        let can_schedule = |input: &Input| match input {
            Input::DiskDone { slot, .. } if self.disks.mode(*slot) == DiskMode::Shared => false,
            Input::DiskDone { status, .. } if *status != DiskStatus::Ok => false,
            _ => scheduler.can_schedule(input),
        };
        let end = batch_end(self.protocol.unexecuted_records(), can_schedule);
        while self.protocol.next_record().is_some_and(|record| record.icount < end)
            && let Some(record) = self.protocol.pop_record()
        {
            if !matches!(record.body, RecordBody::OutputBarrier | RecordBody::Progress) {
                io.append_to_recording(&record, None);
            }
            if let Some(success) = self.disks.logged_success(&record) {
                self.disk_queue.push_success(success);
            }
            if let RecordBody::Input(input) = record.body {
                scheduler.schedule(record.icount, input);
            }
        }
        self.report_disk_position();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;
    use pollux_types::{Digest, Lsn, OutputHash};

    /// The n-th word of `log` has the records at icount n: `p`acket, power `k`ey, `h`ash, `b`arrier and `d`igest.
    fn end_of(log: &str) -> u64 {
        let mut records = Vec::new();
        for (icount, word) in (1..).zip(log.split(' ')) {
            for letter in word.chars() {
                let body = match letter {
                    'p' => RecordBody::Input(Input::Packet { slot: 0, frame: alloc::vec![0; 60] }),
                    'k' => RecordBody::Input(Input::PowerButton),
                    'h' => RecordBody::OutputHash(OutputHash::default()),
                    'b' => RecordBody::OutputBarrier,
                    _ => RecordBody::Digest(Digest::default()),
                };
                records.push(Record { lsn: Lsn(0), icount: Icount(icount), body });
            }
        }
        batch_end(records.iter(), |input| matches!(input, Input::Packet { .. })).0
    }

    #[test]
    fn batch_ends_before_the_last_hash_the_last_barrier_and_any_other_record() {
        assert_eq!(end_of("hbp hbp hbp p"), 3);
        assert_eq!(end_of("hbp hbp hp h"), 2, "no later barrier would cover the outputs");
        assert_eq!(end_of("hbp hbp bp b"), 2, "no later hash would verify the outputs");
        assert_eq!(end_of("hbp hbd hbp hb"), 2);
        assert_eq!(end_of("hbp hbp k hb"), 3);
        assert_eq!(end_of("p p p"), 0);
        assert!(end_of(&"hbp ".repeat(1000)) <= MAX_RECORDS as u64);
    }
}
