//! What stands still: a processor that does not come back from what it does, and requests that nobody reads.

use super::super::Finding;
use super::{Follower, Now};
use crate::socket::User;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// A request that waits for so long is slow, though not lost, nanoseconds.
const SLOW_NS: u64 = 2_000_000_000;

/// `mstatus.SIE`: the kernel hears interrupts.
const HEARS: u64 = 2;
/// What `inspect_harts` calls the kernel's mode, and a hart that executes.
const SUPERVISOR: u64 = 1;
const RUNS: u64 = 0;

#[derive(Clone, Default)]
pub(super) struct Progress {
    /// By hart: the task that it is at with interrupts off, and since when.
    harts: BTreeMap<usize, (u64, u64)>,
    /// By both ends of a connection: what was read of it when something waited first, and since when.
    requests: BTreeMap<(String, String), (u32, u64)>,
}

impl Follower for Progress {
    fn name(&self) -> &'static str {
        "hang"
    }

    fn look(&mut self, now: &Now<'_, '_>, found: &mut Vec<Finding>) {
        self.harts(now, found);
        self.requests(now, found);
    }
}

impl Progress {
    /// The kernel turns interrupts off for moments. Who is seen so at one task again and again will not turn them on.
    fn harts(&mut self, now: &Now<'_, '_>, found: &mut Vec<Finding>) {
        let kernel = now.sight.kernel;
        for (index, hart) in kernel.look().harts().iter().enumerate() {
            let is_deaf = hart.get("mode") == Some(SUPERVISOR)
                && hart.get("activity") == Some(RUNS)
                && hart.get("mstatus").is_some_and(|status| status & HEARS == 0);
            let Some(task) = hart.get("tp").filter(|_| is_deaf) else {
                self.harts.remove(&index);
                continue;
            };
            let known = self.harts.get(&index).filter(|(then, _)| *then == task);
            let since_ns = known.map_or(now.time_ns, |(_, since)| *since);
            self.harts.insert(index, (task, since_ns));
            let stood_ns = now.time_ns.saturating_sub(since_ns);
            if stood_ns < now.sight.thresholds.hung_ns {
                continue;
            }
            let task = kernel.record("task_struct", task);
            let comm = task.as_ref().map(|task| kernel.comm(task)).unwrap_or_default();
            let seconds = stood_ns / 1_000_000_000;
            let what = format!("processor {index} has heard nothing for {seconds} s, and is at {comm}");
            let evidence = task.as_ref().map(|task| kernel.stack(task)).unwrap_or_default();
            let pid = task.and_then(|task| task.num("tgid"));
            found.push(Finding::of("stuck-processor", what).by(evidence).process(pid).about(index as u64));
        }
    }

    fn requests(&mut self, now: &Now<'_, '_>, found: &mut Vec<Finding>) {
        let port = |address: &str| address.rsplit(':').next().map(String::from);
        let services: BTreeMap<String, &User> = now
            .sight
            .listening()
            .filter_map(|socket| Some((port(&socket.local)?, socket.users.first()?)))
            .collect();
        let mut waiting = BTreeMap::new();
        // The longest of each service, and how many there are.
        let mut longest = BTreeMap::<String, (u64, usize, Option<u64>, String)>::new();
        for socket in now.sight.sockets().iter().filter(|s| s.kind == "tcp" && s.state == "ESTAB") {
            let Some(port) = port(&socket.local) else { continue };
            // Nobody has a connection that was not taken yet.
            let Some(user) = services.get(&port).map(|server| socket.users.first().unwrap_or(server)) else {
                continue;
            };
            if socket.received == 0 {
                continue;
            }
            let ends = (socket.local.clone(), socket.peer.clone());
            let known = self.requests.get(&ends).filter(|(read, _)| *read == socket.read);
            let since_ns = known.map_or(now.time_ns, |(_, since)| *since);
            waiting.insert(ends, (socket.read, since_ns));
            let entry = longest.entry(port).or_default();
            let ns = now.time_ns.saturating_sub(since_ns);
            entry.1 += usize::from(ns >= SLOW_NS);
            if ns >= entry.0 {
                (entry.0, entry.2) = (ns, Some(user.pid.into()));
                entry.3.clone_from(&user.comm);
            }
        }
        self.requests = waiting;
        for (port, (ns, count, pid, comm)) in longest {
            let (seconds, subject) = (ns / 1_000_000_000, port.parse().unwrap_or(0));
            let hangs = ns >= now.sight.thresholds.hung_ns;
            if ns >= SLOW_NS {
                let kind = if hangs { "unanswered" } else { "slow-answers" };
                let what =
                    format!("{comm} at port {port} has not read {count} requests for up to {seconds} s");
                let said = Finding::of(kind, what).process(pid).about(subject).closer("sockets");
                found.push(if hangs { said } else { said.likely() });
            }
        }
    }
}
