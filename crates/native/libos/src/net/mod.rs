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
