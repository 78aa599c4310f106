//! `bench replay`: whether a backup with two CPUs replays a log faster than a primary with two CPUs writes it.
//!
//! A machine with two CPUs cannot run both at once, so they take turns. Under `journal` with a long interval, the backup
//! only stores the log of a load. A change to `lockstep` then makes it replay that log, while the primary is idle.

use super::environment::{CpuLayout, Environment};
use super::load::{Clients, TIMEOUT};
use super::ratio::Ratio;
use super::rows::{self, Row};
use super::server::Server;
use super::system::System;
use super::{median, number, write_json};
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_demo::guest_files::DebianSource;
use pollux_demo::processes::binary;
use serde::Serialize;
use serde_json::json;
use std::path::Path;
use std::time::{Duration, Instant};

/// A load that writes to its volume soon causes a checkpoint, and the backup would not replay the log before that.
const ROWS: [&str; 3] = ["pgbench-select", "node", "go"];
const LAYOUT: CpuLayout = CpuLayout::SpareCore;
const LOAD_TIME: Duration = Duration::from_secs(3);
/// A round that has had a checkpoint is repeated, up to this many attempts in all.
const MAX_ATTEMPTS: u32 = 3;

#[derive(Args, Clone, Debug)]
pub struct ReplayArgs {
    /// Number of logs of each server; the results are medians
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(2..=1000))]
    rounds: u32,
    #[command(flatten)]
    debian: DebianSource,
}

#[derive(Serialize)]
struct Round {
    /// Requests per second of the primary, and of the backup.
    written: f64,
    replayed: f64,
    /// The CPU time of the primary's workers for a request, in µs.
    workers_us: f64,
}

/// Prints a table, and writes `replay.json`.
pub fn measure_replay(args: &ReplayArgs, out: &Path) -> Result<bool> {
    let rows = rows::select(&ROWS.map(String::from));
    let environment = Environment::prepare(&rows, &args.debian)?;
    let mut table = vec![
        "| | Written, per s | Replayed, per s | Ratio (99% confidence) | Workers' µs for a request |".to_owned(),
        "|---|---:|---:|---|---:|".to_owned(),
    ];
    let mut data = json!({ "host": environment.host });
    for row in rows {
        let rounds = measure_row(row, args.rounds, &environment).with_context(|| row.name)?;
        let values = |value: fn(&Round) -> f64| Vec::from_iter(rounds.iter().map(value));
        let written = values(|round| round.written);
        let replayed = values(|round| round.replayed);
        let ratio = Ratio::of(&replayed, &written).context("the server has answered no request")?;
        let cell = |values: &[f64]| median(values).map_or("–".into(), number);
        let workers_us = cell(&values(|round| round.workers_us));
        let line = format!("| {} | {} | {} | {ratio} | {workers_us} |", row.title, cell(&written), cell(&replayed));
        crate::bench::log(&line);
        table.push(line);
        data["rows"][row.name] = json!(rounds);
    }
    println!("{}", table.join("\n"));
    data["table"] = json!(table);
    write_json(&out.join("replay.json"), &data)?;
    Ok(true)
}

fn measure_row(row: &Row, count: u32, environment: &Environment) -> Result<Vec<Round>> {
    let mut server = Server::start(row, System::Protected, LAYOUT, &binary()?, environment)?;
    server.move_backup(environment.server_cpus(LAYOUT))?;
    let mut clients =
        Clients { server: &mut server, root: &environment.roots.debian, duration: LOAD_TIME, loaded_s: 0 };
    clients.prepare(row)?;
    clients.warm_up(row)?;
    let mut rounds = Vec::new();
    let mut attempts = 0;
    while rounds.len() < count as usize {
        attempts += 1;
        ensure!(attempts <= count * MAX_ATTEMPTS, "most loads have caused a checkpoint");
        rounds.extend(measure_round(row, &mut clients)?);
    }
    Ok(rounds)
}

/// Returns `None` if a checkpoint has spared the backup a part of the log.
fn measure_round(row: &Row, clients: &mut Clients<'_>) -> Result<Option<Round>> {
    let checkpoints = |server: &Server| -> Result<u64> {
        Ok(server.protected_status()?.context("the workload has lost its backup")?.checkpoints.count)
    };
    clients.server.wait_for_replay(TIMEOUT)?;
    clients.server.set_strategy(&["--strategy=journal", "--checkpoint-interval=60s"])?;
    let checkpoints_before = checkpoints(clients.server)?;
    let sample = clients.sample(row, 0)?;
    let end = clients.server.protected_status()?.context("the workload has lost its backup")?.machine.time_ns;
    let start = Instant::now();
    clients.server.set_strategy(&["--strategy=lockstep"])?;
    clients.server.wait_for_backup_time(end, TIMEOUT)?;
    let replayed = sample.requests / start.elapsed().as_secs_f64();
    if checkpoints(clients.server)? != checkpoints_before {
        return Ok(None);
    }
    let workers_us = sample.workers_cpu_us.context("the server has no workers")?;
    Ok(Some(Round { written: sample.value, replayed, workers_us }))
}
