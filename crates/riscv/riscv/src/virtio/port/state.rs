//! Snapshot format of the named port.

use super::{Console, Port};
use crate::state::state;

state!(
    /// Version 1.
    PortV1 of Port { console: Console, owed: u8 }
);
