//! Orbit's tasks for Rust programs in a guest: closures over `orbit.c`, which is linked with it. `orbit.h` says what
//! holds.
//!
//! A closure may borrow whatever it likes, also for a call that is not waited for: it runs in the copy, where the call never
//! comes back.
#![allow(dead_code)]

use std::ffi::c_void;
use std::ptr::NonNull;

/// What one call may take; 0 stands for the default.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Limits {
    pub instructions: u64,
    pub pages: u64,
    pub milliseconds: u64,
}

/// Why a call has no result. A task that panics has crashed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Error {
    Crashed,
    OutOfInstructions,
    OutOfPages,
    OutOfTime,
    Refused,
    Lost,
    Cancelled,
    Skipped,
}

/// What a new call does if others of its orbit have not ended.
#[derive(Clone, Copy, Debug)]
pub enum IfBusy {
    Queue = 0,
    Skip = 1,
    Cancel = 4,
}

#[repr(C)]
struct RawResult {
    status: u32,
    value: u64,
    data: *mut u8,
    size: usize,
    updates: *mut u8,
    updates_size: usize,
}

type Task<'a> = &'a mut dyn FnMut() -> Vec<u8>;

extern "C" {
    fn orbit_create(task: extern "C" fn(*mut c_void) -> u64, limits: &Limits) -> *mut c_void;
    fn orbit_destroy(orbit: *mut c_void);
    fn orbit_state(orbit: *mut c_void) -> u32;
    fn orbit_call_async(orbit: *mut c_void, flags: u32, argument: *mut c_void, size: usize) -> *mut c_void;
    fn orbit_ready(future: *mut c_void) -> i32;
    fn orbit_cancel(future: *mut c_void);
    fn orbit_wait(future: *mut c_void) -> RawResult;
    fn orbit_free(result: &mut RawResult);
    fn orbit_send(data: *const u8, size: usize);
}

extern "C" fn run(task: *mut c_void) -> u64 {
    // SAFETY: this is called within `call_async`, which has given a `Task` on its stack.
    let bytes = unsafe { (*task.cast::<Task>())() };
    // SAFETY: so many bytes are there.
    unsafe { orbit_send(bytes.as_ptr(), bytes.len()) };
    0
}

/// Its calls run in order, one at a time, and are cancelled when it is dropped.
pub struct Orbit(NonNull<c_void>);

/// A call; it is cancelled when this is dropped.
pub struct Future(*mut c_void);

impl Orbit {
    pub fn new(limits: Limits) -> std::io::Result<Self> {
        // SAFETY: `run` fits what `call_async` gives.
        NonNull::new(unsafe { orbit_create(run, &limits) }).map(Self).ok_or_else(std::io::Error::last_os_error)
    }

    /// Comes back at once; `task` sees everything as it is now.
    pub fn call_async(&self, if_busy: IfBusy, mut task: impl FnMut() -> Vec<u8>) -> Future {
        let mut task: Task = &mut task;
        // SAFETY: the orbit lives, and the argument is not kept.
        Future(unsafe { orbit_call_async(self.0.as_ptr(), if_busy as u32, (&raw mut task).cast(), 0) })
    }

    pub fn call(&self, task: impl FnMut() -> Vec<u8>) -> Result<Vec<u8>, Error> {
        self.call_async(IfBusy::Queue, task).wait()
    }

    /// Whether a call has not ended.
    pub fn is_busy(&self) -> bool {
        // SAFETY: the orbit lives.
        unsafe { orbit_state(self.0.as_ptr()) == 1 }
    }
}

impl Drop for Orbit {
    fn drop(&mut self) {
        // SAFETY: it is not used again, and futures outlive it.
        unsafe { orbit_destroy(self.0.as_ptr()) }
    }
}

impl Future {
    pub fn is_ready(&self) -> bool {
        // SAFETY: it has not been waited for.
        unsafe { orbit_ready(self.0) != 0 }
    }

    pub fn wait(mut self) -> Result<Vec<u8>, Error> {
        use Error::*;
        // SAFETY: it is waited for once, for null stays behind; a result has `size` bytes until it is freed.
        let (status, data) = unsafe {
            let mut raw = orbit_wait(std::mem::replace(&mut self.0, std::ptr::null_mut()));
            let data = if raw.size == 0 { Vec::new() } else { std::slice::from_raw_parts(raw.data, raw.size).to_vec() };
            orbit_free(&mut raw);
            (raw.status as usize, data)
        };
        let errors = [Crashed, OutOfInstructions, OutOfPages, OutOfTime, Refused, Lost, Cancelled, Skipped];
        status.checked_sub(1).map_or(Ok(data), |index| Err(*errors.get(index).unwrap_or(&Lost)))
    }
}

impl Drop for Future {
    fn drop(&mut self) {
        // SAFETY: it has not been waited for, or is null, which both take.
        unsafe {
            orbit_cancel(self.0);
            orbit_free(&mut orbit_wait(self.0));
        }
    }
}
