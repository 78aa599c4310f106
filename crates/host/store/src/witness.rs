//! The witness: a tie-breaker process for two hosts without shared storage. It keeps claims and entries on
//! its local disk.
//!
//! Two hosts alone cannot distinguish a dead peer from a broken link (Scales et al. 2010, 2.4). The witness
//! is not a third replica: it runs no VM and receives no input. A replica contacts it only to continue alone,
//! so a healthy pair keeps running without it.
//!
//! The arbitration rules are in `pollux_arbiter`, and the storage is [`crate::directory`].

mod client;
mod message;
mod server;
mod trusted;

pub use client::{Connector, PlainConnector, WitnessClient, WitnessError};
pub use message::{MAX_REQUEST_BYTES, MAX_RESPONSE_BYTES};
pub use server::{Acceptor, Duplex, MAX_CONNECTIONS, PlainAcceptor, handle_request_bytes, serve};

#[cfg(test)]
mod tests;
