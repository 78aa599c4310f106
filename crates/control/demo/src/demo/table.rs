//! Formats the demo's result.

use super::history::{DemoReport, Failover};

/// With more failovers than this, only the median and the maximum are shown.
const MAX_ROWS: usize = 10;

/// A column's title, width and value.
type Column = (&'static str, usize, fn(&Failover) -> f64);

/// The phases of a failover, in milliseconds. The gap is about the sum of the next five columns.
const COLUMNS: [Column; 9] = [
    ("gap", 8, |f| f.gap_ms),
    ("detect", 8, |f| f.detect_ms),
    ("arbiter", 8, |f| f.arbiter_ms),
    ("replay", 8, |f| f.replay_ms),
    ("takeover", 9, |f| f.go_live_ms),
    ("reply", 8, |f| f.resume_ms),
    ("protected", 10, |f| f.protected_ms),
    ("clone pause", 12, |f| f.pause_ms),
    ("clone CPU", 10, |f| f.copy_work_ms),
];

/// Formats the result as a table.
pub fn render(v: &DemoReport) -> String {
    let mut lines = vec![String::new()];
    let mut row = |name: &str, value: String| lines.push(format!("  {name:<34} {value}"));
    row("start to first reply", format!("{:.2} s", v.boot_s));
    row("requests", v.requests.to_string());
    row("latency, median", format!("{:.2} ms", v.request_ms_p50));
    let [protected, cloned] = v.requests_per_s;
    row("requests/s, protected / cloning", format!("{protected:.0} / {cloned:.0}"));
    let [protected, cloned] = v.gap_ms;
    row("longest gap, protected / cloning", format!("{protected:.1} / {cloned:.1} ms"));
    row("log bandwidth", format!("{:.2} Mbit/s", v.log_mbit_s));
    row("backup lag, max", format!("{:.1} ms", v.lag_max_ms));
    let [p50, p99, max] = v.held_ms;
    row("outputs held, p50 / p99 / max", format!("{p50:.2} / {p99:.2} / {max:.2} ms"));
    row("matching state digests", v.digests_agreed.to_string());
    row("acknowledged writes / lost", format!("{} / {}", v.writes, v.lost));
    row("inconsistent replies", v.contradicted.to_string());
    lines.push(String::new());
    lines.push(line("failover (ms)", |(title, ..)| (*title).into()));
    if v.failovers.len() <= MAX_ROWS {
        for failover in &v.failovers {
            lines.push(line(&failover.killed, |(.., value_of)| format!("{:.1}", value_of(failover))));
        }
    }
    let ranked = |rank: fn(usize) -> usize| {
        move |(.., value_of): &Column| {
            let mut all: Vec<_> = v.failovers.iter().map(value_of).collect();
            all.sort_by(f64::total_cmp);
            all.get(rank(all.len())).map_or_else(String::new, |time| format!("{time:.1}"))
        }
    };
    lines.push(line("median", ranked(|count| count / 2)));
    lines.push(line("longest", ranked(|count| count.saturating_sub(1))));
    lines.push(String::new());
    if v.faults.is_empty() {
        let times = v.failovers.len();
        lines.push(format!("  PASSED: {times} failovers, no reconnect, no lost write, no inconsistent reply."));
    }
    lines.extend(v.faults.iter().map(|fault| format!("  FAILED: {fault}")));
    lines.join("\n") + "\n"
}

fn line(name: &str, cell: impl Fn(&Column) -> String) -> String {
    let cells = COLUMNS.iter().map(|column| format!("{:>width$}", cell(column), width = column.1));
    format!("  {name:<16}{}", cells.collect::<String>())
}
