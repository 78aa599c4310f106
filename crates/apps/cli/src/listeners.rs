//! Compares the published ports of a workload with the sockets of its guest. Performs no I/O.

use pollux_api::spec::{Port, Protocol};
use pollux_diagnose::Socket;
use serde::Serialize;
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// Why no client can connect to a published port.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum PortProblem {
    NoListener,
    LoopbackOnly,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Transport {
    Tcp,
    Udp,
}

/// Consecutive ports of the guest that are published, and have the same problem.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
pub struct ClosedPorts {
    problem: PortProblem,
    protocol: Transport,
    first: u16,
    last: u16,
}

/// A socket that accepts new clients.
struct Listener {
    transport: Transport,
    address: SocketAddr,
}

impl Listener {
    fn from_socket(socket: &Socket) -> Option<Self> {
        let transport = match socket.kind.as_str() {
            "tcp" if socket.state == "LISTEN" => Transport::Tcp,
            "udp" => Transport::Udp,
            _ => return None,
        };
        Some(Self { transport, address: socket.local.parse().ok()? })
    }
}

/// Returns the guest's ports among `ports` on which no socket accepts clients from outside the guest.
pub fn closed_ports(ports: &[Port], sockets: &[Socket]) -> Vec<ClosedPorts> {
    let listeners = Vec::from_iter(sockets.iter().filter_map(Listener::from_socket));
    let mut singles = BTreeSet::new();
    for port in ports {
        let protocol = if port.protocol == Protocol::Udp { Transport::Udp } else { Transport::Tcp };
        let is_on_port =
            |listener: &&Listener| listener.transport == protocol && listener.address.port() == port.guest_port;
        let ips = Vec::from_iter(listeners.iter().filter(is_on_port).map(|listener| listener.address.ip()));
        if ips.iter().all(|ip| ip.to_canonical().is_loopback()) {
            let problem = if ips.is_empty() { PortProblem::NoListener } else { PortProblem::LoopbackOnly };
            singles.insert(ClosedPorts { problem, protocol, first: port.guest_port, last: port.guest_port });
        }
    }
    let mut ranges = Vec::<ClosedPorts>::new();
    for single in singles {
        match ranges.last_mut() {
            Some(range) if range.is_continued_by(&single) => range.last = single.last,
            _ => ranges.push(single),
        }
    }
    ranges
}

impl ClosedPorts {
    fn is_continued_by(&self, next: &Self) -> bool {
        self.problem == next.problem && self.protocol == next.protocol && self.last.checked_add(1) == Some(next.first)
    }
}

impl std::fmt::Display for ClosedPorts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { first, last, .. } = self;
        let numbers = if first == last { format!("port {first}") } else { format!("ports {first}-{last}") };
        let suffix = if self.protocol == Transport::Udp { "/udp" } else { "" };
        match self.problem {
            PortProblem::NoListener => {
                write!(f, "nothing in the workload listens on {numbers}{suffix}; -p takes HOST_PORT:PORT")
            }
            PortProblem::LoopbackOnly => {
                write!(f, "the workload listens on {numbers}{suffix} only at localhost; make it listen on 0.0.0.0")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_closed_unless_a_socket_listens_outside_loopback() {
        let socket = |kind: &str, state: &str, local: &str| Socket {
            kind: kind.into(),
            state: state.into(),
            local: local.into(),
            ..Socket::default()
        };
        let sockets = [
            socket("tcp", "LISTEN", "0.0.0.0:1"),
            socket("tcp", "LISTEN", "127.0.0.1:2"),
            socket("tcp", "LISTEN", "[::]:2"),
            socket("tcp", "LISTEN", "[::1]:3"),
            socket("tcp", "LISTEN", "[::ffff:127.0.0.1]:3"),
            socket("tcp", "ESTAB", "10.0.2.15:4"),
            socket("udp", "UNCONN", "0.0.0.0:5"),
            socket("udp", "UNCONN", "0.0.0.0:*"),
        ];
        let ports = ["1/proxy-v1", "2", "3", "4", "5", "80:5", "5/udp", "6/udp"].map(|text| text.parse().unwrap());
        let closed = |problem, protocol, first, last| ClosedPorts { problem, protocol, first, last };
        let expected = [
            closed(PortProblem::NoListener, Transport::Tcp, 4, 5),
            closed(PortProblem::NoListener, Transport::Udp, 6, 6),
            closed(PortProblem::LoopbackOnly, Transport::Tcp, 3, 3),
        ];
        assert_eq!(closed_ports(&ports, &sockets), expected);
    }
}
