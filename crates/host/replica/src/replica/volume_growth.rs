//! Lets the volumes of a native workload that have no size grow, as far as the hosts have space, and shrink again.
//! The writable layer grows in the same way, as far as the primary's host has space. No host promises it any.
//!
//! The primary tells the guest each volume's *headroom*, and grants the resizes that the guest then requests. Both are
//! logged inputs. The guest repeats its request until it is answered, so a new primary needs no state of the old one.
//! [`pollux_api::space`] has the rules.

use crate::host_io::SystemIo;
use crate::layer::LayerFile;
use crate::status::SharedStatus;
use pollux_api::{Spec, space};
use pollux_native::{ControlEvent, VolumeResize};
use pollux_replication::Event;
use pollux_storage::volume::{Volume, read_capacity};
use pollux_types::SlotId;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How often the free space is measured.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// A volume shrinks after it was mostly empty in this many consecutive measurements.
const SHRINK_MEASUREMENTS: u32 = 5;
/// A change of the headroom, or of the used capacity, matters if it exceeds this fraction.
const CHANGE_DIVISOR: u64 = 16;
/// An image grows by less than this factor of the capacity that it gains, plus a new log.
const IMAGE_FACTOR: u64 = 3;

/// What the measuring thread knows of a volume. Sizes are in bytes.
#[derive(Default)]
struct Measured {
    slot: SlotId,
    image: PathBuf,
    /// The writable layer has this file instead of an image.
    layer: Option<LayerFile>,
    grows: bool,
    stored_capacity: AtomicU64,
    /// A larger capacity that this primary has granted, and that the image does not have yet; or 0.
    granted_capacity: AtomicU64,
    /// The capacity to which the volume should shrink, or 0.
    shrunk_capacity: AtomicU64,
    headroom_bytes: AtomicU64,
}

impl Measured {
    fn capacity(&self) -> u64 {
        self.granted_capacity.load(Ordering::SeqCst).max(self.stored_capacity.load(Ordering::SeqCst))
    }

    fn allocated_bytes(&self) -> u64 {
        self.image.metadata().map_or(0, |file| file.blocks().saturating_mul(512))
    }
}

/// Returns by how much the volumes may grow in total without taking space that a host has promised to others.
fn cluster_headroom(capacity: u64, status: &SharedStatus) -> u64 {
    status.space_limits().map_or(u64::MAX, |limits| space::headroom(capacity, limits.max_bytes))
}

fn measure(volumes: &[Measured], status: &SharedStatus) {
    let mut total_capacity = 0;
    let mut promise = space::Promise::default();
    for volume in volumes {
        if let Some(layer) = &volume.layer {
            // An image is more than twice as long as its capacity.
            let (image_bytes, allocated) = layer.file.metadata().map_or((0, 0), |it| (it.len(), it.blocks() * 512));
            promise.add_disk(space::volume_bytes(volume.capacity().max(image_bytes / 2)), allocated);
            continue;
        }
        let capacity = read_capacity(&volume.image).unwrap_or(volume.capacity());
        volume.stored_capacity.store(capacity, Ordering::SeqCst);
        // This fails if the image has yet to get the granted capacity.
        let clear = |granted| (granted <= capacity).then_some(0);
        let _ = volume.granted_capacity.fetch_update(Ordering::SeqCst, Ordering::SeqCst, clear);
        total_capacity += capacity;
        if volume.grows {
            promise.add_disk(space::volume_bytes(capacity), volume.allocated_bytes());
        }
    }
    for volume in volumes.iter().filter(|volume| volume.grows) {
        let stat = match &volume.layer {
            Some(layer) => rustix::fs::fstatvfs(&layer.file),
            // A new backup has no image yet.
            None => {
                rustix::fs::statvfs(&volume.image).or_else(|_| rustix::fs::statvfs(volume.image.with_file_name(".")))
            }
        };
        let free_bytes = stat.map_or(0, |stat| stat.f_bavail.saturating_mul(stat.f_frsize));
        let local = space::headroom(0, free_bytes.saturating_sub(promise.outstanding_bytes));
        let shared = if volume.layer.is_some() { u64::MAX } else { cluster_headroom(total_capacity, status) };
        volume.headroom_bytes.store(local.min(shared), Ordering::Relaxed);
    }
}

/// Decides when one volume shrinks.
#[derive(Clone, Default)]
struct ShrinkCheck {
    empty_measurements: u32,
    /// What the image took at the last attempt. The next one waits for a change, because it reads all metadata, and
    /// because a guest with large mappings would only grow the volume again.
    attempted_bytes: Option<u64>,
}

impl ShrinkCheck {
    /// Returns the new capacity. Without a daemon nothing is promised, and no volume shrinks.
    fn poll(&mut self, volume: &Measured, status: &SharedStatus) -> Option<u64> {
        let min_capacity = *status.space_limits()?.min_capacities.get(usize::from(volume.slot))?;
        let capacity = volume.capacity();
        let allocated = volume.allocated_bytes();
        self.attempted_bytes.take_if(|bytes| bytes.abs_diff(allocated) > capacity / CHANGE_DIVISOR);
        let is_candidate = volume.grows && self.attempted_bytes.is_none() && status.lock().role.is_primary();
        if !is_candidate || space::shrunk_capacity(capacity, allocated, min_capacity).is_none() {
            self.empty_measurements = 0;
            return None;
        }
        self.empty_measurements += 1;
        if self.empty_measurements < SHRINK_MEASUREMENTS {
            return None;
        }
        self.empty_measurements = 0;
        // Each file uses capacity that the image does not take. The scrubber reports an image that cannot be read.
        let usage = Volume::open(&volume.image).ok()?.usage();
        self.attempted_bytes = Some(allocated);
        space::shrunk_capacity(usage.capacity, usage.used, min_capacity)
    }
}

fn keep_measuring(shared: &Weak<Vec<Measured>>, status: &SharedStatus) {
    let mut checks = Vec::new();
    while let Some(volumes) = shared.upgrade() {
        std::thread::sleep(MEASURE_INTERVAL);
        measure(&volumes, status);
        checks.resize(volumes.len(), ShrinkCheck::default());
        for (volume, check) in volumes.iter().zip(&mut checks).filter(|(volume, _)| volume.layer.is_none()) {
            if let Some(capacity) = check.poll(volume, status) {
                volume.shrunk_capacity.store(capacity, Ordering::Relaxed);
            }
        }
    }
}

pub(crate) struct VolumeGrowth {
    /// By slot.
    volumes: Arc<Vec<Measured>>,
    /// The headroom that this primary has last sent for each of them.
    sent: Vec<Option<u64>>,
    answered: Option<VolumeResize>,
    status: SharedStatus,
}

impl VolumeGrowth {
    /// Measures the free space, and starts a thread that keeps doing so, because a file system may hang.
    pub(crate) fn start(spec: &Spec, layer: Option<LayerFile>, status: SharedStatus) -> std::io::Result<Self> {
        let mut volumes = Vec::new();
        for (slot, volume) in (0..=SlotId::MAX).zip(spec.machine.volumes()) {
            let image = volume.source.clone();
            volumes.push(Measured { slot, image, grows: volume.size.is_none(), ..Measured::default() });
        }
        if let Some(layer) = layer {
            volumes.push(Measured { slot: layer.slot, layer: Some(layer), grows: true, ..Measured::default() });
        }
        let volumes = Arc::new(volumes);
        if volumes.iter().any(|volume| volume.grows) {
            measure(&volumes, &status);
            let shared = Arc::downgrade(&volumes);
            let status = status.clone();
            std::thread::Builder::new().name("space".into()).spawn(move || keep_measuring(&shared, &status))?;
        }
        Ok(Self { sent: vec![None; volumes.len()], volumes, answered: None, status })
    }

    /// Forgets what was sent. Inputs that were not logged are lost when the replica stops being the primary.
    pub(crate) fn reset(&mut self) {
        self.sent.fill(None);
        self.answered = None;
        for volume in self.volumes.iter() {
            volume.granted_capacity.store(0, Ordering::Relaxed);
            volume.shrunk_capacity.store(0, Ordering::Relaxed);
        }
    }

    /// On the primary, sends the headroom that has changed, shrinks volumes, and answers the guest's `request`.
    /// `image_bytes` returns the length of a volume's image.
    pub(crate) fn poll(
        &mut self,
        request: Option<VolumeResize>,
        image_bytes: impl FnOnce(SlotId) -> u64,
        io: &SystemIo,
    ) {
        // Sending fails only if the replica is exiting.
        let send = |event: ControlEvent| _ = io.sender().send(Event::Control { bytes: event.encode() });
        for (volume, sent) in self.volumes.iter().zip(&mut self.sent).filter(|(volume, _)| volume.grows) {
            let slot = volume.slot;
            let bytes = volume.headroom_bytes.load(Ordering::Relaxed);
            if sent.is_none_or(|sent| sent.abs_diff(bytes) > sent / CHANGE_DIVISOR) {
                *sent = Some(bytes);
                send(ControlEvent::VolumeHeadroom { slot, bytes });
            }
            if request.is_none() && volume.shrunk_capacity.load(Ordering::Relaxed) > 0 {
                let capacity = volume.shrunk_capacity.swap(0, Ordering::Relaxed);
                tracing::info!(slot, capacity_mib = capacity >> 20, "a volume shrinks");
                volume.granted_capacity.store(0, Ordering::SeqCst);
                send(ControlEvent::ResizeVolume(VolumeResize { slot, capacity, image_bytes: 0 }));
            }
        }
        let is_new = std::mem::replace(&mut self.answered, request) != request;
        let Some(resize) = request else { return };
        if !is_new {
            return;
        }
        if let Some(capacity) = self.grant(resize, image_bytes(resize.slot)) {
            if self.volumes[usize::from(resize.slot)].layer.is_none() {
                tracing::info!(slot = resize.slot, capacity_mib = capacity >> 20, "a volume grows");
            }
            send(ControlEvent::ResizeVolume(VolumeResize { capacity, ..resize }));
            // The guest subtracts the growth from its headroom, although other files may have freed as much.
            self.sent.fill(None);
        } else {
            send(ControlEvent::VolumeHeadroom { slot: resize.slot, bytes: 0 });
        }
    }

    /// Returns the capacity that the volume gets, whose image has `old_bytes`. The guest's headroom may be out of date,
    /// and the guest is not trusted to stay within it.
    fn grant(&self, resize: VolumeResize, old_bytes: u64) -> Option<u64> {
        let index = usize::from(resize.slot);
        let volume = self.volumes.get(index)?;
        let sent = self.sent[index]?;
        let max_bytes = sent.saturating_mul(IMAGE_FACTOR).saturating_add(old_bytes + old_bytes / 8 + (1 << 20));
        if volume.layer.is_some() {
            if sent == 0 || resize.image_bytes > max_bytes {
                return None;
            }
            // The guest can fill the layer many times faster than the free space is measured.
            let growth =
                resize.capacity.saturating_sub(volume.granted_capacity.swap(resize.capacity, Ordering::SeqCst));
            volume.headroom_bytes.store(sent.saturating_sub(growth), Ordering::Relaxed);
            return Some(resize.capacity);
        }
        let volumes = self.volumes.iter().filter(|volume| volume.layer.is_none());
        let total_capacity = volumes.map(Measured::capacity).fold(0, u64::saturating_add);
        let headroom = cluster_headroom(total_capacity, &self.status);
        let capacity = resize.capacity.min(volume.capacity().saturating_add(headroom));
        let is_cluster_full = headroom == 0 && capacity < resize.capacity;
        if sent == 0 || resize.image_bytes > max_bytes || is_cluster_full {
            return None;
        }
        volume.granted_capacity.store(capacity, Ordering::SeqCst);
        volume.shrunk_capacity.store(0, Ordering::Relaxed);
        Some(capacity)
    }
}
