//! What `pollux top` shows: the replica, its guest, what is wrong there, and its processes.

use crate::views::{clock, plain};
use pollux_api::ReplicaStatus;
use pollux_observer::detect::Finding;
use pollux_observer::process::Process;
use pollux_observer::system::System;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Modifier, Style, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Paragraph, Row, Table};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Instant;

/// Findings that have a line of their own.
const FINDINGS: usize = 4;

/// The guest at one instant.
pub(crate) struct Guest {
    pub system: System,
    pub processes: Vec<Process>,
    pub findings: Vec<Finding>,
}

/// One look.
pub(crate) struct Sample {
    pub at: Instant,
    pub status: ReplicaStatus,
    /// Or why it cannot be looked into: a program without a kernel, say.
    pub guest: Result<Guest, String>,
}

/// What the processes are sorted by.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Order {
    Cpu,
    Memory,
    Pid,
}

pub(crate) struct Screen {
    name: String,
    now: Sample,
    /// What each process had run when it was looked at before, and when in the guest's time that was.
    before: (u64, BTreeMap<(u32, u64), u64>),
    /// Bytes of log, at that time.
    log: (Instant, u64),
    log_rate: f64,
    /// Why there is nothing newer.
    trouble: Option<String>,
    pub order: Order,
    /// The first process that is shown.
    pub first: usize,
    /// Nothing moves, so that it can be read.
    pub stands: bool,
}

/// A process, however many have had its number.
const fn key(process: &Process) -> (u32, u64) {
    (process.pid, process.started_ns)
}

impl Screen {
    pub(crate) fn new(name: &str, now: Sample) -> Self {
        let log = (now.at, now.status.log.sent_bytes);
        let before = (0, BTreeMap::new());
        let (order, first, stands, log_rate, trouble) = (Order::Cpu, 0, false, 0.0, None);
        Self { name: name.into(), now, before, log, log_rate, trouble, order, first, stands }
    }

    pub(crate) fn take(&mut self, sample: Result<Sample, String>) {
        let sample = match sample {
            _ if self.stands => return,
            Ok(sample) => sample,
            Err(trouble) => return self.trouble = Some(trouble),
        };
        if let Ok(Guest { system, processes, .. }) = &self.now.guest {
            let ran = processes.iter().map(|process| (key(process), process.cpu_ns));
            self.before = (system.up_ns, ran.collect());
        }
        let bytes = sample.status.log.sent_bytes.saturating_sub(self.log.1);
        self.log_rate = bytes as f64 / sample.at.duration_since(self.log.0).as_secs_f64().max(1e-3);
        self.log = (sample.at, sample.status.log.sent_bytes);
        (self.now, self.trouble) = (sample, None);
    }

    /// Percent of a processor since the look before; of one that is new, since it began.
    fn cpu(&self, process: &Process, up_ns: u64) -> f64 {
        let (then_ns, ran) = &self.before;
        let (since_ns, ran_ns) =
            ran.get(&key(process)).map_or((process.started_ns, 0), |ran_ns| (*then_ns, *ran_ns));
        let ran_ns = process.cpu_ns.saturating_sub(ran_ns);
        100.0 * ran_ns as f64 / up_ns.saturating_sub(since_ns).max(1) as f64
    }

    pub(crate) fn draw(&self, frame: &mut Frame<'_>) {
        let mut head = replica(&self.name, &self.now.status, self.log_rate);
        match &self.now.guest {
            Ok(guest) => head.extend(inside(guest)),
            Err(why) => head.push(Line::from(plain(why)).yellow()),
        }
        if let Some(trouble) = &self.trouble {
            head.push(Line::from(format!("cannot refresh: {}", plain(trouble))).red());
        }
        let rows = Layout::vertical([
            Constraint::Length(head.len() as u16 + 1),
            Constraint::Min(0),
            Constraint::Length(1),
        ]);
        let [top, middle, bottom] = rows.areas(frame.area());
        frame.render_widget(Paragraph::new(head), top);
        if let Ok(guest) = &self.now.guest {
            frame.render_widget(self.processes(guest), middle);
        }
        let stands = if self.stands { "  PAUSED" } else { "" };
        let keys = format!("q quit   c m p: by CPU, memory, PID   up down   space: pause{stands}");
        frame.render_widget(Paragraph::new(keys).dim(), bottom);
    }

    fn processes(&self, guest: &Guest) -> Table<'_> {
        let up_ns = guest.system.up_ns;
        let mut all: Vec<(f64, &Process)> =
            guest.processes.iter().map(|process| (self.cpu(process, up_ns), process)).collect();
        match self.order {
            Order::Cpu => all.sort_by(|a, b| b.0.total_cmp(&a.0)),
            Order::Memory => all.sort_by_key(|(_, process)| Reverse(process.rss_kib)),
            Order::Pid => all.sort_by_key(|(_, process)| process.pid),
        }
        let first = self.first.min(all.len().saturating_sub(1));
        let row = |(cpu, process): &(f64, &Process)| {
            let Process { pid, uid, stat, rss_kib, cpu_ns, args, .. } = process;
            let (cpu, rss) = (format!("{cpu:>5.1}"), format!("{:>8.1}", *rss_kib as f64 / 1024.0));
            Row::new([
                format!("{pid:>7}"),
                format!("{uid:>6}"),
                plain(stat),
                cpu,
                rss,
                format!("{:>9}", clock(*cpu_ns)),
                plain(args),
            ])
        };
        let widths = [7, 6, 4, 5, 8, 9].map(Constraint::Length).into_iter().chain([Constraint::Fill(1)]);
        let names = ["    PID", "   UID", "STAT", " CPU%", " RSS MiB", "     TIME", "COMMAND"];
        Table::new(all[first..].iter().map(row), widths)
            .header(Row::new(names).style(Style::new().add_modifier(Modifier::REVERSED)))
    }
}

/// What the replica is, and how far the other one is behind it.
fn replica(name: &str, status: &ReplicaStatus, log_rate: f64) -> Vec<Line<'static>> {
    let ms = |ns: u64| ns as f64 / 1e6;
    let ReplicaStatus { name: workload, role, protection, generation, strategy, outputs, .. } = status;
    let peer = status.peer.as_deref().unwrap_or("none");
    let colour = if role.is_paired() { Color::Green } else { Color::Yellow };
    let speed = status.machine.steps_per_s as f64 / 1e6;
    let (held, median, p99) = (outputs.held, ms(outputs.hold.p50_ns), ms(outputs.hold.p99_ns));
    vec![
        Line::from(plain(&format!("{name}: {role} of {workload}, {protection}, peer {peer}")))
            .bold()
            .fg(colour),
        Line::from(format!("generation {generation}, {strategy}, {speed:.0} million instructions/s")),
        Line::from(format!(
            "lag {:.1} ms (max {:.1})   outputs held {held}, for {median:.2} ms (p99 {p99:.2})   log {:.1} KiB/s",
            ms(status.log.lag_ns),
            ms(status.log.lag_max_ns),
            log_rate / 1024.0
        )),
    ]
}

/// The guest as a whole, and what is wrong with it.
fn inside(guest: &Guest) -> Vec<Line<'static>> {
    let System { hostname, release, load, memory_kib, free_kib, files_kib, up_ns, .. } = &guest.system;
    let mib = |kib: &u64| kib / 1024;
    let pressure = |of: Option<pollux_observer::system::Pressure>| of.map_or(0.0, |of| of.some[0]);
    let [cpu, memory, io] = [guest.system.cpu, guest.system.memory, guest.system.io].map(pressure);
    let mut lines = vec![
        Line::from(plain(&format!(
            "{hostname} (Linux {release}), up {}, load {:.2} {:.2} {:.2}, {} processes",
            clock(*up_ns),
            load[0],
            load[1],
            load[2],
            guest.processes.len()
        ))),
        Line::from(format!(
            "memory {} MiB: free {}, files {}   waiting for cpu {cpu:.0} %, memory {memory:.0} %, disks {io:.0} %",
            mib(memory_kib),
            mib(free_kib),
            mib(files_kib)
        )),
    ];
    let found = guest.findings.iter().take(FINDINGS);
    lines.extend(found.map(|found| Line::from(plain(&format!("{}: {}", found.detector, found.what))).red()));
    let more = guest.findings.len().saturating_sub(FINDINGS);
    if more > 0 {
        lines.push(Line::from(format!("and {more} more; `pollux observe NAME check` has all")).red());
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
            what: "a task is hung\u{1b}[2J".into(),
            pid: Some(1),
            ..Finding::default()
        }];
        Sample { at: Instant::now(), status, guest: Ok(Guest { system, processes, findings }) }
    }

    fn drawn(screen: &Screen) -> Vec<String> {
        let mut terminal = Terminal::new(TestBackend::new(100, 16)).expect("memory");
        let buffer = terminal.draw(|frame| screen.draw(frame)).expect("memory").buffer.clone();
        buffer.content.chunks(100).map(|line| line.iter().map(|cell| cell.symbol()).collect()).collect()
    }

    fn at(lines: &[String], word: &str) -> usize {
        lines.iter().position(|line| line.contains(word)).unwrap_or_else(|| panic!("no {word} in {lines:#?}"))
    }

    #[test]
    fn who_has_run_since_the_last_look_stands_first_and_a_guests_words_move_no_cursor() {
        let second = 1_000_000_000;
        let old = vec![process(1, 90 * second, 10, "init"), process(7, second, 900, "redis")];
        let mut screen = Screen::new("b", sample(100, old));
        assert!(at(&drawn(&screen), "init") < at(&drawn(&screen), "redis"), "it has run longest");
        let new = vec![process(1, 90 * second, 10, "init"), process(7, 2 * second, 900, "redis")];
        let mut sample = sample(102, new);
        sample.at += Duration::from_secs(2);
        screen.take(Ok(sample));
        let lines = drawn(&screen);
        assert!(at(&lines, "redis") < at(&lines, "init"));
        assert!(lines[at(&lines, "redis")].contains(" 50.0"), "{lines:#?}");
        assert!(lines[at(&lines, "log ")].contains("2.0 KiB/s"), "{lines:#?}");
        assert!(!lines[at(&lines, "hung")].contains('\u{1b}'));
        screen.order = Order::Pid;
        assert!(at(&drawn(&screen), "init") < at(&drawn(&screen), "redis"));
        screen.take(Err("it has ended".into()));
        let lines = drawn(&screen);
        assert!(at(&lines, "it has ended") < at(&lines, "redis"), "the last look stays");
    }

    #[test]
    fn a_guest_that_cannot_be_looked_into_still_shows_its_replica() {
        let mut sample = sample(1, Vec::new());
        sample.guest = Err("this machine has no kernel".into());
        let lines = drawn(&Screen::new("b", sample));
        assert!(at(&lines, "castor") < at(&lines, "no kernel"));
    }
}
