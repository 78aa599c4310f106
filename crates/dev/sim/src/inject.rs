//! Applies faults to the simulation.

use crate::check::Failure;
use crate::check::termination::ProcessState;
use crate::fault::{
    BACKUP_HOST, Direction, DoubleCrash, Fault, FaultKind, HOST_NAMES, HostId, INTRUDER, OperatorCommand, PRIMARY_HOST,
    peer_of,
};
use crate::link::FrameLimit;
use crate::plan::MS;
use crate::simulation::{SimEvent, Simulation};
use crate::store::VM_NAME;
use pollux_codec::message::{Greet, WireMessage};
use pollux_replication::{Event, HandoverCause, Replicator};

/// An idle process crashes after this delay even if it has not used up its remaining side effects.
const MAX_CRASH_DELAY_NS: u64 = 30_000_000;

/// Default duration of a power outage.
const POWER_OUTAGE_NS: u64 = 100 * MS;

/// Time for a host to detect that the client network went down or came back.
const NET_DETECTION_NS: u64 = 5_000_000;

impl Simulation {
    /// Resolves the fault's host placeholders and applies it.
    pub(crate) fn inject(&mut self, fault: &Fault) {
        let kind = fault.kind.clone().map_hosts(|target| self.resolve_host(target));
        self.timeline.log(self.now, "fault", format_args!("{kind}"));
        self.start_fault(kind);
    }

    fn start_fault(&mut self, kind: FaultKind) {
        use FaultKind as K;
        let now = self.now;
        match kind {
            K::Crash { host, effects, power_loss, restart_ns } => {
                self.hosts[host].effects_until_crash = Some(effects);
                self.hosts[host].power_loss = power_loss;
                self.schedule(now + MAX_CRASH_DELAY_NS, SimEvent::Crash(host));
                if let Some(ns) = restart_ns {
                    self.schedule(now + MAX_CRASH_DELAY_NS + ns, SimEvent::Restart(host));
                }
            }
            K::DoubleCrash(crash) => self.crash_two_hosts(crash),
            K::Pause { host, for_ns } => {
                let host = &mut self.hosts[host];
                host.paused_until_ns = host.paused_until_ns.max(now + for_ns);
            }
            K::Busy { host, for_ns } => {
                self.start_fault(K::Pause { host, for_ns });
                for at_ns in (now..now + for_ns).step_by((self.plan.heartbeat_ns * 3 / 2) as usize) {
                    self.schedule(at_ns, SimEvent::Keepalive(host));
                }
            }
            K::Stall { host, clock_reads, for_ns } => self.hosts[host].pending_stall = Some((clock_reads, for_ns)),
            K::SlowHost { host, for_ns, factor } => {
                self.hosts[host].slow_until_ns = now + for_ns;
                self.hosts[host].slow_factor = factor;
            }
            K::Cut { direction, for_ns } => self.cut_link(direction, for_ns),
            K::Partition { for_ns } => {
                for direction in self.links.directions() {
                    self.cut_link(direction, for_ns);
                }
            }
            K::SlowLink { direction, for_ns, extra_ns } => {
                self.links[direction].slow_until_ns = now + for_ns;
                self.links[direction].extra_latency_ns = extra_ns;
            }
            K::ThrottleLink { direction, for_ns, bytes_per_s } => {
                self.links[direction].throttled_until_ns = now + for_ns;
                self.links[direction].bytes_per_s = bytes_per_s;
            }
            K::LoseLargeFrames { host, is_inbound, max_bytes, for_ns } => {
                self.hosts[host].loses_frames_until_ns = now + for_ns;
                for outbound in self.links.directions_from(host) {
                    let direction = if is_inbound { outbound.reverse() } else { outbound };
                    self.links[direction].frame_limit = Some(FrameLimit { max_bytes, until_ns: now + for_ns });
                }
            }
            K::LargeFrame { bytes } => self.send_large_frame(bytes),
            K::Corrupt { direction } => self.links[direction].corrupt_next = true,
            K::ConnectionReset { host, other_after_ns } => self.reset_connection(host, other_after_ns),
            K::LoseHeartbeats { direction, for_ns } => self.links[direction].lose_heartbeats_until_ns = now + for_ns,
            K::LoseRecords { direction } => self.links[direction].lose_records = true,
            K::Duplicate { direction, for_ns } => self.links[direction].duplicate_until_ns = now + for_ns,
            K::ClientNetworkCut { host, for_ns } => {
                self.net.cut_until_ns[host] = now + for_ns;
                // The host detects the change after a delay.
                let lost = SimEvent::Deliver(host, Event::Network { reachable: false });
                self.schedule(now + NET_DETECTION_NS, lost);
                let restored = SimEvent::Deliver(host, Event::Network { reachable: true });
                self.schedule(now + for_ns + NET_DETECTION_NS, restored);
            }
            K::ClientNetworkLossy { for_ns, permille } => {
                self.net.lossy_until_ns = now + for_ns;
                self.net.fault_permille = permille;
            }
            K::ArbiterCut { host, for_ns, silent } => self.store.cut_until_ns[host] = (now + for_ns, silent),
            K::ArbiterDown { for_ns } => self.store.down_until_ns = now + for_ns,
            K::Disk { host, for_ns, fault } => self.hosts[host].disk.inject(now + for_ns, fault),
            K::ClockJump { host, jump_ns } => {
                self.hosts[host].clock.jump(now, jump_ns);
                self.wake(host, now);
            }
            K::Operator { host, command } => self.send_command(host, command),
            K::Drain { host, for_ns } => self.drain(host, for_ns),
            K::SetupFailure { host } => self.hosts[host].fail_next_setup = true,
            K::BitFlip { host } => self.hosts[host].corrupt_next_machine = true,
            K::ConcurrentStart { host, replies_lost } => {
                self.start_concurrently(host, if replies_lost { POWER_OUTAGE_NS } else { 0 })
            }
            K::Intruder { host, silent } => self.connect_intruder(host, silent),
            K::StopWinner { host, after_ns } => self.hosts[host].stop_after_win_ns = Some(after_ns),
        }
    }

    /// Resolves a host placeholder. [`PRIMARY_HOST`] is the current or last primary. [`BACKUP_HOST`] is its current or
    /// prospective backup, or else another host. Other IDs are unchanged.
    fn resolve_host(&self, target: HostId) -> HostId {
        if target != PRIMARY_HOST && target != BACKUP_HOST {
            return target;
        }
        let primary = self.last_primary;
        let is_backup = |host: &HostId| {
            let host_state = &self.hosts[*host];
            *host != primary && matches!(host_state.state, ProcessState::Running(_)) && host_state.peer == Some(primary)
        };
        if target == PRIMARY_HOST {
            return primary;
        }
        if let backups @ [_, _] = &self.hosts[primary].backups()[..] {
            return backups[self.stats.faults as usize % 2];
        }
        let pairing_peer = self.hosts[primary].primary_session.as_ref().map(|session| session.backup);
        (0..self.hosts.len()).find(is_backup).or(pairing_peer).unwrap_or((primary + 1) % self.hosts.len())
    }

    /// Connects an unauthenticated peer that knows the primary's name but not the secret that the primary wrote to the
    /// store.
    fn connect_intruder(&mut self, host: HostId, silent: bool) {
        let vm = VM_NAME.into();
        let arbiter = self.store.id();
        let nonce = [7; 32];
        let (generation, holder) = self.store.public_claim();
        let mut messages = vec![WireMessage::Greet(Greet { vm, generation, arbiter, holder, nonce })];
        if !silent {
            let hello = self.hello(host, generation, 0, false);
            messages.extend([WireMessage::Proof { proof: [7; 32] }, WireMessage::Hello(hello)]);
        }
        self.accept_client(host, INTRUDER, messages);
    }

    /// Floods the frame to all hosts like a switch without a forwarding entry. Only the primary accepts it.
    fn send_large_frame(&mut self, bytes: u64) {
        for host in 0..self.hosts.len() {
            let random = &mut self.hosts[host].random;
            let frame = (0..bytes).map(|_| random.next() as u8).collect();
            self.schedule(self.now, SimEvent::ToGuest(host, frame));
        }
    }

    fn reset_connection(&mut self, host: HostId, other_after_ns: u64) {
        let pairing_peer = self.hosts[host].primary_session.as_ref().map(|session| session.backup);
        let Some(peer) = pairing_peer.or(self.hosts[host].peer) else { return };
        let outbound = Direction { from: host, to: peer };
        // The peer receives nothing more from this host, not even a close.
        self.links[outbound].sender_open = false;
        self.handle_link_lost(outbound.reverse());
        let connection = self.links.connection(outbound);
        self.schedule(self.now + other_after_ns, SimEvent::LinkClosed(connection));
    }

    fn cut_link(&mut self, direction: Direction, for_ns: u64) {
        let until = self.now + for_ns;
        self.links[direction].cut_until_ns = self.links[direction].cut_until_ns.max(until);
    }

    /// Moves the replica off the host.
    fn drain(&mut self, host: HostId, for_ns: u64) {
        let is_primary = matches!(self.hosts[host].replicator, Some(Replicator::Primary(_)));
        self.send_command(host, if is_primary { OperatorCommand::HandOver } else { OperatorCommand::Stop });
        self.hosts[host].down_until_ns = self.now + for_ns;
    }

    fn send_command(&mut self, host: HostId, command: OperatorCommand) {
        let event = match command {
            OperatorCommand::Stop => Event::Stop,
            OperatorCommand::PowerButton => Event::PowerButton,
            OperatorCommand::HandOver => Event::HandOver(HandoverCause::Network),
            OperatorCommand::Exchange => {
                let Some(backup) = self.hosts[host].backups().first().copied() else { return };
                Event::HandOver(HandoverCause::Operator(Some(peer_of(backup))))
            }
            OperatorCommand::Unprotect => Event::Unprotect,
            OperatorCommand::RemoveBackup => {
                Event::RemoveBackup(peer_of(self.hosts[host].backups().first().copied().unwrap_or(host)))
            }
        };
        if command == OperatorCommand::Stop && self.hosts[host].replicator.is_none() {
            self.hosts[host].history.stop_requested = true;
            self.cancel_pairing(host);
            self.close_listener(host);
        }
        self.deliver_event(host, event);
    }

    fn crash_two_hosts(&mut self, DoubleCrash { first_backup, includes_primary, gap_ns, power_loss }: DoubleCrash) {
        let backups = self.hosts[self.last_primary].backups();
        if !self.is_protected() || backups.len() < 2 {
            return;
        }
        self.stats.double_crashes += 1;
        let second = if includes_primary { self.last_primary } else { backups[1 - first_backup] };
        for (host, after_ns, power_loss) in [(backups[first_backup], 0, power_loss[0]), (second, gap_ns, power_loss[1])]
        {
            self.hosts[host].power_loss = power_loss;
            self.schedule(self.now + after_ns, SimEvent::Crash(host));
        }
    }

    /// Crashes the host's process.
    pub(crate) fn crash_process(&mut self, host: HostId) {
        if !self.hosts[host].has_process() {
            return;
        }
        let now = self.now;
        let power_loss = self.hosts[host].power_loss;
        self.stats.crashes += 1;
        self.timeline.log(now, HOST_NAMES[host], format_args!("crashed"));
        let down_until_ns = now + if power_loss { POWER_OUTAGE_NS } else { MS };
        self.hosts[host].down_until_ns = self.hosts[host].down_until_ns.max(down_until_ns);
        self.clean_up_process(host, ProcessState::Crashed, power_loss);
        self.close_host_links(host, power_loss);
    }

    /// Checks an attempt to restart the VM on a host where it crashed.
    pub(crate) fn check_restart(&mut self, host: HostId) -> Result<(), Failure> {
        let can_start = self.store.may_start();
        self.timeline.log(self.now, HOST_NAMES[host], format_args!("tries to start the VM (allowed: {can_start})"));
        if can_start && self.vm_running {
            let description = format!("{} is allowed to start a VM that is still running", HOST_NAMES[host]);
            return Err(Failure("a restarted primary never runs a VM that is still running elsewhere", description));
        }
        Ok(())
    }
}
