//! The node, from outside.
//!
//! These files are one program, because each of its own would compile the same code again.

mod common;
mod completions;
mod epochs;
mod fences;
mod handover;
mod live;
mod standby;
