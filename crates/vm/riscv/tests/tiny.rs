//! Runs the embedded guest (guests/tiny) in process. Checks that every device works, and that the state depends only on
//! the inputs, not on where execution pauses, on caches or on snapshots.
//!
//! Tests with real processes are in crates/apps/cli/tests, and per-instruction comparison is in tests/oracle.

use crate::harness::frames::*;
use crate::harness::{Disturbance, LogEntry, Random, TestVm, replay};
use pollux_riscv::{Boot, Config, DeviceConfig, RiscvMachine};
use pollux_types::{ConsoleId, Input, Output};

const TINY: &[u8] = include_bytes!("../../../../guests/tiny/tiny.elf");
const DISK_BYTES: usize = 1 << 20;
/// Slots of the NIC and the virtio console.
const NET: u8 = 1;
const VIRTIO_CONSOLE: u8 = 3;

fn config(harts: u32) -> Config {
    let devices = vec![
        DeviceConfig::Block { bytes: DISK_BYTES as u64, read_only: false, serial: "tiny".into() },
        DeviceConfig::Net { mac: GUEST_MAC },
        DeviceConfig::Rng,
        DeviceConfig::Console,
    ];
    Config { ram_bytes: 8 << 20, harts, devices, rtc_base_ns: 0, ..Config::default() }
}

fn is_ready(vm: &mut TestVm) -> bool {
    vm.uart.find("tiny: ready").is_some_and(|at| vm.uart[at..].contains('\n'))
}

fn boot_guest(harts: u32, command_line: &str, disk: Vec<u8>) -> TestVm {
    let mut vm = TestVm::new(&config(harts), TINY, command_line, disk);
    assert!(vm.run_until(is_ready), "the guest did not become ready:\n{}", vm.uart);
    vm
}

/// A client of the guest's UDP service.
struct Client {
    id: u64,
    seq: u64,
}

impl Client {
    /// Sends a request. Returns the response, or `None` if the guest halted or did not respond.
    fn request(&mut self, vm: &mut TestVm, verb: &str, args: &str) -> Option<String> {
        self.seq += 1;
        self.resend(vm, verb, args)
    }

    fn resend(&mut self, vm: &mut TestVm, verb: &str, args: &str) -> Option<String> {
        let request = format!("{verb} {} {}{args}\n", self.id, self.seq);
        let prefix = format!("{} {} ", self.id, self.seq);
        vm.frames.clear();
        vm.schedule_input(Input::Packet { slot: NET, frame: udp_request(&request) });
        let mut response = None;
        vm.run_until(|vm| {
            let texts = vm.frames.drain(..).filter_map(|frame| udp_response_text(&frame));
            response = texts.filter_map(|text| text.strip_prefix(&prefix).map(|a| a.trim_end().to_owned())).next();
            response.is_some()
        });
        response
    }

    fn assert_response(&mut self, vm: &mut TestVm, verb: &str, args: &str, response: &str) {
        assert_eq!(self.request(vm, verb, args).as_deref(), Some(response), "{verb}{args}");
    }
}

/// Runs a mixed workload: counters, duplicate requests, disk blocks, entropy, time and corrupt frames.
fn run_mixed_workload(vm: &mut TestVm, rounds: u64) {
    let mut client = Client { id: 7, seq: 0 };
    let mut random = Random(rounds | 1);
    for round in 1..=rounds {
        client.assert_response(vm, "INC", "", &round.to_string());
        if round % 3 == 0 {
            assert_eq!(
                client.resend(vm, "INC", ""),
                Some(round.to_string()),
                "a duplicate request is counted only once"
            );
        }
        client.assert_response(vm, "PUT", &format!(" {} {:x}", round % 5, round * 1000), "ok");
        client.assert_response(vm, "CHK", &format!(" {}", round % 5), &format!("{:x}", round * 1000));
        assert_eq!(client.request(vm, "RND", "").map(|text| text.len()), Some(32));
        assert!(client.request(vm, "TIME", "").is_some());
        let mut corrupt = udp_request(&format!("INC 99 {round}\n"));
        let at = 12 + random.below(corrupt.len() as u64 - 12) as usize; // no checksum covers the MAC addresses
        corrupt[at] ^= 1 << random.below(8);
        vm.schedule_input(Input::Packet { slot: NET, frame: corrupt });
        let mut corrupt = echo_request(&[1; 300]);
        corrupt.truncate(random.below(300) as usize + 14);
        vm.schedule_input(Input::Packet { slot: NET, frame: corrupt });
    }
}

fn power_off(vm: &mut TestVm) {
    vm.type_line("poweroff");
    assert!(!vm.run_until(|_| false));
    assert_eq!(vm.power_off_status(), Some(0), "{}", vm.uart);
}

fn assert_deterministic(vm: &TestVm, harts: u32, command_line: &str) {
    let digests = vm.log.iter().filter(|(_, entry)| matches!(entry, LogEntry::Digest(_))).count();
    assert!(digests >= 5, "the log has only {digests} digests, too few for a useful comparison");
    let new_machine = || {
        let boot = Boot::Kernel { image: TINY, initrd: None, command_line };
        RiscvMachine::new(&config(harts), boot).expect("create the machine")
    };
    replay(new_machine(), vm, Disturbance::None);
    for seed in [3, 77] {
        replay(new_machine(), vm, Disturbance::RandomPauses(seed));
    }
    replay(new_machine(), vm, Disturbance::RestoreSnapshots);
}

#[test]
fn guest_can_use_every_device() {
    let mut vm = boot_guest(1, "", vec![0; DISK_BYTES]);
    assert!(vm.uart.contains("ip=10.0.2.15 disk=ok boot=1 rng=ok net=ok"), "{}", vm.uart);
    assert_eq!(vm.virtio_console, "tiny: hello\r\n");
    assert_eq!(vm.frames, [gratuitous_arp()]);
    run_mixed_workload(&mut vm, 5);
    power_off(&mut vm);
    assert_eq!(&vm.disk[..8], b"tiny1\0\0\0");
}

#[test]
fn arp_and_ping_are_answered() {
    let mut vm = boot_guest(1, "", vec![0; DISK_BYTES]);
    vm.frames.clear();
    vm.schedule_input(Input::Packet { slot: NET, frame: arp_request() });
    assert!(vm.run_until(|vm| vm.frames.contains(&arp_reply())));
    let payload: Vec<u8> = (0..=255).cycle().take(1001).collect();
    vm.schedule_input(Input::Packet { slot: NET, frame: echo_request(&payload) });
    let has_reply = |vm: &mut TestVm| vm.frames.iter().any(|f| echo_reply_payload(f) == Some(&payload));
    assert!(vm.run_until(has_reply));
}

#[test]
fn late_duplicate_request_is_ignored() {
    let mut vm = boot_guest(1, "", vec![0; DISK_BYTES]);
    let mut client = Client { id: 1, seq: 5 };
    client.assert_response(&mut vm, "INC", "", "1");
    client.assert_response(&mut vm, "INC", "", "2");
    client.assert_response(&mut vm, "PUT", " 0 abc", "ok");
    let mut late = Client { id: 1, seq: 5 };
    assert_eq!(late.request(&mut vm, "INC", ""), None);
    assert_eq!(late.request(&mut vm, "PUT", " 0 def"), None);
    client.assert_response(&mut vm, "GET", "", "2");
    client.assert_response(&mut vm, "CHK", " 0", "abc");
}

#[test]
fn a_disk_error_reaches_the_guest() {
    let mut vm = boot_guest(1, "", vec![0; DISK_BYTES]);
    let mut client = Client { id: 1, seq: 0 };
    vm.disk_fails = true;
    client.assert_response(&mut vm, "PUT", " 3 1", "bad");
    client.assert_response(&mut vm, "CHK", " 3", "bad");
    vm.disk_fails = false;
    client.assert_response(&mut vm, "PUT", " 3 1", "ok");
    client.assert_response(&mut vm, "CHK", " 99999", "bad");
}

#[test]
fn disk_contents_persist() {
    let mut vm = boot_guest(1, "", vec![0; DISK_BYTES]);
    Client { id: 1, seq: 0 }.assert_response(&mut vm, "PUT", " 9 feed", "ok");
    power_off(&mut vm);
    let mut vm = boot_guest(1, "", vm.disk);
    assert!(vm.uart.contains("boot=2"), "{}", vm.uart);
    Client { id: 1, seq: 0 }.assert_response(&mut vm, "CHK", " 9", "feed");
}

#[test]
fn guest_boots_without_devices() {
    for harts in [1, 8] {
        let no_devices = Config { ram_bytes: 8 << 20, harts, devices: vec![], rtc_base_ns: 0, ..Config::default() };
        let mut vm = TestVm::new(&no_devices, TINY, "smp=1 ip=192.168.7.9", vec![]);
        let ready = "ready ip=192.168.7.9 disk=none boot=0 rng=none net=none";
        assert!(vm.run_until(|vm| vm.uart.contains(ready)), "{}", vm.uart);
        assert!(vm.uart.contains(&format!("smp {harts} harts agree")), "{}", vm.uart);
        power_off(&mut vm);
    }
}

#[test]
fn consoles_echo_and_run_commands() {
    let mut vm = boot_guest(1, "", vec![0; DISK_BYTES]);
    vm.type_line("help");
    assert!(vm.run_until(|vm| vm.uart.contains("help\r\ntiny: commands are")), "{}", vm.uart);
    let input = Input::Console { console: ConsoleId::Virtio(VIRTIO_CONSOLE), bytes: b"knock".to_vec() };
    vm.schedule_input(input);
    assert!(vm.run_until(|vm| vm.virtio_console.ends_with("knock")), "{}", vm.virtio_console);
    for (line, status) in [("poweroff", 0), ("fail 9", 9), ("panic", 99)] {
        let mut vm = boot_guest(1, "", vec![0; DISK_BYTES]);
        vm.type_line(line);
        assert!(!vm.run_until(|_| false));
        assert_eq!(vm.power_off_status(), Some(status), "{line}: {}", vm.uart);
    }
}

#[test]
fn client_can_power_off_guest() {
    let mut vm = boot_guest(1, "", vec![0; DISK_BYTES]);
    Client { id: 1, seq: 0 }.assert_response(&mut vm, "DIE", " 42", "ok");
    assert!(!vm.run_until(|_| false));
    assert_eq!(vm.power_off_status(), Some(42));
    assert!(vm.outputs.iter().filter(|(_, output)| matches!(output, Output::PowerOff { .. })).count() == 1);
}

#[test]
fn idle_guest_replays_deterministically() {
    let mut vm = boot_guest(1, "", vec![0; DISK_BYTES]);
    run_mixed_workload(&mut vm, 60);
    power_off(&mut vm);
    assert_deterministic(&vm, 1, "");
}

#[test]
fn busy_guest_with_sstc_replays_deterministically() {
    let mut vm = boot_guest(1, "load=1 sstc=1", vec![0; DISK_BYTES]);
    run_mixed_workload(&mut vm, 20);
    power_off(&mut vm);
    assert_deterministic(&vm, 1, "load=1 sstc=1");
}

#[test]
fn four_harts_replay_deterministically() {
    let mut vm = boot_guest(4, "smp=1", vec![0; DISK_BYTES]);
    assert!(vm.uart.contains("tiny: smp 4 harts agree"), "{}", vm.uart);
    run_mixed_workload(&mut vm, 10);
    power_off(&mut vm);
    assert_deterministic(&vm, 4, "smp=1");
}
