//! Ancillary data (control messages): file descriptors, credentials and datagram destination addresses.
//!
//! IP header options from a sender are accepted and ignored. Source: cmsg(3), unix(7), ip(7), RFC 3542.

use crate::arch::{get_u32, get_u64};
use crate::context::SyscallContext;
use crate::errno::Errno;
use crate::socket::{AF_UNIX, Address, Ip, Message, SOCK_DGRAM};
use alloc::vec::Vec;

const SOL_SOCKET: u32 = 1;
const SCM_RIGHTS: u32 = 1;
const SCM_CREDENTIALS: u32 = 2;
const SO_PASSCRED: (u32, u32) = (SOL_SOCKET, 16);
const SCM_MAX_FD: usize = 253;
const MAX_CONTROL_BYTES: u64 = 20 << 10;
/// Size of `struct cmsghdr`.
const CMSG_HEADER_BYTES: usize = 16;

/// Control messages for a receiver, truncated to its buffer.
pub(crate) struct ControlBuffer {
    pub(crate) bytes: Vec<u8>,
    pub(crate) is_truncated: bool,
    capacity: usize,
}

impl ControlBuffer {
    fn add(&mut self, level: u32, kind: u32, data: &[u8]) {
        let len = (CMSG_HEADER_BYTES + data.len()).min(self.capacity - self.bytes.len());
        self.is_truncated |= len < CMSG_HEADER_BYTES + data.len();
        if len >= CMSG_HEADER_BYTES {
            self.bytes.extend([len as u32, 0, level, kind].map(u32::to_le_bytes).as_flattened());
            self.bytes.extend(&data[..len - CMSG_HEADER_BYTES]);
            self.bytes.resize(self.bytes.len().next_multiple_of(8).min(self.capacity), 0);
        }
    }
}

impl SyscallContext<'_> {
    /// Parses a sender's control messages. Returns the passed files, each with a new reference, and the
    /// sender's credentials.
    pub(crate) fn read_ancillary(
        &mut self,
        user_addr: u64,
        len: u64,
        family: u16,
    ) -> Result<(Vec<u32>, [u32; 3]), Errno> {
        let (mut files, mut creds) = (Vec::new(), self.credentials());
        if len > MAX_CONTROL_BYTES {
            return Err(Errno::ENOBUFS);
        }
        let control_bytes = if len == 0 { Vec::new() } else { self.read(user_addr, len as usize)? };
        let mut rest = &control_bytes[..];
        while rest.len() >= CMSG_HEADER_BYTES {
            let len = get_u64(rest, 0) as usize;
            let data = rest.get(CMSG_HEADER_BYTES..len).ok_or(Errno::EINVAL)?;
            match (get_u32(rest, 8), get_u32(rest, 12)) {
                (SOL_SOCKET, SCM_RIGHTS | SCM_CREDENTIALS) if family != AF_UNIX => {}
                (SOL_SOCKET, SCM_RIGHTS) => {
                    for fd in data.chunks_exact(4) {
                        files.push(self.file_or_path(u64::from(get_u32(fd, 0)))?);
                    }
                }
                (SOL_SOCKET, SCM_CREDENTIALS) if data.len() == 12 => {
                    creds = [0, 4, 8].map(|at| get_u32(data, at));
                    let process = self.process();
                    if process.uid[1] != 0
                        && !(creds[0] == process.id
                            && process.uid.contains(&creds[1])
                            && process.gid.contains(&creds[2]))
                    {
                        return Err(Errno::EPERM);
                    }
                }
                // Level 17 is `SOL_UDP`. Its `UDP_SEGMENT` message is rejected, because it would require sending
                // several datagrams.
                (SOL_SOCKET | 17, _) => return Err(Errno::EINVAL),
                _ => {}
            }
            rest = rest.get(len.next_multiple_of(8)..).unwrap_or(&[]);
        }
        if files.len() > SCM_MAX_FD {
            return Err(Errno::EINVAL);
        }
        files.iter().for_each(|&file| self.os.files.add_ref(file));
        Ok((files, creds))
    }

    /// Builds the control messages for a received message. Passed files get descriptors, or are closed if
    /// they do not fit.
    pub(crate) fn build_ancillary(
        &mut self,
        id: u32,
        message: &Message,
        capacity: usize,
        close_on_exec: bool,
    ) -> Result<ControlBuffer, Errno> {
        let mut control = ControlBuffer { bytes: Vec::new(), is_truncated: false, capacity };
        let socket = self.os.socket(id)?;
        let is_enabled = |option| socket.options.get(&option).is_some_and(|&on| on != 0);
        if is_enabled(SO_PASSCRED) {
            control.add(SOL_SOCKET, SCM_CREDENTIALS, message.creds.map(u32::to_le_bytes).as_flattened());
        }
        if let (SOCK_DGRAM, &Address::Inet(from, _), &Address::Inet(bound, _)) =
            (socket.kind, &message.from, &socket.local)
        {
            // Each interface has one address, so the destination equals the source address of a reply.
            let to = if bound.is_any() { self.os.source_for(from).unwrap_or(bound) } else { bound };
            let interface = [if to.is_loopback() { 1 } else { 2 }, 0, 0, 0];
            let v4 = Ip::as_v4(&to).unwrap_or_default();
            // Each entry holds the enabling socket option, the message type and the payload. The messages are
            // `IP_PKTINFO`, `IPV6_PKTINFO`, `IPV6_HOPLIMIT` and `IPV6_TCLASS`.
            let candidates: [(_, _, &[&[u8]]); 4] = [
                ((0, 8), 8, &[&interface, &v4, &v4]),
                ((41, 49), 50, &[&to.0, &interface]),
                ((41, 51), 52, &[&[64, 0, 0, 0]]),
                ((41, 66), 67, &[&[0; 4]]),
            ];
            for ((level, _), kind, parts) in candidates.into_iter().filter(|record| is_enabled(record.0)) {
                control.add(level, kind, &parts.concat());
            }
        }
        let mut fds = Vec::new();
        for &file in &message.files {
            if control.bytes.len() + CMSG_HEADER_BYTES + fds.len() + 4 > capacity {
                self.os.close_file(file);
            } else if let Ok(fd) = self.install_fd(file, close_on_exec, 0) {
                fds.extend((fd as u32).to_le_bytes());
            }
        }
        if !fds.is_empty() {
            control.add(SOL_SOCKET, SCM_RIGHTS, &fds);
        }
        control.is_truncated |= fds.len() < message.files.len() * 4;
        Ok(control)
    }
}
