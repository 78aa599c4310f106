//! What is written, read again.
//!
//! These files are one program, because each of its own would compile the same code again.

mod channel;
mod common;
mod logfile;
mod pieces;
mod snapshot;
