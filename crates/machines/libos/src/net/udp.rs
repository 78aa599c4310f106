//! UDP with peers beyond the NIC.
//!
//! Source: udp(7), ip(7); RFC 1122, 4.1.

use crate::abi::Errno;
use crate::ids::SocketId;
use crate::kernel::Libos;
use crate::net::address::Address;
use crate::net::ip::icmp::{PathError, Problem};
use crate::net::ip::packet::{Header, header_len};
use crate::net::ip::{Datagram, parse_udp};
use crate::net::socket::{Envelope, SOCK_DGRAM, Socket};
use crate::wait_queue::{Readiness, WaitKey};
use linux_raw_sys::net::{
    IP_MTU_DISCOVER, IP_PMTUDISC_DO, IP_PMTUDISC_PROBE, IP_PMTUDISC_WANT, IPV6_DONTFRAG, IPV6_MTU_DISCOVER, SOL_IP,
    SOL_IPV6,
};
use smoltcp::wire::UDP_HEADER_LEN;

impl Libos {
    /// Sends a datagram from the first port to the second.
    pub(super) fn send_udp(
        &mut self,
        id: SocketId,
        header: &Header,
        ports: [u16; 2],
        bytes: &[u8],
    ) -> Result<(), Errno> {
        let options = &self.socket(id)?.options;
        let is_v4 = header.to.is_v4();
        let routes = self.routes().filter(|routes| routes.next_hop(header.to).is_some()).ok_or(Errno::ENETUNREACH)?;
        if !routes.has_address(header.from) || header.from.is_v4() != is_v4 {
            return Err(Errno::ENETUNREACH);
        }
        if ports[1] == 0 {
            return Err(Errno::EINVAL);
        }
        let mode = if is_v4 { options.get(SOL_IP, IP_MTU_DISCOVER) } else { options.get(SOL_IPV6, IPV6_MTU_DISCOVER) };
        let mode = mode.unwrap_or(0) as u32;
        let must_fit =
            matches!(mode, IP_PMTUDISC_DO | IP_PMTUDISC_PROBE) || !is_v4 && options.is_on(SOL_IPV6, IPV6_DONTFRAG);
        if must_fit && header_len(header.to) + UDP_HEADER_LEN + bytes.len() > routes.path_mtu(header.to, self.now.0) {
            return Err(Errno::EMSGSIZE);
        }
        self.with_ip(|ip, io| ip.send_udp(io, header, ports, bytes, must_fit || mode == IP_PMTUDISC_WANT));
        Ok(())
    }

    pub(super) fn receive_udp(&mut self, datagram: &Datagram<'_>) {
        let Some((from_port, port, bytes)) = parse_udp(&datagram.payload) else { return };
        let Header { from, to, hop_limit, traffic_class, .. } = datagram.header;
        let from = Address::Inet(from, from_port);
        let time_ns = self.wall_clock();
        let envelope = Envelope { from, to, time_ns, hop_limit, traffic_class, ..Envelope::default() };
        if !self.deliver_datagram(port, bytes.to_vec(), envelope) {
            self.with_ip(|ip, io| ip.reject_port(io, datagram));
        }
    }

    /// As on Linux, a socket learns of hard errors if it is connected, and of all errors with `IP_RECVERR`.
    pub(super) fn handle_udp_error(&mut self, error: &PathError) {
        let &PathError { local, remote: (ip, port), .. } = error;
        let now = self.now.0;
        let has_sent = |socket: &Socket| socket.remote == Address::None || socket.remote == Address::Inet(ip, port);
        let Some(id) = self.sockets.find_receiver(SOCK_DGRAM, local, port, has_sent) else { return };
        let (errno, is_hard) = match error.problem {
            Problem::TooBig(mtu) => {
                self.with_ip(|layer, _| layer.routes.reduce_path_mtu(ip, mtu, now));
                (Errno::EMSGSIZE, true)
            }
            Problem::Hard(errno) => (errno, true),
            Problem::Soft(errno) => (errno, false),
        };
        let Ok(socket) = self.socket_mut(id) else { return };

        if is_hard && socket.remote != Address::None || socket.options.wants_errors(ip) {
            socket.error = Some(errno);
            self.notify(WaitKey::Socket(id), Readiness::ERR);
        }
    }
}
