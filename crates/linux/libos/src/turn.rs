//! One call of one task: what it sees of the machine, and how it reaches the guest's memory.
//!
//! Invariant: guest memory is reached through the functions here only, which check every range against the map first; so
//! a wrong pointer is `EFAULT` and nothing else.

use crate::arch::{FrameMemory, Regs, get_u32, get_u64};
use crate::backend::{Backend, SpaceId, TaskId};
use crate::errno::Errno;
use crate::kernel::Libos;
use crate::map::Space;
use crate::process::Process;
use crate::task::Task;
use crate::waits::{Alarm, Key};
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use pollux_types::VirtTime;

/// Why a call has no result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Halt {
    Error(Errno),
    /// The registers are as they should be, or the task is gone.
    Done,
    /// The result is 0, and others have their turn first.
    Yield,
    /// It waits: see [`Turn::wait_for`] and [`Turn::wait_until`].
    Wait(Interrupted),
}

/// What becomes of a call that waits when a signal comes that is handled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Interrupted {
    /// It is made again if the handler was installed with `SA_RESTART`.
    Again,
    /// It is made again.
    Always,
    /// `EINTR`.
    Never,
    /// Signals wait until the call has ended.
    Late,
}

impl From<Errno> for Halt {
    fn from(errno: Errno) -> Self {
        Self::Error(errno)
    }
}

/// A call's result.
pub(crate) type Answer = Result<u64, Halt>;

/// Longest path, with its end.
pub(crate) const PATH_MAX: usize = 4096;
/// Most that one `read` or `write` moves, as in Linux.
pub(crate) const TRANSFER_MAX: u64 = 0x7fff_f000;
/// Most pieces of an `iovec`.
const PIECES_MAX: u64 = 1024;
const PAGE: u64 = 4096;

pub(crate) struct Turn<'a> {
    pub(crate) os: &'a mut Libos,
    pub(crate) regs: &'a mut Regs,
    pub(crate) back: &'a mut dyn Backend,
    pub(crate) id: TaskId,
    pub(crate) pid: u32,
    pub(crate) space: SpaceId,
}

impl<'a> Turn<'a> {
    /// The running task's. `None`: nobody runs.
    pub(crate) fn new(os: &'a mut Libos, regs: &'a mut Regs, back: &'a mut dyn Backend) -> Option<Self> {
        let id = os.current?;
        let pid = os.tasks.get(&id)?.process;
        let space = os.processes.get(&pid)?.space;
        Some(Self { os, regs, back, id, pid, space })
    }

    /// The task whose turn it is.
    pub(crate) fn task(&mut self) -> &mut Task {
        self.os.tasks.get_mut(&self.id).expect("a task that makes a call is there")
    }

    /// Its process.
    pub(crate) fn process(&mut self) -> &mut Process {
        self.os.processes.get_mut(&self.pid).expect("a task that makes a call has a process")
    }

    /// Its address space's map.
    pub(crate) fn map(&mut self) -> &mut Space {
        self.os.spaces.get_mut(&self.space).expect("a task that makes a call has a map")
    }

    /// Notes that something is missing.
    pub(crate) fn miss(&mut self, what: String, args: [u64; 6]) {
        let name = self.task().name().to_vec();
        self.os.report.note(what, &name, args);
    }

    /// The call waits for `key`, too.
    pub(crate) fn wait_for(&mut self, key: Key) {
        self.wait_for_bits(key, u32::MAX);
    }

    pub(crate) fn wait_for_bits(&mut self, key: Key, bits: u32) {
        let ticket = self.os.waits.join(key, self.id, bits);
        self.task().tickets.push(ticket);
    }

    /// The call waits no longer than until `deadline`. The first time counts.
    pub(crate) fn wait_until(&mut self, deadline: VirtTime) {
        let deadline = *self.task().progress.deadline.get_or_insert(deadline);
        let alarm = self.os.alarms.set(deadline, Alarm::Task(self.id));
        self.task().alarm = Some(alarm);
    }

    /// Waits for `key` only.
    pub(crate) fn wait(&mut self, key: Key) -> Halt {
        self.wait_for(key);
        Halt::Wait(Interrupted::Again)
    }

    /// How many bytes from `addr` on may be read, or written; at most `len`.
    pub(crate) fn accessible(&mut self, addr: u64, len: u64, is_write: bool) -> u64 {
        let space = self.os.spaces.get(&self.space);
        space.map_or(0, |space| space.accessible(&self.os.objects, addr, len, is_write))
    }

    fn check(&mut self, addr: u64, len: usize, is_write: bool) -> Result<(), Errno> {
        match self.accessible(addr, len as u64, is_write) {
            there if there == len as u64 => Ok(()),
            _ => Err(Errno::EFAULT),
        }
    }

    pub(crate) fn read_into(&mut self, addr: u64, to: &mut [u8]) -> Result<(), Errno> {
        self.check(addr, to.len(), false)?;
        self.back.read(self.space, addr, to).map_err(|_| Errno::EFAULT)
    }

    /// `len` is small, or bounded by the caller.
    pub(crate) fn read(&mut self, addr: u64, len: usize) -> Result<Vec<u8>, Errno> {
        self.check(addr, len, false)?;
        let mut bytes = vec![0; len];
        self.back.read(self.space, addr, &mut bytes).map_err(|_| Errno::EFAULT)?;
        Ok(bytes)
    }

    pub(crate) fn write(&mut self, addr: u64, from: &[u8]) -> Result<(), Errno> {
        self.check(addr, from.len(), true)?;
        self.back.write(self.space, addr, from).map_err(|_| Errno::EFAULT)
    }

    /// The same where 0 stands for nowhere.
    pub(crate) fn write_if(&mut self, addr: u64, from: &[u8]) -> Result<(), Errno> {
        if addr == 0 { Ok(()) } else { self.write(addr, from) }
    }

    pub(crate) fn read_u64(&mut self, addr: u64) -> Result<u64, Errno> {
        let mut bytes = [0; 8];
        self.read_into(addr, &mut bytes)?;
        Ok(u64::from_le_bytes(bytes))
    }

    pub(crate) fn read_u32(&mut self, addr: u64) -> Result<u32, Errno> {
        let mut bytes = [0; 4];
        self.read_into(addr, &mut bytes)?;
        Ok(u32::from_le_bytes(bytes))
    }

    pub(crate) fn write_u64(&mut self, addr: u64, value: u64) -> Result<(), Errno> {
        self.write(addr, &value.to_le_bytes())
    }

    pub(crate) fn write_u32(&mut self, addr: u64, value: u32) -> Result<(), Errno> {
        self.write(addr, &value.to_le_bytes())
    }

    /// A string of at most `max - 1` bytes, without its end. `None`: it is longer.
    pub(crate) fn read_string(&mut self, addr: u64, max: usize) -> Result<Option<Vec<u8>>, Errno> {
        let mut string = Vec::new();
        while string.len() < max {
            let at = addr.wrapping_add(string.len() as u64);
            let len = (PAGE - at % PAGE).min((max - string.len()) as u64);
            let piece = self.read(at, len as usize)?;
            if let Some(end) = piece.iter().position(|&byte| byte == 0) {
                string.extend_from_slice(&piece[..end]);
                return Ok(Some(string));
            }
            string.extend_from_slice(&piece);
        }
        Ok(None)
    }

    pub(crate) fn read_path(&mut self, addr: u64) -> Result<Vec<u8>, Errno> {
        self.read_string(addr, PATH_MAX)?.ok_or(Errno::ENAMETOOLONG)
    }

    /// The pieces of an `iovec`: addresses and lengths, together no more than [`TRANSFER_MAX`].
    pub(crate) fn read_pieces(&mut self, addr: u64, count: u64) -> Result<Vec<(u64, u64)>, Errno> {
        if count > PIECES_MAX {
            return Err(Errno::EINVAL);
        }
        let bytes = self.read(addr, count as usize * 16)?;
        let mut left = TRANSFER_MAX;
        let mut pieces = Vec::with_capacity(count as usize);
        for piece in bytes.chunks_exact(16) {
            let (at, len) = (get_u64(piece, 0), get_u64(piece, 8));
            if len > i64::MAX as u64 {
                return Err(Errno::EINVAL);
            }
            pieces.push((at, len.min(left)));
            left -= len.min(left);
        }
        Ok(pieces)
    }

    /// A `timespec` in nanoseconds.
    pub(crate) fn read_time(&mut self, addr: u64) -> Result<u64, Errno> {
        let bytes = self.read(addr, 16)?;
        let (seconds, ns) = (get_u64(&bytes, 0), get_u64(&bytes, 8));
        if seconds > i64::MAX as u64 || ns >= 1_000_000_000 {
            return Err(Errno::EINVAL);
        }
        Ok(seconds.saturating_mul(1_000_000_000).saturating_add(ns))
    }

    /// The instant that is a `timespec` away, or none for no pointer.
    pub(crate) fn read_timeout(&mut self, addr: u64) -> Result<Option<VirtTime>, Errno> {
        if addr == 0 {
            return Ok(None);
        }
        let ns = self.read_time(addr)?;
        Ok(Some(VirtTime(self.os.now.0.saturating_add(ns))))
    }

    pub(crate) fn write_time(&mut self, addr: u64, ns: u64) -> Result<(), Errno> {
        self.write(addr, &time_bytes(ns))
    }

    /// A `sigset_t`, of which the size must be right.
    pub(crate) fn read_mask(&mut self, addr: u64, bytes: u64) -> Result<u64, Errno> {
        if bytes != 8 {
            return Err(Errno::EINVAL);
        }
        self.read_u64(addr)
    }

    /// An array of up to `max` words, and no more than it has bytes.
    pub(crate) fn read_u32s(&mut self, addr: u64, count: usize) -> Result<Vec<u32>, Errno> {
        let bytes = self.read(addr, count * 4)?;
        Ok((0..count).map(|i| get_u32(&bytes, i * 4)).collect())
    }
}

/// A `timespec` of some nanoseconds.
#[inline]
pub(crate) fn time_bytes(ns: u64) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&(ns / 1_000_000_000).to_le_bytes());
    bytes[8..].copy_from_slice(&(ns % 1_000_000_000).to_le_bytes());
    bytes
}

impl FrameMemory for Turn<'_> {
    fn get(&mut self, addr: u64, len: usize) -> Option<Vec<u8>> {
        self.read(addr, len).ok()
    }

    fn put(&mut self, addr: u64, bytes: &[u8]) -> Option<()> {
        self.write(addr, bytes).ok()
    }
}
