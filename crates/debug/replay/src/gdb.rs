//! A debugger's view of a recording: gdb's remote protocol over [`Timeline`].
//!
//! Threads are harts, by their number plus one, and whatever else the guest's system has ([`Answers::tasks`]). Memory is what a hart sees at its virtual addresses. The past is read
//! only: registers and memory cannot be written, and so no function of the guest can be called.
//!
//! `reverse-stepi` goes back by one step of the machine, whichever hart took it.
//!
//! Source: the GDB manual, appendix E ("Remote Protocol", "Target Descriptions": RISC-V features).

mod description;
mod target;

pub use description::Rv64;
pub use target::{Answers, Debugged, Wanted};
