//! The header that tells a guest the address of a forwarded connection's client.
//!
//! Source: HAProxy's "The PROXY protocol, Versions 1 & 2", sections 2.1 and 2.2.

use crate::config::ProxyVersion;
use std::net::{IpAddr, SocketAddr};

const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// Version 2, command PROXY.
const V2_PROXY: u8 = 0x21;
const V2_TCP_OVER_IPV4: u8 = 0x11;
const V2_TCP_OVER_IPV6: u8 = 0x21;

/// Returns the header for a connection from `client` to `server`, which are the two ends of one socket.
pub(crate) fn header(version: ProxyVersion, client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    let from = client.ip().to_canonical();
    let to = server.ip().to_canonical();
    if version == ProxyVersion::V1 {
        let family = if from.is_ipv4() { "TCP4" } else { "TCP6" };
        return format!("PROXY {family} {from} {to} {} {}\r\n", client.port(), server.port()).into_bytes();
    }
    let octets = |ip| match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let family = if from.is_ipv4() { V2_TCP_OVER_IPV4 } else { V2_TCP_OVER_IPV6 };
    let body = [&octets(from)[..], &octets(to), &client.port().to_be_bytes(), &server.port().to_be_bytes()].concat();
    [V2_SIGNATURE, &[V2_PROXY, family], &(body.len() as u16).to_be_bytes(), &body].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_have_the_specified_layout() {
        let header =
            |version, client: &str, server: &str| header(version, client.parse().unwrap(), server.parse().unwrap());
        assert_eq!(
            header(ProxyVersion::V1, "[::ffff:1.2.3.4]:5", "[::ffff:6.7.8.9]:10"),
            b"PROXY TCP4 1.2.3.4 6.7.8.9 5 10\r\n"
        );
        assert_eq!(
            header(ProxyVersion::V2, "1.2.3.4:5", "6.7.8.9:258")[12..],
            [0x21, 0x11, 0, 12, 1, 2, 3, 4, 6, 7, 8, 9, 0, 5, 1, 2]
        );
        assert_eq!(header(ProxyVersion::V2, "[::1]:5", "[::2]:6")[12..16], [0x21, 0x21, 0, 36]);
    }
}
