//! Hosts and a witness prove to each other who they are, unless they are one host (`pollux_trust`).

use super::client::Dial;
use super::server::{Duplex, Guard};
use pollux_trust::{Channel, Policy, STRANGER_PATIENCE, Service};
use std::io::{self, ErrorKind};
use std::net::TcpStream;

fn duplex(channel: Channel) -> Box<dyn Duplex> {
    match channel {
        Channel::Plain(stream) => Box::new(stream),
        Channel::Trusted(stream) => Box::new(stream),
    }
}

impl Dial for Policy {
    fn dial(&self, stream: TcpStream) -> io::Result<Box<dyn Duplex>> {
        let greeted = self.greet(stream, Service::Claims, STRANGER_PATIENCE);
        greeted.map(duplex).map_err(|error| io::Error::new(ErrorKind::PermissionDenied, error))
    }
}

impl Guard for Policy {
    fn admit(&self, stream: TcpStream) -> io::Result<Box<dyn Duplex>> {
        match self.accept(stream, Service::Claims, STRANGER_PATIENCE) {
            Ok(Some(channel)) => Ok(duplex(channel)),
            Ok(None) => Err(io::Error::new(ErrorKind::ConnectionAborted, "it has joined, and calls again")),
            Err(error) => {
                tracing::warn!("a caller is not let in: {error}");
                Err(io::Error::new(ErrorKind::PermissionDenied, error))
            }
        }
    }
}
