//! Lets gdb load the program and its libraries from the guest. gdb is not authenticated, so it gets only ELF files.

use super::{NativeTarget, copy_part};
use crate::native_guest::LibraryOs;
use gdbstub::common::Pid;
use gdbstub::target::TargetResult;
use gdbstub::target::ext::host_io::*;
use gdbstub::target::ext::{auxv::Auxv, exec_file::ExecFile};
use pollux_view::{ByteBuf, Query};
use std::collections::BTreeMap;

const MAX_OPEN_FILES: u32 = 4096;

#[derive(Default)]
pub(super) struct Files {
    executable: ByteBuf,
    auxv: ByteBuf,
    /// The path of each descriptor.
    open: BTreeMap<u32, String>,
}

impl Files {
    pub(super) fn update(&mut self, os: &mut impl LibraryOs, pid: u32) -> anyhow::Result<()> {
        let mut read =
            |name: &str| os.request(&Query::ProcessFile { pid, name: name.into() }).map(Option::unwrap_or_default);
        let executable = read("exe")?;
        self.auxv = read("auxv")?;
        self.executable = executable;
        Ok(())
    }
}

impl NativeTarget {
    fn read_file(&mut self, path: String, offset: u64, len: usize) -> HostIoResult<ByteBuf, Self> {
        let bytes = self.timeline.machine().request(&Query::ReadFile { path, offset, len: len as u32 });
        bytes.map_err(HostIoError::Fatal)?.ok_or(HostIoError::Errno(HostIoErrno::ENOENT))
    }
}

impl Auxv for NativeTarget {
    fn get_auxv(&self, offset: u64, len: usize, to: &mut [u8]) -> TargetResult<usize, Self> {
        Ok(copy_part(&self.files.auxv, offset, to).min(len))
    }
}

impl ExecFile for NativeTarget {
    fn get_exec_file(&self, _: Option<Pid>, offset: u64, len: usize, to: &mut [u8]) -> TargetResult<usize, Self> {
        Ok(copy_part(&self.files.executable, offset, to).min(len))
    }
}

impl HostIo for NativeTarget {
    fn support_open(&mut self) -> Option<HostIoOpenOps<'_, Self>> {
        Some(self)
    }

    fn support_close(&mut self) -> Option<HostIoCloseOps<'_, Self>> {
        Some(self)
    }

    fn support_pread(&mut self) -> Option<HostIoPreadOps<'_, Self>> {
        Some(self)
    }
}

impl HostIoOpen for NativeTarget {
    fn open(&mut self, path: &[u8], _: HostIoOpenFlags, _: HostIoOpenMode) -> HostIoResult<u32, Self> {
        let path = String::from_utf8_lossy(path).into_owned();
        if self.read_file(path.clone(), 0, 4)? != object::elf::ELFMAG {
            return Err(HostIoError::Errno(HostIoErrno::EACCES));
        }
        let fd = (0..MAX_OPEN_FILES)
            .find(|fd| !self.files.open.contains_key(fd))
            .ok_or(HostIoError::Errno(HostIoErrno::EMFILE))?;
        self.files.open.insert(fd, path);
        Ok(fd)
    }
}

impl HostIoClose for NativeTarget {
    fn close(&mut self, fd: u32) -> HostIoResult<(), Self> {
        self.files.open.remove(&fd).map(drop).ok_or(HostIoError::Errno(HostIoErrno::EBADF))
    }
}

impl HostIoPread for NativeTarget {
    fn pread(&mut self, fd: u32, len: usize, offset: u64, to: &mut [u8]) -> HostIoResult<usize, Self> {
        let path = self.files.open.get(&fd).ok_or(HostIoError::Errno(HostIoErrno::EBADF))?.clone();
        Ok(copy_part(&self.read_file(path, offset, len.min(to.len()))?, 0, to))
    }
}
