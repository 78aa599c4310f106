//! Sends and receives handshake messages within the deadlines that the pairing state machine sets.

use super::REFUSAL_TIMEOUT;
use pollux_codec::message::WireMessage;
use pollux_io::clock;
use pollux_io::events::EventSender;
use pollux_io::link::{Deadline, LinkError, LinkReader, LinkSender};
use pollux_protocol::HostTime;
use pollux_protocol::pairing::HANDSHAKE_TIMEOUT;
pub(super) use pollux_replication::handshake::{from_wire, to_greet, to_identity, to_offer, to_wire};

/// The result of sending or receiving a message.
pub(super) enum Transfer<T> {
    Done(T),
    TimedOut,
    /// This process received a stop request.
    Stopped,
    Failed(LinkError),
}

impl<T> From<Result<T, LinkError>> for Transfer<T> {
    fn from(result: Result<T, LinkError>) -> Self {
        match result {
            Ok(value) => Self::Done(value),
            Err(LinkError::TimedOut) => Self::TimedOut,
            Err(LinkError::Stopped) => Self::Stopped,
            Err(error) => Self::Failed(error),
        }
    }
}

/// Converts the state machine's deadline. Without one, the default handshake timeout applies.
pub(super) fn deadline_at(at: Option<HostTime>, stop: Option<&EventSender>) -> Deadline {
    let remaining = at.map_or(HANDSHAKE_TIMEOUT, |at| at.since(clock::now()));
    Deadline::new(remaining, stop)
}

pub(super) fn send(link: &mut LinkSender, message: &WireMessage, deadline: &Deadline) -> Transfer<()> {
    link.send_within(message, deadline).into()
}

pub(super) fn receive(reader: &mut LinkReader, deadline: &Deadline) -> Transfer<WireMessage> {
    reader.receive_within(deadline).into()
}

/// Sends the reason for a refusal to the primary.
pub(super) fn send_refusal(link: &mut LinkSender, reason: &str) {
    // Ignore errors: the primary may have disconnected, and the caller reports the reason locally too.
    let message = WireMessage::Refuse { reason: reason.into() };
    let _ = link.send_within(&message, &Deadline::new(REFUSAL_TIMEOUT, None));
}
