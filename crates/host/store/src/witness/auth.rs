//! Mutual authentication between hosts and a witness through `pollux_trust`. Connections within one host may
//! use plain text.

use super::client::Connector;
use super::server::{Acceptor, ReadWrite};
use pollux_trust::{Channel, HANDSHAKE_TIMEOUT, Policy, Service};
use pollux_types::Hint;
use std::io::{self, ErrorKind};
use std::net::TcpStream;

fn into_stream(channel: Channel) -> Box<dyn ReadWrite> {
    match channel {
        Channel::Plain(stream) => Box::new(stream),
        Channel::Trusted(stream) => Box::new(stream),
    }
}

impl Connector for Policy {
    fn handshake(&self, stream: TcpStream) -> io::Result<Box<dyn ReadWrite>> {
        let channel = self.connect_on(stream, Service::Witness, HANDSHAKE_TIMEOUT);
        channel.map(into_stream).map_err(|error| io::Error::new(ErrorKind::PermissionDenied, error))
    }
}

impl Acceptor for Policy {
    fn handshake(&self, stream: TcpStream) -> io::Result<Box<dyn ReadWrite>> {
        match self.accept(stream, Service::Witness, HANDSHAKE_TIMEOUT) {
            Ok(Some(channel)) => Ok(into_stream(channel)),
            Ok(None) => Err(io::Error::new(
                ErrorKind::ConnectionAborted,
                "the client has joined with a token and will reconnect",
            )),
            Err(error) => {
                if pollux_trust::may_log_rejection() {
                    tracing::warn!("client rejected: {}", error.to_line());
                }
                Err(io::Error::new(ErrorKind::PermissionDenied, error))
            }
        }
    }

    fn known_peers(&self) -> Option<pollux_trust::Trust> {
        Some(self.trust().clone())
    }
}
