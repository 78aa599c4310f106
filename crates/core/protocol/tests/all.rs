//! The rules, from outside.
//!
//! These files are one program, because each of its own would compile the same code again.

mod checkpoints;
mod faults;
mod handover;
mod joining;
mod pairing;
mod peers;
mod progress;
mod rules;
