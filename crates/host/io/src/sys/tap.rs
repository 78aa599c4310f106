//! TAP and macvtap devices, which connect a guest to a host's network, and packet sockets. These are the only features
//! that need `CAP_NET_ADMIN` or `CAP_NET_RAW`.
//!
//! Source: Linux `Documentation/networking/tuntap.rst` (`TUNSETIFF`, `IFF_TAP`, `IFF_NO_PI`); packet(7).

use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use rustix::ioctl::{Setter, ioctl};
use rustix::net::{AddressFamily, SendFlags, SocketAddrAny, SocketFlags, SocketType, sendto, socket_with};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;

const TUNSETIFF: u32 = 0x4004_54ca;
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
pub fn open(name: &str) -> io::Result<File> {
    if name.is_empty() || name.len() >= NAME_BYTES || name.bytes().any(|b| b == 0 || b == b'/') {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "interface name must have 1 to 15 bytes and contain no NUL or '/'",
        ));
    }
    attach(open_node("/dev/net/tun")?, name)
}

fn open_node(path: &str) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).open(path)
}

/// Opens the macvtap device `name`, whose interface index is `index`.
pub(crate) fn open_macvtap(name: &str, index: u32) -> io::Result<File> {
    let numbers = std::fs::read_to_string(format!("/sys/class/net/{name}/macvtap/tap{index}/dev"))?;
    let device = numbers
        .trim()
        .split_once(':')
        .and_then(|(major, minor)| Some(makedev(major.parse().ok()?, minor.parse().ok()?)));
    let (device, node) = (device.ok_or(io::ErrorKind::InvalidData)?, format!("/dev/tap{index}"));
    if std::fs::metadata(&node).is_ok_and(|metadata| metadata.rdev() == device) {
        return attach(open_node(&node)?, "");
    }
    // All network namespaces share the names in /dev, and a container may have no such node.
    let node = format!("/dev/pollux-tap-{device:x}");
    let _ = std::fs::remove_file(&node);
    mknodat(CWD, &node, FileType::CharacterDevice, Mode::RUSR | Mode::WUSR, device)?;
    let file = open_node(&node);
    std::fs::remove_file(&node)?;
    attach(file?, "")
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

/// Selects plain Ethernet frames and, for /dev/net/tun, the device `name`, which must be shorter than [`NAME_BYTES`].
fn attach(file: File, name: &str) -> io::Result<File> {
    let mut request = InterfaceRequest { name: [0; NAME_BYTES], flags: IFF_TAP | IFF_NO_PI, padding: [0; 22] };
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
