//! `pollux stats`: what the primaries of the workloads use.
//!
//! Source: Docker's reference, `docker container stats`.

use super::inspect::primary_statuses;
use super::workload;
use crate::global::GlobalArgs;
use crate::template::Format;
use anyhow::Result;
use clap::Args;
use pollux_api::{DesiredState, ReplicaStatus, ResourceUsage, WorkloadInfo};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);
const COLUMNS: &str = "{{.Name}}\t{{.CPUPerc}}\t{{.MemUsage}}\t{{.MemPerc}}\t{{.NetIO}}\t{{.BlockIO}}\t{{.PIDs}}";
/// Moves the cursor home, and erases the screen (ECMA-48, 8.3.21 and 8.3.39).
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

#[derive(Args, Debug)]
pub struct StatsArgs {
    /// The workloads [default: all that run]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Also list those that do not run
    #[arg(short, long)]
    all: bool,
    /// Print one measurement, and exit
    #[arg(long)]
    no_stream: bool,
    /// Print with a Go template, such as 'table {{.Name}}\t{{.CPUPerc}}', or as `json`
    #[arg(long, value_name = "TEMPLATE")]
    format: Option<String>,
}

/// Formats a size with the largest of `units` that it reaches. Each is `base` times the one before.
fn format_size(bytes: u64, base: f64, units: [&str; 5]) -> String {
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= base && unit + 1 < units.len() {
        value /= base;
        unit += 1;
    }
    format!("{value:.*}{}", usize::from(unit > 0), units[unit])
}

pub fn decimal_size(bytes: u64) -> String {
    format_size(bytes, 1000.0, ["B", "kB", "MB", "GB", "TB"])
}

fn binary_size(bytes: u64) -> String {
    format_size(bytes, 1024.0, ["B", "KiB", "MiB", "GiB", "TiB"])
}

/// Returns `None` unless both reports are from one process.
fn cpu_percent(before: &ReplicaStatus, now: &ReplicaStatus) -> Option<f64> {
    let elapsed_ns = now.usage.at_ns.checked_sub(before.usage.at_ns).filter(|ns| *ns > 0)?;
    let is_same = (before.pid, before.timeline.started_ns) == (now.pid, now.timeline.started_ns);
    is_same.then(|| now.usage.cpu_ns.saturating_sub(before.usage.cpu_ns) as f64 * 100.0 / elapsed_ns as f64)
}

fn to_row(info: &WorkloadInfo, before: Option<&ReplicaStatus>, now: Option<&ReplicaStatus>) -> Value {
    let limit = info.spec.memory_bytes();
    let column = |format: &dyn Fn(ResourceUsage) -> String| now.map_or_else(|| "--".into(), |now| format(now.usage));
    let pair = |first, second| format!("{} / {}", decimal_size(first), decimal_size(second));
    let cpu = before.zip(now).and_then(|(before, now)| cpu_percent(before, now));
    json!({
        "Name": info.name,
        "ID": info.name,
        "Container": info.name,
        "CPUPerc": cpu.map_or_else(|| "--".into(), |percent| format!("{percent:.2}%")),
        "MemUsage": column(&|usage| format!("{} / {}", binary_size(usage.memory_bytes), binary_size(limit))),
        "MemPerc": column(&|usage| format!("{:.2}%", usage.memory_bytes as f64 * 100.0 / limit as f64)),
        "NetIO": column(&|usage| pair(usage.received_bytes, usage.sent_bytes)),
        "BlockIO": column(&|usage| pair(usage.read_bytes, usage.written_bytes)),
        "PIDs": column(&|usage| usage.threads.map_or_else(|| "--".into(), |threads| threads.to_string())),
        "Usage": now.map(|now| now.usage),
    })
}

fn select(args: &StatsArgs, global: &GlobalArgs) -> Result<Vec<WorkloadInfo>> {
    if args.names.is_empty() {
        let mut workloads = workload::all(global)?;
        workloads.retain(|info| args.all || info.desired == DesiredState::Running);
        return Ok(workloads);
    }
    args.names.iter().map(|name| Ok(global.workload(name)?.info()?)).collect()
}

pub fn run(args: &StatsArgs, global: &GlobalArgs) -> Result<()> {
    let text = args.format.as_deref().or(global.json.then_some("json"));
    let format = Format::parse_list(text, COLUMNS)?;
    let headers = json!({
        "Name": "NAME", "ID": "ID", "Container": "NAME", "CPUPerc": "CPU %", "MemUsage": "MEM USAGE / LIMIT",
        "MemPerc": "MEM %", "NetIO": "NET I/O", "BlockIO": "BLOCK I/O", "PIDs": "PIDS",
    });
    let mut earlier: Option<BTreeMap<String, ReplicaStatus>> = None;
    loop {
        let workloads = select(args, global)?;
        let statuses = workloads.iter().zip(primary_statuses(&workloads, global));
        let current = BTreeMap::from_iter(statuses.filter_map(|(info, status)| Some((info.name.clone(), status?))));
        if let Some(earlier) = &earlier {
            if !args.no_stream && text != Some("json") && std::io::stdout().is_terminal() {
                print!("{CLEAR_SCREEN}");
            }
            let rows = workloads.iter().map(|info| to_row(info, earlier.get(&info.name), current.get(&info.name)));
            format.print_list(&headers, &Vec::from_iter(rows))?;
            if args.no_stream {
                return Ok(());
            }
        }
        earlier = Some(current);
        std::thread::sleep(INTERVAL);
    }
}
