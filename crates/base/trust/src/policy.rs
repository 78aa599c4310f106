//! Decides whether a TCP connection uses TLS or plaintext. Client and server apply the same rule.
//!
//! ```text
//!  loopback, and no trust directory given      plaintext: local users trust each other
//!  everything else                             authenticated
//! ```

use crate::handshake::{AcceptError, Accepted, ConnectError, Service};
use crate::stream::Stream;
use crate::trust::Trust;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

/// Which connections use plaintext.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PlaintextMode {
    /// Loopback connections only.
    #[default]
    Loopback,
    /// No connections.
    Never,
}

/// This process's TCP security policy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Policy {
    trust: Trust,
    plaintext: PlaintextMode,
}

impl Default for Policy {
    fn default() -> Self {
        Self::new(None)
    }
}

/// A connection established under a [`Policy`].
#[derive(Debug)]
pub enum Channel {
    /// Neither authenticated nor encrypted.
    Plain(TcpStream),
    /// Authenticated and encrypted.
    Trusted(Stream),
}

impl Policy {
    /// Creates the policy from the environment: `POLLUX_TRUST` names the trust directory.
    #[must_use]
    pub fn from_environment() -> Self {
        Self::new(std::env::var_os("POLLUX_TRUST").map(PathBuf::from))
    }

    /// Creates the policy for a trust directory. With `None`, the user's default directory is used, and loopback
    /// connections are not authenticated.
    #[must_use]
    pub fn new(directory: Option<PathBuf>) -> Self {
        let plaintext = if directory.is_some() { PlaintextMode::Never } else { PlaintextMode::Loopback };
        Self { trust: Trust::at(directory.unwrap_or_else(Trust::default_directory)), plaintext }
    }

    /// Returns the trust directory.
    #[must_use]
    pub fn trust(&self) -> &Trust {
        &self.trust
    }

    /// Returns whether a connection with `ip` at either end uses plaintext.
    #[must_use]
    pub fn is_plaintext(&self, ip: IpAddr) -> bool {
        match self.plaintext {
            PlaintextMode::Never => false,
            PlaintextMode::Loopback => ip.to_canonical().is_loopback(),
        }
    }

    /// Connects to a peer, with TLS if the policy requires it.
    ///
    /// Fails as [`Trust::connect`] does. Without TLS, the only error is `Unreachable`.
    pub fn connect(&self, address: SocketAddr, service: Service, timeout: Duration) -> Result<Channel, ConnectError> {
        if self.is_plaintext(address.ip()) {
            let socket = TcpStream::connect_timeout(&address, timeout.max(Duration::from_millis(1)));
            return socket.map(Channel::Plain).map_err(ConnectError::Unreachable);
        }
        self.trust.connect(address, service, timeout).map(Channel::Trusted)
    }

    /// Like [`Policy::connect`], but on a connected socket.
    ///
    /// Fails as [`Trust::connect_on`] does. Without TLS, the only error is `Unreachable`.
    pub fn connect_on(&self, socket: TcpStream, service: Service, timeout: Duration) -> Result<Channel, ConnectError> {
        let to = socket.peer_addr().map_err(ConnectError::Unreachable)?;
        if self.is_plaintext(to.ip()) {
            return Ok(Channel::Plain(socket));
        }
        self.trust.connect_on(socket, service, timeout).map(Channel::Trusted)
    }

    /// Accepts a client. Returns `None` if the client only redeemed a token and will reconnect.
    ///
    /// Fails with `Handshake` if the socket is no longer connected, and otherwise as [`Trust::accept`] does.
    pub fn accept(
        &self,
        socket: TcpStream,
        service: Service,
        timeout: Duration,
    ) -> Result<Option<Channel>, AcceptError> {
        let from = socket.peer_addr().map_err(|error| AcceptError::Handshake(error.to_string()))?;
        if self.is_plaintext(from.ip()) {
            return Ok(Some(Channel::Plain(socket)));
        }
        match self.trust.accept(socket, service, timeout)? {
            Accepted::Stream(stream) => Ok(Some(Channel::Trusted(stream))),
            Accepted::Joined(peer) => {
                tracing::info!(peer = peer.name, key = %peer.key, "peer joined with a token");
                Ok(None)
            }
        }
    }

    /// Returns the addresses at which remote peers can reach a listener on `bound`. A wildcard expands to the
    /// host's interface addresses.
    ///
    /// Fails if `bound` is a wildcard and the interfaces cannot be listed.
    pub fn reachable_addresses(bound: SocketAddr) -> io::Result<Vec<String>> {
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
    fn plaintext_is_loopback_only() {
        let [loopback, mapped, other]: [IpAddr; 3] =
            ["127.0.0.1", "::ffff:127.9.9.9", "10.1.0.2"].map(|ip| ip.parse().expect("parse the address"));
        let plain = |policy: Policy| [loopback, mapped, other].map(|ip| policy.is_plaintext(ip));
        assert_eq!(plain(Policy::default()), [true, true, false]);
        assert_eq!(plain(Policy::new(Some("trust".into()))), [false; 3], "an explicit trust directory forces TLS");
    }

    #[test]
    fn wildcard_listener_expands_to_interface_addresses() {
        let specific: SocketAddr = "10.1.0.2:7878".parse().expect("parse the address");
        assert_eq!(Policy::reachable_addresses(specific).expect("resolve a specific address"), ["10.1.0.2:7878"]);
        let expanded = Policy::reachable_addresses("0.0.0.0:7878".parse().expect("parse the address"))
            .expect("list the interfaces");
        assert!(
            expanded.iter().all(|address| address.ends_with(":7878")
                && !address.starts_with("127.")
                && !address.starts_with("0."))
        );
    }
}
