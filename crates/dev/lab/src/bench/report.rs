//! Formats benchmark results as a terminal table, Markdown, JSON and a chart.

use super::Plan;
use super::guest::Guest;
use super::results::{Results, geometric_mean};
use super::system::{System, qemu_version};
use super::workload::BOOT;
use crate::measure::chart::{BarChart, draw_bars};
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;

/// Summary of a benchmark run.
pub struct Report {
    systems: Vec<System>,
    /// Baseline for the speed ratios: QEMU if measured, otherwise the first system.
    baseline: System,
    rows: Vec<Row>,
    /// Geometric means of the speeds over the workloads, by system.
    means: BTreeMap<System, f64>,
    metadata: Value,
    command: String,
    /// Failures during the run.
    pub failures: Vec<String>,
}

/// One line of the table.
pub struct Row {
    /// Name of the workload, or `boot`.
    pub name: &'static str,
    description: &'static str,
    cells: BTreeMap<System, Cell>,
}

struct Cell {
    median_s: f64,
    runs_s: Vec<f64>,
    speed: Option<f64>,
}

impl Report {
    /// Computes medians, speeds and means from `results`.
    pub fn new(plan: &Plan, guest: &Guest, results: &Results) -> Self {
        let systems = plan.systems.clone();
        let baseline = if systems.contains(&System::Qemu) { System::Qemu } else { systems[0] };
        let boot = (BOOT, "from process start until init is ready");
        let lines = std::iter::once(boot).chain(plan.workloads.iter().map(|w| (w.name, w.description)));
        let rows: Vec<Row> = lines.map(|line| Row::new(line, &systems, baseline, results)).collect();
        let mut means = BTreeMap::new();
        for &system in &systems {
            let workloads = rows.iter().filter(|row| row.name != BOOT);
            let speeds: Vec<f64> = workloads.filter_map(|row| row.speed(system)).collect();
            if let Some(mean) = geometric_mean(&speeds) {
                means.insert(system, mean);
            }
        }
        let args = std::env::args().skip(1).collect::<Vec<_>>().join(" ");
        let metadata = json!({
            "pollux": env!("CARGO_PKG_VERSION"),
            "qemu": qemu_version(),
            "host": describe_host(),
            "load_before_1_5_15_min": results.load_before,
            "rounds": plan.rounds,
            "repeats": plan.repeats,
            "packages": guest.measured_packages(),
        });
        let failures = results.failures.clone();
        Self { systems, baseline, rows, means, metadata, command: format!("pollux-lab {args}"), failures }
    }

    /// Writes `bench.json`, `bench.md` and `bench.svg`.
    pub fn write(&self, directory: &Path) -> Result<()> {
        let svg = draw_bars(&self.chart())?;
        for (name, text) in [("bench.json", self.json()), ("bench.md", self.markdown()), ("bench.svg", svg)] {
            let path = directory.join(name);
            std::fs::write(&path, text + "\n").with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }

    /// Returns the report as JSON.
    pub fn json(&self) -> String {
        let per_system = |value: &dyn Fn(System) -> Option<Value>| -> Value {
            self.systems.iter().filter_map(|&s| Some((s.key(), value(s)?))).collect()
        };
        let row = |row: &Row| {
            json!({
                "name": row.name,
                "what": row.description,
                "median_s": per_system(&|s| Some(json!(row.cells.get(&s)?.median_s))),
                "runs_s": per_system(&|s| Some(json!(row.cells.get(&s)?.runs_s))),
                "speed": per_system(&|s| Some(json!(row.speed(s)?))),
            })
        };
        let value = json!({
            "command": self.command,
            "about": self.metadata,
            "speed_is_relative_to": self.baseline.key(),
            "rows": self.rows.iter().map(row).collect::<Vec<_>>(),
            "geometric_mean_of_speeds": per_system(&|s| Some(json!(self.means.get(&s)?))),
            "faults": self.failures,
        });
        serde_json::to_string_pretty(&value).unwrap_or_default()
    }

    /// Returns a Markdown table, padded so that it also aligns in a terminal.
    pub fn table(&self) -> String {
        let mut lines = vec![vec![format!("seconds (speed, {} = 1)", self.baseline.title())]];
        lines[0].extend(self.systems.iter().map(|s| s.title().to_owned()));
        for row in &self.rows {
            let cells = self.systems.iter().map(|s| row.cells.get(s).map_or("–".into(), Cell::text));
            lines.push([row.name.to_owned()].into_iter().chain(cells).collect());
        }
        let mean = |s: &System| self.means.get(s).map_or("–".into(), |mean| format!("({mean:.2})"));
        lines.push(["geometric mean".to_owned()].into_iter().chain(self.systems.iter().map(mean)).collect());
        let width = |column: usize| lines.iter().map(|l| l[column].chars().count()).max().unwrap_or(0);
        let widths: Vec<usize> = (0..=self.systems.len()).map(width).collect();
        let mut text = String::new();
        for (index, line) in lines.iter().enumerate() {
            for (column, cell) in line.iter().enumerate() {
                let pad = " ".repeat(widths[column] - cell.chars().count());
                text += &if column == 0 { format!("| {cell}{pad} ") } else { format!("| {pad}{cell} ") };
            }
            text += "|\n";
            if index == 0 {
                text += &format!("|{}|", "-".repeat(widths[0] + 2));
                text += &widths[1..].iter().map(|w| format!("{}:|", "-".repeat(w + 1))).collect::<String>();
                text += "\n";
            }
        }
        text
    }

    fn markdown(&self) -> String {
        let metadata = |key: &str| match &self.metadata[key] {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        let mut text = format!(
            "# Benchmark\n\n`{}`: {} rounds. In each round, each workload runs once to warm up and then {} \
             times. Times are medians of all runs. The geometric mean excludes the boot time.\n\nHost: {}; \
             load average before the run: {}. {}.\n\n{}\n![chart](bench.svg)\n\n| workload | what it does \
             |\n|---|---|\n",
            self.command,
            metadata("rounds"),
            metadata("repeats"),
            metadata("host"),
            metadata("load_before_1_5_15_min"),
            metadata("qemu"),
            self.table()
        );
        for row in &self.rows {
            text += &format!("| {} | {} |\n", row.name, row.description);
        }
        for failure in &self.failures {
            text += &format!("\nFailed: {}\n", failure.replace('\n', " "));
        }
        text
    }

    fn chart(&self) -> BarChart {
        let speeds = |value: &dyn Fn(System) -> Option<f64>| self.systems.iter().map(|&s| value(s)).collect();
        let mut groups: Vec<_> = self.rows.iter().map(|row| (row.name.to_owned(), speeds(&|s| row.speed(s)))).collect();
        groups.push(("geometric mean".into(), speeds(&|s| self.means.get(&s).copied())));
        BarChart {
            title: format!("Speed relative to {} (log scale; longer is faster)", self.baseline.title()),
            series: self.systems.iter().map(|s| s.title().to_owned()).collect(),
            groups,
        }
    }
}

impl Row {
    fn new(
        (name, description): (&'static str, &'static str),
        systems: &[System],
        baseline: System,
        results: &Results,
    ) -> Self {
        let cell = |&system: &System| {
            let median_s = results.median(name, system)?;
            let runs_s = results.runs(name, system).to_vec();
            Some((system, Cell { median_s, runs_s, speed: results.speed(name, system, baseline) }))
        };
        Self { name, description, cells: systems.iter().filter_map(cell).collect() }
    }

    fn speed(&self, system: System) -> Option<f64> {
        self.cells.get(&system)?.speed
    }
}

impl Cell {
    fn text(&self) -> String {
        let speed = self.speed.map_or(String::new(), |speed| format!(" ({speed:.2})"));
        format!("{:.3}{speed}", self.median_s)
    }
}

/// Returns the host's CPU model and core count.
pub fn describe_host() -> String {
    let text = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = text.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    format!("{cores} cores of {}", model.map_or("an unknown model", |(_, name)| name.trim()))
}

#[cfg(test)]
mod tests {
    use super::super::console::BootResult;
    use super::super::workload;
    use super::*;
    use std::time::Duration;

    fn report(include_qemu: bool) -> Report {
        let mut systems = vec![System::Pollux, System::Protected];
        let mut results = Results::default();
        let boot_result = |seconds: f64| BootResult {
            boot_s: Some(seconds),
            times_s: [("fork".into(), vec![seconds, seconds]), ("gcc".into(), vec![4.0 * seconds])].into(),
            ..BootResult::default()
        };
        results.add(System::Pollux, boot_result(0.5));
        results.add(System::Protected, boot_result(1.0));
        if include_qemu {
            systems.push(System::Qemu);
            results.add(System::Qemu, boot_result(2.0));
        }
        results.add_failure("QEMU, round 1: unexpected output\n<empty> & exited".into());
        let workloads = workload::select(&["fork".into(), "gcc".into(), "redis".into()]).expect("select the workloads");
        let plan = Plan { systems, workloads, rounds: 1, repeats: 2, timeout: Duration::ZERO };
        Report::new(&plan, &Guest::default(), &results)
    }

    #[test]
    fn baseline_is_qemu_or_first_system() {
        let with_qemu: Value = serde_json::from_str(&report(true).json()).expect("parse the JSON report");
        assert_eq!(with_qemu["speed_is_relative_to"], "qemu");
        assert_eq!(with_qemu["rows"][1]["speed"]["pollux"], 4.0);
        assert_eq!(with_qemu["rows"][1]["runs_s"]["qemu"], json!([2.0, 2.0]));
        assert!((with_qemu["geometric_mean_of_speeds"]["protected"].as_f64().unwrap() - 2.0).abs() < 1e-9);
        let without_qemu: Value = serde_json::from_str(&report(false).json()).expect("parse the JSON report");
        assert_eq!(without_qemu["speed_is_relative_to"], "pollux");
        assert_eq!(without_qemu["rows"][1]["speed"]["protected"], 0.5);
    }

    #[test]
    fn table_is_aligned_and_marks_missing_values() {
        let table = report(true).table();
        let widths: Vec<usize> = table.lines().map(|line| line.chars().count()).collect();
        assert!(widths.iter().all(|&width| width == widths[0]), "{table}");
        assert!(table.lines().any(|l| l.starts_with("| redis") && l.contains('–')), "{table}");
        assert!(table.lines().any(|l| l.starts_with("| gcc") && l.contains("2.000 (4.00)")), "{table}");
    }

    #[test]
    fn written_files_include_failures() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        report(true).write(directory.path()).unwrap();
        let read = |name: &str| std::fs::read_to_string(directory.path().join(name)).unwrap();
        assert!(read("bench.json").contains("round 1"));
        assert!(read("bench.md").contains("Failed: QEMU, round 1: unexpected output <empty>"));
        assert!(read("bench.svg").starts_with("<svg"));
    }
}
