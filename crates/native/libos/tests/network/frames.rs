//! Builds, checks and divides frames, as the host and the network do.

use pollux_types::Output;
use smoltcp::wire::checksum;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub(crate) const ICMP: u8 = 1;
pub(crate) const IGMP: u8 = 2;
pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;
pub(crate) const ICMPV6: u8 = 58;
pub(crate) const SYN: u8 = 2;
pub(crate) const RST: u8 = 4;
pub(crate) const ACK: u8 = 16;
pub(crate) const GROUP_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(239, 129, 2, 3));
pub(crate) const GROUP_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb));

pub(crate) fn mac(number: u8) -> [u8; 6] {
    [2, 0, 0, 0, 0, number]
}

pub(crate) fn ipv4(number: u8) -> IpAddr {
    [10, 0, 0, number].into()
}

/// Returns the address that a machine forms in the network with the first 16 bits `prefix`.
pub(crate) fn ipv6(prefix: u16, number: u8) -> IpAddr {
    [prefix, 0, 0, 0, 0, 0xff, 0xfe00, number.into()].into()
}

pub(crate) fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().into(),
        IpAddr::V6(ip) => ip.octets().into(),
    }
}

pub(crate) fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_be_bytes(bytes[offset..offset + 4].try_into().unwrap())
}

/// Returns the protocol and the offset of the payload, unless the frame is an IPv4 fragment or no IP packet.
pub(crate) fn transport(frame: &[u8]) -> Option<(u8, usize)> {
    match frame.get(12..14)? {
        [8, 0] if frame.len() >= 34 && u32_at(frame, 18) & 0x3fff == 0 => Some((frame[23], 34)),
        [0x86, 0xdd] if frame.len() >= 54 => Some((frame[20], 54)),
        _ => None,
    }
}

fn pseudo_sum(frame: &[u8], protocol: u8, start: usize) -> u16 {
    let addresses = &frame[if start == 34 { 26 } else { 22 }..start];
    checksum::combine(&[checksum::data(addresses), protocol.into(), (frame.len() - start) as u16])
}

/// Sets the length and the checksums from the contents.
pub(crate) fn seal(mut frame: Vec<u8>) -> Vec<u8> {
    let len = frame.len();
    let set = |frame: &mut Vec<u8>, at: usize, value: u16| frame[at..at + 2].copy_from_slice(&value.to_be_bytes());
    if len >= 34 && frame[12..14] == [8, 0] {
        set(&mut frame, 16, (len - 14) as u16);
        set(&mut frame, 24, 0);
        let sum = checksum::data(&frame[14..(14 + 4 * usize::from(frame[14] & 0xf)).clamp(34, len)]);
        set(&mut frame, 24, !sum);
    }
    let Some((protocol, start)) = transport(&frame) else { return frame };
    if start == 54 {
        set(&mut frame, 18, (len - start) as u16);
    }
    let at = match protocol {
        TCP => start + 16,
        UDP => start + 6,
        ICMP | ICMPV6 => start + 2,
        // An option in the IP header precedes a report.
        IGMP => start + 2 + if frame[14] == 0x46 { 4 } else { 0 },
        _ => len,
    };
    if at + 2 <= len {
        set(&mut frame, at, 0);
        let sum = match protocol {
            ICMP | IGMP => !checksum::data(&frame[at - 2..]),
            _ => !checksum::combine(&[pseudo_sum(&frame, protocol, start), checksum::data(&frame[start..])]),
        };
        set(&mut frame, at, if sum == 0 && protocol == UDP { u16::MAX } else { sum });
    }
    frame
}

/// Returns a frame for the machine `receiver`.
pub(crate) fn packet(receiver: u8, from: IpAddr, to: IpAddr, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let start: &[u8] = match from {
        IpAddr::V4(_) => &[8, 0, 0x45, 0, 0, 0, 0, 0, 0, 0, 64, protocol, 0, 0],
        IpAddr::V6(_) => &[0x86, 0xdd, 0x60, 0, 0, 0, 0, 0, protocol, 255],
    };
    seal([&mac(receiver)[..], &mac(9), start, &octets(from), &octets(to), payload].concat())
}

/// Returns a router's ICMP error about a frame. `start` is the type, the code and, after two zeros, the value.
pub(crate) fn icmp_error(frame: &[u8], start: [u8; 8]) -> Vec<u8> {
    let number = frame[11];
    let message = [&start, &frame[14..frame.len().min(90)]].concat();
    match frame[12] {
        8 => packet(number, ipv4(9), ipv4(number), ICMP, &message),
        _ => {
            let source: [u8; 16] = frame[22..38].try_into().unwrap();
            packet(number, ipv6(0xfe80, 9), source.into(), ICMPV6, &message)
        }
    }
}

pub(crate) fn too_big(frame: &[u8], mtu: u16) -> Vec<u8> {
    let [kind, code] = if frame[12] == 8 { [3, 4] } else { [2, 0] };
    let [high, low] = mtu.to_be_bytes();
    icmp_error(frame, [kind, code, 0, 0, 0, 0, high, low])
}

/// Advertises the router with number 9, and the prefix `fd00::/64` for `seconds`.
pub(crate) fn router_advertisement(receiver: u8, seconds: u16) -> Vec<u8> {
    let [high, low] = seconds.to_be_bytes();
    let prefix = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 0).octets();
    let lifetimes = [3, 4, 64, 0xc0, 0, 0, high, low, 0, 0, high, low, 0, 0, 0, 0];
    let message = [&[134, 0, 0, 0, 64, 0, high, low][..], &[0; 8], &[1, 1], &mac(9), &lifetimes, &prefix].concat();
    packet(receiver, ipv6(0xfe80, 9), [0xff02, 0, 0, 0, 0, 0, 0, 1].into(), ICMPV6, &message)
}

/// Returns a general query for the machine `receiver`, in the current or the older version of the protocol.
pub(crate) fn query(receiver: u8, group: IpAddr, is_older: bool) -> Vec<u8> {
    let extension = if is_older { 0 } else { 4 };
    if group.is_ipv4() {
        let message = [&[0x11, 100][..], &vec![0; 6 + extension]].concat();
        packet(receiver, [0, 0, 0, 0].into(), [224, 0, 0, 1].into(), IGMP, &message)
    } else {
        let message = [&[130][..], &vec![0; 23 + extension]].concat();
        packet(receiver, ipv6(0xfe80, 9), [0xff02, 0, 0, 0, 0, 0, 0, 1].into(), ICMPV6, &message)
    }
}

/// Returns the type of the DHCP message in a frame.
pub(crate) fn dhcp_type(frame: &[u8]) -> Option<u8> {
    (transport(frame) == Some((UDP, 34)) && frame.get(34..38) == Some(&[0, 68, 0, 67]))
        .then(|| frame.get(284).copied())?
}

/// Responds to a DHCP message with one of type `kind`, for a lease of 1,000 s.
pub(crate) fn dhcp_response(request: &[u8], kind: u8) -> Vec<u8> {
    let number = request[11];
    let mut message = request[42..282].to_vec();
    message[0] = 2;
    message[16..20].copy_from_slice(&octets(ipv4(number)));
    message.extend([53, 1, kind, 54, 4, 10, 0, 0, 9, 1, 4, 255, 255, 255, 0, 51, 4, 0, 0, 3, 232, 255]);
    let [high, low] = (message.len() as u16 + 8).to_be_bytes();
    packet(number, ipv4(9), ipv4(number), UDP, &[&[0, 67, 0, 68, high, low, 0, 0], &message[..]].concat())
}

/// Checks an output against the contract with the host. Returns its frames on the wire.
pub(crate) fn divide(output: Output) -> Vec<Vec<u8>> {
    let Output::Frames { frames, .. } = output else { return Vec::new() };
    frames.iter().flat_map(|frame| divide_frame(frame.bytes.to_vec(), frame.segment_bytes)).collect()
}

fn divide_frame(frame: Vec<u8>, segment_bytes: Option<u16>) -> Vec<Vec<u8>> {
    match segment_bytes {
        None => {
            assert!(frame.len() <= 1514, "a frame has {} bytes", frame.len());
            assert_eq!(seal(frame.clone()), frame, "wrong length or checksum");
            vec![frame]
        }
        Some(segment_bytes) => {
            let Some((TCP, start)) = transport(&frame) else { panic!("only TCP can be divided") };
            let (header, payload) = frame.split_at(start + 20);
            assert!(frame.len() <= 65535 && payload.len() > segment_bytes.into());
            assert!(header.len() + usize::from(segment_bytes) <= 1514);
            assert_eq!(frame[start + 16..start + 18], pseudo_sum(&frame, TCP, start).to_be_bytes());
            assert_eq!(seal(frame.clone())[..start], frame[..start], "wrong IP header");
            let parts = (0..).step_by(segment_bytes.into()).zip(payload.chunks(segment_bytes.into()));
            let segments = parts.map(|(offset, part): (usize, _)| {
                let mut segment = [header, part].concat();
                let sequence = u32_at(header, start + 4).wrapping_add(offset as u32);
                segment[start + 4..start + 8].copy_from_slice(&sequence.to_be_bytes());
                // Only the last segment has FIN and PSH.
                segment[start + 13] &= if offset + part.len() < payload.len() { !9 } else { u8::MAX };
                seal(segment)
            });
            segments.collect()
        }
    }
}
