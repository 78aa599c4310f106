//! Joins of a workload with steady input, over a link with a limited rate. Sizes are a sixteenth of the real ones.

use pollux_protocol::*;
use pollux_types::*;
use std::collections::VecDeque;
use std::time::Duration;

const MIB: u64 = (1 << 20) / 16;
const MS: u64 = 1_000_000;
const BUDGET_BYTES: u64 = 512 * MIB;
const FRAME_BYTES: u64 = MIB / 16;
const TICK_MS: u64 = 5;
const BACKUP: PeerId = PeerId(5);

#[derive(Clone, Copy, Debug)]
struct Scenario {
    memory_mib: u64,
    input_mib_per_s: u64,
    link_mib_per_s: u64,
    has_estimate: bool,
}

#[derive(Debug, Default)]
struct Outcome {
    duration_ms: u64,
    input_bytes: u64,
    max_backlog_bytes: u64,
    was_limited: bool,
    /// The end of the join, according to the estimate after one second of the catch-up.
    expected_ms: Option<u64>,
}

fn joining_primary() -> Primary {
    let config =
        ProtocolConfig { join_log_budget_bytes: BUDGET_BYTES, send_window_bytes: 64 * MIB, ..Default::default() };
    let mut primary = Primary::new_unprotected(config, Generation(1), HostTime(0), Lsn(1));
    primary.begin_join(HostTime(0)).expect("a backup can join");
    primary
}

fn packet(bytes: u64) -> RecordBody {
    RecordBody::Input(Input::Packet { slot: 0, frame: vec![0; bytes as usize] })
}

/// A link to a backup that executes each record on receipt. A record's icount is its time.
#[derive(Default)]
struct Link {
    queue: VecDeque<Record>,
    capacity_bytes: u64,
    received: Lsn,
    icount: Icount,
}

impl Link {
    /// Carries `bytes`, and returns the acknowledgement.
    fn carry(&mut self, bytes: u64) -> Message {
        self.capacity_bytes += bytes;
        while let Some(record) = self.queue.front()
            && record_buffer_bytes(record) <= self.capacity_bytes
        {
            self.capacity_bytes -= record_buffer_bytes(record);
            self.received = record.lsn;
            self.icount = record.icount;
            self.queue.pop_front();
        }
        let Self { received, icount, .. } = *self;
        let time = VirtTime(icount.0);
        Message::Ack { generation: Generation(1), received, executed: received, icount, time, buffered_bytes: 0 }
    }
}

fn join(scenario: Scenario) -> Outcome {
    let mut primary = joining_primary();
    let mut link = Link::default();
    let mut outcome = Outcome::default();
    let copy_ms = scenario.memory_mib * 1000 / scenario.link_mib_per_s;
    let ready_ms = (copy_ms + copy_ms / 10).next_multiple_of(TICK_MS);
    let mut offered_bytes = 0;
    let mut icount = Icount(0);
    for ms in (0..3_600_000).step_by(TICK_MS as usize) {
        let now = HostTime(ms * MS);
        primary.handle_tick(now);
        primary.set_copy_time_left(scenario.has_estimate.then(|| Duration::from_millis(copy_ms.saturating_sub(ms))));
        if ms == ready_ms {
            primary.handle_joining_backup_ready(now, BACKUP);
        } else if ms > ready_ms {
            primary.handle_message(now, BACKUP, link.carry(scenario.link_mib_per_s * MIB * TICK_MS / 1000));
        }
        // The client's window is limited.
        offered_bytes = (offered_bytes + scenario.input_mib_per_s * MIB * TICK_MS / 1000).min(8 * MIB);
        if primary.join_wait_end(now).is_none() {
            icount = Icount(now.0);
            let frames = primary.input_burst_bytes().div_ceil(FRAME_BYTES).min(offered_bytes / FRAME_BYTES);
            for _ in 0..frames {
                primary.append_record(icount, packet(FRAME_BYTES));
            }
            offered_bytes -= frames * FRAME_BYTES;
            outcome.input_bytes += frames * FRAME_BYTES;
        }
        assert!(now.0 - icount.0 <= 300 * MS, "{scenario:?}: the workload waits for too long");
        primary.flush(now, icount, VirtTime(icount.0));
        while let Some((_, message)) = primary.poll_message() {
            if let Message::Records { records, .. } = message {
                link.queue.extend(records);
            }
        }
        if let Some(command) = primary.poll_command() {
            assert_eq!(command, PrimaryCommand::Joined(BACKUP), "{scenario:?} at {ms} ms");
            return Outcome { duration_ms: ms, ..outcome };
        }
        let status = primary.join_log_status(now).expect("the join continues");
        outcome.max_backlog_bytes = outcome.max_backlog_bytes.max(status.backlog_bytes);
        outcome.was_limited |= status.limit_bytes_per_s.is_some() && status.is_link_bound;
        if ms == ready_ms + 1000 {
            outcome.expected_ms = status.time_left.map(|left| ms + left.as_millis() as u64);
        }
    }
    panic!("{scenario:?} does not end: {outcome:?}");
}

#[test]
fn join_ends_within_its_budget_at_any_rate_of_input() {
    for (memory_mib, link_mib_per_s) in [(16, 2), (16, 12), (3072, 12), (256, 119), (16384, 119)] {
        for input_mib_per_s in [1, 2, 13, 119, 1000] {
            for has_estimate in [false, true] {
                let scenario = Scenario { memory_mib, input_mib_per_s, link_mib_per_s, has_estimate };
                let outcome = join(scenario);
                // Without an estimate, the budget can run out early. The workload still gets a frame after each wait.
                let excess_bytes = if has_estimate { 0 } else { outcome.duration_ms / 300 * FRAME_BYTES };
                assert!(outcome.max_backlog_bytes <= BUDGET_BYTES + excess_bytes, "{scenario:?}: {outcome:?}");
                // The log of a small workload is sent at once, and the output rule then slows its clients.
                let must_be_limited = input_mib_per_s >= link_mib_per_s && memory_mib > 16;
                assert!(outcome.was_limited || !must_be_limited, "{scenario:?}: {outcome:?}");
            }
        }
    }
}

#[test]
fn join_slows_input_only_as_far_as_necessary() {
    let large = Scenario { memory_mib: 3072, input_mib_per_s: 24, link_mib_per_s: 119, has_estimate: true };
    assert!(!join(Scenario { memory_mib: 256, ..large }).was_limited);
    assert!(!join(Scenario { input_mib_per_s: 8, ..large }).was_limited);
    let outcome = join(large);
    assert!(outcome.duration_ms < 3072 * 1500 / 119, "{outcome:?}");
    assert!(outcome.input_bytes * 1000 / outcome.duration_ms > 15 * MIB, "{outcome:?}");
    assert!(outcome.expected_ms.is_some_and(|ms| ms.abs_diff(outcome.duration_ms) < 1000), "{outcome:?}");
}

#[test]
fn log_above_its_budget_fails_no_join_and_a_snapshot_has_none() {
    let now = HostTime(MS);
    for is_snapshot in [false, true] {
        let mut primary = joining_primary();
        if is_snapshot {
            primary.discard_join_log();
        }
        primary.append_record(Icount(1), packet(BUDGET_BYTES + 1));
        primary.flush(now, Icount(1), VirtTime(0));
        assert_eq!(primary.poll_command(), None);
        assert_eq!(primary.join_backlog_bytes() == Some(0), is_snapshot);
        assert_eq!(primary.join_wait_end(now), if is_snapshot { None } else { Some(HostTime(301 * MS)) });
        primary.cancel_join();
        assert_eq!(primary.join_wait_end(now), None);
    }
}
