//! Emulates a slower or longer link between two hosts: a TCP relay with a token bucket and a delay line.
//!
//! Unlike the links in `chaos`, it needs no root and drops nothing.

use anyhow::Result;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Chunk size, and the maximum number of chunks in flight.
const CHUNK_BYTES: usize = 64 << 10;
const MAX_CHUNKS: usize = 256;
/// Data due within this time is sent immediately, because shorter sleeps are imprecise. This is the bucket
/// depth.
const MIN_SLEEP: Duration = Duration::from_micros(100);

/// Bandwidth and delay in each direction.
#[derive(Clone, Copy, Debug)]
pub struct LinkShape {
    pub gbit_per_s: f64,
    pub delay: Duration,
}

impl LinkShape {
    pub const FAST: Self = Self { gbit_per_s: 10.0, delay: Duration::ZERO };

    /// Returns the arrival time of data sent at `now` on a link that is busy until `idle_at`, and updates `idle_at`.
    fn arrival(self, bytes: usize, now: Instant, idle_at: &mut Instant) -> Instant {
        *idle_at = now.max(*idle_at) + Duration::from_secs_f64(bytes as f64 * 8e-9 / self.gbit_per_s);
        *idle_at + self.delay
    }
}

/// Relays one connection to an address.
pub struct Link {
    pub address: SocketAddr,
    shape: Arc<Mutex<LinkShape>>,
}

impl Link {
    pub fn relay_to(server: SocketAddr) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let link = Self { address: listener.local_addr()?, shape: Arc::new(Mutex::new(LinkShape::FAST)) };
        let shape = link.shape.clone();
        std::thread::Builder::new().name("link".into()).spawn(move || -> io::Result<()> {
            let (client, server) = (listener.accept()?.0, TcpStream::connect(server)?);
            std::thread::scope(|scope| {
                scope.spawn(|| relay(&client, &server, &shape));
                relay(&server, &client, &shape)
            })
        })?;
        Ok(link)
    }

    pub fn set_shape(&self, shape: LinkShape) {
        *self.shape.lock().unwrap_or_else(PoisonError::into_inner) = shape;
    }
}

fn relay(mut from: &TcpStream, mut to: &TcpStream, shape: &Mutex<LinkShape>) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, in_flight) = sync_channel(MAX_CHUNKS);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let (mut chunk, mut idle_at) = (vec![0; CHUNK_BYTES], Instant::now());
            while let Ok(bytes @ 1..) = from.read(&mut chunk) {
                let shape = *shape.lock().unwrap_or_else(PoisonError::into_inner);
                if sender.send((shape.arrival(bytes, Instant::now(), &mut idle_at), chunk[..bytes].to_vec())).is_err() {
                    break;
                }
            }
        });
        for (arrival_time, chunk) in in_flight {
            std::thread::sleep(arrival_time.saturating_duration_since(Instant::now() + MIN_SLEEP));
            to.write_all(&chunk)?;
        }
        to.shutdown(Shutdown::Both)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arrival_models_queueing_and_delay() {
        let shape = LinkShape { gbit_per_s: 1.0, delay: Duration::from_millis(5) };
        let started = Instant::now();
        let mut idle_at = started;
        let arrivals =
            [0, 0, 0, 100].map(|ms| shape.arrival(125_000, started + Duration::from_millis(ms), &mut idle_at));
        assert_eq!(arrivals.map(|at| (at - started).as_millis()), [6, 7, 8, 106]);
    }
}
