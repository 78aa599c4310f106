//! Converts between protocol messages and wire messages. All hosts share this conversion.

use pollux_codec::message::{AckV1, WireMessage};
use pollux_protocol::{GoodbyeReason, Message};

/// Converts a protocol message to its wire form.
#[must_use]
pub fn to_wire(message: Message) -> WireMessage {
    match message {
        Message::Records { generation, released, records } => WireMessage::Records { generation, released, records },
        Message::Ack { generation, received, executed, icount, time, buffered_bytes } => {
            WireMessage::Ack(AckV1 { generation, received, executed, icount, time, buffered_bytes })
        }
        Message::Heartbeat { generation } => WireMessage::Heartbeat { generation },
        Message::Joined { generation, last } => WireMessage::Joined { generation, last },
        Message::Handover { generation, last } => WireMessage::Handover { generation, last },
        Message::Retain { generation } => WireMessage::Retain { generation },
        Message::Network { generation, reachable } => WireMessage::Network { generation, reachable },
        Message::Checkpoint { generation, lsn, number, part } => {
            WireMessage::Checkpoint { generation, lsn, number, part }
        }
        Message::CheckpointAck { generation, parts } => WireMessage::CheckpointAck { generation, parts },
        Message::Goodbye { generation, reason } => {
            let reason = match reason {
                GoodbyeReason::Ended => 0,
                GoodbyeReason::Leaving => 1,
                GoodbyeReason::Diverged => 2,
            };
            WireMessage::Goodbye { generation, reason }
        }
    }
}

/// Converts a wire message to a protocol message. Returns `None` for handshake messages and other messages
/// that the protocol does not handle.
#[must_use]
pub fn from_wire(wire: WireMessage) -> Option<Message> {
    Some(match wire {
        WireMessage::Records { generation, released, records } => Message::Records { generation, released, records },
        WireMessage::Ack(AckV1 { generation, received, executed, icount, time, buffered_bytes }) => {
            Message::Ack { generation, received, executed, icount, time, buffered_bytes }
        }
        WireMessage::Heartbeat { generation } => Message::Heartbeat { generation },
        WireMessage::Joined { generation, last } => Message::Joined { generation, last },
        WireMessage::Handover { generation, last } => Message::Handover { generation, last },
        WireMessage::Retain { generation } => Message::Retain { generation },
        WireMessage::Network { generation, reachable } => Message::Network { generation, reachable },
        WireMessage::Checkpoint { generation, lsn, number, part } => {
            Message::Checkpoint { generation, lsn, number, part }
        }
        WireMessage::CheckpointAck { generation, parts } => Message::CheckpointAck { generation, parts },
        WireMessage::Goodbye { generation, reason } => {
            let reason = match reason {
                0 => GoodbyeReason::Ended,
                1 => GoodbyeReason::Leaving,
                2 => GoodbyeReason::Diverged,
                _ => return None,
            };
            Message::Goodbye { generation, reason }
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;
    use pollux_types::{Generation, Icount, Lsn, VirtTime};

    #[test]
    fn every_message_round_trips() {
        let generation = Generation(2);
        let goodbye = |reason| Message::Goodbye { generation, reason };
        let messages = [
            Message::Records { generation, released: Lsn(1), records: vec![] },
            Message::Ack {
                generation,
                received: Lsn(5),
                executed: Lsn(4),
                icount: Icount(3),
                time: VirtTime(2),
                buffered_bytes: 1,
            },
            Message::Heartbeat { generation },
            Message::Joined { generation, last: Lsn(6) },
            Message::Retain { generation },
            Message::Handover { generation, last: Lsn(7) },
            Message::Checkpoint { generation, lsn: Lsn(8), number: 7, part: pollux_types::CheckpointPart::End },
            Message::CheckpointAck { generation, parts: 9 },
            Message::Network { generation, reachable: true },
            Message::Network { generation, reachable: false },
            goodbye(GoodbyeReason::Ended),
            goodbye(GoodbyeReason::Leaving),
            goodbye(GoodbyeReason::Diverged),
        ];
        for message in messages {
            let mut decoder = pollux_codec::frame::FrameDecoder::default();
            decoder.push(&to_wire(message.clone()).encode());
            assert_eq!(decoder.poll().expect("decode the frame").and_then(from_wire), Some(message));
        }
        assert_eq!(from_wire(WireMessage::Goodbye { generation, reason: 9 }), None);
        assert_eq!(from_wire(WireMessage::Welcome), None);
    }
}
