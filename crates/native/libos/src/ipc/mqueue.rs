//! POSIX message queues.
//!
//! A queue lives while it has a name or an open file.
//!
//! Source: mq_overview(7), mq_notify(3); `linux/mqueue.h`.

use crate::abi::Errno;
use crate::context::{Context, Event};
use crate::fs::FileSystem;
use crate::fs::file::FileKind;
use crate::ids::{FileId, QueueId};
use crate::ipc::sysv::IpcPermissions;
use crate::table::Table;
use crate::task::Tasks;
use crate::task::signal::SigInfo;
use crate::wait_queue::{Readiness, WaitKey, WaitMode};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cmp::Reverse;
use linux_raw_sys::general::SI_MESGQ;
use serde::{Deserialize, Serialize};

/// What a message costs besides its text.
const OVERHEAD_BYTES: u64 = 96;
/// All queues together may reserve this fraction of the machine's memory.
const MEMORY_DIVISOR: u64 = 4;
/// The last byte of a cookie tells the C library what has happened.
const NOTIFY_WOKENUP: u8 = 1;
const NOTIFY_REMOVED: u8 = 2;

pub(crate) type Cookie = [u8; 32];

/// How a process learns that a message has arrived in an empty queue.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Notification {
    None,
    Signal {
        signal: u32,
        value: u64,
    },
    /// For `SIGEV_THREAD`, the C library waits for a cookie on this netlink socket.
    Netlink(FileId, Cookie),
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct PosixQueue {
    pub(crate) permissions: IpcPermissions,
    pub(crate) max_messages: u64,
    pub(crate) message_size: u64,
    /// By priority and sequence number.
    messages: BTreeMap<(Reverse<u32>, u64), Vec<u8>>,
    sequence: u64,
    /// The number of names and open files.
    references: u32,
    registration: Option<(u32, Notification)>,
}

impl PosixQueue {
    pub(crate) fn new(permissions: IpcPermissions, max_messages: u64, message_size: u64) -> Self {
        Self { permissions, max_messages, message_size, ..Self::default() }
    }

    pub(crate) fn len(&self) -> u64 {
        self.messages.len() as u64
    }

    fn reserved_bytes(&self) -> u64 {
        self.max_messages * (self.message_size + OVERHEAD_BYTES)
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct PosixQueues {
    table: Table<PosixQueue, QueueId>,
    by_name: BTreeMap<Vec<u8>, QueueId>,
}

/// A message of `mq_send`. One with a higher priority is received first.
pub(crate) struct PosixMessage {
    pub(crate) priority: u32,
    pub(crate) text: Vec<u8>,
}

impl PosixQueues {
    pub(crate) fn find(&self, name: &[u8]) -> Option<QueueId> {
        self.by_name.get(name).copied()
    }

    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn get(&self, id: QueueId) -> Result<&PosixQueue, Errno> {
        self.table.get(id).ok_or(Errno::EBADF)
    }

    fn get_mut(&mut self, id: QueueId) -> Result<&mut PosixQueue, Errno> {
        self.table.get_mut(id).ok_or(Errno::EBADF)
    }

    pub(crate) fn acquire(&mut self, id: QueueId) -> Result<(), Errno> {
        self.get_mut(id).map(|queue| queue.references += 1)
    }

    pub(crate) fn readiness(&self, id: QueueId) -> Readiness {
        self.get(id).map_or(Readiness::ERR, |queue| {
            Readiness::IN.when(queue.len() > 0).union(Readiness::OUT.when(queue.len() < queue.max_messages))
        })
    }

    /// Adds a queue. Those of its owner may reserve `limit` bytes (`RLIMIT_MSGQUEUE`).
    pub(crate) fn create_queue(
        &mut self,
        context: &Context,
        name: Vec<u8>,
        queue: PosixQueue,
        limit: u64,
    ) -> Result<QueueId, Errno> {
        let all = || self.table.iter().map(|(_, other)| other).chain([&queue]);
        let own = all().filter(|other| other.permissions.uid == queue.permissions.uid);
        if own.map(PosixQueue::reserved_bytes).sum::<u64>() > limit {
            return Err(Errno::EMFILE);
        }
        if all().map(PosixQueue::reserved_bytes).sum::<u64>() > context.config.max_memory / MEMORY_DIVISOR {
            return Err(Errno::ENOMEM);
        }
        let id = self.table.insert(PosixQueue { references: 1, ..queue });
        self.by_name.insert(name, id);
        Ok(id)
    }

    pub(crate) fn unlink_queue(&mut self, context: &mut Context, tasks: &Tasks, fs: &FileSystem, name: &[u8]) {
        if let Some(id) = self.by_name.remove(name) {
            self.release_queue(context, tasks, fs, id);
        }
    }

    /// Drops the reference of a name or an open file.
    pub(crate) fn release_queue(&mut self, context: &mut Context, tasks: &Tasks, fs: &FileSystem, id: QueueId) {
        self.drop_stale_registration(context, tasks, fs, id);
        let Ok(queue) = self.get_mut(id) else { return };
        queue.references -= 1;
        if queue.references == 0 {
            self.table.remove(id);
        }
    }

    /// Removes the registration of a process that no longer has the queue open.
    fn drop_stale_registration(&mut self, context: &mut Context, tasks: &Tasks, fs: &FileSystem, id: QueueId) {
        let Some((pid, _)) = self.get(id).ok().and_then(|queue| queue.registration) else { return };
        let mut fds = tasks.process(pid).into_iter().flat_map(|process| process.fds.iter().flatten());
        if !fds.any(|fd| fs.file(fd.file).is_some_and(|file| file.kind == FileKind::MessageQueue(id))) {
            self.unregister_from_queue(context, id, pid);
        }
    }

    pub(crate) fn register_with_queue(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        fs: &FileSystem,
        id: QueueId,
        pid: u32,
        how: Notification,
    ) -> Result<(), Errno> {
        self.drop_stale_registration(context, tasks, fs, id);
        let registration = &mut self.get_mut(id)?.registration;
        if registration.is_some() {
            return Err(Errno::EBUSY);
        }
        *registration = Some((pid, how));
        if let Notification::Netlink(file, _) = how {
            context.emit(Event::HoldFile(file));
        }
        Ok(())
    }

    pub(crate) fn unregister_from_queue(&mut self, context: &mut Context, id: QueueId, pid: u32) {
        let Ok(queue) = self.get_mut(id) else { return };
        if let Some((_, Notification::Netlink(file, cookie))) = queue.registration.take_if(|it| it.0 == pid) {
            self.send_cookie(context, file, cookie, NOTIFY_REMOVED);
        }
    }

    fn send_cookie(&mut self, context: &mut Context, file: FileId, cookie: Cookie, event: u8) {
        let [start @ .., _] = cookie;
        context.emit(Event::NetlinkMessage(file, [&start[..], &[event]].concat()));
        context.emit(Event::CloseFile(file));
    }

    /// Returns `false` if the queue is full. `sender` is a PID and a user.
    pub(crate) fn send_to_queue(
        &mut self,
        context: &mut Context,
        tasks: &mut Tasks,
        fs: &FileSystem,
        id: QueueId,
        message: PosixMessage,
        sender: (u32, u32),
    ) -> Result<bool, Errno> {
        let PosixMessage { priority, text } = message;
        self.drop_stale_registration(context, tasks, fs, id);
        let has_receiver = context.wait_queues.has_waiter(WaitKey::QueueReceiver(id));
        let queue = self.get_mut(id)?;
        if queue.len() >= queue.max_messages {
            return Ok(false);
        }
        queue.sequence += 1;
        queue.messages.insert((Reverse(priority), queue.sequence), text);
        let is_due = queue.len() == 1 && !has_receiver;
        match queue.registration.take_if(|_| is_due) {
            Some((pid, Notification::Signal { signal: signal @ 1.., value })) => {
                let words = [u64::from(sender.0) | u64::from(sender.1) << u32::BITS, value, 0, 0];
                tasks.send_to_process(context, pid, SigInfo { code: SI_MESGQ, words, ..SigInfo::kernel(signal) });
            }
            Some((_, Notification::Netlink(file, cookie))) => self.send_cookie(context, file, cookie, NOTIFY_WOKENUP),
            _ => {}
        }
        context.wake_one(WaitKey::QueueReceiver(id), WaitMode::Consumer);
        context.notify(WaitKey::Queue(id), Readiness::IN);
        Ok(true)
    }

    /// Takes the oldest message of the highest priority.
    pub(crate) fn receive_from_queue(&mut self, context: &mut Context, id: QueueId) -> Option<(u32, Vec<u8>)> {
        let ((Reverse(priority), _), text) = self.get_mut(id).ok()?.messages.pop_first()?;
        context.notify(WaitKey::Queue(id), Readiness::OUT);
        Some((priority, text))
    }
}
