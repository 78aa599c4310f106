//! Snapshot format of the model machine: all state except queued outputs. Requests and responses are stored
//! as network frames.

use super::{DiskStage, ModelMachine, Work};
use crate::machines::frames::model::{Request, encode_response, parse_response};
use crate::service::Response;
use pollux_machine::{CowSnapshot, Inspect};
use pollux_types::{Clock, ClockRate, Icount, VirtTime};

/// Number of snapshot bytes that count as one page for the `max_pages` limit of a read.
pub(super) const BYTES_PER_PAGE: usize = 64;

impl ModelMachine {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let words = [
            self.icount,
            self.clock.base_icount.0,
            self.clock.base.0,
            self.clock.rate.0,
            self.hash,
            self.counter,
            self.steps_left,
            self.next_request,
            self.next_tick,
            u64::from(self.halted),
            self.last_responses.len() as u64,
            self.work.len() as u64,
            self.disk_requests.len() as u64,
        ];
        for word in words.iter() {
            out.extend(word.to_le_bytes());
        }
        for (client, (seq, answer)) in &self.last_responses {
            out.extend(encode_response(*client, *seq, *answer, 0));
        }
        for work in &self.work {
            match work {
                Work::Begin(request) => {
                    out.push(0);
                    out.extend(request.encode());
                }
                Work::Finish(request, answer) => {
                    out.push(1);
                    out.extend(request.encode());
                    out.extend(encode_response(request.client, request.seq, *answer, 0));
                }
                Work::Tick => out.push(2),
            }
        }
        for (id, (_, request, stage)) in &self.disk_requests {
            out.extend(id.to_le_bytes());
            out.push(*stage as u8);
            out.extend(request.encode());
        }
        out
    }

    /// Restores a machine. Returns `None` if the snapshot is invalid.
    pub(crate) fn restore(snapshot: &[u8]) -> Option<Self> {
        let mut reader = Reader(snapshot);
        let mut model = Self {
            icount: reader.word()?,
            clock: Clock {
                base_icount: Icount(reader.word()?),
                base: VirtTime(reader.word()?),
                rate: ClockRate(reader.word()?),
            },
            hash: reader.word()?,
            counter: reader.word()?,
            steps_left: reader.word()?,
            next_request: reader.word()?,
            next_tick: reader.word()?,
            halted: reader.word()? != 0,
            ..Self::default()
        };
        let [response_count, work_count, disk_request_count] = [reader.word()?, reader.word()?, reader.word()?];
        for _ in 0..response_count {
            let (client, seq, answer) = reader.response()?;
            model.last_responses.insert(client, (seq, answer));
        }
        for _ in 0..work_count {
            model.work.push_back(match reader.byte()? {
                0 => Work::Begin(reader.request()?),
                1 => Work::Finish(reader.request()?, reader.response()?.2),
                _ => Work::Tick,
            });
        }
        for _ in 0..disk_request_count {
            let id = reader.word()?;
            let stage = reader.byte()?;
            let stage =
                [DiskStage::Writing, DiskStage::Flushing, DiskStage::Reading].get(usize::from(stage)).copied()?;
            let request = reader.request()?;
            model.disk_requests.insert(id, (stage.disk_request(id, &request), request, stage));
        }
        reader.0.is_empty().then_some(model)
    }
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, bytes: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(bytes)?;
        self.0 = rest;
        Some(taken)
    }

    fn byte(&mut self) -> Option<u8> {
        self.take(1).map(|bytes| bytes[0])
    }

    fn word(&mut self) -> Option<u64> {
        Some(u64::from_le_bytes(*self.take(8)?.first_chunk()?))
    }

    fn request(&mut self) -> Option<Request> {
        Request::parse(self.take(Request::FRAME_BYTES)?)
    }

    fn response(&mut self) -> Option<(u64, u64, Response)> {
        let reply = parse_response(self.take(Request::REPLY_BYTES)?)?;
        Some((reply.client, reply.seq, reply.response))
    }
}

impl CowSnapshot for ModelMachine {
    fn begin_snapshot(&mut self) {
        self.snapshot = Some(self.encode());
    }

    fn compute_snapshot_size(&mut self, _max_pages: usize) -> Option<u64> {
        Some(self.snapshot.as_ref().map_or(0, |bytes_left| bytes_left.len() as u64))
    }

    fn read_snapshot(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool {
        let Some(bytes_left) = self.snapshot.as_mut().filter(|bytes_left| !bytes_left.is_empty()) else { return false };
        let bytes = bytes_left.len().min(max_pages.saturating_mul(BYTES_PER_PAGE));
        out.extend(bytes_left.drain(..bytes));
        true
    }

    fn discard_snapshot(&mut self) {
        self.snapshot = None;
    }

    fn inspector(&self) -> Option<&dyn Inspect> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machines::NET_SLOT;
    use crate::service::Op;
    use pollux_machine::{Machine, Replayable};
    use pollux_types::Input;

    #[test]
    fn restored_model_behaves_like_original() {
        let mut machine = ModelMachine::new();
        for (client, op) in
            [(1, Op::Write { key: 0, value: 7 }), (2, Op::Increment), (3, Op::Read { key: 0 }), (4, Op::ReadCounter)]
        {
            let frame = Request { client, seq: 1, op }.encode();
            machine.apply(&Input::Packet { slot: NET_SLOT, frame });
        }
        for until in (10_000..1_500_000).step_by(10_000) {
            machine.run(Icount(until));
            while machine.take_output().is_some() {}
            let mut snapshot = Vec::new();
            machine.begin_snapshot();
            while machine.read_snapshot(1, &mut snapshot) {}
            let mut copy = ModelMachine::restore(&snapshot).expect("restore the snapshot");
            assert_eq!((copy.digest(), copy.pending_requests()), (machine.digest(), machine.pending_requests()));
            assert!(ModelMachine::restore(&snapshot[1..]).is_none());
            let results = [&mut copy, &mut machine.clone()].map(|machine| {
                let stop = machine.run(Icount(until + 300_000));
                (stop, machine.take_output(), machine.digest())
            });
            assert_eq!(results[0], results[1]);
        }
    }
}
