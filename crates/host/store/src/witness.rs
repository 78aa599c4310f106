//! The witness: a third process for two hosts that share no storage, which keeps claims and entries on its own disk.
//!
//! Two hosts alone cannot tell a dead peer from a cut link (Scales et al. 2010, 2.4). The witness is not a third
//! replica: it runs no VM, hears of no input, and is asked only when somebody wants to go on alone. A pair goes on
//! without it.
//!
//! Not here: the rules (`pollux_arbiter`), the files ([`crate::folder`]).

mod client;
mod message;
mod server;
mod trusted;

pub use client::{Dial, Plain, WitnessArbiter, WitnessError};
pub use message::{ANSWER_BYTES_MAX, QUESTION_BYTES_MAX};
pub use server::{CONNECTIONS_MAX, Duplex, Guard, Open, answer_bytes, serve};

#[cfg(test)]
mod tests;
