//! Copies of disks between two processes, either of which is killed at random points. The other side of each test is this
//! program again, as a process of its own.

use pollux_io::events::{Inbox, inbox};
use pollux_storage::disk::{DiskServer, Image};
use pollux_storage::label::{self, DiskLabel};
use pollux_storage::resync::{Next, Source, Target};
use pollux_types::{DiskOp, DiskRequest, Generation};
use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(120);
const BYTES: u64 = 8 << 20;
/// Names the socket and the image of a process that plays a part.
const PART: &str = "POLLUX_TEST_MIRROR_PART";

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

/// What the other side says, until it hangs up.
fn hear(mut stream: UnixStream) -> Receiver<Vec<u8>> {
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

/// A disk, and a guest that writes to it.
struct Guest {
    server: DiskServer,
    inbox: Inbox,
    random: u64,
}

impl Guest {
    fn new(image: &Path, seed: u64) -> Self {
        let (events, inbox) = inbox();
        let image = Image::open(image, false, true).expect("fine");
        Self { server: image.serve(0, events).expect("a thread"), inbox, random: seed }
    }

    fn draw(&mut self, below: u64) -> u64 {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % below
    }

    fn write(&mut self) {
        let (offset, fill) = (self.draw(BYTES / 512 - 64) * 512, self.draw(256) as u8);
        let data = vec![fill; 512 * (1 + self.draw(64) as usize)];
        self.server.submit(DiskRequest { slot: 0, request: 1, op: DiskOp::Write { offset, data } });
        assert!(self.inbox.wait(PATIENCE).is_some());
    }
}

/// Copies the guest's disk to whoever is at the other end. The guest writes until the instant that is copied, and not
/// later, so that both images can be compared. False: the other end is gone.
fn copy(guest: &mut Guest, mut stream: UnixStream) -> bool {
    let said = hear(stream.try_clone().expect("a descriptor"));
    let watches = vec![guest.server.watch().expect("replicated").clone()];
    let mut source = Source::new(watches).expect("random bytes");
    let (begun, mut is_frozen) = (Instant::now(), false);
    loop {
        assert!(begun.elapsed() < PATIENCE, "{:?}", source.progress());
        if !is_frozen {
            guest.write();
            if source.is_settled() {
                guest.server.freeze();
                is_frozen = true;
            }
        }
        match source.poll().expect("this side is well") {
            Next::Send(frame) if send(&mut stream, &frame).is_err() => return false,
            Next::Send(_) => {}
            Next::Wait(time) => match said.recv_timeout(time) {
                Ok(frame) => source.handle_frame(&frame).expect("a right answer"),
                Err(std::sync::mpsc::RecvTimeoutError::Disconnected) => return false,
                Err(_) => {}
            },
            Next::Done => return true,
        }
    }
}

/// Takes a copy in. False: the other end is gone.
fn take(image: &Path, mut stream: UnixStream) -> bool {
    let image = Image::open(image, false, true).expect("fine");
    let mark = DiskLabel::new("vm", Generation(1), "a1", &"/".parse().expect("a folder"));
    let mut target = Target::new(vec![(0, image)], mark);
    while !target.is_whole() {
        let Ok(frame) = receive(&mut stream) else { return false };
        target.handle_frame(&frame).expect("this side is well");
        while let Some(frame) = target.poll_frame() {
            if send(&mut stream, &frame).is_err() {
                return false;
            }
        }
    }
    true
}

/// The work of a child process that the test kills.
fn run_child(part: std::ffi::OsString) {
    let part = part.into_string().expect("plain");
    let [role, folder] = part.split(' ').collect::<Vec<_>>()[..] else { panic!("{part}") };
    let folder = Path::new(folder);
    let stream = UnixStream::connect(folder.join("socket")).expect("it listens");
    let done = match role {
        "target" => take(&folder.join("to"), stream),
        _ => copy(&mut Guest::new(&folder.join("from"), u64::from(std::process::id())), stream),
    };
    assert!(done, "the other side is gone");
}

struct Stage {
    folder: tempfile::TempDir,
    listener: UnixListener,
}

impl Stage {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let listener = UnixListener::bind(folder.path().join("socket")).expect("free");
        for name in ["from", "to"] {
            std::fs::File::create(folder.path().join(name))
                .and_then(|file| file.set_len(BYTES))
                .expect("room");
        }
        Self { folder, listener }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Another process, and the way to it.
    fn start(&self, role: &str) -> (Child, UnixStream) {
        let child = Command::new(std::env::current_exe().expect("this program"))
            .args([
                "--exact",
                "a_target_that_is_killed_at_any_point_is_copied_to_again_and_the_guest_never_notices",
            ])
            .env(PART, format!("{role} {}", self.folder.path().display()))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("it starts");
        (child, self.listener.accept().expect("it connects").0)
    }

    /// Kills a process after a while that grows with `round`.
    fn kill_later(mut child: Child, round: u64) -> std::thread::JoinHandle<()> {
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(round * round * 2));
            let _ = child.kill();
            let _ = child.wait();
        })
    }

    fn assert_equal(&self) {
        let [from, to] = ["from", "to"].map(|name| std::fs::read(self.path(name)).expect("there"));
        assert!(from == to, "the images differ");
        assert!(from.iter().any(|byte| *byte != 0), "nothing was written");
        let mark = label::read(&self.path("to")).expect("whole").expect("it is marked");
        assert!(!mark.unfinished);
    }
}

#[test]
fn a_target_that_is_killed_at_any_point_is_copied_to_again_and_the_guest_never_notices() {
    if let Some(part) = std::env::var_os(PART) {
        return run_child(part);
    }
    let stage = Stage::new();
    let mut guest = Guest::new(&stage.path("from"), 7);
    (0..200).for_each(|_| guest.write());
    for round in 0..8 {
        let (child, stream) = stage.start("target");
        let killing = Stage::kill_later(child, round);
        // Fast ones may be done by then.
        copy(&mut guest, stream);
        killing.join().expect("no panic");
        (0..20).for_each(|_| guest.write());
    }
    let (mut child, stream) = stage.start("target");
    assert!(copy(&mut guest, stream), "nobody kills it");
    assert!(child.wait().expect("ours").success());
    stage.assert_equal();
}

#[test]
fn a_source_that_is_killed_at_any_point_leaves_a_target_that_the_next_one_makes_whole() {
    let stage = Stage::new();
    for round in 0..8 {
        let (child, stream) = stage.start("source");
        let killing = Stage::kill_later(child, round);
        let whole = take(&stage.path("to"), stream);
        killing.join().expect("no panic");
        let mark = label::read(&stage.path("to")).expect("whole");
        // One that was killed before it had sent anything has changed nothing.
        assert!(!whole || mark.is_some_and(|mark| !mark.unfinished), "round {round}");
    }
    let (mut child, stream) = stage.start("source");
    assert!(take(&stage.path("to"), stream), "nobody kills it");
    assert!(child.wait().expect("ours").success());
    stage.assert_equal();
}
