//! The guest's sockets and their owners, as shown by `ss -anp`.
//!
//! Sockets are found through open files and through the TCP and UDP hash tables.
//!
//! Source: Linux, `include/net/sock.h`, `include/net/inet_hashtables.h`, `include/net/udp.h`.

use crate::constants::{AF_INET, AF_INET6, AF_UNIX};
use crate::kernel::Kernel;
use crate::record::{Record, until_nul};
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::{Ipv4Addr, Ipv6Addr};
use pollux_view::{Socket, SocketUser, TCP_STATES, Traffic};

const MAX_BUCKETS: u64 = 1 << 21;
const MAX_BUCKET_BYTES: u64 = 4096;
const BUCKETS_PER_READ: u64 = 1 << 12;
/// `TCP_TIME_WAIT` and `TCP_NEW_SYN_RECV`, in which a socket has only a `sock_common`.
const MINISOCK_STATES: [u64; 2] = [6, 12];

impl Kernel<'_> {
    #[must_use]
    pub fn sockets(&self) -> Vec<Socket> {
        let mut owners = BTreeMap::<u64, Vec<SocketUser>>::new();
        for task in self.thread_group_leaders() {
            let comm = task.read_string("comm").unwrap_or_default();
            let pid = task.read_u64("tgid").unwrap_or(0) as u32;
            for (fd, file) in self.file_records(&task) {
                if let Some(socket) = self.socket_of(&file) {
                    owners.entry(socket).or_default().push(SocketUser { comm: comm.clone(), pid, fd });
                }
            }
        }
        for socket in self.hashed_sockets() {
            owners.entry(socket).or_default();
        }
        let described = owners.into_iter().filter_map(|(socket, users)| self.socket(socket, users));
        let mut sockets: Vec<Socket> = described.collect();
        sockets.sort_by(|a, b| (&a.kind, &a.local, &a.peer).cmp(&(&b.kind, &b.local, &b.peer)));
        sockets
    }

    /// The `struct sock` behind an open file, if it is a socket.
    fn socket_of(&self, file: &Record<'_>) -> Option<u64> {
        let block = self.read_field_u64("inode", file.read_u64("f_inode")?, "i_sb")?;
        let kind = self.read_field_u64("super_block", block, "s_type")?;
        let is_socket = self.read_string(self.read_field_u64("file_system_type", kind, "name")?)? == "sockfs";
        // The file's private data is its `struct socket`.
        if !is_socket {
            return None;
        }
        let socket = file.read_u64("private_data")?;
        self.read_field_u64("socket", socket, "sk").filter(|sock| *sock != 0)
    }

    /// The sockets in the tables of TCP and UDP.
    fn hashed_sockets(&self) -> Vec<u64> {
        let mut found = Vec::new();
        if let Some(tcp) = self.symbol("tcp_hashinfo").and_then(|at| self.read_record("inet_hashinfo", at)) {
            let tables = [
                ("ehash", "ehash_mask", "inet_ehash_bucket", "chain"),
                ("lhash2", "lhash2_mask", "inet_listen_hashbucket", "nulls_head"),
            ];
            for (table, mask, bucket, first) in tables {
                let heads = self.buckets(tcp.read_u64(table), tcp.read_u64(mask), bucket, first);
                found.extend(heads.into_iter().flat_map(|first| self.hlist(first, "sock_common", "skc_nulls_node")));
            }
        }
        if let Some(udp) = self.symbol("udp_table").and_then(|at| self.read_record("udp_table", at)) {
            let heads = self.buckets(udp.read_u64("hash"), udp.read_u64("mask"), "udp_hslot", "head");
            found.extend(heads.into_iter().flat_map(|first| self.hlist(first, "sock_common", "skc_node")));
        }
        found
    }

    /// Returns the first node of each non-empty bucket.
    fn buckets(&self, table: Option<u64>, mask: Option<u64>, type_name: &'static str, first: &'static str) -> Vec<u64> {
        let (Some(table), Some(mask), Some(field)) = (table, mask, self.field(type_name, first)) else {
            return Vec::new();
        };
        let count = mask.saturating_add(1).min(MAX_BUCKETS);
        let size = self.size_of(type_name).filter(|size| *size <= MAX_BUCKET_BYTES).unwrap_or(0);
        let mut found = Vec::new();
        for from in (0..count).step_by(BUCKETS_PER_READ as usize) {
            let mut bytes = alloc::vec![0; ((count - from).min(BUCKETS_PER_READ) * size) as usize];
            if size == 0 || !self.read(table.wrapping_add(from * size), &mut bytes) {
                break;
            }
            let heads = bytes.chunks_exact(size as usize).filter_map(|bucket| field.read_u64(bucket));
            found.extend(heads.filter(|first| *first != 0 && first & 1 == 0));
        }
        found
    }

    fn socket(&self, sock: u64, users: Vec<SocketUser>) -> Option<Socket> {
        let common = self.read_record("sock_common", sock)?;
        let family = common.read_u64("skc_family")?;
        let state = common.read_u64("skc_state")?;
        let is_minisock = MINISOCK_STATES.contains(&state) && users.is_empty();
        let full_sock = if is_minisock { None } else { self.read_record("sock", sock) };
        if family == AF_UNIX {
            return self.unix_socket(&full_sock?, users);
        }
        if family != AF_INET && family != AF_INET6 {
            return None;
        }
        let protocol = full_sock.as_ref().and_then(|sock| sock.read_u64("sk_protocol")).unwrap_or(6);
        let kind = match protocol {
            6 => "tcp".into(),
            17 => "udp".into(),
            1 | 58 => "icmp".into(),
            other => format!("ip-{other}"),
        };
        let local = common.read_u64("skc_num")?;
        let peer = common.read_u64("skc_dport")? as u16;
        let state = TCP_STATES.get(state as usize).copied().unwrap_or("?");
        let traffic = if full_sock.is_some() && protocol == 6 { self.traffic(sock) } else { Traffic::default() };
        let (received, unsent) = full_sock.map_or((0, 0), |sock| self.queue_lengths(&sock, protocol, state));
        Some(Socket {
            kind,
            state: state.into(),
            received,
            unsent,
            local: address(&common, family, ["skc_rcv_saddr", "skc_v6_rcv_saddr"], local as u16),
            peer: address(&common, family, ["skc_daddr", "skc_v6_daddr"], peer.swap_bytes()),
            users,
            traffic,
        })
    }

    fn traffic(&self, sock: u64) -> Traffic {
        let tcp = |path| self.read_field_u64("tcp_sock", sock, path).unwrap_or(0);
        let received_bytes = tcp("bytes_received");
        let sent_bytes = tcp("bytes_sent");
        // These times are 32-bit jiffies, which wrap.
        let is_later = tcp("inet_conn.icsk_ack.lrcvtime").wrapping_sub(tcp("lsndtime")) as i32 > 0;
        Traffic { received_bytes, sent_bytes, has_received_last: received_bytes > 0 && (sent_bytes == 0 || is_later) }
    }

    /// Returns the lengths of the receive and send queues.
    fn queue_lengths(&self, sock: &Record<'_>, protocol: u64, state: &str) -> (u64, u64) {
        let number = |path| sock.read_u64(path).unwrap_or(0);
        if state == "LISTEN" {
            return (number("sk_ack_backlog"), number("sk_max_ack_backlog"));
        }
        if protocol != 6 {
            return (number("sk_backlog.rmem_alloc"), number("sk_wmem_alloc").saturating_sub(1));
        }
        let tcp = |path| self.read_field_u64("tcp_sock", sock.addr, path).unwrap_or(0) as u32;
        let between = |newer, older| u64::from(tcp(newer).wrapping_sub(tcp(older)));
        (between("rcv_nxt", "copied_seq"), between("write_seq", "snd_una"))
    }

    fn unix_socket(&self, sock: &Record<'_>, users: Vec<SocketUser>) -> Option<Socket> {
        let unix = self.read_record("unix_sock", sock.addr)?;
        let path = |unix: &Record<'_>| {
            let address = unix.read_u64("addr").filter(|address| *address != 0)?;
            let len = self.read_field_u64("unix_address", address, "len")?.min(110) as usize;
            let mut bytes = alloc::vec![0; len.checked_sub(2)?];
            let name = address.checked_add(self.field("unix_address", "name")?.offset.into())?;
            // The address family comes first. An abstract name starts with NUL.
            self.read(name.checked_add(2)?, &mut bytes).then(|| match bytes.split_first() {
                Some((0, rest)) => format!("@{}", until_nul(rest)),
                _ => until_nul(&bytes),
            })
        };
        let peer = unix.follow("peer", "unix_sock");
        let kind = match sock.read_u64("sk_type")? {
            1 => "u_str",
            2 => "u_dgr",
            5 => "u_seq",
            _ => "u_?",
        };
        let state = TCP_STATES.get(sock.read_u64("__sk_common.skc_state")? as usize).copied().unwrap_or("?");
        Some(Socket {
            kind: kind.into(),
            state: state.into(),
            received: 0,
            unsent: 0,
            local: path(&unix).unwrap_or_else(|| "*".into()),
            peer: peer.as_ref().and_then(path).unwrap_or_else(|| "*".into()),
            users,
            traffic: Traffic::default(),
        })
    }
}

fn address(common: &Record<'_>, family: u64, [v4, v6]: [&'static str; 2], port: u16) -> String {
    let port = if port == 0 { "*".into() } else { port.to_string() };
    if family == AF_INET {
        return format!("{}:{port}", Ipv4Addr::from((common.read_u64(v4).unwrap_or(0) as u32).to_le_bytes()));
    }
    let read_half = |at| common.array_word(v6, at).unwrap_or(0).to_le_bytes();
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&read_half(0));
    bytes[8..].copy_from_slice(&read_half(1));
    format!("[{}]:{port}", Ipv6Addr::from(bytes))
}
