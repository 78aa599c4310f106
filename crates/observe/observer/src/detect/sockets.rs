//! Selects the sockets of servers, and detects full accept queues.

use super::Finding;
use alloc::format;
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use pollux_view::{GuestView, Socket};

/// Linux's default `ip_local_port_range`. No client can know such a port in advance.
pub(super) const EPHEMERAL_PORTS: RangeInclusive<u16> = 32768..=60999;

/// Returns the listening TCP sockets that a process has open.
pub(super) fn listeners(view: &GuestView) -> impl Iterator<Item = &Socket> {
    view.sockets.iter().filter(|socket| socket.kind == "tcp" && socket.state == "LISTEN" && !socket.users.is_empty())
}

/// Returns the established TCP connections.
pub(super) fn connections(view: &GuestView) -> impl Iterator<Item = &Socket> {
    view.sockets.iter().filter(|socket| socket.kind == "tcp" && socket.state == "ESTAB")
}

/// Returns 0 for a socket without a port.
pub(super) fn local_port(socket: &Socket) -> u16 {
    socket.local.rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or(0)
}

pub(super) fn find_full_backlogs(view: &GuestView, findings: &mut Vec<Finding>) {
    // For a listening socket, `received` is the length of the accept queue and `unsent` is its limit.
    for socket in listeners(view).filter(|socket| (1..=socket.received).contains(&socket.unsent)) {
        let users = socket.users.iter().map(|user| format!("{} ({})", user.comm, user.pid));
        let message = format!("the accept queue of {} is full with {} connections", socket.local, socket.received);
        let finding = Finding::new("full-backlog", message).with_evidence(users.collect());
        findings
            .push(finding.with_process(socket.users.first().map(|user| user.pid.into())).suggest_command("sockets"));
    }
}
