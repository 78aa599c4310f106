//! The structures that describe files and file systems.
//!
//! Source: stat(2), statx(2), statfs(2).

use super::abi_structs;
use crate::abi::time::{NS_PER_SECOND, Timespec};
use linux_raw_sys::general::{self, STATX_BASIC_STATS, STATX_BTIME, STATX_MNT_ID};

/// The preferred size of a transfer.
pub(crate) const BLOCK_SIZE: u64 = 4096;

/// File attributes, before encoding.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Stat {
    pub(crate) dev: u64,
    pub(crate) ino: u64,
    pub(crate) mode: u32,
    pub(crate) nlink: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) rdev: u64,
    pub(crate) size: u64,
    pub(crate) blocks: u64,
    /// atime, mtime and ctime, in nanoseconds since the Unix epoch.
    pub(crate) times: [i64; 3],
}

abi_structs! {
    struct KernelStat = general::stat {
        dev: u64,
        ino: u64,
        nlink: u64,
        mode: u32,
        uid: u32,
        gid: u32,
        padding: u32,
        rdev: u64,
        size: u64,
        block_size: u64,
        blocks: u64,
        times: [Timespec; 3],
        unused: [u64; 3],
    }

    /// A `statx_timestamp` has the layout of a `timespec` whose fraction is below 2^32.
    struct Statx = general::statx {
        mask: u32,
        block_size: u32,
        attributes: u64,
        nlink: u32,
        uid: u32,
        gid: u32,
        mode: u32,
        ino: u64,
        size: u64,
        blocks: u64,
        attributes_mask: u64,
        atime: Timespec,
        btime: Timespec,
        ctime: Timespec,
        mtime: Timespec,
        rdev: [u32; 2],
        dev: [u32; 2],
        mount_id: u64,
        unused: [u64; 13],
    }

    struct Statfs = general::statfs {
        magic: u64,
        block_size: u64,
        blocks: u64,
        free_blocks: u64,
        available_blocks: u64,
        files: u64,
        free_files: u64,
        id: u64,
        max_name_len: u64,
        fragment_size: u64,
        flags: u64,
        unused: [u64; 4],
    }
}

fn timestamp(ns: i64) -> Timespec {
    Timespec { seconds: ns.div_euclid(NS_PER_SECOND as i64), nanoseconds: ns.rem_euclid(NS_PER_SECOND as i64) }
}

/// Returns the major and minor number of a device (makedev(3)).
fn split_device(number: u64) -> [u32; 2] {
    [(number >> 8 & 0xfff) as u32, (number & 0xff | number >> 12 & 0xf_ff00) as u32]
}

impl From<Stat> for KernelStat {
    fn from(Stat { dev, ino, mode, nlink, uid, gid, rdev, size, blocks, times }: Stat) -> Self {
        let nlink = nlink.into();
        let times = times.map(timestamp);
        Self { dev, ino, nlink, mode, uid, gid, rdev, size, block_size: BLOCK_SIZE, blocks, times, ..Self::default() }
    }
}

impl Statx {
    pub(crate) fn new(stat: Stat, birth_ns: Option<i64>, mount_id: u32) -> Self {
        let Stat { dev, ino, mode, nlink, uid, gid, rdev, size, blocks, times } = stat;
        let [atime, mtime, ctime] = times.map(timestamp);
        let [rdev, dev] = [rdev, dev].map(split_device);
        Self {
            mask: STATX_BASIC_STATS | STATX_MNT_ID | birth_ns.map_or(0, |_| STATX_BTIME),
            btime: timestamp(birth_ns.unwrap_or(0)),
            mount_id: mount_id.into(),
            block_size: BLOCK_SIZE as u32,
            nlink,
            uid,
            gid,
            mode,
            ino,
            size,
            blocks,
            atime,
            ctime,
            mtime,
            rdev,
            dev,
            ..Self::default()
        }
    }
}
