//! Detects ftrace, kprobe and netfilter hooks that call code from outside the kernel and its in-tree modules.
//!
//! Source: Linux, `kernel/trace/ftrace.c`, `kernel/kprobes.c`, `net/netfilter/core.c`.

use super::{Finding, GuestState};
use crate::kernel::Kernel;
use alloc::format;
use alloc::vec::Vec;

/// The maximum number of hooks of each kind that are examined.
const MAX_HOOKS: u32 = 4096;
/// Buckets of `kprobe_table`.
const KPROBE_BUCKETS: u64 = 64;

/// A hook function, and the address at which it is attached.
struct Hook {
    kind: &'static str,
    function: u64,
    hook_target: &'static str,
    address: Option<u64>,
}

pub(super) fn find_hooks(state: &GuestState<'_>, findings: &mut Vec<Finding>) {
    let kernel = state.kernel;
    let all = ftrace_hooks(kernel).into_iter().chain(kprobe_hooks(kernel)).chain(netfilter_hooks(kernel));
    for Hook { kind, function, hook_target, address } in all {
        let Some(owner) = state.describe_foreign_code(function) else { continue };
        let address = address.map(|address| format!(" at {}", kernel.symbolize(address))).unwrap_or_default();
        let evidence = alloc::vec![format!("it calls {}", kernel.symbolize(function))];
        findings.push(
            Finding::new(kind, format!("{hook_target}{address} is hooked by {owner}"))
                .with_evidence(evidence)
                .with_dedup_key(function),
        );
    }
}

fn ftrace_hooks(kernel: &Kernel<'_>) -> Vec<Hook> {
    let mut hooks = Vec::new();
    let mut next = kernel.symbol("ftrace_ops_list").and_then(|at| kernel.read_u64(at));
    while let Some(ops) = next.filter(|at| *at != 0 && hooks.len() < MAX_HOOKS as usize) {
        let function = kernel.read_field_u64("ftrace_ops", ops, "func").unwrap_or(0);
        next = kernel.read_field_u64("ftrace_ops", ops, "next");
        // The list ends with a sentinel entry.
        if next.is_some_and(|next| next != 0) {
            hooks.push(Hook { kind: "traced-function", function, hook_target: "a kernel function", address: None });
        }
    }
    hooks
}

fn kprobe_hooks(kernel: &Kernel<'_>) -> Vec<Hook> {
    let Some(table) = kernel.symbol("kprobe_table") else { return Vec::new() };
    let heads = (0..KPROBE_BUCKETS).filter_map(|bucket| kernel.read_u64(table.checked_add(bucket * 8)?));
    let probes = heads.flat_map(|head| kernel.hlist(head, "kprobe", "hlist"));
    let mut hooks = Vec::new();
    for probe in probes.take(MAX_HOOKS as usize) {
        let address = kernel.read_field_u64("kprobe", probe, "addr");
        for handler in ["pre_handler", "post_handler"] {
            let function = kernel.read_field_u64("kprobe", probe, handler).filter(|function| *function != 0);
            let hook = |function| Hook { kind: "probe", function, hook_target: "kernel code", address };
            hooks.extend(function.map(hook));
        }
    }
    hooks
}

/// Returns the netfilter hooks of the initial network namespace.
fn netfilter_hooks(kernel: &Kernel<'_>) -> Vec<Hook> {
    let Some(net) = kernel.symbol("init_net").and_then(|at| kernel.read_record("net", at)) else {
        return Vec::new();
    };
    let mut hooks = Vec::new();
    for (field, hook_target) in
        [("nf.hooks_ipv4", "IPv4 packet processing"), ("nf.hooks_ipv6", "IPv6 packet processing")]
    {
        for entries in
            (0..net.array_len(field)).filter_map(|index| net.read_element_u64(field, index)).filter(|at| *at != 0)
        {
            let count = kernel.read_field_u64("nf_hook_entries", entries, "num_hook_entries").unwrap_or(0);
            let (Some(first), Some(size)) = (kernel.field("nf_hook_entries", "hooks"), kernel.size_of("nf_hook_entry"))
            else {
                continue;
            };
            let first = entries.wrapping_add(first.offset.into());
            let entry = |index: u64| kernel.read_field_u64("nf_hook_entry", first.wrapping_add(index * size), "hook");
            let functions = (0..count.min(MAX_HOOKS.into())).filter_map(entry).filter(|at| *at != 0);
            hooks.extend(functions.map(|function| Hook { kind: "packet-hook", function, hook_target, address: None }));
        }
    }
    hooks
}
