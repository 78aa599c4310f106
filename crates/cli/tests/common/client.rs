//! Clients of the test guests. They check every response against all earlier ones.

use super::{Process, TIMEOUT, eventually};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

/// A client of the embedded guest's UDP service.
pub struct Client {
    socket: UdpSocket,
    id: u64,
    seq: u64,
    pub counted: u64,
    pub written: Vec<u64>,
}

/// The number of disk blocks that a client writes round-robin.
pub const BLOCKS: usize = 16;

impl Client {
    pub fn new(service: SocketAddr, id: u64) -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        socket.connect(service).expect("an address");
        socket.set_read_timeout(Some(Duration::from_millis(40))).expect("a timeout");
        Self { socket, id, seq: 0, counted: 0, written: vec![0; BLOCKS] }
    }

    /// Sends a request until it gets a response, or until the timeout.
    pub fn call(&mut self, verb: &str, rest: &str, timeout: Duration) -> Option<String> {
        self.seq += 1;
        let request = format!("{verb} {} {}{rest}\n", self.id, self.seq);
        let prefix = format!("{} {} ", self.id, self.seq);
        let start = Instant::now();
        let mut buffer = [0; 256];
        while start.elapsed() < timeout {
            let _ = self.socket.send(request.as_bytes());
            while let Ok(n) = self.socket.recv(&mut buffer) {
                if let Some(response) = String::from_utf8_lossy(&buffer[..n]).strip_prefix(&prefix) {
                    return Some(response.trim().to_owned());
                }
            }
        }
        None
    }

    pub fn wait_ready(&mut self) {
        self.call("GET", "", TIMEOUT).expect("the guest responds");
    }

    /// Increments the counter and writes blocks for `time`, and checks every response.
    pub fn exercise(&mut self, time: Duration) -> Result<(), String> {
        let start = Instant::now();
        let mut round = self.seq;
        let first = round;
        // Do at least one write, however slow the host is.
        while start.elapsed() < time || round < first + 8 {
            let response = self.call("INC", "", TIMEOUT).ok_or("no response")?;
            self.counted += 1;
            if response != self.counted.to_string() {
                return Err(format!("the counter is {response}, expected {}", self.counted));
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
        if response != self.counted.to_string() {
            return Err(format!("the counter is {response}, but {} was acknowledged", self.counted));
        }
        Ok(())
    }
}

/// One TCP connection to a program that responds to each line with the number of lines so far (`guests/linux/counter.c`).
pub struct Counter {
    stream: BufReader<TcpStream>,
    pub counted: u64,
}

impl Counter {
    /// Retries until the program responds, and starts from its first response.
    pub fn connect(service: SocketAddr) -> Self {
        eventually("the program responds", || {
            let stream = TcpStream::connect(service).ok()?;
            stream.set_read_timeout(Some(TIMEOUT)).ok()?;
            let mut client = Self { stream: BufReader::new(stream), counted: 0 };
            client.counted = client.request(b"more\n")?;
            Some(client)
        })
    }

    /// Sends the start of a line.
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
    pub fn count_one(&mut self) -> bool {
        self.counted += 1;
        self.request(b"more\n") == Some(self.counted)
    }

    /// Checks `responses` responses. A failure shows the log of `primary`.
    #[track_caller]
    pub fn count(&mut self, responses: u64, primary: &Process) {
        for _ in 0..responses {
            assert!(self.count_one(), "response {}\n{}", self.counted, primary.log());
        }
    }
}
