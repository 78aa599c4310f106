//! The kernel's statistics of a TCP connection.
//!
//! Source: `struct tcp_info` in Linux `include/uapi/linux/tcp.h`; tcp(7).

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

/// The size of `struct tcp_info` up to `tcpi_dsack_dups`, which Linux 4.19 has added, in words of 32 bits.
const INFO_WORDS: usize = 55;

/// The sending side of a connection. The counts of segments wrap around.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TcpStats {
    /// The payload of a full segment.
    pub mss_bytes: u32,
    /// The segments in flight, which the peer's kernel has not acknowledged.
    pub unacknowledged: u32,
    /// The data segments that were sent, including retransmissions.
    pub sent: u32,
    /// The retransmissions, except those that the peer has reported as duplicates (RFC 2883).
    pub lost: u32,
    /// By how much the smoothed round-trip time exceeds the lowest one.
    pub queueing_delay: Duration,
}

/// Reads the statistics of `socket`. Fails as `getsockopt(2)` does.
pub fn stats(socket: impl AsFd) -> io::Result<TcpStats> {
    let mut info = [0_u32; INFO_WORDS];
    let mut length = size_of_val(&info) as libc::socklen_t;
    let descriptor = socket.as_fd().as_raw_fd();
    // SAFETY: the descriptor is open, the kernel writes at most `length` bytes to `info`, and any bits are a valid `u32`.
    let result = unsafe {
        libc::getsockopt(descriptor, libc::SOL_TCP, libc::TCP_INFO, info.as_mut_ptr().cast(), &raw mut length)
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    let field = |offset: usize| info[offset / 4];
    let [snd_mss, unacked, rtt, total_retrans, min_rtt, data_segs_out, dsack_dups] =
        [16, 24, 68, 100, 148, 156, 216].map(field);
    Ok(TcpStats {
        mss_bytes: snd_mss,
        unacknowledged: unacked,
        sent: data_segs_out,
        lost: total_retrans.saturating_sub(dsack_dups),
        queueing_delay: Duration::from_micros(rtt.saturating_sub(min_rtt).into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn each_write_counts_as_a_segment() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).expect("connect");
        let (mut server, _) = listener.accept().expect("accept");
        client.set_nodelay(true).unwrap();
        for _ in 0..3 {
            client.write_all(b"x").unwrap();
            server.read_exact(&mut [0]).unwrap();
        }
        let found = stats(&client).expect("read the statistics");
        assert!(found.sent >= 3 && found.sent < 6 && found.mss_bytes > 500, "{found:?}");
    }
}
