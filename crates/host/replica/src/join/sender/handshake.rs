//! The primary's side of the handshake with a new backup. This replica is already the primary, so the election and disk
//! label operations of [`PrimaryHost`] do nothing here. (A label records which primary last wrote a disk.)

use crate::host_io::join_state::NewBackup;
use crate::host_io::spare_links::connect;
use crate::join::machine_copy::CopyHandle;
use crate::join::pairing::PrimaryHost;
use pollux_io::events::EventSender;
use pollux_io::link::{LinkReader, LinkSender};
use pollux_protocol::ClaimResult;
use pollux_trust::{HANDSHAKE_TIMEOUT, Policy};
use pollux_types::Generation;
use std::io;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Handshake<'a> {
    pub(super) policy: &'a Policy,
    /// The backup's address; see [`pollux_api::shared_port::connect`].
    pub(super) address: &'a str,
    pub(super) copy_handle: &'a CopyHandle,
    /// Reports cancellation or a stop request.
    pub(super) stop: &'a EventSender,
    /// `None` if the receiver takes a snapshot.
    pub(super) backup: Option<NewBackup>,
    /// The error of the last connection attempt.
    pub(super) connect_error: Option<io::Error>,
}

impl PrimaryHost for Handshake<'_> {
    type Error = io::Error;

    fn connect(&mut self) -> io::Result<Option<(LinkSender, LinkReader)>> {
        // A peer that accepts the connection and stays silent must not delay a cancellation.
        let (sender, receiver) = channel();
        let address = self.address.to_owned();
        let policy = self.policy.clone();
        let attempt = move || _ = sender.send(connect(&address, &policy, HANDSHAKE_TIMEOUT));
        std::thread::Builder::new().name("join-connect".into()).spawn(attempt)?;
        while !self.stop.is_stopping() {
            match receiver.recv_timeout(POLL_INTERVAL) {
                Ok(Ok(link)) => {
                    self.connect_error = None;
                    return Ok(Some(link));
                }
                Ok(Err(error)) => {
                    self.connect_error = Some(error);
                    break;
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        Ok(None)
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
