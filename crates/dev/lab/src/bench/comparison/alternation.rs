//! One round of a comparison: each build gets a new cluster, and their clients take turns.
//!
//! The speed of a shared machine changes within seconds. A turn is much shorter, so such a change affects all builds
//! alike. The other clients are frozen meanwhile, and their servers are idle.

use super::counters::{Counters, Figures};
use super::environment::{CpuLayout, Environment};
use super::group::Group;
use super::load::{Clients, ScriptOutput, TIMEOUT};
use super::rows::{Load, ROWS, Row};
use super::server::Server;
use super::system::System;
use crate::measure::workload::DISK_DIRECTORY;
use crate::process::Process;
use anyhow::{Context, Result, ensure};
use clap::builder::PossibleValuesParser;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

const TURN: Duration = Duration::from_millis(40);
/// The name of the only figure that is not a cost of one request.
pub const RATE: &str = "requests per s";

/// Accepts the names of the rows that a round can measure.
pub fn row_names() -> PossibleValuesParser {
    PossibleValuesParser::new(ROWS.iter().filter(|row| row.request_script().is_some()).map(|row| row.name))
}

/// A client script that runs only during its turns.
struct Client {
    process: Process,
    /// Becomes readable when the process exits.
    pidfd: OwnedFd,
    group: Group,
    stdout: tempfile::NamedTempFile,
    run_time: Duration,
}

impl Client {
    fn start(group: Group, arguments: &[String]) -> Result<Self> {
        group.set_frozen(true)?;
        let stdout = tempfile::NamedTempFile::new()?;
        let mut command = pollux_demo::processes::command_with_prefix(&group.prefix(), Path::new(&arguments[0]));
        command.args(&arguments[1..]).stdin(Stdio::null()).stdout(stdout.reopen()?);
        let process = Process::spawn(&mut command)?;
        let pidfd = pidfd_open(Pid::from_child(&process.0), PidfdFlags::empty())?;
        Ok(Self { process, pidfd, group, stdout, run_time: Duration::ZERO })
    }

    fn take_turn(&mut self) -> Result<()> {
        if !self.process.is_running() {
            return Ok(());
        }
        let start = Instant::now();
        self.group.set_frozen(false)?;
        poll(&mut [PollFd::new(&self.pidfd, PollFlags::IN)], Some(&TURN.try_into()?))?;
        self.group.set_frozen(true)?;
        self.run_time += start.elapsed();
        Ok(())
    }

    fn finish(mut self) -> Result<ScriptOutput> {
        let status = self.process.0.wait()?;
        ensure!(status.success(), "a client has failed ({status})");
        Ok(ScriptOutput { seconds: self.run_time.as_secs_f64(), stdout: std::fs::read_to_string(&self.stdout)? })
    }
}

/// Measures `row` with a backup, for about `duration` on each of `builds`. Returns the figures of each.
pub fn measure_round(
    row: &Row,
    system: System,
    layout: CpuLayout,
    builds: &[PathBuf],
    duration: Duration,
    environment: &Environment,
) -> Result<Vec<Figures>> {
    let script = row.request_script().context("the row has no client script")?;
    let root = &environment.roots.debian;
    let is_timed = matches!(row.load, Load::Timed(..));
    let directory = tempfile::Builder::new().prefix("pollux-bench-").tempdir_in(DISK_DIRECTORY)?;
    let copies = copy_builds(builds, directory.path())?;
    let mut servers = start_servers(row, system, layout, &copies, environment)?;
    let mut count = 0;
    for server in &mut servers {
        server.enter_client_host()?;
        count = count.max(Clients { server, root, duration, loaded_s: 0 }.warm_up(row)?);
    }
    if is_timed {
        // The clock of such a client also runs while it is frozen.
        count = duration.as_secs().max(1) * builds.len() as u64;
    }

    let mut clients = Vec::new();
    for (index, server) in servers.iter_mut().enumerate() {
        server.enter_client_host()?;
        let arguments = Clients { server, root, duration, loaded_s: 0 }.arguments(script, count);
        clients.push(Client::start(Group::create(&environment.scratch, &format!("client{index}"))?, &arguments)?);
    }
    let counters = in_parallel(&servers, |server| Counters::start(server, &environment.scratch))?;
    while clients.iter_mut().any(|client| client.process.is_running()) {
        for client in &mut clients {
            client.take_turn()?;
            ensure!(client.run_time < 10 * duration + TIMEOUT, "the client `{script}` does not finish");
        }
    }
    let mut results = in_parallel(counters, Counters::finish)?;

    for (figures, client) in results.iter_mut().zip(clients) {
        let output = client.finish()?;
        let mut requests = count as f64;
        if is_timed {
            requests = output.figure("requests").context("the client has printed no number of requests")?;
        }
        for value in figures.values_mut() {
            *value /= requests;
        }
        figures.insert(RATE.into(), requests / output.seconds);
    }
    in_parallel(servers, |mut server| server.check())?;
    Ok(results)
}

/// Two files with the same bytes can differ in speed by 1%, probably through their pages in the page cache. With new
/// copies in each round, that is part of the variance instead of a bias.
fn copy_builds(builds: &[PathBuf], directory: &Path) -> Result<Vec<PathBuf>> {
    let mut copies = Vec::new();
    for (index, build) in builds.iter().enumerate() {
        let copy = directory.join(format!("pollux{index}"));
        // With `fs::copy`, the size of the writes would depend on the source's pages.
        let bytes = std::fs::read(build).with_context(|| format!("cannot read {}", build.display()))?;
        std::fs::write(&copy, bytes)?;
        std::fs::set_permissions(&copy, build.metadata()?.permissions())?;
        copies.push(copy);
    }
    Ok(copies)
}

fn start_servers(
    row: &Row,
    system: System,
    layout: CpuLayout,
    builds: &[PathBuf],
    environment: &Environment,
) -> Result<Vec<Server>> {
    // The threads must find this archive in the cache.
    environment.roots.archive(row.program, &environment.scratch)?;
    in_parallel(builds, |build| {
        let mut server = Server::start(row, system, layout, build, environment)
            .with_context(|| format!("cannot start a cluster with {}", build.display()))?;
        let root = &environment.roots.debian;
        Clients { server: &mut server, root, duration: Duration::ZERO, loaded_s: 0 }.prepare(row)?;
        Ok(server)
    })
}

/// Calls `work`, which mostly waits, for all `items` at once.
fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for item in items {
            threads.push(scope.spawn(|| work(item)));
        }
        threads.into_iter().map(|thread| thread.join().expect("the thread does not panic")).collect()
    })
}
