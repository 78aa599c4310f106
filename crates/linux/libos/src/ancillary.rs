//! What goes beside a message: open files, credentials, and the address that a datagram was sent to.
//!
//! Source: cmsg(3), unix(7), ip(7), RFC 3542. What a sender says about IP's header is taken, and changes nothing.

use crate::arch::{get_u32, get_u64};
use crate::errno::Errno;
use crate::socket::{AF_UNIX, Address, DATAGRAM, Ip, Message};
use crate::turn::Turn;
use alloc::vec::Vec;

const SOL_SOCKET: u32 = 1;
const SCM_RIGHTS: u32 = 1;
const SCM_CREDENTIALS: u32 = 2;
const SO_PASSCRED: (u32, u32) = (SOL_SOCKET, 16);
/// Most open files in one message.
const RIGHTS_MAX: usize = 253;
/// Most bytes beside one message.
const ANCILLARY_MAX: u64 = 20 << 10;
/// The length of `struct cmsghdr`.
const HEAD: usize = 16;

/// Records for a receiver, as far as it has room.
pub(crate) struct Records {
    pub(crate) bytes: Vec<u8>,
    pub(crate) is_cut: bool,
    room: usize,
}

impl Records {
    fn add(&mut self, level: u32, kind: u32, data: &[u8]) {
        let len = (HEAD + data.len()).min(self.room - self.bytes.len());
        self.is_cut |= len < HEAD + data.len();
        if len >= HEAD {
            self.bytes.extend([len as u32, 0, level, kind].map(u32::to_le_bytes).as_flattened());
            self.bytes.extend(&data[..len - HEAD]);
            self.bytes.resize(self.bytes.len().next_multiple_of(8).min(self.room), 0);
        }
    }
}

impl Turn<'_> {
    /// The open files that a sender sends along, held from here on; and who it says that it is.
    pub(crate) fn read_ancillary(
        &mut self,
        place: u64,
        len: u64,
        family: u16,
    ) -> Result<(Vec<u32>, [u32; 3]), Errno> {
        let (mut files, mut who) = (Vec::new(), self.who());
        if len > ANCILLARY_MAX {
            return Err(Errno::ENOBUFS);
        }
        let all = if len == 0 { Vec::new() } else { self.read(place, len as usize)? };
        let mut rest = &all[..];
        while rest.len() >= HEAD {
            let len = get_u64(rest, 0) as usize;
            let data = rest.get(HEAD..len).ok_or(Errno::EINVAL)?;
            match (get_u32(rest, 8), get_u32(rest, 12)) {
                (SOL_SOCKET, SCM_RIGHTS | SCM_CREDENTIALS) if family != AF_UNIX => {}
                (SOL_SOCKET, SCM_RIGHTS) => {
                    for fd in data.chunks_exact(4) {
                        files.push(self.any_file(u64::from(get_u32(fd, 0)))?);
                    }
                }
                (SOL_SOCKET, SCM_CREDENTIALS) if data.len() == 12 => {
                    who = [0, 4, 8].map(|at| get_u32(data, at));
                    let own = self.process();
                    if own.uid[1] != 0
                        && !(who[0] == own.id && own.uid.contains(&who[1]) && own.gid.contains(&who[2]))
                    {
                        return Err(Errno::EPERM);
                    }
                }
                // `UDP_SEGMENT` would mean several datagrams.
                (SOL_SOCKET | 17, _) => return Err(Errno::EINVAL),
                _ => {}
            }
            rest = rest.get(len.next_multiple_of(8)..).unwrap_or(&[]);
        }
        if files.len() > RIGHTS_MAX {
            return Err(Errno::EINVAL);
        }
        files.iter().for_each(|&file| self.os.files.share(file));
        Ok((files, who))
    }

    /// What a socket's reader is told beside a message. Its files get descriptors, or are closed.
    pub(crate) fn ancillary(
        &mut self,
        id: u32,
        message: &Message,
        room: usize,
        closes_on_exec: bool,
    ) -> Result<Records, Errno> {
        let mut records = Records { bytes: Vec::new(), is_cut: false, room };
        let socket = self.os.socket(id)?;
        let wants = |option| socket.options.get(&option).is_some_and(|&on| on != 0);
        if wants(SO_PASSCRED) {
            records.add(SOL_SOCKET, SCM_CREDENTIALS, message.who.map(u32::to_le_bytes).as_flattened());
        }
        if let (DATAGRAM, &Address::Inet(from, _), &Address::Inet(bound, _)) =
            (socket.kind, &message.from, &socket.local)
        {
            // Each interface has one address: the one that an answer would come from.
            let to = if bound.is_any() { self.os.source_for(from).unwrap_or(bound) } else { bound };
            let interface = [if to.is_loopback() { 1 } else { 2 }, 0, 0, 0];
            let v4 = Ip::as_v4(&to).unwrap_or_default();
            // By level and option: `IP_PKTINFO`, `IPV6_PKTINFO`, `IPV6_HOPLIMIT`, `IPV6_TCLASS`.
            let all: [(_, _, &[&[u8]]); 4] = [
                ((0, 8), 8, &[&interface, &v4, &v4]),
                ((41, 49), 50, &[&to.0, &interface]),
                ((41, 51), 52, &[&[64, 0, 0, 0]]),
                ((41, 66), 67, &[&[0; 4]]),
            ];
            for ((level, _), kind, parts) in all.into_iter().filter(|record| wants(record.0)) {
                records.add(level, kind, &parts.concat());
            }
        }
        let mut fds = Vec::new();
        for &file in &message.files {
            if records.bytes.len() + HEAD + fds.len() + 4 > room {
                self.os.close_file(file);
            } else if let Ok(fd) = self.new_fd(file, closes_on_exec, 0) {
                fds.extend((fd as u32).to_le_bytes());
            }
        }
        if !fds.is_empty() {
            records.add(SOL_SOCKET, SCM_RIGHTS, &fds);
        }
        records.is_cut |= fds.len() < message.files.len() * 4;
        Ok(records)
    }
}
