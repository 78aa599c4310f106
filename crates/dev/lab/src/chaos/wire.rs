//! The replication link: this process forwards frames between two TAP devices and can delay, drop or cut
//! them, per direction. It replaces `netem`, which many kernels lack.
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
struct Shared {
    conditions: Mutex<LinkConditions>,
    stop_requested: AtomicBool,
    delivered: AtomicU64,
    lost: AtomicU64,
}

/// A link between two devices. Its threads exit on drop.
pub struct Wire {
    shared: Arc<Shared>,
}

impl Shared {
    fn conditions(&self) -> MutexGuard<'_, LinkConditions> {
        self.conditions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wire {
    /// Starts forwarding between two devices.
    pub fn connect(a: File, b: File, seed: u64) -> Result<Self> {
        let shared = Arc::<Shared>::default();
        let copies = [a.try_clone(), b.try_clone()];
        let [a2, b2] = copies.map(|copy| copy.context("cannot duplicate a TAP descriptor"));
        for (from, input, output) in [(0, a, b2?), (1, b, a2?)] {
            let random = Rng::new(seed, &format!("wire from {from}"));
            let (delay_queue, due) = mpsc::channel();
            let waiting = Arc::<AtomicU64>::default();
            let (thread_shared, thread_waiting) = (shared.clone(), waiting.clone());
            let mut delayed = output.try_clone()?;
            std::thread::Builder::new()
                .name(format!("wire{from}-late"))
                .spawn(move || deliver(&due, &mut delayed, &thread_waiting))?;
            std::thread::Builder::new()
                .name(format!("wire{from}"))
                .spawn(move || forward_frames(from, input, output, &thread_shared, random, &delay_queue, &waiting))?;
        }
        Ok(Self { shared })
    }

    /// Changes the link conditions.
    pub fn change(&self, change: impl FnOnce(&mut LinkConditions)) {
        change(&mut self.shared.conditions());
    }

    /// Returns the numbers of delivered and dropped frames.
    pub fn frames(&self) -> [u64; 2] {
        [&self.shared.delivered, &self.shared.lost].map(|count| count.load(Ordering::Relaxed))
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.shared.stop_requested.store(true, Ordering::Relaxed);
    }
}

fn forward_frames(
    from: usize,
    mut input: File,
    mut output: File,
    shared: &Shared,
    mut random: Rng,
    delay_queue: &mpsc::Sender<(Instant, Vec<u8>)>,
    waiting: &AtomicU64,
) {
    let mut buffer = vec![0; MAX_FRAME_BYTES];
    let mut free_at = Instant::now();
    let poll_timeout = Timespec { tv_sec: 0, tv_nsec: POLL_TIMEOUT_NS };
    while !shared.stop_requested.load(Ordering::Relaxed) {
        if !matches!(poll(&mut [PollFd::new(&input, PollFlags::IN)], Some(&poll_timeout)), Ok(1..)) {
            continue;
        }
        let Ok(bytes) = input.read(&mut buffer) else { continue };
        let conditions = *shared.conditions();
        let cut = if from == 0 { conditions.cut.forward } else { conditions.cut.reverse };
        if cut || random.chance(conditions.loss_permille) {
            shared.lost.fetch_add(1, Ordering::Relaxed);
            continue;
        }
        let now = Instant::now();
        let mut delay = Duration::ZERO;
        if let Some(ns) = (bytes as u64 * 1_000_000_000).checked_div(conditions.bytes_per_s) {
            let queued = free_at.saturating_duration_since(now);
            if queued > MAX_QUEUE_DELAY {
                shared.lost.fetch_add(1, Ordering::Relaxed);
                continue;
            }
            delay = queued + Duration::from_nanos(ns);
            free_at = now + delay;
        }
        shared.delivered.fetch_add(1, Ordering::Relaxed);
        let jitter_us = random.below(conditions.jitter.as_micros() as u64 + 1);
        delay += conditions.delay + Duration::from_micros(jitter_us);
        // Bypass the queue only if it is empty, to preserve the order.
        if delay.is_zero() && waiting.load(Ordering::Acquire) == 0 {
            // A device that is down drops the frame.
            let _ = output.write(&buffer[..bytes]);
        } else {
            waiting.fetch_add(1, Ordering::AcqRel);
            let _ = delay_queue.send((now + delay, buffer[..bytes].to_vec()));
        }
    }
}

/// Writes delayed frames when they are due, until the channel closes.
fn deliver(due: &mpsc::Receiver<(Instant, Vec<u8>)>, output: &mut File, waiting: &AtomicU64) {
    for (at, frame) in due {
        std::thread::sleep(at.saturating_duration_since(Instant::now()));
        let _ = output.write(&frame);
        waiting.fetch_sub(1, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixDatagram;

    /// Returns a wire between two datagram socket pairs, and their outer ends.
    fn wire() -> (Wire, UnixDatagram, UnixDatagram) {
        let pairs = [0, 1].map(|_| UnixDatagram::pair().expect("sockets"));
        let [(a, near_a), (b, near_b)] = pairs;
        for far in [&a, &b] {
            far.set_read_timeout(Some(Duration::from_millis(300))).expect("a timeout");
        }
        let [near_a, near_b] = [near_a, near_b].map(|near| File::from(OwnedFd::from(near)));
        (Wire::connect(near_a, near_b, 1).expect("threads"), a, b)
    }

    fn received(end: &UnixDatagram) -> Option<u8> {
        let mut buffer = [0; 9];
        let bytes = end.recv(&mut buffer).ok()?;
        (bytes == 1).then_some(buffer[0])
    }

    #[test]
    fn cut_is_one_way_and_reversible() {
        let (wire, a, b) = wire();
        wire.change(|conditions| conditions.cut = Cut { forward: true, reverse: false });
        a.send(&[1]).expect("sent");
        b.send(&[2]).expect("sent");
        assert_eq!((received(&a), received(&b)), (Some(2), None));
        wire.change(|conditions| conditions.cut = Cut::NONE);
        a.send(&[3]).expect("sent");
        assert_eq!(received(&b), Some(3));
        assert_eq!(wire.frames(), [2, 1]);
    }

    #[test]
    fn delayed_frames_stay_in_order() {
        let (wire, a, b) = wire();
        wire.change(|conditions| conditions.delay = Duration::from_millis(50));
        let started = Instant::now();
        a.send(&[1]).expect("sent");
        while wire.frames() != [1, 0] {
            std::thread::sleep(Duration::from_millis(1));
        }
        wire.change(|conditions| conditions.delay = Duration::ZERO);
        a.send(&[2]).expect("sent");
        assert_eq!((received(&b), received(&b)), (Some(1), Some(2)));
        assert!(started.elapsed() >= Duration::from_millis(50));
    }

    #[test]
    fn throttled_wire_drops_excess_frames() {
        let (wire, a, b) = wire();
        wire.change(|conditions| conditions.bytes_per_s = 100);
        let started = Instant::now();
        // Each frame takes 10 ms, so about eleven fit in the queue.
        for byte in 0..40 {
            a.send(&[byte]).expect("sent");
        }
        assert_eq!(received(&b), Some(0));
        let more = std::iter::from_fn(|| received(&b)).count();
        assert!(started.elapsed() >= Duration::from_millis(100), "{:?}", started.elapsed());
        assert!((5..39).contains(&more), "{more} of the other 39 frames arrived");
    }

    #[test]
    fn full_loss_drops_every_frame() {
        let (wire, a, b) = wire();
        wire.change(|conditions| conditions.loss_permille = 1000);
        a.send(&[1]).expect("sent");
        assert_eq!(received(&b), None);
    }
}
