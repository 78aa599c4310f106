//! The clients of the built-in guest, which serves a counter and disk blocks over UDP. A request without a
//! response is sent again with the same sequence number, and the guest executes each number once.

use super::clients::Clients;
use super::history::Exchange;
use anyhow::{Context, Result, bail, ensure};
use pollux_io::clock;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The retransmission interval.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The demo fails if a response takes longer than this.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The number of disk blocks, which are written round-robin.
const BLOCKS: u64 = 64;

struct Client {
    socket: UdpSocket,
    id: u32,
    seq: u64,
}

impl Client {
    fn new(service: SocketAddr, id: u32) -> Result<Self> {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        socket.connect(service)?;
        socket.set_read_timeout(Some(RETRY_INTERVAL))?;
        Ok(Self { socket, id, seq: 0 })
    }

    /// Sends a request until it gets a response. Returns the response's third word.
    fn call(&mut self, verb: &str, args: &str, timeout: Duration) -> Result<String> {
        self.seq += 1;
        let request = format!("{verb} {} {}{args}\n", self.id, self.seq);
        let start = Instant::now();
        let mut buffer = [0; 512];
        while start.elapsed() < timeout {
            // This may report `ECONNREFUSED` for an earlier datagram. The loop retries.
            let _ = self.socket.send(request.as_bytes());
            let sent = Instant::now();
            while sent.elapsed() < RETRY_INTERVAL {
                let Ok(n) = self.socket.recv(&mut buffer) else { break };
                let text = String::from_utf8_lossy(&buffer[..n]).into_owned();
                let mut words = text.split_whitespace();
                let is_match =
                    words.next() == Some(&self.id.to_string()) && words.next() == Some(&self.seq.to_string());
                if let (true, Some(response)) = (is_match, words.next()) {
                    return Ok(response.into());
                }
            }
        }
        bail!("no response to {:?} within {timeout:?}", request.trim())
    }
}

/// Whether the service responds now.
pub fn is_responding(service: SocketAddr) -> bool {
    Client::new(service, 1).and_then(|mut client| client.call("GET", "", Duration::from_millis(200))).is_ok()
}

/// Starts both clients.
pub fn start(service: SocketAddr) -> Result<Clients> {
    let counter_client = Client::new(service, 2)?;
    let writer_client = Client::new(service, 3)?;
    Ok(Clients::start(
        move |stop| run_counter(counter_client, stop),
        move |stop| run_writer(writer_client, stop),
        move |written| count_lost(service, written),
    ))
}

fn run_counter(mut client: Client, stop: &AtomicBool) -> Result<Vec<Exchange>> {
    let mut history = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let increments = history.len() % 2 == 0;
        let sent_ns = clock::now().0;
        let response = client.call(if increments { "INC" } else { "GET" }, "", TIMEOUT)?;
        let value = response.parse().with_context(|| format!("the counter has the invalid value {response:?}"))?;
        history.push(Exchange { sent_ns, replied_ns: clock::now().0, value, increments });
    }
    Ok(history)
}

/// Writes increasing sequence numbers to the blocks in turn. A response means that the block is on disk.
fn run_writer(mut client: Client, stop: &AtomicBool) -> Result<u64> {
    let mut written = 0;
    while !stop.load(Ordering::Relaxed) {
        let response = client.call("PUT", &format!(" {} {:x}", written % BLOCKS, written + 1), TIMEOUT)?;
        ensure!(response == "ok", "unexpected response to PUT: {response:?}");
        written += 1;
    }
    Ok(written)
}

/// Returns how many blocks do not contain their newest write.
fn count_lost(service: SocketAddr, written: u64) -> Result<usize> {
    let mut client = Client::new(service, 4)?;
    let mut lost = 0;
    for block in 0..BLOCKS.min(written) {
        // The newest write to this block.
        let newest = (written - 1 - block) / BLOCKS * BLOCKS + block + 1;
        let response = client.call("CHK", &format!(" {block}"), TIMEOUT)?;
        lost += usize::from(u64::from_str_radix(&response, 16) != Ok(newest));
    }
    Ok(lost)
}
