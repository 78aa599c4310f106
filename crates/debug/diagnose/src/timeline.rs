//! `pollux debug timeline`: what happened in a recording, in order: programs that began and ended, failures of the kernel, and for each
//! second what went in and out, and what the detectors find.

use crate::RecordingArgs;
use crate::views::plain;
use anyhow::{Context, Result};
use clap::Args;
use pollux_machine::Machine;
use pollux_observer::detect::watch::{Change, Watch};
use pollux_observer::detect::{Finding, Thresholds};
use pollux_observer::hart::{Task, Tasks};
use pollux_observer::{Frozen, Kernel, Look, Registers};
use pollux_replay::{Halt, Met, Timeline, Traffic};
use pollux_riscv::Stopped;
use pollux_types::VirtTime;
use pollux_vmm::recording::Log;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::ControlFlow;

#[derive(Args, Debug)]
pub struct TimelineArgs {
    #[command(flatten)]
    recording: RecordingArgs,
}

/// The functions of the kernel in which it happens.
const EXEC: &str = "begin_new_exec";
const EXIT: &str = "do_exit";
const OOPS: &str = "die";
const PANIC: &str = "panic";
const SECOND_NS: u64 = 1_000_000_000;

#[derive(serde::Serialize)]
#[serde(tag = "what", rename_all = "lowercase")]
pub(super) enum What {
    Begins {
        program: Option<String>,
    },
    /// With its status, or by a signal.
    Ends {
        status: Option<u64>,
        signal: Option<u64>,
    },
    Oops,
    Panic,
    /// In and out, since the last one.
    Traffic {
        packets: [u64; 2],
        disk_bytes: [u64; 2],
        console_bytes: [u64; 2],
    },
    Found {
        finding: Finding,
    },
    Over {
        finding: Finding,
    },
}

#[derive(serde::Serialize)]
pub(super) struct Event {
    pub(super) icount: u64,
    /// The guest's clock.
    seconds: f64,
    #[serde(flatten)]
    pub(super) what: What,
    pub(super) task: Option<Task>,
}

pub(crate) fn run(args: &TimelineArgs, json: bool) -> Result<u8> {
    let mut timeline = args.recording.open_at(None)?;
    let mut written = Ok(());
    walk(&mut timeline, Some(Watch::new(Thresholds::default(), None)), |event| {
        written = event.print(json);
        if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    match written {
        // Whose pipe is broken has seen enough.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(0),
    }
}

/// Tells what has happened from the recording's beginning to where it stands: a kernel says where its functions are only once
/// it has begun.
pub(super) fn walk(
    timeline: &mut Timeline<Log>,
    mut watch: Option<Watch>,
    mut tell: impl FnMut(Event) -> ControlFlow<()>,
) -> Result<()> {
    let end = timeline.icount();
    let look = Frozen::new(timeline.machine());
    let kernel = Kernel::open(&look)?;
    let tasks = kernel.tasks().context("the guest's kernel does not describe its tasks")?;
    let places: BTreeMap<u64, &str> = [EXEC, EXIT, OOPS, PANIC]
        .into_iter()
        .filter_map(|name| Some((kernel.find_symbol(name)?, name)))
        .collect();
    timeline.stops().breakpoints = places.keys().copied().collect();
    timeline.go_to(timeline.begin())?;
    let (mut traffic, mut until, mut met_at) = (Traffic::default(), VirtTime(0), None);
    loop {
        let halt = timeline.go_on_for(until, met_at == Some(timeline.icount()), &mut traffic)?;
        let machine = timeline.machine();
        let (at, time, look) = (machine.icount(), machine.time(), Frozen::new(machine));
        let (all, task) = if let Halt::Met(Met { what: Stopped::Breakpoint(pc), hart: Some(hart) }) = halt {
            met_at = Some(at);
            let hart = look.harts().into_iter().nth(hart).unwrap_or_default();
            let what = places.get(&pc).map(|function| called(function, &look, &hart, &tasks));
            (Vec::from_iter(what), tasks.current(&look, &hart))
        } else {
            until = VirtTime((time.0 / SECOND_NS + 1).saturating_mul(SECOND_NS));
            (second(std::mem::take(&mut traffic), watch.as_mut(), &look), None)
        };
        let event = |what| Event { icount: at.0, seconds: time.0 as f64 / 1e9, what, task: task.clone() };
        if at > end || all.into_iter().map(event).try_for_each(&mut tell).is_break() || halt == Halt::Edge {
            return Ok(());
        }
    }
}

fn called(function: &str, look: &dyn Look, hart: &Registers, tasks: &Tasks) -> What {
    match function {
        EXEC => What::Begins { program: tasks.program(look, hart) },
        EXIT => {
            // As `wait` has it.
            let code = hart.get("a0").unwrap_or(0);
            let signal = Some(code & 0x7f).filter(|signal| *signal != 0);
            What::Ends { status: signal.is_none().then_some(code >> 8 & 0xff), signal }
        }
        OOPS => What::Oops,
        _ => What::Panic,
    }
}

/// What is told at the end of each second.
fn second(traffic: Traffic, watch: Option<&mut Watch>, look: &dyn Look) -> Vec<What> {
    let Traffic { packets, disk_bytes, console_bytes } = traffic;
    let traffic =
        (traffic != Traffic::default()).then_some(What::Traffic { packets, disk_bytes, console_bytes });
    // A guest that boots has nothing to show yet.
    let changes =
        watch.and_then(|watch| watch.look(look).ok()).into_iter().flatten().map(|change| match change {
            Change::Found(finding) => What::Found { finding },
            Change::Over(finding) => What::Over { finding },
        });
    traffic.into_iter().chain(changes).collect()
}

impl Event {
    pub(super) fn print(&self, json: bool) -> io::Result<()> {
        writeln!(io::stdout(), "{}", if json { serde_json::to_string(self)? } else { plain(&self.line()) })
    }

    fn line(&self) -> String {
        let task =
            self.task.as_ref().map_or_else(|| "?".into(), |task| format!("{} ({})", task.comm, task.tid));
        let both = |[came, went]: &[u64; 2]| format!("{came}/{went}");
        let what = match &self.what {
            What::Begins { program } => format!("{task} becomes {}", program.as_deref().unwrap_or("?")),
            What::Ends { signal: Some(signal), .. } => format!("{task} ends by signal {signal}"),
            What::Ends { status, .. } => format!("{task} ends with {}", status.unwrap_or(0)),
            What::Oops => format!("{task} has made the kernel fail"),
            What::Panic => format!("{task} has made the kernel panic"),
            What::Traffic { packets, disk_bytes, console_bytes } => {
                let [packets, disks, consoles] = [packets, disk_bytes, console_bytes].map(both);
                format!("in/out: {packets} packets, {disks} bytes of disks, {consoles} of consoles")
            }
            What::Found { finding } => format!("{}: {}", finding.detector, finding.what),
            What::Over { finding } => format!("over: {}", finding.what),
        };
        format!("{:>12.6} {:>16}  {what}", self.seconds, self.icount)
    }
}
