//! Two redis clients, each with one connection, and their request histories.
//!
//! Clients never reconnect: a broken connection is a violation. With a long-lived VM they keep their
//! connections ([`ClientConnections`]) and use new keys in each round. Writes are read back at the end of
//! that round and of the next, so they must survive two rounds.

use anyhow::{Context, Result, anyhow, ensure};
use pollux_demo::redis::Connection;
use pollux_io::clock;
use pollux_sim::{Effect, Operation, Rng};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// A reply that takes longer than this counts as a service outage.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// Registers that both clients write and read.
pub const REGISTER_COUNT: u64 = 3;
/// Size of the unique value (token) that each APPEND adds to the list.
pub const TOKEN_BYTES: usize = 8;
/// Pipeline depth during the readback.
const READBACK_BATCH: usize = 64;

/// The target of an operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Object {
    /// SET and GET of a key that both clients write.
    Register(u64),
    /// INCR and GET.
    Counter,
    /// APPEND and STRLEN of a string that serves as a list. Its length is counted in tokens.
    List,
}

/// The history of one client.
#[derive(Default)]
pub struct ClientHistory {
    /// Completed operations, in order.
    pub operations: Vec<(Object, Operation)>,
    /// Number of acknowledged writes to this client's private keys.
    pub private_writes: u64,
    /// Each appended token and the list length, in tokens, that the reply reported.
    pub tokens: Vec<(String, u64)>,
    /// Send time and reply time of each request, in nanoseconds.
    pub times: Vec<(u64, u64)>,
}

/// The clients' connections between rounds.
pub struct ClientConnections {
    connections: Vec<Connection>,
    /// The previous round, and the number of private keys that each client wrote in it.
    previous_round: Option<(u64, Vec<u64>)>,
}

impl ClientConnections {
    /// Connects both clients.
    pub fn open(service: SocketAddr) -> Result<Self> {
        let open = |_| Connection::open(service, REPLY_TIMEOUT).context("cannot connect to redis");
        Ok(Self { connections: (0..2).map(open).collect::<Result<_>>()?, previous_round: None })
    }
}

/// Result of the final readback.
pub struct ReadBack {
    /// Number of private keys whose value differs from the acknowledged one.
    pub lost: u64,
    /// Replies read.
    pub replies: u64,
    /// Contents of the list.
    pub list: String,
}

#[derive(Default)]
struct ClientControl {
    stop_requested: AtomicBool,
    pause_requested: AtomicBool,
    /// Number of clients that are currently paused.
    paused_count: AtomicU64,
    /// Replies per client since the last [`Clients::reset_reply_counts`].
    replies: [AtomicU64; 2],
}

/// The running client threads.
pub struct Clients {
    control: Arc<ClientControl>,
    round: u64,
    previous_round: Option<(u64, Vec<u64>)>,
    threads: Vec<JoinHandle<Result<(Connection, ClientHistory)>>>,
}

/// Waits until redis responds to PING.
pub fn wait_ready(service: SocketAddr, timeout: Duration, check_alive: impl Fn() -> Result<()>) -> Result<()> {
    let started = Instant::now();
    loop {
        check_alive()?;
        let ping = Connection::open(service, Duration::from_secs(2)).and_then(|mut c| c.call(&["PING"]));
        if ping.is_ok_and(|reply| reply.as_deref() == Some("PONG")) {
            return Ok(());
        }
        ensure!(started.elapsed() < timeout, "redis did not respond within {timeout:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

impl Clients {
    /// Starts one thread per connection.
    pub fn start(pool: ClientConnections, seed: u64, round: u64) -> Result<Self> {
        let control = Arc::<ClientControl>::default();
        let mut threads = Vec::new();
        for (id, connection) in (0..).zip(pool.connections) {
            let random = Rng::new(seed, &format!("client {id} of round {round}"));
            let control = control.clone();
            let client = Client { id, round, connection, random, history: ClientHistory::default() };
            threads.push(std::thread::Builder::new().name(format!("client{id}")).spawn(move || client.run(&control))?);
        }
        Ok(Self { control, round, previous_round: pool.previous_round, threads })
    }

    /// Pauses both clients and waits up to 2 s until no request is in flight.
    pub fn pause(&self) {
        self.control.pause_requested.store(true, Ordering::Relaxed);
        let started = Instant::now();
        while self.control.paused_count.load(Ordering::Relaxed) < 2 && started.elapsed() < Duration::from_secs(2) {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    pub fn resume(&self) {
        self.control.pause_requested.store(false, Ordering::Relaxed);
    }

    pub fn reset_reply_counts(&self) {
        for replies in &self.control.replies {
            replies.store(0, Ordering::Relaxed);
        }
    }

    /// Returns the slower client's reply count since the last reset.
    pub fn min_reply_count(&self) -> u64 {
        self.control.replies.iter().map(|replies| replies.load(Ordering::Relaxed)).min().unwrap_or(0)
    }

    /// Returns whether a client thread has exited.
    pub fn any_exited(&self) -> bool {
        self.threads.iter().any(JoinHandle::is_finished)
    }

    /// Stops both clients and reads all data back through the same connections.
    pub fn finish(self) -> Result<(Vec<ClientHistory>, ReadBack, ClientConnections)> {
        self.control.stop_requested.store(true, Ordering::Relaxed);
        let results = self.threads.into_iter().enumerate().map(|(id, thread)| {
            let result = thread.join().map_err(|_| anyhow!("client {id} panicked"))?;
            result.with_context(|| format!("client {id} lost its connection"))
        });
        let results = results.collect::<Result<Vec<_>>>()?;
        let (mut connections, mut histories): (Vec<_>, Vec<_>) = results.into_iter().unzip();
        let mut readback = ReadBack { lost: 0, replies: 0, list: String::new() };
        let written: Vec<u64> = histories.iter().map(|client| client.private_writes).collect();
        for (id, connection) in connections.iter_mut().enumerate() {
            read_private_keys(connection, self.round, id, written[id], &mut readback)?;
            if let Some((round, written)) = &self.previous_round {
                read_private_keys(connection, *round, id, written[id], &mut readback)?;
                delete_keys(connection, *round, id, written[id])?;
            }
        }
        let (connection, first_history) = (&mut connections[0], &mut histories[0]);
        for object in (0..REGISTER_COUNT).map(Object::Register).chain([Object::Counter, Object::List]) {
            execute(connection, first_history, self.round, object, Effect::Read)?;
        }
        readback.list = connection.call(&["GET", &Object::List.key(self.round)])?.unwrap_or_default();
        readback.replies += 1;
        Ok((histories, readback, ClientConnections { connections, previous_round: Some((self.round, written)) }))
    }
}

impl Object {
    /// Returns the object's redis key in `round`.
    fn key(self, round: u64) -> String {
        match self {
            Self::Register(n) => format!("{round}:register:{n}"),
            Self::Counter => format!("{round}:counter"),
            Self::List => format!("{round}:list"),
        }
    }
}

/// Returns a key that only client `id` writes, exactly once.
fn private_key(round: u64, id: usize, seq: u64) -> String {
    format!("{round}:own:{id}:{seq}")
}

fn read_private_keys(
    connection: &mut Connection,
    round: u64,
    id: usize,
    written: u64,
    readback: &mut ReadBack,
) -> Result<()> {
    let keys: Vec<u64> = (0..written).collect();
    for batch in keys.chunks(READBACK_BATCH) {
        for seq in batch {
            connection.queue(&["GET", &private_key(round, id, *seq)]);
        }
        for seq in batch {
            let value = connection.receive().context("cannot read a key back")?;
            readback.replies += 1;
            readback.lost += u64::from(value != Some(format!("{id}-{seq}")));
        }
    }
    Ok(())
}

/// Deletes a round's keys, so that a long-lived VM does not fill up.
fn delete_keys(connection: &mut Connection, round: u64, id: usize, written: u64) -> Result<()> {
    let shared_keys = (0..REGISTER_COUNT).map(Object::Register).chain([Object::Counter, Object::List]);
    let shared_keys = shared_keys.filter(|_| id == 0).map(|object| object.key(round));
    let keys: Vec<String> = (0..written).map(|seq| private_key(round, id, seq)).chain(shared_keys).collect();
    for batch in keys.chunks(READBACK_BATCH) {
        let args: Vec<&str> = ["UNLINK"].into_iter().chain(batch.iter().map(String::as_str)).collect();
        connection.call(&args)?;
    }
    Ok(())
}

/// Executes one operation and records it in the history.
fn execute(
    connection: &mut Connection,
    history: &mut ClientHistory,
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
            ensure!(reply.as_deref() == Some("OK"), "unexpected reply to SET: {reply:?}");
            0
        }
        Effect::Read | Effect::Add => match reply {
            None => 0,
            Some(text) => text.parse().with_context(|| format!("invalid value for {object:?}: {text:?}"))?,
        },
    };
    let value = if object == Object::List { value / TOKEN_BYTES as u64 } else { value };
    history.operations.push((object, Operation { effect, invoked_ns, returned: Some((replied_ns, value)) }));
    history.times.push((invoked_ns, replied_ns));
    Ok(value)
}

struct Client {
    id: u64,
    round: u64,
    connection: Connection,
    random: Rng,
    history: ClientHistory,
}

impl Client {
    fn run(mut self, control: &ClientControl) -> Result<(Connection, ClientHistory)> {
        while !control.stop_requested.load(Ordering::Relaxed) {
            if control.pause_requested.load(Ordering::Relaxed) {
                control.paused_count.fetch_add(1, Ordering::Relaxed);
                while control.pause_requested.load(Ordering::Relaxed) && !control.stop_requested.load(Ordering::Relaxed)
                {
                    std::thread::sleep(Duration::from_micros(200));
                }
                control.paused_count.fetch_sub(1, Ordering::Relaxed);
            }
            self.send_one_request()?;
            control.replies[self.id as usize].fetch_add(1, Ordering::Relaxed);
        }
        Ok((self.connection, self.history))
    }

    fn send_one_request(&mut self) -> Result<()> {
        // The checker requires that no value is written twice.
        let unique_value = 1 + 2 * self.history.operations.len() as u64 + self.id;
        let register = Object::Register(self.random.below(REGISTER_COUNT));
        let (object, effect) = match self.random.below(10) {
            0..3 => return self.write_private_key(),
            3 => return self.append(),
            4 => (Object::Counter, Effect::Add),
            5 => (Object::Counter, Effect::Read),
            6 => (Object::List, Effect::Read),
            7 => (register, Effect::Read),
            _ => (register, Effect::Write(unique_value)),
        };
        execute(&mut self.connection, &mut self.history, self.round, object, effect).map(|_| ())
    }

    /// With `appendfsync always`, an `OK` means that the write is on the disk.
    fn write_private_key(&mut self) -> Result<()> {
        let (id, seq) = (self.id, self.history.private_writes);
        let invoked_ns = clock::now().0;
        let reply =
            self.connection.call(&["SET", &private_key(self.round, id as usize, seq), &format!("{id}-{seq}")])?;
        ensure!(reply.as_deref() == Some("OK"), "unexpected reply to SET: {reply:?}");
        self.history.times.push((invoked_ns, clock::now().0));
        self.history.private_writes += 1;
        Ok(())
    }

    fn append(&mut self) -> Result<()> {
        let token = format!("{}{:07}", self.id, self.history.tokens.len());
        let invoked_ns = clock::now().0;
        let reply = self.connection.call(&["APPEND", &Object::List.key(self.round), &token])?;
        let replied_ns = clock::now().0;
        let bytes: u64 = reply.context("empty reply to APPEND")?.parse().context("invalid reply to APPEND")?;
        let length = bytes / TOKEN_BYTES as u64;
        let operation = Operation { effect: Effect::Add, invoked_ns, returned: Some((replied_ns, length)) };
        self.history.operations.push((Object::List, operation));
        self.history.times.push((invoked_ns, replied_ns));
        self.history.tokens.push((token, length));
        Ok(())
    }
}
