//! Clients of the test guests. They check every response against all earlier ones.

use super::{Process, TIMEOUT, eventually};
use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

/// A client of the embedded guest's UDP service.
pub struct Client {
    socket: UdpSocket,
    /// Where the service is published. Requests go to the first address.
    pub addresses: VecDeque<SocketAddr>,
    id: u64,
    seq: u64,
    pub expected_count: u64,
    pub written: Vec<u64>,
}

/// The number of disk blocks that a client writes round-robin.
pub const BLOCKS: usize = 16;

/// After this many attempts without a response, a client tries its next address.
const ATTEMPTS_PER_ADDRESS: u32 = 5;

impl Client {
    pub fn new(service: SocketAddr, id: u64) -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("set up the socket");
        socket.set_read_timeout(Some(Duration::from_millis(40))).expect("set the read timeout");
        Self { socket, addresses: [service].into(), id, seq: 0, expected_count: 0, written: vec![0; BLOCKS] }
    }

    /// Sends a request until it gets a response, or until the timeout.
    pub fn call(&mut self, verb: &str, args: &str, timeout: Duration) -> Option<String> {
        self.seq += 1;
        let request = format!("{verb} {} {}{args}\n", self.id, self.seq);
        let prefix = format!("{} {} ", self.id, self.seq);
        let start = Instant::now();
        let mut buffer = [0; 256];
        let mut attempts = 0u32;
        while start.elapsed() < timeout {
            self.socket.send_to(request.as_bytes(), self.addresses[0]).expect("send the request");
            while let Ok(n) = self.socket.recv(&mut buffer) {
                if let Some(response) = String::from_utf8_lossy(&buffer[..n]).strip_prefix(&prefix) {
                    return Some(response.trim().to_owned());
                }
            }
            attempts += 1;
            if attempts.is_multiple_of(ATTEMPTS_PER_ADDRESS) {
                self.addresses.rotate_left(1);
            }
        }
        None
    }

    pub fn wait_ready(&mut self) {
        self.call("GET", "", TIMEOUT).expect("the guest responds");
    }

    /// Increments the counter and writes blocks for `time`, and checks every response.
    pub fn run_load(&mut self, duration: Duration) -> Result<(), String> {
        let start = Instant::now();
        let mut round = self.seq;
        let first = round;
        // Do at least one write, however slow the host is.
        while start.elapsed() < duration || round < first + 8 {
            let response = self.call("INC", "", TIMEOUT).ok_or("no response")?;
            self.expected_count += 1;
            if response != self.expected_count.to_string() {
                return Err(format!("the counter is {response}, expected {}", self.expected_count));
            }
            round += 1;
            if round.is_multiple_of(8) {
                let block = (round / 8) as usize % BLOCKS;
                let response =
                    self.call("PUT", &format!(" {block} {round:x}"), TIMEOUT).ok_or("no response to a write")?;
                if response != "ok" {
                    return Err(format!("unexpected response to a write: {response}"));
                }
                self.written[block] = round;
            }
        }
        Ok(())
    }

    /// Reads back all acknowledged writes and the counter.
    pub fn verify(&mut self) -> Result<(), String> {
        for block in 0..BLOCKS {
            let expected = self.written[block];
            if expected == 0 {
                continue;
            }
            let response = self.call("CHK", &format!(" {block}"), TIMEOUT).ok_or("no response to a read")?;
            if response != format!("{expected:x}") {
                return Err(format!("block {block} holds {response}, {expected:x} was acknowledged"));
            }
        }
        let response = self.call("GET", "", TIMEOUT).ok_or("no response")?;
        if response != self.expected_count.to_string() {
            return Err(format!("the counter is {response}, but {} was acknowledged", self.expected_count));
        }
        Ok(())
    }
}

/// One TCP connection to a program that responds to each line with the number of lines so far (`guests/linux/counter.c`).
pub struct CounterClient {
    stream: BufReader<TcpStream>,
    pub expected_count: u64,
}

impl CounterClient {
    /// Retries until the program responds, and starts from its first response.
    pub fn connect(service: SocketAddr) -> Self {
        eventually("the program responds", || {
            let stream = TcpStream::connect(service).ok()?;
            stream.set_read_timeout(Some(TIMEOUT)).ok()?;
            let mut client = Self { stream: BufReader::new(stream), expected_count: 0 };
            client.expected_count = client.request(b"more\n")?;
            Some(client)
        })
    }

    /// Waits until the program has closed the connection too. It serves no other connection before that.
    pub fn close(&mut self) {
        self.stream.get_ref().shutdown(Shutdown::Write).expect("close the connection");
        self.stream.read_to_end(&mut Vec::new()).expect("the program closes the connection");
    }

    /// Sends `bytes` without waiting for a response.
    pub fn send(&mut self, bytes: &[u8]) -> Option<()> {
        self.stream.get_mut().write_all(bytes).ok()
    }

    fn request(&mut self, bytes: &[u8]) -> Option<u64> {
        let mut response = String::new();
        self.send(bytes)?;
        self.stream.read_line(&mut response).ok()?;
        response.trim().parse().ok()
    }

    /// Sends one request, and returns whether the response is correct.
    pub fn increment(&mut self) -> bool {
        self.expected_count += 1;
        self.request(b"more\n") == Some(self.expected_count)
    }

    /// Increments the counter `responses` times, and asserts each response. A failure prints the log of `primary`.
    #[track_caller]
    pub fn assert_increments(&mut self, responses: u64, primary: &Process) {
        for _ in 0..responses {
            assert!(self.increment(), "response {}\n{}", self.expected_count, primary.log());
        }
    }
}
