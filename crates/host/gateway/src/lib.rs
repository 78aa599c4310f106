//! A user-space Ethernet switch with a NAT gateway. It serves `pollux run -p`, and is the gateway
//! process on each host of a cluster.
//!
//! Unprivileged hosts have no bridge for a workload, and the endpoint of a client's TCP connection must outlive the
//! workload's process. The primary and the backup both connect to the switch. A failover only moves a MAC address
//! between ports, so all connections through the gateway survive.
//!
//! ```text
//!  host sockets          gateway (10.0.2.2)              fabric                 ports
//!  forwards in  ──►  tcp flows ─ smoltcp ─┐
//!  NAT out      ◄──  udp nat, dns, dhcp  ─┼─ frames ──  MAC table  ── frames ─┬─ primary's process
//!                                         ┘            learn, move, flood     └─ backup's process
//! ```
//!
//! One thread runs the `epoll` event loop.
//!
//! Invariants: no input from a port, guest or network peer can make the switch panic, block or allocate without bound.
//! A slow port loses frames, which are counted, and never delays other ports.
//!
//! - [`Config`], [`Forward`]: configuration.
//! - [`Switch`], [`StopHandle`], [`run`]: running the switch.
//! - [`Control`], [`Directory`]: a cluster's gateway, which routes to the gateways of the other hosts.
//! - [`PortClient`], [`StaticLease`]: the workload's end of a port.
//!
//! The gateway supports only IPv4, but frames of any protocol are switched. File permissions protect the
//! Unix socket to which ports connect.
#![forbid(unsafe_code)]

mod client;
mod cluster;
mod config;
mod conntrack;
mod control;
mod egress;
mod fabric;
mod flow_sharing;
mod forwards;
mod gateway;
mod mesh;
pub mod offload;
mod owners;
mod poller;
mod port;
mod stats;
mod stream;
mod switch;
mod wire;

pub use client::{PortClient, PortError, PortMonitor, PortReceiver, PortSender};
pub use config::{Config, Forward, MacAddr, ParseError, Proto, ProxyVersion, RESOLV_CONF, Subnet, connection_share};
pub use control::{Control, ControlStatus, Directory, OpenConnection, Remote};
pub use egress::{ClusterAddresses, EgressRule, FrameFilter, IpNetwork, SharedAddresses};
pub use gateway::dns::Names;
pub use gateway::echo;
pub use gateway::static_lease::StaticLease;
pub use gateway::translation::Translation;
pub use stats::{GatewaySnapshot, PortSnapshot, Snapshot, Stats};
pub use switch::{BoundAddresses, StopHandle, Switch, SwitchError, run};
pub use wire::{HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, MAX_FRAME_BYTES, MacRegistration, WireError, owner_preamble};
