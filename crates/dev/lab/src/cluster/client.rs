//! The services, and a client for each that increments a counter and checks every response.
//!
//! Invariant: each response is the previous one plus 1. Only a request whose response was lost may or may not count.

use anyhow::{Result, bail, ensure};
use pollux_demo::guest_files::DebianSource;
use rustix::net::sockopt;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// A client that waits for a response learns from a keepalive probe that the service has restarted. The delay is longer
/// than any failover, so the probe does not shorten a gap.
const KEEPALIVE_DELAY: Duration = Duration::from_secs(5);

const REDIS_COMMAND: &str = "/usr/bin/redis-server --dir /data --protected-mode no --appendonly yes --appendfsync always --enable-debug-command yes";
/// Every replica holds the root file system in memory, so it has only the files that are used.
const POSTGRES_FILES: &str = "/usr/bin/bash /usr/bin/sh /usr/bin/locale /usr/share/postgresql /usr/share/zoneinfo \
    /usr/lib/postgresql/17/bin/initdb /usr/lib/postgresql/17/bin/postgres /usr/lib/postgresql/17/lib/plpgsql.so \
    /usr/lib/postgresql/17/lib/dict_snowball.so";
const POSTGRES_SCRIPT: &str = "export TZ=UTC PATH=$PATH:/usr/lib/postgresql/17/bin
[ -e /data/pg ] || { initdb -D /data/pg -A trust -U postgres --locale=C; echo 'host all all all trust' >> /data/pg/pg_hba.conf; }
exec postgres -D /data/pg -h 0.0.0.0 -k /tmp -c jit=off -c max_wal_size=64MB -c min_wal_size=32MB";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Service {
    Redis,
    Postgres,
}

impl Service {
    /// The workload's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Redis => "redis",
            Self::Postgres => "postgres",
        }
    }

    /// The floating address.
    pub fn address(self) -> SocketAddr {
        match self {
            Self::Redis => ([10, 79, 0, 50], 6379).into(),
            Self::Postgres => ([10, 79, 0, 51], 5432).into(),
        }
    }

    /// Returns the last arguments of `pollux run`, for a volume in `directory`. Builds the root file system if necessary.
    pub fn run_args(self, directory: &Path) -> Result<Vec<String>> {
        let (name, ip, debian) = (self.name(), self.address().ip(), DebianSource::default());
        let (root, rest) = match self {
            Self::Redis => {
                let root = debian.build_rootfs(&["redis-server"], &["/usr/bin/redis-server"])?;
                (root, ["--"].into_iter().chain(REDIS_COMMAND.split(' ')).collect())
            }
            Self::Postgres => {
                let rest = vec!["-u", "65534:65534", "--stop-signal", "SIGINT", "--", "bash", "-ec", POSTGRES_SCRIPT];
                let files: Vec<_> = POSTGRES_FILES.split(' ').collect();
                (debian.build_rootfs(&["postgresql"], &files)?, rest)
            }
        };
        let volume = format!("--volume={}/{name}.img:/data,size=256M", directory.display());
        let flags = [format!("--name={name}"), format!("--ip={ip}/24"), format!("--rootfs={}", root.display()), volume];
        Ok(flags.into_iter().chain(rest.into_iter().map(String::from)).collect())
    }
}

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
    pub service: Service,
    seen: Arc<Mutex<Observations>>,
}

fn lock(seen: &Mutex<Observations>) -> MutexGuard<'_, Observations> {
    seen.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Client {
    /// `pause` is the time between a response and the next request.
    pub fn start(service: Service, pause: Duration) -> Self {
        let seen = Arc::<Mutex<Observations>>::default();
        let mut session = Session { service, pause, seen: seen.clone(), counter: Counter::default(), last_at: None };
        std::thread::spawn(move || session.run());
        Self { service, seen }
    }

    /// Fails if a response was wrong.
    pub fn observations(&self) -> Result<Observations> {
        let seen = lock(&self.seen).clone();
        match &seen.violation {
            Some(violation) => bail!("{} has lost or contradicted data: {violation}", self.service.name()),
            None => Ok(seen),
        }
    }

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

struct Session {
    service: Service,
    pause: Duration,
    seen: Arc<Mutex<Observations>>,
    counter: Counter,
    last_at: Option<Instant>,
}

impl Session {
    fn run(&mut self) {
        loop {
            let before = self.counter.acknowledged;
            match self.use_connection() {
                Ok(()) => return,
                Err(error) if !error.is::<io::Error>() => return lock(&self.seen).violation = Some(error.to_string()),
                Err(error) if self.counter.acknowledged > before => {
                    tracing::info!("  the connection to {} has ended: {error}", self.service.name());
                    lock(&self.seen).disconnects += 1;
                }
                Err(_) if Arc::strong_count(&self.seen) == 1 => return,
                Err(_) => std::thread::sleep(Duration::from_millis(100)),
            }
        }
    }

    /// An `io::Error` ends the connection; any other error is a wrong response.
    fn use_connection(&mut self) -> Result<()> {
        let stream = &mut connect(self.service.address())?;
        if self.service == Service::Redis {
            // Unlike `PING`, this fails while redis loads its data.
            call_redis(stream, "EXISTS counter")?;
        } else {
            call_postgres(stream, None, b"\0\x03\0\0user\0postgres\0\0")?;
            query(stream, "create table if not exists t (n bigint primary key)")?;
            let missing = query(stream, "select coalesce(max(n), 0) - count(*) from t")?;
            ensure!(missing == "0", "{missing} rows are missing");
        }
        while Arc::strong_count(&self.seen) > 1 {
            self.counter.sent += 1;
            let response = match self.service {
                Service::Redis => call_redis(stream, "INCR counter")?,
                Service::Postgres => query(stream, "insert into t select coalesce(max(n), 0) + 1 from t returning n")?,
            };
            self.counter.check(response.parse()?)?;
            let gap = self.last_at.replace(Instant::now()).map_or(Duration::ZERO, |at| at.elapsed());
            let mut seen = lock(&self.seen);
            (seen.responses, seen.gap) = (seen.responses + 1, seen.gap.max(gap));
            drop(seen);
            std::thread::sleep(self.pause);
        }
        Ok(())
    }
}

type Stream = BufReader<TcpStream>;

pub fn connect(address: SocketAddr) -> io::Result<Stream> {
    let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, KEEPALIVE_DELAY)?;
    sockopt::set_tcp_keepintvl(&stream, Duration::from_secs(1))?;
    sockopt::set_tcp_keepcnt(&stream, 120)?;
    Ok(BufReader::new(stream))
}

/// Returns whether an error reply says that the server is starting, is shutting down, or cannot write. A primary without
/// a backup reports its host's full disk to the guest. Such a reply acknowledges nothing, and counts as a disconnect.
fn is_unavailable(reply: &str) -> bool {
    // The replies of redis, and the SQLSTATE codes of PostgreSQL: operator intervention, disk full, and I/O error.
    ["-LOADING", "-MISCONF", " C57", " C53100", " C58030"].iter().any(|code| reply.contains(code))
}

/// Sends an inline command, and returns its integer reply.
pub fn call_redis(stream: &mut Stream, command: &str) -> Result<String> {
    stream.get_mut().write_all(format!("{command}\r\n").as_bytes())?;
    let mut line = String::new();
    stream.read_line(&mut line)?;
    match line.strip_suffix("\r\n") {
        None => Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
        Some(line) if is_unavailable(line) => Err(io::Error::other(line.to_owned()).into()),
        Some(line) => line.strip_prefix(':').map(Into::into).ok_or_else(|| anyhow::anyhow!("the reply is {line:?}")),
    }
}

fn query(stream: &mut Stream, sql: &str) -> Result<String> {
    call_postgres(stream, Some(b'Q'), format!("{sql}\0").as_bytes())
}

/// Sends one message of PostgreSQL's protocol 3.0, and reads up to `ReadyForQuery`. Returns the value of the last row,
/// which must have one column.
fn call_postgres(stream: &mut Stream, kind: Option<u8>, body: &[u8]) -> Result<String> {
    stream.get_mut().write_all(&[kind.as_slice(), &(body.len() as u32 + 4).to_be_bytes(), body].concat())?;
    let mut value = String::new();
    loop {
        let mut header = [0; 5];
        stream.read_exact(&mut header)?;
        let [kind, length @ ..] = header;
        let mut body = vec![0; usize::from(u16::try_from(u32::from_be_bytes(length))?).saturating_sub(4)];
        stream.read_exact(&mut body)?;
        let text = |from| String::from_utf8_lossy(body.get(from..).unwrap_or_default()).replace('\0', " ");
        match kind {
            b'D' => value = text(6),
            b'E' if is_unavailable(&text(0)) => return Err(io::Error::other(text(0)).into()),
            b'E' => bail!("the reply is {}", text(0)),
            b'Z' => return Ok(value),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_write_is_no_wrong_response_but_damaged_data_is() {
        assert!(is_unavailable("SPANIC VPANIC C58030 Mcould not fdatasync file"));
        assert!(!is_unavailable("SERROR VERROR CXX001 Minvalid page in block 0"));
        assert!(!is_unavailable("SERROR VERROR C58P01 Mcould not open file"));
    }

    #[test]
    fn only_a_request_without_response_may_be_skipped() {
        let accepts = |sent, value| Counter { acknowledged: 10, sent }.check(value).is_ok();
        assert_eq!([10, 11, 12].map(|value| accepts(1, value)), [false, true, false]);
        assert_eq!([10, 11, 12, 13].map(|value| accepts(2, value)), [false, true, true, false]);
    }
}
