//! Host authentication: host keys, known peers, join tokens and mutually authenticated TLS streams.
//!
//! ```text
//!  host A ── invite() ──► Token ──(copied by an operator)──► host B ── join() ──► both keys are pinned
//!
//!  TcpStream ── mutual TLS 1.3 ── look up the peer's key and role ──► Stream
//! ```
//!
//! - [`Trust`]: a directory with this host's key, its known peers and its issued tokens.
//! - [`Token`]: a single-use join token, valid for one hour by default.
//! - [`Trust::connect`], [`Trust::accept`]: turn a TCP connection into an authenticated [`Stream`] for a
//!   [`Service`].
//! - [`Scope`]: what a confined process, which lacks the host's key, may do in its name.
//! - [`Policy`]: decides from the address whether a connection uses TLS or plaintext.
//! - [`HandshakeLimit`]: bounds the connections of a listener until their peers have authenticated.
//!
//! Invariants: a peer gets a [`Stream`] only if its key is known in a [`Role`] that the service allows. An
//! unauthenticated peer can consume only bounded time and memory.
//!
//! Authentication does not depend on clocks: raw public keys are pinned (RFC 7250), without certificates or
//! expiry dates. Only tokens expire, by the issuer's clock.
//!
//! See docs/explanation/threat-model.md.
#![forbid(unsafe_code)]

mod delegation;
mod file;
#[doc(hidden)]
pub mod handshake;
mod invite;
mod key;
mod known;
mod limit;
mod policy;
mod stream;
mod tls;
mod token;
mod trust;

pub use delegation::Scope;
pub use handshake::{AcceptError, Accepted, ConnectError, JoinError, Service, TokenRejection};
pub use invite::{Invitation, IssuedToken};
pub use key::{DerivedKey, KeyError, PublicKey};
pub use known::{KnownPeers, KnownPeersError, Peer, Role};
pub use limit::{
    ConnectionLimit, ConnectionPermit, HandshakeLimit, PendingPeer, may_log_rejection, prepare_for_bursts,
};
pub use policy::{Channel, PlaintextMode, Policy};
pub use stream::Stream;
pub use token::{Token, TokenError};
pub use trust::{Trust, TrustError};

/// Time limit for an unauthenticated peer to complete the handshake.
pub const HANDSHAKE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
