//! `bench native`: runs the same programs on the host's kernel, and as native workloads with and without a backup. The
//! systems take turns within each row, and share the host's cores with the clients.
//!
//! The command needs root. It runs in namespaces of its own, so it leaves no device or mount behind.

mod alternation;
mod chart;
mod compare;
mod counters;
mod counts;
mod environment;
mod group;
mod load;
mod model;
mod ratio;
mod roots;
mod rows;
mod server;

pub use compare::{CompareArgs, compare};
pub use counts::{CountsArgs, count};

use super::results::median;
use anyhow::{Context, Result, ensure};
use clap::builder::PossibleValuesParser;
use clap::{Args, ValueEnum};
use environment::{CpuLayout, Environment};
use load::{CheckpointCost, Clients, Sample};
use pollux_demo::guest_files::DebianSource;
use rows::{Load, ROWS, Row};
use serde_json::json;
use server::Server;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

#[derive(Args, Clone, Debug)]
pub struct ComparisonArgs {
    /// Rows to measure [default: all]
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
    /// Which processes may use which CPUs
    #[arg(long, default_value = "shared")]
    layout: CpuLayout,
    #[command(flatten)]
    debian: DebianSource,
}

/// What runs a server.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
enum System {
    /// The host's kernel: the same root file system in a chroot, on the loopback interface
    Linux,
    /// A workload of a cluster without a backup, behind a published port
    Alone,
    /// The same with a backup
    Protected,
}

impl System {
    const COLUMNS: [Self; 3] = [Self::Linux, Self::Alone, Self::Protected];

    fn applies_to(self, row: &Row) -> bool {
        match self {
            Self::Alone if row.round_trip_us > 0 => false,
            Self::Linux | Self::Alone => !matches!(row.load, Load::Join),
            Self::Protected => true,
        }
    }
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
    let mut server = Server::start(rows[0], start_as, &pollux_demo::processes::binary()?, environment)?;
    let mut clients =
        Clients { server: &mut server, root: &environment.roots.debian, duration: args.duration.0, loaded_s: 0 };
    let samples: Result<Vec<_>> = rows.iter().map(|row| clients.measure(row)).collect();
    let checked = samples.and_then(|samples| server.check().map(|()| samples));
    checked.map_err(|error| anyhow::anyhow!("{error:#}\n{}", server.logs()))
}

/// Measures the selected rows, prints the tables and writes `native.json` and `native.svg`. Returns false if a
/// measurement failed.
pub fn run(args: &ComparisonArgs, out: &Path) -> Result<bool> {
    let selected = rows::select(&args.only);
    let environment = Environment::prepare(&selected, args.layout, &args.debian)?;
    let load_before = super::load_average();
    let mut results = Vec::new();
    let mut succeeded = true;
    for rows in selected.chunk_by(|previous, row| row.continues(previous)) {
        let mut cells = vec![Cells::new(); rows.len()];
        let turns = args.systems.repeat(args.rounds as usize);
        for system in turns.into_iter().filter(|system| system.applies_to(rows[0])) {
            let start = std::time::Instant::now();
            let samples = measure(rows, system, args, &environment).unwrap_or_else(|error| {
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
        "host": super::report::describe_host(),
        "file_system": environment.file_system,
        "load_before_1_5_15_min": load_before,
        "samples": results.iter().map(|(row, cells)| (row.name, cells)).collect::<BTreeMap<_, _>>(),
        "table": table,
    });
    write_json(&out.join("native.json"), &data)?;
    chart::draw(&results, &out.join("native.svg"))?;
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
    median(&cells.get(&system)?.iter().map(field).collect::<Vec<_>>())
}

/// Returns a system's value in each round, as a fraction of the kernel's.
fn speeds(cells: &Cells, system: System) -> Vec<f64> {
    let [own, kernel] = [system, System::Linux].map(|system| cells.get(&system).into_iter().flatten());
    own.zip(kernel).map(|(sample, kernel)| sample.value / kernel.value).collect()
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

fn line(row: &Row, cells: &Cells) -> String {
    let values = System::COLUMNS.into_iter().map(|system| cell(row, cells, system));
    let sides = System::COLUMNS.into_iter().map(|system| (system, 0)).chain([(System::Protected, 1)]);
    let cpu = sides.map(|(system, side)| number(median_of(cells, system, |it| it.cpu_us[side]).unwrap_or(f64::NAN)));
    let p99 = System::COLUMNS.map(|system| {
        let samples = cells.get(&system).into_iter().flatten();
        number(median(&Vec::from_iter(samples.filter_map(|sample| sample.p99_ms))).unwrap_or(f64::NAN))
    });
    format!("| {} | {} |", row.title, values.chain(cpu).chain(p99).collect::<Vec<_>>().join(" | "))
}

/// Returns the lines of the Markdown tables: of speeds, and of the other figures.
fn tables(results: &[(&Row, Cells)]) -> Vec<String> {
    let mut lines = Vec::new();
    for (is_speed, first) in [(true, "Speed (Linux = 1) | Linux, per s"), (false, "Figure | Linux")] {
        let mut rows = results.iter().filter(|(row, _)| row.is_speed() == is_speed).peekable();
        if rows.peek().is_some() {
            lines.extend((!lines.is_empty()).then(String::new));
            let cpu = "CPU µs per request: Linux | Alone | Primary | Backup";
            let p99 = "p99, ms: Linux | Alone | Protected";
            lines.push(format!("| {first} | Alone | Protected | {cpu} | {p99} |"));
            lines.push(format!("|---|{}", "---:|".repeat(10)));
            lines.extend(rows.map(|(row, cells)| line(row, cells)));
        }
    }
    lines.extend(checkpoint_table(results));
    lines.extend(model::table(results));
    lines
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
    fn line_shows_speeds_and_marks_failed_and_missing_systems() {
        let samples = |values: &[f64]| {
            values
                .iter()
                .map(|&value| Sample {
                    value,
                    cpu_us: [12.0, 3.0],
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
        let text = line(&ROWS[1], &cells.map(|(system, values)| (system, samples(values))).into());
        assert_eq!(text, "| `fork` | 400 | failed | 0.50 | 12.0 | – | 12.0 | 3.00 | 2.00 | – | 2.00 |");
    }
}
