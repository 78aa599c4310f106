//! `pollux debug last-write` for a native workload.
//!
//! A first replay compares the range after each step. A second executes the last steps that changed it one instruction at a
//! time. A write that is undone before the next step, or that stores the same value, is not found.

use super::{Event, WriteArgs, exit_status, format_bytes, parse_address, print_event};
use crate::native_guest::LibraryOs;
use crate::native_replay::{NativeTimeline, Position};
use crate::views::sanitize;
use crate::{RecordingArgs, VM_FLAGS, unsupported};
use anyhow::{Context, Result, ensure};
use pollux_machine::Machine;
use pollux_types::PAGE_BYTES;
use pollux_view::{Query, ThreadState};
use std::collections::VecDeque;

pub(super) fn last_write(args: &WriteArgs, json: bool) -> Result<u8> {
    let RecordingArgs { recording, memory, engine } = &args.search.recording;
    let count = args.search.count;
    let context = format!("cannot watch {}", args.address);
    ensure!(memory.is_none() && engine.is_none(), unsupported(format!("{context}: {VM_FLAGS}")));
    ensure!((1..=PAGE_BYTES).contains(&args.bytes), "{context}: --bytes is not from 1 to {PAGE_BYTES}");
    let mut timeline = NativeTimeline::open(recording)?;
    let pid = args.pid.unwrap_or(1);
    timeline.go_to(args.search.before)?;
    let end = timeline.position();
    timeline.stops.pid = pid;
    let address = match parse_address(&args.address) {
        Some(address) => address,
        None => find_symbol(&mut timeline, &args.address)?
            .with_context(|| format!("{context}: process {pid} has no such symbol"))?,
    };
    timeline.stops.watchpoints.push(address..address.saturating_add(args.bytes));
    let mut steps = VecDeque::new();
    let mut writes = VecDeque::new();
    timeline.go_to(Some(timeline.start_icount))?;
    collect_changes(&mut timeline, end, 0, (&mut steps, count))?;
    for step in steps.into_iter().rev() {
        timeline.seek(step)?;
        collect_changes(&mut timeline, Position::at_step(step.icount + 1), u64::MAX, (&mut writes, count))?;
    }
    let events: Vec<Event> = writes.into_iter().rev().map(|at| describe(&mut timeline, at)).collect::<Result<_>>()?;
    events.iter().rev().try_for_each(|event| print_event(event, json))?;
    Ok(exit_status(events.len(), timeline.start_icount))
}

/// Looks a symbol up now or, if the process has exited, at its last step.
fn find_symbol(timeline: &mut NativeTimeline, name: &str) -> Result<Option<u64>> {
    let pid = timeline.stops.pid;
    let end = timeline.position();
    let look_up = |timeline: &mut NativeTimeline| timeline.machine().mapped_files(pid).ok()?.find_symbol(name);
    if let Some(address) = look_up(timeline) {
        return Ok(Some(address));
    }
    let mut last = Position::at_step(timeline.start_icount);
    timeline.seek(last)?;
    while timeline.position() < end && !timeline.is_at_end() {
        last = timeline.own_thread().map_or(last, |_| timeline.position());
        timeline.advance(0)?;
    }
    timeline.seek(last).map(|()| look_up(timeline))
}

/// Advances to `end` with [`NativeTimeline::advance`], and keeps the instants before the `count` last changes, newest first.
fn collect_changes(
    timeline: &mut NativeTimeline,
    end: Position,
    max: u64,
    (newest, mut count): (&mut VecDeque<Position>, usize),
) -> Result<()> {
    while timeline.position() < end && !timeline.is_at_end() {
        let is_mapped = |timeline: &NativeTimeline| timeline.state.watched.iter().any(|bytes| !bytes.is_empty());
        let was_mapped = is_mapped(timeline);
        let last = timeline.advance(max)?;
        // A whole step that ends with an exit or a crash may hide a change, so it is kept in addition.
        let is_unknown = max == 0 && was_mapped && !is_mapped(timeline);
        count = count.saturating_add(is_unknown.into());
        if last.changed.is_some() || is_unknown {
            newest.push_front(last.from);
            newest.truncate(count);
        }
    }
    Ok(())
}

fn describe(timeline: &mut NativeTimeline, at: Position) -> Result<Event> {
    let value = |timeline: &NativeTimeline| timeline.state.watched.first().map(|bytes| format_bytes(bytes));
    timeline.seek(at)?;
    let old = value(timeline);
    let running = timeline.state.running;
    let machine = timeline.machine();
    let seconds = machine.time().0 as f64 / 1e9;
    let mut task = "no thread".to_owned();
    let mut location = "none".to_owned();
    if let Some(running) = running {
        let threads: Option<Vec<ThreadState>> =
            machine.request(&Query::Threads { pid: running.pid, with_stacks: false })?;
        let thread = threads.into_iter().flatten().find(|thread| thread.tid == running.tid).unwrap_or_default();
        task = format!("{} ({})", sanitize(&thread.name), running.tid);
        location = sanitize(&machine.mapped_files(running.pid)?.symbolize(running.pc));
    }
    timeline.advance(1)?;
    if timeline.position().icount > at.icount {
        task = format!("a syscall or a preempted computation, after {task}");
    }
    Ok(Event {
        icount: at.icount,
        seconds,
        hart: None,
        task,
        pc: running.map(|it| it.pc),
        location,
        old,
        new: value(timeline),
    })
}
