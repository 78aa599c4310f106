//! `pollux debug last-*`: finds the most recent events of a kind by replaying a recording with a breakpoint
//! or watchpoint.

mod native;
mod process_events;

use crate::RecordingArgs;
use crate::gdb_server::describe_hart;
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use pollux_machine::{Inspect, Machine};
use pollux_observer::hart::HartMemory;
use pollux_observer::{Kernel, MemoryView, Registers, SnapshotView};
use pollux_replay::{Hit, StopReason, Timeline};
use pollux_replica::history::recording::RecordingReader;
use pollux_riscv::TriggerHit;
use pollux_types::GuestAddr;
use process_events::EventKind;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};

#[derive(Args, Debug)]
struct SearchArgs {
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
    search: SearchArgs,
    /// A virtual address, or a symbol of the kernel or of a native workload's program
    address: String,
    /// The length of the watched range, which must be within one page
    #[arg(long, default_value_t = 8)]
    bytes: u64,
    /// Translate the address with this process's page tables, as of the instant of --before [native default: 1]
    #[arg(long)]
    pid: Option<u32>,
}

#[derive(Args, Debug)]
pub struct CallArgs {
    #[command(flatten)]
    search: SearchArgs,
    /// A kernel symbol, such as do_exit, or an address
    function: String,
}

#[derive(Args, Debug)]
pub struct ExecArgs {
    #[command(flatten)]
    search: SearchArgs,
    /// The program's path, or its last components
    program: PathBuf,
}

#[derive(Args, Debug)]
pub struct ExitArgs {
    #[command(flatten)]
    search: SearchArgs,
    /// The process or thread ID in the guest
    pid: u32,
}

/// A breakpoint or watchpoint hit.
#[derive(serde::Serialize)]
struct Event {
    icount: u64,
    /// The guest's clock.
    seconds: f64,
    /// The hart that caused the hit, or `None` for a device or a native workload.
    hart: Option<usize>,
    /// The hart's task and privilege mode.
    task: String,
    pc: Option<u64>,
    location: String,
    /// The watched memory before the write.
    #[serde(skip_serializing_if = "Option::is_none")]
    old: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    new: Option<String>,
}

pub(crate) fn last_write(args: &WriteArgs, json: bool) -> Result<u8> {
    if crate::native_replay::is_native(&args.search.recording.recording) {
        return native::last_write(args, json);
    }
    let mut timeline = args.search.recording.open_at(args.search.before)?;
    let range = physical_range(&mut timeline, args)?;
    timeline.stops().watchpoints.insert(range);
    print_hits(timeline, Some(range), args.search.count, json)
}

pub(crate) fn last_call(args: &CallArgs, json: bool) -> Result<u8> {
    let mut timeline = args.search.recording.open_at(args.search.before)?;
    let address = resolve_address(&SnapshotView::new(timeline.machine()), &args.function)?;
    timeline.stops().breakpoints.insert(address);
    print_hits(timeline, None, args.search.count, json)
}

pub(crate) fn last_exec(ExecArgs { search, program }: &ExecArgs, json: bool) -> Result<u8> {
    print_last_matching(search, json, |event| {
        let EventKind::Exec { program: Some(path) } = &event.kind else { return false };
        // The directory of a program that was started by a relative path is unknown.
        let path = Path::new(path);
        path.ends_with(program) || (path.is_relative() && path.file_name() == program.file_name())
    })
}

pub(crate) fn last_exit(ExitArgs { search, pid }: &ExitArgs, json: bool) -> Result<u8> {
    print_last_matching(search, json, |event| {
        matches!(event.kind, EventKind::Exit { .. }) && event.task.as_ref().is_some_and(|task| task.tid == *pid)
    })
}

/// Prints up to `count` hits of the timeline's breakpoint or watchpoint.
fn print_hits(
    mut timeline: Timeline<RecordingReader>,
    watched: Option<(GuestAddr, u64)>,
    count: usize,
    json: bool,
) -> Result<u8> {
    let mut new = watched.map(|location| format_memory(&mut timeline, location));
    for found in 0..count {
        let StopReason::Hit(hit) = timeline.run_backward(&mut || true)? else {
            return Ok(exit_status(found, timeline.start_icount().0));
        };
        let old = watched.map(|location| format_memory(&mut timeline, location));
        let event = describe_hit(&mut timeline, hit, old.clone().zip(new.take()));
        new = old;
        print_event(&event, json)?;
    }
    Ok(0)
}

fn print_event(event: &Event, json: bool) -> Result<()> {
    if json {
        println!("{}", serde_json::to_string(event)?);
    } else {
        let Event { icount, seconds, hart, task, location, .. } = event;
        let change = event.old.iter().zip(&event.new).map(|(old, new)| format!(": {old} became {new}"));
        let source = match (hart, event.pc) {
            (Some(hart), _) => format!("hart {hart}, {task}, at {location}"),
            (None, Some(_)) => format!("{task}, at {location}"),
            (None, None) => task.clone(),
        };
        println!("icount {icount} ({seconds:.6} s), {source}{}", change.collect::<String>());
    }
    Ok(())
}

/// Returns 1, with a message, if nothing was found.
fn exit_status(found: usize, start_icount: u64) -> u8 {
    if found == 0 {
        eprintln!("no such event since the start of the recording at icount {start_icount}");
    }
    u8::from(found == 0)
}

/// Prints the last events that match. Most program starts and exits do not match, so one forward pass is faster than
/// going back to each.
fn print_last_matching(
    search: &SearchArgs,
    json: bool,
    matches: impl Fn(&process_events::Event) -> bool,
) -> Result<u8> {
    let mut timeline = search.recording.open_at(search.before)?;
    let mut newest = VecDeque::new();
    process_events::for_each_event(&mut timeline, |event| {
        if matches(&event) && search.before.is_none_or(|before| event.icount < before) {
            newest.push_front(event);
            newest.truncate(search.count);
        }
    })?;
    newest.iter().try_for_each(|event| event.print(json))?;
    Ok(exit_status(newest.len(), timeline.start_icount().0))
}

/// Returns the guest physical address and the length of the range to watch.
fn physical_range(timeline: &mut Timeline<RecordingReader>, args: &WriteArgs) -> Result<(GuestAddr, u64)> {
    let view = SnapshotView::new(timeline.machine());
    let address = resolve_address(&view, &args.address)?;
    let bytes = args.bytes;
    let context = format!("cannot watch {address:#x}");
    ensure!((1..=4096 - address % 4096).contains(&bytes), "{context}: {bytes} bytes are not within one page");
    let physical = match args.pid {
        Some(pid) => Kernel::open(&view)?.translate(pid, address),
        None => view.harts().iter().find_map(|hart: &Registers| HartMemory::new(&view, hart).translate(address)),
    };
    let Some(physical) = physical else { bail!("{context}: it is not mapped at that instant") };
    ensure!(timeline.machine().inspect_range().contains(&physical), "{context}: it belongs to a device");
    Ok((GuestAddr(physical), bytes))
}

fn parse_address(text: &str) -> Option<u64> {
    match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16).ok(),
        None => text.parse().ok(),
    }
}

/// Parses a decimal or hexadecimal address, or looks up a kernel symbol.
fn resolve_address(view: &dyn MemoryView, text: &str) -> Result<u64> {
    match parse_address(text) {
        Some(address) => Ok(address),
        None => Kernel::open(view)?.find_symbol(text).with_context(|| format!("cannot find the kernel symbol {text}")),
    }
}

/// Formats memory as a number if it has at most 8 bytes, and otherwise as hexadecimal bytes.
fn format_memory(timeline: &mut Timeline<RecordingReader>, (location, len): (GuestAddr, u64)) -> String {
    let mut bytes = vec![0; len as usize];
    if !timeline.machine().inspect_memory(location, &mut bytes) {
        return "?".into();
    }
    format_bytes(&bytes)
}

fn format_bytes(bytes: &[u8]) -> String {
    if bytes.len() <= 8 {
        let number = bytes.iter().rev().fold(0, |all: u64, byte| all << 8 | u64::from(*byte));
        return format!("{number:#x}");
    }
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Describes a hit. The machine must be at the instant directly before the hit.
fn describe_hit(timeline: &mut Timeline<RecordingReader>, hit: Hit, change: Option<(String, String)>) -> Event {
    let machine = timeline.machine();
    let icount = machine.icount().0;
    let seconds = machine.time().0 as f64 / 1e9;
    let view = SnapshotView::new(machine);
    let kernel = Kernel::open(&view).ok();
    let (old, new) = change.unzip();
    let Some(hart) = hit.hart else {
        let task = "a device".into();
        let location = "none".into();
        return Event { icount, seconds, hart: None, task, pc: None, location, old, new };
    };
    let registers = view.harts().into_iter().nth(hart).unwrap_or_default();
    let pc = match hit.cause {
        TriggerHit::Breakpoint(pc) => pc,
        TriggerHit::Watchpoint(_) => registers.get("pc").unwrap_or(0),
    };
    let name = if pc >> 63 != 0 { kernel.as_ref().map(|kernel| kernel.symbolize(pc)) } else { None };
    let tasks = kernel.as_ref().and_then(Kernel::task_layout);
    Event {
        icount,
        seconds,
        hart: Some(hart),
        task: describe_hart(tasks, &view, &registers),
        pc: Some(pc),
        location: name.unwrap_or_else(|| format!("{pc:#x}")),
        old,
        new,
    }
}
