//! A link between two hosts that is slower, or longer, than loopback: a TCP relay with a token bucket and a delay line.
//!
//! It needs no root, unlike the wires of `chaos`, and loses nothing.

use anyhow::Result;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Bytes that are carried as one, and how many such may be on their way.
const PIECE_BYTES: usize = 64 << 10;
const PIECES_MAX: usize = 256;
/// Nobody can sleep for less: what is due so soon goes at once. It is the depth of the bucket.
const SOON: Duration = Duration::from_micros(100);

/// What a link is like, in each direction.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub gbit_per_s: f64,
    pub delay: Duration,
}

impl Shape {
    pub const FAST: Self = Self { gbit_per_s: 10.0, delay: Duration::ZERO };

    /// When bytes arrive that are sent `now`, on a link that is taken until `free_at`.
    fn arrival(self, bytes: usize, now: Instant, free_at: &mut Instant) -> Instant {
        *free_at = now.max(*free_at) + Duration::from_secs_f64(bytes as f64 * 8e-9 / self.gbit_per_s);
        *free_at + self.delay
    }
}

/// Leads one connection to an address.
pub struct Link {
    pub address: SocketAddr,
    shape: Arc<Mutex<Shape>>,
}

impl Link {
    pub fn to(far: SocketAddr) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let link = Self { address: listener.local_addr()?, shape: Arc::new(Mutex::new(Shape::FAST)) };
        let shape = link.shape.clone();
        std::thread::Builder::new().name("link".into()).spawn(move || -> io::Result<()> {
            let (near, far) = (listener.accept()?.0, TcpStream::connect(far)?);
            std::thread::scope(|scope| {
                scope.spawn(|| carry(&near, &far, &shape));
                carry(&far, &near, &shape)
            })
        })?;
        Ok(link)
    }

    pub fn set(&self, shape: Shape) {
        *self.shape.lock().unwrap_or_else(PoisonError::into_inner) = shape;
    }
}

fn carry(mut from: &TcpStream, mut to: &TcpStream, shape: &Mutex<Shape>) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (send, on_the_way) = sync_channel(PIECES_MAX);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let (mut piece, mut free_at) = (vec![0; PIECE_BYTES], Instant::now());
            while let Ok(bytes @ 1..) = from.read(&mut piece) {
                let shape = *shape.lock().unwrap_or_else(PoisonError::into_inner);
                if send
                    .send((shape.arrival(bytes, Instant::now(), &mut free_at), piece[..bytes].to_vec()))
                    .is_err()
                {
                    break;
                }
            }
        });
        for (at, piece) in on_the_way {
            std::thread::sleep(at.saturating_duration_since(Instant::now() + SOON));
            to.write_all(&piece)?;
        }
        to.shutdown(Shutdown::Both)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_wait_for_those_before_them_and_a_delay_costs_no_bandwidth() {
        let shape = Shape { gbit_per_s: 1.0, delay: Duration::from_millis(5) };
        let begun = Instant::now();
        let mut free_at = begun;
        let arrivals =
            [0, 0, 0, 100].map(|ms| shape.arrival(125_000, begun + Duration::from_millis(ms), &mut free_at));
        assert_eq!(arrivals.map(|at| (at - begun).as_millis()), [6, 7, 8, 106]);
    }
}
