//! The link during a pairing: words as messages, within the deadline that the state machine names.

use super::LAST_WORD_PATIENCE;
use pollux_codec::message::Wire;
use pollux_io::clock;
use pollux_io::events::EventSender;
use pollux_io::link::{LinkError, LinkReader, LinkSender, Patience};
use pollux_protocol::HostTime;
use pollux_protocol::pairing::HANDSHAKE_PATIENCE_NS;
pub(super) use pollux_replica::words::{terms, to_greet, to_greeting, to_wire, to_word};
use std::time::Duration;

/// What became of a word that was to be sent or received.
pub(super) enum Exchanged<T> {
    /// It was.
    Done(T),
    /// The deadline has come.
    TooLate,
    /// This process is told to stop.
    Stopped,
    /// The link has failed.
    Broken(LinkError),
}

impl<T> From<Result<T, LinkError>> for Exchanged<T> {
    fn from(result: Result<T, LinkError>) -> Self {
        match result {
            Ok(done) => Self::Done(done),
            Err(LinkError::TooLate) => Self::TooLate,
            Err(LinkError::Stopped) => Self::Stopped,
            Err(error) => Self::Broken(error),
        }
    }
}

/// Patience until `deadline`. Nothing is waited for without one.
pub(super) fn patience(deadline: Option<HostTime>, stop: Option<&EventSender>) -> Patience {
    let left = deadline.map_or(HANDSHAKE_PATIENCE_NS, |deadline| deadline.since(clock::now()));
    Patience::new(Duration::from_nanos(left), stop)
}

pub(super) fn send(link: &mut LinkSender, wire: &Wire, patience: &Patience) -> Exchanged<()> {
    link.send_within(wire, patience).into()
}

pub(super) fn receive(reader: &mut LinkReader, patience: &Patience) -> Exchanged<Wire> {
    reader.receive_within(patience).into()
}

/// Tells the primary why not.
pub(super) fn refuse(link: &mut LinkSender, reason: &str) {
    // The primary may be gone already; the reason is also this side's own error.
    let refuse = Wire::Refuse { reason: reason.into() };
    let _ = link.send_within(&refuse, &Patience::new(LAST_WORD_PATIENCE, None));
}
