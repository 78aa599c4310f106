//! Detects split brain from the replicas' status and from the virtual switch's counters.
//!
//! - *Status.* A host that reports a primary role, with or without a backup, runs the VM in the reported generation
//!   (failover number). No two hosts may ever report a primary role for the same generation.
//! - *Switch.* After a takeover, frames arrive on a new port, and the previous port must stay silent. The per-port
//!   frame counters are polled every few milliseconds to derive the order of senders. The switch also counts how often
//!   the guest's MAC address moves between ports; it must not move more often than the sender changes.
//!
//! Each host is polled by its own thread, because a stopped process does not respond.

use super::hosts::HOST_NAMES;
use pollux_api::ReplicaStatus;
use pollux_demo::processes::status_of;
use pollux_switch::Stats;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const STATUS_INTERVAL: Duration = Duration::from_millis(20);
const SWITCH_POLL_INTERVAL: Duration = Duration::from_millis(4);

#[derive(Clone, Default, Debug)]
struct Observations {
    /// Latest status of each host.
    last_status: BTreeMap<usize, ReplicaStatus>,
    /// Hosts that ran the VM in each generation.
    active_hosts: BTreeMap<u64, BTreeSet<usize>>,
    /// Frames from each port.
    frames: BTreeMap<u64, u64>,
    /// Ports in the order in which they sent frames.
    senders: Vec<u64>,
    /// Number of status responses.
    responses: u64,
}

/// The polling threads. They exit on drop.
pub struct SplitBrainMonitor {
    observations: Arc<Mutex<Observations>>,
    stop_requested: Arc<AtomicBool>,
    stats: Stats,
}

fn lock(observations: &Mutex<Observations>) -> MutexGuard<'_, Observations> {
    observations.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Observations {
    fn record_status(&mut self, host: usize, status: ReplicaStatus) {
        self.responses += 1;
        if status.role.is_primary() {
            self.active_hosts.entry(status.generation).or_default().insert(host);
        }
        self.last_status.insert(host, status);
    }

    fn record_ports(&mut self, ports: impl IntoIterator<Item = (u64, u64)>) {
        let previous_sender = self.senders.last().copied();
        for (id, frames) in ports {
            let has_sent = frames > self.frames.insert(id, frames).unwrap_or(0);
            // The previous sender may have sent frames early in this polling interval.
            if has_sent && previous_sender != Some(id) {
                self.senders.push(id);
            }
        }
    }

    /// Returns the evidence of split brain.
    fn violations(&self, mac_moves: u64) -> Vec<String> {
        let conflicts = self.active_hosts.iter().filter(|(_, hosts)| hosts.len() > 1);
        let mut messages: Vec<_> = conflicts.map(|(g, _)| format!("two hosts ran the VM in generation {g}")).collect();
        let changes = self.senders.len().saturating_sub(1) as u64;
        if mac_moves > changes {
            messages.push(format!(
                "the guest's address moved {mac_moves} times but the sender changed only {changes} \
                 times: two hosts sent frames"
            ));
        }
        if self.senders.iter().collect::<BTreeSet<_>>().len() < self.senders.len() {
            messages.push(format!(
                "a previous primary sent frames again: the switch received frames from ports in the order {:?}",
                self.senders
            ));
        }
        messages
    }
}

impl SplitBrainMonitor {
    /// Starts the polling threads.
    pub fn start(directory: &Path, stats: Stats) -> std::io::Result<Self> {
        let monitor = Self { observations: Arc::default(), stop_requested: Arc::default(), stats: stats.clone() };
        for (host, name) in HOST_NAMES.iter().enumerate() {
            let (observations, stop_requested, directory) =
                (monitor.observations.clone(), monitor.stop_requested.clone(), directory.to_owned());
            std::thread::Builder::new().name(format!("poll-host{host}")).spawn(move || {
                while !stop_requested.load(Ordering::Relaxed) {
                    if let Ok(status) = status_of(&directory, name) {
                        lock(&observations).record_status(host, status);
                    }
                    std::thread::sleep(STATUS_INTERVAL);
                }
            })?;
        }
        let (observations, stop_requested) = (monitor.observations.clone(), monitor.stop_requested.clone());
        std::thread::Builder::new().name("poll-switch".into()).spawn(move || {
            while !stop_requested.load(Ordering::Relaxed) {
                lock(&observations).record_ports(stats.snapshot().ports.iter().map(|port| (port.id, port.frames_in)));
                std::thread::sleep(SWITCH_POLL_INTERVAL);
            }
        })?;
        Ok(monitor)
    }

    /// Returns the number of matched digests that `host` last reported.
    pub fn matched_digests(&self, host: usize) -> u64 {
        lock(&self.observations).last_status.get(&host).map_or(0, |status| status.log.digests_agreed)
    }

    /// Returns the evidence of split brain.
    pub fn violations(&self) -> Vec<String> {
        let (mut observations, snapshot) = (lock(&self.observations), self.stats.snapshot());
        observations.record_ports(snapshot.ports.iter().map(|port| (port.id, port.frames_in)));
        observations.violations(snapshot.gateway.moves)
    }
}

impl Drop for SplitBrainMonitor {
    fn drop(&mut self) {
        self.stop_requested.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use pollux_api::Role::{self, Backup, Claiming, Primary, Unprotected};

    fn status(role: Role, generation: u64) -> ReplicaStatus {
        ReplicaStatus { role, generation, ..ReplicaStatus::default() }
    }

    #[test]
    fn detects_two_primaries_in_one_generation() {
        let mut observations = Observations::default();
        for (host, role, generation) in [(0, Primary, 1), (1, Backup, 1), (1, Claiming, 1), (1, Unprotected, 2)] {
            observations.record_status(host, status(role, generation));
        }
        observations.record_status(0, status(Claiming, 2));
        assert_eq!(observations.violations(0), Vec::<String>::new());
        observations.record_status(0, status(Unprotected, 2));
        assert_eq!(observations.violations(0).len(), 1);
    }

    #[test]
    fn detects_frames_from_old_primary() {
        let mut observations = Observations::default();
        for ports in [[(1, 5), (2, 0)], [(1, 9), (2, 0)], [(1, 9), (2, 4)], [(1, 9), (2, 8)]] {
            observations.record_ports(ports);
        }
        assert_eq!(observations.violations(1), Vec::<String>::new());
        observations.record_ports([(1, 10), (2, 8)]);
        assert_eq!(observations.violations(2).len(), 1);
        assert_eq!(observations.violations(3).len(), 2);
    }

    #[test]
    fn allows_repeated_takeovers() {
        let mut observations = Observations::default();
        // The old and the new port both send within one polling interval.
        for ports in [[(2, 5), (1, 0)], [(2, 9), (1, 1)], [(1, 4), (5, 0)], [(1, 4), (5, 3)]] {
            observations.record_ports(ports);
        }
        assert_eq!(observations.violations(2), Vec::<String>::new());
        assert_eq!(observations.violations(3).len(), 1);
    }
}
