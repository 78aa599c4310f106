//! Who speaks to whom: the keys of hosts, whom a host knows, how it gets to know others, and streams that only both of
//! them can read.
//!
//! ```text
//!  pollux backup ── invite() ──► Token ──(a person copies one line)──► pollux run ── join() ──► both know each other
//!
//!  TcpStream ── TLS 1.3: each side proves its key ── the keys are looked up: who is it, may it do this? ──► Stream
//! ```
//!
//! - [`Trust`]: a folder with this host's key, the peers that it knows, and the tokens that it has given out.
//! - [`Token`]: one line of text that lets one host in, once, within an hour.
//! - [`Trust::connect`], [`Trust::accept`]: an authenticated [`Stream`] for a [`Service`], from a TCP connection.
//! - [`Policy`]: whether a connection is authenticated or plain, decided by its address in one place.
//!
//! Invariant: nobody gets a [`Stream`] whose key this host does not know in a [`Role`] that the service is for; and what a
//! stranger says costs a bounded time and a bounded number of bytes.
//!
//! No clock decides whether two hosts trust each other: keys are pinned as they are (RFC 7250), without certificates or
//! dates. Only a token has an end, and the host that gave it out judges that.
//!
//! Not here: what is said over a stream, and who may run a VM (that is the arbiter's). `docs/trust.md` has the threats.
#![forbid(unsafe_code)]

mod file;
#[doc(hidden)]
pub mod greeting;
mod invite;
mod key;
mod known;
mod places;
mod policy;
mod stream;
mod tls;
mod token;
mod trust;

pub use greeting::{AcceptError, Accepted, ConnectError, JoinError, Refusal, Service};
pub use invite::{Invitation, Issued};
pub use key::{KeyError, PublicKey};
pub use known::{Known, KnownError, Peer, Role};
pub use places::{Place, Places};
pub use policy::{Channel, Plain, Policy};
pub use stream::Stream;
pub use token::{Token, TokenError};
pub use trust::{Trust, TrustError};

/// How long whoever is not known yet may take over all that it takes to be known or sent away.
pub const STRANGER_PATIENCE: std::time::Duration = std::time::Duration::from_secs(5);
