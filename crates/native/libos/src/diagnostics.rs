//! What the library OS records for operators and observers. No program can read it, apart from the counts of limits.

use crate::limit_counts::{LimitCounts, LimitKind};
use crate::report::UnsupportedReport;
use alloc::collections::VecDeque;
use alloc::string::String;
use pollux_types::VirtTime;
use pollux_view::LogRecord;
use serde::{Deserialize, Serialize};

const MAX_TRACE_LINES: usize = 1 << 16;
const MAX_LOG_RECORDS: usize = 64;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Diagnostics {
    unsupported: UnsupportedReport,
    limit_counts: LimitCounts,
    /// The most recent crashes of programs and actions of seccomp filters, oldest first.
    kernel_log: VecDeque<LogRecord>,
    /// The lines that the backend has not taken, or `None` if syscalls are not traced.
    trace: Option<VecDeque<String>>,
}

impl Diagnostics {
    pub(crate) fn unsupported(&self) -> &UnsupportedReport {
        &self.unsupported
    }

    /// Records that the task with this `name` has used an unsupported feature, in a syscall with these arguments.
    pub(crate) fn report_unsupported(&mut self, feature: String, name: &[u8], args: [u64; 6]) {
        self.unsupported.record(feature, name, args);
    }

    pub(crate) fn limit_counts(&self) -> &LimitCounts {
        &self.limit_counts
    }

    pub(crate) fn record_limit(&mut self, kind: LimitKind) {
        self.limit_counts.record(kind);
    }

    pub(crate) fn kernel_log(&self) -> impl Iterator<Item = &LogRecord> {
        self.kernel_log.iter()
    }

    /// Appends to the kernel's log, with a `level` of syslog(2). The oldest record makes room.
    pub(crate) fn log(&mut self, now: VirtTime, level: u8, text: String) {
        let seq = self.kernel_log.back().map_or(0, |record| record.seq + 1);
        if self.kernel_log.len() == MAX_LOG_RECORDS {
            self.kernel_log.pop_front();
        }
        self.kernel_log.push_back(LogRecord { seq, time_ns: now.0, level, text });
    }

    pub(crate) fn set_tracing(&mut self, is_enabled: bool) {
        self.trace = is_enabled.then(VecDeque::new);
    }

    #[inline]
    pub(crate) fn is_tracing(&self) -> bool {
        self.trace.is_some()
    }

    /// Appends a line to the trace, unless too many have not been taken.
    pub(crate) fn push_trace(&mut self, line: String) {
        if let Some(trace) = &mut self.trace
            && trace.len() < MAX_TRACE_LINES
        {
            trace.push_back(line);
        }
    }

    pub(crate) fn take_trace(&mut self) -> Option<String> {
        self.trace.as_mut()?.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_log_drops_its_oldest_record_and_keeps_counting() {
        let mut diagnostics = Diagnostics::default();
        for _ in 0..=MAX_LOG_RECORDS {
            diagnostics.log(VirtTime(0), 3, String::new());
        }
        assert!(diagnostics.kernel_log().map(|record| record.seq).eq(1..=MAX_LOG_RECORDS as u64));
    }
}
