//! Resync between two processes, one of which is killed at varying points. Each test re-executes the test
//! binary as the peer.

#[path = "../../../../tests/prng.rs"]
mod prng;

use pollux_api::{BranchId, Lineage};
use pollux_io::events::{Inbox, inbox};
use pollux_storage::disk::{DiskImage, DiskServer};
use pollux_storage::label::{self, DiskLabel};
use pollux_storage::resync::{ResyncSource, ResyncTarget, SourceAction};
use pollux_types::{DiskOp, DiskRequest, Generation};
use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);
const DISK_BYTES: u64 = 8 << 20;
/// Set in the child process to `ROLE DIRECTORY`. The directory contains the socket and the images.
const CHILD_ENV_VAR: &str = "POLLUX_TEST_MIRROR_PART";

fn send(stream: &mut UnixStream, frame: &[u8]) -> io::Result<()> {
    stream.write_all(&(frame.len() as u32).to_le_bytes())?;
    stream.write_all(frame)
}

fn receive(stream: &mut UnixStream) -> io::Result<Vec<u8>> {
    let mut len = [0; 4];
    stream.read_exact(&mut len)?;
    let mut frame = vec![0; u32::from_le_bytes(len) as usize];
    stream.read_exact(&mut frame)?;
    Ok(frame)
}

/// Spawns a thread that receives frames until the peer disconnects.
fn spawn_receiver(mut stream: UnixStream) -> Receiver<Vec<u8>> {
    let (sender, frames) = channel();
    std::thread::spawn(move || {
        while let Ok(frame) = receive(&mut stream) {
            if sender.send(frame).is_err() {
                return;
            }
        }
    });
    frames
}

/// A served disk with a generator of random writes.
struct FakeGuest {
    server: DiskServer,
    inbox: Inbox,
    rng_state: u64,
}

impl FakeGuest {
    fn new(image: &Path, seed: u64) -> Self {
        let (events, inbox) = inbox();
        let image = DiskImage::open(image, false, true).expect("open the image");
        let server = image.serve(0, events).expect("start the disk thread");
        let lineage = Lineage::default().after_start(BranchId(1), Generation(0), 0);
        server.tracker().expect("the disk is replicated").set_lineage(lineage);
        Self { server, inbox, rng_state: seed }
    }

    fn random_below(&mut self, bound: u64) -> u64 {
        prng::splitmix(&mut self.rng_state) % bound
    }

    fn write_random(&mut self) {
        let offset = self.random_below(DISK_BYTES / 512 - 64) * 512;
        let fill = self.random_below(256) as u8;
        let data = vec![fill; 512 * (1 + self.random_below(64) as usize)];
        self.server.submit(DiskRequest { slot: 0, request: 1, op: DiskOp::Write { offset, data } });
        assert!(self.inbox.wait(TIMEOUT).is_some());
    }
}

/// Runs the source side. The guest stops writing at the resync's snapshot point, so that the images can be compared.
/// Returns false if the peer disconnects.
fn run_source(guest: &mut FakeGuest, mut stream: UnixStream) -> bool {
    let responses = spawn_receiver(stream.try_clone().expect("clone the socket"));
    let trackers = vec![guest.server.tracker().expect("the disk is replicated").clone()];
    let mut source = ResyncSource::new(trackers).expect("start the resync");
    let started = Instant::now();
    let mut has_snapshot = false;
    loop {
        assert!(started.elapsed() < TIMEOUT, "{:?}", source.progress());
        if !has_snapshot {
            guest.write_random();
            if source.has_converged() {
                guest.server.begin_snapshot();
                has_snapshot = true;
            }
        }
        match source.poll().expect("poll the source") {
            SourceAction::Send(frame) if send(&mut stream, &frame).is_err() => return false,
            SourceAction::Send(_) => {}
            SourceAction::Wait(time) => match responses.recv_timeout(time) {
                Ok(frame) => source.handle_frame(&frame).expect("handle the frame"),
                Err(std::sync::mpsc::RecvTimeoutError::Disconnected) => return false,
                Err(_) => {}
            },
            SourceAction::Done => return true,
        }
    }
}

/// Runs the target side. Returns false if the peer disconnects.
fn run_target(image: &Path, mut stream: UnixStream) -> bool {
    let image = DiskImage::open(image, false, true).expect("open the image");
    let label = DiskLabel::new("vm", Generation(1), "a1", &"/".parse().expect("parse the store URL"));
    let mut target = ResyncTarget::new(vec![(0, image)], label);
    while !target.is_complete() {
        let Ok(frame) = receive(&mut stream) else { return false };
        target.handle_frame(&frame).expect("handle the frame");
        while let Some(frame) = target.poll_frame() {
            if send(&mut stream, &frame).is_err() {
                return false;
            }
        }
    }
    true
}

/// The entry point of the child process.
fn run_child(child_args: std::ffi::OsString) {
    let child_args = child_args.into_string().expect("the variable is UTF-8");
    let [role, directory] = child_args.split(' ').collect::<Vec<_>>()[..] else { panic!("{child_args}") };
    let directory = Path::new(directory);
    let stream = UnixStream::connect(directory.join("socket")).expect("connect to the socket");
    let done = match role {
        "target" => run_target(&directory.join("to"), stream),
        _ => run_source(&mut FakeGuest::new(&directory.join("from"), u64::from(std::process::id())), stream),
    };
    assert!(done, "the parent disconnected");
}

struct Fixture {
    directory: tempfile::TempDir,
    listener: UnixListener,
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let listener = UnixListener::bind(directory.path().join("socket")).expect("bind the socket");
        for name in ["from", "to"] {
            std::fs::File::create(directory.path().join(name))
                .and_then(|file| file.set_len(DISK_BYTES))
                .expect("write the test file");
        }
        Self { directory, listener }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Spawns a child in `role`, and returns it with its connection.
    fn spawn_peer(&self, role: &str) -> (Child, UnixStream) {
        let child = Command::new(std::env::current_exe().expect("find the test executable"))
            .args(["--exact", "resync_recovers_from_killed_target"])
            .env(CHILD_ENV_VAR, format!("{role} {}", self.directory.path().display()))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("spawn the child");
        (child, self.listener.accept().expect("accept the connection").0)
    }

    /// Kills `child` after a delay that grows with `round`.
    fn kill_later(mut child: Child, round: u64) -> std::thread::JoinHandle<()> {
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(round * round * 2));
            let _ = child.kill();
            let _ = child.wait();
        })
    }

    fn assert_images_equal(&self) {
        let [from, to] = ["from", "to"].map(|name| std::fs::read(self.path(name)).expect("read the file"));
        assert!(from == to, "the images differ");
        assert!(from.iter().any(|byte| *byte != 0), "nothing was written");
        let label = label::read(&self.path("to")).expect("read the label").expect("the image has a label");
        assert!(!label.unfinished);
    }
}

#[test]
fn resync_recovers_from_killed_target() {
    if let Some(child_args) = std::env::var_os(CHILD_ENV_VAR) {
        return run_child(child_args);
    }
    let fixture = Fixture::new();
    let mut guest = FakeGuest::new(&fixture.path("from"), 7);
    for _ in 0..200 {
        guest.write_random();
    }
    for round in 0..8 {
        let (child, stream) = fixture.spawn_peer("target");
        let killer = Fixture::kill_later(child, round);
        // The resync may finish before the kill.
        run_source(&mut guest, stream);
        killer.join().expect("join the thread");
        for _ in 0..20 {
            guest.write_random();
        }
    }
    let (mut child, stream) = fixture.spawn_peer("target");
    assert!(run_source(&mut guest, stream), "the undisturbed resync must complete");
    assert!(child.wait().expect("wait for the child").success());
    fixture.assert_images_equal();
}

#[test]
fn resync_recovers_from_killed_source() {
    let fixture = Fixture::new();
    for round in 0..8 {
        let (child, stream) = fixture.spawn_peer("source");
        let killer = Fixture::kill_later(child, round);
        let complete = run_target(&fixture.path("to"), stream);
        killer.join().expect("join the thread");
        let label = label::read(&fixture.path("to")).expect("read the label");
        // If the source was killed before it sent data, the image is unchanged and may have no label.
        assert!(!complete || label.is_some_and(|label| !label.unfinished), "round {round}");
    }
    let (mut child, stream) = fixture.spawn_peer("source");
    assert!(run_target(&fixture.path("to"), stream), "the undisturbed resync must complete");
    assert!(child.wait().expect("wait for the child").success());
    fixture.assert_images_equal();
}
