//! `pipe` and `pipe2`.
//!
//! Source: pipe(2).

use crate::abi::Errno;
use crate::ids::PipeId;
use crate::syscall::context::{SyscallContext, SyscallResult};
use crate::table::Key;
use alloc::format;
use linux_raw_sys::general::{O_CLOEXEC, O_DIRECT, O_NONBLOCK, O_RDONLY, O_WRONLY};

impl SyscallContext<'_> {
    pub(crate) fn sys_pipe(&mut self, addr: u64) -> SyscallResult {
        self.sys_pipe2(addr, 0)
    }

    pub(crate) fn sys_pipe2(&mut self, addr: u64, flags: u32) -> SyscallResult {
        if flags & !(O_CLOEXEC | O_NONBLOCK | O_DIRECT) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let id = self.os.fs.new_pipe(&self.os.tasks)?;
        let reader = self.open_pipe_end(id, flags & !O_DIRECT | O_RDONLY)?;
        let result = self.open_pipe_end(id, flags | O_WRONLY).and_then(|writer| {
            self.write_value(addr, &[reader, writer]).inspect_err(|_| {
                let _ = self.close(writer);
            })
        });
        if result.is_err() {
            let _ = self.close(reader);
        }
        Ok(result.map(|()| 0)?)
    }

    fn open_pipe_end(&mut self, id: PipeId, flags: u32) -> Result<i32, Errno> {
        let kind = self.os.fs.open_pipe(&mut self.os.context, id, flags)?;
        Ok(self.open_anonymous(kind, flags, format!("pipe:[{}]", id.index() + 1).as_bytes())? as i32)
    }
}
