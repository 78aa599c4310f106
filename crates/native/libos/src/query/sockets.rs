//! Describes sockets as `ss -anp` does.

use super::{QueryResult, Reader};
use crate::fs::file::FileKind;
use crate::ids::SocketId;
use crate::net::address::{AF_INET, AF_NETLINK, AF_UNIX, Address, Ip};
use crate::net::socket::{SOCK_DGRAM, SOCK_STREAM, Socket, SocketState, Transport};
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::{Ipv4Addr, Ipv6Addr};
use pollux_view::{self as view, SocketUser, TCP_STATES};

fn format_address(address: &Address, family: u16) -> String {
    let (ip, port) = match address {
        Address::Unix(name) => return String::from_utf8_lossy(name).replace('\0', "@"),
        _ if family == AF_UNIX => return "*".into(),
        Address::Inet(ip, port @ 1..) => (*ip, port.to_string()),
        _ => (Ip::any(family), "*".into()),
    };
    match ip.as_v4() {
        Some(ip) if family == AF_INET => format!("{}:{port}", Ipv4Addr::from(ip)),
        _ => format!("[{}]:{port}", Ipv6Addr::from(ip.0)),
    }
}

impl Reader<'_> {
    pub(super) fn sockets(&mut self) -> QueryResult<Vec<view::Socket>> {
        let os = self.os;
        let mut users = BTreeMap::<SocketId, Vec<SocketUser>>::new();
        for process in os.tasks.processes().values() {
            for (fd, entry) in (0..).zip(process.fds.iter()) {
                if let Some(FileKind::Socket(id)) = entry.and_then(|entry| Some(&os.fs.file(entry.file)?.kind)) {
                    users.entry(*id).or_default().push(SocketUser {
                        comm: self.text(self.name(process))?,
                        pid: process.id,
                        fd,
                    });
                }
            }
        }
        let sockets = os.network.all_sockets().filter(|(_, socket)| socket.family != AF_NETLINK);
        sockets.map(|(id, socket)| self.socket(id, socket, users.remove(&id).unwrap_or_default())).collect()
    }

    fn socket(&mut self, id: SocketId, socket: &Socket, users: Vec<SocketUser>) -> QueryResult<view::Socket> {
        let kind = match (socket.family, socket.kind) {
            (AF_UNIX, SOCK_STREAM) => "u_str",
            (AF_UNIX, SOCK_DGRAM) => "u_dgr",
            (AF_UNIX, _) => "u_seq",
            (_, SOCK_STREAM) => "tcp",
            _ if socket.icmp.is_some() => "icmp",
            _ => "udp",
        };
        let (received, unsent) = match &socket.state {
            SocketState::Listening { queue, backlog } => (queue.len(), *backlog),
            _ => (self.os.network.socket_readable_bytes(id), self.os.network.socket_unsent_bytes(id).unwrap_or(0)),
        };
        let traffic = match socket.transport {
            Transport::Tcp(handle) => self.os.network.tcp(handle).map(|connection| connection.traffic()),
            _ => (kind == "tcp").then_some(socket.local_traffic),
        };
        Ok(view::Socket {
            kind: kind.into(),
            state: TCP_STATES[self.os.network.tcp_state(socket) as usize].into(),
            received: received as u64,
            unsent: unsent as u64,
            local: self.text(format_address(&socket.local, socket.family).as_bytes())?,
            peer: self.text(format_address(&socket.remote, socket.family).as_bytes())?,
            users,
            traffic: traffic.unwrap_or_default(),
        })
    }
}
