//! Runs two fake machines under the real protocol in virtual time, with seeded random faults.
//!
//! The test verifies that at most one replica releases outputs in each generation (failover number), that outputs are
//! consistent across failover, and that the survivor has produced every released output at the same logical time
//! (icount). `POLLUX_SEEDS=from..to` selects the seeds, and a failure reports its seed.

#[path = "../../../../tests/prng.rs"]
mod prng;

use pollux_protocol::*;
use pollux_types::*;
use prng::Xorshift as Random;
use std::collections::{BTreeMap, VecDeque};

const MS: u64 = 1_000_000;
const STEPS_PER_MS: u64 = 10;

fn peer_id(host: usize) -> PeerId {
    PeerId(host as u16)
}

/// A machine whose state is a hash of all its inputs. It produces an output every seven steps.
#[derive(Clone, Default)]
struct FakeMachine {
    icount: u64,
    state: u64,
    outputs: BTreeMap<u64, u64>,
}

impl FakeMachine {
    fn run(&mut self, until: u64) -> Vec<(u64, u64)> {
        let mut outputs = Vec::new();
        while self.icount < until {
            self.icount += 1;
            self.state = self.state.wrapping_mul(6364136223846793005).wrapping_add(self.icount);
            if self.icount.is_multiple_of(7) {
                self.outputs.insert(self.icount, self.state);
                outputs.push((self.icount, self.state));
            }
        }
        outputs
    }
    fn apply(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.state = self.state.rotate_left(9) ^ u64::from(*byte);
        }
    }
}

enum Replica {
    Primary(Box<Primary>),
    Backup(Box<Backup>),
    Stopped,
}

struct Host {
    replica: Replica,
    /// Index of the host at the other end of the link.
    peer: usize,
    machine: FakeMachine,
    paused_until: u64,
    inbox: VecDeque<(u64, Message)>,
    link_lost_at: Option<u64>,
    claim_results: VecDeque<(u64, Generation, ClaimResult)>,
}

struct Simulation {
    random: Random,
    now: u64,
    hosts: Vec<Host>,
    partitioned: bool,
    generation_winners: BTreeMap<u64, usize>,
    arbiter_down_until: u64,
    released_outputs: Vec<(u64, usize, u64, u64)>,
}

fn encode_output(icount: u64, value: u64) -> Output {
    let bytes = [icount.to_le_bytes(), value.to_le_bytes()].concat();
    Output::Console { console: ConsoleId::Uart, bytes }
}

fn decode_output(output: &Output) -> (u64, u64) {
    let Output::Console { bytes, .. } = output else { panic!("the fake machine produces only console output") };
    let read_u64 = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("the slice has eight bytes"));
    (read_u64(0), read_u64(8))
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let host = |replica, peer| Host {
            replica,
            peer,
            machine: FakeMachine::default(),
            paused_until: 0,
            inbox: VecDeque::new(),
            link_lost_at: None,
            claim_results: VecDeque::new(),
        };
        let config = ProtocolConfig::default();
        let primary = Primary::new_protected(config.clone(), Generation(1), HostTime(0), peer_id(1));
        let backup = Backup::new(config, Generation(1), HostTime(0), peer_id(0));
        Self {
            random: Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1),
            now: 0,
            hosts: vec![host(Replica::Primary(Box::new(primary)), 1), host(Replica::Backup(Box::new(backup)), 0)],
            partitioned: false,
            generation_winners: BTreeMap::new(),
            arbiter_down_until: 0,
            released_outputs: Vec::new(),
        }
    }

    fn send(&mut self, to: PeerId, message: Message) {
        if self.partitioned {
            return;
        }
        // As with TCP, messages are delayed but never reordered.
        let to = usize::from(to.0);
        let earliest = self.hosts[to].inbox.back().map_or(0, |(at, _)| *at);
        let at = (self.now + self.random.below(5)).max(earliest);
        self.hosts[to].inbox.push_back((at, message));
    }

    fn claim(&mut self, host: usize, generation: Generation) {
        let at = self.now + 1 + self.random.below(20);
        // The store may record the attempt to become primary even though its response is lost.
        let recorded = self.now >= self.arbiter_down_until || self.random.one_in(2);
        let answered = self.now >= self.arbiter_down_until;
        let holder = if recorded { Some(*self.generation_winners.entry(generation.0).or_insert(host)) } else { None };
        let result = match (answered, holder) {
            (true, Some(holder)) if holder == host => ClaimResult::Won,
            (true, Some(_)) => ClaimResult::Lost,
            _ => ClaimResult::Unreachable,
        };
        self.hosts[host].claim_results.push_back((at, generation, result));
    }

    fn inject_fault(&mut self) {
        let host = self.random.below(self.hosts.len() as u64) as usize;
        match self.random.below(40) {
            0 => {
                self.hosts[host].replica = Replica::Stopped;
                let at = self.now + self.random.below(10);
                let peer = self.hosts[host].peer;
                self.hosts[peer].link_lost_at = Some(at);
            }
            1 => {
                self.partitioned = true;
                if self.random.one_in(2) {
                    for host in &mut self.hosts {
                        host.link_lost_at = Some(self.now + self.random.below(400));
                    }
                }
            }
            2..=4 => self.hosts[host].paused_until = self.now + self.random.below(1500),
            5 | 6 => self.arbiter_down_until = self.now + self.random.below(1500),
            _ => {}
        }
    }

    fn step_host(&mut self, index: usize) {
        if self.now < self.hosts[index].paused_until {
            return;
        }
        let now = HostTime(self.now * MS);
        let peer = peer_id(self.hosts[index].peer);
        match &mut self.hosts[index].replica {
            Replica::Primary(p) => p.handle_tick(now),
            Replica::Backup(b) => b.handle_tick(now),
            Replica::Stopped => return,
        }
        while self.hosts[index].inbox.front().is_some_and(|(at, _)| *at <= self.now) {
            let (_, message) = self.hosts[index].inbox.pop_front().expect("the queue is not empty");
            match &mut self.hosts[index].replica {
                Replica::Primary(p) => p.handle_message(now, peer, message),
                Replica::Backup(b) => b.handle_message(now, peer, message),
                Replica::Stopped => {}
            }
        }
        // The end of the stream arrives after all of its messages.
        let drained = self.hosts[index].inbox.is_empty();
        if drained && self.hosts[index].link_lost_at.take_if(|at| *at <= self.now).is_some() {
            match &mut self.hosts[index].replica {
                Replica::Primary(p) => p.handle_link_lost(now, peer),
                Replica::Backup(b) => b.handle_link_lost(now, peer),
                Replica::Stopped => {}
            }
        }
        while self.hosts[index].claim_results.front().is_some_and(|(at, ..)| *at <= self.now) {
            let (_, generation, result) = self.hosts[index].claim_results.pop_front().expect("the queue is not empty");
            match &mut self.hosts[index].replica {
                Replica::Primary(p) => p.handle_claim_result(now, generation, result),
                Replica::Backup(b) => b.handle_claim_result(now, generation, result),
                Replica::Stopped => {}
            }
        }
        self.run_host(index, now);
    }

    fn run_host(&mut self, index: usize, now: HostTime) {
        let mut outgoing = Vec::new();
        let mut claims = Vec::new();
        let host = &mut self.hosts[index];
        let mut next_state = None;
        match &mut host.replica {
            Replica::Primary(p) => {
                if matches!(p.run_mode(now), RunMode::Run { .. }) {
                    if self.random.one_in(3) {
                        let bytes = vec![self.random.next() as u8];
                        let input = Input::Console { console: ConsoleId::Uart, bytes: bytes.clone() };
                        p.append_record(Icount(host.machine.icount), RecordBody::Input(input));
                        host.machine.apply(&bytes);
                    }
                    let until = host.machine.icount + STEPS_PER_MS;
                    for (icount, value) in host.machine.run(until) {
                        p.hold_output(now, Icount(icount), encode_output(icount, value));
                    }
                    p.flush(now, Icount(host.machine.icount), VirtTime(host.machine.icount * 100_000));
                }
                let generation = p.status().generation.0;
                while let Some(output) = p.poll_release(now) {
                    let (icount, value) = decode_output(&output);
                    self.released_outputs.push((generation, index, icount, value));
                }
                outgoing.extend(std::iter::from_fn(|| p.poll_message()));
                for command in std::iter::from_fn(|| p.poll_command()) {
                    match command {
                        PrimaryCommand::Claim(generation) => claims.push(generation),
                        PrimaryCommand::Halt(_) => next_state = Some(Replica::Stopped),
                        _ => {}
                    }
                }
            }
            Replica::Backup(b) => {
                // A slow backup executes only a few records at a time.
                for _ in 0..self.random.below(4) {
                    let Some(record) = b.next_record().cloned() else { break };
                    host.machine.run(record.icount.0);
                    if let RecordBody::Input(Input::Console { bytes, .. }) = &record.body {
                        host.machine.apply(bytes);
                    }
                    b.pop_record();
                }
                b.handle_executed(now, Icount(host.machine.icount), VirtTime(host.machine.icount * 100_000));
                outgoing.extend(std::iter::from_fn(|| b.poll_message()));
                for command in std::iter::from_fn(|| b.poll_command()) {
                    match command {
                        BackupCommand::Claim(generation) => claims.push(generation),
                        BackupCommand::Halt(_) => next_state = Some(Replica::Stopped),
                        BackupCommand::Joined(_) | BackupCommand::Retained(_) | BackupCommand::Follow { .. } => {}
                        BackupCommand::TakeOver { generation, next_lsn } => {
                            let primary = Primary::new_unprotected(Default::default(), generation, now, next_lsn);
                            next_state = Some(Replica::Primary(Box::new(primary)));
                        }
                    }
                }
            }
            Replica::Stopped => {}
        }
        if let Some(replica) = next_state {
            host.replica = replica;
        }
        for generation in claims {
            self.claim(index, generation);
        }
        for (to, message) in outgoing {
            self.send(to, message);
        }
    }

    /// Checks the externally visible invariants. Each released output is (generation, host, icount, value).
    fn assert_invariants(&self, seed: u64) {
        let mut releasing_hosts = BTreeMap::new();
        let mut values = BTreeMap::new();
        for &(generation, host, icount, value) in &self.released_outputs {
            let first = *releasing_hosts.entry(generation).or_insert(host);
            assert_eq!(first, host, "seed {seed}: two hosts released in generation {generation}");
            let earlier = *values.entry(icount).or_insert(value);
            assert_eq!(earlier, value, "seed {seed}: two different outputs were released at icount {icount}");
        }
        let unprotected_count = self
            .hosts
            .iter()
            .filter(|h| matches!(&h.replica, Replica::Primary(p) if p.status().role == Role::Unprotected))
            .count();
        assert!(unprotected_count <= 1, "seed {seed}: two unprotected primaries");
        for host in &self.hosts {
            if let Replica::Primary(p) = &host.replica
                && p.status().role == Role::Unprotected
            {
                for &(_, _, icount, value) in self.released_outputs.iter().filter(|r| r.2 <= host.machine.icount) {
                    assert_eq!(
                        host.machine.outputs.get(&icount),
                        Some(&value),
                        "seed {seed}: the survivor did not produce the output released at icount {icount}"
                    );
                }
                let newest = values.keys().next_back().copied().unwrap_or(0);
                assert!(newest <= host.machine.icount, "seed {seed}: the survivor is behind a released output");
            }
        }
    }

    fn run(seed: u64) -> Self {
        let mut sim = Self::new(seed);
        for _ in 0..2500 {
            sim.now += 1;
            if sim.now < 1500 && sim.random.one_in(50) {
                sim.inject_fault();
            }
            let hosts = sim.hosts.len();
            let first = sim.random.below(hosts as u64) as usize;
            for host in (first..hosts).chain(0..first) {
                sim.step_host(host);
            }
            if sim.now.is_multiple_of(50) {
                sim.assert_invariants(seed);
            }
        }
        sim.assert_invariants(seed);
        sim
    }
}

#[test]
fn random_faults_cause_no_inconsistent_output_or_split_brain() {
    let range = std::env::var("POLLUX_SEEDS").ok().and_then(|text| {
        let (from, to) = text.split_once("..")?;
        Some(from.parse::<u64>().ok()?..to.parse::<u64>().ok()?)
    });
    let mut failovers = 0;
    let mut backup_losses = 0;
    let mut outputs = 0;
    for seed in range.unwrap_or(1..2001) {
        let sim = Simulation::run(seed);
        failovers += u32::from(sim.released_outputs.iter().any(|r| r.0 == 2 && r.1 == 1));
        backup_losses += u32::from(sim.released_outputs.iter().any(|r| r.0 == 2 && r.1 == 0));
        outputs += sim.released_outputs.len();
    }
    println!("{failovers} failovers, {backup_losses} primaries continued unprotected, {outputs} outputs checked");
    assert!(
        std::env::var_os("POLLUX_SEEDS").is_some() || (failovers > 200 && backup_losses > 200),
        "the faults must cause enough failovers and backup losses"
    );
}
