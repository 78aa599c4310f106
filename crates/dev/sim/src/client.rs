//! A simulated client. It sends one request at a time, retries until it gets a response, records all
//! responses, and finally reads all data back.

use crate::check::Failure;
use crate::check::linearizability::{Effect, History, Object, Operation};
use crate::machines::frames::Reply;
use crate::plan::MS;
use crate::random::Rng;
use crate::service::{Op, Response, encode_request, parse_reply};
use crate::simulation::{SimEvent, Simulation};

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
    pub(crate) response_count: u64,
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
            response_count: 0,
            max_latency_ns: 0,
            random,
        }
    }

    /// Returns the sequence number of the newest request.
    pub(crate) fn seq(&self) -> u64 {
        self.requests.len() as u64
    }

    /// Returns the newest request.
    pub(crate) fn last_op(&self) -> Option<Op> {
        self.requests.last().map(|(op, _)| *op)
    }

    /// Returns whether request `seq` is a block read.
    pub(crate) fn is_block_read(&self, seq: u64) -> bool {
        let index = (seq as usize).wrapping_sub(1);
        matches!(self.requests.get(index), Some((Op::Read { .. }, _)))
    }

    /// Generates the next request, or returns `None` once the readback is complete.
    pub(crate) fn next_request(&mut self, now_ns: u64, keys: u64, is_readback: bool) -> Option<Op> {
        let op = if is_readback {
            let index = self.readback_index.map_or(0, |index| index + 1);
            self.readback_index = Some(index);
            match index {
                key if key < keys => Op::Read { key },
                key if key == keys => Op::ReadCounter,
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
                7 => Op::Increment,
                8 => Op::ReadCounter,
                _ => Op::Nondeterministic,
            }
        };
        self.requests.push((op, None));
        self.pending_since_ns = Some(now_ns);
        Some(op)
    }

    /// Processes a response. Returns true if it is the first response to the newest request.
    pub(crate) fn handle_reply(&mut self, now_ns: u64, reply: Reply, history: &mut History) -> Result<bool, Failure> {
        const PROPERTY: &str = "repeated responses to a request are identical";
        let seq = reply.seq;
        let newest = self.seq();
        let Some((op, response)) = (seq as usize).checked_sub(1).and_then(|index| self.requests.get_mut(index)) else {
            return Err(Failure(
                PROPERTY,
                format!("client {} got a response to request {seq}, which it never sent", self.id),
            ));
        };
        match response {
            Some(first) if *first == reply.response => return Ok(false),
            Some(first) => {
                let description = format!(
                    "client {} got {first:?} and then {:?} for request {seq} ({op:?})",
                    self.id, reply.response
                );
                return Err(Failure(PROPERTY, description));
            }
            None => *response = Some(reply.response),
        }
        self.response_count += 1;
        let op = *op;
        let sent_ns = if seq == newest { self.pending_since_ns.take() } else { None };
        let Some(sent_ns) = sent_ns else { return Ok(false) };
        self.max_latency_ns = self.max_latency_ns.max(now_ns - sent_ns);
        record_operation(history, op, sent_ns, Some((now_ns, reply.response)));
        Ok(true)
    }

    /// Abandons the pending request because the VM exited. The request may have taken effect.
    pub(crate) fn abandon_request(&mut self, history: &mut History) {
        self.record_pending_request(history);
        self.pending_since_ns = None;
    }

    /// Records the pending request, if any, as an operation with unknown outcome.
    pub(crate) fn record_pending_request(&self, history: &mut History) {
        if let (Some(sent_ns), Some(op)) = (self.pending_since_ns, self.last_op()) {
            record_operation(history, op, sent_ns, None);
        }
    }
}

/// Adds an operation to the history. After a disk error the outcome is unknown.
fn record_operation(history: &mut History, op: Op, invoked_ns: u64, response: Option<(u64, Response)>) {
    let (object, effect) = match op {
        Op::Write { key, value } => (Object::Block(key), Effect::Write(value)),
        Op::Read { key } => (Object::Block(key), Effect::Read),
        Op::Increment => (Object::Counter(history.boot_index), Effect::Add),
        Op::ReadCounter => (Object::Counter(history.boot_index), Effect::Read),
        Op::Nondeterministic => return,
    };
    let returned = match response {
        Some((at, Response::Done)) => Some((at, 0)),
        Some((at, Response::Value(value))) => Some((at, value)),
        Some((_, Response::DiskError)) | None => None,
    };
    if returned.is_some() || effect != Effect::Read {
        history.push(object, Operation { effect, invoked_ns, returned });
    }
}

impl Simulation {
    /// Sends a client's next request, or retries request `seq` if it has no response.
    pub(crate) fn send_client_request(&mut self, index: usize, seq: u64) {
        let is_readback = self.now > self.readback_start_ns();
        let now = self.now;
        let keys = self.plan.keys;
        let client = &mut self.clients[index];
        let is_retry = client.pending_since_ns.is_some();
        if seq != client.seq() || client.done {
            return;
        }
        let op = if is_retry { client.last_op() } else { client.next_request(now, keys, is_readback) };
        let Some(op) = op else { return };
        let id = client.id;
        let seq = client.seq();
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
        let is_block = |id, seq| client_by_id(id).is_some_and(|client| client.is_block_read(seq));
        let Some(reply) = parse_reply(self.plan.machine, frame, is_block) else { return Ok(()) };
        let index = (reply.client as usize).wrapping_sub(1);
        let now = self.now;
        let think_ns = self.plan.think_time_ns;
        let Some(client) = self.clients.get_mut(index) else { return Ok(()) };
        if client.handle_reply(now, reply, &mut self.checks.history)? {
            let id = client.id;
            let seq = client.seq();
            let pause = client.random.below(think_ns);
            self.timeline.log(now, "clients", format_args!("{id} receives {seq}: {:?}", reply.response));
            self.schedule(now + pause, SimEvent::Client(index, seq));
        }
        Ok(())
    }
}
