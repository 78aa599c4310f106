//! Detects services that have exited or that restart in a loop.
//!
//! A service is a child of init that listens on a non-loopback TCP address. An intentional stop looks the same from
//! outside, so these findings have the confidence `Likely`.

use super::super::{Finding, GuestState};
use super::{Sample, TrendDetector};
use crate::process::Process;
use crate::socket::Socket;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// A listener counts as a service after this time.
const ESTABLISHED_NS: u64 = 5_000_000_000;
const MISSING_NS: u64 = 10_000_000_000;
/// If all services are gone, the guest may be shutting down, for which systemd allows 90 s.
const SHUTDOWN_NS: u64 = 100_000_000_000;
/// A missing service is forgotten after this time.
const EXPIRY_NS: u64 = 600_000_000_000;
/// A restart loop is this many starts within the window, each short-lived and soon after the previous one.
const LOOP_STARTS: usize = 4;
const LOOP_WINDOW_NS: u64 = 60_000_000_000;
const LOOP_LIFETIME_NS: u64 = 15_000_000_000;
const LOOP_DELAY_NS: u64 = 5_000_000_000;
const MAX_TRACKED: usize = 4096;
const SHUTDOWN_PROGRAMS: [&str; 6] = ["systemd-shutdow", "shutdown", "halt", "reboot", "poweroff", "runlevel"];

#[derive(Clone)]
struct Service {
    comm: String,
    pid: u32,
    since_ns: u64,
    last_seen_ns: u64,
}

/// One run of a program: its start time, and when it was last seen.
#[derive(Clone)]
struct ProgramRun {
    pid: u32,
    started_ns: u64,
    last_seen_ns: u64,
}

#[derive(Clone, Default)]
pub(super) struct Services {
    /// Keyed by listening address.
    listening: BTreeMap<String, Service>,
    /// The recent runs of init's children, keyed by command line.
    starts: BTreeMap<String, VecDeque<ProgramRun>>,
}

fn is_shutting_down(state: &GuestState<'_>) -> bool {
    let names = state.thread_group_leaders().iter().map(|task| state.kernel.comm(task));
    !state.is_system_running() || names.into_iter().any(|comm| SHUTDOWN_PROGRAMS.contains(&comm.as_str()))
}

/// Whether there were several service processes, and all are gone. One process may have several addresses.
fn all_are_gone<'a>(services: impl Iterator<Item = &'a Service>, at: u64) -> bool {
    let (mut pids, mut all_gone) = (BTreeSet::new(), true);
    for service in services {
        pids.insert(service.pid);
        all_gone &= at > service.last_seen_ns;
    }
    all_gone && pids.len() > 1
}

impl TrendDetector for Services {
    fn name(&self) -> &'static str {
        "crash"
    }

    fn detect(&mut self, sample: &Sample<'_, '_>, findings: &mut Vec<Finding>) {
        if is_shutting_down(sample.state) {
            *self = Self::default();
            return;
        }
        let kernel = sample.state.kernel;
        let is_child_of_init = |process: &Process| process.ppid == 1 && process.vsz_kib > 0;
        let daemons: Vec<Process> = sample
            .state
            .thread_group_leaders()
            .iter()
            .map(|task| kernel.process(task))
            .filter(is_child_of_init)
            .collect();
        self.find_missing(sample, &daemons, findings);
        self.find_restart_loops(sample, &daemons, findings);
    }
}

impl Services {
    fn find_missing(&mut self, sample: &Sample<'_, '_>, daemons: &[Process], findings: &mut Vec<Finding>) {
        let at = sample.time_ns;
        let is_external = |socket: &&Socket| {
            socket.kind == "tcp" && !socket.local.starts_with("127.") && !socket.local.starts_with("[::1]")
        };
        for socket in sample.state.listening_sockets().filter(is_external) {
            let user = socket.users.iter().find(|user| daemons.iter().any(|process| process.pid == user.pid));
            let Some(user) = user.filter(|_| self.listening.len() < MAX_TRACKED) else { continue };
            let service = self.listening.entry(socket.local.clone()).or_insert_with(|| Service {
                comm: user.comm.clone(),
                pid: user.pid,
                since_ns: at,
                last_seen_ns: at,
            });
            (service.comm, service.pid, service.last_seen_ns) = (user.comm.clone(), user.pid, at);
        }
        self.listening.retain(|_, service| {
            let gone_ns = at.saturating_sub(service.last_seen_ns);
            let was_established = service.last_seen_ns.saturating_sub(service.since_ns) >= ESTABLISHED_NS;
            gone_ns == 0 || was_established && gone_ns < EXPIRY_NS
        });
        let timeout_ns = if all_are_gone(self.listening.values(), at) { SHUTDOWN_NS } else { MISSING_NS };
        for (address, service) in &self.listening {
            if at.saturating_sub(service.last_seen_ns) >= timeout_ns {
                let message = format!("{} no longer listens on {address}", service.comm);
                let pid = Some(service.pid.into());
                findings.push(
                    Finding::new("service-gone", message)
                        .with_process(pid)
                        .suggest_command("dmesg")
                        .with_likely_confidence(),
                );
            }
        }
    }

    /// Only children of init are considered, because other programs, such as compilers, start many short
    /// processes.
    fn find_restart_loops(&mut self, sample: &Sample<'_, '_>, daemons: &[Process], findings: &mut Vec<Finding>) {
        let up_ns = sample.state.kernel.scheduler_clocks("clock").into_iter().max().unwrap_or(0);
        for process in daemons.iter().filter(|process| process.started_ns <= up_ns) {
            if self.starts.len() >= MAX_TRACKED {
                self.starts.clear();
            }
            let starts = self.starts.entry(process.args.clone()).or_default();
            match starts.iter_mut().find(|start| start.pid == process.pid) {
                Some(start) => start.last_seen_ns = up_ns,
                None => starts.push_back(ProgramRun {
                    pid: process.pid,
                    started_ns: process.started_ns,
                    last_seen_ns: up_ns,
                }),
            }
            // Bound the history of a command line that many processes share.
            if starts.len() > 2 * LOOP_STARTS {
                starts.pop_front();
            }
        }
        self.starts.retain(|_, starts| {
            starts.retain(|start| {
                up_ns.saturating_sub(start.started_ns) <= LOOP_WINDOW_NS || start.last_seen_ns == up_ns
            });
            !starts.is_empty()
        });
        for (args, starts) in self.starts.iter().filter(|(_, starts)| starts.len() >= LOOP_STARTS) {
            let is_quick_restart = |(old, new): (&ProgramRun, &ProgramRun)| {
                new.started_ns > old.started_ns
                    && new.started_ns - old.started_ns < LOOP_LIFETIME_NS
                    && old.last_seen_ns < up_ns
                    && new.started_ns.saturating_sub(old.last_seen_ns) < LOOP_DELAY_NS
            };
            if starts.iter().zip(starts.iter().skip(1)).all(is_quick_restart) {
                let message = format!("{args} has started {} times within a minute", starts.len());
                let subject = args.bytes().fold(0u64, |all, byte| all.wrapping_mul(31).wrapping_add(byte.into()));
                findings.push(
                    Finding::new("restart-loop", message)
                        .with_dedup_key(subject)
                        .suggest_command("dmesg")
                        .with_likely_confidence(),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_with_two_addresses_counts_once() {
        let service = |pid, last_seen_ns| Service { comm: "nginx".into(), pid, since_ns: 0, last_seen_ns };
        let is_gone = |services: &[Service]| all_are_gone(services.iter(), 9);
        assert!(
            !is_gone(&[service(7, 1), service(7, 1)]),
            "one nginx process on 0.0.0.0:80 and [::]:80 must count as one service"
        );
        assert!(is_gone(&[service(7, 1), service(8, 1)]));
        assert!(!is_gone(&[service(7, 1), service(8, 9)]));
    }
}
