//! Links between two backups of one primary. They carry nothing until one of the two takes over in an exchange of roles.
//!
//! Both ends authenticate as known hosts. The end that connects chooses a random token, and tells it to the other end and
//! to the primary. A backup uses a link only when its primary names the token, so no other process can pose as its peer.

use pollux_codec::message::WireMessage;
use pollux_io::link::{self, Deadline, LinkError, LinkReader, LinkSender};
use pollux_store::random::random_bytes;
use pollux_trust::{Policy, Service};
use pollux_types::LinkToken;
use std::collections::VecDeque;
use std::io;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The timeout of each step. The three steps together take less than the primary waits.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_millis(700);
/// An exchange that is abandoned leaves its link behind. Only the newest are kept.
const MAX_LINKS: usize = 4;

#[derive(Debug)]
pub(crate) struct SpareLink {
    token: LinkToken,
    /// The address of the other end.
    pub(crate) address: String,
    pub(crate) sender: LinkSender,
    pub(crate) reader: LinkReader,
}

/// The spare links of one replica. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct SpareLinks(Arc<Mutex<VecDeque<SpareLink>>>);

/// Opens an authenticated link to the replica at `address`; see [`pollux_api::shared_port::connect`].
pub(crate) fn connect(address: &str, policy: &Policy, timeout: Duration) -> io::Result<(LinkSender, LinkReader)> {
    let socket = pollux_api::shared_port::connect(address, timeout)?;
    link::split(policy.connect_on(socket, Service::Replication, timeout).map_err(io::Error::other)?)
}

impl SpareLinks {
    fn lock(&self) -> MutexGuard<'_, VecDeque<SpareLink>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds `link`, after `before` has run on it. Another thread sees the link if it sees the effect of `before`.
    fn insert(&self, mut link: SpareLink, before: impl FnOnce(&mut LinkSender)) {
        let mut links = self.lock();
        before(&mut link.sender);
        links.push_back(link);
        if links.len() > MAX_LINKS {
            links.pop_front();
        }
    }

    /// Connects to the backup at `address`. Blocks.
    pub(crate) fn open(&self, address: &str, policy: &Policy) -> Result<LinkToken, LinkError> {
        let token = LinkToken(NonZeroU64::new(u64::from_le_bytes(random_bytes()?)).unwrap_or(NonZeroU64::MIN));
        let (mut sender, mut reader) = connect(address, policy, STEP_TIMEOUT)?;
        let deadline = Deadline::new(STEP_TIMEOUT, None);
        sender.send_within(&WireMessage::Attach { link: token }, &deadline)?;
        match reader.receive_within(&deadline)? {
            WireMessage::Welcome => self.insert(SpareLink { token, address: address.into(), sender, reader }, |_| {}),
            other => return Err(LinkError::Protocol(format!("the response to Attach is {}", other.name()))),
        }
        Ok(token)
    }

    /// Keeps a link on which `Attach` has arrived.
    pub(crate) fn accept(&self, token: LinkToken, address: String, sender: LinkSender, reader: LinkReader) {
        self.insert(SpareLink { token, address, sender, reader }, |sender| sender.send(&WireMessage::Welcome));
    }

    pub(crate) fn take(&self, token: LinkToken) -> Option<SpareLink> {
        let mut links = self.lock();
        let index = links.iter().position(|link| link.token == token)?;
        links.remove(index)
    }
}
