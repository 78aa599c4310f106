//! The meeting with one backup, which a VM that runs has as any other has it: only that it claims and spends nothing.

use super::Reach;
use crate::copying::Asker;
use crate::link::{LinkReader, LinkSender};
use crate::pairing::PrimaryHost;
use pollux_protocol::Verdict;
use pollux_replica::PeerId;
use pollux_types::Generation;
use std::io;

/// The meeting with one backup.
pub(super) struct Meeting<'a> {
    pub(super) reach: &'a Reach,
    pub(super) backup: &'a str,
    pub(super) asker: &'a Asker,
    pub(super) peer: PeerId,
    pub(super) unreached: Option<io::Error>,
}

impl PrimaryHost for Meeting<'_> {
    type Error = io::Error;

    fn connect(&mut self) -> io::Result<Option<(LinkSender, LinkReader)>> {
        match (self.reach)(self.backup) {
            Ok(link) => Ok(Some(link)),
            Err(error) => {
                self.unreached = Some(error);
                Ok(None)
            }
        }
    }

    /// A VM that runs has its generation.
    fn claim(&mut self, _: Generation) -> io::Result<Verdict> {
        Ok(Verdict::Unreachable)
    }

    fn mark(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn plug_in(&mut self, link: LinkSender, reader: LinkReader) -> io::Result<()> {
        self.asker.built(self.peer, link, reader);
        Ok(())
    }

    fn spend(&mut self, _: Generation) {}
}
