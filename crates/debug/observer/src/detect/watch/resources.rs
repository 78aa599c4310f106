//! What gets less, or takes longer: processors, memory and disks that services wait for, connections that are turned away,
//! memory that will not last.
//!
//! Source: Linux, `include/linux/sched.h` (`sched_info`), `include/linux/vm_event_item.h`, `include/uapi/linux/snmp.h`.

use super::super::Finding;
use super::{Follower, Now};
use crate::kernel::Kernel;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::vec::Vec;
use pollux_types::PAGE_BYTES;

/// What is compared lies so far apart, nanoseconds.
const SPAN_NS: u64 = 10_000_000_000;
/// Memory that grows does so for longer than that.
const GROWTH_NS: u64 = 30_000_000_000;
/// A service that reads its own memory from the disk so often a second.
const FAULTS_PER_S: u64 = 30;
/// Tasks that have to make room themselves, a second.
const STALLS_PER_S: u64 = 10;
/// Memory that will be gone within so many seconds is told, once so little is left, in percent.
const LASTS_S: u64 = 300;
const LEFT_PERCENT: u64 = 40;
/// Looks that are remembered, and how far apart they are at least, nanoseconds.
const LOOKS_MAX: usize = 64;
const APART_NS: u64 = 900_000_000;

/// Sums that only grow, at one instant.
#[derive(Clone, Default)]
struct Sums {
    time_ns: u64,
    refused: u64,
    stalls: u64,
    free_kib: u64,
    /// Of each service: how long it has waited for a processor, and pages that it had to wait for.
    services: BTreeMap<u32, (u64, u64)>,
    /// Of each process: KiB.
    memory: BTreeMap<u32, u64>,
}

#[derive(Clone, Default)]
pub(super) struct Resources {
    looks: VecDeque<Sums>,
}

impl Follower for Resources {
    fn name(&self) -> &'static str {
        "performance"
    }

    fn look(&mut self, now: &Now<'_, '_>, found: &mut Vec<Finding>) {
        let sums = sums(now);
        let since = |ns: u64| {
            let then = |look: &&Sums| sums.time_ns.saturating_sub(look.time_ns) >= ns;
            self.looks.iter().rev().find(then)
        };
        if let Some(then) = since(SPAN_NS) {
            compare(now, then, &sums, found);
        }
        if let Some(then) = since(GROWTH_NS) {
            growth(now, &self.looks, then, &sums, found);
        }
        if self.looks.back().is_some_and(|last| sums.time_ns.saturating_sub(last.time_ns) < APART_NS) {
            return;
        }
        self.looks.push_back(sums);
        if self.looks.len() > LOOKS_MAX {
            self.looks.pop_front();
        }
    }
}

fn sums(now: &Now<'_, '_>) -> Sums {
    let kernel = now.sight.kernel;
    let (serving, system) = (now.sight.serving(), kernel.system());
    let (mut services, mut memory) = (BTreeMap::new(), BTreeMap::new());
    for task in now.sight.leaders() {
        let pid = task.num("tgid").unwrap_or(0) as u32;
        if let Some(mm) = task.follow("mm", "mm_struct") {
            memory.insert(pid, kernel.resident_pages(&mm).saturating_mul(PAGE_BYTES / 1024));
        }
        if serving.contains(&pid) {
            let threads = kernel.threads(task);
            let sum = |path| threads.iter().filter_map(|task| task.num(path)).fold(0, u64::saturating_add);
            services.insert(pid, (sum("sched_info.run_delay"), sum("maj_flt")));
        }
    }
    let refused = ["LINUX_MIB_LISTENOVERFLOWS", "LINUX_MIB_LISTENDROPS"].map(|name| network(kernel, name));
    Sums {
        time_ns: now.time_ns,
        refused: refused.into_iter().flatten().max().unwrap_or(0),
        stalls: ["ALLOCSTALL_DMA32", "ALLOCSTALL_NORMAL", "ALLOCSTALL_MOVABLE"]
            .map(|name| event(kernel, name).unwrap_or(0))
            .into_iter()
            .fold(0, u64::saturating_add),
        free_kib: system.free_kib.saturating_add(system.files_kib),
        services,
        memory,
    }
}

fn compare(now: &Now<'_, '_>, then: &Sums, sums: &Sums, found: &mut Vec<Finding>) {
    let span_ns = (sums.time_ns - then.time_ns).max(1);
    let per_s = |new: u64, old: u64| {
        (u128::from(new.saturating_sub(old)) * 1_000_000_000 / u128::from(span_ns)) as u64
    };
    let kernel = now.sight.kernel;
    let name = |pid: u32| now.sight.process(pid).map(|task| kernel.comm(task)).unwrap_or_default();
    for (pid, (waited, faults)) in &sums.services {
        let Some((waited_then, faults_then)) = then.services.get(pid) else { continue };
        let percent = per_s(*waited, *waited_then) / 10_000_000;
        if percent >= now.sight.thresholds.pressure.into() {
            let what = format!("{} has waited for a processor in {percent} % of the last 10 s", name(*pid));
            found.push(Finding::of("no-processor", what).process(Some((*pid).into())).closer("top").likely());
        }
        let faults = per_s(*faults, *faults_then);
        if faults >= FAULTS_PER_S {
            let what = format!("{} reads its own memory from disk, {faults} times a second", name(*pid));
            found.push(Finding::of("major-faults", what).process(Some((*pid).into())).closer("top").likely());
        }
    }
    let stalls = per_s(sums.stalls, then.stalls);
    if stalls >= STALLS_PER_S {
        let what = format!("tasks have to make room in memory themselves, {stalls} times a second");
        found.push(Finding::of("reclaim", what).closer("top").likely());
    }
    let refused = sums.refused.saturating_sub(then.refused);
    if refused > 0 {
        let full = now.sight.listening().max_by_key(|socket| socket.received);
        let place = full.map(|socket| format!("; at {} {} wait", socket.local, socket.received));
        let what = format!("{refused} connections were turned away within 10 s{}", place.unwrap_or_default());
        found.push(Finding::of("refused-connections", what).closer("sockets"));
    }
}

/// Who takes more and more, while little is left.
fn growth(now: &Now<'_, '_>, looks: &VecDeque<Sums>, then: &Sums, sums: &Sums, found: &mut Vec<Finding>) {
    let kernel = now.sight.kernel;
    let (all_kib, span_s) = (kernel.system().memory_kib, (sums.time_ns - then.time_ns) / 1_000_000_000);
    if sums.free_kib.saturating_mul(100) > all_kib.saturating_mul(LEFT_PERCENT) {
        return;
    }
    for (pid, kib) in &sums.memory {
        let Some(kib_then) = then.memory.get(pid).filter(|then| **then < *kib) else { continue };
        let rate = (kib - kib_then) / span_s.max(1);
        let later = looks.iter().filter(|look| look.time_ns >= then.time_ns);
        let sizes: Vec<u64> = later.filter_map(|look| look.memory.get(pid).copied()).collect();
        let lasts_s = sums.free_kib.checked_div(rate).unwrap_or(u64::MAX);
        if sizes.is_sorted() && lasts_s < LASTS_S {
            let comm = now.sight.process(*pid).map(|task| kernel.comm(task)).unwrap_or_default();
            let what = format!("{comm} grows by {rate} KiB a second: memory lasts for {lasts_s} s more");
            found.push(Finding::of("growing", what).process(Some((*pid).into())).closer("top").likely());
        }
    }
}

/// An event that the kernel counts on each processor.
fn event(kernel: &Kernel<'_>, name: &'static str) -> Option<u64> {
    let index = kernel.enumerator("vm_event_item", name)?;
    let place = kernel.place("vm_event_state", "event")?.nth(index)?;
    let states = kernel.symbol("vm_event_states")?.wrapping_add(place.offset.into());
    Some(sum(kernel, states))
}

/// What the first network counts.
fn network(kernel: &Kernel<'_>, name: &'static str) -> Option<u64> {
    let index = kernel.enumerator("", name)?;
    let net = kernel.symbol("init_net")?;
    let table = kernel.num_at("net", net, "mib.net_statistics")?;
    let place = kernel.place("linux_mib", "mibs")?.nth(index)?;
    Some(sum(kernel, table.wrapping_add(place.offset.into())))
}

fn sum(kernel: &Kernel<'_>, of: u64) -> u64 {
    let parts = kernel.per_cpu().into_iter().filter_map(|offset| kernel.word(of.wrapping_add(offset)));
    parts.fold(0, u64::wrapping_add)
}
