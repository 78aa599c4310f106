//! Changes a running gateway of a cluster from other threads.

use crate::config::Forward;
use crate::egress::EgressRule;
use crate::gateway::dns::Names;
use crate::stream::{self, Stream};
use rustix::event::{EventfdFlags, eventfd};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, TcpStream};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

/// What a gateway knows about its cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Directory {
    /// The address of each workload on the cluster network, by name.
    pub members: BTreeMap<String, Ipv4Addr>,
    /// The members that are to be stopped. Once one has no replica, its connections are reset.
    pub stopped: BTreeSet<Ipv4Addr>,
    /// The addresses that the resolver returns.
    pub names: Names,
    /// The rules of each member that has any.
    pub egress: BTreeMap<Ipv4Addr, Vec<EgressRule>>,
    /// The members that reach nothing outside the cluster network.
    pub internal: BTreeSet<Ipv4Addr>,
    /// The published ports. Each has a guest address.
    pub forwards: Vec<Forward>,
    /// The names of the other hosts. Links to all others are closed.
    pub peers: BTreeSet<String>,
    /// The addresses of the hosts' gateways. Each one may have connections of any member.
    pub gateways: BTreeSet<Ipv4Addr>,
    /// The gateways whose hosts are about to go down. They refuse new TCP clients, and their guests reach the outside
    /// through another gateway if there is one.
    pub draining: BTreeSet<Ipv4Addr>,
    /// The members that have a route to the outside besides the gateway. Their responses to a client's own address could
    /// take that route, so they see the gateway's address.
    pub multihomed: BTreeSet<Ipv4Addr>,
}

/// The other end of a connection with a guest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Remote {
    /// A client of the guest's `port`.
    Client { ip: IpAddr, port: u16 },
    /// A server to which the guest has connected.
    Server(SocketAddrV4),
}

/// A TCP connection whose socket a gateway has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct OpenConnection {
    pub guest: Ipv4Addr,
    pub remote: Remote,
}

/// The state of a gateway.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ControlStatus {
    /// The forwards whose address cannot be bound, with the causes.
    pub unbound: Vec<(Forward, String)>,
    /// The hosts to which a link is open.
    pub links: BTreeSet<String>,
    /// The hosts without a link, to which another host relays.
    pub relayed: BTreeSet<String>,
    /// The number of TCP connections.
    pub connections: usize,
}

#[derive(Debug)]
pub(crate) enum Command {
    Update(Directory),
    AddLink(Stream, String),
    AddIngressLink(Stream),
    Forward(TcpStream, SocketAddrV4),
    Connect(UnixStream, SocketAddrV4, Vec<u8>),
    Status(Sender<ControlStatus>),
    Connections(Sender<BTreeMap<OpenConnection, usize>>),
}

/// A handle to a switch with a [`crate::Config::cluster_address`]. Commands take effect in order. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Control {
    commands: Sender<Command>,
    wakeup_fd: Arc<OwnedFd>,
}

fn to_port_stream(link: pollux_trust::Stream) -> io::Result<Stream> {
    stream::configure_tcp(&link)?;
    link.set_nonblocking(true)?;
    Ok(Stream::Trusted(link))
}

impl Control {
    fn send(&self, command: Command) {
        // These fail only if the switch has stopped, or a wakeup is already pending.
        let _ = self.commands.send(command);
        let _ = rustix::io::write(&*self.wakeup_fd, &1u64.to_ne_bytes());
    }

    /// Replaces the directory. Only the connections of workloads that are removed or stopped are reset.
    pub fn update(&self, directory: Directory) {
        self.send(Command::Update(directory));
    }

    /// Adds a link to the gateway of the host `peer`. Both ends make this call.
    ///
    /// Fails if the socket's options cannot be set.
    pub fn add_link(&self, link: pollux_trust::Stream, peer: String) -> io::Result<()> {
        self.send(Command::AddLink(to_port_stream(link)?, peer));
        Ok(())
    }

    /// Adds a link from an *ingress gateway*, which has clients but no workloads, and is no member of the cluster. It
    /// calls [`Control::add_link`], and its own address lies outside the subnet.
    ///
    /// Fails if the socket's options cannot be set.
    pub fn add_ingress_link(&self, link: pollux_trust::Stream) -> io::Result<()> {
        self.send(Command::AddIngressLink(to_port_stream(link)?));
        Ok(())
    }

    /// Connects `client` to a TCP port of a guest, as if it had connected to a published port.
    pub fn forward(&self, client: TcpStream, guest: SocketAddrV4) {
        self.send(Command::Forward(client, guest));
    }

    /// Connects `client` to a TCP port of a guest. `client` receives `on_accept` before the guest's data, or is closed
    /// if the guest refuses or does not respond.
    pub fn connect(&self, client: UnixStream, guest: SocketAddrV4, on_accept: Vec<u8>) {
        self.send(Command::Connect(client, guest, on_accept));
    }

    /// Returns the state, or `None` if the event loop does not respond within `timeout`.
    #[must_use]
    pub fn status(&self, timeout: Duration) -> Option<ControlStatus> {
        let (sender, status) = channel();
        self.send(Command::Status(sender));
        status.recv_timeout(timeout).ok()
    }

    /// Returns the number of connections with each client and server, without those of [`Control::connect`]. Returns
    /// `None` if the event loop does not respond within `timeout`.
    #[must_use]
    pub fn connections(&self, timeout: Duration) -> Option<BTreeMap<OpenConnection, usize>> {
        let (sender, connections) = channel();
        self.send(Command::Connections(sender));
        connections.recv_timeout(timeout).ok()
    }
}

/// The event loop's end of a [`Control`].
#[derive(Debug)]
pub(crate) struct CommandQueue {
    pub(crate) control: Control,
    commands: Receiver<Command>,
}

impl CommandQueue {
    pub(crate) fn new() -> io::Result<Self> {
        let wakeup_fd = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let (sender, commands) = channel();
        Ok(Self { control: Control { commands: sender, wakeup_fd }, commands })
    }

    pub(crate) fn take(&self) -> Vec<Command> {
        let _ = rustix::io::read(self, &mut [0; 8]);
        self.commands.try_iter().collect()
    }
}

impl AsFd for CommandQueue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.control.wakeup_fd.as_fd()
    }
}
