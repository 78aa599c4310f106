//! Services that end, and such as end again and again: what `mysqld_safe` does, from outside.
//!
//! A service is what the first process looks after and what takes connections from elsewhere. Who ends one on purpose knows
//! that; nobody can tell that from outside, so these findings are likely and no more.

use super::super::{Finding, Sight};
use super::{Follower, Now};
use crate::process::Process;
use crate::socket::Socket;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// Who has taken connections for so long is a service, and one that is gone for so long is missed, nanoseconds.
const KNOWN_NS: u64 = 5_000_000_000;
const MISSED_NS: u64 = 10_000_000_000;
/// Where several are gone at once, the guest may be on its way down, which takes no longer: systemd waits for 90 s.
const DOWN_NS: u64 = 100_000_000_000;
/// One that has not come back by then was not meant to.
const FORGOTTEN_NS: u64 = 600_000_000_000;
/// So many beginnings in so short a time are one fault, if each lasted no longer than this, and the next came so soon.
const STARTS: usize = 4;
const STARTS_NS: u64 = 60_000_000_000;
const SHORT_NS: u64 = 15_000_000_000;
const SOON_NS: u64 = 5_000_000_000;
/// Things that are remembered.
const KNOWN_MAX: usize = 4096;
/// Programs that put an end to everything.
const ENDING: [&str; 6] = ["systemd-shutdow", "shutdown", "halt", "reboot", "poweroff", "runlevel"];

#[derive(Clone)]
struct Service {
    comm: String,
    pid: u32,
    since_ns: u64,
    seen_ns: u64,
}

/// One process of a program: when it began, and when it was seen last.
#[derive(Clone)]
struct Start {
    pid: u32,
    began_ns: u64,
    seen_ns: u64,
}

#[derive(Clone, Default)]
pub(super) struct Services {
    /// By where they take connections.
    listening: BTreeMap<String, Service>,
    /// Of programs that the first process looks after, by their command lines.
    starts: BTreeMap<String, VecDeque<Start>>,
}

fn is_ending(sight: &Sight<'_>) -> bool {
    let names = sight.leaders().iter().map(|task| sight.kernel.comm(task));
    !sight.is_up() || names.into_iter().any(|comm| ENDING.contains(&comm.as_str()))
}

/// Whether there were several services, and none is left. One may take connections at several places.
fn all_are_gone<'a>(services: impl Iterator<Item = &'a Service>, at: u64) -> bool {
    let (mut pids, mut is_all) = (BTreeSet::new(), true);
    for service in services {
        pids.insert(service.pid);
        is_all &= at > service.seen_ns;
    }
    is_all && pids.len() > 1
}

impl Follower for Services {
    fn name(&self) -> &'static str {
        "crash"
    }

    fn look(&mut self, now: &Now<'_, '_>, found: &mut Vec<Finding>) {
        if is_ending(now.sight) {
            *self = Self::default();
            return;
        }
        let kernel = now.sight.kernel;
        let is_kept = |process: &Process| process.ppid == 1 && process.vsz_kib > 0;
        let kept: Vec<Process> =
            now.sight.leaders().iter().map(|task| kernel.process(task)).filter(is_kept).collect();
        self.ended(now, &kept, found);
        self.looping(now, &kept, found);
    }
}

impl Services {
    fn ended(&mut self, now: &Now<'_, '_>, kept: &[Process], found: &mut Vec<Finding>) {
        let at = now.time_ns;
        let is_open = |socket: &&Socket| {
            socket.kind == "tcp" && !socket.local.starts_with("127.") && !socket.local.starts_with("[::1]")
        };
        for socket in now.sight.listening().filter(is_open) {
            let user = socket.users.iter().find(|user| kept.iter().any(|process| process.pid == user.pid));
            let Some(user) = user.filter(|_| self.listening.len() < KNOWN_MAX) else { continue };
            let service = self.listening.entry(socket.local.clone()).or_insert_with(|| Service {
                comm: user.comm.clone(),
                pid: user.pid,
                since_ns: at,
                seen_ns: at,
            });
            (service.comm, service.pid, service.seen_ns) = (user.comm.clone(), user.pid, at);
        }
        self.listening.retain(|_, service| {
            let gone_ns = at.saturating_sub(service.seen_ns);
            let was_known = service.seen_ns.saturating_sub(service.since_ns) >= KNOWN_NS;
            gone_ns == 0 || was_known && gone_ns < FORGOTTEN_NS
        });
        let missed_ns = if all_are_gone(self.listening.values(), at) { DOWN_NS } else { MISSED_NS };
        for (place, service) in &self.listening {
            if at.saturating_sub(service.seen_ns) >= missed_ns {
                let what = format!("{} took connections at {place}, and nobody does any more", service.comm);
                let pid = Some(service.pid.into());
                found.push(Finding::of("service-gone", what).process(pid).closer("dmesg").likely());
            }
        }
    }

    /// Who is begun again and again. What others than the first process begin is their business: a compiler, say.
    fn looping(&mut self, now: &Now<'_, '_>, kept: &[Process], found: &mut Vec<Finding>) {
        let up_ns = now.sight.kernel.clocks("clock").into_iter().max().unwrap_or(0);
        for process in kept.iter().filter(|process| process.started_ns <= up_ns) {
            if self.starts.len() >= KNOWN_MAX {
                self.starts.clear();
            }
            let starts = self.starts.entry(process.args.clone()).or_default();
            match starts.iter_mut().find(|start| start.pid == process.pid) {
                Some(start) => start.seen_ns = up_ns,
                None => {
                    starts.push_back(Start { pid: process.pid, began_ns: process.started_ns, seen_ns: up_ns })
                }
            }
            // Two of a kind that live side by side are no loop.
            if starts.len() > 2 * STARTS {
                starts.pop_front();
            }
        }
        self.starts.retain(|_, starts| {
            starts
                .retain(|start| up_ns.saturating_sub(start.began_ns) <= STARTS_NS || start.seen_ns == up_ns);
            !starts.is_empty()
        });
        for (args, starts) in self.starts.iter().filter(|(_, starts)| starts.len() >= STARTS) {
            let is_next = |(old, new): (&Start, &Start)| {
                new.began_ns > old.began_ns
                    && new.began_ns - old.began_ns < SHORT_NS
                    && old.seen_ns < up_ns
                    && new.began_ns.saturating_sub(old.seen_ns) < SOON_NS
            };
            if starts.iter().zip(starts.iter().skip(1)).all(is_next) {
                let what =
                    format!("{args} has begun {} times within a minute, and does not last", starts.len());
                let subject =
                    args.bytes().fold(0u64, |all, byte| all.wrapping_mul(31).wrapping_add(byte.into()));
                found.push(Finding::of("restart-loop", what).about(subject).closer("dmesg").likely());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_with_two_addresses_is_one_and_is_missed_when_it_is_gone() {
        let service = |pid, seen_ns| Service { comm: "nginx".into(), pid, since_ns: 0, seen_ns };
        let is_gone = |services: &[Service]| all_are_gone(services.iter(), 9);
        assert!(!is_gone(&[service(7, 1), service(7, 1)]), "nginx at 0.0.0.0:80 and [::]:80");
        assert!(is_gone(&[service(7, 1), service(8, 1)]));
        assert!(!is_gone(&[service(7, 1), service(8, 9)]));
    }
}
