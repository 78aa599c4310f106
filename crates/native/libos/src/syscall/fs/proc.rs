//! Reads and writes of generated files, such as those in `/proc`.

use crate::abi::Errno;
use crate::fs::file::FileKind;
use crate::fs::vfs::InodeData;
use crate::ids::FileId;
use crate::node::{Node, ProcNode, ProcessFile};
use crate::procfs::SystemFile;
use crate::syscall::context::{SyscallContext, SyscallExit};
use crate::task::clock::Usage;
use alloc::vec::Vec;

impl SyscallContext<'_> {
    /// Generates the current text of an open file, and stores it there for later reads. May block.
    pub(crate) fn regenerate_file(&mut self, file: FileId) -> Result<Vec<u8>, SyscallExit> {
        self.os.tasks.charge(&self.os.context, Usage::default());
        let text = match self.os.fs.file(file).and_then(|file| file.node) {
            Some(Node::Proc(ProcNode::ProcessFile(subject, item))) => {
                let process = self.os.tasks.process(subject.pid).filter(|process| process.exit_status.is_none());
                let space = process.map(|process| process.space);
                let reads_memory = matches!(item, ProcessFile::CommandLine | ProcessFile::Environment);
                self.wait_for_detached(reads_memory && space.is_some_and(|space| self.os.tasks.is_detached(space)))?;
                if let Some(space) = space
                    && item.needs_measurement()
                {
                    self.measure_memory(Some(space))?;
                }
                self.os.render_process_file(subject, item, self.backend)?
            }
            Some(Node::File(ino, _)) => {
                let InodeData::Synthetic(path) = &self.os.fs.vfs().get(ino)?.data else {
                    return Err(Errno::EIO.into());
                };
                let system_file = self.os.system.file(path);
                if matches!(system_file, SystemFile::Measured(_)) {
                    self.measure_memory(None)?;
                }
                system_file.render(self.os).into_bytes()
            }
            _ => return Err(Errno::EIO.into()),
        };
        self.os.fs.file_mut(file).ok_or(Errno::EBADF)?.kind = FileKind::Synthetic(text.clone());
        Ok(text)
    }

    /// Applies a write to a generated file.
    pub(crate) fn write_generated_file(&mut self, file: FileId, bytes: &[u8]) -> Result<(), Errno> {
        match self.os.fs.file(file).and_then(|file| file.node) {
            Some(Node::Proc(ProcNode::ProcessFile(subject, item))) => {
                self.os.write_process_file(self.pid, subject, item, bytes)
            }
            _ => Err(Errno::EROFS),
        }
    }
}
