//! The rows that `ps`, `ss`, `dmesg` and `/proc` show.

use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Process {
    /// The process ID in the initial PID namespace.
    pub pid: u32,
    /// The parent's process ID.
    pub ppid: u32,
    /// The effective user ID.
    pub uid: u32,
    /// The state in the notation of `ps`, such as `Ss+`.
    pub stat: String,
    /// The command name.
    pub comm: String,
    /// The command line, or the name in brackets if there is none.
    pub args: String,
    /// The resident set size.
    pub rss_kib: u64,
    /// The virtual memory size.
    pub vsz_kib: u64,
    pub threads: u32,
    /// The controlling terminal.
    pub tty: Option<String>,
    /// The start time, since boot.
    pub started_ns: u64,
    /// The CPU time of all threads.
    pub cpu_ns: u64,
    pub nice: i32,
    /// The address of the `task_struct`, or 0 in a native workload.
    pub task: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct File {
    pub fd: u32,
    /// `r`, `w`, `rw`.
    pub mode: String,
    /// The path, or a name such as `pipe:[480]`.
    pub name: String,
    /// The file offset.
    pub position: i64,
}

/// A virtual memory area.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Mapping {
    pub start: u64,
    /// The exclusive end address.
    pub end: u64,
    /// `r-xp`, as in `/proc/PID/maps`.
    pub mode: String,
    /// The file offset in bytes.
    pub offset: u64,
    /// The file's path, `[heap]`, `[stack]`, or empty.
    pub name: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Mount {
    /// The mount source.
    pub device: String,
    /// The mount point.
    pub path: String,
    /// The file system type.
    pub kind: String,
    /// The generic mount options, such as `rw,nosuid`.
    pub options: String,
}

/// A process that has a socket open.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SocketUser {
    pub comm: String,
    pub pid: u32,
    pub fd: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Socket {
    /// `tcp`, `udp`, `u_str`, …
    pub kind: String,
    /// `LISTEN`, `ESTAB`, …
    pub state: String,
    /// Unread bytes; for a listening socket, the length of the accept queue.
    pub received: u64,
    /// Unacknowledged bytes; for a listening socket, the limit of the accept queue.
    pub unsent: u64,
    /// The local address and port, or the path.
    pub local: String,
    /// The remote address.
    pub peer: String,
    pub users: Vec<SocketUser>,
    /// All zero except for a TCP connection.
    pub traffic: Traffic,
}

/// The data that a TCP connection has carried.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Traffic {
    /// Includes the bytes that no process has read yet.
    pub received_bytes: u64,
    pub sent_bytes: u64,
    /// The connection has received data, and has sent none since.
    pub has_received_last: bool,
}

/// The names of the states of TCP, by Linux's numbers.
pub const TCP_STATES: [&str; 13] = [
    "UNKNOWN",
    "ESTAB",
    "SYN-SENT",
    "SYN-RECV",
    "FIN-WAIT-1",
    "FIN-WAIT-2",
    "TIME-WAIT",
    "UNCONN",
    "CLOSE-WAIT",
    "LAST-ACK",
    "LISTEN",
    "CLOSING",
    "SYN-RECV",
];

/// Pressure stall information for one resource, as in `/proc/pressure`.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Pressure {
    /// The percentage of the last 10, 60 and 300 seconds in which at least one task stalled.
    pub some: [f64; 3],
    /// The same for all non-idle tasks.
    pub full: [f64; 3],
    /// The total stall time of `some` since boot.
    pub some_total_us: u64,
    /// The total stall time of `full` since boot.
    pub full_total_us: u64,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct System {
    pub hostname: String,
    /// The kernel release.
    pub release: String,
    /// The uptime.
    pub up_ns: u64,
    /// The load averages over 1, 5 and 15 minutes.
    pub load: [f64; 3],
    /// `MemTotal`.
    pub memory_kib: u64,
    /// `MemFree`, without per-CPU deltas.
    pub free_kib: u64,
    /// The page cache.
    pub files_kib: u64,
    /// `None` if the kernel has no pressure stall information.
    pub cpu: Option<Pressure>,
    pub memory: Option<Pressure>,
    pub io: Option<Pressure>,
}

/// A log record. Its text may have several lines.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LogRecord {
    /// The sequence number.
    pub seq: u64,
    /// The timestamp on the kernel's clock.
    pub time_ns: u64,
    /// The log level: 0 (emergency) to 7 (debug).
    pub level: u8,
    pub text: String,
}
