//! Two clients of redis, each with one connection, and everything that they asked and heard in a round.
//!
//! A connection that breaks is not opened again: it ends the client with an error, and that is a violation. Of a VM that
//! lives through many rounds the clients keep their connections ([`Desk`]), and have other keys in each; what they wrote is
//! read back at the end of its round and of the next one, so that it has outlived two.

use anyhow::{Context, Result, anyhow, ensure};
use pollux_demo::redis::Connection;
use pollux_io::clock;
use pollux_sim::{Effect, Operation, Random};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// A reply that takes longer is a service that has stopped.
const REPLY_PATIENCE: Duration = Duration::from_secs(30);
/// Registers that both clients write and read.
pub const REGISTERS: u64 = 3;
/// Bytes of what one APPEND adds.
pub const TOKEN_BYTES: usize = 8;
/// Commands under way while everything is read back.
const BATCH: usize = 64;

/// What was asked about.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Object {
    /// SET and GET of a key that everybody writes.
    Register(u64),
    /// INCR and GET.
    Counter,
    /// APPEND and STRLEN, in tokens.
    List,
}

/// What one client saw.
#[derive(Default)]
pub struct Seen {
    /// Questions and answers, in order.
    pub operations: Vec<(Object, Operation)>,
    /// Writes to keys of its own that were acknowledged.
    pub own_writes: u64,
    /// Tokens that it appended, with the length (in tokens) that the answer named.
    pub tokens: Vec<(String, u64)>,
    /// When each request left and its reply came.
    pub times: Vec<(u64, u64)>,
}

/// The clients' connections, between two rounds.
pub struct Desk {
    connections: Vec<Connection>,
    /// The round before, and how many keys of its own each client wrote in it.
    before: Option<(u64, Vec<u64>)>,
}

impl Desk {
    /// Connects both.
    pub fn open(service: SocketAddr) -> Result<Self> {
        let open = |_| Connection::open(service, REPLY_PATIENCE).context("cannot connect to redis");
        Ok(Self { connections: (0..2).map(open).collect::<Result<_>>()?, before: None })
    }
}

/// What was read back at the end.
pub struct ReadBack {
    /// Keys of a client's own whose value is not what was acknowledged.
    pub lost: u64,
    /// Replies read.
    pub replies: u64,
    /// The list, whole.
    pub list: String,
}

#[derive(Default)]
struct Control {
    stop: AtomicBool,
    pause: AtomicBool,
    /// Clients that are silent because they were told to.
    paused: AtomicU64,
    /// Since the last [`Clients::mark`], per client.
    replies: [AtomicU64; 2],
}

/// The clients at work.
pub struct Clients {
    control: Arc<Control>,
    round: u64,
    before: Option<(u64, Vec<u64>)>,
    threads: Vec<JoinHandle<Result<(Connection, Seen)>>>,
}

/// Waits until redis answers.
pub fn wait_ready(service: SocketAddr, patience: Duration, alive: impl Fn() -> Result<()>) -> Result<()> {
    let begun = Instant::now();
    loop {
        alive()?;
        let ping = Connection::open(service, Duration::from_secs(2)).and_then(|mut c| c.call(&["PING"]));
        if ping.is_ok_and(|reply| reply.as_deref() == Some("PONG")) {
            return Ok(());
        }
        ensure!(begun.elapsed() < patience, "no answer from redis within {patience:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

impl Clients {
    /// Starts.
    pub fn start(desk: Desk, seed: u64, round: u64) -> Result<Self> {
        let control = Arc::<Control>::default();
        let mut threads = Vec::new();
        for (id, connection) in (0..).zip(desk.connections) {
            let random = Random::new(seed, &format!("client {id} of round {round}"));
            let control = control.clone();
            let client = Client { id, round, connection, random, seen: Seen::default() };
            threads.push(
                std::thread::Builder::new()
                    .name(format!("client{id}"))
                    .spawn(move || client.work(&control))?,
            );
        }
        Ok(Self { control, round, before: desk.before, threads })
    }

    /// Returns when both are silent, with nothing under way.
    pub fn pause(&self) {
        self.control.pause.store(true, Ordering::Relaxed);
        let begun = Instant::now();
        while self.control.paused.load(Ordering::Relaxed) < 2 && begun.elapsed() < Duration::from_secs(2) {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// They go on.
    pub fn resume(&self) {
        self.control.pause.store(false, Ordering::Relaxed);
    }

    /// Counts replies from now on.
    pub fn mark(&self) {
        for replies in &self.control.replies {
            replies.store(0, Ordering::Relaxed);
        }
    }

    /// Replies to the slower client since the mark.
    pub fn replies(&self) -> u64 {
        self.control.replies.iter().map(|replies| replies.load(Ordering::Relaxed)).min().unwrap_or(0)
    }

    /// Whether one has given up.
    pub fn have_ended(&self) -> bool {
        self.threads.iter().any(JoinHandle::is_finished)
    }

    /// Stops both, reads everything back through the same connections.
    pub fn finish(self) -> Result<(Vec<Seen>, ReadBack, Desk)> {
        self.control.stop.store(true, Ordering::Relaxed);
        let ended = self.threads.into_iter().enumerate().map(|(id, thread)| {
            let result = thread.join().map_err(|_| anyhow!("client {id} crashed"))?;
            result.with_context(|| format!("connection {id} did not survive"))
        });
        let ended = ended.collect::<Result<Vec<_>>>()?;
        let (mut connections, mut seen): (Vec<_>, Vec<_>) = ended.into_iter().unzip();
        let mut back = ReadBack { lost: 0, replies: 0, list: String::new() };
        let written: Vec<u64> = seen.iter().map(|client| client.own_writes).collect();
        for (id, connection) in connections.iter_mut().enumerate() {
            read_own(connection, self.round, id, written[id], &mut back)?;
            if let Some((round, written)) = &self.before {
                read_own(connection, *round, id, written[id], &mut back)?;
                forget(connection, *round, id, written[id])?;
            }
        }
        let (connection, seen_by_first) = (&mut connections[0], &mut seen[0]);
        for object in (0..REGISTERS).map(Object::Register).chain([Object::Counter, Object::List]) {
            ask(connection, seen_by_first, self.round, object, Effect::Read)?;
        }
        back.list = connection.call(&["GET", &Object::List.key(self.round)])?.unwrap_or_default();
        back.replies += 1;
        Ok((seen, back, Desk { connections, before: Some((self.round, written)) }))
    }
}

impl Object {
    /// What redis knows it by in a round.
    fn key(self, round: u64) -> String {
        match self {
            Self::Register(n) => format!("{round}:register:{n}"),
            Self::Counter => format!("{round}:counter"),
            Self::List => format!("{round}:list"),
        }
    }
}

/// A key that only this client writes, once.
fn own_key(round: u64, id: usize, seq: u64) -> String {
    format!("{round}:own:{id}:{seq}")
}

fn read_own(
    connection: &mut Connection,
    round: u64,
    id: usize,
    written: u64,
    back: &mut ReadBack,
) -> Result<()> {
    let keys: Vec<u64> = (0..written).collect();
    for batch in keys.chunks(BATCH) {
        for seq in batch {
            connection.queue(&["GET", &own_key(round, id, *seq)]);
        }
        for seq in batch {
            let value = connection.receive().context("reading back")?;
            back.replies += 1;
            back.lost += u64::from(value != Some(format!("{id}-{seq}")));
        }
    }
    Ok(())
}

/// Nobody asks for a round's keys any more: a VM that lives for long would be full of them.
fn forget(connection: &mut Connection, round: u64, id: usize, written: u64) -> Result<()> {
    let shared = (0..REGISTERS).map(Object::Register).chain([Object::Counter, Object::List]);
    let shared = shared.filter(|_| id == 0).map(|object| object.key(round));
    let keys: Vec<String> = (0..written).map(|seq| own_key(round, id, seq)).chain(shared).collect();
    for batch in keys.chunks(BATCH) {
        let words: Vec<&str> = ["UNLINK"].into_iter().chain(batch.iter().map(String::as_str)).collect();
        connection.call(&words)?;
    }
    Ok(())
}

/// One question; its answer goes into the history.
fn ask(
    connection: &mut Connection,
    seen: &mut Seen,
    round: u64,
    object: Object,
    effect: Effect,
) -> Result<u64> {
    let key = object.key(round);
    let invoked_ns = clock::now().0;
    let reply = match (object, effect) {
        (Object::Register(_), Effect::Write(value)) => connection.call(&["SET", &key, &value.to_string()])?,
        (Object::Counter, Effect::Add) => connection.call(&["INCR", &key])?,
        (Object::Register(_) | Object::Counter, _) => connection.call(&["GET", &key])?,
        (Object::List, _) => connection.call(&["STRLEN", &key])?,
    };
    let replied_ns = clock::now().0;
    let value = match effect {
        Effect::Write(_) => {
            ensure!(reply.as_deref() == Some("OK"), "SET answered {reply:?}");
            0
        }
        Effect::Read | Effect::Add => match reply {
            None => 0,
            Some(text) => text.parse().with_context(|| format!("{object:?} says {text:?}"))?,
        },
    };
    let value = if object == Object::List { value / TOKEN_BYTES as u64 } else { value };
    seen.operations.push((object, Operation { effect, invoked_ns, returned: Some((replied_ns, value)) }));
    seen.times.push((invoked_ns, replied_ns));
    Ok(value)
}

struct Client {
    id: u64,
    round: u64,
    connection: Connection,
    random: Random,
    seen: Seen,
}

impl Client {
    fn work(mut self, control: &Control) -> Result<(Connection, Seen)> {
        while !control.stop.load(Ordering::Relaxed) {
            if control.pause.load(Ordering::Relaxed) {
                control.paused.fetch_add(1, Ordering::Relaxed);
                while control.pause.load(Ordering::Relaxed) && !control.stop.load(Ordering::Relaxed) {
                    std::thread::sleep(Duration::from_micros(200));
                }
                control.paused.fetch_sub(1, Ordering::Relaxed);
            }
            self.step()?;
            control.replies[self.id as usize].fetch_add(1, Ordering::Relaxed);
        }
        Ok((self.connection, self.seen))
    }

    fn step(&mut self) -> Result<()> {
        // No value is written twice.
        let unique = 1 + 2 * self.seen.operations.len() as u64 + self.id;
        let register = Object::Register(self.random.below(REGISTERS));
        let (object, effect) = match self.random.below(10) {
            0..3 => return self.write_own(),
            3 => return self.append(),
            4 => (Object::Counter, Effect::Add),
            5 => (Object::Counter, Effect::Read),
            6 => (Object::List, Effect::Read),
            7 => (register, Effect::Read),
            _ => (register, Effect::Write(unique)),
        };
        ask(&mut self.connection, &mut self.seen, self.round, object, effect).map(|_| ())
    }

    /// With `appendfsync always`, an `OK` means that the write is on the disk.
    fn write_own(&mut self) -> Result<()> {
        let (id, seq) = (self.id, self.seen.own_writes);
        let invoked_ns = clock::now().0;
        let reply =
            self.connection.call(&["SET", &own_key(self.round, id as usize, seq), &format!("{id}-{seq}")])?;
        ensure!(reply.as_deref() == Some("OK"), "SET answered {reply:?}");
        self.seen.times.push((invoked_ns, clock::now().0));
        self.seen.own_writes += 1;
        Ok(())
    }

    fn append(&mut self) -> Result<()> {
        let token = format!("{}{:07}", self.id, self.seen.tokens.len());
        let invoked_ns = clock::now().0;
        let reply = self.connection.call(&["APPEND", &Object::List.key(self.round), &token])?;
        let replied_ns = clock::now().0;
        let bytes: u64 = reply.context("APPEND answered nothing")?.parse().context("APPEND's answer")?;
        let length = bytes / TOKEN_BYTES as u64;
        let operation = Operation { effect: Effect::Add, invoked_ns, returned: Some((replied_ns, length)) };
        self.seen.operations.push((Object::List, operation));
        self.seen.times.push((invoked_ns, replied_ns));
        self.seen.tokens.push((token, length));
        Ok(())
    }
}
