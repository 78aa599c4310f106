//! `bench native`: runs the same programs on the host's kernel, on gVisor, and as native workloads with and without a
//! backup. The systems take turns within each row, and share the host's cores with the clients.
//!
//! The command needs root. It runs in namespaces of its own, so it leaves no process, device or mount behind.

mod load;
mod model;
mod roots;
mod rows;
mod server;

use super::results::median;
use anyhow::{Context, Result, ensure};
use clap::builder::PossibleValuesParser;
use clap::{Args, ValueEnum};
use load::{Clients, Sample};
use pollux_demo::guest_files::DebianSource;
use roots::Roots;
use rows::{Load, ROWS, Row, Target};
use serde_json::json;
use server::Server;
use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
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
    #[arg(default_value = "one-core,model,alone,kernel,protected,protected-model,gvisor")]
    systems: Vec<System>,
    /// Number of starts of each server; the table shows medians
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// How long each load runs, after a warm-up
    #[arg(long, default_value = "1s")]
    duration: pollux_api::Interval,
    #[command(flatten)]
    debian: DebianSource,
}

/// What runs a server.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
enum System {
    Kernel,
    /// The kernel, with the server held to one core, as a native workload's syscalls are.
    OneCore,
    /// The same behind a minimal relay, and with a minimal backup. See `model`.
    Model,
    ProtectedModel,
    Gvisor,
    Alone,
    Protected,
}

impl System {
    /// The columns of the table of speeds.
    const COMPARED: [Self; 4] = [Self::Kernel, Self::Gvisor, Self::Alone, Self::Protected];

    fn applies_to(self, row: &Row) -> bool {
        match (row.load, row.target) {
            (Load::Reprotect, _) => self == Self::Protected,
            _ if Self::COMPARED.contains(&self) => true,
            (Load::Idle, _) => self == Self::ProtectedModel,
            // The model says nothing about parallel computation.
            (_, target) => matches!(target, Target::Speed(..)) && row.name != "compute",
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

/// Executes this program again as the first process of new namespaces. Returns only in that process.
fn enter_namespaces() -> Result<()> {
    if std::env::var_os("POLLUX_BENCH_ISOLATED").is_some() {
        // The first process of a namespace receives only the signals that it handles.
        for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM] {
            signal_hook::flag::register_conditional_shutdown(signal, 1, std::sync::Arc::new(true.into()))?;
        }
        return Ok(());
    }
    ensure!(rustix::process::geteuid().is_root(), "cannot create namespaces: not running as root");
    let mut command = Command::new("unshare");
    command
        .args(["--net", "--ipc", "--cgroup", "--pid", "--kill-child", "--mount-proc"])
        .env("POLLUX_BENCH_ISOLATED", "1");
    Err(command.arg(std::env::current_exe()?).args(std::env::args_os().skip(1)).exec()).context("cannot run unshare")
}

fn measure(row: &Row, system: System, args: &ComparisonArgs, roots: &Roots, scratch: &Path) -> Result<Sample> {
    let start_as = if matches!(row.load, Load::Reprotect) { System::Alone } else { system };
    let mut server = Server::start(row, start_as, &roots.archive(row.program, scratch)?, scratch)?;
    let sample = Clients { server: &mut server, root: &roots.debian, duration: args.duration.0 }.measure(row, scratch);
    let checked = sample.and_then(|sample| {
        ensure!(system != System::Protected || server.is_protected()?, "the primary has lost its backup");
        ensure!(server.is_running(), "the server has exited");
        Ok(sample)
    });
    checked.map_err(|error| anyhow::anyhow!("{error:#}\n{}", server.logs()))
}

/// Measures the selected rows, prints the tables and writes `native.json`. Returns false if Pollux or the kernel failed.
pub fn run(args: &ComparisonArgs, out: &Path) -> Result<bool> {
    // The namespaces have no route to the package mirror.
    let debian = args.debian.build_rootfs(&[rows::PACKAGES], &[])?;
    enter_namespaces()?;
    ensure!(
        !args.systems.contains(&System::Gvisor) || shell("runsc --version", &[]).is_ok(),
        "cannot run gVisor: runsc is not installed\nhint: install it, or pass --systems kernel,alone,protected"
    );
    let (roots, scratch) = (Roots::prepare(&debian)?, Path::new("/run/netns"));
    // The name makes the control groups unique on the host.
    shell("mkdir -p /run/netns; mount -t tmpfs bench /run/netns; ip link set lo up", &[])?;
    let scratch = tempfile::Builder::new().prefix("pollux-bench-").tempdir_in(scratch)?.keep();
    shell(r#"mkdir "$GROUPS_AT"; mount -t cgroup2 none "$GROUPS_AT""#, &[("GROUPS_AT", &scratch.join("cgroup"))])?;
    let (load_before, mut results, mut succeeded) = (super::load_average(), Vec::new(), true);
    for row in ROWS.iter().filter(|row| args.only.is_empty() || args.only.iter().any(|name| name == row.name)) {
        let mut cells = Cells::new();

        for &system in (0..args.rounds).flat_map(|_| args.systems.iter().filter(|system| system.applies_to(row))) {
            let (samples, start) = (cells.entry(system).or_default(), std::time::Instant::now());
            let result = measure(row, system, args, &roots, &scratch).inspect(|sample| samples.push(*sample));
            succeeded &= result.is_ok() || system == System::Gvisor;
            let text = result.map_or_else(|error| format!("FAILED: {error:#}"), |sample| number(sample.value));
            super::log(&format!("{}, {system:?}, after {:.1?}: {text}", row.name, start.elapsed()));
        }
        results.push((row, cells));
    }
    let table = tables(&results);
    println!("{}", table.join("\n"));
    let data = json!({
        "command": std::env::args().skip(1).collect::<Vec<_>>(),
        "host": super::report::describe_host(),
        "load_before_1_5_15_min": load_before,
        "samples": results.iter().map(|(row, cells)| (row.name, cells)).collect::<BTreeMap<_, _>>(),
        "table": table,
    });
    let path = out.join("native.json");
    std::fs::write(&path, format!("{data:#}\n")).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(succeeded)
}

/// Formats `value` with about three significant digits.
fn number(value: f64) -> String {
    let decimals = [100.0, 10.0, 1.0].iter().take_while(|&&limit| value < limit).count();
    if value.is_nan() { "–".into() } else { format!("{value:.decimals$}") }
}

fn median_of(cells: &Cells, system: System, field: impl Fn(&Sample) -> f64) -> Option<f64> {
    median(&cells.get(&system)?.iter().map(field).collect::<Vec<_>>())
}

/// Formats a system's value: if the row is a speed, as the median fraction of the kernel's in the same round.
fn cell(row: &Row, cells: &Cells, system: System) -> String {
    let [own, kernel] = [system, System::Kernel].map(|system| cells.get(&system).into_iter().flatten());
    let ratio = median(&Vec::from_iter(own.zip(kernel).map(|(own, kernel)| own.value / kernel.value)));
    match (median_of(cells, system, |sample| sample.value), ratio) {
        (_, Some(ratio)) if system != System::Kernel && !matches!(row.target, Target::Limit(_)) => {
            format!("{ratio:.2}")
        }
        (Some(value), _) => number(value),
        (None, _) => if cells.contains_key(&system) { "failed" } else { "–" }.into(),
    }
}

fn line(row: &Row, cells: &Cells) -> String {
    let values = System::COMPARED.into_iter().map(|system| cell(row, cells, system));
    let sides = System::COMPARED.into_iter().map(|system| (system, 0)).chain([(System::Protected, 1)]);
    let cpu = sides.map(|(system, side)| number(median_of(cells, system, |it| it.cpu_us[side]).unwrap_or(f64::NAN)));
    let target = match row.target {
        Target::Speed(alone, Some(protected)) => format!("{alone}; {protected}"),
        Target::Speed(alone, None) => alone.to_string(),
        Target::Untuned => "not tuned".into(),
        Target::Limit(limit) => limit.into(),
    };
    format!("| {} | {} |", row.title, values.chain([target]).chain(cpu).collect::<Vec<_>>().join(" | "))
}

/// Returns the lines of the Markdown tables: of speeds, of the other figures, and of the model.
fn tables(results: &[(&Row, Cells)]) -> Vec<String> {
    let mut lines = Vec::new();
    for (is_limit, first, last) in
        [(false, "Speed (Linux = 1) | Linux, per s", "Target"), (true, "Figure | Linux", "Limit")]
    {
        let mut rows = results.iter().filter(|(row, _)| matches!(row.target, Target::Limit(_)) == is_limit).peekable();
        if rows.peek().is_some() {
            lines.extend((!lines.is_empty()).then(String::new));
            let cpu = "CPU µs per request: Linux | gVisor | Alone | Primary | Backup";
            lines.push(format!("| {first} | gVisor | Alone | Protected | {last} | {cpu} |"));
            lines.push(format!("|---|{}", "---:|".repeat(10)));
            lines.extend(rows.map(|(row, cells)| line(row, cells)));
        }
    }
    let floors = [System::OneCore, System::Model, System::ProtectedModel];
    let has_model = |(_, cells): &&(&Row, Cells)| floors.iter().any(|system| cells.contains_key(system));
    for (index, (row, cells)) in results.iter().filter(has_model).enumerate() {
        if index == 0 {
            let header =
                "| Speed (Linux = 1), or figure | Linux on one core | Model | Alone | Protected model | Protected |";
            lines.extend([String::new(), header.into(), format!("|---|{}", "---:|".repeat(5))]);
        }
        let systems = [System::OneCore, System::Model, System::Alone, System::ProtectedModel, System::Protected];
        lines.push(format!("| {} | {} |", row.title, systems.map(|system| cell(row, cells, system)).join(" | ")));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_shows_speeds_and_marks_failed_and_missing_systems() {
        let samples = |values: &[f64]| values.iter().map(|&value| Sample { value, cpu_us: [12.0, 3.0] }).collect();
        let cells = [
            (System::Kernel, &[200.0, 400.0, 800.0][..]),
            (System::Gvisor, &[]),
            (System::Protected, &[100.0, 900.0, 300.0]),
        ];
        let text = line(&ROWS[1], &cells.map(|(system, values)| (system, samples(values))).into());
        assert_eq!(text, "| `fork` | 400 | failed | – | 0.50 | 0.4 | 12.0 | – | – | 12.0 | 3.00 |");
    }
}
