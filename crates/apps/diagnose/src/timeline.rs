//! `pollux debug timeline`: lists a recording's program starts, exits and kernel faults. For each second it also lists
//! the I/O, and the problems (findings) that the detectors report.

use crate::RecordingArgs;
use crate::views::sanitize;
use anyhow::{Context, Result};
use clap::Args;
use pollux_machine::Machine;
use pollux_observer::detect::watch::{Change, Watch};
use pollux_observer::detect::{Finding, Thresholds};
use pollux_observer::hart::{Task, TaskLayout};
use pollux_observer::{Kernel, MemoryView, Registers, SnapshotView};
use pollux_replay::{Hit, StopReason, Timeline, Traffic};
use pollux_riscv::TriggerHit;
use pollux_types::VirtTime;
use pollux_vmm::history::recording::RecordingReader;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::ControlFlow;

#[derive(Args, Debug)]
pub struct TimelineArgs {
    #[command(flatten)]
    recording: RecordingArgs,
}

/// The kernel functions that get breakpoints.
const EXEC: &str = "begin_new_exec";
const EXIT: &str = "do_exit";
const OOPS: &str = "die";
const PANIC: &str = "panic";
const SECOND_NS: u64 = 1_000_000_000;

#[derive(serde::Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub(super) enum EventKind {
    Exec {
        program: Option<String>,
    },
    /// Either `status` or `signal` is set.
    Exit {
        status: Option<u64>,
        signal: Option<u64>,
    },
    Oops,
    Panic,
    /// The input and output counts since the previous such event.
    Traffic {
        packets: [u64; 2],
        disk_bytes: [u64; 2],
        console_bytes: [u64; 2],
    },
    Found {
        finding: Finding,
    },
    Resolved {
        finding: Finding,
    },
}

#[derive(serde::Serialize)]
pub(super) struct Event {
    pub(super) icount: u64,
    /// The guest's clock.
    seconds: f64,
    #[serde(flatten)]
    pub(super) kind: EventKind,
    pub(super) task: Option<Task>,
}

pub(crate) fn run(args: &TimelineArgs, json: bool) -> Result<u8> {
    let mut timeline = args.recording.open_at(None)?;
    let mut written = Ok(());
    for_each_event(&mut timeline, Some(Watch::new(Thresholds::default(), None)), |event| {
        written = event.print(json);
        if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    match written {
        // A closed pipe, as with `head`, is not an error.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(0),
    }
}

/// Reports the events from the start of the recording to the current instant. The kernel must have booted by
/// that instant, so that its symbols can be read.
pub(super) fn for_each_event(
    timeline: &mut Timeline<RecordingReader>,
    mut watch: Option<Watch>,
    mut on_event: impl FnMut(Event) -> ControlFlow<()>,
) -> Result<()> {
    let end = timeline.icount();
    let view = SnapshotView::new(timeline.machine());
    let kernel = Kernel::open(&view)?;
    let tasks = kernel.task_layout().context("the guest kernel's BTF has no task_struct")?;
    let breakpoints: BTreeMap<u64, &str> =
        [EXEC, EXIT, OOPS, PANIC].into_iter().filter_map(|name| Some((kernel.find_symbol(name)?, name))).collect();
    timeline.stops().breakpoints = breakpoints.keys().copied().collect();
    timeline.seek(timeline.start_icount())?;
    let mut traffic = Traffic::default();
    let mut until = VirtTime(0);
    let mut last_hit = None;
    loop {
        let reason = timeline.run_until_time(until, last_hit == Some(timeline.icount()), &mut traffic)?;
        let machine = timeline.machine();
        let at = machine.icount();
        let time = machine.time();
        let view = SnapshotView::new(machine);
        let (event_kinds, task) =
            if let StopReason::Hit(Hit { cause: TriggerHit::Breakpoint(pc), hart: Some(hart) }) = reason {
                last_hit = Some(at);
                let hart = view.harts().into_iter().nth(hart).unwrap_or_default();
                let kind = breakpoints.get(&pc).map(|function| event_for_call(function, &view, &hart, &tasks));
                (Vec::from_iter(kind), tasks.current_task(&view, &hart))
            } else {
                until = VirtTime((time.0 / SECOND_NS + 1).saturating_mul(SECOND_NS));
                (periodic_events(std::mem::take(&mut traffic), watch.as_mut(), &view), None)
            };
        let event = |kind| Event { icount: at.0, seconds: time.0 as f64 / 1e9, kind, task: task.clone() };
        if at > end
            || event_kinds.into_iter().map(event).try_for_each(&mut on_event).is_break()
            || reason == StopReason::EndOfRecording
        {
            return Ok(());
        }
    }
}

fn event_for_call(function: &str, view: &dyn MemoryView, hart: &Registers, tasks: &TaskLayout) -> EventKind {
    match function {
        EXEC => EventKind::Exec { program: tasks.program(view, hart) },
        EXIT => {
            // The argument is a wait status, see wait(2).
            let code = hart.get("a0").unwrap_or(0);
            let signal = Some(code & 0x7f).filter(|signal| *signal != 0);
            EventKind::Exit { status: signal.is_none().then_some(code >> 8 & 0xff), signal }
        }
        OOPS => EventKind::Oops,
        _ => EventKind::Panic,
    }
}

/// Returns the events at the end of a second of guest time.
fn periodic_events(traffic: Traffic, watch: Option<&mut Watch>, view: &dyn MemoryView) -> Vec<EventKind> {
    let Traffic { packets, disk_bytes, console_bytes } = traffic;
    let traffic = (traffic != Traffic::default()).then_some(EventKind::Traffic { packets, disk_bytes, console_bytes });
    // A check fails while the guest is booting.
    let changes = watch.and_then(|watch| watch.check(view).ok()).into_iter().flatten().map(|change| match change {
        Change::Found(finding) => EventKind::Found { finding },
        Change::Resolved(finding) => EventKind::Resolved { finding },
    });
    traffic.into_iter().chain(changes).collect()
}

impl Event {
    pub(super) fn print(&self, json: bool) -> io::Result<()> {
        writeln!(io::stdout(), "{}", if json { serde_json::to_string(self)? } else { sanitize(&self.format_line()) })
    }

    fn format_line(&self) -> String {
        let task = self.task.as_ref().map_or_else(|| "?".into(), |task| format!("{} ({})", task.comm, task.tid));
        let format_in_out = |[input, output]: &[u64; 2]| format!("{input}/{output}");
        let kind = match &self.kind {
            EventKind::Exec { program } => format!("{task} executes {}", program.as_deref().unwrap_or("?")),
            EventKind::Exit { signal: Some(signal), .. } => format!("{task} is killed by signal {signal}"),
            EventKind::Exit { status, .. } => format!("{task} exits with {}", status.unwrap_or(0)),
            EventKind::Oops => format!("{task} causes a kernel oops"),
            EventKind::Panic => format!("{task} causes a kernel panic"),
            EventKind::Traffic { packets, disk_bytes, console_bytes } => {
                let [packets, disks, consoles] = [packets, disk_bytes, console_bytes].map(format_in_out);
                format!("in/out: {packets} packets, {disks} disk bytes, {consoles} console bytes")
            }
            EventKind::Found { finding } => format!("{}: {}", finding.detector, finding.message),
            EventKind::Resolved { finding } => format!("resolved: {}", finding.message),
        };
        format!("{:>12.6} {:>16}  {kind}", self.seconds, self.icount)
    }
}
