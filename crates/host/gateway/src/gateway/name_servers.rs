//! The host's name servers, and which of them have failed.
//!
//! Source: resolv.conf(5).

use resolv_conf::ScopedIp;
use std::collections::BTreeSet;
use std::net::{SocketAddr, SocketAddrV6};
use std::path::PathBuf;
use std::time::{Duration, Instant};

pub(super) const DNS_PORT: u16 = 53;
/// The C library ignores further servers.
pub(super) const MAX_SERVERS: usize = 3;
/// DHCP clients and VPNs rewrite the file.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct NameServers {
    /// `None` if the servers are fixed.
    file: Option<PathBuf>,
    servers: Vec<SocketAddr>,
    loaded_at: Instant,
    /// The servers that have not responded since they last failed to.
    failed: BTreeSet<SocketAddr>,
}

/// Returns `None` for an address on an interface that does not exist.
fn to_address(server: &ScopedIp) -> Option<SocketAddr> {
    let ScopedIp::V6(ip, Some(scope)) = server else { return Some(SocketAddr::new(server.into(), DNS_PORT)) };
    let interface = scope.parse().ok().or_else(|| nix::net::if_::if_nametoindex(scope.as_str()).ok())?;
    Some(SocketAddrV6::new(*ip, DNS_PORT, 0, interface).into())
}

/// Like the C library, this skips the lines that it does not understand.
fn parse(text: &[u8]) -> Vec<SocketAddr> {
    let (config, _) = resolv_conf::Config::parse_with_errors(text);
    config.nameservers.iter().filter_map(to_address).take(MAX_SERVERS).collect()
}

impl NameServers {
    pub(super) fn fixed(servers: Vec<SocketAddr>, now: Instant) -> Self {
        Self { file: None, servers, loaded_at: now, failed: BTreeSet::new() }
    }

    pub(super) fn from_file(file: PathBuf, now: Instant) -> Self {
        let mut servers = Self { file: Some(file), ..Self::fixed(Vec::new(), now) };
        servers.load(now);
        servers
    }

    /// Keeps the last servers while the file is being replaced.
    fn load(&mut self, now: Instant) {
        self.loaded_at = now;
        let Some(file) = &self.file else { return };
        let servers = parse(&pollux_fs::broker::files::read(file).unwrap_or_default());
        if !servers.is_empty() {
            self.failed.retain(|server| servers.contains(server));
            self.servers = servers;
        }
    }

    /// Returns the servers in the order of the file.
    pub(super) fn in_order(&mut self, now: Instant) -> Vec<SocketAddr> {
        if now >= self.loaded_at + RELOAD_INTERVAL {
            self.load(now);
        }
        self.servers.clone()
    }

    /// Returns the server for a query that can go to only one.
    pub(super) fn preferred(&mut self, now: Instant) -> Option<SocketAddr> {
        self.in_order(now).into_iter().min_by_key(|server| self.has_failed(*server))
    }

    pub(super) fn has_failed(&self, server: SocketAddr) -> bool {
        self.failed.contains(&server)
    }

    pub(super) fn record_failure(&mut self, server: SocketAddr) {
        if self.servers.contains(&server) {
            self.failed.insert(server);
        }
    }

    pub(super) fn record_response(&mut self, server: SocketAddr) {
        self.failed.remove(&server);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().expect("parse the address")).collect()
    }

    #[test]
    fn first_three_usable_servers_count() {
        let text = "# comment\nunknown x\nnameserver fe80::1%missing\nnameserver 192.0.2.1 # first\n\
            nameserver fe80::1%lo\nnameserver ::1\nnameserver 192.0.2.4\n";
        assert_eq!(parse(text.as_bytes()), addresses(&["192.0.2.1:53", "[fe80::1%1]:53", "[::1]:53"]));
    }

    #[test]
    fn changed_file_is_read_again() {
        let file = tempfile::NamedTempFile::new().expect("create the file");
        let now = Instant::now();
        let mut servers = NameServers::from_file(file.path().into(), now);
        assert_eq!(servers.in_order(now), []);
        std::fs::write(&file, "nameserver 192.0.2.1").expect("write the file");
        assert_eq!(servers.in_order(now + RELOAD_INTERVAL), addresses(&["192.0.2.1:53"]));
        std::fs::write(&file, "").expect("empty the file");
        assert_eq!(servers.in_order(now + 2 * RELOAD_INTERVAL), addresses(&["192.0.2.1:53"]));
    }

    #[test]
    fn failed_server_is_not_preferred_until_it_responds() {
        let all = addresses(&["192.0.2.1:53", "192.0.2.2:53"]);
        let now = Instant::now();
        let mut servers = NameServers::fixed(all.clone(), now);
        servers.record_failure(all[0]);
        assert_eq!(servers.preferred(now), Some(all[1]));
        servers.record_response(all[0]);
        assert_eq!(servers.preferred(now), Some(all[0]));
    }
}
