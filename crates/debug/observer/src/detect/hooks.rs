//! Where others may have their functions called by the kernel: tracing, probes, and what packets pass through.
//!
//! The kernel's own tools and modules do that, too. Told is who did not come with the kernel. Source: Linux,
//! `kernel/trace/ftrace.c`, `kernel/kprobes.c`, `net/netfilter/core.c`.

use super::{Finding, Sight};
use crate::kernel::Kernel;
use alloc::format;
use alloc::vec::Vec;

/// Hooks of one kind that are followed.
const HOOKS_MAX: u32 = 4096;
/// Buckets of `kprobe_table`.
const PROBE_BUCKETS: u64 = 64;

/// A function that is called, and where.
struct Hook {
    kind: &'static str,
    function: u64,
    what: &'static str,
    place: Option<u64>,
}

pub(super) fn find(sight: &Sight<'_>, found: &mut Vec<Finding>) {
    let kernel = sight.kernel;
    let all = traced(kernel).into_iter().chain(probed(kernel)).chain(filters(kernel));
    for Hook { kind, function, what, place } in all {
        let Some(whose) = sight.stranger(function) else { continue };
        let place = place.map(|place| format!(" at {}", kernel.name_of(place))).unwrap_or_default();
        let evidence = alloc::vec![format!("it calls {}", kernel.name_of(function))];
        found.push(
            Finding::of(kind, format!("{what}{place} goes through {whose}")).by(evidence).about(function),
        );
    }
}

/// Functions that tracing calls.
fn traced(kernel: &Kernel<'_>) -> Vec<Hook> {
    let mut hooks = Vec::new();
    let mut next = kernel.symbol("ftrace_ops_list").and_then(|at| kernel.word(at));
    while let Some(ops) = next.filter(|at| *at != 0 && hooks.len() < HOOKS_MAX as usize) {
        let function = kernel.num_at("ftrace_ops", ops, "func").unwrap_or(0);
        next = kernel.num_at("ftrace_ops", ops, "next");
        // The list's end is an entry of its own, which leads nowhere.
        if next.is_some_and(|next| next != 0) {
            hooks.push(Hook {
                kind: "traced-function",
                function,
                what: "a function of the kernel",
                place: None,
            });
        }
    }
    hooks
}

fn probed(kernel: &Kernel<'_>) -> Vec<Hook> {
    let Some(table) = kernel.symbol("kprobe_table") else { return Vec::new() };
    let heads = (0..PROBE_BUCKETS).filter_map(|bucket| kernel.word(table.checked_add(bucket * 8)?));
    let probes = heads.flat_map(|head| kernel.chain(head, "kprobe", "hlist"));
    let mut hooks = Vec::new();
    for probe in probes.take(HOOKS_MAX as usize) {
        let place = kernel.num_at("kprobe", probe, "addr");
        for handler in ["pre_handler", "post_handler"] {
            let function = kernel.num_at("kprobe", probe, handler).filter(|function| *function != 0);
            let hook = |function| Hook { kind: "probe", function, what: "the kernel's code", place };
            hooks.extend(function.map(hook));
        }
    }
    hooks
}

/// What packets go through, in the guest's first network.
fn filters(kernel: &Kernel<'_>) -> Vec<Hook> {
    let Some(net) = kernel.symbol("init_net").and_then(|at| kernel.record("net", at)) else {
        return Vec::new();
    };
    let mut hooks = Vec::new();
    for (field, what) in [
        ("nf.hooks_ipv4", "every IPv4 packet of one kind"),
        ("nf.hooks_ipv6", "every IPv6 packet of one kind"),
    ] {
        for entries in (0..net.count(field)).filter_map(|index| net.nth(field, index)).filter(|at| *at != 0) {
            let count = kernel.num_at("nf_hook_entries", entries, "num_hook_entries").unwrap_or(0);
            let (Some(first), Some(size)) =
                (kernel.place("nf_hook_entries", "hooks"), kernel.size_of("nf_hook_entry"))
            else {
                continue;
            };
            let first = entries.wrapping_add(first.offset.into());
            let entry = |index: u64| kernel.num_at("nf_hook_entry", first.wrapping_add(index * size), "hook");
            let functions = (0..count.min(HOOKS_MAX.into())).filter_map(entry).filter(|at| *at != 0);
            hooks.extend(functions.map(|function| Hook { kind: "packet-hook", function, what, place: None }));
        }
    }
    hooks
}
