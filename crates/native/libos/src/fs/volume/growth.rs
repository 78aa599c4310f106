//! Lets a volume grow as needed.
//!
//! The host says by how much the capacity may grow: the *headroom*. When a quarter of the capacity is left, the library OS
//! asks for more, and the host answers with a resize or with a headroom of 0. An operation that might not fit waits for
//! that answer. The request is a function of the state, so it survives a failover.

use super::volume_of;
use super::writeback::VolumeState;
use crate::abi::Errno;
use crate::context::Context;
use crate::fs::FileSystem;
use crate::fs::contents::FileContents;
use crate::fs::vfs::{InodeData, Vfs};
use crate::ids::Ino;
use crate::vma::PAGE;
use crate::wait_queue::WaitKey;
use pollux_types::SlotId;
use pollux_volume::{CAPACITY_BYTES, Geometry};

/// An operation waits if less than this is free. Both exceed what one operation takes between two checks.
const MIN_FREE_BYTES: u64 = 4 << 20;
const MIN_FREE_METADATA_BYTES: u64 = 96 << 10;
/// A volume grows by half of its capacity, and at least by this much.
const MIN_STEP_BYTES: u64 = 64 << 20;
/// How many mapped files are searched for holes.
const MAX_MAPPED_FILES: usize = 64;

/// The size that a volume needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GrowthRequest {
    /// The volume's disk.
    pub slot: SlotId,
    /// The capacity in bytes.
    pub capacity: u64,
    /// The length in bytes that the image then has.
    pub image_bytes: u64,
}

impl VolumeState {
    /// Returns by how many bytes the capacity can grow.
    fn usable_headroom(&self) -> u64 {
        self.headroom_bytes.min(CAPACITY_BYTES.end().saturating_sub(self.geometry.capacity)) / PAGE * PAGE
    }

    /// Returns the geometry to which the volume could grow.
    pub(crate) fn max_geometry(&self) -> Geometry {
        self.geometry.resized(self.geometry.capacity + self.usable_headroom()).unwrap_or(self.geometry)
    }

    fn has_less_than(&self, bytes: u64, metadata_bytes: u64) -> bool {
        self.free_pages() * PAGE < bytes || self.metadata_bytes + metadata_bytes > self.geometry.max_metadata_bytes()
    }
}

impl Vfs {
    /// Like [`Vfs::free_pages`], including the pages by which a volume could grow.
    pub(crate) fn obtainable_pages(&self, ino: Ino) -> u64 {
        match self.disk_of(ino).or_else(|| self.layer_of(ino)).and_then(|index| self.volumes.get(index)) {
            Some(volume) => (volume.max_geometry().capacity / PAGE).saturating_sub(volume.pages),
            None => self.free_pages(ino),
        }
    }
}

impl FileSystem {
    /// See [`crate::Libos::set_volume_headroom`].
    pub(crate) fn set_volume_headroom(&mut self, context: &mut Context, slot: SlotId, bytes: u64) {
        if let Some(index) = context.config.volumes.iter().position(|volume| volume.slot == slot) {
            self.vfs.volumes[index].headroom_bytes = bytes;
            context.wake_all(WaitKey::PageCache);
        }
    }

    /// See [`crate::Libos::growth_request`].
    pub(crate) fn growth_request(&self, context: &Context) -> Option<GrowthRequest> {
        self.vfs.volumes.iter().enumerate().find_map(|(index, volume)| {
            if volume.usable_headroom() == 0 || !self.disks.list[index].can_resize() {
                return None;
            }
            let geometry = volume.geometry;
            let bytes = (geometry.capacity / 4).max(MIN_FREE_BYTES) + self.mapped_hole_bytes(context, volume);
            if !volume.has_less_than(bytes, (geometry.max_metadata_bytes() / 4).max(MIN_FREE_METADATA_BYTES)) {
                return None;
            }
            let step = (geometry.capacity / 2).max(MIN_STEP_BYTES).min(volume.usable_headroom());
            let Geometry { capacity, image_bytes, .. } = geometry.resized(geometry.capacity + step)?;
            Some(GrowthRequest { slot: context.config.volumes[index].slot, capacity, image_bytes })
        })
    }

    /// Returns how much a guest could add through its mappings, whose stores cannot wait.
    fn mapped_hole_bytes(&self, context: &Context, volume: &VolumeState) -> u64 {
        let holes = volume.writably_mapped.iter().take(MAX_MAPPED_FILES).map(|&ino| {
            match self.vfs.get(ino).map(|inode| &inode.data) {
                Ok(InodeData::File(FileContents::OnVolume { size, data })) => {
                    size.saturating_sub(data.blocks().len() * PAGE)
                }
                _ => 0,
            }
        });
        holes.sum::<u64>().min(context.config.max_memory)
    }

    /// Makes the caller wait while a file's volume is nearly full and can grow.
    pub(crate) fn wait_for_growth(&self, ino: Ino) -> Result<(), Errno> {
        volume_of(ino).map_or(Ok(()), |index| self.wait_for_disk_growth(index))
    }

    /// Like [`Self::wait_for_growth`], for a volume or the writable layer by its index.
    pub(crate) fn wait_for_disk_growth(&self, index: usize) -> Result<(), Errno> {
        let volume = &self.vfs.volumes[index];
        let must_wait = volume.usable_headroom() > 0
            && volume.has_less_than(MIN_FREE_BYTES, MIN_FREE_METADATA_BYTES)
            && self.disks.list[index].error().is_none();
        if must_wait { Err(Errno::WAIT_FOR_DISK) } else { Ok(()) }
    }
}
