//! Finds the ports that this host's gateway could not publish, before a workload depends on them.
//!
//! Source: proc_net(5).

use super::supervisor::find_gateway;
use crate::host::config::{Config, HostDir};
use pollux_api::spec::{Port, Protocol};
use pollux_api::{Error, ErrorCode};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::UdpSocket;
use std::path::{Path, PathBuf};

/// `TCP_LISTEN` and `TCP_CLOSE` in the column `st`. A UDP socket without a peer has the second.
const TCP_LISTENING: &str = "0A";
const UDP_UNCONNECTED: &str = "07";

/// The ports on which a process accepts clients.
#[derive(PartialEq, Eq, Debug, Default)]
struct OpenPorts {
    tcp: BTreeSet<u16>,
    udp: BTreeSet<u16>,
}

impl OpenPorts {
    /// `process` is a directory of `/proc`.
    fn of_process(process: &Path) -> io::Result<Self> {
        let mut targets = BTreeSet::new();
        for entry in process.join("fd").read_dir()? {
            // The descriptor may have been closed meanwhile.
            targets.extend(entry?.path().read_link().ok());
        }
        let read = |table: &str, state: &str| {
            // A kernel without IPv6 has no table for it.
            let text = std::fs::read_to_string(process.join("net").join(table)).unwrap_or_default();
            BTreeSet::from_iter(text.lines().filter_map(|line| local_port(line, state, &targets)))
        };
        Ok(Self {
            tcp: &read("tcp", TCP_LISTENING) | &read("tcp6", TCP_LISTENING),
            udp: &read("udp", UDP_UNCONNECTED) | &read("udp6", UDP_UNCONNECTED),
        })
    }

    fn contains(&self, port: &Port) -> bool {
        let numbers = if port.protocol == Protocol::Udp { &self.udp } else { &self.tcp };
        numbers.contains(&port.host.port())
    }
}

/// Returns the port of the socket in a line of a table, if it has `state`, and is among the `targets` of descriptors.
fn local_port(line: &str, state: &str, targets: &BTreeSet<PathBuf>) -> Option<u16> {
    let columns = Vec::from_iter(line.split_whitespace());
    let [_, local, _, found_state, _, _, _, _, _, inode, ..] = columns[..] else { return None };
    if found_state != state || !targets.contains(Path::new(&format!("socket:[{inode}]"))) {
        return None;
    }
    u16::from_str_radix(local.rsplit_once(':')?.1, 16).ok()
}

/// Binds `port` for a moment, as the gateway would. A TCP socket that does not listen is no obstacle to the gateway's.
fn try_bind(port: &Port) -> io::Result<()> {
    if port.protocol == Protocol::Udp {
        return UdpSocket::bind(port.host).map(drop);
    }
    let family = if port.host.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    net::sockopt::set_socket_reuseaddr(&socket, true)?;
    Ok(net::bind(&socket, &port.host)?)
}

/// Returns why `port` cannot be bound, unless its address may be another host's.
fn bind_error(port: &Port) -> Option<io::Error> {
    try_bind(port).err().filter(|error| error.kind() != ErrorKind::AddrNotAvailable)
}

/// Fails with `NetworkError` if another program has one of `ports` on this host, or if it needs a privilege.
pub(crate) fn check_ports(config: &Config, dir: &HostDir, ports: impl Iterator<Item = Port>) -> Result<(), Error> {
    let mut failed = Vec::new();
    for mut port in ports {
        if port.host.ip().is_unspecified() {
            port.host.set_ip(config.network.publish_address.unwrap_or(port.host.ip()));
        }
        if bind_error(&port).is_some() {
            failed.push(port);
        }
    }
    // The gateway keeps a port for a few seconds after its workload has stopped or was removed.
    if !failed.is_empty()
        && let Some(pid) = find_gateway(dir)
    {
        let process = PathBuf::from(format!("/proc/{}", pid.as_raw_nonzero()));
        // Without its sockets nothing is certain. The gateway itself reports a port that it cannot get.
        let Ok(own) = OpenPorts::of_process(&process) else { return Ok(()) };
        failed.retain(|port| !own.contains(port));
    }
    for port in &failed {
        // The gateway may have closed it since the first attempt.
        if let Some(error) = bind_error(port) {
            let message = format!("{} cannot listen on {}: {error}", config.name, port.host);
            let hint = match error.kind() {
                ErrorKind::AddrInUse => "stop the program that `ss -lntup` shows for the port, or choose another port",
                _ => "choose another port",
            };
            return Err(Error::new(ErrorCode::NetworkError, message).hint(hint));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn open_ports_are_those_of_one_process() {
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let own = OpenPorts::of_process(Path::new("/proc/self")).unwrap();
        assert!(own.tcp.contains(&tcp.local_addr().unwrap().port()));
        assert!(own.udp.contains(&udp.local_addr().unwrap().port()));
        let parent = PathBuf::from(format!("/proc/{}", std::os::unix::process::parent_id()));
        assert!(!OpenPorts::of_process(&parent).unwrap().tcp.contains(&tcp.local_addr().unwrap().port()));
    }
}
