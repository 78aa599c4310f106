//! Emulates the replication link. This process forwards frames between two TAP devices and can delay them, drop some or
//! drop all, per direction. It replaces `netem`, which many kernels lack.
//!
//! Frames are never reordered, duplicated or corrupted, because TCP would hide that anyway.

use anyhow::{Context, Result};
use pollux_sim::Rng;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::File;
use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

/// Buffer size; larger than the devices' MTU.
const MAX_FRAME_BYTES: usize = 10_000;
/// Interval at which an idle wire checks for shutdown.
const POLL_TIMEOUT_NS: i64 = 100_000_000;
/// A throttled wire drops frames that would be queued for longer than this.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(100);

/// The directions in which a wire drops all frames.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Cut {
    /// From the first device to the second.
    pub forward: bool,
    /// From the second device to the first.
    pub reverse: bool,
}

impl Cut {
    pub const BOTH: Self = Self { forward: true, reverse: true };
    pub const NONE: Self = Self { forward: false, reverse: false };
}

/// Impairments that a wire applies to frames.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LinkConditions {
    pub cut: Cut,
    /// Frames dropped per 1000, in both directions.
    pub loss_permille: u64,
    /// Minimum delay of each frame.
    pub delay: Duration,
    /// Maximum additional delay.
    pub jitter: Duration,
    /// Bandwidth per direction; 0 means unlimited.
    pub bytes_per_s: u64,
}

#[derive(Default)]
struct WireState {
    conditions: Mutex<LinkConditions>,
    stop_requested: AtomicBool,
    delivered: AtomicU64,
    lost: AtomicU64,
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
    pub fn connect(a: File, b: File, seed: u64) -> Result<Self> {
        let state = Arc::<WireState>::default();
        let copies = [a.try_clone(), b.try_clone()];
        let [a2, b2] = copies.map(|copy| copy.context("cannot duplicate a TAP descriptor"));
        for (direction, input, output) in [(0, a, b2?), (1, b, a2?)] {
            let random = Rng::new(seed, &format!("wire from {direction}"));
            let (delay_queue, delayed_frames) = mpsc::channel();
            let queued_frames = Arc::<AtomicU64>::default();
            let (thread_state, thread_queued_frames) = (state.clone(), queued_frames.clone());
            let mut delayed_output = output.try_clone()?;
            std::thread::Builder::new()
                .name(format!("wire{direction}-delay"))
                .spawn(move || deliver_delayed_frames(&delayed_frames, &mut delayed_output, &thread_queued_frames))?;
            std::thread::Builder::new().name(format!("wire{direction}")).spawn(move || {
                forward_frames(direction, input, output, &thread_state, random, &delay_queue, &queued_frames)
            })?;
        }
        Ok(Self { state })
    }

    /// Changes the link conditions.
    pub fn update_conditions(&self, update: impl FnOnce(&mut LinkConditions)) {
        update(&mut self.state.conditions());
    }

    /// Returns the numbers of delivered and dropped frames.
    pub fn frame_counts(&self) -> [u64; 2] {
        [&self.state.delivered, &self.state.lost].map(|count| count.load(Ordering::Relaxed))
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.state.stop_requested.store(true, Ordering::Relaxed);
    }
}

fn forward_frames(
    direction: usize,
    mut input: File,
    mut output: File,
    state: &WireState,
    mut random: Rng,
    delay_queue: &mpsc::Sender<(Instant, Vec<u8>)>,
    queued_frames: &AtomicU64,
) {
    let mut buffer = vec![0; MAX_FRAME_BYTES];
    let mut idle_at = Instant::now();
    let poll_timeout = Timespec { tv_sec: 0, tv_nsec: POLL_TIMEOUT_NS };
    while !state.stop_requested.load(Ordering::Relaxed) {
        if !matches!(poll(&mut [PollFd::new(&input, PollFlags::IN)], Some(&poll_timeout)), Ok(1..)) {
            continue;
        }
        let Ok(bytes) = input.read(&mut buffer) else { continue };
        let conditions = *state.conditions();
        let cut = if direction == 0 { conditions.cut.forward } else { conditions.cut.reverse };
        if cut || random.chance(conditions.loss_permille) {
            state.lost.fetch_add(1, Ordering::Relaxed);
            continue;
        }
        let now = Instant::now();
        let mut delay = Duration::ZERO;
        if let Some(ns) = (bytes as u64 * 1_000_000_000).checked_div(conditions.bytes_per_s) {
            let queue_delay = idle_at.saturating_duration_since(now);
            if queue_delay > MAX_QUEUE_DELAY {
                state.lost.fetch_add(1, Ordering::Relaxed);
                continue;
            }
            delay = queue_delay + Duration::from_nanos(ns);
            idle_at = now + delay;
        }
        state.delivered.fetch_add(1, Ordering::Relaxed);
        let jitter_us = random.below(conditions.jitter.as_micros() as u64 + 1);
        delay += conditions.delay + Duration::from_micros(jitter_us);
        // Bypass the queue only if it is empty, to preserve the order.
        if delay.is_zero() && queued_frames.load(Ordering::Acquire) == 0 {
            // A device that is down drops the frame.
            let _ = output.write(&buffer[..bytes]);
        } else {
            queued_frames.fetch_add(1, Ordering::AcqRel);
            let _ = delay_queue.send((now + delay, buffer[..bytes].to_vec()));
        }
    }
}

/// Writes delayed frames when they are due, until the channel closes.
fn deliver_delayed_frames(
    delayed_frames: &mpsc::Receiver<(Instant, Vec<u8>)>,
    output: &mut File,
    queued_frames: &AtomicU64,
) {
    for (due_at, frame) in delayed_frames {
        std::thread::sleep(due_at.saturating_duration_since(Instant::now()));
        let _ = output.write(&frame);
        queued_frames.fetch_sub(1, Ordering::AcqRel);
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
        wire.update_conditions(|conditions| conditions.cut = Cut { forward: true, reverse: false });
        a.send(&[1]).expect("send a frame");
        b.send(&[2]).expect("send a frame");
        assert_eq!((recv_byte(&a), recv_byte(&b)), (Some(2), None));
        wire.update_conditions(|conditions| conditions.cut = Cut::NONE);
        a.send(&[3]).expect("send a frame");
        assert_eq!(recv_byte(&b), Some(3));
        assert_eq!(wire.frame_counts(), [2, 1]);
    }

    #[test]
    fn delayed_frames_stay_in_order() {
        let (wire, a, b) = wire();
        wire.update_conditions(|conditions| conditions.delay = Duration::from_millis(50));
        let started = Instant::now();
        a.send(&[1]).expect("send a frame");
        while wire.frame_counts() != [1, 0] {
            std::thread::sleep(Duration::from_millis(1));
        }
        wire.update_conditions(|conditions| conditions.delay = Duration::ZERO);
        a.send(&[2]).expect("send a frame");
        assert_eq!((recv_byte(&b), recv_byte(&b)), (Some(1), Some(2)));
        assert!(started.elapsed() >= Duration::from_millis(50));
    }

    #[test]
    fn throttled_wire_drops_excess_frames() {
        let (wire, a, b) = wire();
        wire.update_conditions(|conditions| conditions.bytes_per_s = 100);
        let started = Instant::now();
        // Each frame takes 10 ms, so about eleven fit in the queue.
        for byte in 0..40 {
            a.send(&[byte]).expect("send a frame");
        }
        assert_eq!(recv_byte(&b), Some(0));
        let remaining = std::iter::from_fn(|| recv_byte(&b)).count();
        assert!(started.elapsed() >= Duration::from_millis(100), "{:?}", started.elapsed());
        assert!((5..39).contains(&remaining), "{remaining} of the other 39 frames arrived");
    }

    #[test]
    fn full_loss_drops_every_frame() {
        let (wire, a, b) = wire();
        wire.update_conditions(|conditions| conditions.loss_permille = 1000);
        a.send(&[1]).expect("send a frame");
        assert_eq!(recv_byte(&b), None);
    }
}
