//! Responds to a datagram from the address that it was sent to.
//!
//! For a socket with a wildcard address, the kernel would choose the source by its routes. A connected client discards a
//! response from another of the host's addresses.
//!
//! Source: RFC 1122, 4.1.3.5; `IP_PKTINFO` in ip(7); RFC 3542, 6.

use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::{self, ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, sockopt};
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Peer {
    pub(super) address: SocketAddr,
    /// The source address for a response. With `None`, the kernel chooses it.
    pub(super) local: Option<IpAddr>,
}

/// Makes [`receive`] fill in [`Peer::local`].
pub(super) fn report_local_addresses(socket: &UdpSocket) -> io::Result<()> {
    // An IPv6 socket also receives IPv4 datagrams.
    socket::setsockopt(socket, sockopt::Ipv4PacketInfo, &true)?;
    if socket.local_addr()?.is_ipv6() {
        socket::setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true)?;
    }
    Ok(())
}

fn local_address(message: ControlMessageOwned) -> Option<IpAddr> {
    match message {
        // Unlike `ipi_addr`, this is never a broadcast address.
        ControlMessageOwned::Ipv4PacketInfo(info) => Some(info.ipi_spec_dst.s_addr.to_ne_bytes().into()),
        ControlMessageOwned::Ipv6PacketInfo(info) => {
            let address = Ipv6Addr::from(info.ipi6_addr.s6_addr);
            let is_source = !address.is_multicast() && address.to_ipv4_mapped().is_none();
            is_source.then_some(address.into())
        }
        _ => None,
    }
}

/// Like [`UdpSocket::recv_from`].
pub(super) fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, Peer)> {
    let mut control = nix::cmsg_space!(in_pktinfo, in6_pktinfo);
    let mut buffers = [IoSliceMut::new(buffer)];
    let message = socket::recvmsg(socket.as_raw_fd(), &mut buffers, Some(&mut control), MsgFlags::empty())?;
    let sender: SockaddrStorage = message.address.ok_or(io::ErrorKind::InvalidData)?;
    let address = match sender.as_sockaddr_in() {
        Some(address) => SocketAddr::from(*address),
        None => SocketAddr::from(*sender.as_sockaddr_in6().ok_or(io::ErrorKind::InvalidData)?),
    };
    let local = message.cmsgs()?.find_map(local_address);
    Ok((message.bytes, Peer { address, local }))
}

/// Like [`UdpSocket::send_to`].
pub(super) fn send(socket: &UdpSocket, payload: &[u8], peer: Peer) -> io::Result<()> {
    let address = SockaddrStorage::from(peer.address);
    let send_with = |control: &[ControlMessage<'_>]| {
        socket::sendmsg(socket.as_raw_fd(), &[IoSlice::new(payload)], control, MsgFlags::empty(), Some(&address))
    };
    match peer.local {
        Some(IpAddr::V4(local)) => {
            let source = in_addr { s_addr: u32::from_ne_bytes(local.octets()) };
            let info = in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: source, ipi_addr: in_addr { s_addr: 0 } };
            send_with(&[ControlMessage::Ipv4PacketInfo(&info)])?
        }
        Some(IpAddr::V6(local)) => {
            let info = in6_pktinfo { ipi6_ifindex: 0, ipi6_addr: in6_addr { s6_addr: local.octets() } };
            send_with(&[ControlMessage::Ipv6PacketInfo(&info)])?
        }
        None => send_with(&[])?,
    };
    Ok(())
}
