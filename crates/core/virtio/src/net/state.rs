//! Snapshot format of the NIC.

use super::Net;
use pollux_persist::state;

state!(
    /// Version 1.
    NetV1 of Net { mac: [u8; 6] }
);
