//! The simulated operator. It starts the VM on two hosts and retries after a failure or timeout.
//!
//! With spare hosts it also adds a backup to the running VM (a *join*) whenever it has too few, turns idle hosts into
//! waiting backups, and restarts the VM from its disk after a shutdown or the loss of all replicas.
//!
//! The cluster daemon has its own simulation in `pollux-cluster`.

use crate::check::Failure;
use crate::check::rules::SURVIVES_TWO_CRASHES;
use crate::fault::{HOST_NAMES, HostId, peer_of};
use crate::host::Host;
use crate::image::Image;
use crate::pairing::{Listener, PrimarySession};
use crate::plan::{MS, Pair};
use crate::simulation::{SimEvent, Simulation};
use pollux_replication::Event;

const RECONCILE_INTERVAL_NS: u64 = 20 * MS;
/// Time allowed for the transfer to a joining backup. Catching up may take the same time again.
const JOIN_TIMEOUT_NS: u64 = 800 * MS;
/// Probability per reconciliation, in permille, of replacing the backup.
const REPLACE_PERMILLE: u64 = 30;
/// Time after which a VM that has not started counts as a failure. Exceeds all startup deadlines.
const START_TIMEOUT_NS: u64 = 1_000_000 * MS;

impl Simulation {
    /// Reconciles all hosts and schedules the next pass.
    pub(crate) fn reconcile(&mut self) -> Result<(), Failure> {
        let has_spares = self.plan.has_spares();
        if self.started_ns.is_some() && !has_spares {
            return Ok(());
        }
        if self.started_ns.is_none() && self.now > START_TIMEOUT_NS {
            return Err(Failure("the VM starts after the faults stop", "the VM never started".into()));
        }
        self.schedule(self.now + RECONCILE_INTERVAL_NS, SimEvent::Operator);
        for host in 0..self.hosts.len() {
            let timeout_ns = self.plan.start_timeout_ns;
            // A join times out sooner, so that the next host can be tried.
            let is_overdue = |session: &PrimarySession| {
                let timeout_ns = if session.is_join() { timeout_ns.min(JOIN_TIMEOUT_NS) } else { timeout_ns };
                self.now - session.started_ns > timeout_ns
            };
            if self.hosts[host].primary_session.as_ref().is_some_and(is_overdue) {
                self.cancel_pairing(host);
            }
            if has_spares && self.started_ns.is_some() {
                self.reconcile_host(host);
            }
        }
        let is_active = |host: &Host| host.replicator.is_some() || host.primary_session.is_some();
        if !self.hosts.iter().any(is_active) {
            if self.started_ns.is_some() && self.plan.has_only_double_crashes() {
                return Err(Failure(SURVIVES_TWO_CRASHES, "no replica is left".into()));
            }
            self.check_survival()?;
            self.start_vm();
        }
        Ok(())
    }

    /// Starts a waiting backup on an idle host, or tries the next host as the backup of a VM that has too few.
    fn reconcile_host(&mut self, host: HostId) {
        let host_state = &self.hosts[host];
        let is_stuck = |listener: &Listener| listener.is_busy_since(self.now.saturating_sub(2 * JOIN_TIMEOUT_NS));
        let is_free = !host_state.has_process() || host_state.listener.as_ref().is_some_and(is_stuck);
        if is_free && self.now >= host_state.down_until_ns {
            self.start_waiting_backup(host);
        } else if host_state.primary_session.is_some() {
            // One handshake at a time.
        } else if host_state.is_protected() && host_state.backups().len() > self.plan.backups {
            self.deliver_event(host, Event::RemoveBackup(peer_of(host_state.backups()[0])));
        } else if host_state.is_protected() && host_state.backups().len() >= self.plan.backups {
            self.maybe_replace_backup(host);
        } else if host_state.is_unprotected() || host_state.is_protected() {
            match host_state.replicator.as_ref().and_then(|replicator| replicator.join_backlog_bytes()) {
                None => {
                    self.last_candidate = (self.last_candidate + 1) % self.hosts.len();
                    if self.last_candidate != host && !host_state.backups().contains(&self.last_candidate) {
                        self.join_started_ns = self.now;
                        self.begin_join(host, self.last_candidate);
                    }
                }
                // The joining backup has its machine but is not catching up.
                Some(_) if self.now - self.join_started_ns > 2 * JOIN_TIMEOUT_NS => self.cancel_join(host),
                Some(_) => {}
            }
        }
    }

    /// Occasionally adds a further backup. The oldest one is dismissed once that has joined.
    fn maybe_replace_backup(&mut self, host: HostId) {
        let hosts = self.hosts.len() as u64;
        let host_state = &mut self.hosts[host];
        let backups = host_state.backups();
        let is_joining =
            host_state.replicator.as_ref().is_some_and(|replicator| replicator.join_backlog_bytes().is_some());
        if is_joining && self.now - self.join_started_ns > 2 * JOIN_TIMEOUT_NS {
            return self.cancel_join(host);
        }
        let to = host_state.random.below(hosts) as HostId;
        if !is_joining
            && host_state.random.chance(REPLACE_PERMILLE)
            && to != host
            && !backups.contains(&to)
            && !self.plan.has_only_double_crashes()
            && !self.plan.has_only_exchanges()
        {
            self.join_started_ns = self.now;
            self.begin_join(host, to);
        }
    }

    /// Starts a process that waits to become a backup.
    fn start_waiting_backup(&mut self, host: HostId) {
        self.spawn_process(host);
        self.hosts[host].listener = Some(Listener::default());
    }

    /// Starts the VM when no replica is left.
    fn start_vm(&mut self) {
        let pair = self.next_pair();
        let hosts = [pair.primary, pair.backup];
        if hosts.iter().any(|host| self.now < self.hosts[*host].down_until_ns) {
            return;
        }
        if !self.store.may_start() {
            // The store still names a primary, which crashed or could not report its exit. The operator has verified
            // that the VM is not running.
            self.timeline.log(self.now, "operator", format_args!("removes the VM from the store"));
            self.store.clear();
            self.checks.reset_generations();
            self.vm_running = false;
        }
        if !self.plan.shared_disk {
            let image = Image::new(self.images[self.last_primary].bytes.clone());
            for host in hosts.iter() {
                self.images[*host].clone_from(&image);
            }
        }
        // Use a new process: the waiting one may still be serving a primary that lost power.
        self.start_waiting_backup(pair.backup);
        self.start_on(pair);
    }

    /// Starts the VM concurrently on an idle host, which gets no responses from the store for `replies_lost_ns`.
    pub(crate) fn start_concurrently(&mut self, host: HostId, replies_lost_ns: u64) {
        let backup = self.plan.pair.backup;
        if self.started_ns.is_none() && !self.hosts[host].has_process() {
            if !self.plan.shared_disk {
                self.images[host] = Image::new(self.images[backup].bytes.clone());
            }
            self.start_on(Pair { primary: host, backup });
            self.store.cut_until_ns[host] = (self.now + replies_lost_ns, true);
        }
    }

    /// Starts the VM on the given pair, like `pollux run`.
    fn start_on(&mut self, Pair { primary, backup }: Pair) {
        self.spawn_process(primary);
        let Some((generation, predecessor)) = self.store.find_free_generation(self.now, primary) else {
            self.timeline.log(self.now, HOST_NAMES[primary], format_args!("cannot confirm that the VM is not running"));
            return;
        };
        let initial = self.process_config.machine();
        self.checks.outputs.handle_boot(primary, initial.trace());
        self.checks.digests.inherit_digests(primary, primary, 0);
        let name = self.hosts[primary].process_id(primary).name();
        self.hosts[primary].known_holders.insert(generation.0, name);
        let line = format_args!("starts the VM in generation {generation}, with {}", HOST_NAMES[backup]);
        self.timeline.log(self.now, HOST_NAMES[primary], line);
        self.begin_start((primary, backup), (generation, predecessor), initial);
    }

    /// Returns the hosts for the next start: the planned pair at first, then other hosts.
    fn next_pair(&self) -> Pair {
        if self.started_ns.is_none() {
            return self.plan.pair;
        }
        let hosts = self.hosts.len();
        let primary = (self.last_primary + 1) % hosts;
        Pair { primary, backup: (primary + 1) % hosts }
    }
}
