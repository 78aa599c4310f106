//! Load generators for the experiments. Each load runs for a fixed host time and counts the completed work, so a slow
//! VM takes no longer to measure.
//!
//! `guest/agent.c` implements the guest side.

use super::clients::{self, Client, read_line};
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
    /// Writes 8 KiB blocks synchronously.
    Write,
    /// Reads 8 KiB blocks, bypassing the guest's page cache.
    Read,
    /// Repeatedly modifies one byte in each of the given number of pages.
    Dirty(u32),
    /// Compiles the agent with `gcc -O2`, at least once.
    Compile,
    /// The given number of clients of redis, nginx or PostgreSQL.
    Redis(usize),
    Web(usize),
    Postgres(usize),
    /// One TCP stream into or out of the guest. Work is measured in Mbit.
    Receive,
    Transmit,
}

/// Measurements from one or more runs.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    pub work: f64,
    pub seconds: f64,
    /// Latency of each request.
    pub latencies_ms: Vec<f64>,
    /// Bytes sent to the backup.
    pub sent_bytes: u64,
    pub checkpoints: u64,
    /// CPU time of the backup, in seconds.
    pub backup_cpu_s: f64,
}

impl Sample {
    pub fn add(&mut self, other: Self) {
        self.work += other.work;
        self.seconds += other.seconds;
        self.latencies_ms.extend(other.latencies_ms);
        self.sent_bytes += other.sent_bytes;
        self.checkpoints += other.checkpoints;
        self.backup_cpu_s += other.backup_cpu_s;
    }

    pub fn rate(&self) -> f64 {
        self.work / self.seconds
    }

    pub fn sent_mbit_per_s(&self) -> f64 {
        self.sent_bytes as f64 * 8e-6 / self.seconds
    }

    /// Returns the given latency percentile.
    pub fn latency_ms(&self, percent: f64) -> f64 {
        let mut sorted = self.latencies_ms.clone();
        sorted.sort_by(f64::total_cmp);
        let rank = (sorted.len() as f64 * percent / 100.0).ceil() as usize;
        sorted.get(rank.saturating_sub(1)).copied().unwrap_or(f64::NAN)
    }

    /// Formats p50, p99 and p99.9 as three table cells.
    pub fn latency_cells(&self) -> String {
        [50.0, 99.0, 99.9].map(|percent| format!("{:.2}", self.latency_ms(percent))).join(" | ")
    }
}

fn measure_work(work: impl FnOnce(Instant) -> Result<f64>) -> Result<Sample> {
    let started = Instant::now();
    Ok(Sample { work: work(started)?, seconds: started.elapsed().as_secs_f64(), ..Sample::default() })
}

impl Load {
    pub fn run(self, vm: &Vm, duration: Duration) -> Result<Sample> {
        match self {
            Self::Compute => run_in_agent(vm, "compute", duration),
            Self::Write => run_in_agent(vm, "write", duration),
            Self::Read => run_in_agent(vm, "read", duration),
            Self::Dirty(pages) => run_in_agent(vm, &format!("dirty {pages}"), duration),
            Self::Compile => compile(vm, duration),
            Self::Redis(count) => run_clients(clients::redis, vm.address(Service::Redis), count, duration),
            Self::Web(count) => run_clients(clients::http, vm.address(Service::Web), count, duration),
            Self::Postgres(count) => run_clients(clients::postgres, vm.address(Service::Database), count, duration),
            Self::Receive => receive(vm, duration),
            Self::Transmit => transmit(vm, duration),
        }
        .with_context(|| format!("{self:?}"))
    }
}

/// Runs a load in the agent. One byte starts it and a second byte stops it.
fn run_in_agent(vm: &Vm, command: &str, duration: Duration) -> Result<Sample> {
    let mut agent = vm.send_to_agent(command)?;
    measure_work(|_| {
        agent.get_mut().write_all(b".")?;
        std::thread::sleep(duration);
        agent.get_mut().write_all(b".")?;
        Ok(read_line(&mut agent)?.parse()?)
    })
}

fn compile(vm: &Vm, duration: Duration) -> Result<Sample> {
    measure_work(|started| {
        let mut count = 0;
        while count == 0 || started.elapsed() < duration {
            vm.run_shell("gcc -O2 -c /papers/agent.c -o /run/o")?;
            count += 1;
        }
        Ok(count.into())
    })
}

fn receive(vm: &Vm, duration: Duration) -> Result<Sample> {
    // Use incompressible data, because the log is compressed.
    let hasher = RandomState::new();
    let random_bytes: Vec<u8> = (0..1 << 15).flat_map(|index| hasher.hash_one(index).to_le_bytes()).collect();
    let mut agent = vm.send_to_agent("receive")?;
    measure_work(|started| {
        while started.elapsed() < duration {
            agent.get_mut().write_all(&random_bytes)?;
        }
        agent.get_ref().shutdown(Shutdown::Write)?;
        Ok(read_line(&mut agent)?.parse::<f64>()? * 8e-6)
    })
}

fn transmit(vm: &Vm, duration: Duration) -> Result<Sample> {
    let mut agent = vm.send_to_agent("transmit")?;
    let mut chunk = vec![0; 64 << 10];
    measure_work(|started| {
        let mut bytes = 0;
        agent.get_mut().write_all(b".")?;
        while started.elapsed() < duration {
            agent.read_exact(&mut chunk)?;
            bytes += chunk.len();
        }
        Ok(bytes as f64 * 8e-6)
    })
}

/// Runs `count` closed-loop clients for `time`.
pub fn run_clients(
    open: impl Fn(SocketAddr) -> Result<Client>,
    address: SocketAddr,
    count: usize,
    duration: Duration,
) -> Result<Sample> {
    let mut clients = (0..count).map(|_| open(address)).collect::<Result<Vec<_>>>()?;
    // Exclude the first request, which includes connection setup.
    clients.iter_mut().try_for_each(|client| client())?;
    let started = Instant::now();
    let run_client = |mut client: Client| {
        let mut latencies_ms = Vec::new();
        while latencies_ms.is_empty() || started.elapsed() < duration {
            let sent_at = Instant::now();
            client()?;
            latencies_ms.push(sent_at.elapsed().as_secs_f64() * 1e3);
        }
        Ok(latencies_ms)
    };
    let client_latencies: Result<Vec<_>> = std::thread::scope(|scope| {
        let threads: Vec<_> = clients.into_iter().map(|client| scope.spawn(|| run_client(client))).collect();
        threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a client thread panicked"))?).collect()
    });
    let seconds = started.elapsed().as_secs_f64();
    let latencies_ms = client_latencies?.concat();
    Ok(Sample { work: latencies_ms.len() as f64, seconds, latencies_ms, ..Sample::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combines_rates_and_percentiles() {
        let run = |seconds, samples: std::ops::RangeInclusive<u32>| {
            let latencies_ms = samples.rev().map(f64::from).collect();
            Sample { work: 100.0, seconds, latencies_ms, sent_bytes: 250_000, ..Sample::default() }
        };
        let mut samples = run(1.0, 101..=200);
        samples.add(run(3.0, 1..=100));
        assert_eq!(format!("{:.1} {:.1}", samples.rate(), samples.sent_mbit_per_s()), "50.0 1.0");
        assert_eq!(samples.latency_cells(), "100.00 | 198.00 | 200.00");
    }
}
