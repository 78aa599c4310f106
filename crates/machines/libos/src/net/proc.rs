//! The text of `/proc/net/tcp`, `udp` and their IPv6 variants, in which readiness checks look for a listening port.
//!
//! Source: proc_net(5); Linux, `Documentation/networking/proc_net_tcp.rst`.

use crate::kernel::Libos;
use crate::net::address::{AF_INET, Address, Ip, NIC_INDEX};
use crate::net::socket::{SOCK_STREAM, Socket, SocketState, Transport};
use crate::table::Key;
use alloc::format;
use alloc::string::String;

/// Linux's numbers for the states of TCP, which it also uses for UDP.
#[derive(Clone, Copy)]
pub(crate) enum TcpState {
    Established = 1,
    SynSent = 2,
    SynReceived = 3,
    FinWait1 = 4,
    FinWait2 = 5,
    Close = 7,
    CloseWait = 8,
    LastAck = 9,
    Listen = 10,
    Closing = 11,
}

impl Libos {
    pub(crate) fn tcp_state(&self, socket: &Socket) -> TcpState {
        if let Transport::Tcp(id) = socket.transport
            && let Some(tcp) = self.tcp(id)
        {
            return tcp.state();
        }
        match (&socket.state, socket.peer_finished, socket.is_write_shut) {
            (SocketState::Listening { .. }, ..) => TcpState::Listen,
            (SocketState::Idle, ..) | (_, true, true) => TcpState::Close,
            (SocketState::Connecting, ..) => TcpState::SynSent,
            (_, true, false) => TcpState::CloseWait,
            (_, false, true) => TcpState::FinWait2,
            (_, false, false) => TcpState::Established,
        }
    }
}

/// Formats an address as words of 32 bits in the CPU's byte order, and a port.
fn endpoint(address: &Address, family: u16) -> String {
    let (ip, port) = if let Address::Inet(ip, port) = *address { (ip, port) } else { (Ip::any(family), 0) };
    let words = ip.0.as_chunks().0.iter().skip(if family == AF_INET { 3 } else { 0 });
    words.map(|word| format!("{:08X}", u32::from_le_bytes(*word))).collect::<String>() + &format!(":{port:04X}")
}

impl Libos {
    /// Returns the text of `/proc/net/if_inet6`.
    pub(crate) fn list_ipv6_addresses(&self) -> String {
        let on_nic = self.routes().into_iter().flat_map(|routes| &routes.addresses).map(|entry| {
            let ip = u128::from_be_bytes(entry.ip.0);
            let scope_and_flags = if entry.ip.is_link_local() { "20 80" } else { "00 00" };
            format!("\n{ip:032x} {NIC_INDEX:02x} {:02x} {scope_and_flags}     eth0", entry.prefix)
        });
        let on_loopback = self.sysctls.has_ipv6_on_loopback.then(|| format!("{:032x} 01 80 10 80       lo", 1));
        on_loopback.into_iter().chain(on_nic).collect::<String>().trim_start().into()
    }

    pub(crate) fn list_sockets(&self, family: u16, kind: u32) -> String {
        let is_listed = |socket: &Socket| {
            (socket.family, socket.kind) == (family, kind)
                && socket.port().is_some()
                && (kind != SOCK_STREAM || socket.state != SocketState::Idle)
        };
        let lines = self.sockets.table.iter().filter(|(_, socket)| is_listed(socket)).enumerate().map(|(slot, (id, socket))| {
            let [local, remote] = [&socket.local, &socket.remote].map(|address| endpoint(address, family));
            let unread = match &socket.state {
                SocketState::Listening { queue, .. } => queue.len(),
                _ => self.socket_readable_bytes(id),
            };
            let state = self.tcp_state(socket) as u8;
let owner = socket.owner;
let ino = id.index() + 1;
            format!("\n{slot:4}: {local} {remote} {state:02X} 00000000:{unread:08X} 00:00000000 00000000 {owner:5} {:8} {ino} 1 0", 0)
        });
        let header = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode";
        String::from(header) + &lines.collect::<String>()
    }
}
