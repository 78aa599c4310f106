//! Who wants the VM to run, and looks after it now and then: starts it on two hosts, tries again if that has failed, and is
//! not patient for ever. In a deployment with spare hosts also: whenever the VM has no backup, the next host that waits is
//! to become one; a process that has ended waits again as a backup; and a VM that has ended, or whose hosts have all died,
//! is started again from what the disk holds.
//!
//! So it does what `pollux run`, `pollux backup --stay`, `--backup A,B,C` and a person do. Not here: `pollux host`
//! (`pollux-cluster` has a simulation of its own).

use crate::check::Broken;
use crate::fault::{HostId, NAMES};
use crate::host::Host;
use crate::image::Image;
use crate::pairing::{Door, Meeting};
use crate::plan::{MS, Pair};
use crate::world::{Happening, World};
use pollux_replica::Event;

/// How often it looks.
const LOOK_NS: u64 = 20 * MS;
/// How long a backup that is added may take until it has its machine; as long again it may take to catch up.
const JOIN_NS_MAX: u64 = 800 * MS;
/// How often, in a thousand looks, a backup is to be replaced by another one.
const REPLACE_PERMILLE: u64 = 30;
/// A VM that cannot be started for so long, longer than any deadline of a start, never will be.
const START_NS_MAX: u64 = 1_000_000 * MS;

impl World {
    /// Looks after the VM, and looks again a little later.
    pub(crate) fn look_after(&mut self) -> Result<(), Broken> {
        let is_kept_up = self.plan.is_kept_up();
        if self.began_ns.is_some() && !is_kept_up {
            return Ok(());
        }
        if self.began_ns.is_none() && self.now > START_NS_MAX {
            return Err(Broken("the VM can be started once nothing is wrong", "it never was".into()));
        }
        self.schedule(self.now + LOOK_NS, Happening::Operator);
        for host in 0..self.hosts.len() {
            let patience_ns = self.plan.patience_ns;
            // Whoever adds a backup tries the next one soon.
            let waits_long = |meeting: &Meeting| {
                let patience_ns = if meeting.runs() { patience_ns.min(JOIN_NS_MAX) } else { patience_ns };
                self.now - meeting.begun_ns > patience_ns
            };
            if self.hosts[host].meeting.as_ref().is_some_and(waits_long) {
                self.stop_meeting(host);
            }
            if is_kept_up && self.began_ns.is_some() {
                self.give_work(host);
            }
        }
        let is_there = |host: &Host| host.node.is_some() || host.meeting.is_some();
        if !self.hosts.iter().any(is_there) {
            self.start_vm();
        }
        Ok(())
    }

    /// A host on which nothing runs waits for a primary; a VM without a backup meets the next host that may wait.
    fn give_work(&mut self, host: HostId) {
        let state = &self.hosts[host];
        let is_stuck = |door: &Door| door.is_taken_since(self.now.saturating_sub(2 * JOIN_NS_MAX));
        let is_free = !state.is_in_use() || state.door.as_ref().is_some_and(is_stuck);
        if is_free && self.now >= state.down_until_ns {
            self.wait_for_primary(host);
        } else if state.is_protected() && state.meeting.is_none() {
            self.replace_backup(host);
        } else if state.is_alone() && state.meeting.is_none() {
            match state.node.as_ref().and_then(|node| node.joiner_log_bytes()) {
                None => {
                    self.tried = (self.tried + 1) % self.hosts.len();
                    if self.tried != host {
                        self.joins_since_ns = self.now;
                        self.begin_join(host, self.tried);
                    }
                }
                // It has its machine, and does not catch up.
                Some(_) if self.now - self.joins_since_ns > 2 * JOIN_NS_MAX => self.cancel_join(host),
                Some(_) => {}
            }
        }
    }

    /// Now and then another host is to have the backup: it joins while the old one stays.
    fn replace_backup(&mut self, host: HostId) {
        let hosts = self.hosts.len() as u64;
        let state = &mut self.hosts[host];
        if state.node.as_ref().is_some_and(|node| node.joiner_waits()) {
            return self.tell(host, Event::MakeRoom);
        }
        let joins = state.node.as_ref().is_some_and(|node| node.joiner_log_bytes().is_some());
        if joins && self.now - self.joins_since_ns > 2 * JOIN_NS_MAX {
            return self.cancel_join(host);
        }
        let to = state.random.below(hosts) as HostId;
        if !joins && state.random.chance(REPLACE_PERMILLE) && to != host && state.peer != Some(to) {
            self.joins_since_ns = self.now;
            self.begin_join(host, to);
        }
    }

    /// `pollux backup` on a host.
    fn wait_for_primary(&mut self, host: HostId) {
        self.open_process(host);
        self.hosts[host].door = Some(Door::default());
    }

    /// Nothing of the VM is left anywhere: starts it.
    fn start_vm(&mut self) {
        let pair = self.next_pair();
        let hosts = [pair.primary, pair.backup];
        if hosts.iter().any(|host| self.now < self.hosts[*host].down_until_ns) {
            return;
        }
        if !self.storage.may_start() {
            // Whoever held it has died, or could not say that it has ended. Somebody has seen that it runs nowhere.
            self.timeline.say(self.now, "operator", format_args!("has the arbiter forget the VM"));
            self.storage.forget();
            self.checks.forget_generations();
            self.runs = false;
        }
        if !self.plan.shared_disk {
            let image = Image::new(self.images[self.last_live].bytes.clone());
            hosts.iter().for_each(|host| self.images[*host].clone_from(&image));
        }
        // One that waits may still be busy with a primary that has lost its power.
        self.wait_for_primary(pair.backup);
        self.start_on(pair);
    }

    /// Somebody else starts the VM at the same time, on a host on which nothing runs, and which hears nothing of the arbiter
    /// for so long.
    pub(crate) fn start_too(&mut self, host: HostId, unheard_ns: u64) {
        let backup = self.plan.pair.backup;
        if self.began_ns.is_none() && !self.hosts[host].is_in_use() {
            if !self.plan.shared_disk {
                self.images[host] = Image::new(self.images[backup].bytes.clone());
            }
            self.start_on(Pair { primary: host, backup });
            self.storage.cut_until_ns[host] = (self.now + unheard_ns, true);
        }
    }

    /// `pollux run` on a host, with that backup.
    fn start_on(&mut self, Pair { primary, backup }: Pair) {
        self.open_process(primary);
        let Some((generation, after)) = self.storage.find(self.now, primary) else {
            self.timeline.say(self.now, NAMES[primary], format_args!("does not find the VM free"));
            return;
        };
        let still = self.recipe.machine();
        self.checks.outputs.handle_run(primary, still.tally());
        self.checks.digests.handle_start(primary, primary, 0);
        let name = self.hosts[primary].process(primary).name();
        self.hosts[primary].known.insert(generation.0, name);
        let line = format_args!("starts the VM in generation {generation}, with {}", NAMES[backup]);
        self.timeline.say(self.now, NAMES[primary], line);
        self.begin_start((primary, backup), (generation, after), still);
    }

    /// Where the VM is started next: at first where the plan says, then elsewhere.
    fn next_pair(&self) -> Pair {
        if self.began_ns.is_none() {
            return self.plan.pair;
        }
        let hosts = self.hosts.len();
        let primary = (self.last_live + 1) % hosts;
        Pair { primary, backup: (primary + 1) % hosts }
    }
}
