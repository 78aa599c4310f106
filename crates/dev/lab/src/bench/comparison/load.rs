//! The clients: they wait until a server is ready, apply a row's load, and time it with the host's clock.

use super::container::contained_command;
use super::rows::{CLIENT_FUNCTIONS, Load, Row};
use super::server::Server;
use crate::process::Process;
use anyhow::{Context, Result, ensure};
use pollux_api::ReplicaStatus;
use pollux_demo::processes::wait_until;
use serde::Serialize;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The time limit of a server's start, and of each client.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// What a timed load may take beyond its duration. With `remus`, each connection waits for several checkpoints.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(120);
/// The granularity of `$N`, which the number of clients and the pipeline depth must divide.
const COUNT_STEP: u64 = 16;
/// How long the load runs before the memory is measured.
const MEMORY_LOAD_TIME: Duration = Duration::from_secs(3);
/// Each sample preempts a worker for some microseconds.
const LOCK_SAMPLE_INTERVAL: Duration = Duration::from_millis(1);

/// One measurement.
#[derive(Clone, Copy, Serialize)]
pub struct Sample {
    /// Requests per second, or the figure that the row's [`Load`] names.
    pub value: f64,
    /// The number of requests. For an idle server, of seconds.
    pub requests: f64,
    /// The CPU time of the primary and of the backup for each request, in µs. For an idle server, in each second.
    pub cpu_us: [f64; 2],
    /// The part of the primary's CPU time that its workers have used. Only a workload has this.
    pub workers_cpu_us: Option<f64>,
    /// The 99th percentile of the response time, if the client reports it.
    pub p99_ms: Option<f64>,
    /// `None` if the workload has no backup, or only one CPU.
    pub checkpoints: Option<CheckpointCost>,
    /// For how long each request holds the lock of the library OS, in µs. Only a workload with several CPUs and without a
    /// backup has this.
    pub lock_us: Option<f64>,
}

/// What the checkpoints have cost during a load.
#[derive(Clone, Copy, Serialize)]
pub struct CheckpointCost {
    pub per_s: f64,
    /// The median pause of the guest, since the workload's start.
    pub pause_ms: f64,
    /// The fraction of the time for which the guest was paused.
    pub paused_fraction: f64,
    /// What the link to the backup has carried.
    pub sent_bytes_per_s: f64,
}

impl CheckpointCost {
    fn between(before: &ReplicaStatus, after: &ReplicaStatus, time: Duration) -> Self {
        Self {
            per_s: (after.checkpoints.count - before.checkpoints.count) as f64 / time.as_secs_f64(),
            pause_ms: after.checkpoints.pause.p50_ns as f64 / 1e6,
            paused_fraction: (after.checkpoints.paused_ns - before.checkpoints.paused_ns) as f64
                / time.as_nanos() as f64,
            sent_bytes_per_s: after.log.sent_bytes.saturating_sub(before.log.sent_bytes) as f64 / time.as_secs_f64(),
        }
    }
}

/// What one load has measured.
#[derive(Clone, Copy)]
struct Measurement {
    value: f64,
    requests: f64,
    p99_ms: Option<f64>,
}

impl Measurement {
    fn new(value: f64, requests: f64) -> Self {
        Self { value, requests, p99_ms: None }
    }
}

/// A client script that has succeeded.
struct ScriptOutput {
    seconds: f64,
    stdout: String,
}

impl ScriptOutput {
    /// Returns the value of the line `NAME VALUE`.
    fn figure(&self, name: &str) -> Option<f64> {
        self.stdout.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
    }

    fn p99_ms(&self) -> Option<f64> {
        self.figure("p99_us").map(|us| us / 1e3)
    }
}

/// The clients of one server.
pub struct Clients<'a> {
    pub server: &'a mut Server,
    /// The root file system of the scripts.
    pub root: &'a Path,
    /// How long a load should run.
    pub duration: Duration,
    /// For how many seconds the server has had a [`Load::Timed`].
    pub loaded_s: u64,
}

fn percentile(mut values: Vec<f64>, percent: f64) -> Result<f64> {
    values.sort_by(f64::total_cmp);
    values.get((values.len() as f64 * percent / 100.0) as usize).copied().context("the server sent no response")
}

impl Clients<'_> {
    /// Returns the command that runs a client script with `count` as `$N`.
    fn arguments(&self, script: &str, count: u64) -> [String; 5] {
        let address = self.server.address();
        let script = format!("HOST={} PORT={} N={count}\n{CLIENT_FUNCTIONS}\n{script}", address.ip(), address.port());
        ["chroot".into(), self.root.display().to_string(), "bash".into(), "-ec".into(), script]
    }

    fn run(&self, script: &str, count: u64) -> Result<ScriptOutput> {
        self.run_within(script, count, TIMEOUT)
    }

    fn run_for(&mut self, script: &str, seconds: u64) -> Result<ScriptOutput> {
        self.loaded_s += seconds;
        self.run_within(script, seconds, CONNECT_TIMEOUT + Duration::from_secs(seconds))
    }

    fn run_within(&self, script: &str, count: u64, timeout: Duration) -> Result<ScriptOutput> {
        let start = Instant::now();
        let limit = timeout.as_secs().to_string();
        let output = Command::new("timeout").arg(limit).args(self.arguments(script, count)).output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "the client `{script}` failed ({}): {}", output.status, stderr.trim());
        Ok(ScriptOutput {
            seconds: start.elapsed().as_secs_f64(),
            stdout: String::from_utf8_lossy(&output.stdout).into(),
        })
    }

    fn connect(&self, timeout: Duration) -> Result<TcpStream> {
        let stream = TcpStream::connect_timeout(&self.server.address(), timeout)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    /// Sends `request` repeatedly, and returns the response times in ms.
    fn exchange(&self, request: &str) -> Result<Vec<f64>> {
        let mut stream = BufReader::new(self.connect(TIMEOUT)?);
        let mut times = Vec::new();
        let mut line = String::new();
        let start = Instant::now();
        while start.elapsed() < self.duration {
            let sent_at = Instant::now();
            stream.get_mut().write_all(request.as_bytes())?;
            line.clear();
            stream.read_line(&mut line)?;
            ensure!(matches!(line.trim(), "+PONG" | "+OK" | "STORED"), "unexpected response {line:?}");
            times.push(sent_at.elapsed().as_secs_f64() * 1e3);
        }
        Ok(times)
    }

    /// Returns the intervals between the server's ticks in ms, for two seconds after the first.
    fn ticks(&self) -> Result<Vec<f64>> {
        let mut stream = self.connect(TIMEOUT)?;
        stream.write_all(b"tick 1000000\n")?;
        let start = Instant::now();
        let mut last = Duration::ZERO;
        let mut intervals = Vec::new();
        while last < Duration::from_secs(3) {
            ensure!(stream.read(&mut [0; 4096])? > 0, "the server closed the connection");
            let previous = std::mem::replace(&mut last, start.elapsed()).max(Duration::from_secs(1));
            intervals.extend(last.checked_sub(previous).map(|interval| interval.as_secs_f64() * 1e3));
        }
        Ok(intervals)
    }

    /// Warms the server up, and returns the count with which `script` runs for about [`Self::duration`].
    fn calibrate(&self, script: &str) -> Result<u64> {
        let mut count = COUNT_STEP;
        let goal = self.duration.as_secs_f64();
        loop {
            let factor = goal / self.run(script, count)?.seconds;
            let scaled = |factor: f64| ((count as f64 * factor) as u64).max(1).next_multiple_of(COUNT_STEP);
            if factor < 5.0 {
                return Ok(scaled(factor));
            }
            count = scaled(factor / 3.0);
        }
    }

    /// Applies the row's load once.
    fn apply(&mut self, row: &Row, count: u64) -> Result<Measurement> {
        let start = Instant::now();
        Ok(match row.load {
            Load::Script(script) | Load::Fixed(script, _) => {
                let output = self.run(script, count)?;
                Measurement { value: count as f64 / output.seconds, requests: count as f64, p99_ms: output.p99_ms() }
            }
            Load::Timed(script, _) => {
                let output = self.run_for(script, self.duration.as_secs().max(1))?;
                let value = output.figure("rate").context("the client has printed no rate")?;
                let requests = output.figure("requests").context("the client has printed no number of requests")?;
                Measurement { value, requests, p99_ms: output.p99_ms() }
            }
            Load::Paced(script) => {
                let output = self.run_for(script, self.duration.as_secs().max(1))?;
                let median_us = output.figure("p50_us").context("the client has printed no median")?;
                let requests = output.figure("requests").context("the client has printed no number of requests")?;
                Measurement { value: median_us / 1e3, requests, p99_ms: output.p99_ms() }
            }
            Load::Clients(clients, request) => {
                let requests = std::thread::scope(|scope| {
                    let threads: Vec<_> = (0..clients).map(|_| scope.spawn(|| self.exchange(request))).collect();
                    let counts = threads.into_iter().map(|thread| Ok(thread.join().expect("no client panics")?.len()));
                    counts.sum::<Result<usize>>()
                })? as f64;
                Measurement::new(requests / start.elapsed().as_secs_f64(), requests)
            }
            Load::Latency(percent, request) => {
                let times = self.exchange(request)?;
                let requests = times.len() as f64;
                Measurement::new(percentile(times, percent)?, requests)
            }
            Load::Ticks => Measurement::new(percentile(self.ticks()?, 99.0)?, f64::NAN),
            Load::Idle => {
                std::thread::sleep(3 * self.duration);
                Measurement::new(f64::NAN, start.elapsed().as_secs_f64())
            }
            Load::Start => {
                let started = self.server.start_again()?;
                self.wait_until_ready(row)?;
                Measurement::new(started.elapsed().as_secs_f64(), f64::NAN)
            }
            Load::Memory(script) => {
                let mut client = Process::spawn(contained_command(&[]).args(self.arguments(script, 10)))?;
                std::thread::sleep(MEMORY_LOAD_TIME);
                let bytes = self.server.memory_bytes()?;
                ensure!(client.is_running(), "the client `{script}` has failed");
                Measurement::new(bytes as f64 / f64::from(1 << 20), f64::NAN)
            }
            Load::Join => {
                self.server.protect()?;
                Measurement::new(start.elapsed().as_secs_f64(), f64::NAN)
            }
        })
    }

    /// Applies the load again, and samples the lock of the library OS meanwhile. Returns [`Sample::lock_us`].
    fn measure_lock(&mut self, row: &Row, count: u64) -> Result<Option<f64>> {
        let Some(file) = self.server.memory_file()? else { return Ok(None) };
        let is_done = AtomicBool::new(false);
        let sample = || -> Result<f64> {
            let start = Instant::now();
            let mut samples = 0.0;
            let mut held = 0.0;
            while !is_done.load(Ordering::Relaxed) {
                std::thread::sleep(LOCK_SAMPLE_INTERVAL);
                samples += 1.0;
                held += f64::from(pollux_native::is_lock_held(&file)?);
            }
            Ok(held / samples * start.elapsed().as_secs_f64() * 1e6)
        };
        std::thread::scope(|scope| {
            let sampler = scope.spawn(sample);
            let measurement = self.apply(row, count);
            is_done.store(true, Ordering::Relaxed);
            let held_us = sampler.join().expect("the sampler does not panic")?;
            Ok(Some(held_us / measurement?.requests))
        })
    }

    fn wait_until_ready(&mut self, row: &Row) -> Result<()> {
        let mut last_error = String::new();
        let ready = wait_until(TIMEOUT, || {
            self.server.check()?;
            let probe =
                self.connect(Duration::from_millis(100)).map(drop).and_then(|()| self.run(row.program.probe, 1));
            Ok(probe.inspect_err(|error| last_error = error.to_string()).ok())
        });
        ready.with_context(|| format!("the server is not ready: {last_error}"))?;
        Ok(())
    }

    /// Waits for the server, and gives it the row's data.
    pub fn prepare(&mut self, row: &Row) -> Result<()> {
        self.wait_until_ready(row)?;
        self.run(row.prepare, 1)?;
        self.server.wait_for_replay(TIMEOUT)?;
        self.server.add_round_trip(Duration::from_micros(row.round_trip_us))
    }

    /// Returns the number of requests for a load that needs one, and otherwise 0.
    pub fn warm_up(&mut self, row: &Row) -> Result<u64> {
        let count = match row.load {
            Load::Script(script) => self.calibrate(script)?,
            Load::Fixed(_, count) => count,
            Load::Timed(script, warm_up_s) if warm_up_s > self.loaded_s => {
                self.run_for(script, warm_up_s - self.loaded_s)?;
                0
            }
            Load::Paced(script) => {
                self.run_for(script, 1)?;
                0
            }
            // The backup may still be installing the checkpoint of the preparation.
            Load::Latency(_, request) if row.cpus > 1 => {
                self.exchange(request)?;
                0
            }
            Load::Idle | Load::Join => {
                std::thread::sleep(self.duration);
                0
            }
            _ => 0,
        };
        Ok(count)
    }

    /// Prepares the server, warms it up, and takes one sample.
    pub fn measure(&mut self, row: &Row) -> Result<Sample> {
        self.prepare(row)?;
        let mut background = None;
        if !row.background.is_empty() {
            let mut command = contained_command(&[]);
            command.args(self.arguments(row.background, 1)).stdout(Stdio::null()).stderr(Stdio::null());
            background = Some(Process::spawn(&mut command)?);
        }
        let count = self.warm_up(row)?;
        let mut sample = self.sample(row, count)?;
        ensure!(background.as_mut().is_none_or(Process::is_running), "the background client has exited");
        if row.cpus > 1 && sample.checkpoints.is_none() && row.is_speed() {
            sample.lock_us = self.measure_lock(row, count)?;
        }
        Ok(sample)
    }

    /// Applies the load once. `count` is the result of [`Self::warm_up`].
    pub fn sample(&mut self, row: &Row, count: u64) -> Result<Sample> {
        let status_before = if row.cpus > 1 { self.server.protected_status()? } else { None };
        let start = Instant::now();
        let before = self.server.cpu_us()?;
        let workers_before = self.server.workers_cpu_us()?;
        let Measurement { value, requests, p99_ms } = self.apply(row, count)?;
        let after = self.server.cpu_us()?;
        let workers_after = self.server.workers_cpu_us()?;
        let time = start.elapsed();
        let mut checkpoints = None;
        if let Some(before) = status_before {
            let after = self.server.protected_status()?.context("the workload has lost its backup")?;
            ensure!(after.generation == before.generation, "the workload has lost a backup during the load");
            checkpoints = Some(CheckpointCost::between(&before, &after, time));
        }
        let cpu_us = [0, 1].map(|side| (after[side] - before[side]) / requests);
        Ok(Sample {
            value: if matches!(row.load, Load::Idle) { cpu_us[0].max(cpu_us[1]) / 1e4 } else { value },
            requests,
            cpu_us,
            workers_cpu_us: workers_before.zip(workers_after).map(|(before, after)| (after - before) / requests),
            p99_ms,
            checkpoints,
            lock_us: None,
        })
    }
}
