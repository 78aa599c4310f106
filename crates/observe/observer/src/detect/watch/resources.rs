//! Detects CPU starvation, major faults, direct reclaim and dropped connections.
//!
//! Source: Linux, `include/linux/sched.h` (`sched_info`), `include/linux/vm_event_item.h`,
//! `include/uapi/linux/snmp.h`.

use super::super::Finding;
use super::super::sockets::listeners;
use super::{Sample, TrendDetector};
use crate::kernel::Kernel;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::vec::Vec;

/// Rates are measured over this time.
const WINDOW_NS: u64 = 10_000_000_000;
/// The threshold for a listening process's major page faults.
const FAULTS_PER_S: u64 = 30;
/// The threshold for direct reclaim.
const STALLS_PER_S: u64 = 10;
const MAX_SAMPLES: usize = 64;
const MIN_SAMPLE_INTERVAL_NS: u64 = 900_000_000;

/// The kernel's counters at one instant.
#[derive(Clone, Default)]
struct Counters {
    time_ns: u64,
    listen_drops: u64,
    reclaim_stalls: u64,
    /// For each listening process: its run-queue delay in nanoseconds, and its major faults.
    listeners: BTreeMap<u32, (u64, u64)>,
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
    let listener_pids = current.state.server_pids();
    let mut services = BTreeMap::new();
    for task in current.state.thread_group_leaders() {
        let pid = task.read_u64("tgid").unwrap_or(0) as u32;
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
        listeners: services,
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
                    .suggest_command("ps")
                    .with_likely_confidence(),
            );
        }
        let faults = per_s(*faults, *earlier_faults);
        if faults >= FAULTS_PER_S {
            let message = format!("{} has {faults} major page faults a second", name(*pid));
            findings.push(
                Finding::new("major-faults", message)
                    .with_process(Some((*pid).into()))
                    .suggest_command("load")
                    .with_likely_confidence(),
            );
        }
    }
    let stalls = per_s(counters.reclaim_stalls, earlier.reclaim_stalls);
    if stalls >= STALLS_PER_S {
        let message = format!("tasks enter direct reclaim {stalls} times a second");
        findings.push(Finding::new("reclaim", message).suggest_command("load").with_likely_confidence());
    }
    let listen_drops = counters.listen_drops.saturating_sub(earlier.listen_drops);
    if listen_drops > 0 {
        let fullest_socket = listeners(&current.state.view).max_by_key(|socket| socket.received);
        let location =
            fullest_socket.map(|socket| format!("; {} has {} in its accept queue", socket.local, socket.received));
        let message = format!("{listen_drops} connections were dropped within 10 s{}", location.unwrap_or_default());
        findings.push(Finding::new("refused-connections", message).suggest_command("sockets"));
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
