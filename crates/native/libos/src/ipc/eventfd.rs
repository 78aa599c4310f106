//! Event counters.
//!
//! Source: eventfd(2).

use crate::abi::Errno;
use crate::context::Context;
use crate::ids::EventFdId;
use crate::table::Table;
use crate::wait_queue::{Readiness, WaitKey};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

const MAX_COUNT: u64 = u64::MAX - 1;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct EventFd {
    count: u64,
    /// A read takes 1 rather than the whole count.
    is_semaphore: bool,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct EventFds {
    table: Table<EventFd, EventFdId>,
}

impl EventFds {
    pub(crate) fn create_eventfd(&mut self, count: u32, is_semaphore: bool) -> EventFdId {
        self.table.insert(EventFd { count: count.into(), is_semaphore })
    }

    /// Returns `None` if the count is 0.
    pub(crate) fn read_eventfd(
        &mut self,
        context: &mut Context,
        id: EventFdId,
        max: usize,
    ) -> Result<Option<Vec<u8>>, Errno> {
        if max < size_of::<u64>() {
            return Err(Errno::EINVAL);
        }
        let event = self.table.get_mut(id).ok_or(Errno::EINVAL)?;
        if event.count == 0 {
            return Ok(None);
        }
        let taken = if event.is_semaphore { 1 } else { event.count };
        event.count -= taken;
        context.notify(WaitKey::Event(id), Readiness::OUT);
        Ok(Some(taken.to_le_bytes().to_vec()))
    }

    /// Returns 0 if the count would overflow.
    pub(crate) fn write_eventfd(&mut self, context: &mut Context, id: EventFdId, bytes: &[u8]) -> Result<usize, Errno> {
        let event = self.table.get_mut(id).ok_or(Errno::EBADF)?;
        let added = bytes.try_into().map(u64::from_le_bytes).ok().filter(|&added| added <= MAX_COUNT);
        if added.ok_or(Errno::EINVAL)? > MAX_COUNT - event.count {
            return Ok(0);
        }
        event.count += added.unwrap_or(0);
        context.notify(WaitKey::Event(id), Readiness::IN);
        Ok(bytes.len())
    }

    pub(crate) fn eventfd_ready(&self, id: EventFdId) -> Readiness {
        let Some(event) = self.table.get(id) else { return Readiness::ERR };
        Readiness::IN.when(event.count > 0).union(Readiness::OUT.when(event.count < MAX_COUNT))
    }

    pub(crate) fn close_eventfd(&mut self, id: EventFdId) {
        self.table.remove(id).expect("an eventfd is closed once");
    }
}
