//! Snapshot format of the named port.

use super::{Console, Port};
use pollux_persist::state;

state!(
    /// Version 1. `owed` is the bitmap of control events that are still to be sent to the driver.
    PortV1 of Port { console: Console, owed: u8 }
);
