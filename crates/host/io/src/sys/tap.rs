//! TAP and macvtap devices, which connect a guest to a host's network, and packet sockets. These are the only features
//! that need `CAP_NET_ADMIN` or `CAP_NET_RAW`.
//!
//! Source: Linux `Documentation/networking/tuntap.rst` (`TUNSETIFF`, `IFF_TAP`, `IFF_NO_PI`); packet(7).

use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use rustix::ioctl::{IntegerSetter, Setter, ioctl};
use rustix::net::{AddressFamily, SendFlags, SocketAddrAny, SocketFlags, SocketType, sendto, socket_with};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;

const TUNSETIFF: u32 = 0x4004_54ca;
const TUNSETOFFLOAD: u32 = 0x4004_54d0;
const TUNSETVNETHDRSZ: u32 = 0x4004_54d8;
/// `TUN_F_CSUM`, `TUN_F_TSO4` and `TUN_F_TSO6`.
const OFFLOADS: usize = 0x07;
/// The size of `struct virtio_net_hdr`.
pub(crate) const HEADER_BYTES: usize = 10;
const IFF_VNET_HDR: u16 = 0x4000;
const IFF_TAP: u16 = 0x0002;
const IFF_NO_PI: u16 = 0x1000;
const NAME_BYTES: usize = 16;

/// `struct ifreq`, with the fields that `TUNSETIFF` uses.
#[repr(C)]
struct InterfaceRequest {
    name: [u8; NAME_BYTES],
    flags: u16,
    padding: [u8; 22],
}

/// Opens the TAP device `name`, creating it if it is missing and the caller has permission. Each read or
/// write transfers one frame.
///
/// Fails with `InvalidInput` for an invalid name, if `/dev/net/tun` cannot be opened, or with the error of
/// `TUNSETIFF`.
pub fn open(name: &str) -> io::Result<File> {
    open_tap(name, 0)
}

/// Opens a TAP device, or the macvtap device with `macvtap_index`, without blocking and with a header before each frame.
/// With `has_offloads`, the kernel passes TCP frames of up to 64 KiB, and frames without checksums.
///
/// Fails as [`open`] does, if the macvtap device's node cannot be found, created or opened, or if the kernel rejects
/// the header size or the offloads.
pub fn open_for_guest(name: &str, macvtap_index: Option<u32>, has_offloads: bool) -> io::Result<File> {
    let file = macvtap_index.map_or_else(|| open_tap(name, IFF_VNET_HDR), |index| open_macvtap(name, index))?;
    // A persistent device keeps both settings from its last user.
    // SAFETY: TUNSETVNETHDRSZ reads an `int` and keeps no pointer to it, and the descriptor is open.
    unsafe { ioctl(&file, Setter::<TUNSETVNETHDRSZ, i32>::new(HEADER_BYTES as i32)) }?;
    // SAFETY: the argument of TUNSETOFFLOAD is an integer, and the descriptor is open.
    unsafe { ioctl(&file, IntegerSetter::<TUNSETOFFLOAD>::new_usize(if has_offloads { OFFLOADS } else { 0 })) }?;
    rustix::io::ioctl_fionbio(&file, true)?;
    Ok(file)
}

fn open_tap(name: &str, flags: u16) -> io::Result<File> {
    if name.is_empty() || name.len() >= NAME_BYTES || name.bytes().any(|b| b == 0 || b == b'/') {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "interface name must have 1 to 15 bytes and contain no NUL or '/'",
        ));
    }
    attach(open_node("/dev/net/tun")?, name, flags)
}

fn open_node(path: &str) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).open(path)
}

/// Opens the macvtap device `name`, whose interface index is `index`.
fn open_macvtap(name: &str, index: u32) -> io::Result<File> {
    let numbers = std::fs::read_to_string(format!("/sys/class/net/{name}/macvtap/tap{index}/dev"))?;
    let device = numbers
        .trim()
        .split_once(':')
        .and_then(|(major, minor)| Some(makedev(major.parse().ok()?, minor.parse().ok()?)));
    let device = device.ok_or(io::ErrorKind::InvalidData)?;
    let node = format!("/dev/tap{index}");
    if std::fs::metadata(&node).is_ok_and(|metadata| metadata.rdev() == device) {
        return attach(open_node(&node)?, "", IFF_VNET_HDR);
    }
    // All network namespaces share the names in /dev, and a container may have no such node.
    let node = format!("/dev/pollux-tap-{device:x}");
    let _ = std::fs::remove_file(&node);
    mknodat(CWD, &node, FileType::CharacterDevice, Mode::RUSR | Mode::WUSR, device)?;
    let file = open_node(&node);
    std::fs::remove_file(&node)?;
    attach(file?, "", IFF_VNET_HDR)
}

/// Sends an Ethernet frame on the device with the interface index `index`.
pub(crate) fn send_on_device(index: u32, frame: &[u8]) -> io::Result<()> {
    let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    // struct sockaddr_ll: the family, protocol 0 and the index. Its other fields are not needed with SOCK_RAW.
    let [low, high] = AddressFamily::PACKET.as_raw().to_ne_bytes();
    let address = [u32::from_ne_bytes([low, high, 0, 0]), index, 0, 0, 0];
    // SAFETY: `read` copies the given number of bytes, which `address` has, and they are a valid sockaddr_ll.
    let address = unsafe { SocketAddrAny::read(address.as_ptr().cast(), size_of_val(&address) as _) };
    Ok(sendto(&socket, frame, SendFlags::DONTWAIT, &address).map(drop)?)
}

/// Selects Ethernet frames, `flags` and, for /dev/net/tun, the device `name`, which must be shorter than [`NAME_BYTES`].
fn attach(file: File, name: &str, flags: u16) -> io::Result<File> {
    let mut request = InterfaceRequest { name: [0; NAME_BYTES], flags: IFF_TAP | IFF_NO_PI | flags, padding: [0; 22] };
    request.name[..name.len()].copy_from_slice(name.as_bytes());
    // SAFETY: TUNSETIFF reads a `struct ifreq` of 40 bytes, which `InterfaceRequest` lays out (repr(C), 16 + 2 +
    // 22 bytes, no padding), and keeps no pointer to it.
    let set = unsafe { Setter::<TUNSETIFF, InterfaceRequest>::new(request) };
    // SAFETY: the opcode matches the argument type, as above, and the descriptor is open.
    unsafe { ioctl(&file, set) }?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_has_size_of_ifreq() {
        assert_eq!(size_of::<InterfaceRequest>(), 40);
    }

    #[test]
    fn invalid_name_is_rejected() {
        for name in ["", "a-name-that-is-too-long", "a/b"] {
            assert_eq!(open(name).expect_err("an invalid name must be rejected").kind(), io::ErrorKind::InvalidInput);
        }
    }
}
