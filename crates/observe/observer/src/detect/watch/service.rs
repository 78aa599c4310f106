//! Detects services that have exited or that restart in a loop.
//!
//! A service is a process that listens on a TCP port which other hosts can know and reach, whichever process has started
//! it. An intentional stop looks the same from outside, so these findings have the confidence `Likely`.

use super::super::Finding;
use super::super::sockets::{EPHEMERAL_PORTS, listeners, local_port};
use super::SECOND_NS;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_view::{GuestView, Process, Program, Socket};

/// A listener counts as a service after this time.
const ESTABLISHED_NS: u64 = 5 * SECOND_NS;
const MISSING_NS: u64 = 10 * SECOND_NS;
/// If the last process with a terminal has exited too, the guest may be shutting down, for which systemd allows 90 s.
const SHUTDOWN_NS: u64 = 100 * SECOND_NS;
/// A missing service is forgotten after this time.
const EXPIRY_NS: u64 = 600 * SECOND_NS;
/// A restart loop is this many starts, each at most [`LOOP_PERIOD_NS`] after the previous one.
const LOOP_STARTS: usize = 4;
const LOOP_PERIOD_NS: u64 = 15 * SECOND_NS;
/// A program without a port that starts later than this after its exit may be a periodic job.
const LOOP_DELAY_NS: u64 = 5 * SECOND_NS;
const MAX_TRACKED: usize = 4096;

/// What stays the same when a service restarts.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Identity {
    Port(u16),
    /// The command line of a daemon of init that has no port.
    Command(String),
}

#[derive(Clone, Default)]
struct Service {
    process: Process,
    first_seen_ns: u64,
    last_seen_ns: u64,
    /// Some process had a terminal when the service was last seen.
    had_terminal: bool,
    /// An earlier observer has seen it as a service.
    is_inherited: bool,
    /// The process ID and the time of each of the last starts in quick succession.
    starts: VecDeque<(u32, u64)>,
}

#[derive(Clone, Default)]
pub(super) struct Services(BTreeMap<Identity, Service>);

/// Returns the oldest process of each service. The workers of a server share its socket, and may be short-lived.
fn running_services(view: &GuestView) -> BTreeMap<Identity, &Process> {
    let programs: BTreeMap<u32, &Program> = view.programs.iter().map(|it| (it.process.pid, it)).collect();
    let is_public = |socket: &&Socket| {
        !socket.local.starts_with("127.")
            && !socket.local.starts_with("[::1]")
            && !EPHEMERAL_PORTS.contains(&local_port(socket))
    };
    let mut candidates = Vec::new();
    let mut others = programs.clone();
    for socket in listeners(view).filter(is_public) {
        for program in socket.users.iter().filter_map(|user| programs.get(&user.pid)) {
            candidates.push((Identity::Port(local_port(socket)), &program.process));
            others.remove(&program.process.pid);
        }
    }
    // Init starts a daemon in a new session, which an orphan does not lead. If init is a server, its children are workers.
    if let Some(init) = others.get(&1) {
        let is_daemon =
            |it: &&&Program| it.process.ppid == 1 && it.process.stat.contains('s') && it.executable != init.executable;
        candidates.extend(
            others.values().filter(is_daemon).map(|it| (Identity::Command(it.process.args.clone()), &it.process)),
        );
    }
    candidates.sort_by_key(|(_, process)| (process.started_ns, process.pid));
    let mut services = BTreeMap::new();
    for (identity, process) in candidates {
        services.entry(identity).or_insert(process);
    }
    services
}

impl Services {
    /// Takes over the services that an earlier observer has seen, as if they had listened until now.
    pub(super) fn inherit(&mut self, ports: &[u16], time_ns: u64) {
        for port in ports {
            let process = Process { comm: "the service".into(), ..Process::default() };
            let service = Service { process, last_seen_ns: time_ns, is_inherited: true, ..Service::default() };
            self.0.insert(Identity::Port(*port), service);
        }
    }

    /// Returns the ports whose loss is a finding.
    pub(super) fn ports(&self) -> Vec<u16> {
        let port = |(identity, service): (&Identity, &Service)| match identity {
            Identity::Port(port) if service.is_established() => Some(*port),
            _ => None,
        };
        self.0.iter().filter_map(port).collect()
    }

    pub(super) fn detect(&mut self, view: &GuestView, time_ns: u64, findings: &mut Vec<Finding>) {
        let since = |ns| time_ns.saturating_sub(ns);
        let has_terminal = view.programs.iter().any(|it| it.process.tty.is_some());
        self.0.retain(|identity, service| match identity {
            Identity::Port(_) => since(service.last_seen_ns) < EXPIRY_NS,
            Identity::Command(_) => since(service.last_seen_ns) < LOOP_DELAY_NS,
        });
        for (identity, process) in running_services(view) {
            if self.0.len() < MAX_TRACKED || self.0.contains_key(&identity) {
                let service = self.0.entry(identity).or_default();
                service.update(process, time_ns);
                service.had_terminal = has_terminal;
            }
        }
        for (identity, service @ Service { process, starts, .. }) in &self.0 {
            let (name, subject) = match identity {
                Identity::Port(port) => (format!("{} at port {port}", process.comm), (*port).into()),
                Identity::Command(args) => {
                    // The role `read` sees the message, and the arguments may be secret.
                    (
                        process.comm.clone(),
                        args.bytes().fold(0u64, |all, byte| all.wrapping_mul(31).wrapping_add(byte.into())),
                    )
                }
            };
            let timeout_ns = if service.had_terminal && !has_terminal { SHUTDOWN_NS } else { MISSING_NS };
            let finding = if starts.get(LOOP_STARTS - 1).is_some_and(|(_, at)| since(*at) < LOOP_PERIOD_NS) {
                let evidence =
                    starts.iter().map(|(pid, at)| format!("process {pid} appeared {} s ago", since(*at) / SECOND_NS));
                Finding::new("restart-loop", format!("{name} has started {LOOP_STARTS} times within a minute"))
                    .with_evidence(evidence.collect())
            } else if service.is_established() && since(service.last_seen_ns) >= timeout_ns {
                let pid = Some(process.pid.into()).filter(|pid| *pid != 0);
                Finding::new("service-gone", format!("{name} no longer listens")).with_process(pid)
            } else {
                continue;
            };
            findings.push(finding.with_dedup_key(subject).suggest_command("dmesg").with_likely_confidence());
        }
    }
}

impl Service {
    fn is_established(&self) -> bool {
        self.is_inherited || self.last_seen_ns.saturating_sub(self.first_seen_ns) >= ESTABLISHED_NS
    }

    /// Records that `process` provides the service now.
    fn update(&mut self, process: &Process, time_ns: u64) {
        if (process.pid, process.started_ns) != (self.process.pid, self.process.started_ns) {
            if self.starts.back().is_none_or(|(_, at)| time_ns.saturating_sub(*at) >= LOOP_PERIOD_NS) {
                self.starts.clear();
            }
            if self.process.pid == 0 || time_ns.saturating_sub(self.last_seen_ns) >= MISSING_NS {
                self.first_seen_ns = time_ns;
            }
            if self.starts.len() == LOOP_STARTS {
                self.starts.pop_front();
            }
            self.starts.push_back((process.pid, time_ns));
        }
        self.process = process.clone();
        self.last_seen_ns = time_ns;
    }
}
