//! Reads a native workload by queries to its library OS. The guest can forge every response.

use crate::guest::{Guest, ThreadStack, no_process};
use crate::unsupported;
use anyhow::{Context, Result, bail};
use pollux_api::{Error, ErrorCode, WorkloadClient};
use pollux_native::NativeMachine;
use pollux_observer::Kernel;
use pollux_observer::detect::{Finding, Thresholds, check_view};
use pollux_observer::unwind::MappedFiles;
use pollux_replica::inspect::InspectClient;
use pollux_view::{
    ByteBuf, File, GuestView, LogRecord, MAX_READ_BYTES, Mapping, Mount, Process, Query, QueryError, Socket, System,
    Thread, ThreadState,
};
use serde::de::DeserializeOwned;
use std::cell::RefCell;

/// A larger program gets no symbols.
const MAX_PROGRAM_BYTES: usize = 512 << 20;

/// A library OS in a replica, or in a machine of this process.
pub(crate) trait LibraryOs {
    /// Returns the response to an encoded query.
    fn exchange(&mut self, query: Vec<u8>) -> Result<Vec<u8>>;

    /// Returns `None` if the process or the file does not exist.
    fn request<T: DeserializeOwned>(&mut self, query: &Query) -> Result<Option<T>> {
        const CONTEXT: &str = "cannot read the state of the library OS";
        match pollux_view::decode(&self.exchange(pollux_view::encode(query))?) {
            Some(Ok(response)) => Ok(Some(response)),
            Some(Err(QueryError::NotFound)) => Ok(None),
            Some(Err(QueryError::Unknown)) => {
                let message = format!("{CONTEXT}: it is older than this view");
                Err(Error::new(ErrorCode::Failed, message).hint("restart the workload").into())
            }
            Some(Err(QueryError::TooLarge)) => bail!("{CONTEXT}: it has too many threads, sockets or mappings"),
            None => bail!("{CONTEXT}: its response is damaged"),
        }
    }

    fn view(&mut self) -> Result<GuestView> {
        self.request(&Query::View)?.context("cannot read the state of the library OS: it has returned none")
    }

    /// Returns the symbols and the unwind tables of a process.
    fn mapped_files(&mut self, pid: u32) -> Result<MappedFiles<impl FnMut(&str) -> Option<Vec<u8>>>> {
        let mappings = self.request(&Query::Mappings { pid })?.ok_or_else(|| no_process(pid))?;
        Ok(MappedFiles::new(mappings, |path: &str| {
            let mut file = Vec::new();
            loop {
                let query = Query::ReadFile { path: path.into(), offset: file.len() as u64, len: MAX_READ_BYTES };
                let part: ByteBuf = self.request(&query).ok()??;
                file.extend_from_slice(&part);
                if !file.starts_with(b"\x7fELF") || file.len() > MAX_PROGRAM_BYTES {
                    return None;
                } else if part.len() < MAX_READ_BYTES as usize {
                    return Some(file);
                }
            }
        }))
    }
}

impl LibraryOs for InspectClient {
    fn exchange(&mut self, query: Vec<u8>) -> Result<Vec<u8>> {
        Ok(self.query(query)?)
    }
}

impl LibraryOs for NativeMachine {
    fn exchange(&mut self, query: Vec<u8>) -> Result<Vec<u8>> {
        Ok(self.query(&query))
    }
}

/// Returns the sockets of a running native workload, as `ss -an` would show them there.
///
/// Fails if the replica does not respond, if the caller may not observe it, or if the response is too large or damaged.
pub fn native_sockets(workload: &WorkloadClient) -> Result<Vec<Socket>> {
    Ok(InspectClient::observe(workload)?.view()?.sockets)
}

pub(crate) struct NativeGuest<'a, L> {
    os: RefCell<&'a mut L>,
    view: GuestView,
}

impl<'a, L: LibraryOs> NativeGuest<'a, L> {
    pub(crate) fn new(os: &'a mut L) -> Result<Self> {
        Ok(Self { view: os.view()?, os: RefCell::new(os) })
    }

    fn list<T: DeserializeOwned>(&self, pid: u32, query: &Query) -> Result<Vec<T>> {
        self.os.borrow_mut().request(query)?.ok_or_else(|| no_process(pid).into())
    }
}

impl<L: LibraryOs> Guest for NativeGuest<'_, L> {
    fn icount(&self) -> u64 {
        self.view.icount
    }

    fn system(&self) -> System {
        self.view.system.clone()
    }

    fn processes(&self) -> Vec<Process> {
        self.view.programs.iter().map(|program| program.process.clone()).collect()
    }

    fn sockets(&self) -> Vec<Socket> {
        self.view.sockets.clone()
    }

    fn log(&self) -> Vec<LogRecord> {
        self.view.log.clone()
    }

    fn mounts(&self) -> Result<Vec<Mount>> {
        self.list(1, &Query::Mounts)
    }

    fn threads(&self, pid: u32) -> Result<Vec<Thread>> {
        let program = self.view.programs.iter().find(|program| program.process.pid == pid);
        Ok(program.ok_or_else(|| no_process(pid))?.threads.clone())
    }

    fn files(&self, pid: u32) -> Result<Vec<File>> {
        self.list(pid, &Query::Files { pid })
    }

    fn mappings(&self, pid: u32) -> Result<Vec<Mapping>> {
        self.list(pid, &Query::Mappings { pid })
    }

    fn stacks(&self, pid: u32) -> Result<Vec<ThreadStack>> {
        let threads = self.list(pid, &Query::Threads { pid, with_stacks: true })?;
        let mut os = self.os.borrow_mut();
        let mut files = os.mapped_files(pid)?;
        let describe = |thread: ThreadState| {
            let stack = thread.syscall.iter().map(|name| format!("[{name}]")).chain(files.stack(&thread)).collect();
            ThreadStack { tid: thread.tid, name: thread.name, stack }
        };
        Ok(threads.into_iter().map(describe).collect())
    }

    fn proc_file(&self, path: &str) -> Option<String> {
        match path.split_once('/').unwrap_or(("", path)) {
            ("", "meminfo") => Some(pollux_observer::proc::format_meminfo(&self.view.system)),
            (pid, name @ ("comm" | "cmdline" | "environ" | "status")) => {
                let query = Query::ProcessFile { pid: pid.parse().ok()?, name: name.into() };
                let bytes: ByteBuf = self.os.borrow_mut().request(&query).ok()??;
                Some(String::from_utf8_lossy(&bytes).replace('\0', "\n"))
            }
            _ => None,
        }
    }

    fn findings(&self, _: &Thresholds) -> Vec<Finding> {
        check_view(&self.view)
    }

    fn kernel(&self) -> Result<&Kernel<'_>> {
        Err(unsupported("cannot read the guest's kernel: a native workload has none")
            .hint("use `stack`, or `pollux debug gdb`")
            .into())
    }
}
