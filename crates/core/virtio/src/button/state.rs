//! Snapshot format of the power button.

use super::Button;
use pollux_persist::state;

state!(
    /// Version 1.
    ButtonV1 of Button { select: u8, subselect: u8, next: u8 }
);
