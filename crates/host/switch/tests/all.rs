//! The switch, from outside.
//!
//! These files are one program, because each of its own would compile the same code again.

mod common;
mod datagrams;
mod gateway;
mod ports;
mod trusted;
