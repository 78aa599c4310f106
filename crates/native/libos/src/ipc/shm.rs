//! System V shared memory.
//!
//! A removed segment keeps its ID and its pages until the last mapping is gone.
//!
//! Source: shmget(2), shmop(2), shmctl(2); `linux/shm.h`.

use crate::abi::Errno;
use crate::backend::{Backend, SharedMemoryId};
use crate::context::Context;
use crate::credentials::Credentials;
use crate::fs::FileSystem;
use crate::ipc::proc::{proc_line, proc_table};
use crate::ipc::sysv::{IpcId, IpcTable};
use crate::vma::page_align_up;
use alloc::collections::BTreeMap;
use alloc::string::String;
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

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Segments {
    pub(crate) table: IpcTable<Segment>,
    by_object: BTreeMap<SharedMemoryId, IpcId>,
}

impl Segments {
    /// Removes the segment whose pages are being freed, if the object belongs to one.
    pub(crate) fn forget_segment_of(&mut self, object: SharedMemoryId) {
        if let Some(id) = self.by_object.remove(&object) {
            _ = self.table.remove(id);
        }
    }

    pub(crate) fn count_attachments(&self, fs: &FileSystem, segment: &Segment) -> u64 {
        fs.attachments(segment.object)
    }

    pub(crate) fn remove_segment(
        &mut self,
        context: &mut Context,
        fs: &mut FileSystem,
        id: IpcId,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        self.table.forget_key(id);
        let segment = self.table.get(id)?;
        segment.permissions.mode |= SHM_DEST;
        let object = segment.body.object;
        fs.set_object_persistent(object, false);
        fs.release_object(context, object, backend);
        Ok(())
    }

    /// Registers a new segment, whose object then outlives its mappings.
    pub(crate) fn add_segment(
        &mut self,
        context: &Context,
        fs: &mut FileSystem,
        key: (i32, u32),
        caller: &Credentials,
        segment: Segment,
    ) -> IpcId {
        fs.set_object_persistent(segment.object, true);
        let id = self.table.add(key, caller, context.wall_clock_seconds(), segment);
        let previous = self.by_object.insert(segment.object, id);
        assert_eq!(previous, None, "an object belongs to one segment");
        id
    }

    /// Returns the segment whose memory is `object`.
    pub(crate) fn segment_of(&self, object: SharedMemoryId) -> Option<IpcId> {
        self.by_object.get(&object).copied()
    }

    pub(crate) fn list_segments(&mut self, fs: &FileSystem) -> String {
        let lines = self.table.iter().map(|it| {
            let Segment { size, attach_time, detach_time, creator_pid, last_pid, .. } = it.body;
            let counts = [size, creator_pid.into(), last_pid.into(), self.count_attachments(fs, &it.body)];
            proc_line(it, &counts, &[attach_time, detach_time, it.change_time, page_align_up(size), 0])
        });
        proc_table("shmid perms size cpid lpid nattch uid gid cuid cgid atime dtime ctime rss swap", lines)
    }
}
