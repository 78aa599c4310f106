//! Looks for two replicas that run the VM at once: from what they say of themselves, and from what the switch hears.
//!
//! - *Status.* A host that says `primary` or `solo` runs the VM in the generation that it names. No generation may ever be
//!   named by two hosts, whenever they say so.
//! - *Switch.* The side that takes over is heard on another port. Once it has been, no frame may come from the port before
//!   again: the frame counters of the ports grow in one order (looked at every few milliseconds), and the guest's address moves
//!   no more often than that (counted by the switch with every frame).
//!
//! Invariant: a host is asked in a thread of its own, because one that is stopped does not answer.

use super::hosts::NAMES;
use pollux_api::ReplicaStatus;
use pollux_demo::processes::status_of;
use pollux_switch::Stats;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Between two questions to a side.
const ASK_EVERY: Duration = Duration::from_millis(20);
/// Between two looks at the switch.
const LOOK_EVERY: Duration = Duration::from_millis(4);

/// What has been seen.
#[derive(Clone, Default, Debug)]
struct Sights {
    /// What each host said last.
    last: BTreeMap<usize, ReplicaStatus>,
    /// Who ran in a generation.
    runners: BTreeMap<u64, BTreeSet<usize>>,
    /// Frames from each port.
    frames: BTreeMap<u64, u64>,
    /// Ports in the order in which they were heard.
    speakers: Vec<u64>,
    /// Questions answered.
    answers: u64,
}

/// The watching threads; they end with this value.
pub struct Watch {
    sights: Arc<Mutex<Sights>>,
    over: Arc<AtomicBool>,
    stats: Stats,
}

fn lock(sights: &Mutex<Sights>) -> MutexGuard<'_, Sights> {
    sights.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Sights {
    fn hear(&mut self, host: usize, status: ReplicaStatus) {
        self.answers += 1;
        if status.role.is_running() {
            self.runners.entry(status.generation).or_default().insert(host);
        }
        self.last.insert(host, status);
    }

    fn look(&mut self, ports: impl IntoIterator<Item = (u64, u64)>) {
        let before = self.speakers.last().copied();
        for (id, frames) in ports {
            let is_heard = frames > self.frames.insert(id, frames).unwrap_or(0);
            // Who spoke before may have done so until just now.
            if is_heard && before != Some(id) {
                self.speakers.push(id);
            }
        }
    }

    /// What shows that two ran at once.
    fn faults(&self, moves: u64) -> Vec<String> {
        let two = self.runners.iter().filter(|(_, hosts)| hosts.len() > 1);
        let mut faults: Vec<_> =
            two.map(|(g, _)| format!("two hosts say that they run in generation {g}")).collect();
        let changes = self.speakers.len().saturating_sub(1) as u64;
        if moves > changes {
            faults.push(format!(
                "the guest's address moved {moves} times, and {changes} times to another host for good: two sent frames"
            ));
        }
        if self.speakers.iter().collect::<BTreeSet<_>>().len() < self.speakers.len() {
            faults.push(format!("the switch heard the ports in the order {:?}", self.speakers));
        }
        faults
    }
}

impl Watch {
    /// Starts to look.
    pub fn start(directory: &Path, stats: Stats) -> std::io::Result<Self> {
        let watch = Self { sights: Arc::default(), over: Arc::default(), stats: stats.clone() };
        for (host, name) in NAMES.iter().enumerate() {
            let (sights, over, directory) = (watch.sights.clone(), watch.over.clone(), directory.to_owned());
            std::thread::Builder::new().name(format!("watch{host}")).spawn(move || {
                while !over.load(Ordering::Relaxed) {
                    if let Ok(status) = status_of(&directory, name) {
                        lock(&sights).hear(host, status);
                    }
                    std::thread::sleep(ASK_EVERY);
                }
            })?;
        }
        let (sights, over) = (watch.sights.clone(), watch.over.clone());
        std::thread::Builder::new().name("watch-switch".into()).spawn(move || {
            while !over.load(Ordering::Relaxed) {
                lock(&sights).look(stats.snapshot().ports.iter().map(|port| (port.id, port.frames_in)));
                std::thread::sleep(LOOK_EVERY);
            }
        })?;
        Ok(watch)
    }

    /// Digests that a host has found equal, as it said last.
    pub fn digests(&self, host: usize) -> u64 {
        lock(&self.sights).last.get(&host).map_or(0, |status| status.log.digests_agreed)
    }

    /// What shows that two ran at once.
    pub fn faults(&self) -> Vec<String> {
        let (mut sights, snapshot) = (lock(&self.sights), self.stats.snapshot());
        sights.look(snapshot.ports.iter().map(|port| (port.id, port.frames_in)));
        sights.faults(snapshot.gateway.moves)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use pollux_api::Role::{self, Backup, Claiming, Primary, Solo};

    fn says(role: Role, generation: u64) -> ReplicaStatus {
        ReplicaStatus { role, generation, ..ReplicaStatus::default() }
    }

    #[test]
    fn two_that_run_in_one_generation_are_two_at_once_and_a_takeover_is_not() {
        let mut sights = Sights::default();
        for (side, role, generation) in [(0, Primary, 1), (1, Backup, 1), (1, Claiming, 1), (1, Solo, 2)] {
            sights.hear(side, says(role, generation));
        }
        sights.hear(0, says(Claiming, 2));
        assert_eq!(sights.faults(0), Vec::<String>::new());
        sights.hear(0, says(Solo, 2));
        assert_eq!(sights.faults(0).len(), 1);
    }

    #[test]
    fn a_port_that_is_heard_after_the_other_has_taken_over_is_two_at_once() {
        let mut sights = Sights::default();
        for ports in [[(1, 5), (2, 0)], [(1, 9), (2, 0)], [(1, 9), (2, 4)], [(1, 9), (2, 8)]] {
            sights.look(ports);
        }
        assert_eq!(sights.faults(1), Vec::<String>::new());
        sights.look([(1, 10), (2, 8)]);
        assert_eq!(sights.faults(2).len(), 1);
        assert_eq!(sights.faults(3).len(), 2);
    }

    #[test]
    fn a_vm_that_moves_on_and_on_is_no_fault_as_long_as_nobody_speaks_again() {
        let mut sights = Sights::default();
        // The second port speaks before the look is over at which the first is heard for the last time.
        for ports in [[(2, 5), (1, 0)], [(2, 9), (1, 1)], [(1, 4), (5, 0)], [(1, 4), (5, 3)]] {
            sights.look(ports);
        }
        assert_eq!(sights.faults(2), Vec::<String>::new());
        assert_eq!(sights.faults(3).len(), 1);
    }
}
