//! Runs the embedded guest (guests/tiny) in process. Checks that every device works, and that the state
//! depends only on the inputs, not on run boundaries, caches or snapshots.
//!
//! Tests with real processes are in crates/cli/tests, and per-instruction comparison is in tests/oracle.

use crate::world::frames::*;
use crate::world::{Disturbance, LogEntry, Random, World, replay};
use pollux_riscv::{Boot, Computer, Config, DeviceConfig};
use pollux_types::{ConsoleId, Input, Output};

const TINY: &[u8] = include_bytes!("../../../../guests/tiny/tiny.elf");
const DISK_BYTES: usize = 1 << 20;
/// Slots of the NIC and the virtio console.
const NET: u8 = 1;
const TERMINAL: u8 = 3;

fn config(harts: u32) -> Config {
    let devices = vec![
        DeviceConfig::Block { bytes: DISK_BYTES as u64, read_only: false, serial: "tiny".into() },
        DeviceConfig::Net { mac: GUEST_MAC },
        DeviceConfig::Rng,
        DeviceConfig::Console,
    ];
    Config { ram_bytes: 8 << 20, harts, devices, rtc_base_ns: 0, ..Config::default() }
}

fn is_ready(world: &mut World) -> bool {
    world.uart.find("tiny: ready").is_some_and(|at| world.uart[at..].contains('\n'))
}

fn started(harts: u32, command_line: &str, disk: Vec<u8>) -> World {
    let mut world = World::new(&config(harts), TINY, command_line, disk);
    assert!(world.run_until(is_ready), "not ready:\n{}", world.uart);
    world
}

/// A client of the service.
struct Client {
    id: u64,
    seq: u64,
}

impl Client {
    /// Sends a request. Returns the response, or `None` if the guest halted or did not respond.
    fn request(&mut self, world: &mut World, verb: &str, rest: &str) -> Option<String> {
        self.seq += 1;
        self.resend(world, verb, rest)
    }

    fn resend(&mut self, world: &mut World, verb: &str, rest: &str) -> Option<String> {
        let request = format!("{verb} {} {}{rest}\n", self.id, self.seq);
        let prefix = format!("{} {} ", self.id, self.seq);
        world.frames.clear();
        world.send(Input::Packet { slot: NET, frame: udp(&request) });
        let mut response = None;
        world.run_until(|world| {
            let texts = world.frames.drain(..).filter_map(|frame| udp_text(&frame));
            response = texts.filter_map(|text| text.strip_prefix(&prefix).map(|a| a.trim_end().to_owned())).next();
            response.is_some()
        });
        response
    }

    fn expect(&mut self, world: &mut World, verb: &str, rest: &str, response: &str) {
        assert_eq!(self.request(world, verb, rest).as_deref(), Some(response), "{verb}{rest}");
    }
}

/// Runs a mixed workload: counters, duplicate requests, disk blocks, entropy, time and corrupt frames.
fn work(world: &mut World, rounds: u64) {
    let mut client = Client { id: 7, seq: 0 };
    let mut random = Random(rounds | 1);
    for round in 1..=rounds {
        client.expect(world, "INC", "", &round.to_string());
        if round % 3 == 0 {
            assert_eq!(client.resend(world, "INC", ""), Some(round.to_string()), "counted once");
        }
        client.expect(world, "PUT", &format!(" {} {:x}", round % 5, round * 1000), "ok");
        client.expect(world, "CHK", &format!(" {}", round % 5), &format!("{:x}", round * 1000));
        assert_eq!(client.request(world, "RND", "").map(|text| text.len()), Some(32));
        assert!(client.request(world, "TIME", "").is_some());
        let mut corrupt = udp(&format!("INC 99 {round}\n"));
        let at = 12 + random.below(corrupt.len() as u64 - 12) as usize; // no checksum covers the MAC addresses
        corrupt[at] ^= 1 << random.below(8);
        world.send(Input::Packet { slot: NET, frame: corrupt });
        let mut corrupt = ping(&[1; 300]);
        corrupt.truncate(random.below(300) as usize + 14);
        world.send(Input::Packet { slot: NET, frame: corrupt });
    }
}

fn power_off(world: &mut World) {
    world.type_line("poweroff");
    assert!(!world.run_until(|_| false));
    assert_eq!(world.power_off_status(), Some(0), "{}", world.uart);
}

fn assert_deterministic(world: &World, harts: u32, command_line: &str) {
    let digests = world.log.iter().filter(|(_, entry)| matches!(entry, LogEntry::Compare(_))).count();
    assert!(digests >= 5, "only {digests} digests: nothing to compare");
    let fresh = || {
        let boot = Boot::Kernel { image: TINY, initrd: None, command_line };
        Computer::new(&config(harts), boot).expect("a machine")
    };
    replay(fresh(), world, Disturbance::None);
    for seed in [3, 77] {
        replay(fresh(), world, Disturbance::Splits(seed));
    }
    replay(fresh(), world, Disturbance::Restored);
}

#[test]
fn every_device_serves_the_guest() {
    let mut world = started(1, "", vec![0; DISK_BYTES]);
    assert!(world.uart.contains("ip=10.0.2.15 disk=ok boot=1 rng=ok net=ok"), "{}", world.uart);
    assert_eq!(world.terminal, "tiny: hello\r\n");
    assert_eq!(world.frames, [gratuitous_arp()]);
    work(&mut world, 5);
    power_off(&mut world);
    assert_eq!(&world.disk[..8], b"tiny1\0\0\0");
}

#[test]
fn arp_and_ping_are_answered() {
    let mut world = started(1, "", vec![0; DISK_BYTES]);
    world.frames.clear();
    world.send(Input::Packet { slot: NET, frame: arp_request() });
    assert!(world.run_until(|world| world.frames.contains(&arp_reply())));
    let payload: Vec<u8> = (0..=255).cycle().take(1001).collect();
    world.send(Input::Packet { slot: NET, frame: ping(&payload) });
    let answered = |world: &mut World| world.frames.iter().any(|f| pong_payload(f) == Some(&payload));
    assert!(world.run_until(answered));
}

#[test]
fn late_duplicate_request_is_ignored() {
    let mut world = started(1, "", vec![0; DISK_BYTES]);
    let mut client = Client { id: 1, seq: 5 };
    client.expect(&mut world, "INC", "", "1");
    client.expect(&mut world, "INC", "", "2");
    client.expect(&mut world, "PUT", " 0 abc", "ok");
    let mut late = Client { id: 1, seq: 5 };
    assert_eq!(late.request(&mut world, "INC", ""), None);
    assert_eq!(late.request(&mut world, "PUT", " 0 def"), None);
    client.expect(&mut world, "GET", "", "2");
    client.expect(&mut world, "CHK", " 0", "abc");
}

#[test]
fn a_disk_error_reaches_the_guest() {
    let mut world = started(1, "", vec![0; DISK_BYTES]);
    let mut client = Client { id: 1, seq: 0 };
    world.disk_fails = true;
    client.expect(&mut world, "PUT", " 3 1", "bad");
    client.expect(&mut world, "CHK", " 3", "bad");
    world.disk_fails = false;
    client.expect(&mut world, "PUT", " 3 1", "ok");
    client.expect(&mut world, "CHK", " 99999", "bad");
}

#[test]
fn disk_contents_persist() {
    let mut world = started(1, "", vec![0; DISK_BYTES]);
    Client { id: 1, seq: 0 }.expect(&mut world, "PUT", " 9 feed", "ok");
    power_off(&mut world);
    let mut world = started(1, "", world.disk);
    assert!(world.uart.contains("boot=2"), "{}", world.uart);
    Client { id: 1, seq: 0 }.expect(&mut world, "CHK", " 9", "feed");
}

#[test]
fn a_guest_without_devices_gets_ready_too() {
    for harts in [1, 8] {
        let bare = Config { ram_bytes: 8 << 20, harts, devices: vec![], rtc_base_ns: 0, ..Config::default() };
        let mut world = World::new(&bare, TINY, "smp=1 ip=192.168.7.9", vec![]);
        let ready = "ready ip=192.168.7.9 disk=none boot=0 rng=none net=none";
        assert!(world.run_until(|world| world.uart.contains(ready)), "{}", world.uart);
        assert!(world.uart.contains(&format!("smp {harts} harts agree")), "{}", world.uart);
        power_off(&mut world);
    }
}

#[test]
fn consoles_echo_and_run_commands() {
    let mut world = started(1, "", vec![0; DISK_BYTES]);
    world.type_line("help");
    assert!(world.run_until(|world| world.uart.contains("help\r\ntiny: commands are")), "{}", world.uart);
    let input = Input::Console { console: ConsoleId::Virtio(TERMINAL), bytes: b"knock".to_vec() };
    world.send(input);
    assert!(world.run_until(|world| world.terminal.ends_with("knock")), "{}", world.terminal);
    for (line, status) in [("poweroff", 0), ("fail 9", 9), ("panic", 99)] {
        let mut world = started(1, "", vec![0; DISK_BYTES]);
        world.type_line(line);
        assert!(!world.run_until(|_| false));
        assert_eq!(world.power_off_status(), Some(status), "{line}: {}", world.uart);
    }
}

#[test]
fn client_can_power_off_guest() {
    let mut world = started(1, "", vec![0; DISK_BYTES]);
    Client { id: 1, seq: 0 }.expect(&mut world, "DIE", " 42", "ok");
    assert!(!world.run_until(|_| false));
    assert_eq!(world.power_off_status(), Some(42));
    assert!(world.outputs.iter().filter(|(_, output)| matches!(output, Output::PowerOff { .. })).count() == 1);
}

#[test]
fn idle_guest_replays_deterministically() {
    let mut world = started(1, "", vec![0; DISK_BYTES]);
    work(&mut world, 60);
    power_off(&mut world);
    assert_deterministic(&world, 1, "");
}

#[test]
fn busy_guest_with_sstc_replays_deterministically() {
    let mut world = started(1, "load=1 sstc=1", vec![0; DISK_BYTES]);
    work(&mut world, 20);
    power_off(&mut world);
    assert_deterministic(&world, 1, "load=1 sstc=1");
}

#[test]
fn four_harts_replay_deterministically() {
    let mut world = started(4, "smp=1", vec![0; DISK_BYTES]);
    assert!(world.uart.contains("tiny: smp 4 harts agree"), "{}", world.uart);
    work(&mut world, 10);
    power_off(&mut world);
    assert_deterministic(&world, 4, "smp=1");
}
