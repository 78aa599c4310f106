//! The *exchange* of roles: a handover after which the old primary, and its other backup, are full backups of the
//! successor. No replica needs a copy, and the workload has as many backups at every instant as before.
//!
//! ```text
//!  other backup              primary                               successor
//!                            stops executing
//!                            ExchangeRequest ────────────────────►  will count both as its backups
//!                                            ◄───── ExchangeOffer ─
//!       ◄────────── Follow ─
//!       ─ Following ───────► Handover ───────────────────────────►  wins generation g + 1
//!       ◄─────────────────────────────────── ◄──── the log of g + 1 ─
//!  backup in g + 1           backup in g + 1                        primary, which waits for their acknowledgements
//! ```
//!
//! A replica that knows of the offer is a *follower*. It becomes the successor's backup when the successor or the arbiter
//! tells it that the successor has won. If the successor then fails, the follower claims g + 2 like any backup.
//!
//! Invariants:
//! - A backup that has sent `ExchangeOffer` and then wins the next generation, for whatever reason, releases no output
//!   without the acknowledgements of its followers. To continue without one, it must win a further generation.
//! - The log of generation g ends at the record that `ExchangeRequest` names, so all three continue from the same state.
//!
//! `primary/handover.rs` and `backup/exchange.rs` are the sides of the exchange.

use crate::peer::PeerId;
use pollux_types::{LinkToken, PrimaryIdentity};

/// The replica that counts this one as its backup if it wins the next generation.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Successor {
    pub id: PeerId,
    pub identity: PrimaryIdentity,
}

/// A backup that has a link to the successor.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct LinkedBackup {
    pub id: PeerId,
    pub link: LinkToken,
}
