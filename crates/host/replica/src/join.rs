//! Copies a workload to a new backup (a *join*), or to a snapshot.
//!
//! `pairing` runs the handshake on both sides. On the primary, `sender` sends what `machine_copy` reads from the
//! guest. On the backup, `listener` accepts the primary and `receiver` builds the machine and the disks.

pub(crate) mod auth;
pub(crate) mod listener;
pub(crate) mod machine_copy;
pub(crate) mod pairing;
pub(crate) mod progress;
pub(crate) mod receiver;
pub(crate) mod sender;
pub(crate) mod throttle;
