//! Emulates a bad link. This process forwards frames between two TAP devices and can delay them, drop some or
//! drop all, per direction. It replaces `netem`, which many kernels lack.
//!
//! Frames are never reordered, duplicated or corrupted, because TCP would hide that anyway.

use anyhow::Result;
use pollux_sim::Rng;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::File;
use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

/// Buffer size; larger than the devices' MTU.
const MAX_FRAME_BYTES: usize = 10_000;
/// Interval at which an idle wire checks for shutdown.
const POLL_TIMEOUT_NS: i64 = 100_000_000;
/// The lowest nice value.
const HIGHEST_PRIORITY: i32 = -20;

/// The frames that a wire drops, per 1000.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Loss {
    /// From the first device to the second.
    forward_permille: u64,
    /// From the second device to the first.
    reverse_permille: u64,
}

impl Loss {
    pub fn forward(permille: u64) -> Self {
        Self { forward_permille: permille, reverse_permille: 0 }
    }

    pub fn reverse(permille: u64) -> Self {
        Self { forward_permille: 0, reverse_permille: permille }
    }

    pub fn both(permille: u64) -> Self {
        Self { forward_permille: permille, reverse_permille: permille }
    }
}

/// Impairments that a wire applies to frames.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LinkConditions {
    pub loss: Loss,
    /// Longer frames are dropped in both directions, and the sender is not told.
    pub max_frame_bytes: Option<usize>,
    /// Minimum delay of each frame.
    pub delay: Duration,
    /// Maximum additional delay.
    pub jitter: Duration,
}

#[derive(Default)]
struct WireState {
    conditions: Mutex<LinkConditions>,
    stop_requested: AtomicBool,
}

#[derive(Clone, Copy, Debug)]
enum Direction {
    Forward,
    Reverse,
}

struct DelayedFrame {
    due_at: Instant,
    bytes: Vec<u8>,
}

/// A link between two devices. Its threads exit on drop.
pub struct Wire {
    state: Arc<WireState>,
}

impl WireState {
    fn conditions(&self) -> MutexGuard<'_, LinkConditions> {
        self.conditions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wire {
    /// Starts forwarding between two devices.
    pub fn connect(first: File, second: File, seed: u64) -> Result<Self> {
        let wire = Self { state: Arc::default() };
        wire.start_direction(Direction::Forward, first.try_clone()?, second.try_clone()?, seed)?;
        wire.start_direction(Direction::Reverse, second, first, seed)?;
        Ok(wire)
    }

    fn start_direction(&self, direction: Direction, input: File, output: File, seed: u64) -> Result<()> {
        let random = Rng::new(seed, &format!("wire {direction:?}"));
        let state = self.state.clone();
        let (sender, receiver) = mpsc::channel();
        let thread = || std::thread::Builder::new().name("wire".into());
        thread().spawn(move || {
            raise_priority();
            receive_frames(direction, input, &state, random, &sender);
        })?;
        thread().spawn(move || {
            raise_priority();
            deliver_frames(&receiver, output);
        })?;
        Ok(())
    }

    pub fn set_conditions(&self, conditions: LinkConditions) {
        *self.state.conditions() = conditions;
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.state.stop_requested.store(true, Ordering::Relaxed);
    }
}

/// A wait for a CPU would delay the frames, and the daemons would take the link for congested instead of bad.
fn raise_priority() {
    // On Linux, this affects only the calling thread. It fails without root, as in the unit tests.
    _ = rustix::process::setpriority_process(None, HIGHEST_PRIORITY);
}

fn receive_frames(
    direction: Direction,
    mut input: File,
    state: &WireState,
    mut random: Rng,
    queue: &mpsc::Sender<DelayedFrame>,
) {
    let mut buffer = vec![0; MAX_FRAME_BYTES];
    let poll_timeout = Timespec { tv_sec: 0, tv_nsec: POLL_TIMEOUT_NS };
    while !state.stop_requested.load(Ordering::Relaxed) {
        if !matches!(poll(&mut [PollFd::new(&input, PollFlags::IN)], Some(&poll_timeout)), Ok(1..)) {
            continue;
        }
        let Ok(length) = input.read(&mut buffer) else { continue };
        let conditions = *state.conditions();
        let loss_permille = match direction {
            Direction::Forward => conditions.loss.forward_permille,
            Direction::Reverse => conditions.loss.reverse_permille,
        };
        let is_lost = random.chance(loss_permille);
        let is_too_long = conditions.max_frame_bytes.is_some_and(|limit| length > limit);
        if is_lost || is_too_long {
            continue;
        }
        let jitter = Duration::from_micros(random.below(conditions.jitter.as_micros() as u64 + 1));
        let frame =
            DelayedFrame { due_at: Instant::now() + conditions.delay + jitter, bytes: buffer[..length].to_vec() };
        if queue.send(frame).is_err() {
            return;
        }
    }
}

/// Writes frames when they are due, until the channel closes.
fn deliver_frames(queue: &mpsc::Receiver<DelayedFrame>, mut output: File) {
    for frame in queue {
        std::thread::sleep(frame.due_at.saturating_duration_since(Instant::now()));
        if let Err(error) = output.write(&frame.bytes) {
            tracing::debug!("a device that is down has dropped a frame: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixDatagram;

    /// Returns a wire between two datagram socket pairs, and their outer ends.
    fn wire() -> (Wire, UnixDatagram, UnixDatagram) {
        let pairs = [0, 1].map(|_| UnixDatagram::pair().expect("create a socket pair"));
        let [(a, near_a), (b, near_b)] = pairs;
        for far in [&a, &b] {
            far.set_read_timeout(Some(Duration::from_millis(300))).expect("set the read timeout");
        }
        let [near_a, near_b] = [near_a, near_b].map(|near| File::from(OwnedFd::from(near)));
        (Wire::connect(near_a, near_b, 1).expect("start the forwarding threads"), a, b)
    }

    fn recv_byte(end: &UnixDatagram) -> Option<u8> {
        let mut buffer = [0; 9];
        let bytes = end.recv(&mut buffer).ok()?;
        (bytes == 1).then_some(buffer[0])
    }

    #[test]
    fn cut_is_one_way_and_reversible() {
        let (wire, a, b) = wire();
        wire.set_conditions(LinkConditions { loss: Loss::forward(1000), ..LinkConditions::default() });
        a.send(&[1]).expect("send a frame");
        b.send(&[2]).expect("send a frame");
        assert_eq!((recv_byte(&a), recv_byte(&b)), (Some(2), None));
        wire.set_conditions(LinkConditions::default());
        a.send(&[3]).expect("send a frame");
        assert_eq!(recv_byte(&b), Some(3));
    }

    #[test]
    fn delayed_frames_stay_in_order() {
        let (wire, a, b) = wire();
        let delay = Duration::from_millis(50);
        wire.set_conditions(LinkConditions { delay, jitter: delay, ..LinkConditions::default() });
        let started = Instant::now();
        for byte in 0..8 {
            a.send(&[byte]).expect("send a frame");
        }
        for byte in 0..8 {
            assert_eq!(recv_byte(&b), Some(byte));
        }
        assert!(started.elapsed() >= delay);
    }

    #[test]
    fn only_frames_over_the_limit_are_dropped() {
        let (wire, a, b) = wire();
        wire.set_conditions(LinkConditions { max_frame_bytes: Some(1), ..LinkConditions::default() });
        a.send(&[1, 1]).expect("send a frame");
        a.send(&[2]).expect("send a frame");
        assert_eq!(recv_byte(&b), Some(2));
    }

    #[test]
    fn full_loss_drops_every_frame() {
        let (wire, a, b) = wire();
        wire.set_conditions(LinkConditions { loss: Loss::both(1000), ..LinkConditions::default() });
        a.send(&[1]).expect("send a frame");
        assert_eq!(recv_byte(&b), None);
    }
}
