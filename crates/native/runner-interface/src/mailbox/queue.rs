//! The two queues of an open pipeline ([`crate::ipc::PipelineOptions`]): inputs for the workers, and their reports.
//!
//! A queue is a sequence of messages without gaps. Its writer publishes their end in a word. It does not wrap around: a
//! full queue closes the pipeline, and the host process empties both before it opens the next one.
//!
//! Invariant: the host process keeps its own positions, and checks the only one that it reads.

use super::{Mailbox, MessageWriter, QUEUES_OFFSET, Word, invalid};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;

/// The size of each queue.
pub const QUEUE_BYTES: usize = 2 << 20;

#[derive(Clone, Copy, Debug)]
pub enum Queue {
    /// Of `pollux_types::Input`.
    Inputs,
    /// Of [`crate::ipc::RunReport`].
    Reports,
}

impl Queue {
    pub(super) fn offset(self) -> usize {
        QUEUES_OFFSET + self as usize * QUEUE_BYTES
    }

    fn end_word(self) -> Word {
        match self {
            Self::Inputs => Word::InputsEnd,
            Self::Reports => Word::ReportsEnd,
        }
    }
}

impl Mailbox {
    /// Empties both queues, and lets the next pipeline stay open. No run may be in progress.
    pub fn reset_queues(&self) {
        for word in [Word::InputsEnd, Word::InputsStart, Word::ReportsEnd, Word::Close] {
            self.set(word, 0);
        }
    }

    /// Returns the end of the messages in `queue`, in bytes.
    #[inline]
    pub fn queue_end(&self, queue: Queue) -> usize {
        self.get(queue.end_word()) as usize
    }

    /// Appends `message` to `queue`, whose messages end at `end`. Returns the new end, or `None` if there is no room.
    pub fn append(&mut self, queue: Queue, end: usize, message: &impl Serialize) -> Option<usize> {
        let space = queue.offset() + end.min(QUEUE_BYTES)..queue.offset() + QUEUE_BYTES;
        self.buffer.clear();
        let mut writer = MessageWriter { mailbox: self, space };
        postcard::to_io(message, &mut writer).ok()?;
        let end = writer.space.start - queue.offset();
        self.set(queue.end_word(), end as u32);
        self.queue_bytes[queue as usize] = self.queue_bytes[queue as usize].max(end);
        Some(end)
    }

    /// Returns the messages of `queue` from the byte `start` on, and moves `start` to their end.
    ///
    /// Fails with `InvalidData` if that end or a message is invalid.
    pub fn take_queued<T: DeserializeOwned>(&mut self, queue: Queue, start: &mut usize) -> io::Result<Vec<T>> {
        let end = self.queue_end(queue);
        if !(*start..=QUEUE_BYTES).contains(&end) {
            return Err(invalid("invalid end of a queue"));
        }
        self.memory.read(queue.offset() + *start, end - *start, &mut self.buffer);
        self.queue_bytes[queue as usize] = self.queue_bytes[queue as usize].max(end);
        *start = end;
        let mut messages = Vec::new();
        let mut rest = &self.buffer[..];
        while !rest.is_empty() {
            let (message, remaining) = postcard::take_from_bytes(rest).map_err(invalid)?;
            messages.push(message);
            rest = remaining;
        }
        Ok(messages)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::pair;
    use super::*;

    #[test]
    fn messages_arrive_once_and_in_order_until_the_queue_is_full() {
        let [mut writer, mut reader] = pair();
        let mut start = 0;
        let end = writer.append(Queue::Inputs, 0, &"first").expect("the queue is empty");
        let end = writer.append(Queue::Inputs, end, &"second").expect("the queue has room");
        assert_eq!(writer.append(Queue::Inputs, end, &"x".repeat(QUEUE_BYTES - end)), None);
        assert_eq!(reader.take_queued::<String>(Queue::Reports, &mut 0).expect("read the other queue"), [""; 0]);
        assert_eq!(reader.take_queued::<String>(Queue::Inputs, &mut start).expect("read"), ["first", "second"]);
        writer.append(Queue::Inputs, end, &"third").expect("a refused message takes no room");
        assert_eq!(reader.take_queued::<String>(Queue::Inputs, &mut start).expect("read"), ["third"]);
    }

    #[test]
    fn forged_end_is_refused() {
        let [mut writer, mut reader] = pair();
        let end = writer.append(Queue::Reports, 0, &"report").expect("the queue is empty");
        for (mut start, forged) in [(end, end - 1), (0, end - 1), (0, QUEUE_BYTES + 1), (0, u32::MAX as usize)] {
            writer.set(Word::ReportsEnd, forged as u32);
            assert!(reader.take_queued::<String>(Queue::Reports, &mut start).is_err(), "{forged}");
        }
    }
}
