//! The primary's side of the handshake with a joining backup. The workload already has its generation, so nothing is
//! claimed, labelled or ended here.

use crate::copying::Asker;
use crate::pairing::PrimaryHost;
use pollux_io::link::{self, LinkReader, LinkSender};
use pollux_protocol::Verdict;
use pollux_replica::PeerId;
use pollux_trust::{Policy, STRANGER_PATIENCE as HANDSHAKE_TIMEOUT, Service};
use pollux_types::Generation;
use std::io;
use std::net::ToSocketAddrs;

pub(super) struct Handshake<'a> {
    pub(super) policy: &'a Policy,
    /// `HOST:PORT` of the backup.
    pub(super) address: &'a str,
    pub(super) asker: &'a Asker,
    pub(super) peer: PeerId,
    /// Why the last attempt to connect has failed.
    pub(super) connect_error: Option<io::Error>,
}

fn connect(address: &str, policy: &Policy) -> io::Result<(LinkSender, LinkReader)> {
    let mut error = io::Error::new(io::ErrorKind::NotFound, "no such host");
    for address in address.to_socket_addrs()? {
        match policy.connect(address, Service::Link, HANDSHAKE_TIMEOUT) {
            Ok(channel) => return link::split(channel),
            Err(cause) => error = io::Error::other(cause),
        }
    }
    Err(error)
}

impl PrimaryHost for Handshake<'_> {
    type Error = io::Error;

    fn connect(&mut self) -> io::Result<Option<(LinkSender, LinkReader)>> {
        let (link, error) = connect(self.address, self.policy)
            .map_or_else(|error| (None, Some(error)), |link| (Some(link), None));
        self.connect_error = error;
        Ok(link)
    }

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
