//! A gdb remote protocol target for a [`Timeline`](crate::Timeline).
//!
//! Thread IDs are hart numbers plus one, followed by the guest's tasks ([`GuestInfo::tasks`]). Addresses are
//! virtual. Registers and memory are read-only, so gdb cannot call guest functions. `reverse-stepi` undoes
//! one step, whichever hart took it.
//!
//! Source: the GDB manual, appendices "Remote Protocol" and "Target Descriptions".

mod description;
mod target;

pub use description::Rv64;
pub use target::{GdbTarget, GuestInfo, ResumeAction};
