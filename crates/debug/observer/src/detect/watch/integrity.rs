//! A kernel whose code or constants are not what they were.
//!
//! Both are written while it boots, and hardly ever later: where static branches are turned, functions are traced and probes
//! are set, and the kernel says where that is. Whatever else changes was changed by somebody. Source: Linux,
//! `include/linux/jump_label.h`, `kernel/trace/ftrace.c`, `kernel/kprobes.c`.

use super::super::{Finding, intrusion};
use super::{Follower, Now};
use crate::kernel::Kernel;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;

/// The largest part that is kept.
const PART_BYTES_MAX: u64 = 64 << 20;
/// What is looked through ends so far below the last address.
const BYTES_ABOVE: u64 = 4096;
/// Changed words that are told, and that are looked at.
const WORDS_TOLD: usize = 4;
const WORDS_MAX: usize = 4096;
/// Places that the kernel names.
const PLACES_MAX: usize = 1 << 21;
/// Bytes around a traced function's beginning that tracing writes.
const TRACED_BYTES: Range<u64> = 0..24;
/// Where tracing begins: what is called there changes with who traces.
const TRACERS: [&str; 4] = ["ftrace_call", "ftrace_regs_call", "ftrace_graph_call", "ftrace_graph_regs_call"];
/// Buckets of `kprobe_table`.
const PROBE_BUCKETS: u64 = 64;

#[derive(Clone, Default)]
pub(super) struct Integrity {
    /// Where each part begins, and what it was.
    parts: Vec<(u64, Vec<u8>)>,
}

impl Follower for Integrity {
    fn name(&self) -> &'static str {
        "intrusion"
    }

    fn look(&mut self, now: &Now<'_, '_>, found: &mut Vec<Finding>) {
        let kernel = now.sight.kernel;
        if self.parts.is_empty() && now.is_thorough && now.sight.is_up() {
            let parts = [("_stext", "_etext"), ("__start_rodata", "__end_rodata")];
            self.parts = parts.into_iter().filter_map(|(start, end)| read(kernel, start, end)).collect();
        } else {
            found.extend(self.told(kernel));
        }
    }
}

impl Integrity {
    /// What has changed and is not explained; what is explained is as it should be from here on.
    fn told(&mut self, kernel: &Kernel<'_>) -> Option<Finding> {
        let mut places: Option<(BTreeSet<u64>, BTreeSet<u64>)> = None;
        let mut changed = Vec::new();
        for (start, before) in &mut self.parts {
            let mut now = alloc::vec![0; before.len()];
            if !kernel.read(*start, &mut now) || now == *before {
                continue;
            }
            let words = now.chunks(4).zip(before.chunks_mut(4));
            let differ = (*start..).step_by(4).zip(words).filter(|(_, (now, before))| now != before);
            for (at, (now, before)) in differ.take(WORDS_MAX) {
                let (places, probes) = places.get_or_insert_with(|| (written(kernel), probed(kernel)));
                // A probe goes again, and then stands there what stood there before.
                if probes.contains(&at) {
                    continue;
                }
                let is_tracers =
                    || kernel.symbol_at(at).is_some_and(|(symbol, ..)| TRACERS.contains(&symbol.as_str()));
                if places.contains(&at) || is_tracers() {
                    before.copy_from_slice(now);
                } else {
                    let word =
                        |bytes: &[u8]| bytes.iter().rev().fold(0u32, |all, byte| all << 8 | u32::from(*byte));
                    changed.push((at, word(before), word(now)));
                }
            }
        }
        let (first, ..) = *changed.first()?;
        let told = changed
            .iter()
            .take(WORDS_TOLD)
            .map(|(at, old, new)| format!("{}: {old:08x} became {new:08x}", name(kernel, *at)));
        let what = format!("{} words of the kernel are not what they were", changed.len());
        let closer = intrusion::who_wrote(first);
        Some(Finding::of("changed-kernel", what).by(told.collect()).about(first).closer(closer))
    }
}

/// Constants have names, too.
fn name(kernel: &Kernel<'_>, at: u64) -> alloc::string::String {
    kernel
        .symbol_at(at)
        .map_or_else(|| format!("{at:#x}"), |(symbol, distance, _)| format!("{symbol}+{distance:#x}"))
}

fn read(kernel: &Kernel<'_>, start: &'static str, end: &'static str) -> Option<(u64, Vec<u8>)> {
    let (start, end) =
        (kernel.symbol(start)?, kernel.symbol(end).filter(|end| *end < u64::MAX - BYTES_ABOVE)?);
    let mut bytes = alloc::vec![0; end.checked_sub(start).filter(|len| *len <= PART_BYTES_MAX)? as usize];
    kernel.read(start, &mut bytes).then_some((start, bytes))
}

/// Words that the kernel itself writes while it runs.
fn written(kernel: &Kernel<'_>) -> BTreeSet<u64> {
    let mut places = BTreeSet::new();
    let mut add = |at: u64, bytes: Range<u64>| {
        if places.len() < PLACES_MAX {
            places.extend(bytes.step_by(2).map(|offset| at.wrapping_add(offset) & !3));
        }
    };
    jumps(kernel).into_iter().for_each(|at| add(at, 0..4));
    traced(kernel).into_iter().for_each(|at| add(at.wrapping_sub(8), TRACED_BYTES));
    places
}

/// Words where probes are now.
fn probed(kernel: &Kernel<'_>) -> BTreeSet<u64> {
    let table = kernel.symbol("kprobe_table").unwrap_or(0);
    let heads = (0..PROBE_BUCKETS).filter_map(|bucket| kernel.word(table.checked_add(bucket * 8)?));
    let probes: Vec<u64> = heads.flat_map(|head| kernel.chain(head, "kprobe", "hlist")).collect();
    let places = probes.iter().filter_map(|probe| kernel.num_at("kprobe", *probe, "addr"));
    places.flat_map(|at| [at & !3, at.wrapping_add(2) & !3]).collect()
}

/// Static branches: each entry says where its code is, from itself.
fn jumps(kernel: &Kernel<'_>) -> Vec<u64> {
    let bounds = kernel.symbol("__start___jump_table").zip(kernel.symbol("__stop___jump_table"));
    let Some((start, end)) = bounds.filter(|(_, end)| *end < u64::MAX - BYTES_ABOVE) else {
        return Vec::new();
    };
    let Some(size) = kernel.size_of("jump_entry").filter(|size| (4..=64).contains(size)) else {
        return Vec::new();
    };
    let len = end.saturating_sub(start).min(PLACES_MAX as u64 * size);
    let mut table = alloc::vec![0; len as usize];
    if !kernel.read(start, &mut table) {
        return Vec::new();
    }
    let code = |(at, entry): (u64, &[u8])| {
        let distance = entry.first_chunk().map_or(0, |word| i32::from_le_bytes(*word));
        at.wrapping_add_signed(distance.into())
    };
    (start..).step_by(size as usize).zip(table.chunks_exact(size as usize)).map(code).collect()
}

/// Where functions can be traced.
fn traced(kernel: &Kernel<'_>) -> Vec<u64> {
    let mut found = Vec::new();
    let mut page = kernel.symbol("ftrace_pages_start").and_then(|at| kernel.word(at)).unwrap_or(0);
    let Some(size) = kernel.size_of("dyn_ftrace").filter(|size| (8..=64).contains(size)) else {
        return found;
    };
    while page != 0 && found.len() < PLACES_MAX {
        let Some(pages) = kernel.record("ftrace_page", page) else { break };
        let count = pages.num("index").unwrap_or(0).min((PLACES_MAX - found.len()) as u64);
        let mut records = alloc::vec![0; (count * size) as usize];
        if kernel.read(pages.num("records").unwrap_or(0), &mut records) {
            let place = |record: &[u8]| record.first_chunk().map_or(0, |word| u64::from_le_bytes(*word));
            found.extend(records.chunks_exact(size as usize).map(place));
        } else {
            break;
        }
        page = pages.num("next").unwrap_or(0);
    }
    found
}
