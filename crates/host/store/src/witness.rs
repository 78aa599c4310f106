//! The witness: a tie-breaker process for two hosts without shared storage. It keeps primary election records (claims)
//! and key-value entries on its local disk.
//!
//! Two hosts alone cannot distinguish a dead peer from a broken link (Scales et al. 2010, 2.4). The witness is not a
//! third replica: it runs no workload and receives no input. A replica contacts it only to continue without its peer,
//! so a healthy pair keeps running without the witness.
//!
//! A host's daemon serves the same protocol for the built-in store.
//!
//! The election rules are in `pollux_arbiter`, and the storage is [`crate::directory`].

mod auth;
mod client;
mod message;
mod server;

pub use client::{Connector, PlainConnector, WitnessClient, WitnessError};
pub use message::{MAX_REQUEST_BYTES, MAX_RESPONSE_BYTES};
pub use server::{Acceptor, MAX_CONNECTIONS, PlainAcceptor, ReadWrite, handle_request_bytes, serve};

#[cfg(test)]
mod tests;
