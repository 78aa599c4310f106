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
/// The threshold for a listening process's major page faults.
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
    listen_drops: u64,
    reclaim_stalls: u64,
    free_kib: u64,
    /// For each listening process: its run-queue delay in nanoseconds, and its major faults.
    listeners: BTreeMap<u32, (u64, u64)>,
    /// For each process: its resident memory in KiB.
    rss_kib: BTreeMap<u32, u64>,
}

#[derive(Clone, Default)]
pub(super) struct Resources {
    samples: VecDeque<Counters>,
}

impl TrendDetector for Resources {
    fn name(&self) -> &'static str {
        "performance"
    }

    fn detect(&mut self, current: &Sample<'_, '_>, findings: &mut Vec<Finding>) {
        let counters = counters(current);
        let since = |ns: u64| {
            let earlier = |sample: &&Counters| counters.time_ns.saturating_sub(sample.time_ns) >= ns;
            self.samples.iter().rev().find(earlier)
        };
        if let Some(earlier) = since(WINDOW_NS) {
            check_rates(current, earlier, &counters, findings);
        }
        if let Some(earlier) = since(GROWTH_WINDOW_NS) {
            check_memory_growth(current, &self.samples, earlier, &counters, findings);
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

fn counters(current: &Sample<'_, '_>) -> Counters {
    let kernel = current.state.kernel;
    let (listener_pids, system) = (current.state.server_pids(), kernel.system());
    let (mut services, mut memory) = (BTreeMap::new(), BTreeMap::new());
    for task in current.state.thread_group_leaders() {
        let pid = task.read_u64("tgid").unwrap_or(0) as u32;
        if let Some(mm) = task.follow("mm", "mm_struct") {
            memory.insert(pid, kernel.resident_pages(&mm).saturating_mul(PAGE_BYTES / 1024));
        }
        if listener_pids.contains(&pid) {
            let threads = kernel.threads(task);
            let sum_over_threads =
                |path| threads.iter().filter_map(|task| task.read_u64(path)).fold(0, u64::saturating_add);
            services.insert(pid, (sum_over_threads("sched_info.run_delay"), sum_over_threads("maj_flt")));
        }
    }
    let listen_drops = ["LINUX_MIB_LISTENOVERFLOWS", "LINUX_MIB_LISTENDROPS"].map(|name| snmp_counter(kernel, name));
    Counters {
        time_ns: current.time_ns,
        listen_drops: listen_drops.into_iter().flatten().max().unwrap_or(0),
        reclaim_stalls: ["ALLOCSTALL_DMA32", "ALLOCSTALL_NORMAL", "ALLOCSTALL_MOVABLE"]
            .map(|name| vm_event(kernel, name).unwrap_or(0))
            .into_iter()
            .fold(0, u64::saturating_add),
        free_kib: system.free_kib.saturating_add(system.files_kib),
        listeners: services,
        rss_kib: memory,
    }
}

fn check_rates(current: &Sample<'_, '_>, earlier: &Counters, counters: &Counters, findings: &mut Vec<Finding>) {
    let span_ns = (counters.time_ns - earlier.time_ns).max(1);
    let per_s = |new: u64, old: u64| (u128::from(new.saturating_sub(old)) * 1_000_000_000 / u128::from(span_ns)) as u64;
    let kernel = current.state.kernel;
    let name = |pid: u32| current.state.process(pid).map(|task| kernel.comm(task)).unwrap_or_default();
    for (pid, (waited, faults)) in &counters.listeners {
        let Some((earlier_waited, earlier_faults)) = earlier.listeners.get(pid) else { continue };
        let percent = per_s(*waited, *earlier_waited) / 10_000_000;
        if percent >= current.state.thresholds.pressure.into() {
            let message = format!("{} has waited for a CPU for {percent}% of the last 10 s", name(*pid));
            findings.push(
                Finding::new("cpu-starvation", message)
                    .with_process(Some((*pid).into()))
                    .suggest_command("top")
                    .with_likely_confidence(),
            );
        }
        let faults = per_s(*faults, *earlier_faults);
        if faults >= FAULTS_PER_S {
            let message = format!("{} has {faults} major page faults a second", name(*pid));
            findings.push(
                Finding::new("major-faults", message)
                    .with_process(Some((*pid).into()))
                    .suggest_command("top")
                    .with_likely_confidence(),
            );
        }
    }
    let stalls = per_s(counters.reclaim_stalls, earlier.reclaim_stalls);
    if stalls >= STALLS_PER_S {
        let message = format!("tasks enter direct reclaim {stalls} times a second");
        findings.push(Finding::new("reclaim", message).suggest_command("top").with_likely_confidence());
    }
    let listen_drops = counters.listen_drops.saturating_sub(earlier.listen_drops);
    if listen_drops > 0 {
        let fullest_socket = current.state.listening_sockets().max_by_key(|socket| socket.received);
        let location =
            fullest_socket.map(|socket| format!("; {} has {} in its accept queue", socket.local, socket.received));
        let message = format!("{listen_drops} connections were dropped within 10 s{}", location.unwrap_or_default());
        findings.push(Finding::new("refused-connections", message).suggest_command("sockets"));
    }
}

/// Reports processes that grow steadily while free memory is low.
fn check_memory_growth(
    current: &Sample<'_, '_>,
    samples: &VecDeque<Counters>,
    earlier: &Counters,
    counters: &Counters,
    findings: &mut Vec<Finding>,
) {
    let kernel = current.state.kernel;
    let (total_kib, span_s) = (kernel.system().memory_kib, (counters.time_ns - earlier.time_ns) / 1_000_000_000);
    if counters.free_kib.saturating_mul(100) > total_kib.saturating_mul(LOW_MEMORY_PERCENT) {
        return;
    }
    for (pid, kib) in &counters.rss_kib {
        let Some(earlier_kib) = earlier.rss_kib.get(pid).filter(|earlier| **earlier < *kib) else { continue };
        let rate = (kib - earlier_kib) / span_s.max(1);
        let later = samples.iter().filter(|sample| sample.time_ns >= earlier.time_ns);
        let sizes: Vec<u64> = later.filter_map(|sample| sample.rss_kib.get(pid).copied()).collect();
        let remaining_s = counters.free_kib.checked_div(rate).unwrap_or(u64::MAX);
        if sizes.is_sorted() && remaining_s < EXHAUSTION_S {
            let comm = current.state.process(*pid).map(|task| kernel.comm(task)).unwrap_or_default();
            let message = format!("{comm} grows by {rate} KiB a second; memory will run out in {remaining_s} s");
            findings.push(
                Finding::new("memory-growth", message)
                    .with_process(Some((*pid).into()))
                    .suggest_command("top")
                    .with_likely_confidence(),
            );
        }
    }
}

/// Returns a counter of `/proc/vmstat`.
fn vm_event(kernel: &Kernel<'_>, name: &'static str) -> Option<u64> {
    let index = kernel.enumerator("vm_event_item", name)?;
    let location = kernel.field("vm_event_state", "event")?.element(index)?;
    let states = kernel.symbol("vm_event_states")?.wrapping_add(location.offset.into());
    Some(sum_per_cpu(kernel, states))
}

/// Returns a `LINUX_MIB_*` counter of the initial network namespace.
fn snmp_counter(kernel: &Kernel<'_>, name: &'static str) -> Option<u64> {
    let index = kernel.enumerator("", name)?;
    let net = kernel.symbol("init_net")?;
    let table = kernel.read_field_u64("net", net, "mib.net_statistics")?;
    let location = kernel.field("linux_mib", "mibs")?.element(index)?;
    Some(sum_per_cpu(kernel, table.wrapping_add(location.offset.into())))
}

fn sum_per_cpu(kernel: &Kernel<'_>, address: u64) -> u64 {
    let parts = kernel.per_cpu_offsets().into_iter().filter_map(|offset| kernel.read_u64(address.wrapping_add(offset)));
    parts.fold(0, u64::wrapping_add)
}
