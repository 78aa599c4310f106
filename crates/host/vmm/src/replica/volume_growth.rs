//! Lets the volumes of a native workload that have no size grow, as far as the hosts have space.
//!
//! The primary tells the guest each volume's *headroom*, and grants the resizes that the guest then requests. Both are
//! logged inputs. The guest repeats its request until it is answered, so a new primary needs no state of the old one.

use crate::host_io::SystemIo;
use crate::status::SharedStatus;
use pollux_api::Spec;
use pollux_api::spec::Machine;
use pollux_native::{ControlEvent, VolumeResize};
use pollux_replica::Event;
use pollux_types::SlotId;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How often the free space is measured.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// The guest learns of a change that exceeds this fraction of the headroom.
const CHANGE_DIVISOR: u64 = 16;
/// An image grows by less than this factor of the capacity that it gains, plus a new log.
const IMAGE_FACTOR: u64 = 3;

/// What the measuring thread knows of a volume without a size.
struct Measured {
    slot: SlotId,
    image: PathBuf,
    headroom_bytes: AtomicU64,
}

pub(crate) struct VolumeGrowth {
    volumes: Arc<Vec<Measured>>,
    /// The headroom that this primary has last sent for each of them.
    sent: Vec<Option<u64>>,
    answered: Option<VolumeResize>,
}

/// Returns the space that the volume in `image` may still take without growing. Its data and logs take at most 5/8 of the
/// image's length.
fn outstanding_bytes(image: &Path) -> u64 {
    image.metadata().map_or(0, |file| (file.len() / 8 * 5).saturating_sub(file.blocks().saturating_mul(512)))
}

fn measure(volumes: &[Measured], status: &SharedStatus) {
    let outstanding: u64 = volumes.iter().map(|volume| outstanding_bytes(&volume.image)).sum();
    for volume in volumes {
        // A new backup has no image yet.
        let stat =
            rustix::fs::statvfs(&volume.image).or_else(|_| rustix::fs::statvfs(volume.image.with_file_name(".")));
        let free = stat.map_or(0, |stat| stat.f_bavail.saturating_mul(stat.f_frsize)).saturating_sub(outstanding);
        let space = free.min(status.unpromised_bytes().unwrap_or(u64::MAX));
        // Each byte of capacity takes up to 85/64 bytes.
        volume.headroom_bytes.store(space / 4 * 3, Ordering::Relaxed);
    }
}

impl VolumeGrowth {
    /// Measures the free space, and starts a thread that keeps doing so, because a file system may hang.
    pub(crate) fn start(spec: &Spec, status: SharedStatus) -> std::io::Result<Self> {
        let all = if let Machine::Native(native) = &spec.machine { &native.volumes[..] } else { &[] };
        let growing = (0..=SlotId::MAX).zip(all).filter(|(_, volume)| volume.size.is_none());
        let volumes =
            growing.map(|(slot, volume)| Measured { slot, image: volume.source.clone(), headroom_bytes: 0.into() });
        let volumes = Arc::new(Vec::from_iter(volumes));
        if !volumes.is_empty() {
            measure(&volumes, &status);
            let shared: Weak<Vec<Measured>> = Arc::downgrade(&volumes);
            std::thread::Builder::new().name("space".into()).spawn(move || {
                while let Some(volumes) = shared.upgrade() {
                    std::thread::sleep(MEASURE_INTERVAL);
                    measure(&volumes, &status);
                }
            })?;
        }
        Ok(Self { sent: vec![None; volumes.len()], volumes, answered: None })
    }

    /// Forgets what was sent. Inputs that were not logged are lost when the replica stops being the primary.
    pub(crate) fn reset(&mut self) {
        self.sent.fill(None);
        self.answered = None;
    }

    /// On the primary, sends the headroom that has changed, and answers the guest's `request`. `image_bytes` returns the
    /// length of a volume's image.
    pub(crate) fn poll(
        &mut self,
        request: Option<VolumeResize>,
        image_bytes: impl FnOnce(SlotId) -> u64,
        io: &SystemIo,
    ) {
        // Sending fails only if the replica is exiting.
        let send = |event: ControlEvent| _ = io.sender().send(Event::Control { bytes: event.encode() });
        for (volume, sent) in self.volumes.iter().zip(&mut self.sent) {
            let bytes = volume.headroom_bytes.load(Ordering::Relaxed);
            if sent.is_none_or(|sent| sent.abs_diff(bytes) > sent / CHANGE_DIVISOR) {
                *sent = Some(bytes);
                send(ControlEvent::VolumeHeadroom { slot: volume.slot, bytes });
            }
        }
        let is_new = std::mem::replace(&mut self.answered, request) != request;
        let Some(resize) = request else { return };
        if !is_new {
            return;
        }
        let index = self.volumes.iter().position(|volume| volume.slot == resize.slot);
        let headroom = index.and_then(|index| self.sent[index]).unwrap_or(0);
        let old_bytes = image_bytes(resize.slot);
        // The guest is not trusted to stay within its headroom.
        let max_bytes = headroom.saturating_mul(IMAGE_FACTOR).saturating_add(old_bytes + old_bytes / 8 + (1 << 20));
        if headroom > 0 && resize.image_bytes <= max_bytes {
            tracing::info!(slot = resize.slot, capacity_mib = resize.capacity >> 20, "a volume grows");
            send(ControlEvent::ResizeVolume(resize));
            // The guest subtracts the growth from its headroom, although other files may have freed as much.
            self.sent.fill(None);
        } else {
            send(ControlEvent::VolumeHeadroom { slot: resize.slot, bytes: 0 });
        }
    }
}
