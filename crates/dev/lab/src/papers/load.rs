//! The loads. Each runs for a time of the host's, and what is counted is the work that got done: so a VM that is a hundred
//! times slower takes no longer to measure.
//!
//! Not here: the guest's half (`guest/agent.c`).

use super::clients::{self, Client, line};
use super::vm::{Service, Vm};
use anyhow::{Context, Result, anyhow};
use std::hash::{BuildHasher, RandomState};
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::time::{Duration, Instant};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Load {
    /// Sorts numbers.
    Compute,
    /// Writes blocks of 8 KiB, each on the disk before the next.
    Write,
    /// Reads such, past the guest's page cache.
    Read,
    /// Changes a byte in each of so many pages, again and again.
    Dirty(u32),
    /// gcc -O2 of the agent with its headers, once or more.
    Compile,
    /// So many clients of redis, nginx, PostgreSQL.
    Redis(usize),
    Web(usize),
    Orders(usize),
    /// One TCP stream into the guest, or out of it; the work is in Mbit.
    Receive,
    Transmit,
}

/// What was done in one run, or in several.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    pub work: f64,
    pub seconds: f64,
    /// Of each request.
    pub latencies_ms: Vec<f64>,
    /// To the backup.
    pub sent_bytes: u64,
    pub checkpoints: u64,
    /// Processor time of the backup.
    pub backup_s: f64,
}

impl Sample {
    pub fn add(&mut self, other: Self) {
        self.work += other.work;
        self.seconds += other.seconds;
        self.latencies_ms.extend(other.latencies_ms);
        self.sent_bytes += other.sent_bytes;
        self.checkpoints += other.checkpoints;
        self.backup_s += other.backup_s;
    }

    pub fn rate(&self) -> f64 {
        self.work / self.seconds
    }

    pub fn sent_mbit_per_s(&self) -> f64 {
        self.sent_bytes as f64 * 8e-6 / self.seconds
    }

    /// The time within which so many percent of the requests were answered.
    pub fn latency_ms(&self, percent: f64) -> f64 {
        let mut all = self.latencies_ms.clone();
        all.sort_by(f64::total_cmp);
        let rank = (all.len() as f64 * percent / 100.0).ceil() as usize;
        all.get(rank.saturating_sub(1)).copied().unwrap_or(f64::NAN)
    }

    /// Three cells of a table: p50, p99, p99.9.
    pub fn latency_cells(&self) -> String {
        [50.0, 99.0, 99.9].map(|percent| format!("{:.2}", self.latency_ms(percent))).join(" | ")
    }
}

fn timed(work: impl FnOnce(Instant) -> Result<f64>) -> Result<Sample> {
    let begun = Instant::now();
    Ok(Sample { work: work(begun)?, seconds: begun.elapsed().as_secs_f64(), ..Sample::default() })
}

impl Load {
    pub fn run(self, vm: &Vm, time: Duration) -> Result<Sample> {
        match self {
            Self::Compute => within(vm, "compute", time),
            Self::Write => within(vm, "write", time),
            Self::Read => within(vm, "read", time),
            Self::Dirty(pages) => within(vm, &format!("dirty {pages}"), time),
            Self::Compile => compile(vm, time),
            Self::Redis(count) => requests(clients::redis, vm.address(Service::Redis), count, time),
            Self::Web(count) => requests(clients::web, vm.address(Service::Web), count, time),
            Self::Orders(count) => requests(clients::orders, vm.address(Service::Database), count, time),
            Self::Receive => receive(vm, time),
            Self::Transmit => transmit(vm, time),
        }
        .with_context(|| format!("{self:?}"))
    }
}

/// The agent works from one byte until the next.
fn within(vm: &Vm, order: &str, time: Duration) -> Result<Sample> {
    let mut agent = vm.agent(order)?;
    timed(|_| {
        agent.get_mut().write_all(b".")?;
        std::thread::sleep(time);
        agent.get_mut().write_all(b".")?;
        Ok(line(&mut agent)?.parse()?)
    })
}

fn compile(vm: &Vm, time: Duration) -> Result<Sample> {
    timed(|begun| {
        let mut count = 0;
        while count == 0 || begun.elapsed() < time {
            vm.shell("gcc -O2 -c /papers/agent.c -o /run/o")?;
            count += 1;
        }
        Ok(count.into())
    })
}

fn receive(vm: &Vm, time: Duration) -> Result<Sample> {
    // The log is compressed; these bytes cannot be.
    let chance = RandomState::new();
    let noise: Vec<u8> = (0..1 << 15).flat_map(|index| chance.hash_one(index).to_le_bytes()).collect();
    let mut agent = vm.agent("receive")?;
    timed(|begun| {
        while begun.elapsed() < time {
            agent.get_mut().write_all(&noise)?;
        }
        agent.get_ref().shutdown(Shutdown::Write)?;
        Ok(line(&mut agent)?.parse::<f64>()? * 8e-6)
    })
}

fn transmit(vm: &Vm, time: Duration) -> Result<Sample> {
    let (mut agent, mut piece) = (vm.agent("transmit")?, vec![0; 64 << 10]);
    timed(|begun| {
        let mut bytes = 0;
        agent.get_mut().write_all(b".")?;
        while begun.elapsed() < time {
            agent.read_exact(&mut piece)?;
            bytes += piece.len();
        }
        Ok(bytes as f64 * 8e-6)
    })
}

/// Each client asks again as soon as it has its answer.
pub fn requests(
    open: impl Fn(SocketAddr) -> Result<Client>,
    address: SocketAddr,
    count: usize,
    time: Duration,
) -> Result<Sample> {
    let mut clients = (0..count).map(|_| open(address)).collect::<Result<Vec<_>>>()?;
    // The first request pays for the connection.
    clients.iter_mut().try_for_each(|client| client())?;
    let begun = Instant::now();
    let ask = |mut client: Client| {
        let mut latencies_ms = Vec::new();
        while latencies_ms.is_empty() || begun.elapsed() < time {
            let asked = Instant::now();
            client()?;
            latencies_ms.push(asked.elapsed().as_secs_f64() * 1e3);
        }
        Ok(latencies_ms)
    };
    let all: Result<Vec<_>> = std::thread::scope(|scope| {
        let threads: Vec<_> = clients.into_iter().map(|client| scope.spawn(|| ask(client))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| anyhow!("a client has panicked"))?)
            .collect()
    });
    let (seconds, latencies_ms) = (begun.elapsed().as_secs_f64(), all?.concat());
    Ok(Sample { work: latencies_ms.len() as f64, seconds, latencies_ms, ..Sample::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_and_percentiles_are_of_all_runs_together() {
        let run = |seconds, all: std::ops::RangeInclusive<u32>| {
            let latencies_ms = all.rev().map(f64::from).collect();
            Sample { work: 100.0, seconds, latencies_ms, sent_bytes: 250_000, ..Sample::default() }
        };
        let mut all = run(1.0, 101..=200);
        all.add(run(3.0, 1..=100));
        assert_eq!(format!("{:.1} {:.1}", all.rate(), all.sent_mbit_per_s()), "50.0 1.0");
        assert_eq!(all.latency_cells(), "100.00 | 198.00 | 200.00");
    }
}
