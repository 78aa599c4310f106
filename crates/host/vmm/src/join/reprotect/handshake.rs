//! The primary's side of the handshake with a new backup. This replica is already the primary, so the election and disk
//! label operations of [`PrimaryHost`] do nothing here. (A label records which primary last wrote a disk.)

use crate::host_io::join_state::NewBackup;
use crate::join::machine_copy::CopyHandle;
use crate::join::pairing::PrimaryHost;
use crate::join::spare_links::connect;
use pollux_io::link::{LinkReader, LinkSender};
use pollux_protocol::ClaimResult;

use pollux_trust::{HANDSHAKE_TIMEOUT, Policy};
use pollux_types::Generation;
use std::io;

pub(super) struct Handshake<'a> {
    pub(super) policy: &'a Policy,
    /// The backup's address; see [`pollux_api::shared_port::connect`].
    pub(super) address: &'a str,
    pub(super) copy_handle: &'a CopyHandle,
    /// `None` if the receiver takes a snapshot.
    pub(super) backup: Option<NewBackup>,
    /// The error of the last connection attempt.
    pub(super) connect_error: Option<io::Error>,
}

impl PrimaryHost for Handshake<'_> {
    type Error = io::Error;

    fn connect(&mut self) -> io::Result<Option<(LinkSender, LinkReader)>> {
        let (link, error) = connect(self.address, self.policy, HANDSHAKE_TIMEOUT)
            .map_or_else(|error| (None, Some(error)), |link| (Some(link), None));
        self.connect_error = error;
        Ok(link)
    }

    fn claim(&mut self, _: Generation) -> io::Result<ClaimResult> {
        Ok(ClaimResult::Unreachable)
    }

    fn write_labels(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn attach_link(&mut self, link: LinkSender, reader: LinkReader) -> io::Result<()> {
        // The receiver of a snapshot has not proven that it uses the same store, so it must never become a backup.
        let backup = self
            .backup
            .take()
            .ok_or_else(|| io::Error::other("the receiver of a snapshot tried to join as a backup"))?;
        self.copy_handle.attach_peer(backup, link, reader);
        Ok(())
    }

    fn retire(&mut self, _: Generation) {}
}
