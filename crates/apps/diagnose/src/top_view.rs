//! Draws the screen of `pollux top`: the replica's status, the guest's load, detected problems (findings) and the
//! process list.

use crate::views::{format_time, sanitize};
use pollux_api::ReplicaStatus;
use pollux_observer::detect::Finding;
use pollux_view::{Process, System};
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Modifier, Style, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Paragraph, Row, Table};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Instant;

/// The number of findings that are shown in full.
const MAX_FINDING_LINES: usize = 4;

/// The guest at one instant.
pub(crate) struct GuestSummary {
    /// How far the instant was behind the primary.
    pub age_ms: u64,
    pub system: System,
    pub processes: Vec<Process>,
    pub findings: Vec<Finding>,
}

/// The data of one refresh.
pub(crate) struct Sample {
    pub at: Instant,
    pub status: ReplicaStatus,
    /// The error says why the guest cannot be inspected, for example because it is still booting.
    pub guest: Result<GuestSummary, String>,
}

/// The sort order of the process list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SortOrder {
    Cpu,
    Memory,
    Pid,
}

pub(crate) struct Screen {
    name: String,
    sample: Sample,
    /// The guest's uptime at the previous sample, and each process's CPU time then.
    previous_cpu: (u64, BTreeMap<(u32, u64), u64>),
    /// The time of the last sample, and the bytes of log that had been sent by then.
    last_log_sample: (Instant, u64),
    log_rate: f64,
    /// The error of the last refresh, if it failed.
    refresh_error: Option<String>,
    pub order: SortOrder,
    /// The index of the first visible process.
    pub scroll: usize,
    /// New samples are ignored.
    pub paused: bool,
}

/// Identifies a process even if its PID is reused.
const fn process_key(process: &Process) -> (u32, u64) {
    (process.pid, process.started_ns)
}

impl Screen {
    pub(crate) fn new(name: &str, first_sample: Sample) -> Self {
        let log = (first_sample.at, first_sample.status.log.sent_bytes);
        let previous_cpu = (0, BTreeMap::new());
        let order = SortOrder::Cpu;
        let scroll = 0;
        let paused = false;
        let log_rate = 0.0;
        let refresh_error = None;
        Self {
            name: name.into(),
            sample: first_sample,
            previous_cpu,
            last_log_sample: log,
            log_rate,
            refresh_error,
            order,
            scroll,
            paused,
        }
    }

    pub(crate) fn update(&mut self, sample: Result<Sample, String>) {
        let sample = match sample {
            _ if self.paused => return,
            Ok(sample) => sample,
            Err(refresh_error) => return self.refresh_error = Some(refresh_error),
        };
        if let Ok(GuestSummary { system, processes, .. }) = &self.sample.guest {
            let cpu_times = processes.iter().map(|process| (process_key(process), process.cpu_ns));
            self.previous_cpu = (system.up_ns, cpu_times.collect());
        }
        let bytes = sample.status.log.sent_bytes.saturating_sub(self.last_log_sample.1);
        self.log_rate = bytes as f64 / sample.at.duration_since(self.last_log_sample.0).as_secs_f64().max(1e-3);
        self.last_log_sample = (sample.at, sample.status.log.sent_bytes);
        self.sample = sample;
        self.refresh_error = None;
    }

    /// Returns the CPU usage in percent since the previous sample, or since the process started if it is new.
    fn cpu_percent(&self, process: &Process, up_ns: u64) -> f64 {
        let (previous_ns, cpu_times) = &self.previous_cpu;
        let (since_ns, used_ns) =
            cpu_times.get(&process_key(process)).map_or((process.started_ns, 0), |used_ns| (*previous_ns, *used_ns));
        let used_ns = process.cpu_ns.saturating_sub(used_ns);
        100.0 * used_ns as f64 / up_ns.saturating_sub(since_ns).max(1) as f64
    }

    pub(crate) fn draw(&self, frame: &mut Frame<'_>) {
        let mut header = replica_lines(&self.name, &self.sample.status, self.log_rate);
        match &self.sample.guest {
            Ok(guest) => header.extend(guest_lines(guest, guest.age_ms + self.sample.at.elapsed().as_millis() as u64)),
            Err(cause) => header.push(Line::from(sanitize(cause)).yellow()),
        }
        if let Some(refresh_error) = &self.refresh_error {
            header.push(Line::from(format!("cannot refresh: {}", sanitize(refresh_error))).red());
        }
        let rows =
            Layout::vertical([Constraint::Length(header.len() as u16 + 1), Constraint::Min(0), Constraint::Length(1)]);
        let [top, middle, bottom] = rows.areas(frame.area());
        frame.render_widget(Paragraph::new(header), top);
        if let Ok(guest) = &self.sample.guest {
            frame.render_widget(self.process_table(guest), middle);
        }
        let paused = if self.paused { "  PAUSED" } else { "" };
        let keys = format!("q quit   c m p: by CPU, memory, PID   up down   space: pause{paused}");
        frame.render_widget(Paragraph::new(keys).dim(), bottom);
    }

    fn process_table(&self, guest: &GuestSummary) -> Table<'_> {
        let up_ns = guest.system.up_ns;
        let mut sorted: Vec<(f64, &Process)> =
            guest.processes.iter().map(|process| (self.cpu_percent(process, up_ns), process)).collect();
        match self.order {
            SortOrder::Cpu => sorted.sort_by(|a, b| b.0.total_cmp(&a.0)),
            SortOrder::Memory => sorted.sort_by_key(|(_, process)| Reverse(process.rss_kib)),
            SortOrder::Pid => sorted.sort_by_key(|(_, process)| process.pid),
        }
        let first = self.scroll.min(sorted.len().saturating_sub(1));
        let row = |(cpu, process): &(f64, &Process)| {
            let Process { pid, uid, stat, rss_kib, cpu_ns, args, .. } = process;
            let cpu = format!("{cpu:>5.1}");
            let rss = format!("{:>8.1}", *rss_kib as f64 / 1024.0);
            Row::new([
                format!("{pid:>7}"),
                format!("{uid:>6}"),
                sanitize(stat),
                cpu,
                rss,
                format!("{:>9}", format_time(*cpu_ns)),
                sanitize(args),
            ])
        };
        let widths = [7, 6, 4, 5, 8, 9].map(Constraint::Length).into_iter().chain([Constraint::Fill(1)]);
        let names = ["    PID", "   UID", "STAT", " CPU%", " RSS MiB", "     TIME", "COMMAND"];
        Table::new(sorted[first..].iter().map(row), widths)
            .header(Row::new(names).style(Style::new().add_modifier(Modifier::REVERSED)))
    }
}

/// Describes the replica's role and the backup's lag.
fn replica_lines(name: &str, status: &ReplicaStatus, log_rate: f64) -> Vec<Line<'static>> {
    let ms = |ns: u64| ns as f64 / 1e6;
    let ReplicaStatus { name: workload, role, protection, generation, strategy, outputs, .. } = status;
    let peer = match &status.backups[..] {
        [] if role.is_primary() => "none".into(),
        [] => status.peer.clone().unwrap_or_else(|| "none".into()),
        backups => backups.join(", "),
    };
    let colour = if role.is_paired() { Color::Green } else { Color::Yellow };
    let speed = status.machine.steps_per_s as f64 / 1e6;
    let held = outputs.held;
    let median = ms(outputs.hold.p50_ns);
    let p99 = ms(outputs.hold.p99_ns);
    vec![
        Line::from(sanitize(&format!("{name}: {role} of {workload}, {protection}, peer {peer}"))).bold().fg(colour),
        Line::from(format!("generation {generation}, {strategy}, {speed:.0} million instructions/s")),
        Line::from(format!(
            "lag {:.1} ms (max {:.1})   outputs held {held}, for {median:.2} ms (p99 {p99:.2})   log {:.1} KiB/s",
            ms(status.log.lag_ns),
            ms(status.log.lag_max_ns),
            log_rate / 1024.0
        )),
    ]
}

/// Describes the guest's load and findings.
fn guest_lines(guest: &GuestSummary, age_ms: u64) -> Vec<Line<'static>> {
    let System { hostname, release, load, memory_kib, free_kib, files_kib, up_ns, .. } = &guest.system;
    let mib = |kib: &u64| kib / 1024;
    let pressure =
        |pressure_info: Option<pollux_view::Pressure>| pressure_info.map_or(0.0, |pressure_info| pressure_info.some[0]);
    let [cpu, memory, io] = [guest.system.cpu, guest.system.memory, guest.system.io].map(pressure);
    let waiting = guest
        .system
        .cpu
        .map(|_| format!("   waiting for cpu {cpu:.0} %, memory {memory:.0} %, disks {io:.0} %"))
        .unwrap_or_default();
    let mut lines = vec![
        Line::from(sanitize(&format!(
            "{hostname} (Linux {release}), up {}, load {:.2} {:.2} {:.2}, {} processes, {}",
            format_time(*up_ns),
            load[0],
            load[1],
            load[2],
            guest.processes.len(),
            crate::guest::format_age(age_ms)
        ))),
        Line::from(format!(
            "memory {} MiB: free {}, files {}{waiting}",
            mib(memory_kib),
            mib(free_kib),
            mib(files_kib)
        )),
    ];
    let finding = guest.findings.iter().take(MAX_FINDING_LINES);
    lines.extend(
        finding.map(|finding| Line::from(sanitize(&format!("{}: {}", finding.detector, finding.message))).red()),
    );
    let hidden_count = guest.findings.len().saturating_sub(MAX_FINDING_LINES);
    if hidden_count > 0 {
        lines.push(Line::from(format!("and {hidden_count} more; `pollux observe NAME check` lists all")).red());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use std::time::Duration;

    fn process(pid: u32, cpu_ns: u64, rss_kib: u64, args: &str) -> Process {
        Process { pid, cpu_ns, rss_kib, args: args.into(), stat: "S".into(), ..Process::default() }
    }

    fn sample(up_s: u64, processes: Vec<Process>) -> Sample {
        let system = System { hostname: "debian".into(), up_ns: up_s * 1_000_000_000, ..System::default() };
        let status = ReplicaStatus {
            name: "castor".into(),
            log: pollux_api::LogStats { sent_bytes: up_s * 2048, ..Default::default() },
            ..ReplicaStatus::default()
        };
        let findings = vec![Finding {
            detector: "hang",
            message: "a task is hung\u{1b}[2J".into(),
            pid: Some(1),
            ..Finding::default()
        }];
        Sample { at: Instant::now(), status, guest: Ok(GuestSummary { age_ms: 0, system, processes, findings }) }
    }

    fn render(screen: &Screen) -> Vec<String> {
        let mut terminal = Terminal::new(TestBackend::new(100, 16)).expect("create the terminal");
        let buffer = terminal.draw(|frame| screen.draw(frame)).expect("draw the screen").buffer.clone();
        buffer.content.chunks(100).map(|line| line.iter().map(|cell| cell.symbol()).collect()).collect()
    }

    fn line_index(lines: &[String], word: &str) -> usize {
        lines.iter().position(|line| line.contains(word)).unwrap_or_else(|| panic!("no {word} in {lines:#?}"))
    }

    #[test]
    fn sorts_by_recent_cpu_and_escapes_control_characters() {
        let second = 1_000_000_000;
        let old = vec![process(1, 90 * second, 10, "init"), process(7, second, 900, "redis")];
        let mut screen = Screen::new("b", sample(100, old));
        assert!(
            line_index(&render(&screen), "init") < line_index(&render(&screen), "redis"),
            "init has the most CPU time"
        );
        let new = vec![process(1, 90 * second, 10, "init"), process(7, 2 * second, 900, "redis")];
        let mut sample = sample(102, new);
        sample.at = screen.sample.at + Duration::from_secs(2);
        screen.update(Ok(sample));
        let lines = render(&screen);
        assert!(line_index(&lines, "redis") < line_index(&lines, "init"));
        assert!(lines[line_index(&lines, "redis")].contains(" 50.0"), "{lines:#?}");
        assert!(lines[line_index(&lines, "log ")].contains("2.0 KiB/s"), "{lines:#?}");
        assert!(!lines[line_index(&lines, "hung")].contains('\u{1b}'));
        screen.order = SortOrder::Pid;
        assert!(line_index(&render(&screen), "init") < line_index(&render(&screen), "redis"));
        screen.update(Err("the workload has exited".into()));
        let lines = render(&screen);
        assert!(
            line_index(&lines, "the workload has exited") < line_index(&lines, "redis"),
            "the last sample remains visible"
        );
    }

    #[test]
    fn shows_the_replica_without_guest_data() {
        let mut sample = sample(1, Vec::new());
        sample.guest = Err("this machine has no kernel".into());
        let lines = render(&Screen::new("b", sample));
        assert!(line_index(&lines, "castor") < line_index(&lines, "no kernel"));
    }
}
