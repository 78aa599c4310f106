//! Finds the program starts and the exits in the recording of a VM, with breakpoints in its kernel.

use crate::views::sanitize;
use anyhow::{Context, Result};
use pollux_machine::Machine;
use pollux_observer::hart::Task;
use pollux_observer::{Kernel, MemoryView, SnapshotView};
use pollux_replay::{Hit, StopReason, Timeline};
use pollux_replica::history::recording::RecordingReader;
use pollux_riscv::TriggerHit;
use std::io::{self, Write};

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

/// Reports the events from the start of the recording to the current instant. The kernel must have booted by
/// that instant, so that its symbols can be read.
pub(super) fn for_each_event(timeline: &mut Timeline<RecordingReader>, mut on_event: impl FnMut(Event)) -> Result<()> {
    let end = timeline.icount();
    let view = SnapshotView::new(timeline.machine());
    let kernel = Kernel::open(&view)?;
    let tasks = kernel.task_layout().context("the guest kernel's BTF has no task_struct")?;
    let exec = kernel.find_symbol("begin_new_exec");
    let exit = kernel.find_symbol("do_exit");
    timeline.stops().breakpoints = exec.into_iter().chain(exit).collect();
    timeline.seek(timeline.start_icount())?;
    while let StopReason::Hit(hit) = timeline.run_forward(end, &mut || true)? {
        let Hit { cause: TriggerHit::Breakpoint(pc), hart: Some(hart) } = hit else { continue };
        let machine = timeline.machine();
        let icount = machine.icount().0;
        let seconds = machine.time().0 as f64 / 1e9;
        let view = SnapshotView::new(machine);
        let hart = view.harts().into_iter().nth(hart).unwrap_or_default();
        let kind = if Some(pc) == exec {
            EventKind::Exec { program: tasks.program(&view, &hart) }
        } else {
            exit_event(hart.get("a0").unwrap_or(0))
        };
        on_event(Event { icount, seconds, kind, task: tasks.current_task(&view, &hart) });
    }
    Ok(())
}

/// See wait(2).
fn exit_event(wait_status: u64) -> EventKind {
    match wait_status & 0x7f {
        0 => EventKind::Exit { status: Some(wait_status >> 8 & 0xff), signal: None },
        signal => EventKind::Exit { status: None, signal: Some(signal) },
    }
}

impl Event {
    pub(super) fn print(&self, json: bool) -> io::Result<()> {
        writeln!(io::stdout(), "{}", if json { serde_json::to_string(self)? } else { sanitize(&self.format_line()) })
    }

    fn format_line(&self) -> String {
        let task = self.task.as_ref().map_or_else(|| "?".into(), |task| format!("{} ({})", task.comm, task.tid));
        let kind = match &self.kind {
            EventKind::Exec { program } => format!("{task} executes {}", program.as_deref().unwrap_or("?")),
            EventKind::Exit { signal: Some(signal), .. } => format!("{task} is killed by signal {signal}"),
            EventKind::Exit { status, .. } => format!("{task} exits with {}", status.unwrap_or(0)),
        };
        format!("{:>12.6} {:>16}  {kind}", self.seconds, self.icount)
    }
}
