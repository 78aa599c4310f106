//! I/O counters for an interval of a recording.

use pollux_types::{DiskOp, DiskRequest, Input, Output, Record, RecordBody};

/// Each field holds the input count, then the output count.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Traffic {
    pub packets: [u64; 2],
    pub disk_bytes: [u64; 2],
    pub console_bytes: [u64; 2],
}

impl Traffic {
    pub(crate) fn count_record(&mut self, record: &Record) {
        match &record.body {
            RecordBody::Input(Input::Packet { .. }) => self.packets[0] += 1,
            RecordBody::Input(Input::DiskDone { data, .. }) => self.disk_bytes[0] += data.len() as u64,
            RecordBody::Input(Input::Console { bytes, .. }) => self.console_bytes[0] += bytes.len() as u64,
            _ => {}
        }
    }

    pub(crate) fn count_output(&mut self, output: &Output) {
        match output {
            Output::Packet { .. } | Output::Segments { .. } => self.packets[1] += 1,
            Output::Disk(DiskRequest { op: DiskOp::Write { data, .. }, .. }) => self.disk_bytes[1] += data.len() as u64,
            Output::Console { bytes, .. } => self.console_bytes[1] += bytes.len() as u64,
            _ => {}
        }
    }
}
