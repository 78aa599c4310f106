//! System V message self.
//!
//! Source: msgget(2), msgop(2), msgctl(2); `linux/msg.h`.

use crate::abi::Errno;
use crate::context::{Context, Event};
use crate::ipc::proc::{proc_line, proc_table};
use crate::ipc::sysv::{IpcId, IpcTable};
use crate::wait_queue::{WaitKey, WaitMode};
use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// What a message costs besides its text.
const OVERHEAD_BYTES: u64 = 64;
/// All messages together may use this fraction of the machine's memory.
const MEMORY_DIVISOR: u64 = 4;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Message {
    pub(crate) kind: i64,
    #[serde(with = "serde_bytes")]
    pub(crate) text: Vec<u8>,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Queue {
    pub(crate) messages: VecDeque<Message>,
    pub(crate) bytes: u64,
    /// The limit on both the bytes and the number of messages.
    pub(crate) capacity: u64,
    /// The process and time of the last send, and of the last receive.
    pub(crate) last_send: (u32, u64),
    pub(crate) last_receive: (u32, u64),
}

impl Queue {
    /// Returns the length of the longest text that fits, or `None` if no message does.
    fn space(&self) -> Option<u64> {
        if self.messages.len() as u64 >= self.capacity { None } else { self.capacity.checked_sub(self.bytes) }
    }

    /// Returns the position of the message that `msgrcv` takes for the type `wanted`.
    pub(crate) fn select(&self, wanted: i64, is_negated: bool) -> Option<usize> {
        let mut kinds = self.messages.iter().map(|message| message.kind);
        match wanted {
            ..0 => kinds.zip(0..).filter(|&(kind, _)| is_selected(kind, wanted, is_negated)).min().map(|(_, at)| at),
            _ => kinds.position(|kind| is_selected(kind, wanted, is_negated)),
        }
    }
}

/// Returns whether `msgrcv` with the type `wanted` can take a message of the type `kind`.
fn is_selected(kind: i64, wanted: i64, is_negated: bool) -> bool {
    match wanted {
        ..0 => kind <= wanted.saturating_neg(),
        0 => true,
        _ => (kind == wanted) != is_negated,
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct MessageQueues {
    pub(crate) table: IpcTable<Queue>,
    used_bytes: u64,
}

impl MessageQueues {
    /// Returns `false` if the queue is full.
    pub(crate) fn push_message(
        &mut self,
        context: &mut Context,
        id: IpcId,
        message: Message,
        pid: u32,
    ) -> Result<bool, Errno> {
        let len = message.text.len() as u64;
        let now = context.wall_clock_seconds();

        let queue = &mut self.table.get(id)?.body;
        if queue.space().is_none_or(|space| len > space) {
            return Ok(false);
        }
        if self.used_bytes > context.config.max_memory / MEMORY_DIVISOR {
            return Err(Errno::ENOMEM);
        }
        self.used_bytes += len + OVERHEAD_BYTES;
        queue.bytes += len;
        queue.last_send = (pid, now);
        let kind = message.kind;
        queue.messages.push_back(message);
        self.wake_message_receivers(context, id, kind);
        Ok(true)
    }

    /// Wakes one receiver for each selection that a new message matches. Those of other single types are not visited.
    fn wake_message_receivers(&mut self, context: &mut Context, queue: IpcId, new_kind: i64) {
        let key = |is_negated, kind| WaitKey::MessageReceiver { queue, is_negated, kind };
        let mut keys = context.wait_queues.keys_in(key(false, i64::MIN)..=key(false, 0));
        keys.push(key(false, new_kind));
        keys.extend(context.wait_queues.keys_in(key(true, i64::MIN)..=key(true, i64::MAX)));
        for key in keys {
            if let WaitKey::MessageReceiver { is_negated, kind, .. } = key
                && is_selected(new_kind, kind, is_negated)
            {
                context.wake_one(key, WaitMode::Consumer);
            }
        }
    }

    /// Wakes the first sender whose message fits.
    pub(crate) fn wake_message_sender(&mut self, context: &mut Context, id: IpcId) {
        let Some(space) = self.table.get(id).ok().and_then(|queue| queue.body.space()) else { return };
        let max_value = u32::try_from(space).unwrap_or(u32::MAX);
        context.emit(Event::WakeOne { key: WaitKey::MessageSender(id), mode: WaitMode::Producer, max_value });
    }

    /// Wakes all senders and receivers, because the queue's permissions or size have changed, or it is gone.
    pub(crate) fn wake_message_waiters(&mut self, context: &mut Context, queue: IpcId) {
        let key = |is_negated, kind| WaitKey::MessageReceiver { queue, is_negated, kind };
        for key in context.wait_queues.keys_in(key(false, i64::MIN)..=key(true, i64::MAX)) {
            context.wake_all(key);
        }
        context.wake_all(WaitKey::MessageSender(queue));
    }

    pub(crate) fn has_message(&mut self, id: IpcId, wanted: i64, is_negated: bool) -> bool {
        self.table.get(id).is_ok_and(|queue| queue.body.select(wanted, is_negated).is_some())
    }

    pub(crate) fn take_message(
        &mut self,
        context: &mut Context,
        id: IpcId,
        position: usize,
        pid: u32,
    ) -> Result<Message, Errno> {
        let now = context.wall_clock_seconds();

        let queue = &mut self.table.get(id)?.body;
        let message = queue.messages.remove(position).ok_or(Errno::ENOMSG)?;
        queue.bytes -= message.text.len() as u64;
        queue.last_receive = (pid, now);
        self.used_bytes -= message.text.len() as u64 + OVERHEAD_BYTES;
        self.wake_message_sender(context, id);
        Ok(message)
    }

    pub(crate) fn remove_message_queue(&mut self, context: &mut Context, id: IpcId) {
        let queue = self.table.remove(id).unwrap_or_default();
        self.used_bytes -= queue.bytes + queue.messages.len() as u64 * OVERHEAD_BYTES;
        self.wake_message_waiters(context, id);
    }

    pub(crate) fn list_message_queues(&mut self) -> String {
        let lines = self.table.iter().map(|it| {
            let Queue { ref messages, bytes, last_send: send, last_receive: receive, .. } = it.body;
            let counts = [bytes, messages.len() as u64, send.0.into(), receive.0.into()];
            proc_line(it, &counts, &[send.1, receive.1, it.change_time])
        });
        proc_table("msqid perms cbytes qnum lspid lrpid uid gid cuid cgid stime rtime ctime", lines)
    }
}
