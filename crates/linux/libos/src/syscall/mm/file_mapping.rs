//! Syscall handlers for [`crate::fs::contents`].

use crate::abi::Errno;
use crate::backend::SharedMemoryId;
use crate::ids::Ino;
use crate::mm::address_space::{SharedObject, page_align_up};
use crate::signal;
use crate::signal::{SIGXFSZ, SigInfo};
use crate::syscall::context::SyscallContext;
use alloc::vec;
use linux_raw_sys::general::RLIMIT_FSIZE;

impl SyscallContext<'_> {
    /// Returns the object that backs shared mappings of a file.
    pub(crate) fn file_object(&mut self, ino: Ino) -> Result<SharedMemoryId, Errno> {
        let object = self.os.share_file(ino, self.backend)?;
        let len = page_align_up(self.os.contents(ino)?.size);
        self.os.objects.insert(object, SharedObject { is_file: true, len });
        Ok(object)
    }

    /// Returns how many bytes `RLIMIT_FSIZE` allows after `offset`. If none, raises `SIGXFSZ` and fails.
    pub(crate) fn check_file_size_limit(&mut self, offset: u64) -> Result<u64, Errno> {
        let space_left = self.process().limits.soft(RLIMIT_FSIZE).saturating_sub(offset);
        if space_left == 0 {
            signal::send_to_task(self.os, self.tid, SigInfo::kernel(SIGXFSZ));
            return Err(Errno::EFBIG);
        }
        Ok(space_left)
    }

    /// Creates an anonymous shared object.
    pub(crate) fn new_object(&mut self, len: u64) -> Result<SharedMemoryId, Errno> {
        let object = SharedMemoryId(self.os.next_object);
        self.backend.resize_object(object, len).map_err(|_| Errno::ENOMEM)?;
        self.os.next_object += 1;
        self.os.objects.insert(object, SharedObject { is_file: false, len });
        Ok(object)
    }

    /// Copies file data into a new private mapping.
    pub(crate) fn load_file(&mut self, ino: Ino, offset: u64, start: u64, len: u64) -> Result<(), Errno> {
        const CHUNK_BYTES: usize = 64 << 10;
        let image = self.os.vfs.image.clone();
        let contents = self.os.contents(ino)?;
        if contents.pages.is_empty() && offset < contents.image.len() as u64 {
            let at = contents.image.start + offset as usize;
            let bytes = (*image).as_ref().get(at..contents.image.end.min(at.saturating_add(len as usize)));
            return self
                .backend
                .load_from_image(self.space, start, at as u64, bytes.ok_or(Errno::EIO)?)
                .map_err(|_| Errno::ENOMEM);
        }
        let mut buffer = vec![0; CHUNK_BYTES.min(len as usize)];
        let mut done = 0;
        while done < len {
            let chunk = buffer.len().min((len - done) as usize);
            let read = self.os.read_file(ino, offset + done, &mut buffer[..chunk], self.backend)?;
            if read == 0 {
                break;
            }
            self.backend.write(self.space, start + done, &buffer[..read]).map_err(|_| Errno::ENOMEM)?;
            done += read as u64;
        }
        Ok(())
    }
}
