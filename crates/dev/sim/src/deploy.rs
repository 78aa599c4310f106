//! What processes are made of, and how one becomes a replica: what `pollux run` and `pollux backup` do on a host once its
//! start, or its talk with a primary, has come to a good end.
//!
//! Not here: those talks ([`crate::pairing`]), and who wants processes where ([`crate::operator`]).

use crate::check::asks::Asks;
use crate::clock::HostClock;
use crate::desk::Desk;
use crate::fault::{HostId, NAMES, Since, peer_of};
use crate::host::Host;
use crate::machines::guest::Prepared;
use crate::machines::model::{Model, pattern};
use crate::machines::{BLOCK, DISK, MachineKind, Observed, Tally};
use crate::plan::{MS, Plan};
use crate::random::Random;
use crate::world::{Happening, World};
use pollux_machine::Freeze;
use pollux_protocol::{Backup, Primary};
use pollux_replica::{DiskMode, Event, Live, Node, Pacing, Settings, Standby};
use pollux_types::{Generation, Lsn};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// What processes are made of: the same on every host.
#[derive(Debug)]
pub(crate) struct Recipe {
    machine: MachineKind,
    prepared: Prepared,
    settings: Settings,
    /// What is on the disk before the VM starts for the first time.
    pub(crate) image: Vec<u8>,
}

/// A machine that is about to run, and its account.
pub(crate) struct Still {
    pub(crate) machine: Observed,
    tally: Rc<RefCell<Tally>>,
}

impl Still {
    pub(crate) fn tally(&self) -> Rc<RefCell<Tally>> {
        self.tally.clone()
    }
}

impl Recipe {
    pub(crate) fn new(plan: &Plan, prepared: &Prepared) -> Self {
        let protocol = pollux_protocol::Settings {
            strategy: plan.strategy,
            heartbeat_every_ns: plan.heartbeat_ns,
            failure_after_ns: plan.failure_ns,
            send_window_bytes: plan.window_bytes,
            claim_retry_ns: plan.retry_max_ns / 4,
            claim_retry_max_ns: plan.retry_max_ns,
            handover_after_ns: 2 * plan.failure_ns,
            stall_after_ns: 4 * plan.failure_ns,
            net_wait_ns: 3 * plan.failure_ns,
            net_loss_ns: Some(2 * plan.failure_ns),
            outlasts_lease: plan.shared_disk,
            ..pollux_protocol::Settings::default()
        };
        let mode = if plan.shared_disk { DiskMode::Shared } else { DiskMode::Replicated };
        let settings = Settings {
            protocol,
            pacing: Pacing::RealTime,
            disk_modes: vec![(DISK, mode)],
            digest_every_ns: plan.digest_every_ns,
            digest_every_steps: 0,
        };
        let image = match plan.machine {
            MachineKind::Model => (0..plan.keys).flat_map(|_| pattern(0)).collect(),
            MachineKind::Guest => prepared.disk.to_vec(),
        };
        debug_assert!(image.len().is_multiple_of(BLOCK));
        Self { machine: plan.machine, prepared: prepared.clone(), settings, image }
    }

    /// What both sides of a pair go by.
    pub(crate) fn protocol(&self) -> &pollux_protocol::Settings {
        &self.settings.protocol
    }

    /// The machine as it is before it runs.
    pub(crate) fn machine(&self) -> Still {
        let machine: Box<dyn Freeze> = match self.machine {
            MachineKind::Model => Box::new(Model::new()),
            MachineKind::Guest => Box::new(self.prepared.machine()),
        };
        let tally = Rc::<RefCell<Tally>>::default();
        Still { machine: Observed::new(machine, tally.clone()), tally }
    }
}

/// A host with power on which nothing runs.
pub(crate) fn idle_host(plan: &Plan, host: HostId) -> Host {
    let mut random = Random::new(plan.seed, &format!("host {host}"));
    let clock = HostClock::new(random.between(1, 1 << 40), plan.drift_ppm[host]);
    Host::new(clock, random, Asks::new(plan.failure_ns, clock.show(0)))
}

impl World {
    /// A process starts on a host. What was on its way to the one before is for nobody.
    pub(crate) fn open_process(&mut self, host: HostId) {
        self.unschedule_for(host);
        self.hosts[host].open();
        if self.net.cut_until_ns[host] > self.now {
            self.schedule(self.now, Happening::Tell(host, Event::Network { reached: false }));
        }
    }

    /// A start has come to a good end: the VM runs on `me`, with a backup that waits for its first word.
    pub(crate) fn vm_runs(&mut self, (me, backup): (HostId, HostId), generation: Generation, still: Still) {
        let now = self.hosts[me].clock.show(self.now);
        let Still { machine, tally } = still;
        let protocol = self.recipe.protocol().clone();
        let primary = Primary::new_protected(protocol, generation, now, peer_of(backup));
        let mut live = Live::new(machine, primary, self.recipe.settings.clone(), now, Vec::new());
        self.hosts[me].count(tally);
        live.reissue(&mut Desk::new(self, me), &BTreeMap::new());
        let asks = Asks::new(self.plan.failure_ns, now);
        self.hosts[me].run(Node::Live(Box::new(live)), backup, asks);
        self.timeline.say(self.now, NAMES[me], format_args!("runs the VM in generation {generation}"));
        (self.runs, self.last_live) = (true, me);
        self.pairs += 1;
        if self.began_ns.is_none() {
            self.begin_run();
        } else {
            // What was asked of the VM before is for nobody: it would count in this run, and for the one before.
            self.unschedule_frames();
            let history = &mut self.checks.history;
            self.clients.iter_mut().for_each(|client| client.give_up(history));
            history.vm_run += 1;
        }
        self.wake(me, self.now);
    }

    /// The VM runs for the first time: from here on the schedule counts, and clients come.
    fn begin_run(&mut self) {
        self.began_ns = Some(self.now);
        self.schedule_faults(Since::Run);
        for index in 0..self.clients.len() {
            self.schedule(self.now + MS * (1 + index as u64), Happening::Client(index, 0));
        }
    }

    /// The backup's talk with its primary has come to a good end. `joins_at`: that runs already, and this is the newest
    /// record that the machine has seen; `digests`: so many it had taken by then.
    pub(crate) fn vm_is_backed(
        &mut self,
        (me, primary): (HostId, HostId),
        generation: Generation,
        joins_at: Option<Lsn>,
        (machine, tally): (Observed, Rc<RefCell<Tally>>),
        digests: usize,
    ) {
        let now = self.hosts[me].clock.show(self.now);
        let (protocol, settings) = (self.recipe.protocol().clone(), self.recipe.settings.clone());
        let backup = match joins_at {
            Some(lsn) => Backup::new_joining(protocol, generation, now, peer_of(primary), lsn),
            None => Backup::new(protocol, generation, now, peer_of(primary)),
        };
        let mut standby = Standby::new(machine, backup, settings);
        self.checks.outputs.handle_join(me, primary, tally.clone());
        self.checks.digests.handle_start(me, primary, digests);
        self.hosts[me].past.joins = joins_at.is_some();
        self.hosts[me].count(tally);
        standby.begin_pending(&mut Desk::new(self, me));
        let asks = Asks::new(self.plan.failure_ns, now);
        self.hosts[me].run(Node::Standby(Box::new(standby)), primary, asks);
        self.wake(me, self.now);
    }
}
