//! How each disk is shared between the replicas.

use crate::disk_queue::LoggedSuccess;
use alloc::vec::Vec;
use pollux_types::{DiskStatus, Input, Record, RecordBody, SlotId};

/// Whether the replicas have separate images or share one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DiskMode {
    /// Each host has its own image and performs every request on it. Writes do not wait for the backup's
    /// acknowledgement.
    #[default]
    Replicated,
    /// Both hosts access one image. Only the primary submits requests, after the backup has acknowledged the log. Read
    /// data is sent in the log.
    Shared,
}

/// The mode of every disk.
#[derive(Clone, Debug)]
pub(crate) struct DiskModes(Vec<(SlotId, DiskMode)>);

impl DiskModes {
    pub(crate) fn new(modes: Vec<(SlotId, DiskMode)>) -> Self {
        Self(modes)
    }

    /// Returns `Some` if `record` is a completion that the guest may get before this host's disk has performed the request.
    pub(crate) fn logged_success(&self, record: &Record) -> Option<LoggedSuccess> {
        if let RecordBody::Input(Input::DiskDone { slot, request, status: DiskStatus::Ok, .. }) = record.body
            && self.mode(slot) == DiskMode::Replicated
        {
            return Some(LoggedSuccess { lsn: record.lsn, icount: record.icount, slot, request });
        }
        None
    }

    pub(crate) fn mode(&self, slot: SlotId) -> DiskMode {
        self.0.iter().find(|(s, _)| *s == slot).map_or(DiskMode::Replicated, |(_, mode)| *mode)
    }
}
