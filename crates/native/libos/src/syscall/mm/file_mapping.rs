//! Syscall handlers for [`crate::fs::contents`].

use crate::abi::Errno;
use crate::backend::{Backend, FileSegment, SharedMemoryId, copy_segment};
use crate::ids::Ino;
use crate::mm::ranges::Split;
use crate::syscall::context::SyscallContext;
use crate::task::signal::SIGXFSZ;
use crate::vma::{Backing, page_align_up};
use core::ops::Range;
use linux_raw_sys::general::RLIMIT_FSIZE;

impl SyscallContext<'_> {
    /// Returns the object that backs shared mappings of a file.
    pub(crate) fn file_object(&mut self, ino: Ino) -> Result<SharedMemoryId, Errno> {
        self.os.fs.share_file(ino, self.backend)
    }

    /// Returns how many bytes `RLIMIT_FSIZE` allows after `offset`. If none, raises `SIGXFSZ` and fails.
    pub(crate) fn check_file_size_limit(&mut self, offset: u64) -> Result<u64, Errno> {
        let space_left = self.process().limits.soft(RLIMIT_FSIZE).saturating_sub(offset);
        if space_left == 0 {
            self.raise(SIGXFSZ);
            return Err(Errno::EFBIG);
        }
        Ok(space_left)
    }

    /// Fails if the start of a file on a volume is not in memory yet.
    pub(super) fn is_elf_file(&mut self, ino: Ino) -> Result<bool, Errno> {
        let mut magic = [0; 4];
        match self.os.fs.read_file(ino, 0, &mut magic, self.backend) {
            Err(Errno::WAIT_FOR_DISK) => Err(Errno::WAIT_FOR_DISK),
            result => Ok(result.is_ok() && magic == object::elf::ELFMAG),
        }
    }

    /// Returns a free address for the first `len` bytes of an ELF file. Fails with `ENOMEM`.
    pub(crate) fn library_address(&mut self, ino: Ino, len: u64) -> Result<u64, Errno> {
        self.os.memory.choose_library_address(self.space, ino, len)
    }

    /// Lets the backend examine `range`, which lies in one mapping, if it is code from an ELF file.
    pub(super) fn prepare_code(&mut self, range: Range<u64>) -> Result<(), Errno> {
        let found =
            self.address_space().vmas.get(range.start).map(|(found, vma)| vma.skip_bytes(range.start - found.start));
        let copied_code = found.filter(|vma| vma.protection.execute && vma.backing == Backing::Private);
        let Some((ino, offset)) =
            copied_code.and_then(|vma| vma.file).filter(|(ino, _)| self.is_elf_file(*ino) == Ok(true))
        else {
            return Ok(());
        };
        let read_file = &mut |backend: &mut dyn Backend, offset, to: &mut [u8]| {
            self.os.fs.read_file(ino, offset, to, backend).unwrap_or(0)
        };
        self.backend.prepare_elf_code(self.space, range, offset, read_file).map_err(|_| Errno::ENOMEM)
    }

    /// Copies file data into a new private mapping.
    pub(crate) fn load_file(&mut self, ino: Ino, offset: u64, start: u64, len: u64) -> Result<(), Errno> {
        self.copy_file(ino, offset, start, len)?;
        self.prepare_code(start..start + page_align_up(len))
    }

    fn copy_file(&mut self, ino: Ino, offset: u64, start: u64, len: u64) -> Result<(), Errno> {
        let is_elf = self.os.fs.vfs().disk_of(ino).is_none() && self.is_elf_file(ino)?;
        let image = self.os.fs.vfs().image.clone();
        if let Ok(contents) = self.os.fs.memory_file(ino)
            && is_elf
            && contents.pages.is_empty()
            && offset < contents.image.len() as u64
        {
            let at = contents.image.start + offset as usize;
            let bytes = (*image).as_ref().get(at..contents.image.end.min(at.saturating_add(len as usize)));
            return self
                .backend
                .load_from_image(self.space, start, at as u64, bytes.ok_or(Errno::EIO)?)
                .map_err(|_| Errno::ENOMEM);
        }
        let segment = FileSegment { file: ino, offset, len };
        let may_share = self.os.fs.volume_file(ino, self.backend).is_some_and(|mut file| file.allow_segments());
        // A file on a disk is pinned, unless the backend has the segment.
        let read_file = &mut |backend: &mut dyn Backend, offset, to: &mut [u8]| {
            self.os.fs.read_file(ino, offset, to, backend).unwrap_or(0)
        };
        let result = if may_share {
            self.backend.load_segment(self.space, start, segment, read_file)
        } else {
            copy_segment(self.backend, self.space, start, segment, read_file)
        };
        result.map_err(|_| Errno::ENOMEM)?;
        Ok(())
    }
}
