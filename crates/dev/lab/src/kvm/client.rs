//! One TCP connection to redis that checks every reply against all earlier ones.

use super::TIMEOUT;
use super::launcher::wait_until;
use anyhow::{Context, Result, ensure};
use pollux_demo::redis::Connection;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Appends the guest's time to a list, and returns the new length, the previous entry and the new one. A request that
/// runs again after a failover gets another time, so a reply that was released too early is contradicted by the next.
const APPEND: &str = "local last, now = redis.call('lindex', KEYS[1], -1) or 0, redis.call('time') \
    now = now[1] .. string.format('%06d', now[2]) \
    return redis.call('rpush', KEYS[1], now) .. ' ' .. last .. ' ' .. now";

pub struct Client {
    connection: Connection,
    /// The number of acknowledged writes.
    pub writes: u64,
    last_time_us: u64,
    pub longest_wait: Duration,
}

/// Waits until redis responds. `is_alive` ends the wait early if it fails.
fn connect(address: SocketAddr, mut is_alive: impl FnMut() -> Result<()>) -> Result<Connection> {
    let ping = || Connection::open(address, Duration::from_secs(5))?.call(&["PING"]);
    wait_until(TIMEOUT, || is_alive().map(|()| ping().ok())).context("cannot reach redis")?;
    Connection::open(address, TIMEOUT)
}

impl Client {
    pub fn new(address: SocketAddr, is_alive: impl FnMut() -> Result<()>) -> Result<Self> {
        Ok(Self { connection: connect(address, is_alive)?, writes: 0, last_time_us: 0, longest_wait: Duration::ZERO })
    }

    /// Connects to the rebooted guest, and checks that its disk has kept every write.
    pub fn reconnect(&mut self, address: SocketAddr, is_alive: impl FnMut() -> Result<()>) -> Result<()> {
        self.connection = connect(address, is_alive)?;
        self.write()
    }

    pub fn write(&mut self) -> Result<()> {
        let start = Instant::now();
        let reply = self.connection.call(&["EVAL", APPEND, "1", "times"])?.unwrap_or_default();
        let expected = format!("{} {} ", self.writes + 1, self.last_time_us);
        let time = reply.strip_prefix(&expected);
        let time_us = time.with_context(|| format!("the reply {reply:?} should start with {expected:?}"))?.parse()?;
        ensure!(time_us >= self.last_time_us, "the guest's clock has gone back: {reply}");
        self.writes += 1;
        self.last_time_us = time_us;
        self.longest_wait = self.longest_wait.max(start.elapsed());
        Ok(())
    }

    /// Writes during and after `action`, with `pause` between two writes.
    pub fn write_during<T>(&mut self, pause: Duration, action: impl FnOnce() -> Result<T>) -> Result<T> {
        let is_done = AtomicBool::new(false);
        let socket = self.connection.socket().try_clone()?;
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    self.write()?;
                    std::thread::park_timeout(pause);
                }
                self.write()
            });
            // After a failure, the writer may wait for a reply that never comes.
            let value = action().inspect_err(|_| _ = socket.shutdown(std::net::Shutdown::Both))?;
            is_done.store(true, Ordering::Relaxed);
            writer.thread().unpark();
            writer.join().ok().context("the client has panicked")?.map(|()| value)
        })
    }
}
