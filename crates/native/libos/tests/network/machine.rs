//! A library OS with a NIC, whose syscalls the test makes.

use super::{drive, frames};
use linux_raw_sys::net::{IP_ADD_MEMBERSHIP, IPV6_ADD_MEMBERSHIP, SOL_IP, SOL_IPV6};
use pollux_libos::{AddressSpaceId, Backend, Libos, LibosConfig, NextAction, NicConfig, Regs};
use pollux_types::{Input, Output, VirtTime};
use std::net::IpAddr;

pub(crate) const READ: u64 = 0;
pub(crate) const WRITE: u64 = 1;
const OPEN: u64 = 2;
pub(crate) const CLOSE: u64 = 3;
const NANOSLEEP: u64 = 35;
pub(crate) const SOCKET: u64 = 41;
pub(crate) const CONNECT: u64 = 42;
pub(crate) const SENDTO: u64 = 44;
pub(crate) const SHUTDOWN: u64 = 48;
pub(crate) const BIND: u64 = 49;
pub(crate) const LISTEN: u64 = 50;
pub(crate) const SETSOCKOPT: u64 = 54;
const GETSOCKOPT: u64 = 55;
pub(crate) const ACCEPT4: u64 = 288;

pub(crate) const EAGAIN: u64 = -11i64 as u64;
pub(crate) const NONBLOCK: u64 = 0o4000;
pub(crate) const STREAM: u64 = 1;
pub(crate) const DGRAM: u64 = 2;
pub(crate) const RAW: u64 = 3;
/// 10.0.0.1:80.
pub(crate) const SERVER: [u8; 16] = [2, 0, 0, 80, 10, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0];
pub(crate) const MS: u64 = 1_000_000;
pub(crate) const SECOND: u64 = 1000 * MS;
pub(crate) const BUFFER_BYTES: usize = 1 << 16;

pub(crate) struct Machine {
    pub(crate) os: Libos,
    pub(crate) backend: drive::FakeBackend,
    pub(crate) regs: Regs,
    /// Guest address of a scratch buffer that starts with [`SERVER`].
    pub(crate) scratch: u64,
}

/// Returns a `sockaddr` with port 80.
pub(crate) fn sockaddr(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => [&SERVER[..4], &ip.octets(), &[0; 8]].concat(),
        IpAddr::V6(ip) => [&[10, 0, 0, 80, 0, 0, 0, 0][..], &ip.octets(), &[0; 4]].concat(),
    }
}

/// Returns `len` bytes of the test stream from `offset` on.
pub(crate) fn pattern(offset: usize, len: usize) -> Vec<u8> {
    (offset..offset + len).map(|index| ((index as u32).wrapping_mul(0x9e37_79b9) >> 24) as u8).collect()
}

/// Returns an ICMP socket of the type `kind` that is connected to `to`, and an echo request for it.
pub(crate) fn icmp_socket(machine: &mut Machine, kind: u64, to: IpAddr) -> (u64, Vec<u8>) {
    let address = sockaddr(to);
    let (protocol, start) =
        if to.is_ipv4() { (frames::ICMP, [8, 0, 0xf7, 0xff]) } else { (frames::ICMPV6, [128, 0, 0, 0]) };
    let fd = machine.syscall(SOCKET, &[address[0].into(), kind | NONBLOCK, protocol.into()]);
    let at = machine.copy_to_guest(&address);
    machine.syscall(CONNECT, &[fd, at, address.len() as u64]);
    (fd, [&start[..], &[0; 3000]].concat())
}

impl Machine {
    /// Starts a machine with the address 10.0.0.`number`.
    pub(crate) fn new(number: u8) -> Self {
        Self::with_address(number, Some(([10, 0, 0, number], 24, [10, 0, 0, 9])))
    }

    pub(crate) fn with_address(number: u8, address: Option<([u8; 4], u8, [u8; 4])>) -> Self {
        Self::start(drive::config(drive::root_image()), number, address)
    }

    pub(crate) fn with_sysctl(number: u8, name: &str, value: &str) -> Self {
        let mut config = drive::config(drive::root_image());
        config.sysctls.insert(name.into(), value.into());
        Self::start(config, number, Some(([10, 0, 0, number], 24, [10, 0, 0, 9])))
    }

    fn start(mut config: LibosConfig, number: u8, address: Option<([u8; 4], u8, [u8; 4])>) -> Self {
        config.net = Some(NicConfig { slot: 0, mac: frames::mac(number), address });
        let mut backend = drive::FakeBackend::default();
        let mut regs = Regs::default();
        let mut os = Libos::new(config).expect("load the root image");
        os.start(&mut regs, &mut backend).expect("start the program");
        // With DHCP, the program has not been loaded yet.
        let scratch = regs.general[drive::RSP].saturating_sub(4096);
        if address.is_some() {
            backend.write(AddressSpaceId(1), scratch, &SERVER).expect("write to the stack");
        }
        Self { os, backend, regs, scratch }
    }

    pub(crate) fn syscall(&mut self, number: u64, args: &[u64]) -> u64 {
        drive::set_syscall(&mut self.regs, number, args);
        self.os.syscall(&mut self.regs, &mut self.backend);
        self.regs.general[drive::RAX]
    }

    /// Blocks the task for one nanosecond, as a program does when it has nothing more to do.
    pub(crate) fn block(&mut self) {
        let time = self.copy_to_guest([0u64, 1].map(u64::to_le_bytes).as_flattened());
        self.syscall(NANOSLEEP, &[time, 0]);
        assert_eq!(self.advance(1), NextAction::Switch);
    }

    pub(crate) fn advance(&mut self, ns: u64) -> NextAction {
        self.backend.now += ns;
        self.os.tick(&mut self.regs, &mut self.backend)
    }

    pub(crate) fn apply(&mut self, input: &Input) {
        self.os.apply(input, VirtTime(self.backend.now));
    }

    pub(crate) fn inject(&mut self, frame: Vec<u8>) {
        self.apply(&Input::Packet { slot: 0, frame });
    }

    pub(crate) fn take_outputs(&mut self) -> Vec<Output> {
        std::iter::from_fn(|| self.os.take_output()).collect()
    }

    pub(crate) fn take_frames(&mut self) -> Vec<Vec<u8>> {
        self.take_outputs().into_iter().flat_map(frames::divide).collect()
    }

    /// Copies bytes into guest memory and returns their address.
    pub(crate) fn copy_to_guest(&mut self, bytes: &[u8]) -> u64 {
        self.backend.write(AddressSpaceId(1), self.scratch + 64, bytes).expect("write to the stack");
        self.scratch + 64
    }

    pub(crate) fn buffer(&self) -> u64 {
        self.scratch - 2 * BUFFER_BYTES as u64
    }

    pub(crate) fn copy_from_buffer(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.backend.read(AddressSpaceId(1), self.buffer(), &mut bytes).expect("read from the stack");
        bytes
    }

    pub(crate) fn set_option(&mut self, fd: u64, level: u32, name: u32, value: u32) {
        assert_eq!(self.set_option_bytes(fd, level, name, &value.to_le_bytes()), 0);
    }

    pub(crate) fn set_option_bytes(&mut self, fd: u64, level: u32, name: u32, value: &[u8]) -> u64 {
        let at = self.copy_to_guest(value);
        self.syscall(SETSOCKOPT, &[fd, level.into(), name.into(), at, value.len() as u64])
    }

    /// Joins a multicast group on the default interface.
    pub(crate) fn join(&mut self, fd: u64, group: IpAddr) -> u64 {
        let (level, name) = if group.is_ipv4() { (SOL_IP, IP_ADD_MEMBERSHIP) } else { (SOL_IPV6, IPV6_ADD_MEMBERSHIP) };
        self.set_option_bytes(fd, level, name, &[frames::octets(group), vec![0; 4]].concat())
    }

    pub(crate) fn read_file(&mut self, path: &str) -> String {
        let name = self.copy_to_guest(format!("{path}\0").as_bytes());
        let fd = self.syscall(OPEN, &[name]);
        let bytes = self.read(fd, BUFFER_BYTES).expect("read the file");
        self.syscall(CLOSE, &[fd]);
        String::from_utf8(bytes).expect("decode the file")
    }

    /// Returns the 32 bits at `offset` of an option.
    pub(crate) fn option(&mut self, fd: u64, level: u32, name: u32, offset: usize) -> u32 {
        let len = self.copy_to_guest(&256u32.to_le_bytes());
        assert_eq!(self.syscall(GETSOCKOPT, &[fd, level.into(), name.into(), self.buffer(), len]), 0);
        frames::u32_at(&self.copy_from_buffer(256), offset).swap_bytes()
    }

    /// Returns a non-blocking socket on port 80 of all addresses of both IP versions.
    pub(crate) fn serve(&mut self, kind: u64) -> u64 {
        let fd = self.syscall(SOCKET, &[10, kind | NONBLOCK, 0]);
        let any = self.copy_to_guest(&sockaddr([0u8; 16].into()));
        assert_eq!(self.syscall(BIND, &[fd, any, 28]), 0);
        self.syscall(LISTEN, &[fd, 1024]);
        fd
    }

    /// Creates sockets until the machine has no room for another, and returns their descriptors.
    pub(crate) fn open_all_sockets(&mut self) -> Vec<u64> {
        let mut fds = Vec::new();
        loop {
            let result = self.syscall(SOCKET, &[2, STREAM, 0]);
            if (result as i64) < 0 {
                assert_eq!(result.wrapping_neg(), linux_raw_sys::errno::ENFILE.into());
                return fds;
            }
            fds.push(result);
        }
    }

    pub(crate) fn accept(&mut self, listener: u64) -> u64 {
        self.syscall(ACCEPT4, &[listener, 0, 0, NONBLOCK])
    }

    /// Returns a non-blocking socket that has started to connect to port 80.
    pub(crate) fn connect(&mut self, kind: u64, ip: IpAddr) -> u64 {
        let address = sockaddr(ip);
        let fd = self.syscall(SOCKET, &[address[0].into(), kind | NONBLOCK, 0]);
        let at = self.copy_to_guest(&address);
        self.syscall(CONNECT, &[fd, at, address.len() as u64]);
        fd
    }

    /// Returns the number of bytes sent, or the error number.
    pub(crate) fn send(&mut self, fd: u64, bytes: &[u8]) -> Result<usize, u32> {
        self.backend.write(AddressSpaceId(1), self.buffer(), bytes).expect("write to the stack");
        let result =
            self.syscall(SENDTO, &[fd, self.buffer(), bytes.len() as u64, linux_raw_sys::net::MSG_NOSIGNAL.into()]);
        usize::try_from(result as i64).map_err(|_| result.wrapping_neg() as u32)
    }

    pub(crate) fn read(&mut self, fd: u64, max: usize) -> Result<Vec<u8>, u32> {
        let result = self.syscall(READ, &[fd, self.buffer(), max as u64]);
        usize::try_from(result as i64).map(|len| self.copy_from_buffer(len)).map_err(|_| result.wrapping_neg() as u32)
    }
}
