//! Whether a TCP connection is authenticated or plain: one rule, the same on both sides.
//!
//! Invariant: nothing but a connection within one host is plain, unless somebody has said `--insecure`.
//!
//! ```text
//!  --insecure                                      plain
//!  the loopback interface, and no folder named     plain: this host's users trust each other, as ever
//!  everything else                                 authenticated
//! ```

use crate::greeting::{AcceptError, Accepted, ConnectError, Service};
use crate::stream::Stream;
use crate::trust::Trust;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

/// Where plain text is spoken.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Plain {
    /// Within this host.
    #[default]
    Loopback,
    /// Nowhere.
    Never,
    /// Everywhere: somebody has said so.
    Always,
}

/// How this process speaks over TCP.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Policy {
    trust: Trust,
    plain: Plain,
}

impl Default for Policy {
    fn default() -> Self {
        Self::new(None, false)
    }
}

/// A connection, authenticated if it has to be.
#[derive(Debug)]
pub enum Channel {
    /// Whoever is on the way reads it and may change it.
    Plain(TcpStream),
    /// Nobody does.
    Trusted(Stream),
}

impl Policy {
    /// What this process's environment says: `POLLUX_TRUST` names a trust folder.
    #[must_use]
    pub fn from_environment() -> Self {
        Self::new(std::env::var_os("POLLUX_TRUST").map(PathBuf::from), false)
    }

    /// What was said on the command line: a trust folder, if one was named, and whether everything is to be plain.
    #[must_use]
    pub fn new(folder: Option<PathBuf>, insecure: bool) -> Self {
        let plain = match (insecure, &folder) {
            (true, _) => Plain::Always,
            (false, Some(_)) => Plain::Never,
            (false, None) => Plain::Loopback,
        };
        Self { trust: Trust::at(folder.unwrap_or_else(Trust::default_folder)), plain }
    }

    /// Whom this process trusts.
    #[must_use]
    pub fn trust(&self) -> &Trust {
        &self.trust
    }

    /// Whether a connection with that address at either end is plain. A connection within a host has a loopback address at
    /// both.
    #[must_use]
    pub fn is_plain(&self, ip: IpAddr) -> bool {
        match self.plain {
            Plain::Always => true,
            Plain::Never => false,
            Plain::Loopback => ip.to_canonical().is_loopback(),
        }
    }

    /// Calls a peer. A caller whose own trust is broken, or whom nobody lets in, hears which.
    pub fn connect(
        &self,
        address: SocketAddr,
        service: Service,
        patience: Duration,
    ) -> Result<Channel, ConnectError> {
        if self.is_plain(address.ip()) {
            let socket = TcpStream::connect_timeout(&address, patience.max(Duration::from_millis(1)));
            return socket.map(Channel::Plain).map_err(ConnectError::Unreached);
        }
        self.trust.connect(address, service, patience).map(Channel::Trusted)
    }

    /// The same over a connection that there is already.
    pub fn greet(
        &self,
        socket: TcpStream,
        service: Service,
        patience: Duration,
    ) -> Result<Channel, ConnectError> {
        let to = socket.peer_addr().map_err(ConnectError::Unreached)?;
        if self.is_plain(to.ip()) {
            return Ok(Channel::Plain(socket));
        }
        self.trust.greet(socket, service, patience).map(Channel::Trusted)
    }

    /// Takes a caller. `None`: it has joined by a token, and calls again.
    pub fn accept(
        &self,
        socket: TcpStream,
        service: Service,
        patience: Duration,
    ) -> Result<Option<Channel>, AcceptError> {
        let from = socket.peer_addr().map_err(|error| AcceptError::Handshake(error.to_string()))?;
        if self.is_plain(from.ip()) {
            return Ok(Some(Channel::Plain(socket)));
        }
        match self.trust.accept(socket, service, patience)? {
            Accepted::Stream(stream) => Ok(Some(Channel::Trusted(stream))),
            Accepted::Joined(peer) => {
                tracing::info!(peer = peer.name, key = %peer.key, "a peer has joined by a token");
                Ok(None)
            }
        }
    }

    /// Where peers on other hosts reach what listens at `bound`: itself, or, if it is every address, each that this
    /// host has.
    pub fn reachable(bound: SocketAddr) -> io::Result<Vec<String>> {
        if !bound.ip().is_unspecified() {
            return Ok(vec![bound.to_string()]);
        }
        let ips = if_addrs::get_if_addrs()?.into_iter().map(|interface| interface.ip());
        let usable = ips.filter(|ip| match ip {
            IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
            IpAddr::V6(ip) => bound.is_ipv6() && !ip.is_loopback() && !ip.is_unicast_link_local(),
        });
        Ok(usable.map(|ip| SocketAddr::new(ip, bound.port()).to_string()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_text_is_spoken_within_a_host_alone_unless_somebody_says_insecure() {
        let [loopback, mapped, other]: [IpAddr; 3] =
            ["127.0.0.1", "::ffff:127.9.9.9", "10.1.0.2"].map(|ip| ip.parse().expect("an address"));
        let plain = |policy: Policy| [loopback, mapped, other].map(|ip| policy.is_plain(ip));
        assert_eq!(plain(Policy::default()), [true, true, false]);
        assert_eq!(
            plain(Policy::new(Some("folder".into()), false)),
            [false; 3],
            "a folder was named: it counts"
        );
        assert_eq!(plain(Policy::new(None, true)), [true; 3]);
    }

    #[test]
    fn who_listens_everywhere_is_reached_at_the_addresses_that_the_host_has() {
        let one: SocketAddr = "10.1.0.2:7878".parse().expect("an address");
        assert_eq!(Policy::reachable(one).expect("itself"), ["10.1.0.2:7878"]);
        let all = Policy::reachable("0.0.0.0:7878".parse().expect("an address")).expect("interfaces");
        assert!(
            all.iter().all(|at| at.ends_with(":7878") && !at.starts_with("127.") && !at.starts_with("0."))
        );
    }
}
