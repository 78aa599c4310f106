//! System V shared memory.
//!
//! A removed segment keeps its ID and its pages until the last mapping is gone.
//!
//! Source: shmget(2), shmop(2), shmctl(2); `linux/shm.h`.

use crate::abi::Errno;
use crate::backend::{Backend, SharedMemoryId};
use crate::ipc::sysv::{IpcId, IpcTable};
use crate::kernel::Libos;
use serde::{Deserialize, Serialize};

/// A bit in the mode of a removed segment.
const SHM_DEST: u32 = 0o1000;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Segment {
    pub(crate) size: u64,
    pub(crate) object: SharedMemoryId,
    pub(crate) attach_time: u64,
    pub(crate) detach_time: u64,
    pub(crate) creator_pid: u32,
    /// The last process to attach or detach.
    pub(crate) last_pid: u32,
}

pub(crate) type Segments = IpcTable<Segment>;

impl Libos {
    /// Removes the segment whose pages are being freed, if the object belongs to one.
    pub(crate) fn forget_segment_of(&mut self, object: SharedMemoryId) {
        if let Some(id) = self.segment_ids.remove(&object) {
            _ = self.shm_segments.remove(id);
        }
    }

    pub(crate) fn count_attachments(&self, segment: &Segment) -> u64 {
        self.object_usage.attachments(segment.object)
    }

    /// Sets whether an object survives without a mapping.
    pub(crate) fn set_object_persistent(&mut self, object: SharedMemoryId, is_persistent: bool) {
        if let Some(object) = self.objects.get_mut(&object) {
            object.is_file = is_persistent;
        }
    }

    pub(crate) fn remove_segment(&mut self, id: IpcId, backend: &mut dyn Backend) -> Result<(), Errno> {
        self.shm_segments.forget_key(id);
        let segment = self.shm_segments.get(id)?;
        segment.permissions.mode |= SHM_DEST;
        let object = segment.body.object;
        self.set_object_persistent(object, false);
        self.release_object(object, backend);
        Ok(())
    }
}
