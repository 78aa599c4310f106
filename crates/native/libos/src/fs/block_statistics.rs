//! The I/O statistics of volumes, which appear as the block devices `volume0`, `volume1` and so on.
//!
//! Source: Linux, `Documentation/admin-guide/iostats.rst`.

use crate::config::VolumeConfig;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use pollux_types::{DiskOp, DiskRequest, RequestId, SlotId, VirtTime};
use serde::{Deserialize, Serialize};

pub(crate) const SECTOR_BYTES: u64 = 512;
const NS_PER_MS: u64 = 1_000_000;

/// Returns the device name of the volume with this index.
pub(crate) fn device_name(volume: usize) -> String {
    format!("volume{volume}")
}

/// Returns the minor device number that the files of a volume have. The major number is 0.
pub(crate) fn device_minor(volume: usize) -> u16 {
    super::volume::minor(volume)
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Operation {
    Read,
    Write,
    Discard,
    Flush,
}

/// The completed requests of one kind.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Totals {
    pub(crate) requests: u64,
    pub(crate) bytes: u64,
    ns: u64,
}

#[derive(Serialize, Deserialize)]
struct Pending {
    operation: Operation,
    bytes: u64,
    started_at: VirtTime,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct DeviceStatistics {
    pub(crate) reads: Totals,
    pub(crate) writes: Totals,
    pub(crate) discards: Totals,
    flushes: Totals,
    pending: BTreeMap<RequestId, Pending>,
    /// The time with pending requests, up to `counted_until`.
    busy_ns: u64,
    counted_until: VirtTime,
}

impl DeviceStatistics {
    fn busy_ns_at(&self, now: VirtTime) -> u64 {
        let recent_ns = if self.pending.is_empty() { 0 } else { now.0.saturating_sub(self.counted_until.0) };
        self.busy_ns.saturating_add(recent_ns)
    }

    fn advance(&mut self, now: VirtTime) {
        self.busy_ns = self.busy_ns_at(now);
        self.counted_until = now;
    }

    /// Returns the 17 fields of `/sys/block/NAME/stat`.
    pub(crate) fn fields(&self, now: VirtTime) -> String {
        let Self { reads, writes, discards, flushes, .. } = *self;
        let [read, written, discarded] = [reads, writes, discards]
            .map(|it| format!("{} 0 {} {}", it.requests, it.bytes / SECTOR_BYTES, it.ns / NS_PER_MS));
        let busy_ms = self.busy_ns_at(now) / NS_PER_MS;
        let weighted_ms: u64 = [reads, writes, discards, flushes].iter().map(|it| it.ns / NS_PER_MS).sum();
        let pending = self.pending.len();
        format!(
            "{read} {written} {pending} {busy_ms} {weighted_ms} {discarded} {} {}",
            flushes.requests,
            flushes.ns / NS_PER_MS
        )
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct BlockStatistics(BTreeMap<SlotId, DeviceStatistics>);

impl BlockStatistics {
    pub(crate) fn new(volumes: &[VolumeConfig]) -> Self {
        Self(volumes.iter().map(|volume| (volume.slot, DeviceStatistics::default())).collect())
    }

    /// `volume` must be one of the machine's.
    pub(crate) fn of(&self, volume: &VolumeConfig) -> &DeviceStatistics {
        &self.0[&volume.slot]
    }

    pub(crate) fn start(&mut self, request: &DiskRequest, now: VirtTime) {
        let Some(device) = self.0.get_mut(&request.slot) else { return };
        let (operation, bytes) = match &request.op {
            DiskOp::Read { len, .. } | DiskOp::ReadChecked { len, .. } => (Operation::Read, u64::from(*len)),
            DiskOp::Write { data, .. } => (Operation::Write, data.len() as u64),
            DiskOp::Zero { len, .. } => (Operation::Discard, *len),
            DiskOp::Flush => (Operation::Flush, 0),
        };
        device.advance(now);
        device.pending.insert(request.request, Pending { operation, bytes, started_at: now });
    }

    pub(crate) fn complete(&mut self, slot: SlotId, request: RequestId, now: VirtTime) {
        let Some(device) = self.0.get_mut(&slot) else { return };
        device.advance(now);
        let Some(Pending { operation, bytes, started_at }) = device.pending.remove(&request) else { return };
        let totals = match operation {
            Operation::Read => &mut device.reads,
            Operation::Write => &mut device.writes,
            Operation::Discard => &mut device.discards,
            Operation::Flush => &mut device.flushes,
        };
        totals.requests += 1;
        totals.bytes += bytes;
        totals.ns = totals.ns.saturating_add(now.0.saturating_sub(started_at.0));
    }
}
