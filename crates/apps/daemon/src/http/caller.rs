//! The sender of a request, and what it may do.

use super::App;
use pollux_api::{Error, ErrorCode, TokenInfo, TokenRole};
use pollux_trust::{ConnectionLimit, PendingPeer};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;

/// One address cannot use up the limit of the TCP listener.
const MAX_CONNECTIONS_PER_ADDRESS: usize = 64;
/// How often an open stream checks that its token is still valid.
const REVOCATION_INTERVAL: Duration = Duration::from_secs(1);

/// The other end of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) enum Peer {
    /// A process with this user ID. The permissions of the state directory have admitted it.
    Unix(u32),
    Tcp(SocketAddr),
}

/// Counts a connection against its listener's limit for as long as any clone exists.
pub(super) type ConnectionPermit = Arc<ConnectionSlot>;

#[derive(Debug)]
pub(super) enum ConnectionSlot {
    Unix {
        _permit: OwnedSemaphorePermit,
    },
    /// It has a `permit` of `limit` from its first request with a valid token on.
    Tcp {
        peer: PendingPeer,
        limit: ConnectionLimit,
        permit: OnceLock<pollux_trust::ConnectionPermit>,
    },
}

impl ConnectionSlot {
    pub(super) fn is_authenticated(&self) -> bool {
        match self {
            Self::Unix { .. } => true,
            Self::Tcp { permit, .. } => permit.get().is_some(),
        }
    }

    /// Fails if the listener or the peer's address has too many authenticated connections.
    pub(super) fn mark_authenticated(&self) -> Result<(), Error> {
        if let Self::Tcp { peer, limit, permit } = self
            && permit.get().is_none()
        {
            let refused = || {
                Error::new(ErrorCode::Failed, "cannot serve the request: the daemon has too many connections")
                    .hint("close some, or try again")
            };
            let new = limit.try_acquire_for(peer.address().ip(), MAX_CONNECTIONS_PER_ADDRESS).ok_or_else(refused)?;
            peer.mark_authenticated().map_err(|_| refused())?;
            permit.get_or_init(|| new);
        }
        Ok(())
    }
}

/// The authenticated sender of a request.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    pub(super) peer: Peer,
    /// The token and its digest; `None` on the Unix socket.
    pub(super) token: Option<(TokenInfo, Vec<u8>)>,
}

impl Caller {
    pub(super) fn is_admin(&self) -> bool {
        self.token.as_ref().is_none_or(|(token, _)| token.role == TokenRole::Admin)
    }

    pub(super) fn digest(&self) -> Option<&[u8]> {
        self.token.as_ref().map(|(_, digest)| digest.as_slice())
    }

    /// Fails unless the request came through the Unix socket.
    pub(super) fn require_local(&self) -> Result<(), Error> {
        let refused = || denied("only the daemon's Unix socket serves it").hint("run the command on that host");
        if self.token.is_none() { Ok(()) } else { Err(refused()) }
    }

    /// Fails if the token `new` would be valid for longer than the caller's own.
    pub(super) fn check_expiry(&self, new: &TokenInfo) -> Result<(), Error> {
        let Some(own) = self.token.as_ref().and_then(|(token, _)| token.expires_s) else { return Ok(()) };
        if new.expires_s.is_none_or(|expires_s| expires_s > own) {
            return Err(denied("the new token would outlast the request's own").hint("choose an earlier expiry"));
        }
        Ok(())
    }

    /// Completes when the caller's token has been revoked or has expired.
    pub(super) async fn revoked(self, app: App) {
        let Some((_, digest)) = &self.token else { return std::future::pending().await };
        while app.handler().shared.find_token(digest).is_some() {
            tokio::time::sleep(REVOCATION_INTERVAL).await;
        }
    }
}

pub(super) fn denied(cause: &str) -> Error {
    Error::new(ErrorCode::PermissionDenied, format!("cannot serve the request: {cause}"))
}
