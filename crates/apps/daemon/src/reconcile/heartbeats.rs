//! The threads that exchange heartbeats with the other daemons. [`crate::host::liveness`] evaluates them.
//!
//! Each daemon keeps one connection to every other one, on which a request and its response are both heartbeats. A
//! host that has just started thus counts as up before the others have connected to it.
//!
//! Requests are padded to a few full frames, from which [`crate::host::link_quality`] judges the path. The first one on a
//! connection is small, so that heartbeats still arrive over a link that drops large frames.

use crate::host::config::HostDir;
use crate::host::link_quality::LinkQuality;
use crate::host::liveness::HEARTBEAT_TIMEOUT;
use crate::host::remote;
use crate::state::SharedState;
use pollux_api::{Request, wire};
use pollux_cluster::{Host, HostName};
use pollux_io::tcp_stats;
use pollux_trust::Stream;
use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::Builder;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_millis(500);
/// The same during the first second, in which a new host writes its first report, and the others learn its key.
const FIRST_INTERVAL: Duration = Duration::from_millis(50);
const FIRST_PERIOD: Duration = Duration::from_secs(1);
/// The same on a link that has lost a frame, until it is judged.
const SUSPECT_INTERVAL: Duration = Duration::from_millis(250);
/// A host pads this many heartbeats per interval, however many peers it has.
const PADDED_PER_INTERVAL: usize = 4;
/// How long the peer's kernel may take to acknowledge a padded heartbeat. It allows for three retransmissions.
const STALL_TIMEOUT: Duration = Duration::from_millis(1500);
/// The payload of a jumbo frame. Only a loopback device has larger ones.
const MAX_SEGMENT_BYTES: usize = 9000;
/// What TLS 1.3 adds to each write (RFC 8446, 5.2).
const RECORD_OVERHEAD_BYTES: usize = 22;

/// The thread for one peer. Dropping the value ends it.
#[derive(Debug)]
struct Connection {
    address: String,
    _stop: Sender<()>,
}

#[derive(Debug)]
pub(crate) struct Heartbeats {
    local_host: HostName,
    dir: HostDir,
    state: SharedState,
    connections: BTreeMap<HostName, Connection>,
}

impl Heartbeats {
    /// Starts the thread that notices silent hosts.
    pub(crate) fn start(local_host: HostName, dir: HostDir, state: SharedState) -> io::Result<Self> {
        let shared = state.clone();
        Builder::new().name("liveness".into()).spawn(move || {
            loop {
                std::thread::sleep(INTERVAL);
                shared.update_alive();
            }
        })?;
        Ok(Self { local_host, dir, state, connections: BTreeMap::new() })
    }

    /// Starts and ends threads, so that each other member of `hosts` has one.
    pub(crate) fn set_members(&mut self, hosts: &[Host]) {
        let peers = hosts.iter().filter(|host| !host.is_removed && host.name != self.local_host);
        let addresses: BTreeMap<_, _> = peers.map(|host| (&host.name, &host.address)).collect();
        self.state.lock().liveness.set_peers(&addresses.keys().map(|name| (*name).clone()).collect());
        self.connections.retain(|name, connection| addresses.get(name) == Some(&&connection.address));
        for (name, address) in addresses {
            if self.connections.contains_key(name) {
                continue;
            }
            let (stop, stopped) = channel();
            let mut client = Client {
                peer: name.clone(),
                link: LinkQuality::default(),
                local_host: self.local_host.clone(),
                dir: self.dir.clone(),
                state: self.state.clone(),
                address: address.clone(),
                stopped,
                started: Instant::now(),
            };
            match Builder::new().name("heartbeat".into()).spawn(move || client.run()) {
                Ok(_) => {
                    _ = self.connections.insert(name.clone(), Connection { address: address.clone(), _stop: stop })
                }
                // The next call tries again.
                Err(error) => tracing::warn!(host = %name, %error, "cannot send heartbeats"),
            }
        }
    }
}

struct Client {
    local_host: HostName,
    peer: HostName,
    dir: HostDir,
    state: SharedState,
    address: String,
    stopped: Receiver<()>,
    started: Instant,
    link: LinkQuality,
}

/// Why a connection that has not failed is closed.
enum Close {
    Stopped,
    Stalled,
}

impl Client {
    fn run(&mut self) {
        loop {
            match self.use_connection() {
                Ok(Close::Stopped) => return,
                Ok(Close::Stalled) => self.link.record_stall(),
                Err(error) => {
                    tracing::trace!(address = self.address, %error, "cannot exchange heartbeats");
                    let is_peer_up = self.state.lock().liveness.has_worked(&self.peer, Instant::now());
                    self.link.record_failure(is_peer_up, Instant::now());
                    self.publish_link_fault();
                    if !self.pause() {
                        return;
                    }
                }
            }
        }
    }

    fn publish_link_fault(&self) {
        self.state.lock().liveness.set_link_fault(&self.peer, self.link.fault());
    }

    /// Waits until the next heartbeat is due. Returns false if the thread must end.
    fn pause(&self) -> bool {
        let interval = match self.link.fault() {
            _ if self.started.elapsed() < FIRST_PERIOD => FIRST_INTERVAL,
            None if self.link.is_suspect() => SUSPECT_INTERVAL,
            _ => INTERVAL,
        };
        self.stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout)
    }

    fn use_connection(&mut self) -> io::Result<Close> {
        let mut reader = BufReader::new(remote::connect(&self.dir, &self.address, HEARTBEAT_TIMEOUT)?);
        for count in 0_usize.. {
            let period = self.state.lock().liveness.peer_count().div_ceil(PADDED_PER_INTERVAL).max(1);
            let is_padded = count > 0 && (self.link.is_suspect() || (count - 1).is_multiple_of(period));
            let request = Request::Heartbeat(self.state.lock().heartbeat(&self.local_host, &[]));
            if is_padded {
                let before = tcp_stats(reader.get_ref())?;
                send_padded(reader.get_ref(), &request, self.link.frames(), before.mss_bytes as usize)?;
                if has_stalled(&mut reader)? {
                    return Ok(Close::Stalled);
                }
                self.receive(&mut reader)?;
                self.link.record_padded(before, tcp_stats(reader.get_ref())?);
            } else {
                wire::send(reader.get_ref(), &request, &[])?;
                self.receive(&mut reader)?;
                self.link.record_small();
            }
            self.publish_link_fault();
            if !self.pause() {
                break;
            }
        }
        Ok(Close::Stopped)
    }

    fn receive(&self, reader: &mut BufReader<Stream>) -> io::Result<()> {
        self.state.handle_heartbeat(&remote::receive(reader)?);
        Ok(())
    }
}

/// Writes each frame separately. With segmentation offload, the frames of one write would be lost together.
fn send_padded(mut stream: &Stream, request: &Request, frames: usize, mss_bytes: usize) -> io::Result<()> {
    let frame_bytes = mss_bytes.min(MAX_SEGMENT_BYTES).saturating_sub(RECORD_OVERHEAD_BYTES).max(1);
    for frame in wire::encode(request, &vec![0; frames * frame_bytes])?.chunks(frame_bytes) {
        stream.write_all(frame)?;
        stream.flush()?;
    }
    Ok(())
}

/// Waits for the start of a response. Returns true if the peer's kernel has not acknowledged the request in time.
fn has_stalled(reader: &mut BufReader<Stream>) -> io::Result<bool> {
    reader.get_ref().set_read_timeout(Some(STALL_TIMEOUT))?;
    let waited = reader.fill_buf().map(drop);
    reader.get_ref().set_read_timeout(Some(HEARTBEAT_TIMEOUT))?;
    match waited.map_err(|error| error.kind()) {
        Err(ErrorKind::WouldBlock | ErrorKind::TimedOut) => Ok(tcp_stats(reader.get_ref())?.unacknowledged > 0),
        // The next read reports any other error.
        _ => Ok(false),
    }
}
