//! Detects requests that a TCP server does not read, or reads and does not respond to.
//!
//! Long polling and one-way protocols also leave data without a response. A missing response therefore counts only if the
//! server has sent nothing on any connection of that port, and if either none of its threads runs or waits for more
//! input, or several clients have never received a byte.

use super::super::Finding;
use super::super::sockets::{connections, listeners, local_port};
use super::SECOND_NS;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_view::{GuestView, Socket, SocketUser, Wait};

/// An unread request counts as slow after this time.
const SLOW_NS: u64 = 2 * SECOND_NS;
const MIN_UNSERVED_CLIENTS: usize = 3;
const MAX_EVIDENCE_LINES: usize = 4;

/// The progress of a server on one connection.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Progress {
    read_bytes: u64,
    sent_bytes: u64,
    has_unread_data: bool,
}

#[derive(Clone, Default)]
pub(super) struct Requests {
    /// By local and remote address: the progress, and since when it has not changed.
    connections: BTreeMap<(String, String), (Progress, u64)>,
    /// By port: when the server was last seen to send.
    sent_at_ns: BTreeMap<u16, u64>,
}

/// A connection, and how long the server has made no progress on it in nanoseconds.
type Stall<'a> = (&'a Socket, u64);

/// Returns the processes that run or poll, as `(pid, None)`, and the descriptors that threads wait to read.
fn attentive_readers(view: &GuestView) -> BTreeSet<(u32, Option<u32>)> {
    let threads = view.programs.iter().flat_map(|it| it.threads.iter().map(|thread| (it.process.pid, thread)));
    let readers = threads.filter_map(|(pid, thread)| match thread.wait {
        Some(Wait::Read(fd)) => Some((pid, Some(fd))),
        Some(Wait::Poll) => Some((pid, None)),
        _ => (thread.state == 'R').then_some((pid, None)),
    });
    readers.collect()
}

impl Requests {
    pub(super) fn detect(&mut self, view: &GuestView, time_ns: u64, hung_ns: u64, findings: &mut Vec<Finding>) {
        let mut servers: BTreeMap<u16, (&SocketUser, Vec<Stall<'_>>)> = listeners(view)
            .filter_map(|socket| Some((local_port(socket), (socket.users.first()?, Vec::new()))))
            .collect();
        let previous = core::mem::take(&mut self.connections);
        for socket @ Socket { traffic, .. } in connections(view) {
            let Some((_, stalls)) = servers.get_mut(&local_port(socket)) else { continue };
            let key = (socket.local.clone(), socket.peer.clone());
            let read_bytes = traffic.received_bytes.saturating_sub(socket.received);
            let progress =
                Progress { read_bytes, sent_bytes: traffic.sent_bytes, has_unread_data: socket.received > 0 };
            if previous.get(&key).map_or(0, |(old, _)| old.sent_bytes) != progress.sent_bytes {
                self.sent_at_ns.insert(local_port(socket), time_ns);
            }
            let since_ns = previous.get(&key).filter(|(old, _)| *old == progress).map_or(time_ns, |(_, since)| *since);
            self.connections.insert(key, (progress, since_ns));
            stalls.push((socket, time_ns.saturating_sub(since_ns)));
        }
        let readers = attentive_readers(view);
        let is_attentive =
            |user: &SocketUser| [None, Some(user.fd)].iter().any(|fd| readers.contains(&(user.pid, *fd)));
        for (port, (server, stalls)) in servers {
            let (mut unread, mut read): (Vec<_>, Vec<_>) =
                stalls.into_iter().partition(|(socket, _)| socket.received > 0);
            unread.retain(|(_, ns)| *ns >= SLOW_NS);
            findings.extend(match unread.iter().any(|(_, ns)| *ns >= hung_ns) {
                true => report("unread-requests", "read", server, &unread),
                false => report("slow-responses", "read", server, &unread).map(Finding::with_likely_confidence),
            });
            read.retain(|(socket, ns)| socket.traffic.has_received_last && *ns >= hung_ns);
            let is_silent = self.sent_at_ns.get(&port).is_none_or(|at| time_ns.saturating_sub(*at) >= hung_ns);
            let is_blocked = read.iter().any(|(socket, _)| !socket.users.iter().any(is_attentive));
            let unserved = read.iter().filter(|(socket, _)| socket.traffic.sent_bytes == 0).count();
            if is_silent && (is_blocked || unserved >= MIN_UNSERVED_CLIENTS) {
                findings.extend(
                    report("unanswered-requests", "responded to", server, &read).map(Finding::with_likely_confidence),
                );
            }
        }
    }
}

/// Returns `None` if there is no stalled connection.
fn report(kind: &'static str, verb: &str, server: &SocketUser, stalls: &[Stall<'_>]) -> Option<Finding> {
    let (socket, ns) = stalls.iter().max_by_key(|(_, ns)| *ns)?;
    // A connection that has not been accepted has no owner yet.
    let SocketUser { comm, pid, .. } = socket.users.first().unwrap_or(server);
    let port = local_port(socket);
    let message =
        format!("{comm} at port {port} has not {verb} {} requests for up to {} s", stalls.len(), ns / SECOND_NS);
    let describe = |(Socket { peer, received, traffic, .. }, _): &Stall<'_>| {
        format!("{peer}: {} bytes received, {received} unread, {} sent", traffic.received_bytes, traffic.sent_bytes)
    };
    let finding =
        Finding::new(kind, message).with_evidence(stalls.iter().take(MAX_EVIDENCE_LINES).map(describe).collect());
    Some(finding.with_pid(*pid).with_dedup_key(port.into()).suggest_command(format!("stack {pid}")))
}
