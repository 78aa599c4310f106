//! The cluster's records and events in its shared store.

pub(crate) mod authenticated;
pub(crate) mod events;
pub(crate) mod record_key;
pub(crate) mod records;
pub(crate) mod recovery;
pub(crate) mod replica_id;
pub(crate) mod sizes;
pub(crate) mod volumes;
pub(crate) mod webhook;
