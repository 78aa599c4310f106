//! `bench native`: runs the same programs in a Linux container, as native workloads with and without a backup, and on
//! the peers of [`System`]. The systems take turns within each row.
//!
//! The command needs root. It runs in namespaces of its own, so it leaves no device or mount behind.

mod book;
mod compare;
mod container;
mod counters;
mod counts;
mod environment;
mod group;
mod interleave;
mod load;
mod model;
mod ratio;
mod replay;
mod roots;
mod rows;
mod server;
mod sweep;
mod system;

pub use book::{BookArgs, measure_book};
pub use compare::{CompareArgs, compare};
pub use counts::{CountsArgs, count};
pub use replay::{ReplayArgs, measure_replay};
pub use sweep::{SweepArgs, sweep};

use super::results::median;
use anyhow::{Context, Result, ensure};
use clap::Args;
use clap::builder::PossibleValuesParser;
use environment::{CpuLayout, Environment};
use load::{CheckpointCost, Clients, Sample};
use pollux_demo::guest_files::DebianSource;
use rows::{Load, ROWS, Row};
use serde_json::json;
use server::Server;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use system::System;

#[derive(Args, Clone, Debug)]
pub struct ComparisonArgs {
    /// Rows to measure [default: all for which the layout has enough CPUs]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(ROWS.iter().map(|row| row.name)))]
    only: Vec<String>,
    /// Columns to measure
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    #[arg(default_value = "alone,linux,protected")]
    systems: Vec<System>,
    /// Number of starts of each server; the table shows medians
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// How long each load runs, after a warm-up
    #[arg(long, default_value = "1s")]
    duration: pollux_api::Interval,
    /// The CPUs of the server's host
    #[arg(long, default_value = "one-core")]
    layout: CpuLayout,
    #[command(flatten)]
    debian: DebianSource,
}

/// The samples of one row. A system whose measurement failed has none.
type Cells = BTreeMap<System, Vec<Sample>>;

/// Runs a script with `sh -e` and the given environment variables, and returns its output.
fn shell(script: &str, variables: &[(&str, &Path)]) -> Result<String> {
    let output = Command::new("sh").args(["-ec", script]).envs(variables.iter().copied()).output()?;
    ensure!(output.status.success(), "`{script}` failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).into())
}

/// Measures `rows` in turn on one server, and returns a sample for each.
fn measure(rows: &[&Row], system: System, args: &ComparisonArgs, environment: &Environment) -> Result<Vec<Sample>> {
    let start_as = if matches!(rows[0].load, Load::Join) { System::Alone } else { system };
    let mut server = Server::start(rows[0], start_as, args.layout, &pollux_demo::processes::binary()?, environment)?;
    let mut clients =
        Clients { server: &mut server, root: &environment.roots.debian, duration: args.duration.0, loaded_s: 0 };
    let samples: Result<Vec<_>> = rows.iter().map(|row| clients.measure(row)).collect();
    let samples = samples.map_err(|error| anyhow::anyhow!("{error:#}\n{}", server.logs()))?;
    server.check()?;
    Ok(samples)
}

/// Measures the selected rows, prints the tables and writes `native.json`. Returns false if a measurement failed.
pub fn run(args: &ComparisonArgs, out: &Path) -> Result<bool> {
    let mut selected = rows::select(&args.only);
    if args.only.is_empty() {
        selected.retain(|row| row.fits(args.layout));
    }
    let environment = Environment::prepare(&selected, &args.debian)?;
    measure_rows(&selected, args, &environment, &out.join("native.json"))
}

fn measure_rows(selected: &[&Row], args: &ComparisonArgs, environment: &Environment, path: &Path) -> Result<bool> {
    let load_before = super::load_average();
    let mut results = Vec::new();
    let mut succeeded = true;
    for rows in selected.chunk_by(|previous, row| row.continues(previous)) {
        let mut cells = vec![Cells::new(); rows.len()];
        let turns = args.systems.repeat(args.rounds as usize);
        for system in turns.into_iter().filter(|system| system.applies_to(rows[0])) {
            let start = std::time::Instant::now();
            let samples = measure(rows, system, args, environment).unwrap_or_else(|error| {
                succeeded = false;
                super::log(&format!("{}, {system:?}: FAILED: {error:#}", rows[0].name));
                Vec::new()
            });
            for (index, row) in rows.iter().enumerate() {
                let cell = cells[index].entry(system).or_default();
                if let Some(sample) = samples.get(index) {
                    cell.push(*sample);
                    let value = number(sample.value);
                    super::log(&format!("{}, {system:?}, after {:.1?}: {value}", row.name, start.elapsed()));
                }
            }
        }
        results.extend(rows.iter().copied().zip(cells));
    }
    let table = tables(&results);
    println!("{}", table.join("\n"));
    let data = json!({
        "command": std::env::args().skip(1).collect::<Vec<_>>(),
        "host": environment.host,
        "layout": args.layout,
        "file_system": environment.file_system,
        "load_before_1_5_15_min": load_before,
        "samples": results.iter().map(|(row, cells)| (row.name, cells)).collect::<BTreeMap<_, _>>(),
        "speeds": chart_data(&results),
        "table": table,
    });
    write_json(path, &data)?;
    Ok(succeeded)
}

fn write_json(path: &Path, data: &serde_json::Value) -> Result<()> {
    std::fs::write(path, format!("{data:#}\n")).with_context(|| format!("cannot write {}", path.display()))
}

/// Formats `value` with about three significant digits.
fn number(value: f64) -> String {
    let decimals = [100.0, 10.0, 1.0].iter().take_while(|&&limit| value < limit).count();
    if value.is_nan() { "–".into() } else { format!("{value:.decimals$}") }
}

fn median_of(cells: &Cells, system: System, field: impl Fn(&Sample) -> f64) -> Option<f64> {
    median_of_some(cells, system, |sample| Some(field(sample)))
}

fn median_of_some(cells: &Cells, system: System, field: impl Fn(&Sample) -> Option<f64>) -> Option<f64> {
    median(&Vec::from_iter(cells.get(&system)?.iter().filter_map(field)))
}

/// Returns a system's value in each round, as a fraction of the kernel's.
fn speeds(cells: &Cells, system: System) -> Vec<f64> {
    let [own, kernel] = [system, System::Linux].map(|system| cells.get(&system).into_iter().flatten());
    own.zip(kernel).map(|(sample, kernel)| sample.value / kernel.value).collect()
}

/// Returns the title and the [`speeds`] of each row that has them, from which `cargo xtask tables` draws a chart.
fn chart_data(results: &[(&Row, Cells)]) -> Vec<serde_json::Value> {
    let mut data = Vec::new();
    for (row, cells) in results.iter().filter(|(row, _)| row.is_speed()) {
        let systems = BTreeMap::from_iter(cells.keys().map(|system| (system, speeds(cells, *system))));
        data.push(json!({ "title": row.title, "systems": systems }));
    }
    data
}

/// Formats a system's value: if the row is a speed, as the median fraction of the kernel's in the same round.
fn cell(row: &Row, cells: &Cells, system: System) -> String {
    let ratio = median(&speeds(cells, system));
    match (median_of(cells, system, |sample| sample.value), ratio) {
        (_, Some(ratio)) if system != System::Linux && row.is_speed() => {
            format!("{ratio:.2}")
        }
        (Some(value), _) => number(value),
        (None, _) => if cells.contains_key(&system) { "failed" } else { "–" }.into(),
    }
}

/// Formats the CPU time for each request as `FIRST_HOST (WORKERS) + SECOND_HOST`, without the parts that do not exist.
fn cpu_cell(cells: &Cells, system: System) -> Option<String> {
    let first = median_of(cells, system, |sample| sample.cpu_us[0]).filter(|us| us.is_finite())?;
    let mut text = number(first);
    if let Some(workers) = median_of_some(cells, system, |sample| sample.workers_cpu_us) {
        text += &format!(" ({})", number(workers));
    }
    let second = median_of(cells, system, |sample| sample.cpu_us[1])?;
    if !matches!(system, System::Linux | System::Alone | System::Gvisor) {
        text += &format!(" + {}", number(second));
    }
    Some(text)
}

/// Returns the lines of a Markdown table with a column for each system, after an empty line. A row without any cell is
/// left out, and so is a table without rows.
fn table(
    heading: &str,
    results: &[(&Row, Cells)],
    cell: impl Fn(&Row, &Cells, System) -> Option<String>,
) -> Vec<String> {
    let systems = BTreeSet::from_iter(results.iter().flat_map(|(_, cells)| cells.keys().copied()));
    let mut lines = Vec::new();
    for (row, cells) in results {
        let texts = Vec::from_iter(systems.iter().map(|system| cell(row, cells, *system)));
        if texts.iter().any(Option::is_some) {
            let texts = Vec::from_iter(texts.iter().map(|text| text.as_deref().unwrap_or("–")));
            lines.push(format!("| {} | {} |", row.title, texts.join(" | ")));
        }
    }
    if lines.is_empty() {
        return lines;
    }
    let titles = Vec::from_iter(systems.iter().map(|system| system.title())).join(" | ");
    let rule = format!("|---|{}", "---:|".repeat(systems.len()));
    [vec![String::new(), format!("| {heading} | {titles} |"), rule], lines].concat()
}

/// Returns the lines of all Markdown tables.
fn tables(results: &[(&Row, Cells)]) -> Vec<String> {
    let mut lines = table("Speed: Linux per s; the others with Linux = 1", results, |row, cells, system| {
        row.is_speed().then(|| cell(row, cells, system))
    });
    lines.extend(table("Figure", results, |row, cells, system| (!row.is_speed()).then(|| cell(row, cells, system))));
    lines.extend(table("CPU µs per request: first host (its workers) + second host", results, |_, cells, system| {
        cpu_cell(cells, system)
    }));
    lines.extend(table("p99, ms", results, |_, cells, system| {
        median_of_some(cells, system, |sample| sample.p99_ms).map(number)
    }));
    lines.extend(checkpoint_table(results));
    lines.extend(model::table(results));
    lines.into_iter().skip_while(String::is_empty).collect()
}

/// Returns the lines of the table for the protected workloads with several CPUs, or none.
fn checkpoint_table(results: &[(&Row, Cells)]) -> Vec<String> {
    let mut lines = Vec::new();
    for (row, cells) in results {
        let samples = cells.get(&System::Protected).into_iter().flatten();
        let costs: Vec<CheckpointCost> = samples.filter_map(|sample| sample.checkpoints).collect();
        if costs.is_empty() {
            continue;
        }
        if lines.is_empty() {
            let header = "| Checkpoints | Per s | Median pause, ms | To the backup, MB/s |";
            lines.extend(["", header, "|---|---:|---:|---:|"].map(String::from));
        }
        let cell = |field: fn(&CheckpointCost) -> f64| {
            number(median(&Vec::from_iter(costs.iter().map(field))).unwrap_or(f64::NAN))
        };
        let rate = cell(|cost| cost.per_s);
        let pause = cell(|cost| cost.pause_ms);
        let sent = cell(|cost| cost.sent_bytes_per_s / 1e6);
        lines.push(format!("| {} | {rate} | {pause} | {sent} |", row.title));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_show_speeds_and_mark_failed_systems() {
        let samples = |values: &[f64]| {
            values
                .iter()
                .map(|&value| Sample {
                    value,
                    requests: value,
                    cpu_us: [12.0, 3.0],
                    workers_cpu_us: Some(5.0),
                    p99_ms: Some(2.0),
                    checkpoints: None,
                    lock_us: None,
                })
                .collect()
        };
        let cells = [
            (System::Linux, &[200.0, 400.0, 800.0][..]),
            (System::Alone, &[]),
            (System::Protected, &[100.0, 900.0, 300.0]),
        ];
        let lines = tables(&[(&ROWS[1], cells.map(|(system, values)| (system, samples(values))).into())]);
        let rows = Vec::from_iter(lines.iter().filter_map(|line| line.strip_prefix("| `fork` ")));
        assert_eq!(
            rows,
            ["| 400 | failed | 0.50 |", "| 12.0 (5.00) | – | 12.0 (5.00) + 3.00 |", "| 2.00 | – | 2.00 |"]
        );
    }
}
