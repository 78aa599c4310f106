//! Syscall handlers for [`crate::exec_agent`].

use crate::abi::Errno;
use crate::fs::file::FileKind;
use crate::syscall::context::{SyscallContext, SyscallExit, SyscallResult};
use crate::task::start_error::StartError;
use alloc::format;
use alloc::string::String;

impl SyscallContext<'_> {
    /// Loads the program of an exec session when its task first runs. Returns `None` for any other task.
    pub(crate) fn run_pending_exec(&mut self) -> Option<SyscallResult> {
        let (args, env) = self.os.exec_agent.programs.remove(&self.tid)?;
        let name = args.first().cloned().unwrap_or_default();
        let found = self.search_path(&name, &env);
        let found = found.and_then(|(ino, path)| self.prepare_program(ino, path, args.clone(), env.clone()));
        let errno = match found {
            Ok(program) => return Some(self.exec_program(program).and(Err(SyscallExit::NoReturn))),
            Err(Errno::WAIT_FOR_DISK) => {
                self.os.exec_agent.programs.insert(self.tid, (args, env));
                return Some(Err(SyscallExit::WaitForDisk));
            }
            Err(errno) => errno,
        };
        let program = String::from_utf8_lossy(&name).into_owned();
        let reason = format!("{}\n", StartError { program, errno });
        let stderr_file = self.process().fds.get(2).copied().flatten().and_then(|fd| self.os.files.get(fd.file));
        if let Some(FileKind::PipeWriter(pipe)) = stderr_file.map(|file| file.kind.clone()) {
            let _ = self.os.write_pipe(pipe, reason.as_bytes());
        }
        // Use the shell's exit codes.
        self.exit_process(if errno == Errno::ENOENT { 127 } else { 126 } << 8);
        Some(Err(SyscallExit::NoReturn))
    }
}
