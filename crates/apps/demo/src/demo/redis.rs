//! The demo's two Redis clients: one increments a counter over a single connection, and one writes keys to disk.

use super::clients::Clients;
use super::history::Exchange;
use crate::redis::Connection;
use anyhow::{Context, Result, ensure};
use pollux_io::clock;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The demo fails if a reply takes longer than this.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of `GET` commands that are sent before their replies are read.
const PIPELINE_DEPTH: usize = 100;

/// Whether the service responds now.
pub fn is_responding(service: SocketAddr) -> bool {
    let ping = Connection::open(service, Duration::from_secs(2)).and_then(|mut c| c.call(&["PING"]));
    ping.is_ok_and(|reply| reply.as_deref() == Some("PONG"))
}

/// Starts both clients.
pub fn start(service: SocketAddr) -> Result<Clients> {
    let mut counter_connection = Connection::open(service, REPLY_TIMEOUT).context("cannot connect to redis")?;
    counter_connection.call(&["DEL", "counter"])?;
    let writer_connection = Connection::open(service, REPLY_TIMEOUT).context("cannot connect to redis")?;
    Ok(Clients::start(
        move |stop| run_counter(counter_connection, stop),
        move |stop| run_writer(writer_connection, stop),
        move |written| count_lost(service, written),
    ))
}

/// Alternates `INCR` and `GET` on one connection.
fn run_counter(mut connection: Connection, stop: &AtomicBool) -> Result<Vec<Exchange>> {
    let mut history = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let increments = history.len() % 2 == 0;
        let sent_ns = clock::now().0;
        let reply = connection.call(if increments { &["INCR", "counter"] } else { &["GET", "counter"] })?;
        let replied_ns = clock::now().0;
        let value = reply.context("the counter does not exist")?.parse().context("the counter is not a number")?;
        history.push(Exchange { sent_ns, replied_ns, value, increments });
    }
    Ok(history)
}

/// Writes new keys. With `appendfsync always`, `OK` means that the write is on disk.
fn run_writer(mut connection: Connection, stop: &AtomicBool) -> Result<u64> {
    let mut written = 0;
    while !stop.load(Ordering::Relaxed) {
        let reply = connection.call(&["SET", &format!("key:{written}"), &format!("value:{written}")])?;
        ensure!(reply.as_deref() == Some("OK"), "unexpected reply to SET: {reply:?}");
        written += 1;
    }
    Ok(written)
}

/// Reads `written` keys back, and returns how many are missing or wrong.
fn count_lost(service: SocketAddr, written: u64) -> Result<usize> {
    let mut connection = Connection::open(service, REPLY_TIMEOUT).context("cannot connect to redis")?;
    let mut lost = 0;
    let keys = Vec::from_iter(0..written);
    for batch in keys.chunks(PIPELINE_DEPTH) {
        for key in batch.iter() {
            connection.queue(&["GET", &format!("key:{key}")]);
        }
        for key in batch {
            lost += usize::from(connection.receive()? != Some(format!("value:{key}")));
        }
    }
    Ok(lost)
}
