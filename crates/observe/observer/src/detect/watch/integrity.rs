//! Detects changes to the kernel's code and read-only data.
//!
//! After boot, the kernel modifies them only at static branches and calls, ftrace sites and kprobes, all of which it
//! lists.
//!
//! Source: Linux, `include/linux/jump_label.h`, `kernel/trace/ftrace.c`, `kernel/kprobes.c`.

use super::super::{Finding, intrusion};
use super::{Sample, TrendDetector};
use crate::kernel::Kernel;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;

const MAX_SECTION_BYTES: u64 = 64 << 20;
/// Ranges must end this far below the top of the address space, so that additions cannot overflow.
const TOP_GUARD_BYTES: u64 = 4096;
const MAX_REPORTED_WORDS: usize = 4;
const MAX_CHANGED_WORDS: usize = 4096;
const MAX_PATCH_SITES: usize = 1 << 21;
/// The bytes that ftrace patches, counted from 8 bytes before the site.
const TRACED_BYTES: Range<u64> = 0..24;
/// The ftrace trampolines, which are patched when the tracer changes.
const TRACERS: [&str; 4] = ["ftrace_call", "ftrace_regs_call", "ftrace_graph_call", "ftrace_graph_regs_call"];
/// Starts the names of the trampolines of static calls.
const STATIC_CALL_PREFIX: &str = "__SCT__";
/// Buckets of `kprobe_table`.
const KPROBE_BUCKETS: u64 = 64;

#[derive(Clone, Default)]
pub(super) struct Integrity {
    /// The start address and the reference copy of each section.
    sections: Vec<(u64, Vec<u8>)>,
    /// The last comparison has found a change, so each check compares, and not only a full one.
    has_finding: bool,
}

impl TrendDetector for Integrity {
    fn name(&self) -> &'static str {
        "intrusion"
    }

    fn detect(&mut self, sample: &Sample<'_, '_>, findings: &mut Vec<Finding>) {
        let kernel = sample.state.kernel;
        if self.sections.is_empty() && sample.is_full_check && sample.state.is_system_running() {
            let sections = [("_stext", "_etext"), ("__start_rodata", "__end_rodata")];
            self.sections = sections.into_iter().filter_map(|(start, end)| read_section(kernel, start, end)).collect();
        } else if sample.is_full_check || self.has_finding {
            let finding = self.compare(kernel);
            self.has_finding = finding.is_some();
            findings.extend(finding);
        }
    }
}

impl Integrity {
    /// Reports unexplained changes, and copies legitimate ones into the reference.
    fn compare(&mut self, kernel: &Kernel<'_>) -> Option<Finding> {
        let mut sites: Option<(BTreeSet<u64>, BTreeSet<u64>)> = None;
        let mut changed = Vec::new();
        for (start, reference) in &mut self.sections {
            let mut current = alloc::vec![0; reference.len()];
            if !kernel.read(*start, &mut current) || current == *reference {
                continue;
            }
            let words = current.chunks(4).zip(reference.chunks_mut(4));
            let differing_words =
                (*start..).step_by(4).zip(words).filter(|(_, (current, reference))| current != reference);
            for (at, (current, reference)) in differing_words.take(MAX_CHANGED_WORDS) {
                let (sites, probes) = sites.get_or_insert_with(|| (patch_sites(kernel), kprobe_sites(kernel)));
                // Removing a probe restores the original word, so keep the reference.
                if probes.contains(&at) {
                    continue;
                }
                let is_trampoline = || {
                    kernel.symbol_at(at).is_some_and(|(symbol, ..)| {
                        TRACERS.contains(&symbol.as_str()) || symbol.starts_with(STATIC_CALL_PREFIX)
                    })
                };
                if sites.contains(&at) || is_trampoline() {
                    reference.copy_from_slice(current);
                } else {
                    let word = |bytes: &[u8]| bytes.iter().rev().fold(0u32, |all, byte| all << 8 | u32::from(*byte));
                    changed.push((at, word(reference), word(current)));
                }
            }
        }
        let (first, ..) = *changed.first()?;
        let reported = changed
            .iter()
            .take(MAX_REPORTED_WORDS)
            .map(|(at, old, new)| format!("{}: {old:08x} became {new:08x}", format_address(kernel, *at)));
        let message = format!("{} words of kernel code or constants have changed", changed.len());
        let next_step = intrusion::last_write_hint(first);
        Some(
            Finding::new("changed-kernel", message)
                .with_evidence(reported.collect())
                .with_dedup_key(first)
                .suggest_command(next_step),
        )
    }
}

/// Formats an address with its symbol, including data symbols.
fn format_address(kernel: &Kernel<'_>, at: u64) -> alloc::string::String {
    kernel.symbol_at(at).map_or_else(|| format!("{at:#x}"), |(symbol, distance, _)| format!("{symbol}+{distance:#x}"))
}

fn read_section(kernel: &Kernel<'_>, start: &'static str, end: &'static str) -> Option<(u64, Vec<u8>)> {
    let start = kernel.symbol(start)?;
    let end = kernel.symbol(end).filter(|end| *end < u64::MAX - TOP_GUARD_BYTES)?;
    let mut bytes = alloc::vec![0; end.checked_sub(start).filter(|len| *len <= MAX_SECTION_BYTES)? as usize];
    kernel.read(start, &mut bytes).then_some((start, bytes))
}

/// Returns the addresses of the words that the kernel may patch at run time.
fn patch_sites(kernel: &Kernel<'_>) -> BTreeSet<u64> {
    let mut sites = BTreeSet::new();
    let mut add = |at: u64, bytes: Range<u64>| {
        if sites.len() < MAX_PATCH_SITES {
            sites.extend(bytes.step_by(2).map(|offset| at.wrapping_add(offset) & !3));
        }
    };
    let branches = listed_sites(kernel, ["__start___jump_table", "__stop___jump_table"], "jump_entry");
    let calls = listed_sites(kernel, ["__start_static_call_sites", "__stop_static_call_sites"], "static_call_site");
    for at in branches.into_iter().chain(calls) {
        add(at, 0..if kernel.space.is_x86 { 7 } else { 4 });
    }
    for at in ftrace_sites(kernel) {
        add(at.wrapping_sub(8), TRACED_BYTES);
    }
    sites
}

/// Returns the addresses of the words that currently hold a kprobe.
fn kprobe_sites(kernel: &Kernel<'_>) -> BTreeSet<u64> {
    let table = kernel.symbol("kprobe_table").unwrap_or(0);
    let heads = (0..KPROBE_BUCKETS).filter_map(|bucket| kernel.read_u64(table.checked_add(bucket * 8)?));
    let probes: Vec<u64> = heads.flat_map(|head| kernel.hlist(head, "kprobe", "hlist")).collect();
    let sites = probes.iter().filter_map(|probe| kernel.read_field_u64("kprobe", *probe, "addr"));
    // An optimised probe on x86 is a jump of five bytes.
    let last = if kernel.space.is_x86 { 4 } else { 2 };
    sites.flat_map(|at| [at & !3, at.wrapping_add(last) & !3]).collect()
}

/// Returns the sites in the table between two symbols. Each entry starts with a self-relative offset.
fn listed_sites(kernel: &Kernel<'_>, [start, stop]: [&'static str; 2], entry: &'static str) -> Vec<u64> {
    let bounds = kernel.symbol(start).zip(kernel.symbol(stop));
    let Some((start, end)) = bounds.filter(|(_, end)| *end < u64::MAX - TOP_GUARD_BYTES) else {
        return Vec::new();
    };
    let Some(size) = kernel.size_of(entry).filter(|size| (4..=64).contains(size)) else {
        return Vec::new();
    };
    let len = end.saturating_sub(start).min(MAX_PATCH_SITES as u64 * size);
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

fn ftrace_sites(kernel: &Kernel<'_>) -> Vec<u64> {
    let mut sites = Vec::new();
    let mut page = kernel.symbol("ftrace_pages_start").and_then(|at| kernel.read_u64(at)).unwrap_or(0);
    let Some(size) = kernel.size_of("dyn_ftrace").filter(|size| (8..=64).contains(size)) else {
        return sites;
    };
    while page != 0 && sites.len() < MAX_PATCH_SITES {
        let Some(pages) = kernel.read_record("ftrace_page", page) else { break };
        let count = pages.read_u64("index").unwrap_or(0).min((MAX_PATCH_SITES - sites.len()) as u64);
        let mut records = alloc::vec![0; (count * size) as usize];
        if kernel.read(pages.read_u64("records").unwrap_or(0), &mut records) {
            let address = |record: &[u8]| record.first_chunk().map_or(0, |word| u64::from_le_bytes(*word));
            sites.extend(records.chunks_exact(size as usize).map(address));
        } else {
            break;
        }
        page = pages.read_u64("next").unwrap_or(0);
    }
    sites
}
