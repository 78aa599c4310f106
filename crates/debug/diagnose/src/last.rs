//! `pollux debug last-*`: finds the most recent events of a kind in a recording, newest first.
//!
//! Nothing was watched when the recording was made, and nothing needed to be: it is replayed, and the machine stops where
//! what is asked for happens.

use crate::RecordingArgs;
use crate::gdb_server::at_work;
use crate::timeline::{self, What};
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use pollux_machine::{Inspect, Machine};
use pollux_observer::hart::View;
use pollux_observer::{Frozen, Kernel, Look, Registers};
use pollux_replay::{Halt, Met, Timeline};
use pollux_riscv::Stopped;
use pollux_types::GuestAddr;
use pollux_vmm::recording::Log;
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

#[derive(Args, Debug)]
struct Search {
    #[command(flatten)]
    recording: RecordingArgs,
    /// Search backwards from this instant [default: the end of the recording]
    #[arg(long, value_name = "ICOUNT")]
    before: Option<u64>,
    /// How many events to show
    #[arg(long, value_name = "N", default_value_t = 1)]
    count: usize,
}

#[derive(Args, Debug)]
pub struct WriteArgs {
    #[command(flatten)]
    search: Search,
    /// A virtual address or a kernel symbol
    address: String,
    /// The length of the watched range, which must be within one page
    #[arg(long, default_value_t = 8)]
    bytes: u64,
    /// Translate the address with this process's page tables, as of the instant of --before
    #[arg(long)]
    pid: Option<u32>,
}

#[derive(Args, Debug)]
pub struct CallArgs {
    #[command(flatten)]
    search: Search,
    /// A kernel symbol, such as do_exit, or an address
    function: String,
}

#[derive(Args, Debug)]
pub struct ExecArgs {
    #[command(flatten)]
    search: Search,
    /// The program's path, or its last components
    program: PathBuf,
}

#[derive(Args, Debug)]
pub struct ExitArgs {
    #[command(flatten)]
    search: Search,
    /// The process or thread ID in the guest
    pid: u32,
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

pub(crate) fn write(args: &WriteArgs, json: bool) -> Result<u8> {
    let mut timeline = args.search.recording.open_at(args.search.before)?;
    let range = physical_range(&mut timeline, args)?;
    timeline.stops().watched.insert(range);
    go_back(timeline, Some(range), args.search.count, json)
}

pub(crate) fn call(args: &CallArgs, json: bool) -> Result<u8> {
    let mut timeline = args.search.recording.open_at(args.search.before)?;
    let address = resolve(&Frozen::new(timeline.machine()), &args.function)?;
    timeline.stops().breakpoints.insert(address);
    go_back(timeline, None, args.search.count, json)
}

pub(crate) fn exec(ExecArgs { search, program }: &ExecArgs, json: bool) -> Result<u8> {
    scan(search, json, |event| {
        let What::Begins { program: Some(path) } = &event.what else { return false };
        // The directory of a program that was started by a relative path is unknown.
        let path = Path::new(path);
        path.ends_with(program) || path.is_relative() && path.file_name() == program.file_name()
    })
}

pub(crate) fn exit(ExitArgs { search, pid }: &ExitArgs, json: bool) -> Result<u8> {
    scan(search, json, |event| {
        matches!(event.what, What::Ends { .. }) && event.task.as_ref().is_some_and(|task| task.tid == *pid)
    })
}

/// Prints up to `count` hits of the timeline's breakpoint or watchpoint.
fn go_back(
    mut timeline: Timeline<Log>,
    watched: Option<(GuestAddr, u64)>,
    count: usize,
    json: bool,
) -> Result<u8> {
    let mut new = watched.map(|place| bytes_at(&mut timeline, place));
    for found in 0..count {
        let Halt::Met(met) = timeline.go_back(&mut || true)? else {
            return Ok(verdict(found, &timeline));
        };
        let old = watched.map(|place| bytes_at(&mut timeline, place));
        let event = describe(&mut timeline, met, old.clone().zip(new.take()));
        new = old;
        if json {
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
        eprintln!("no such event since the start of the recording at icount {}", timeline.begin());
    }
    u8::from(found == 0)
}

/// Most starts and exits do not match, so one forward pass is faster than going back to each.
fn scan(search: &Search, json: bool, matches: impl Fn(&timeline::Event) -> bool) -> Result<u8> {
    let mut timeline = search.recording.open_at(search.before)?;
    let mut newest = VecDeque::new();
    timeline::walk(&mut timeline, None, |event| {
        if matches(&event) && search.before.is_none_or(|before| event.icount < before) {
            newest.push_front(event);
            newest.truncate(search.count);
        }
        ControlFlow::Continue(())
    })?;
    newest.iter().try_for_each(|event| event.print(json))?;
    Ok(verdict(newest.len(), &timeline))
}

/// The guest physical address and the length of the range to watch.
fn physical_range(timeline: &mut Timeline<Log>, args: &WriteArgs) -> Result<(GuestAddr, u64)> {
    let look = Frozen::new(timeline.machine());
    let (address, bytes) = (resolve(&look, &args.address)?, args.bytes);
    let cannot = format!("cannot watch {address:#x}");
    ensure!((1..=4096 - address % 4096).contains(&bytes), "{cannot}: {bytes} bytes are not within one page");
    let physical = match args.pid {
        Some(pid) => Kernel::open(&look)?.translate(pid, address),
        None => look.harts().iter().find_map(|hart: &Registers| View::of(&look, hart).translate(address)),
    };
    let Some(physical) = physical else { bail!("{cannot}: it is not mapped at that instant") };
    ensure!(timeline.machine().inspect_range().contains(&physical), "{cannot}: it belongs to a device");
    Ok((GuestAddr(physical), bytes))
}

/// A decimal or hexadecimal address, or a kernel symbol.
fn resolve(look: &dyn Look, text: &str) -> Result<u64> {
    let address = match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16).ok(),
        None => text.parse().ok(),
    };
    match address {
        Some(address) => Ok(address),
        None => Kernel::open(look)?
            .find_symbol(text)
            .with_context(|| format!("cannot find the kernel symbol {text}")),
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
