//! Runs the demo's two clients: one increments a counter over a single connection, and one writes to disk. `redis` and
//! `tiny` implement them for each guest.

use super::history::Exchange;
use anyhow::{Context, Result, anyhow, bail};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// The two running clients.
pub struct Clients {
    stop: Arc<AtomicBool>,
    counter: JoinHandle<Result<Vec<Exchange>>>,
    writer: JoinHandle<Result<u64>>,
    count_lost: Box<dyn FnOnce(u64) -> Result<usize>>,
}

/// What the clients observed.
pub struct Observations {
    /// The counter client's requests and replies, in order.
    pub exchanges: Vec<Exchange>,
    /// The number of acknowledged writes.
    pub acknowledged_writes: usize,
    /// The number of acknowledged writes that could not be read back.
    pub lost_writes: usize,
}

impl Clients {
    /// Starts both clients, which run until their stop flag is set. `count_lost` gets the number of acknowledged
    /// writes, reads them back and returns how many are missing.
    pub fn start(
        count: impl FnOnce(&AtomicBool) -> Result<Vec<Exchange>> + Send + 'static,
        write: impl FnOnce(&AtomicBool) -> Result<u64> + Send + 'static,
        count_lost: impl FnOnce(u64) -> Result<usize> + 'static,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stop_flag = stop.clone();
        let counter = std::thread::spawn(move || count(&stop_flag));
        let stop_flag = stop.clone();
        let writer = std::thread::spawn(move || write(&stop_flag));
        Self { stop, counter, writer, count_lost: Box::new(count_lost) }
    }

    /// Lets the clients run for `duration`. Fails with a client's error if it has stopped.
    pub fn run_for(self, duration: Duration) -> Result<Self> {
        std::thread::sleep(duration);
        if self.counter.is_finished() || self.writer.is_finished() {
            self.finish()?;
            bail!("a client has stopped early");
        }
        Ok(self)
    }

    /// Stops the clients and reads all writes back.
    pub fn finish(self) -> Result<Observations> {
        self.stop.store(true, Ordering::Relaxed);
        let exchanges = self.counter.join().map_err(|_| anyhow!("the counter client panicked"))?;
        let written = self.writer.join().map_err(|_| anyhow!("the writer client panicked"))?;
        let exchanges = exchanges.context("the counter client lost its connection")?;
        let written = written.context("the writer client lost its connection")?;
        let lost = (self.count_lost)(written)?;
        Ok(Observations { exchanges, acknowledged_writes: written as usize, lost_writes: lost })
    }
}
