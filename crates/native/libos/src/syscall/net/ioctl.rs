//! The `ioctl` requests of sockets.
//!
//! Source: netdevice(7), tcp(7), unix(7).

use crate::abi::{Errno, abi_structs};
use crate::ids::SocketId;
use crate::net::address::{AF_INET, Address, Ip};
use crate::net::netlink::{Interface, QUEUE_LENGTH, Subnet};
use crate::net::socket::SOCK_STREAM;
use crate::syscall::context::{SyscallContext, SyscallResult};
use alloc::format;
use alloc::vec::Vec;
use linux_raw_sys::ioctl::{
    SIOCATMARK, SIOCGIFADDR, SIOCGIFBRDADDR, SIOCGIFCONF, SIOCGIFDSTADDR, SIOCGIFFLAGS, SIOCGIFHWADDR, SIOCGIFINDEX,
    SIOCGIFMAP, SIOCGIFMETRIC, SIOCGIFMTU, SIOCGIFNAME, SIOCGIFNETMASK, SIOCGIFTXQLEN, SIOCSIFADDR, SIOCSIFFLAGS,
    SIOCSIFMTU, SIOCSIFNETMASK, TIOCOUTQ,
};
use linux_raw_sys::net::{IFNAMSIZ, ifconf};
use zerocopy::IntoBytes;

const SIOCETHTOOL: u32 = 0x8946;

abi_structs! {
    /// `ifreq`.
    struct InterfaceRequest {
        name: [u8; IFNAMSIZ as usize],
        /// A union whose meaning depends on the request.
        value: [u8; 24],
    }

    struct InterfaceList = ifconf {
        len: i32,
        padding: u32,
        buffer: u64,
    }
}

impl InterfaceRequest {
    fn new(interface: &Interface, value: &[u8]) -> Self {
        let mut request = Self::default();
        request.name[..interface.name.len()].copy_from_slice(interface.name);
        request.value[..value.len()].copy_from_slice(value);
        request
    }
}

fn socket_address(ip: [u8; 4]) -> Vec<u8> {
    Address::Inet(Ip::v4(ip), 0).encode(AF_INET)
}

impl SyscallContext<'_> {
    pub(crate) fn socket_ioctl(&mut self, id: SocketId, request: u32, arg: u64) -> SyscallResult {
        match request {
            // For a socket, its name is `SIOCOUTQ`.
            TIOCOUTQ => self.write_value(arg, &(self.os.network.socket_unsent_bytes(id)? as i32))?,
            SIOCATMARK if self.os.network.socket(id)?.kind == SOCK_STREAM => self.write_value(arg, &0i32)?,
            SIOCATMARK => return Err(Errno::ENOTTY.into()),
            SIOCGIFCONF => self.list_interfaces(arg)?,
            SIOCGIFNAME | SIOCGIFINDEX | SIOCGIFFLAGS | SIOCGIFADDR | SIOCGIFDSTADDR | SIOCGIFBRDADDR
            | SIOCGIFNETMASK | SIOCGIFMTU | SIOCGIFHWADDR | SIOCGIFTXQLEN | SIOCGIFMETRIC | SIOCGIFMAP
            | SIOCETHTOOL => {
                self.describe_interface(request, arg)?;
            }
            SIOCSIFFLAGS | SIOCSIFADDR | SIOCSIFNETMASK | SIOCSIFMTU => {
                self.read_value::<InterfaceRequest>(arg)?;
                return Err(self.refuse("changing an interface", Errno::EPERM).into());
            }
            _ => return Err(self.refuse(&format!("{request:#x}"), Errno::ENOTTY).into()),
        }
        Ok(0)
    }

    fn describe_interface(&mut self, request: u32, addr: u64) -> Result<(), Errno> {
        let given: InterfaceRequest = self.read_value(addr)?;
        let is_meant = |interface: &Interface| match request {
            SIOCGIFNAME => given.value.starts_with(interface.index.as_bytes()),
            _ => given.name.starts_with(interface.name),
        };
        let interface = self.os.network.interfaces().find(is_meant).ok_or(Errno::ENODEV)?;
        let address = interface.address.ok_or(Errno::EADDRNOTAVAIL);
        let value = match request {
            SIOCGIFNAME | SIOCGIFINDEX => interface.index.as_bytes(),
            SIOCGIFFLAGS => &(interface.flags as u16).to_le_bytes(),
            SIOCGIFADDR | SIOCGIFDSTADDR => &socket_address(address?.0),
            SIOCGIFBRDADDR if interface.is_loopback() => &socket_address([0; 4]),
            SIOCGIFBRDADDR => &socket_address(Subnet::of(address?).broadcast),
            SIOCGIFNETMASK => &socket_address(Subnet::of(address?).mask),
            SIOCGIFMTU => interface.mtu.as_bytes(),
            SIOCGIFHWADDR => &[interface.hardware_type.as_bytes(), &interface.mac].concat(),
            SIOCGIFTXQLEN => QUEUE_LENGTH.as_bytes(),
            // As for a driver without ethtool operations, which metrics libraries expect.
            SIOCETHTOOL => return Err(Errno::EOPNOTSUPP),
            _ => &[],
        };
        self.write_value(addr, &InterfaceRequest::new(&interface, value))
    }

    /// Implements `SIOCGIFCONF`. With a null buffer, reports only the required size.
    fn list_interfaces(&mut self, addr: u64) -> Result<(), Errno> {
        let list: InterfaceList = self.read_value(addr)?;
        let describe = |it: Interface| Some(InterfaceRequest::new(&it, &socket_address(it.address?.0)));
        let mut entries: Vec<_> = self.os.network.interfaces().filter_map(describe).collect();
        if list.buffer != 0 {
            entries.truncate(list.len.max(0) as usize / size_of::<InterfaceRequest>());
            self.write_value(list.buffer, &entries[..])?;
        }
        self.write_value(addr, &InterfaceList { len: entries.as_bytes().len() as i32, ..list })
    }
}
