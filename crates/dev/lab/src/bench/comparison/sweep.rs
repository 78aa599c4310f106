//! `bench sweep`: the throughput of `pgbench -N` against the number of clients, on several builds.
//!
//! With `remus`, all clients share each checkpoint, so the throughput should rise with their number.

use super::environment::{CpuLayout, Environment};
use super::interleave::{Quantities, RATE, Servers};
use super::rows::{self, Load, Row};
use super::system::System;
use super::{median, number, write_json};
use crate::measure::chart::{Figure, Line};
use anyhow::{Context, Result};
use clap::Args;
use pollux_demo::guest_files::DebianSource;
use serde_json::json;
use std::path::{Path, PathBuf};

/// The row whose server has the load.
const ROW: &str = "pgbench-32";
const WARM_UP_S: u64 = 2;

#[derive(Args, Clone, Debug)]
pub struct SweepArgs {
    /// Paths of pollux binaries; their file names label the results
    #[arg(required = true)]
    builds: Vec<PathBuf>,
    /// Numbers of clients
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1,2,4,8,16,32,64")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=90))]
    clients: Vec<u32>,
    /// The system of Pollux to measure
    #[arg(long, default_value = "remus")]
    system: System,
    /// Number of samples of each build and number of clients; the results are medians
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// How long each sample lasts, once the clients have connected
    #[arg(long, default_value = "2s")]
    duration: pollux_api::Interval,
    /// The CPUs of the server's host
    #[arg(long, default_value = "one-core")]
    layout: CpuLayout,
    #[command(flatten)]
    debian: DebianSource,
}

/// Prints a table, and writes `sweep.json` and `sweep.svg`.
pub fn sweep(args: &SweepArgs, out: &Path) -> Result<bool> {
    let rows = rows::select(&[ROW.into()]);
    let environment = Environment::prepare(&rows, &args.debian)?;
    let mut servers = Servers::start(rows[0], args.system, args.layout, &args.builds, &environment)?;
    let names = Vec::from_iter(args.builds.iter().map(|build| build.file_name().unwrap_or_default().to_string_lossy()));
    let mut lines = Vec::from_iter(names.iter().map(|name| Line::measured(name, Vec::new())));
    let mut table = vec![
        format!("| Clients | {} |", Vec::from_iter(names.iter().map(|name| format!("{name}, per s"))).join(" | ")),
        format!("|---:|{}", "---:|".repeat(names.len())),
    ];
    let mut points = Vec::new();
    for &clients in &args.clients {
        let warm_up_s = if points.is_empty() { WARM_UP_S } else { 0 };
        let row = Row { load: Load::Timed(format!("pgbench -N -c {clients}").leak(), warm_up_s), ..*rows[0] };
        let samples = servers.measure(&row, Quantities::Times, args.rounds, args.duration.0)?;
        let mut text = format!("| {clients} |");
        for (line, rates) in lines.iter_mut().zip(&samples[RATE]) {
            let rate = median(rates).context("there is no sample")?;
            line.points.push((clients.into(), rate));
            text += &format!(" {} |", number(rate));
        }
        crate::bench::log(&text);
        table.push(text);
        points.push(json!({ "clients": clients, "samples": samples }));
    }
    println!("{}", table.join("\n"));
    let data = json!({
        "builds": names,
        "system": args.system,
        "layout": args.layout,
        "duration": args.duration,
        "host": environment.host,
        "points": points,
        "table": table,
    });
    write_json(&out.join("sweep.json"), &data)?;
    let figure = Figure { title: "pgbench -N", axes: ["clients", "transactions per s"], is_log_scale: true, lines };
    figure.draw(&out.join("sweep.svg"))?;
    Ok(true)
}
