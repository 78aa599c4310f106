//! The pseudo-syscall in which the first process of a container becomes its user and loads its program.

use super::exec::Program;
use crate::abi::Errno;
use crate::container::{ContainerConfig, StartFailure};
use crate::fs::user::User;
use crate::ids::{container_of, local_id};
use crate::syscall::context::{SyscallContext, SyscallExit, SyscallResult};
use crate::task::start_error::StartError;
use alloc::string::ToString;

impl SyscallContext<'_> {
    fn container_config(&self) -> &ContainerConfig {
        &self.os.context.config.containers[container_of(self.pid)]
    }

    fn become_container_user(&mut self) -> Result<User, Errno> {
        let container = container_of(self.pid);
        let user =
            self.os.fs.lookup_user(&self.os.context, container, &self.container_config().user.clone(), self.backend)?;
        let credentials = user.credentials(self.container_config());
        self.task().credentials = credentials.clone();
        self.process().credentials = credentials;
        self.os.containers.set_user(container, user.clone());
        self.os.fs.set_container_owner(container, user.owner());
        Ok(user)
    }

    fn enter_working_directory(&mut self) -> Result<(), Errno> {
        let directory =
            self.os.fs.vfs().find_directory(container_of(self.pid), &self.container_config().working_dir)?;
        self.os.fs.acquire_node(directory);
        let old = core::mem::replace(&mut self.process().cwd, directory);
        self.os.fs.release_node(old);
        Ok(())
    }

    fn find_first_program(&mut self, user: &User) -> Result<Program, Errno> {
        let args = self.container_config().args.clone();
        let mut env = self.container_config().env.clone();
        user.add_default_home(&mut env);
        let (ino, path) = self.search_path(args.first().ok_or(Errno::ENOENT)?, &env)?;
        self.prepare_program(ino, path, args, env)
    }

    /// Returns the error with which the container would fail, or `WAIT_FOR_DISK` if that depends on a volume.
    pub(crate) fn check_first_program(&mut self) -> Result<(), Errno> {
        let user = self.become_container_user()?;
        let config = self.container_config();
        let is_relative = |path: &[u8]| !path.starts_with(b"/");
        let search_path = config.env.iter().find_map(|entry| entry.strip_prefix(b"PATH="));
        let needs_directory = match config.args.first() {
            Some(program) if program.contains(&b'/') => is_relative(program),
            _ => search_path.is_some_and(|path| path.split(|&byte| byte == b':').any(is_relative)),
        };
        match self.enter_working_directory() {
            Err(Errno::WAIT_FOR_DISK) if !needs_directory => {}
            result => result?,
        }
        self.find_first_program(&user).map(drop)
    }

    fn prepare_first_program(&mut self) -> Result<Program, Errno> {
        let user = self.become_container_user()?;
        self.enter_working_directory()?;
        self.find_first_program(&user)
    }

    /// Loads the container's program. Returns `None` for any task but a first process without a program.
    pub(crate) fn run_first_program(&mut self) -> Option<SyscallResult> {
        if local_id(self.pid) != 1 || self.process().exec_count > 0 {
            return None;
        }
        let errno = match self.prepare_first_program() {
            Ok(program) => {
                let result = self.exec_program(program);
                self.os.containers.mark_program_loaded(&self.os.context, container_of(self.pid));
                return Some(result.and(Err(SyscallExit::NoReturn)));
            }
            Err(Errno::WAIT_FOR_DISK) => return Some(Err(SyscallExit::WaitForDisk)),
            Err(errno) => errno,
        };
        let error = StartError::of_container(self.container_config(), errno);
        self.os.context.write_notice(Some(container_of(self.pid)), &error.to_string());
        self.os.containers.mark_start_failed(container_of(self.pid), StartFailure::Program(errno));
        // Use the shell's exit codes.
        self.exit_process(if errno == Errno::ENOENT { 127 } else { 126 } << 8);
        Some(Err(SyscallExit::NoReturn))
    }
}
