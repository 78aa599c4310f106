//! Two redis clients that work on the same keys during one round, and record each operation with its times.
//!
//! A client whose connection ends connects again. Its last operation then has no response, and may or may not have
//! taken effect. Each round has keys of its own, which are read back and deleted at its end.

use crate::cluster::client::{RECONNECT_DELAY, connect_to_redis, is_interruption};
use anyhow::{Context, Result, ensure};
use pollux_demo::redis::Connection;
use pollux_io::clock;
use pollux_sim::{Effect, Operation, Rng};
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

const CLIENTS: u64 = 2;
/// The registers that both clients write and read.
const REGISTERS: u64 = 3;
/// The size of the unique value that each `APPEND` adds to the list.
pub const TOKEN_BYTES: usize = 8;
/// The longest time between a response and the next request.
const MAX_PAUSE: Duration = Duration::from_millis(10);

/// The key of an operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Object {
    /// `SET` and `GET`.
    Register(u64),
    /// `INCR` and `GET`.
    Counter,
    /// `APPEND` and `STRLEN` of a string, whose length is counted in tokens.
    List,
}

impl Object {
    fn all() -> impl Iterator<Item = Self> {
        (0..REGISTERS).map(Self::Register).chain([Self::Counter, Self::List])
    }

    fn key(self, round: u64) -> String {
        match self {
            Self::Register(number) => format!("{round}:register:{number}"),
            Self::Counter => format!("{round}:counter"),
            Self::List => format!("{round}:list"),
        }
    }
}

/// An acknowledged `APPEND`.
pub struct Token {
    pub text: String,
    /// The length of the list that the reply reported, in tokens.
    pub position: u64,
}

/// What one client has done.
#[derive(Default)]
pub struct History {
    pub operations: Vec<(Object, Operation)>,
    pub tokens: Vec<Token>,
    /// The connections that have ended.
    pub disconnects: u64,
}

/// The clients' threads. Dropping the value stops them.
pub struct HistoryClients {
    address: SocketAddr,
    round: u64,
    /// The threads run while this reference exists.
    is_running: Arc<()>,
    threads: Vec<JoinHandle<Result<History>>>,
}

impl HistoryClients {
    pub fn start(address: SocketAddr, round: u64, seed: u64) -> Self {
        let is_running = Arc::new(());
        let mut threads = Vec::new();
        for id in 0..CLIENTS {
            let client = Client::new(id, round);
            let random = Rng::new(seed, &format!("client {id}"));
            let owner = Arc::downgrade(&is_running);
            threads.push(std::thread::spawn(move || client.run(address, random, || owner.strong_count() > 0)));
        }
        Self { address, round, is_running, threads }
    }

    /// Stops the clients, and then reads every key. Returns the histories, which include these reads, and the list.
    pub fn finish(self) -> Result<(Vec<History>, String)> {
        drop(self.is_running);
        let mut histories = Vec::new();
        for thread in self.threads {
            histories.push(thread.join().ok().context("a client has panicked")??);
        }
        let mut connection = connect_to_redis(self.address).context("cannot read the keys back")?;
        let mut reader = Client::new(CLIENTS, self.round);
        let list = connection.call(&["GET", &Object::List.key(self.round)])?.unwrap_or_default();
        for object in Object::all() {
            reader.execute(&mut connection, object, Effect::Read)?;
            connection.call(&["DEL", &object.key(self.round)])?;
        }
        histories.push(reader.history);
        Ok((histories, list))
    }
}

struct Client {
    id: u64,
    round: u64,
    history: History,
}

impl Client {
    fn new(id: u64, round: u64) -> Self {
        Self { id, round, history: History::default() }
    }

    /// Fails if a reply is not valid for its command.
    fn run(mut self, address: SocketAddr, mut random: Rng, is_running: impl Fn() -> bool) -> Result<History> {
        let mut connection = None;
        while is_running() {
            let result = match &mut connection {
                Some(connection) => self.execute_random(connection, &mut random),
                None => match connect_to_redis(address) {
                    Ok(new) => {
                        connection = Some(new);
                        Ok(())
                    }
                    Err(error) => Err(error),
                },
            };
            match result {
                Ok(()) => std::thread::sleep(MAX_PAUSE * random.below(100) as u32 / 100),
                Err(error) if is_interruption(&error) => {
                    if connection.is_some() {
                        self.history.disconnects += 1;
                    }
                    connection = None;
                    std::thread::sleep(RECONNECT_DELAY);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(self.history)
    }

    fn execute_random(&mut self, connection: &mut Connection, random: &mut Rng) -> Result<()> {
        // The checker requires that no value is written twice.
        let unique_value = 1 + CLIENTS * self.history.operations.len() as u64 + self.id;
        let register = Object::Register(random.below(REGISTERS));
        match random.below(8) {
            0 => self.execute(connection, Object::List, Effect::Add),
            1 => self.execute(connection, Object::List, Effect::Read),
            2 => self.execute(connection, Object::Counter, Effect::Add),
            3 => self.execute(connection, Object::Counter, Effect::Read),
            4 | 5 => self.execute(connection, register, Effect::Read),
            _ => self.execute(connection, register, Effect::Write(unique_value)),
        }
    }

    /// Executes one operation, and records it even if it fails.
    fn execute(&mut self, connection: &mut Connection, object: Object, effect: Effect) -> Result<()> {
        let token = format!("{}{:07}", self.id, self.history.operations.len());
        let invoked_ns = clock::now().0;
        let result = call(connection, &object.key(self.round), object, effect, &token);
        let returned = result.as_ref().ok().map(|value| (clock::now().0, *value));
        self.history.operations.push((object, Operation { effect, invoked_ns, returned }));
        let value = result?;
        if object == Object::List && effect == Effect::Add {
            self.history.tokens.push(Token { text: token, position: value });
        }
        Ok(())
    }
}

/// Sends the command for an operation, and returns the value of its reply.
fn call(connection: &mut Connection, key: &str, object: Object, effect: Effect, token: &str) -> Result<u64> {
    let reply = match (object, effect) {
        (_, Effect::Write(value)) => {
            let reply = connection.call(&["SET", key, &value.to_string()])?;
            ensure!(reply.as_deref() == Some("OK"), "the reply to SET is {reply:?}");
            return Ok(0);
        }
        (Object::List, Effect::Add) => connection.call(&["APPEND", key, token])?,
        (Object::List, Effect::Read) => connection.call(&["STRLEN", key])?,
        (_, Effect::Add) => connection.call(&["INCR", key])?,
        (_, Effect::Read) => connection.call(&["GET", key])?,
    };
    let Some(text) = reply else { return Ok(0) };
    let value: u64 = text.parse().with_context(|| format!("{key} has the value {text:?}"))?;
    Ok(if object == Object::List { value / TOKEN_BYTES as u64 } else { value })
}
