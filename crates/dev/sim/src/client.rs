//! A simulated client. It sends one request at a time, retries until it gets a response, records all
//! responses, and finally reads all data back.

use crate::check::Failure;
use crate::check::linearizability::{Effect, History, Object, Operation};
use crate::machines::frames::Reply;
use crate::plan::MS;
use crate::random::Rng;
use crate::service::{Op, Response, encode_request, parse_reply};
use crate::world::{SimEvent, World};

/// Each written value is unique: the client ID shifted by this amount, plus the sequence number.
const VALUE_SHIFT: u32 = 32;
const RETRY_INTERVAL_NS: u64 = 40 * MS;

#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) id: u64,
    /// Each request and its first response, indexed by sequence number minus one.
    requests: Vec<(Op, Option<Response>)>,
    /// Send time of the newest request, or `None` once it has a response.
    pub(crate) pending_since_ns: Option<u64>,
    /// Position in the final readback, which reads each block and then the counter.
    readback_index: Option<u64>,
    pub(crate) done: bool,
    pub(crate) responses: u64,
    pub(crate) max_latency_ns: u64,
    pub(crate) random: Rng,
}

impl Client {
    pub(crate) fn new(id: u64, random: Rng) -> Self {
        Self {
            id,
            requests: Vec::new(),
            pending_since_ns: None,
            readback_index: None,
            done: false,
            responses: 0,
            max_latency_ns: 0,
            random,
        }
    }

    /// Returns the sequence number of the newest request.
    pub(crate) fn seq(&self) -> u64 {
        self.requests.len() as u64
    }

    /// Returns the newest request.
    pub(crate) fn op(&self) -> Option<Op> {
        self.requests.last().map(|(op, _)| *op)
    }

    /// Returns whether request `seq` is a block read.
    pub(crate) fn is_block(&self, seq: u64) -> bool {
        let index = (seq as usize).wrapping_sub(1);
        matches!(self.requests.get(index), Some((Op::Read { .. }, _)))
    }

    /// Generates the next request, or returns `None` once the readback is complete.
    pub(crate) fn next_request(&mut self, now_ns: u64, keys: u64, is_readback: bool) -> Option<Op> {
        let op = if is_readback {
            let round = self.readback_index.map_or(0, |round| round + 1);
            self.readback_index = Some(round);
            match round {
                key if key < keys => Op::Read { key },
                key if key == keys => Op::Total,
                _ => {
                    self.done = true;
                    return None;
                }
            }
        } else {
            let key = self.random.below(keys);
            match self.random.below(10) {
                0..4 => Op::Write { key, value: self.id << VALUE_SHIFT | (self.seq() + 1) },
                4..7 => Op::Read { key },
                7 => Op::Add,
                8 => Op::Total,
                _ => Op::Other,
            }
        };
        self.requests.push((op, None));
        self.pending_since_ns = Some(now_ns);
        Some(op)
    }

    /// Processes a response. Returns true if it is the first response to the newest request.
    pub(crate) fn handle_reply(&mut self, now_ns: u64, reply: Reply, history: &mut History) -> Result<bool, Failure> {
        const NAME: &str = "no response is contradicted";
        let (seq, newest) = (reply.seq, self.seq());
        let Some((op, answer)) = (seq as usize).checked_sub(1).and_then(|index| self.requests.get_mut(index)) else {
            return Err(Failure(
                NAME,
                format!("client {} got a response to request {seq}, which it never sent", self.id),
            ));
        };
        match answer {
            Some(first) if *first == reply.answer => return Ok(false),
            Some(first) => {
                let description =
                    format!("client {} got {first:?} and then {:?} for request {seq} ({op:?})", self.id, reply.answer);
                return Err(Failure(NAME, description));
            }
            None => *answer = Some(reply.answer),
        }
        self.responses += 1;
        let op = *op;
        let sent_ns = if seq == newest { self.pending_since_ns.take() } else { None };
        let Some(sent_ns) = sent_ns else { return Ok(false) };
        self.max_latency_ns = self.max_latency_ns.max(now_ns - sent_ns);
        record_operation(history, op, sent_ns, Some((now_ns, reply.answer)));
        Ok(true)
    }

    /// Abandons the pending request because the VM exited. The request may have taken effect.
    pub(crate) fn abandon_request(&mut self, history: &mut History) {
        self.finish(history);
        self.pending_since_ns = None;
    }

    /// Records the pending request, if any, as an operation with unknown outcome.
    pub(crate) fn finish(&self, history: &mut History) {
        if let (Some(sent_ns), Some(op)) = (self.pending_since_ns, self.op()) {
            record_operation(history, op, sent_ns, None);
        }
    }
}

/// Adds an operation to the history. After a disk error the outcome is unknown.
fn record_operation(history: &mut History, op: Op, invoked_ns: u64, answer: Option<(u64, Response)>) {
    let (object, effect) = match op {
        Op::Write { key, value } => (Object::Block(key), Effect::Write(value)),
        Op::Read { key } => (Object::Block(key), Effect::Read),
        Op::Add => (Object::Counter(history.vm_run), Effect::Add),
        Op::Total => (Object::Counter(history.vm_run), Effect::Read),
        Op::Other => return,
    };
    let returned = match answer {
        Some((at, Response::Done)) => Some((at, 0)),
        Some((at, Response::Value(value))) => Some((at, value)),
        Some((_, Response::DiskError)) | None => None,
    };
    if returned.is_some() || effect != Effect::Read {
        history.push(object, Operation { effect, invoked_ns, returned });
    }
}

impl World {
    /// Sends a client's next request, or retries request `seq` if it has no response.
    pub(crate) fn send_client_request(&mut self, index: usize, seq: u64) {
        let is_readback = self.now > self.readback_start_ns();
        let (now, keys) = (self.now, self.plan.keys);
        let client = &mut self.clients[index];
        let is_retry = client.pending_since_ns.is_some();
        if seq != client.seq() || client.done {
            return;
        }
        let op = if is_retry { client.op() } else { client.next_request(now, keys, is_readback) };
        let Some(op) = op else { return };
        let (id, seq) = (client.id, client.seq());
        let wait = RETRY_INTERVAL_NS + client.random.below(RETRY_INTERVAL_NS / 4);
        if !is_retry {
            self.timeline.log(now, "clients", format_args!("{id} sends {seq}: {op:?}"));
        }
        let frame = encode_request(self.plan.machine, id, seq, op);
        for port in self.net.ports(is_retry) {
            for arrival in self.net.arrivals(now, port) {
                self.schedule(arrival, SimEvent::ToGuest(port, frame.clone()));
            }
        }
        self.schedule(now + wait, SimEvent::Client(index, seq));
    }

    /// Delivers a frame from the guest to its client.
    pub(crate) fn deliver_to_clients(&mut self, frame: &[u8]) -> Result<(), Failure> {
        let clients = &self.clients;
        let client_by_id = |id: u64| clients.get((id as usize).wrapping_sub(1));
        let is_block = |id, seq| client_by_id(id).is_some_and(|client| client.is_block(seq));
        let Some(reply) = parse_reply(self.plan.machine, frame, is_block) else { return Ok(()) };
        let index = (reply.client as usize).wrapping_sub(1);
        let (now, think_ns) = (self.now, self.plan.think_ns);
        let Some(client) = self.clients.get_mut(index) else { return Ok(()) };
        if client.handle_reply(now, reply, &mut self.checks.history)? {
            let (id, seq) = (client.id, client.seq());
            let pause = client.random.below(think_ns);
            self.timeline.log(now, "clients", format_args!("{id} receives {seq}: {:?}", reply.answer));
            self.schedule(now + pause, SimEvent::Client(index, seq));
        }
        Ok(())
    }
}
