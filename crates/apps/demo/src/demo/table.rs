//! Formats the demo's result.

use super::history::{DemoReport, Failover};

/// With more failovers than this, only the median and the maximum are shown.
const MAX_ROWS: usize = 10;

/// A column's title, width and value.
type Column = (&'static str, usize, fn(&Failover) -> f64);

/// The phases of a failover, in milliseconds. The first column, the gap between replies, is about the sum of the next
/// five.
const COLUMNS: [Column; 9] = [
    ("gap", 8, |f| f.gap_ms),
    ("detect", 8, |f| f.detect_ms),
    ("arbiter", 8, |f| f.arbiter_ms),
    ("replay", 8, |f| f.replay_ms),
    ("takeover", 9, |f| f.go_live_ms),
    ("reply", 8, |f| f.resume_ms),
    ("protected", 10, |f| f.protected_ms),
    ("join pause", 12, |f| f.pause_ms),
    ("join CPU", 10, |f| f.copy_work_ms),
];

/// Formats the result as a table.
pub fn render(report: &DemoReport) -> String {
    let mut lines = vec![String::new()];
    let mut row = |name: &str, value: String| lines.push(format!("  {name:<34} {value}"));
    row("start to first reply", format!("{:.2} s", report.boot_s));
    row("requests", report.requests.to_string());
    row("latency, median", format!("{:.2} ms", report.request_ms_p50));
    let [protected, joining] = report.requests_per_s;
    row("requests/s, protected / joining", format!("{protected:.0} / {joining:.0}"));
    let [protected, joining] = report.gap_ms;
    row("longest gap, protected / joining", format!("{protected:.1} / {joining:.1} ms"));
    row("log bandwidth", format!("{:.2} Mbit/s", report.log_mbit_s));
    row("backup lag, max", format!("{:.1} ms", report.lag_max_ms));
    let [p50, p99, max] = report.held_ms;
    row("outputs held, p50 / p99 / max", format!("{p50:.2} / {p99:.2} / {max:.2} ms"));
    row("matching state digests", report.digests_agreed.to_string());
    row("acknowledged writes / lost", format!("{} / {}", report.writes, report.lost));
    row("inconsistent replies", report.contradicted.to_string());
    lines.push(String::new());
    lines.push(format_row("failover (ms)", |(title, ..)| (*title).into()));
    if report.failovers.len() <= MAX_ROWS {
        for failover in &report.failovers {
            lines.push(format_row(&failover.killed, |(.., value_of)| format!("{:.1}", value_of(failover))));
        }
    }
    let value_at_rank = |rank: fn(usize) -> usize| {
        move |(.., value_of): &Column| {
            let mut values: Vec<_> = report.failovers.iter().map(value_of).collect();
            values.sort_by(f64::total_cmp);
            values.get(rank(values.len())).map_or_else(String::new, |time| format!("{time:.1}"))
        }
    };
    lines.push(format_row("median", value_at_rank(|count| count / 2)));
    lines.push(format_row("longest", value_at_rank(|count| count.saturating_sub(1))));
    lines.push(String::new());
    if report.faults.is_empty() {
        let count = report.failovers.len();
        let noun = if count == 1 { "failover" } else { "failovers" };
        lines.push(format!("  PASSED: {count} {noun}, no reconnect, no lost write, no inconsistent reply."));
    }
    lines.extend(report.faults.iter().map(|fault| format!("  FAILED: {fault}")));
    lines.join("\n") + "\n"
}

fn format_row(name: &str, cell: impl Fn(&Column) -> String) -> String {
    let cells = COLUMNS.iter().map(|column| format!("{:>width$}", cell(column), width = column.1));
    format!("  {name:<16}{}", cells.collect::<String>())
}
