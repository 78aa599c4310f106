//! `fstat`, `newfstatat`, `statx` and `statfs`.

use super::writeback::volume_of;
use super::{Node, ROOT};
use crate::arch::{put_u32, put_u64};
use crate::context::{SyscallContext, SyscallResult};
use crate::errno::Errno;
use alloc::vec;

impl SyscallContext<'_> {
    pub(crate) fn fstat(&mut self, fd: u64, to: u64) -> SyscallResult {
        let file = self.file_or_path(fd)?;
        let stat = self.os.stat(Node::Open(file))?;
        let bytes = crate::arch::encode_stat(&stat);
        self.write(to, &bytes)?;
        Ok(0)
    }

    pub(crate) fn fstatat(&mut self, fd: u64, path: u64, to: u64, flags: u64) -> SyscallResult {
        if flags & !(0x100 | 0x800 | 0x1000) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let node = self.resolve_at(fd, path, flags)?;
        let stat = self.os.stat(node)?;
        let bytes = crate::arch::encode_stat(&stat);
        self.write(to, &bytes)?;
        Ok(0)
    }

    pub(crate) fn statx(&mut self, fd: u64, path: u64, flags: u64, mask: u64, to: u64) -> SyscallResult {
        if flags & !(0x100 | 0x800 | 0x1000 | 0x6000) != 0 || mask & 0x8000_0000 != 0 {
            return Err(Errno::EINVAL.into());
        }
        let node = self.resolve_at(fd, path, flags)?;
        let s = self.os.stat(node)?;
        let mut bytes = vec![0; 256];
        put_u32(&mut bytes, 0, 0x17ff);
        put_u32(&mut bytes, 4, 4096);
        put_u32(&mut bytes, 16, s.nlink);
        put_u32(&mut bytes, 20, s.uid);
        put_u32(&mut bytes, 24, s.gid);
        put_u32(&mut bytes, 28, s.mode);
        put_u64(&mut bytes, 32, s.ino);
        put_u64(&mut bytes, 40, s.size);
        put_u64(&mut bytes, 48, s.blocks);
        // atime, btime, ctime and mtime.
        for (i, time) in [s.times[0], s.times[2], s.times[2], s.times[1]].iter().enumerate() {
            put_u64(&mut bytes, 64 + 16 * i, time / 1_000_000_000);
            put_u32(&mut bytes, 72 + 16 * i, (time % 1_000_000_000) as u32);
        }
        put_u32(&mut bytes, 128, (s.rdev >> 8) as u32);
        put_u32(&mut bytes, 132, s.rdev as u32 & 0xff);
        put_u32(&mut bytes, 140, s.dev as u32);
        self.write(to, &bytes)?;
        Ok(0)
    }

    pub(crate) fn statfs(&mut self, node: Node, to: u64) -> SyscallResult {
        let node = match node {
            Node::Open(file) => self.os.files.get(file).and_then(|file| file.node),
            node => Some(node),
        };
        let ino = if let Some(Node::File(ino)) = node { ino } else { ROOT };
        let vfs = &self.os.vfs;
        let volume = volume_of(ino).and_then(|volume| vfs.volumes.get(volume));
        let max = volume.map_or(vfs.max_pages, |volume| volume.max_pages);
        let free = vfs.free_pages(ino);
        let words = [0x0102_1994, 4096, max, free, free, 1 << 22, 1 << 21, 1, 255, 4096, 0x20];
        let mut bytes = vec![0; 120];
        words.iter().enumerate().for_each(|(i, &word)| put_u64(&mut bytes, i * 8, word));
        self.write(to, &bytes)?;
        Ok(0)
    }
}
