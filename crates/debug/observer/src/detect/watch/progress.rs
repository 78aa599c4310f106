//! Detects CPUs that are stuck with interrupts disabled, and requests that a listening process does not read.

use super::super::Finding;
use super::{Sample, TrendDetector};
use crate::socket::SocketUser;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// An unread request counts as slow after this time.
const SLOW_NS: u64 = 2_000_000_000;

/// `mstatus.SIE`.
const STATUS_SIE: u64 = 2;
/// Values of the pseudo-registers `mode` and `activity` from `inspect_harts`.
const SUPERVISOR: u64 = 1;
const RUNNING: u64 = 0;

#[derive(Clone, Default)]
pub(super) struct Progress {
    /// For each hart with interrupts disabled: its current task, and since when.
    harts: BTreeMap<usize, (u64, u64)>,
    /// For each connection with unread data: the read position, and since when it has not advanced.
    requests: BTreeMap<(String, String), (u32, u64)>,
}

impl TrendDetector for Progress {
    fn name(&self) -> &'static str {
        "hang"
    }

    fn detect(&mut self, sample: &Sample<'_, '_>, findings: &mut Vec<Finding>) {
        self.find_stuck_cpus(sample, findings);
        self.find_unread_requests(sample, findings);
    }
}

impl Progress {
    /// Interrupts are normally disabled only briefly, so repeatedly finding the same task in that state
    /// indicates a lockup.
    fn find_stuck_cpus(&mut self, sample: &Sample<'_, '_>, findings: &mut Vec<Finding>) {
        let kernel = sample.state.kernel;
        for (index, hart) in kernel.view().harts().iter().enumerate() {
            let has_interrupts_off = hart.get("mode") == Some(SUPERVISOR)
                && hart.get("activity") == Some(RUNNING)
                && hart.get("mstatus").is_some_and(|status| status & STATUS_SIE == 0);
            let Some(task) = hart.get("tp").filter(|_| has_interrupts_off) else {
                self.harts.remove(&index);
                continue;
            };
            let known = self.harts.get(&index).filter(|(previous_task, _)| *previous_task == task);
            let since_ns = known.map_or(sample.time_ns, |(_, since)| *since);
            self.harts.insert(index, (task, since_ns));
            let stalled_ns = sample.time_ns.saturating_sub(since_ns);
            if stalled_ns < sample.state.thresholds.hung_ns {
                continue;
            }
            let task = kernel.read_record("task_struct", task);
            let comm = task.as_ref().map(|task| kernel.comm(task)).unwrap_or_default();
            let seconds = stalled_ns / 1_000_000_000;
            let message = format!("CPU {index} has had interrupts disabled for {seconds} s in {comm}");
            let evidence = task.as_ref().map(|task| kernel.stack(task)).unwrap_or_default();
            let pid = task.and_then(|task| task.read_u64("tgid"));
            findings.push(
                Finding::new("stuck-cpu", message)
                    .with_evidence(evidence)
                    .with_process(pid)
                    .with_dedup_key(index as u64),
            );
        }
    }

    fn find_unread_requests(&mut self, sample: &Sample<'_, '_>, findings: &mut Vec<Finding>) {
        let port = |address: &str| address.rsplit(':').next().map(String::from);
        let services: BTreeMap<String, &SocketUser> = sample
            .state
            .listening_sockets()
            .filter_map(|socket| Some((port(&socket.local)?, socket.users.first()?)))
            .collect();
        let mut waiting = BTreeMap::new();
        // For each port: the longest wait, the number of slow connections, and the process.
        let mut longest = BTreeMap::<String, (u64, usize, Option<u64>, String)>::new();
        for socket in sample.state.sockets().iter().filter(|s| s.kind == "tcp" && s.state == "ESTAB") {
            let Some(port) = port(&socket.local) else { continue };
            // A connection that has not been accepted has no owner yet.
            let Some(user) = services.get(&port).map(|server| socket.users.first().unwrap_or(server)) else {
                continue;
            };
            if socket.received == 0 {
                continue;
            }
            let endpoints = (socket.local.clone(), socket.peer.clone());
            let known = self.requests.get(&endpoints).filter(|(read, _)| *read == socket.read);
            let since_ns = known.map_or(sample.time_ns, |(_, since)| *since);
            waiting.insert(endpoints, (socket.read, since_ns));
            let entry = longest.entry(port).or_default();
            let ns = sample.time_ns.saturating_sub(since_ns);
            entry.1 += usize::from(ns >= SLOW_NS);
            if ns >= entry.0 {
                (entry.0, entry.2) = (ns, Some(user.pid.into()));
                entry.3.clone_from(&user.comm);
            }
        }
        self.requests = waiting;
        for (port, (ns, count, pid, comm)) in longest {
            let (seconds, subject) = (ns / 1_000_000_000, port.parse().unwrap_or(0));
            let is_hung = ns >= sample.state.thresholds.hung_ns;
            if ns >= SLOW_NS {
                let kind = if is_hung { "unread-requests" } else { "slow-responses" };
                let message = format!("{comm} at port {port} has not read {count} requests for up to {seconds} s");
                let finding =
                    Finding::new(kind, message).with_process(pid).with_dedup_key(subject).suggest_command("sockets");
                findings.push(if is_hung { finding } else { finding.with_likely_confidence() });
            }
        }
    }
}
