//! A client that increments a counter on one connection, and checks every response.
//!
//! Invariant: each response is the previous one plus 1. Only a request whose response was lost may or may not count.

use super::workload::Service;
use crate::postgres;
use anyhow::{Context, Result, bail, ensure};
use pollux_demo::redis;
use rustix::net::sockopt;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The time between two attempts to connect.
pub const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// A client that waits for a response learns from a keepalive probe that the service has restarted. The delay is longer
/// than any failover, so the probe does not shorten a gap.
const KEEPALIVE_DELAY: Duration = Duration::from_secs(5);

/// What a client has seen.
#[derive(Clone, Debug, Default)]
pub struct Observations {
    pub responses: u64,
    /// Connections that have ended after at least one response.
    pub disconnects: u64,
    /// The longest time between two responses since [`Client::take_gap`].
    gap: Duration,
    violation: Option<String>,
}

/// A thread that sends requests until this value is dropped.
pub struct Client {
    /// The workload's name.
    pub name: String,
    pub service: Service,
    pub address: SocketAddr,
    seen: Arc<Mutex<Observations>>,
}

fn lock(seen: &Mutex<Observations>) -> MutexGuard<'_, Observations> {
    seen.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Client {
    /// `pause` is the time between a response and the next request.
    pub fn start(name: &str, service: Service, address: SocketAddr, pause: Duration) -> Self {
        let seen = Arc::<Mutex<Observations>>::default();
        let mut session = Session {
            name: name.into(),
            service,
            address,
            pause,
            seen: seen.clone(),
            counter: Counter::default(),
            last_response_at: None,
        };
        std::thread::spawn(move || session.run());
        Self { name: name.into(), service, address, seen }
    }

    /// Fails if a response was wrong.
    pub fn observations(&self) -> Result<Observations> {
        let seen = lock(&self.seen).clone();
        match &seen.violation {
            Some(violation) => bail!("{} has lost or contradicted data: {violation}", self.name),
            None => Ok(seen),
        }
    }

    /// Returns the longest time between two responses since the last call.
    pub fn take_gap(&self) -> Duration {
        std::mem::take(&mut lock(&self.seen).gap)
    }
}

#[derive(Debug, Default)]
struct Counter {
    acknowledged: u64,
    /// The requests that were sent since the last response.
    sent: u64,
}

impl Counter {
    fn check(&mut self, value: u64) -> Result<()> {
        let Self { acknowledged, sent } = std::mem::replace(self, Self { acknowledged: value, sent: 0 });
        let is_possible = (acknowledged + 1..=acknowledged + sent).contains(&value);
        ensure!(is_possible, "{value} follows {acknowledged} after {sent} requests");
        Ok(())
    }
}

enum Connection {
    Redis(redis::Connection),
    Postgres(postgres::Connection),
}

impl Connection {
    fn open(service: Service, address: SocketAddr) -> Result<Self> {
        if service != Service::Postgres {
            return connect_to_redis(address).map(Self::Redis);
        }
        let mut connection = postgres::Connection::open(connect(address)?)?;
        connection.query("create table if not exists t (n bigint primary key)")?;
        let missing = connection.query("select coalesce(max(n), 0) - count(*) from t")?;
        ensure!(missing == "0", "{missing} rows are missing");
        Ok(Self::Postgres(connection))
    }

    fn increment(&mut self) -> Result<u64> {
        let response = match self {
            Self::Redis(connection) => connection.call(&["INCR", "counter"])?.context("the reply is nil")?,
            Self::Postgres(connection) => {
                connection.query("insert into t select coalesce(max(n), 0) + 1 from t returning n")?
            }
        };
        response.parse().with_context(|| format!("the response is {response:?}"))
    }
}

struct Session {
    name: String,
    service: Service,
    address: SocketAddr,
    pause: Duration,
    seen: Arc<Mutex<Observations>>,
    counter: Counter,
    last_response_at: Option<Instant>,
}

impl Session {
    fn is_client_dropped(&self) -> bool {
        Arc::strong_count(&self.seen) == 1
    }

    fn run(&mut self) {
        while !self.is_client_dropped() {
            let before = self.counter.acknowledged;
            let Err(error) = self.use_connection() else { return };
            if !is_interruption(&error) {
                lock(&self.seen).violation = Some(format!("{error:#}"));
                return;
            }
            if self.counter.acknowledged > before && !self.is_client_dropped() {
                tracing::info!("  the connection to {} has ended: {error:#}", self.name);
                lock(&self.seen).disconnects += 1;
            }
            std::thread::sleep(RECONNECT_DELAY);
        }
    }

    fn use_connection(&mut self) -> Result<()> {
        let mut connection = Connection::open(self.service, self.address)?;
        while !self.is_client_dropped() {
            self.counter.sent += 1;
            self.counter.check(connection.increment()?)?;
            self.record_response();
            std::thread::sleep(self.pause);
        }
        Ok(())
    }

    fn record_response(&mut self) {
        let mut seen = lock(&self.seen);
        seen.responses += 1;
        if let Some(previous) = self.last_response_at {
            seen.gap = seen.gap.max(previous.elapsed());
        }
        self.last_response_at = Some(Instant::now());
    }
}

fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, KEEPALIVE_DELAY)?;
    sockopt::set_tcp_keepintvl(&stream, Duration::from_secs(1))?;
    sockopt::set_tcp_keepcnt(&stream, 120)?;
    Ok(stream)
}

/// Connects to a redis that has loaded its data.
pub fn connect_to_redis(address: SocketAddr) -> Result<redis::Connection> {
    let mut connection = redis::Connection::new(connect(address)?);
    // Unlike `PING`, this fails while redis loads its data.
    connection.call(&["EXISTS", "counter"])?;
    Ok(connection)
}

/// Returns whether `error` says that the connection has ended, or that the server is starting, is shutting down, or
/// cannot write. A primary without a backup reports its host's full disk to the guest. Such a response acknowledges
/// nothing, and counts as a disconnect. Any other error is a wrong response.
pub fn is_interruption(error: &anyhow::Error) -> bool {
    if let Some(redis::ErrorReply(reply)) = error.downcast_ref() {
        return ["LOADING", "MISCONF"].iter().any(|code| reply.starts_with(code));
    }
    if let Some(postgres::ErrorResponse(fields)) = error.downcast_ref() {
        // The SQLSTATE codes for operator intervention, a full disk, and an I/O error.
        return [" C57", " C53100", " C58030"].iter().any(|code| fields.contains(code));
    }
    error.is::<io::Error>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_write_is_no_wrong_response_but_damaged_data_is() {
        let interrupts = |fields: &str| is_interruption(&postgres::ErrorResponse(fields.into()).into());
        assert!(interrupts("SPANIC VPANIC C58030 Mcould not fdatasync file"));
        assert!(!interrupts("SERROR VERROR CXX001 Minvalid page in block 0"));
        assert!(!interrupts("SERROR VERROR C58P01 Mcould not open file"));
    }

    #[test]
    fn only_a_request_without_response_may_be_skipped() {
        let accepts = |sent, value| Counter { acknowledged: 10, sent }.check(value).is_ok();
        assert_eq!([10, 11, 12].map(|value| accepts(1, value)), [false, true, false]);
        assert_eq!([10, 11, 12, 13].map(|value| accepts(2, value)), [false, true, true, false]);
    }
}
