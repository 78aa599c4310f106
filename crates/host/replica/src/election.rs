//! A replica's part in primary elections: its claims, and the thread that talks to the store.

pub(crate) mod arbiter;
pub(crate) mod claim;
mod grace;
pub(crate) mod probe;
pub(crate) mod store;
