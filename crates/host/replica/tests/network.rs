//! Tests a NIC against a real switch: reconnection after the switch restarts, and fencing when the peer may
//! have taken over.

#[path = "../../gateway/tests/common/link.rs"]
mod link;

use link::FaultyLink;
use pollux_gateway::{Config, PortClient, PortReceiver, PortSender, StopHandle, Switch, SwitchError};
use pollux_io::clock;
use pollux_io::net::{Addressing, NetTarget, Nic, rarp_announcement};
use pollux_replica::host_io::SystemIo;
use pollux_replication::{Event, HostIo, HostTime};
use pollux_types::{Frames, Generation, Output};
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const GUEST_MAC: [u8; 6] = [0x52, 0x54, 0, 0x12, 0x34, 0x56];
const OTHER_MAC: [u8; 6] = [0x52, 0x54, 0, 0x65, 0x43, 0x21];

struct RunningSwitch(StopHandle, JoinHandle<Result<(), SwitchError>>);

fn start_switch(path: &Path) -> RunningSwitch {
    let switch = Switch::bind(Config::new(path.into())).expect("bind the switch");
    let stop_handle = StopHandle::new().expect("create the stop handle");
    let thread = std::thread::spawn({
        let stop_handle = stop_handle.clone();
        move || switch.run(&stop_handle)
    });
    RunningSwitch(stop_handle, thread)
}

impl RunningSwitch {
    fn stop(self) {
        self.0.stop();
        self.1.join().expect("join the thread").expect("the switch exits cleanly");
    }
}

/// Connects another port to the same switch.
fn connect_other_port(path: &Path) -> (PortSender, PortReceiver) {
    PortClient::connect(path, Duration::from_secs(60)).expect("connect to the switch").split()
}

/// Spawns a thread that forwards the frames of `receiver` to a channel.
fn spawn_receiver(mut receiver: PortReceiver) -> Receiver<Vec<u8>> {
    let (sender, frames) = channel();
    std::thread::spawn(move || {
        let mut frame = Vec::new();
        while receiver.recv(&mut frame).is_ok() && sender.send(frame.clone()).is_ok() {}
    });
    frames
}

fn connect(socket: &Path, has_offloads: bool) -> SystemIo {
    let mut io = SystemIo::new().expect("create the poller");
    let nic = Nic { slot: 0, mac: GUEST_MAC, has_offloads };
    io.add_net(nic, &NetTarget::Switch(socket.into()), Addressing::ByNetwork).expect("open the port");
    io
}

fn connected_io(path: &Path) -> SystemIo {
    connect(path, false)
}

fn send(io: &mut SystemIo, frame: Vec<u8>) {
    io.emit_output(Output::Packet { slot: 0, frame });
    io.flush_outputs();
}

fn frame(to: [u8; 6], from: [u8; 6], fill: u8) -> Vec<u8> {
    let mut frame = [to, from].concat();
    frame.extend([0x88, 0xb5]); // EtherType for local experiments
    frame.resize(60, fill);
    frame
}

/// Runs loop iterations until `done` returns true, and returns their events. Panics after a bounded number, so that a failure does not
/// hang the test.
fn run_until(io: &mut SystemIo, is_primary: bool, mut done: impl FnMut(&SystemIo, &[Event]) -> bool) -> Vec<Event> {
    let mut events = Vec::new();
    for _ in 0..100_000 {
        if done(io, &events) {
            return events;
        }
        io.begin_iteration(is_primary);
        io.set_lease(HostTime(u64::MAX));
        io.wait(HostTime(clock::now().0 + 1_000_000));
        events.extend(std::iter::from_fn(|| io.poll_event()));
    }
    panic!("condition not reached");
}

#[test]
fn port_reconnects_and_announces_guest() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let path = directory.path().join("switch");
    let first = start_switch(&path);
    let mut io = connected_io(&path);
    first.stop();
    run_until(&mut io, true, |io, _| !io.nets_down().is_empty());

    let second = start_switch(&path);
    let (mut sender, receiver) = connect_other_port(&path);
    let frames = spawn_receiver(receiver);
    let mut received = None;
    let events = run_until(&mut io, true, |_, _| {
        received = frames.try_recv().ok();
        received.is_some()
    });
    assert_eq!(received, Some(rarp_announcement(GUEST_MAC)), "the announcement must be the first frame");
    assert!(io.nets_down().is_empty() && events.contains(&Event::LinkUp { slot: 0 }), "{events:?}");

    sender.send(&frame(GUEST_MAC, OTHER_MAC, 1)).and_then(|()| sender.flush()).expect("send the frame");
    let expected = Event::Packet { slot: 0, frame: frame(GUEST_MAC, OTHER_MAC, 1) };
    run_until(&mut io, true, |_, events| events.contains(&expected));
    send(&mut io, frame(OTHER_MAC, GUEST_MAC, 2));
    while frames.recv_timeout(Duration::from_secs(30)).expect("receive before the timeout")
        != frame(OTHER_MAC, GUEST_MAC, 2)
    {}
    drop(io);
    second.stop();
}

/// To measure a longer outage: `POLLUX_CUT_S=600 cargo test -p pollux-replica --test network network_outage --
/// --nocapture`.
#[test]
fn network_outage_is_detected_and_port_recovers() {
    let outage_s = std::env::var("POLLUX_CUT_S").map_or(5.0, |text| text.parse().expect("parse POLLUX_CUT_S"));
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let switch = Switch::bind(Config::new(directory.path().join("switch"))).expect("bind the switch");
    let link = FaultyLink::new(&switch.bound().listen);
    let stop_handle = StopHandle::new().expect("create the stop handle");
    let thread = std::thread::spawn({
        let stop_handle = stop_handle.clone();
        move || switch.run(&stop_handle)
    });
    let mut io = connect(&link.addr, false);
    link.set_cut(true);
    let outage_start = Instant::now();
    run_until(&mut io, true, |io, _| !io.nets_down().is_empty());
    let detection_time = outage_start.elapsed();
    std::thread::sleep(Duration::from_secs_f64(outage_s).saturating_sub(detection_time));
    link.set_cut(false);
    let restored_at = Instant::now();
    run_until(&mut io, true, |io, _| io.nets_down().is_empty());
    let recovery = restored_at.elapsed();
    println!("outage of {outage_s} s: detected after {detection_time:?}, port recovered {recovery:?} after it ended");
    assert!(recovery < Duration::from_secs(10), "recovery took {recovery:?}; the target on an idle machine is 1.2 s");
    drop(io);
    stop_handle.stop();
    thread.join().expect("join the thread").expect("the switch exits cleanly");
}

#[test]
fn reconnecting_backup_does_not_announce_guest() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let path = directory.path().join("switch");
    let first = start_switch(&path);
    let mut io = connected_io(&path);
    first.stop();
    run_until(&mut io, false, |io, _| !io.nets_down().is_empty());
    let second = start_switch(&path);
    let (mut sender, receiver) = connect_other_port(&path);
    let frames = spawn_receiver(receiver);
    run_until(&mut io, false, |io, _| io.nets_down().is_empty());
    // A received broadcast shows that the port works. The next iteration handles the reconnection.
    sender.send(&frame([0xff; 6], OTHER_MAC, 1)).and_then(|()| sender.flush()).expect("send the frame");
    run_until(&mut io, false, |_, events| events.iter().any(|event| matches!(event, Event::Packet { .. })));
    io.begin_iteration(false);
    io.close(true);
    drop(io);
    second.stop();
    assert_eq!(frames.into_iter().count(), 0, "a backup must send no frame for the guest");
}

#[test]
fn fenced_replica_sends_no_frames() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let path = directory.path().join("switch");
    let switch = start_switch(&path);
    let mut io = connected_io(&path);
    let frames = spawn_receiver(connect_other_port(&path).1);
    send(&mut io, frame([0xff; 6], GUEST_MAC, 1));
    assert_eq!(frames.recv().expect("receive from the channel"), frame([0xff; 6], GUEST_MAC, 1));
    io.hold_fences();
    io.claim(Generation(1));
    send(&mut io, frame([0xff; 6], GUEST_MAC, 2));
    io.close(false);
    drop(io);
    switch.stop();
    assert_eq!(frames.into_iter().count(), 0, "no frame may pass the fence");
}

#[test]
fn newest_generation_owns_mac_address() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let path = directory.path().join("switch");
    let switch = start_switch(&path);
    let survivor = connected_io(&path);
    let stale = connected_io(&path);
    let frames = spawn_receiver(connect_other_port(&path).1);
    survivor.register_macs(Generation(2));
    stale.register_macs(Generation(0));
    let send_frame = |mut io: SystemIo, fill| {
        send(&mut io, frame([0xff; 6], GUEST_MAC, fill));
        io
    };
    let survivor = send_frame(survivor, 1);
    assert_eq!(
        frames.recv_timeout(Duration::from_secs(30)).expect("receive before the timeout"),
        frame([0xff; 6], GUEST_MAC, 1)
    );
    let stale = send_frame(stale, 2);
    assert!(
        frames.recv_timeout(Duration::from_millis(300)).is_err(),
        "a stale generation must not take the MAC address"
    );
    let mut next = connected_io(&path);
    next.open_fences(Generation(3));
    let next = send_frame(next, 3);
    assert_eq!(
        frames.recv_timeout(Duration::from_secs(30)).expect("receive before the timeout"),
        frame([0xff; 6], GUEST_MAC, 3)
    );
    drop((survivor, stale, next));
    switch.stop();
}

#[test]
fn frames_wait_in_order_while_the_fence_is_held_or_the_lease_has_expired() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let path = directory.path().join("switch");
    let switch = start_switch(&path);
    let mut io = connected_io(&path);
    let frames = spawn_receiver(connect_other_port(&path).1);
    let numbered = |number: u16| [frame([0xff; 6], GUEST_MAC, 0), number.to_be_bytes().repeat(500)].concat();
    io.hold_fences();
    send(&mut io, numbered(0));
    io.set_lease(HostTime(0));
    io.open_fences(Generation(1));
    for number in 1..5000 {
        send(&mut io, numbered(number));
    }
    assert!(frames.recv_timeout(Duration::from_millis(50)).is_err(), "no frame may pass");
    let queued = 5000 - io.packets_dropped() as u16;
    let mut received = Vec::new();
    assert!((3000..4000).contains(&queued), "the queue holds 4 MiB, not {queued} frames");
    run_until(&mut io, true, |_, _| {
        received.extend(frames.try_iter());
        received.len() == usize::from(queued)
    });
    assert!(received.into_iter().eq((0..queued).map(numbered)));
    switch.stop();
}

#[test]
fn long_release_does_not_wait_for_its_end() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let path = directory.path().join("switch");
    let switch = start_switch(&path);
    let mut io = connected_io(&path);
    let frames = spawn_receiver(connect_other_port(&path).1);
    let frame = [frame([0xff; 6], GUEST_MAC, 0), vec![0; 1000]].concat();
    // Otherwise a release of more than the queue holds would lose frames.
    for _ in 0..100 {
        io.emit_output(Output::Packet { slot: 0, frame: frame.clone() });
    }
    assert_eq!(frames.recv_timeout(Duration::from_secs(20)), Ok(frame));
    switch.stop();
}

fn frames_in(events: &[Event]) -> Vec<&[u8]> {
    let mut all = Vec::new();
    for event in events {
        match event {
            Event::Packet { frame, .. } => all.push(&frame[..]),
            Event::Frames { frames, .. } => all.extend(frames.iter().map(|frame| frame.bytes)),
            _ => {}
        }
    }
    all
}

#[test]
fn large_frame_reaches_a_native_guest_whole_and_a_vm_as_segments() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let path = directory.path().join("switch");
    let switch = start_switch(&path);
    let [mut sender, mut native, mut vm] = [true, true, false].map(|kind| connect(&path, kind));
    let headers = [8, 0, 0x45, 0, 0xea, 0x88, 0, 0, 0x40, 0, 64, 6, 0, 0, 10, 0, 2, 15, 10, 0, 2, 16, 0, 1, 0, 2];
    let mut large =
        [&OTHER_MAC[..], &GUEST_MAC, &headers, &[0; 8], &[0x50, 0x10, 1, 0, 0, 0, 0, 0], &[7; 60_000]].concat();
    sender.emit_output(Output::Frames { slot: 0, frames: Frames::single(&large, Some(1000)) });
    // The same segment with 10 bytes of payload, and with a wrong checksum.
    large[16..18].copy_from_slice(&[0, 50]);
    send(&mut sender, large[..64].to_vec());
    send(&mut sender, frame(OTHER_MAC, GUEST_MAC, 1));
    let lengths = |io: &mut SystemIo| {
        let events = run_until(io, true, |_, events| frames_in(events).contains(&&frame(OTHER_MAC, GUEST_MAC, 1)[..]));
        Vec::from_iter(frames_in(&events).iter().map(|frame| frame.len()))
    };
    assert_eq!((lengths(&mut native), native.packets_dropped()), (vec![60_054, 60], 1));
    assert_eq!(lengths(&mut vm), [&[1054; 60][..], &[64, 60]].concat());
    switch.stop();
}

#[test]
fn event_descriptors_are_readable_until_the_loop_has_drained_them() {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let path = directory.path().join("switch");
    let switch = start_switch(&path);
    let mut io = connected_io(&path);
    let mut other = connected_io(&path);
    let fds = io.event_fds();
    let is_readable =
        |fd, tv_sec| poll(&mut [PollFd::new(fd, PollFlags::IN)], Some(&Timespec { tv_sec, tv_nsec: 0 })) == Ok(1);
    while io.poll_event().is_some() {}
    assert!(!is_readable(&fds.control, 0));
    io.sender().send(Event::PowerButton).expect("send the event");
    assert!(is_readable(&fds.control, 0));
    assert_eq!([io.poll_event(), io.poll_event()], [Some(Event::PowerButton), None]);
    assert!(!is_readable(&fds.control, 0));
    send(&mut other, frame([0xff; 6], OTHER_MAC, 1));
    // A heartbeat of the switch also makes the descriptor readable.
    while io.poll_event().is_none() {
        assert!(is_readable(&fds.nic, 60));
    }
    switch.stop();
}
