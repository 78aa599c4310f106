//! Sockets and the TCP/IP stack.

pub(crate) mod address;
pub(crate) mod connect;
mod liveness;
pub(crate) mod netlink;
pub(crate) mod options;
pub(crate) mod proc;
pub(crate) mod rights;
pub(crate) mod shutdown;
pub(crate) mod socket;
pub(crate) mod stack;
pub(crate) mod tcp;
pub(crate) mod transfer;
