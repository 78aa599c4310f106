//! Tasks: threads, as the kernel sees them. Their beginning (`clone`) is in `process`, their end in `exit`.

use crate::arch::Regs;
use crate::backend::TaskId;
use crate::signal::Pending;
use crate::waits::{AlarmId, Ticket};
use alloc::vec::Vec;
use pollux_types::VirtTime;

/// What a task does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum State {
    Running,
    /// It would run if it were its turn.
    Ready,
    /// It waits inside a call.
    Waiting,
    /// Its process is stopped by a signal.
    Stopped,
}

/// What a call that waits must know when it is made again. A new call begins with none of it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    /// It has been woken by what it waited for.
    pub(crate) is_woken: bool,
    /// Its alarm went off.
    pub(crate) is_late: bool,
    /// Until when it waits.
    pub(crate) deadline: Option<VirtTime>,
    /// What it has done already: bytes, mostly.
    pub(crate) done: u64,
    /// All is done, and to be made durable.
    pub(crate) saving: Option<crate::volume::Saving>,
}

pub(crate) struct Task {
    pub(crate) id: TaskId,
    /// Its process's id.
    pub(crate) process: u32,
    pub(crate) state: State,
    /// Its registers while it does not run.
    pub(crate) regs: Regs,
    /// The call that it waits in: number and arguments.
    pub(crate) call: Option<(u64, [u64; 6])>,
    pub(crate) progress: Progress,
    /// The named pipe that it has open while it waits for the other end.
    pub(crate) opening: Option<u32>,
    /// The open files that its blocked syscall refers to.
    pub(crate) pinned: Vec<crate::file::Resolved>,
    pub(crate) tickets: Vec<Ticket>,
    pub(crate) alarm: Option<AlarmId>,
    /// Blocked signals.
    pub(crate) mask: u64,
    /// What the mask is again after a call that waits with another one.
    pub(crate) old_mask: Option<u64>,
    pub(crate) pending: Pending,
    /// `stack_t`: address, flags, size.
    pub(crate) stack: [u64; 3],
    /// Cleared, and its waiter woken, at the end.
    pub(crate) clear_id: u64,
    pub(crate) robust_list: u64,
    pub(crate) name: [u8; 16],
    /// `SCHED_OTHER` or its like, and its priority.
    pub(crate) policy: (u32, u32),
    /// Nanoseconds that it has run, but for its present turn.
    pub(crate) ran_ns: u64,
}

impl Task {
    pub(crate) fn new(id: TaskId, process: u32, regs: Regs) -> Self {
        Self {
            id,
            process,
            state: State::Ready,
            regs,
            call: None,
            opening: None,
            pinned: Vec::new(),
            progress: Progress::default(),
            tickets: Vec::new(),
            alarm: None,
            mask: 0,
            old_mask: None,
            pending: Pending::default(),
            stack: [0, crate::signal::SS_DISABLE, 0],
            clear_id: 0,
            robust_list: 0,
            name: [0; 16],
            policy: (0, 0),
            ran_ns: 0,
        }
    }

    /// Its name without what is behind its end.
    pub(crate) fn name(&self) -> &[u8] {
        self.name.split(|&byte| byte == 0).next().unwrap_or(&[])
    }

    pub(crate) fn set_name(&mut self, name: &[u8]) {
        self.name = [0; 16];
        let len = name.len().min(15);
        self.name[..len].copy_from_slice(&name[..len]);
    }
}
