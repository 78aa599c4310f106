//! The log of a container's console, and the sessions of the exec agent that read it (`pollux logs`).

use crate::exec_agent::{AgentResponse, OUTPUT_CHUNK_BYTES, OUTPUT_WINDOW, response_output};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use pollux_types::Output;
use pollux_view::{OutputLog, OutputRecord, OutputStream};
use serde::{Deserialize, Serialize};

/// Its methods queue the responses to its readers in `outputs`.
#[derive(Serialize, Deserialize)]
pub(crate) struct ContainerLog {
    log: OutputLog,
    /// By session ID.
    readers: BTreeMap<u64, Reader>,
}

#[derive(Serialize, Deserialize)]
struct Reader {
    /// The next offset to send. A slow reader misses what has left the log.
    offset: u64,
    /// The offset at which the session ends, unless it follows the log.
    end: Option<u64>,
    /// Bytes that may be sent before the next acknowledgement.
    credit: u64,
}

impl ContainerLog {
    pub(crate) fn new(capacity: usize) -> Self {
        Self { log: OutputLog::new(capacity), readers: BTreeMap::new() }
    }

    pub(crate) fn reader_count(&self) -> usize {
        self.readers.len()
    }

    pub(crate) fn output(&self) -> &OutputLog {
        &self.log
    }

    pub(crate) fn append(&mut self, stream: OutputStream, time_ns: u64, bytes: &[u8], outputs: &mut VecDeque<Output>) {
        self.log.append(stream, time_ns, bytes);
        self.readers.retain(|id, reader| reader.send(*id, &self.log, outputs));
    }

    pub(crate) fn add_reader(&mut self, id: u64, follows: bool, outputs: &mut VecDeque<Output>) {
        let end = self.log.end();
        outputs.push_back(response_output(id, &AgentResponse::LogStart { end }));
        self.readers.insert(id, Reader { offset: 0, end: (!follows).then_some(end), credit: 0 });
        self.acknowledge(id, OUTPUT_WINDOW, outputs);
    }

    /// Does nothing unless the session reads this log.
    pub(crate) fn acknowledge(&mut self, id: u64, bytes: u64, outputs: &mut VecDeque<Output>) {
        let Some(reader) = self.readers.get_mut(&id) else { return };
        reader.credit = reader.credit.saturating_add(bytes).min(OUTPUT_WINDOW);
        if !reader.send(id, &self.log, outputs) {
            self.readers.remove(&id);
        }
    }

    pub(crate) fn remove_all_readers(&mut self) {
        self.readers.clear();
    }

    pub(crate) fn remove_reader(&mut self, id: u64) {
        self.readers.remove(&id);
    }
}

impl Reader {
    /// Sends what the credit allows. Returns false once the session is over.
    fn send(&mut self, id: u64, log: &OutputLog, outputs: &mut VecDeque<Output>) -> bool {
        loop {
            if self.end.is_some_and(|end| self.offset >= end) {
                outputs.push_back(response_output(id, &AgentResponse::Exited(0)));
                return false;
            }
            let mut room = self.credit.min(OUTPUT_CHUNK_BYTES) as usize;
            let mut records = Vec::new();
            while let Some(record) = log.read(self.offset, room.saturating_sub(OutputRecord::OVERHEAD_BYTES)) {
                room -= record.encoded_bytes();
                self.credit -= record.encoded_bytes() as u64;
                self.offset = record.end();
                records.push(record);
            }
            if records.is_empty() {
                return true;
            }
            outputs.push_back(response_output(id, &AgentResponse::Log(records)));
        }
    }
}
