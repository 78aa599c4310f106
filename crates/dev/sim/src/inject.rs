//! What each fault does to the world at its instant.

use crate::check::Broken;
use crate::check::endings::End;
use crate::fault::{Fault, FaultKind, HostId, LIVE, NAMES, Order, SECOND, STRANGER, Way};
use crate::plan::MS;
use crate::storage::VM;
use crate::world::{Happening, World};
use pollux_codec::message::{Greet, Wire};
use pollux_replica::{Event, HandoverCause, Node};

/// A process that does nothing dies all the same, so long after it was to die in the middle of its work.
const DEATH_NS_MAX: u64 = 30_000_000;

/// A host without power is back after so long, if nobody says otherwise.
const POWER_NS: u64 = 100 * MS;

/// How long it takes a host to notice that it has lost, or has again, the clients' network.
const NET_NOTICED_NS: u64 = 5_000_000;

impl World {
    /// A fault begins, where it is to by now.
    pub(crate) fn inject(&mut self, fault: &Fault) {
        let kind = fault.kind.clone().at(|part| self.place(part));
        self.timeline.say(self.now, "fault", format_args!("{kind}"));
        self.befall(kind);
    }

    fn befall(&mut self, kind: FaultKind) {
        use FaultKind as K;
        let now = self.now;
        match kind {
            K::Crash { host, effects, power, restart_ns } => {
                self.hosts[host].effects_left = Some(effects);
                self.hosts[host].power = power;
                self.schedule(now + DEATH_NS_MAX, Happening::Death(host));
                if let Some(ns) = restart_ns {
                    self.schedule(now + DEATH_NS_MAX + ns, Happening::Restart(host));
                }
            }
            K::Pause { host, for_ns } => {
                let host = &mut self.hosts[host];
                host.paused_until_ns = host.paused_until_ns.max(now + for_ns);
            }
            K::Stumble { host, looks, for_ns } => self.hosts[host].stumble = Some((looks, for_ns)),
            K::SlowHost { host, for_ns, factor } => {
                self.hosts[host].slow_until_ns = now + for_ns;
                self.hosts[host].slow_factor = factor;
            }
            K::Cut { way, for_ns } => self.cut(way, for_ns),
            K::Partition { for_ns } => self.links.ways().into_iter().for_each(|way| self.cut(way, for_ns)),
            K::SlowLink { way, for_ns, extra_ns } => {
                self.links[way].slow_until_ns = now + for_ns;
                self.links[way].extra_ns = extra_ns;
            }
            K::ThinLink { way, for_ns, bytes_per_s } => {
                self.links[way].thin_until_ns = now + for_ns;
                self.links[way].bytes_per_s = bytes_per_s;
            }
            K::LongFrame { bytes } => self.send_long_frame(bytes),
            K::Corrupt { way } => self.links[way].corrupt_next = true,
            K::Reset { host, other_after_ns } => self.reset(host, other_after_ns),
            K::LoseHeartbeats { way, for_ns } => self.links[way].lose_until_ns = now + for_ns,
            K::LoseRecords { way } => self.links[way].lose_records = true,
            K::Doubled { way, for_ns } => self.links[way].double_until_ns = now + for_ns,
            K::NetCut { host, for_ns } => {
                self.net.cut_until_ns[host] = now + for_ns;
                // A host finds that out a little later.
                let lost = Happening::Tell(host, Event::Network { reached: false });
                self.schedule(now + NET_NOTICED_NS, lost);
                let back = Happening::Tell(host, Event::Network { reached: true });
                self.schedule(now + for_ns + NET_NOTICED_NS, back);
            }
            K::NetChaos { for_ns, permille } => {
                self.net.chaos_until_ns = now + for_ns;
                self.net.chaos_permille = permille;
            }
            K::ArbiterCut { host, for_ns, silent } => {
                self.storage.cut_until_ns[host] = (now + for_ns, silent);
            }
            K::ArbiterDown { for_ns } => self.storage.down_until_ns = now + for_ns,
            K::Disk { host, for_ns, fault } => self.hosts[host].disk.fault = Some((now + for_ns, fault)),
            K::Clock { host, jump_ns } => {
                self.hosts[host].clock.jump(now, jump_ns);
                self.wake(host, now);
            }
            K::Operator { host, order } => self.give_order(host, order),
            K::Drain { host, for_ns } => self.drain(host, for_ns),
            K::Work { host } => self.hosts[host].fails_next = true,
            K::Flip { host } => self.hosts[host].flips_next = true,
            K::SecondStart { host, unheard } => self.start_too(host, if unheard { POWER_NS } else { 0 }),
            K::Stranger { host, silent } => self.send_stranger(host, silent),
            K::StopWinner { host, after_ns } => self.hosts[host].stop_after_win_ns = Some(after_ns),
        }
    }

    /// Where a part of the VM is: [`LIVE`] is whoever runs it, or was the last to do so, [`SECOND`] its backup, or whoever is
    /// about to be one, else somebody else. Hosts by their numbers are where they are.
    fn place(&self, part: HostId) -> HostId {
        if part != LIVE && part != SECOND {
            return part;
        }
        let live = self.last_live;
        let backs = |host: &HostId| {
            let at = &self.hosts[*host];
            *host != live && matches!(at.end, End::Runs(_)) && at.peer == Some(live)
        };
        if part == LIVE {
            return live;
        }
        let met = self.hosts[live].meeting.as_ref().map(|meeting| meeting.with);
        (0..self.hosts.len()).find(backs).or(met).unwrap_or((live + 1) % self.hosts.len())
    }

    /// Somebody who knows who runs the VM, and not the secret of the claim.
    fn send_stranger(&mut self, host: HostId, silent: bool) {
        let (vm, arbiter, nonce) = (VM.into(), self.storage.id(), [7; 32]);
        let (generation, holder) = self.storage.overheard();
        let mut said = vec![Wire::Greet(Greet { vm, generation, arbiter, holder, nonce })];
        if !silent {
            let hello = self.hello(host, generation, 0, false);
            said.extend([Wire::Proof { proof: [7; 32] }, Wire::Hello(hello)]);
        }
        self.receive(host, STRANGER, said);
    }

    /// To all hosts, as a switch that has not learned: only the live one listens.
    fn send_long_frame(&mut self, bytes: u64) {
        for host in 0..self.hosts.len() {
            let random = &mut self.hosts[host].random;
            let frame = (0..bytes).map(|_| random.next() as u8).collect();
            self.schedule(self.now, Happening::ToGuest(host, frame));
        }
    }

    fn reset(&mut self, host: HostId, other_after_ns: u64) {
        let met = self.hosts[host].meeting.as_ref().map(|meeting| meeting.with);
        let Some(peer) = met.or(self.hosts[host].peer) else { return };
        let out = Way { from: host, to: peer };
        // Nothing more of this side's arrives there, not even that it says no more.
        self.links[out].open = false;
        self.link_ends(out.back());
        let connection = self.links.connection(out);
        self.schedule(self.now + other_after_ns, Happening::LinkEnd(connection));
    }

    fn cut(&mut self, way: Way, for_ns: u64) {
        let until = self.now + for_ns;
        self.links[way].cut_until_ns = self.links[way].cut_until_ns.max(until);
    }

    /// Whatever is on the host goes elsewhere.
    fn drain(&mut self, host: HostId, for_ns: u64) {
        let is_live = matches!(self.hosts[host].node, Some(Node::Live(_)));
        self.give_order(host, if is_live { Order::HandOver } else { Order::Stop });
        self.hosts[host].down_until_ns = self.now + for_ns;
    }

    fn give_order(&mut self, host: HostId, order: Order) {
        let event = match order {
            Order::Stop => Event::Stop,
            Order::PowerButton => Event::PowerButton,
            Order::HandOver => Event::HandOver(HandoverCause::Network),
            Order::Unprotect => Event::Unprotect,
        };
        if order == Order::Stop && self.hosts[host].node.is_none() {
            self.hosts[host].past.ordered = true;
            self.stop_meeting(host);
            self.close_door(host);
        }
        self.tell(host, event);
    }

    /// The host's process is gone.
    pub(crate) fn die(&mut self, host: HostId) {
        if !self.hosts[host].is_in_use() {
            return;
        }
        let (now, power) = (self.now, self.hosts[host].power);
        self.timeline.say(now, NAMES[host], format_args!("is dead"));
        let down_until_ns = now + if power { POWER_NS } else { MS };
        self.hosts[host].down_until_ns = self.hosts[host].down_until_ns.max(down_until_ns);
        self.bury(host, End::Crashed, power);
        self.links_close(host, power);
    }

    /// Somebody starts the VM again on a host where it died.
    pub(crate) fn restart(&mut self, host: HostId) -> Result<(), Broken> {
        let may = self.storage.may_start();
        self.timeline.say(self.now, NAMES[host], format_args!("is asked to start the VM; it may: {may}"));
        if may && self.runs {
            let what = format!("{} may start a VM that has not ended", NAMES[host]);
            return Err(Broken("a returning primary never runs", what));
        }
        Ok(())
    }
}
