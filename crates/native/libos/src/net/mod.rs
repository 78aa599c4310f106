//! Sockets and the TCP/IP stack.

pub(crate) mod address;
pub(crate) mod buffers;
pub(crate) mod connect;
pub(crate) mod counters;
pub(crate) mod datagram;
mod icmp_socket;
pub(crate) mod ip;
pub(crate) mod multicast;
pub(crate) mod netlink;
pub(crate) mod nic;
pub(crate) mod options;
mod pacer;
pub(crate) mod proc;
mod receivers;
pub(crate) mod rights;
pub(crate) mod shutdown;
mod snmp;
pub(crate) mod socket;
pub(crate) mod tcp;
mod tcp_burst;
mod tcp_listener;
mod tcp_socket;
pub(crate) mod transfer;
mod udp;

use crate::ids::{Ino, SocketId};
use crate::net::buffers::QueueGrowth;
use crate::net::counters::Counters;
use crate::net::multicast::Group;
use crate::net::nic::Nic;
use crate::net::receivers::Receivers;
use crate::net::rights::InFlight;
use crate::net::socket::Socket;
use crate::table::Table;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use serde::{Deserialize, Serialize};

/// All sockets, and the network interface.
#[derive(Serialize, Deserialize)]
pub(crate) struct Network {
    sockets: Table<Socket, SocketId>,
    /// UNIX sockets by file and by abstract name.
    by_inode: BTreeMap<Ino, SocketId>,
    by_abstract_name: BTreeMap<Vec<u8>, SocketId>,
    /// Port bindings as port space, port and socket ID.
    ports: BTreeSet<(u32, u16, SocketId)>,
    receivers: Receivers,
    /// The connected UNIX datagram sockets, each after its peer.
    datagram_senders: BTreeSet<(SocketId, SocketId)>,
    ephemeral_ports: RangeInclusive<u16>,
    next_port: u16,
    /// The members of multicast groups.
    members: BTreeSet<(Group, SocketId)>,
    counters: Counters,
    in_flight: InFlight,
    growth: QueueGrowth,
    nic: Option<Nic>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::abi::Errno;
    use crate::context::{Context, Event};
    use crate::ids::FileId;
    use crate::net::address::AF_UNIX;
    use crate::net::socket::SOCK_STREAM;
    use crate::net::transfer::SendOptions;
    use crate::testing::{context, events, tasks};
    use crate::wait_queue::{Readiness, WaitKey};

    fn connected_pair(context: &Context) -> (Network, [SocketId; 2]) {
        let mut network = Network::new(None, &context.sysctls, &context.config.seed);
        let ids = [(); 2].map(|()| network.new_socket(Socket::new(AF_UNIX, SOCK_STREAM, 0)).unwrap());
        network.connect_pair(ids[0], ids[1]);
        (network, ids)
    }

    #[test]
    fn close_with_unread_data_resets_the_peer() {
        let mut context = context();
        let (mut network, [sender, receiver]) = connected_pair(&context);
        assert_eq!(network.send_bytes(&mut context, &tasks(0), sender, b"ab"), Ok(2));
        assert_eq!(events(&mut context), [Event::Ready(WaitKey::Socket(receiver), Readiness::IN)]);
        network.close_socket(&mut context, receiver);
        assert!(events(&mut context).contains(&Event::Ready(WaitKey::Socket(sender), Readiness::ALL)));
        assert_eq!(network.receive_bytes(&mut context, sender, 8, false), Err(Errno::ECONNRESET));
    }

    #[test]
    fn file_in_a_message_is_held_until_its_receiver_closes() {
        let mut context = context();
        let (mut network, [sender, receiver]) = connected_pair(&context);
        let options = SendOptions { files: [FileId::MIN].into(), ..SendOptions::default() };
        network.send_message(&mut context, &tasks(0), sender, b"a", &options).unwrap();
        assert!(events(&mut context).contains(&Event::HoldFile(FileId::MIN)));
        assert!(network.exceeds_files_in_flight(0, 0));
        network.close_socket(&mut context, receiver);
        assert!(events(&mut context).ends_with(&[Event::CloseFile(FileId::MIN), Event::CollectSockets]));
        assert!(!network.exceeds_files_in_flight(0, 0));
    }
}
