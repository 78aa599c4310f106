//! The rules of how a VM starts, takes a backup while it runs, and ends: their names. Each is about one step, so whoever
//! drives that step (`pairing`, `desk`, `world`) sees it broken and says so.

/// Rule 29 of `docs/protocol.md`.
pub(crate) const WINS: &str = "a backup hears only of a generation that is won";
/// Rule 30.
pub(crate) const NAMELESS: &str = "a start that fails gives its generation back";
/// Rule 31.
pub(crate) const STRANGERS: &str = "a stranger learns nothing";
/// Rule 32.
pub(crate) const WAITS: &str = "who waits for a peer has a deadline";
/// Rule 32.
pub(crate) const READY: &str = "who is ready has everything plugged in";
/// Rule 32.
pub(crate) const UNEQUAL: &str = "a VM runs only beside the same machine";
/// Rule 33.
pub(crate) const ENDS: &str = "a VM that has ended may be started again";
/// Rule 33.
pub(crate) const ANOTHERS: &str = "an end takes the VM from nobody else";
/// Rule 24.
pub(crate) const NOT_YET: &str = "who joins claims nothing before it counts";
/// Rule 25.
pub(crate) const UNHELD: &str = "nothing waits for a joiner";
/// Rule 27.
pub(crate) const ONE_JOINS: &str = "one replica joins at a time";
/// Rule 28.
pub(crate) const LET_GO: &str = "who is let go claims nothing";
/// Of a replicated disk that comes along with a VM that runs.
pub(crate) const EQUAL: &str = "a copy of a disk is what the disk was at one instant";
/// Of a deployment with spare hosts.
pub(crate) const PROTECTED: &str = "the VM is protected again once nothing is wrong";
