//! Measures several builds side by side: each has one cluster, and their samples alternate.
//!
//! The speed of a shared machine drifts, so only the samples of one round are compared. While one build has the load,
//! the others are idle.

use super::counters::{Counters, Figures};
use super::environment::{CpuLayout, Environment};
use super::load::{Clients, Sample};
use super::rows::Row;
use super::server::Server;
use super::system::System;
use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// The name of the value of a row that is a speed.
pub const RATE: &str = "requests per s";

/// For each figure and each build, the value in each round.
pub type Samples = BTreeMap<String, Vec<Vec<f64>>>;

/// What is measured in each sample.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Quantities {
    /// The row's value, the CPU times and the response time.
    Times,
    /// The figures of [`Counters`], which slow the server down.
    Counts,
}

/// One server for each build.
pub struct Servers<'a> {
    servers: Vec<Server>,
    environment: &'a Environment,
}

impl<'a> Servers<'a> {
    /// Starts the program of `row` on all `builds` at once, and prepares it.
    pub fn start(
        row: &Row,
        system: System,
        layout: CpuLayout,
        builds: &[PathBuf],
        environment: &'a Environment,
    ) -> Result<Self> {
        ensure!(system.is_pollux(), "cannot compare builds on {}: it is not Pollux", system.title());
        // The threads must find this archive in the cache.
        environment.roots.archive(row.program, &environment.scratch)?;
        let start = |build: &PathBuf| {
            let mut server = Server::start(row, system, layout, &build.canonicalize()?, environment)?;
            let root = &environment.roots.debian;
            Clients { server: &mut server, root, duration: Duration::ZERO, loaded_s: 0 }.prepare(row)?;
            anyhow::Ok(server)
        };
        std::thread::scope(|scope| {
            let threads = Vec::from_iter(builds.iter().map(|build| scope.spawn(move || start(build))));
            let mut servers = Vec::new();
            for (thread, build) in threads.into_iter().zip(builds) {
                let server = thread.join().expect("the thread does not panic");
                servers.push(server.with_context(|| format!("cannot start a server with {}", build.display()))?);
            }
            Ok(Self { servers, environment })
        })
    }

    fn clients(&mut self, build: usize, duration: Duration) -> Result<Clients<'_>> {
        let server = &mut self.servers[build];
        server.enter_client_host()?;
        Ok(Clients { server, root: &self.environment.roots.debian, duration, loaded_s: 0 })
    }

    /// Warms the servers up with the load of `row`, and then takes `rounds` samples of `duration` from each.
    pub fn measure(&mut self, row: &Row, quantities: Quantities, rounds: u32, duration: Duration) -> Result<Samples> {
        let builds = self.servers.len();
        let mut count = 0;
        for build in 0..builds {
            count = count.max(self.clients(build, duration)?.warm_up(row)?);
        }
        let scratch = &self.environment.scratch;
        let mut samples = Samples::new();
        for round in 0..rounds as usize {
            // Each build is the first equally often.
            for build in (round..round + builds).map(|turn| turn % builds) {
                let mut clients = self.clients(build, duration)?;
                let figures = match quantities {
                    Quantities::Times => times(row, &clients.sample(row, count)?),
                    Quantities::Counts => {
                        let counters = Counters::start(clients.server, scratch)?;
                        let requests = clients.sample(row, count)?.requests;
                        counters.finish(clients.server, requests)?
                    }
                };
                clients.server.check()?;
                for (figure, value) in figures {
                    samples.entry(figure).or_insert_with(|| vec![Vec::new(); builds])[build].push(value);
                }
            }
        }
        Ok(samples)
    }
}

fn times(row: &Row, sample: &Sample) -> Figures {
    let mut figures = Figures::from([
        (if row.is_speed() { RATE } else { row.title }.into(), sample.value),
        ("CPU µs: primary".into(), sample.cpu_us[0]),
        ("CPU µs: backup".into(), sample.cpu_us[1]),
    ]);
    for (name, value) in [("CPU µs: primary workers", sample.workers_cpu_us), ("p99, ms", sample.p99_ms)] {
        if let Some(value) = value {
            figures.insert(name.into(), value);
        }
    }
    figures
}
