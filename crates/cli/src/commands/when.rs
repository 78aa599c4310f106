//! `pollux when`: who did it, and at which instant. The newest comes first.
//!
//! Nothing was watched when the recording was made, and nothing needed to be: it is replayed, and the machine stops where
//! what is asked for happens.

use super::debug::at_work;
use crate::config::parse_size;
use crate::engine::ReplayEngine;
use crate::recording::{self, Log};
use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use pollux_machine::{Inspect, Machine};
use pollux_observer::hart::View;
use pollux_observer::{Frozen, Kernel, Look, Registers};
use pollux_replay::{Halt, Met, Timeline};
use pollux_riscv::Stopped;
use pollux_types::GuestAddr;
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

#[derive(Args, Debug)]
pub struct WhenArgs {
    /// The recording (`pollux record`)
    pub recording: PathBuf,
    #[command(subcommand)]
    pub question: Question,
    /// Look back from this instant [default: the recording's end]
    #[arg(long, value_name = "ICOUNT", global = true)]
    pub before: Option<u64>,
    /// How many to show
    #[arg(long, value_name = "N", default_value_t = 1, global = true)]
    pub count: usize,
    /// Memory for snapshots of the way
    #[arg(long, value_name = "SIZE", default_value = "2G", global = true)]
    pub memory: String,
    #[command(flatten)]
    pub by: ReplayEngine,
    /// Print a JSON object a line
    #[arg(long, global = true)]
    pub json: bool,
}

#[derive(Subcommand, Clone, Debug)]
pub enum Question {
    #[command(flatten)]
    Met(What),
    /// A program was begun
    Exec {
        /// Its path, or the last parts of that
        program: PathBuf,
    },
    /// A process, or a thread, ended
    Exit {
        /// Its number
        pid: u32,
    },
}

#[derive(Subcommand, Clone, Debug)]
pub enum What {
    /// Memory was changed
    Write {
        /// Where: a virtual address, or a symbol of the kernel
        address: String,
        /// How many bytes, within a page
        #[arg(long, default_value_t = 8)]
        bytes: u64,
        /// The address is one of this process, as it stands at the instant that is looked back from
        #[arg(long)]
        pid: Option<u32>,
    },
    /// A function of the kernel was called
    Call {
        /// Its symbol, e.g. `do_exit`, or an address
        function: String,
    },
}

/// One time that it happened.
#[derive(serde::Serialize)]
struct Event {
    icount: u64,
    /// The guest's clock.
    seconds: f64,
    /// Whose step it was; none: a device did it.
    hart: Option<usize>,
    /// What the hart was at.
    at_work: String,
    pc: Option<u64>,
    place: String,
    /// What stood there before, of memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    old: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    new: Option<String>,
}

pub fn run(args: &WhenArgs) -> Result<u8> {
    let mut timeline = recording::timeline(&args.recording, parse_size(&args.memory)?, args.by)?;
    recording::go_to(&mut timeline, args.before)?;
    let Question::Met(what) = &args.question else { return of_programs(args, &mut timeline) };
    let watched = watch(&mut timeline, what)?;
    let mut new = watched.map(|place| bytes_at(&mut timeline, place));
    for found in 0..args.count {
        let Halt::Met(met) = timeline.go_back(&mut || true)? else {
            return Ok(verdict(found, &timeline));
        };
        let old = watched.map(|place| bytes_at(&mut timeline, place));
        let event = describe(&mut timeline, met, old.clone().zip(new.take()));
        new = old;
        if args.json {
            println!("{}", serde_json::to_string(&event)?);
        } else {
            let Event { icount, seconds, hart, at_work, place, .. } = &event;
            let change = event.old.iter().zip(&event.new).map(|(old, new)| format!(": {old} became {new}"));
            let by =
                hart.map_or_else(|| at_work.clone(), |hart| format!("hart {hart}, {at_work}, at {place}"));
            println!("icount {icount} ({seconds:.6} s), {by}{}", change.collect::<String>());
        }
    }
    Ok(0)
}

/// The exit status.
fn verdict(found: usize, timeline: &Timeline<Log>) -> u8 {
    if found == 0 {
        eprintln!("that has not happened since the recording began, at icount {}", timeline.begin());
    }
    u8::from(found == 0)
}

/// Most that begin or end are others: one pass forwards is quicker than going back to each.
fn of_programs(args: &WhenArgs, timeline: &mut Timeline<Log>) -> Result<u8> {
    use super::timeline::What::{Begins, Ends};
    let mut newest = VecDeque::new();
    super::timeline::walk(timeline, None, |event| {
        let is_meant = match (&args.question, &event.what, &event.task) {
            (Question::Exec { program }, Begins { program: Some(path) }, _) => {
                // Of one that was begun by a relative path the folder is not known.
                let path = Path::new(path);
                path.ends_with(program) || path.is_relative() && path.file_name() == program.file_name()
            }
            (Question::Exit { pid }, Ends { .. }, Some(task)) => task.tid == *pid,
            _ => false,
        };
        if is_meant && args.before.is_none_or(|before| event.icount < before) {
            newest.push_front(event);
            newest.truncate(args.count);
        }
        ControlFlow::Continue(())
    })?;
    newest.iter().try_for_each(|event| event.print(args.json))?;
    Ok(verdict(newest.len(), timeline))
}

/// Has the timeline wait for it. Memory is given back as what it is physically.
fn watch(timeline: &mut Timeline<Log>, what: &What) -> Result<Option<(GuestAddr, u64)>> {
    let look = Frozen::new(timeline.machine());
    let kernel = Kernel::open(&look);
    let find = |text: &str| match parse_address(text) {
        Some(address) => Ok(address),
        None => kernel
            .as_ref()
            .map_err(Clone::clone)?
            .find_symbol(text)
            .with_context(|| format!("the guest's kernel has no symbol {text}")),
    };
    match what {
        What::Call { function } => {
            let address = find(function)?;
            timeline.stops().breakpoints.insert(address);
            Ok(None)
        }
        What::Write { address, bytes, pid } => {
            let address = find(address)?;
            ensure!(
                (1..=4096 - address % 4096).contains(bytes),
                "{bytes} bytes there are not within one page"
            );
            let place = match pid {
                Some(pid) => kernel?.translate(*pid, address),
                None => {
                    let harts = look.harts();
                    let view = |hart: &Registers| View::of(&look, hart).translate(address);
                    harts.iter().find_map(view)
                }
            };
            let Some(place) = place else { bail!("nothing is mapped at {address:#x} at that instant") };
            ensure!(
                timeline.machine().inspect_range().contains(&place),
                "{address:#x} is not in the machine's memory, but a device's"
            );
            let place = (GuestAddr(place), *bytes);
            timeline.stops().watched.insert(place);
            Ok(Some(place))
        }
    }
}

fn parse_address(text: &str) -> Option<u64> {
    match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16).ok(),
        None => text.parse().ok(),
    }
}

/// Memory as a number, if it is as long as one, or as bytes.
fn bytes_at(timeline: &mut Timeline<Log>, (place, len): (GuestAddr, u64)) -> String {
    let mut bytes = vec![0; len as usize];
    if !timeline.machine().inspect_memory(place, &mut bytes) {
        return "?".into();
    }
    if len <= 8 {
        let number = bytes.iter().rev().fold(0, |all: u64, byte| all << 8 | u64::from(*byte));
        return format!("{number:#x}");
    }
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// What stands still here: the machine, right before it happens.
fn describe(timeline: &mut Timeline<Log>, met: Met, change: Option<(String, String)>) -> Event {
    let machine = timeline.machine();
    let (icount, seconds) = (machine.icount().0, machine.time().0 as f64 / 1e9);
    let look = Frozen::new(machine);
    let kernel = Kernel::open(&look).ok();
    let (old, new) = change.unzip();
    let Some(hart) = met.hart else {
        let (at_work, place) = ("a device".into(), "none".into());
        return Event { icount, seconds, hart: None, at_work, pc: None, place, old, new };
    };
    let registers = look.harts().into_iter().nth(hart).unwrap_or_default();
    let pc = match met.what {
        Stopped::Breakpoint(pc) => pc,
        Stopped::Changed(_) => registers.get("pc").unwrap_or(0),
    };
    let name = kernel.as_ref().filter(|_| pc >> 63 != 0).map(|kernel| kernel.name_of(pc));
    let tasks = kernel.as_ref().and_then(Kernel::tasks);
    Event {
        icount,
        seconds,
        hart: Some(hart),
        at_work: at_work(tasks, &look, &registers),
        pc: Some(pc),
        place: name.unwrap_or_else(|| format!("{pc:#x}")),
        old,
        new,
    }
}
