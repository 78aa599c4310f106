//! The table at the end.

use super::history::{Failover, Verdict};

/// Deaths of hosts that have a line each; of more there are the median and the longest.
const LINES_MAX: usize = 10;

/// A column: its title, its width, and what stands in it.
type Column = (&'static str, usize, fn(&Failover) -> f64);

/// Times of a failover, in milliseconds. The longest gap is about the sum of the five behind it. The guest stands still for
/// the pause; what is not work for the clone are other processes that had the processor.
const COLUMNS: [Column; 9] = [
    ("gap", 8, |f| f.gap_ms),
    ("detect", 8, |f| f.detect_ms),
    ("arbiter", 8, |f| f.arbiter_ms),
    ("replay", 8, |f| f.replay_ms),
    ("go live", 8, |f| f.go_live_ms),
    ("reply", 8, |f| f.resume_ms),
    ("protected", 10, |f| f.protected_ms),
    ("clone pause", 12, |f| f.pause_ms),
    ("its work", 9, |f| f.copy_work_ms),
];

/// The result as a table.
pub fn render(v: &Verdict) -> String {
    let mut lines = vec![String::new()];
    let mut row = |name: &str, value: String| lines.push(format!("  {name:<34} {value}"));
    row("boot to first answer", format!("{:.2} s", v.boot_s));
    row("requests answered", v.requests.to_string());
    row("request time, median", format!("{:.2} ms", v.request_ms_p50));
    let [protected, cloned] = v.requests_per_s;
    row("requests/s, protected / cloned", format!("{protected:.0} / {cloned:.0}"));
    let [protected, cloned] = v.gap_ms;
    row("longest gap, protected / cloned", format!("{protected:.1} / {cloned:.1} ms"));
    row("log bandwidth", format!("{:.2} Mbit/s", v.log_mbit_s));
    row("execution lag, max", format!("{:.1} ms", v.lag_max_ms));
    let [p50, p99, max] = v.held_ms;
    row("outputs held, p50 / p99 / max", format!("{p50:.2} / {p99:.2} / {max:.2} ms"));
    row("state digests compared equal", v.digests_agreed.to_string());
    row("acknowledged writes / lost", format!("{} / {}", v.writes, v.lost));
    row("replies contradicted", v.contradicted.to_string());
    lines.push(String::new());
    lines.push(line("ms from", |(title, ..)| (*title).into()));
    if v.failovers.len() <= LINES_MAX {
        for failover in &v.failovers {
            lines.push(line(&failover.killed, |(.., of)| format!("{:.1}", of(failover))));
        }
    }
    let ranked = |rank: fn(usize) -> usize| {
        move |(.., of): &Column| {
            let mut all: Vec<_> = v.failovers.iter().map(of).collect();
            all.sort_by(f64::total_cmp);
            all.get(rank(all.len())).map_or_else(String::new, |time| format!("{time:.1}"))
        }
    };
    lines.push(line("median", ranked(|count| count / 2)));
    lines.push(line("longest", ranked(|count| count.saturating_sub(1))));
    lines.push(String::new());
    if v.faults.is_empty() {
        let times = v.failovers.len();
        lines.push(format!("  PASSED: {times} failovers, no reconnect, nothing lost, nothing contradicted."));
    }
    lines.extend(v.faults.iter().map(|fault| format!("  FAILED: {fault}")));
    lines.join("\n") + "\n"
}

fn line(name: &str, cell: impl Fn(&Column) -> String) -> String {
    let cells = COLUMNS.iter().map(|column| format!("{:>width$}", cell(column), width = column.1));
    format!("  {name:<16}{}", cells.collect::<String>())
}
