//! Detects CPU starvation, major faults, direct reclaim, dropped connections and memory leaks.
//!
//! Source: Linux, `include/linux/sched.h` (`sched_info`), `include/linux/vm_event_item.h`,
//! `include/uapi/linux/snmp.h`.

use super::super::Finding;
use super::{Sample, TrendDetector};
use crate::kernel::Kernel;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::vec::Vec;
use pollux_types::PAGE_BYTES;

/// Rates are measured over this time.
const WINDOW_NS: u64 = 10_000_000_000;
/// Memory growth is measured over this time.
const GROWTH_WINDOW_NS: u64 = 30_000_000_000;
/// The threshold for a service's major page faults.
const FAULTS_PER_S: u64 = 30;
/// The threshold for direct reclaim.
const STALLS_PER_S: u64 = 10;
/// Growth is reported if memory would run out within this time, and less than [`LOW_MEMORY_PERCENT`] is free.
const EXHAUSTION_S: u64 = 300;
const LOW_MEMORY_PERCENT: u64 = 40;
const MAX_SAMPLES: usize = 64;
const MIN_SAMPLE_INTERVAL_NS: u64 = 900_000_000;

/// The kernel's counters at one instant.
#[derive(Clone, Default)]
struct Counters {
    time_ns: u64,
    refused: u64,
    stalls: u64,
    free_kib: u64,
    /// For each service: its run-queue delay in nanoseconds, and its major faults.
    services: BTreeMap<u32, (u64, u64)>,
    /// For each process: its resident memory in KiB.
    memory: BTreeMap<u32, u64>,
}

#[derive(Clone, Default)]
pub(super) struct Resources {
    samples: VecDeque<Counters>,
}

impl TrendDetector for Resources {
    fn name(&self) -> &'static str {
        "performance"
    }

    fn detect(&mut self, now: &Sample<'_, '_>, found: &mut Vec<Finding>) {
        let counters = counters(now);
        let since = |ns: u64| {
            let earlier = |sample: &&Counters| counters.time_ns.saturating_sub(sample.time_ns) >= ns;
            self.samples.iter().rev().find(earlier)
        };
        if let Some(earlier) = since(WINDOW_NS) {
            compare(now, earlier, &counters, found);
        }
        if let Some(earlier) = since(GROWTH_WINDOW_NS) {
            growth(now, &self.samples, earlier, &counters, found);
        }
        if self
            .samples
            .back()
            .is_some_and(|last| counters.time_ns.saturating_sub(last.time_ns) < MIN_SAMPLE_INTERVAL_NS)
        {
            return;
        }
        self.samples.push_back(counters);
        if self.samples.len() > MAX_SAMPLES {
            self.samples.pop_front();
        }
    }
}

fn counters(now: &Sample<'_, '_>) -> Counters {
    let kernel = now.state.kernel;
    let (serving, system) = (now.state.server_pids(), kernel.system());
    let (mut services, mut memory) = (BTreeMap::new(), BTreeMap::new());
    for task in now.state.leaders() {
        let pid = task.num("tgid").unwrap_or(0) as u32;
        if let Some(mm) = task.follow("mm", "mm_struct") {
            memory.insert(pid, kernel.resident_pages(&mm).saturating_mul(PAGE_BYTES / 1024));
        }
        if serving.contains(&pid) {
            let threads = kernel.threads(task);
            let sum_per_cpu = |path| threads.iter().filter_map(|task| task.num(path)).fold(0, u64::saturating_add);
            services.insert(pid, (sum_per_cpu("sched_info.run_delay"), sum_per_cpu("maj_flt")));
        }
    }
    let refused = ["LINUX_MIB_LISTENOVERFLOWS", "LINUX_MIB_LISTENDROPS"].map(|name| snmp_counter(kernel, name));
    Counters {
        time_ns: now.time_ns,
        refused: refused.into_iter().flatten().max().unwrap_or(0),
        stalls: ["ALLOCSTALL_DMA32", "ALLOCSTALL_NORMAL", "ALLOCSTALL_MOVABLE"]
            .map(|name| vm_event(kernel, name).unwrap_or(0))
            .into_iter()
            .fold(0, u64::saturating_add),
        free_kib: system.free_kib.saturating_add(system.files_kib),
        services,
        memory,
    }
}

fn compare(now: &Sample<'_, '_>, earlier: &Counters, counters: &Counters, found: &mut Vec<Finding>) {
    let span_ns = (counters.time_ns - earlier.time_ns).max(1);
    let per_s = |new: u64, old: u64| (u128::from(new.saturating_sub(old)) * 1_000_000_000 / u128::from(span_ns)) as u64;
    let kernel = now.state.kernel;
    let name = |pid: u32| now.state.process(pid).map(|task| kernel.comm(task)).unwrap_or_default();
    for (pid, (waited, faults)) in &counters.services {
        let Some((waited_then, faults_then)) = earlier.services.get(pid) else { continue };
        let percent = per_s(*waited, *waited_then) / 10_000_000;
        if percent >= now.state.thresholds.pressure.into() {
            let what = format!("{} has waited for a CPU for {percent}% of the last 10 s", name(*pid));
            found
                .push(Finding::new("cpu-starvation", what).with_process(Some((*pid).into())).next_step("top").likely());
        }
        let faults = per_s(*faults, *faults_then);
        if faults >= FAULTS_PER_S {
            let what = format!("{} has {faults} major page faults a second", name(*pid));
            found.push(Finding::new("major-faults", what).with_process(Some((*pid).into())).next_step("top").likely());
        }
    }
    let stalls = per_s(counters.stalls, earlier.stalls);
    if stalls >= STALLS_PER_S {
        let what = format!("tasks enter direct reclaim {stalls} times a second");
        found.push(Finding::new("reclaim", what).next_step("top").likely());
    }
    let refused = counters.refused.saturating_sub(earlier.refused);
    if refused > 0 {
        let full = now.state.listening().max_by_key(|socket| socket.received);
        let location = full.map(|socket| format!("; {} has {} in its accept queue", socket.local, socket.received));
        let what = format!("{refused} connections were dropped within 10 s{}", location.unwrap_or_default());
        found.push(Finding::new("refused-connections", what).next_step("sockets"));
    }
}

/// Reports processes that grow steadily while free memory is low.
fn growth(
    now: &Sample<'_, '_>,
    samples: &VecDeque<Counters>,
    earlier: &Counters,
    counters: &Counters,
    found: &mut Vec<Finding>,
) {
    let kernel = now.state.kernel;
    let (all_kib, span_s) = (kernel.system().memory_kib, (counters.time_ns - earlier.time_ns) / 1_000_000_000);
    if counters.free_kib.saturating_mul(100) > all_kib.saturating_mul(LOW_MEMORY_PERCENT) {
        return;
    }
    for (pid, kib) in &counters.memory {
        let Some(kib_then) = earlier.memory.get(pid).filter(|earlier| **earlier < *kib) else { continue };
        let rate = (kib - kib_then) / span_s.max(1);
        let later = samples.iter().filter(|sample| sample.time_ns >= earlier.time_ns);
        let sizes: Vec<u64> = later.filter_map(|sample| sample.memory.get(pid).copied()).collect();
        let remaining_s = counters.free_kib.checked_div(rate).unwrap_or(u64::MAX);
        if sizes.is_sorted() && remaining_s < EXHAUSTION_S {
            let comm = now.state.process(*pid).map(|task| kernel.comm(task)).unwrap_or_default();
            let what = format!("{comm} grows by {rate} KiB a second; memory will run out in {remaining_s} s");
            found.push(Finding::new("memory-growth", what).with_process(Some((*pid).into())).next_step("top").likely());
        }
    }
}

/// Returns a counter of `/proc/vmstat`.
fn vm_event(kernel: &Kernel<'_>, name: &'static str) -> Option<u64> {
    let index = kernel.enumerator("vm_event_item", name)?;
    let location = kernel.field("vm_event_state", "event")?.nth(index)?;
    let states = kernel.symbol("vm_event_states")?.wrapping_add(location.offset.into());
    Some(sum_per_cpu(kernel, states))
}

/// Returns a `LINUX_MIB_*` counter of the initial network namespace.
fn snmp_counter(kernel: &Kernel<'_>, name: &'static str) -> Option<u64> {
    let index = kernel.enumerator("", name)?;
    let net = kernel.symbol("init_net")?;
    let table = kernel.num_at("net", net, "mib.net_statistics")?;
    let location = kernel.field("linux_mib", "mibs")?.nth(index)?;
    Some(sum_per_cpu(kernel, table.wrapping_add(location.offset.into())))
}

fn sum_per_cpu(kernel: &Kernel<'_>, address: u64) -> u64 {
    let parts = kernel.per_cpu_offsets().into_iter().filter_map(|offset| kernel.word(address.wrapping_add(offset)));
    parts.fold(0, u64::wrapping_add)
}
