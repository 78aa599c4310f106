//! Syscall handlers for [`crate::exec_agent`].

use crate::abi::Errno;
use crate::fs::file::FileKind;
use crate::syscall::context::{SyscallContext, SyscallExit, SyscallResult};
use crate::syscall::fs::file_server::FileServer;
use crate::task::signal::{self, SIGHUP};
use crate::task::start_error::StartError;
use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// What a task that the exec agent has created does in place of running guest code.
#[derive(Serialize, Deserialize)]
pub(crate) enum AgentTask {
    /// Loads a program with these arguments and this environment.
    Load(Vec<Vec<u8>>, Vec<Vec<u8>>),
    ServeFiles(Box<FileServer>),
}

impl SyscallContext<'_> {
    /// Continues the work of a task that the exec agent has created. Returns `None` for any other task.
    pub(crate) fn run_agent_task(&mut self) -> Option<SyscallResult> {
        let mut work = self.os.exec_agent.tasks.remove(&self.tid)?;
        let result = match &mut work {
            AgentTask::Load(args, env) => self.load_requested_program(args, env),
            AgentTask::ServeFiles(server) => self.run_file_server(server),
        };
        let exit_code = match result {
            Ok(code) => code as i32,
            Err(SyscallExit::Error(_)) => 1,
            Err(SyscallExit::NoReturn) => return Some(result),
            Err(_) => {
                self.os.exec_agent.tasks.insert(self.tid, work);
                return Some(result);
            }
        };
        self.exit_process(exit_code << 8);
        Some(Err(SyscallExit::NoReturn))
    }

    fn standard_stream(&mut self, fd: usize) -> Option<FileKind> {
        let fd = self.process().fds.get(fd).copied()??;
        Some(self.os.fs.file(fd.file)?.kind.clone())
    }

    /// Returns a shell's exit code if the program cannot start.
    fn load_requested_program(&mut self, args: &[Vec<u8>], env: &[Vec<u8>]) -> SyscallResult {
        let name = args.first().cloned().unwrap_or_default();
        let found = self.search_path(&name, env);
        let errno = match found.and_then(|(ino, path)| self.prepare_program(ino, path, args.into(), env.into())) {
            Ok(program) => {
                let result = self.exec_program(program);
                self.os.report_exec_start(self.pid);
                return result.and(Err(SyscallExit::NoReturn));
            }
            Err(Errno::WAIT_FOR_DISK) => return Err(SyscallExit::WaitForDisk),
            Err(errno) => errno,
        };
        let program = String::from_utf8_lossy(&name).into_owned();
        let reason = format!("{}\n", StartError { program, errno });
        if let Some(stderr) = self.standard_stream(2) {
            // The write fails only if the client has disconnected.
            let _ = self.os.write_stream(&stderr, 0, reason.as_bytes());
        }
        Ok(if errno == Errno::ENOENT { 127 } else { 126 })
    }

    fn run_file_server(&mut self, server: &mut FileServer) -> SyscallResult {
        let task = self.task();
        task.set_name(b"pollux-cp");
        // A signal to all processes must not end the copy, or dump the core of a process that has no memory.
        task.signal_mask = !(signal::UNBLOCKABLE | signal::bit(SIGHUP));
        match [0, 1].map(|fd| self.standard_stream(fd)?.pipe()) {
            [Some(input), Some(output)] => self.serve_files(server, input, output),
            _ => Err(Errno::EBADF.into()),
        }
    }
}
