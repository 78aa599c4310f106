//! The payloads of the messages of an established pair. The frame's header has the generation.

use super::{encode_varint, kind, put, put_records};
use crate::checkpoint;
use crate::frame::{self, Compression};
use crate::varint::{self, Cursor};
use alloc::string::String;
use alloc::vec::Vec;
use core::num::NonZeroU64;
use pollux_types::{Generation, GoodbyeReason, Icount, LinkToken, Lsn, Message, PrimaryIdentity, VirtTime};

/// Appends the frames of `message` to `out`.
pub(super) fn put_message(out: &mut Vec<u8>, message: &Message) {
    let generation = message.generation();
    match message {
        Message::Records { released, records, .. } => put_records(out, generation, *released, records),
        Message::Ack { received, executed, icount, time, buffered_bytes, .. } => {
            let mut payload = Vec::new();
            for number in [received.0, executed.0, icount.0, time.0, *buffered_bytes] {
                varint::put(&mut payload, number);
            }
            put(out, kind::ACK, generation, &payload);
        }
        Message::Heartbeat { .. } => put(out, kind::HEARTBEAT, generation, &[]),
        Message::Joined { last, .. } => put(out, kind::JOINED, generation, &encode_varint(last.0)),
        Message::Handover { last, .. } => put(out, kind::HANDOVER, generation, &encode_varint(last.0)),
        Message::ExchangeRequest { last, other, .. } => {
            let mut payload = encode_varint(last.0);
            put_token(&mut payload, *other);
            put(out, kind::EXCHANGE_REQUEST, generation, &payload);
        }
        Message::ExchangeOffer { successor, counts_other, .. } => {
            let mut payload = Vec::from([u8::from(*counts_other)]);
            put_identity(&mut payload, successor);
            put(out, kind::EXCHANGE_OFFER, generation, &payload);
        }
        Message::Follow { last, link, successor, .. } => {
            let mut payload = encode_varint(last.0);
            put_token(&mut payload, Some(*link));
            put_identity(&mut payload, successor);
            put(out, kind::FOLLOW, generation, &payload);
        }
        Message::Following { .. } => put(out, kind::FOLLOWING, generation, &[]),
        Message::DiskLatency { request_ns, .. } => {
            put(out, kind::DISK_LATENCY, generation, &encode_varint(*request_ns))
        }
        Message::Computing { .. } => put(out, kind::COMPUTING, generation, &[]),
        Message::Retain { .. } => put(out, kind::RETAIN, generation, &[]),
        Message::Network { reachable, .. } => put(out, kind::NETWORK, generation, &[u8::from(*reachable)]),
        Message::Checkpoint { lsn, number, part, .. } => {
            let mut payload = encode_varint(lsn.0);
            varint::put(&mut payload, *number);
            checkpoint::put(&mut payload, part);
            frame::encode(out, kind::CHECKPOINT, generation, &payload, Compression::Lz4);
        }
        Message::CheckpointAck { parts, .. } => put(out, kind::CHECKPOINT_ACK, generation, &encode_varint(*parts)),
        Message::Goodbye { reason, .. } => {
            let reason = match reason {
                GoodbyeReason::Ended => 0,
                GoodbyeReason::Leaving => 1,
                GoodbyeReason::Diverged => 2,
            };
            put(out, kind::GOODBYE, generation, &[reason]);
        }
    }
}

/// Appends a token, or 0 for none.
pub(super) fn put_token(out: &mut Vec<u8>, token: Option<LinkToken>) {
    varint::put(out, token.map_or(0, |token| token.0.get()));
}

pub(super) fn to_token(number: u64) -> Option<LinkToken> {
    NonZeroU64::new(number).map(LinkToken)
}

fn put_identity(out: &mut Vec<u8>, identity: &PrimaryIdentity) {
    varint::put(out, identity.branch.into());
    varint::put_bytes(out, identity.holder.as_bytes());
}

fn decode_identity(cursor: &mut Cursor<'_>) -> Option<PrimaryIdentity> {
    let branch = u32::try_from(cursor.varint()?).ok()?;
    let holder = decode_text(cursor)?;
    Some(PrimaryIdentity { holder, branch })
}

pub(super) fn decode_text(cursor: &mut Cursor<'_>) -> Option<String> {
    str::from_utf8(cursor.bytes()?).ok().map(String::from)
}

fn decode_bool(cursor: &mut Cursor<'_>) -> Option<bool> {
    match cursor.u8()? {
        0 => Some(false),
        1 => Some(true),
        _ => None,
    }
}

/// Decodes any message except Records. Returns `None` for an invalid payload, and for a frame of another kind.
pub(super) fn decode(frame_kind: u8, generation: Generation, cursor: &mut Cursor<'_>) -> Option<Message> {
    Some(match frame_kind {
        kind::ACK => Message::Ack {
            generation,
            received: Lsn(cursor.varint()?),
            executed: Lsn(cursor.varint()?),
            icount: Icount(cursor.varint()?),
            time: VirtTime(cursor.varint()?),
            buffered_bytes: cursor.varint()?,
        },
        kind::HEARTBEAT => Message::Heartbeat { generation },
        kind::JOINED => Message::Joined { generation, last: Lsn(cursor.varint()?) },
        kind::HANDOVER => Message::Handover { generation, last: Lsn(cursor.varint()?) },
        kind::EXCHANGE_REQUEST => {
            Message::ExchangeRequest { generation, last: Lsn(cursor.varint()?), other: to_token(cursor.varint()?) }
        }
        kind::EXCHANGE_OFFER => {
            let counts_other = decode_bool(cursor)?;
            Message::ExchangeOffer { generation, successor: decode_identity(cursor)?, counts_other }
        }
        kind::FOLLOW => Message::Follow {
            generation,
            last: Lsn(cursor.varint()?),
            link: to_token(cursor.varint()?)?,
            successor: decode_identity(cursor)?,
        },
        kind::FOLLOWING => Message::Following { generation },
        kind::DISK_LATENCY => Message::DiskLatency { generation, request_ns: cursor.varint()? },
        kind::COMPUTING => Message::Computing { generation },
        kind::RETAIN => Message::Retain { generation },
        kind::NETWORK => Message::Network { generation, reachable: decode_bool(cursor)? },
        kind::CHECKPOINT => Message::Checkpoint {
            generation,
            lsn: Lsn(cursor.varint()?),
            number: cursor.varint()?,
            part: checkpoint::part(cursor)?,
        },
        kind::CHECKPOINT_ACK => Message::CheckpointAck { generation, parts: cursor.varint()? },
        kind::GOODBYE => {
            let reason = match cursor.u8()? {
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

pub(super) const fn name(message: &Message) -> &'static str {
    match message {
        Message::Records { .. } => "Records",
        Message::Ack { .. } => "Ack",
        Message::Heartbeat { .. } => "Heartbeat",
        Message::Joined { .. } => "Joined",
        Message::Handover { .. } => "Handover",
        Message::ExchangeRequest { .. } => "ExchangeRequest",
        Message::ExchangeOffer { .. } => "ExchangeOffer",
        Message::Follow { .. } => "Follow",
        Message::Following { .. } => "Following",
        Message::DiskLatency { .. } => "DiskLatency",
        Message::Computing { .. } => "Computing",
        Message::Retain { .. } => "Retain",
        Message::Network { .. } => "Network",
        Message::Checkpoint { .. } => "Checkpoint",
        Message::CheckpointAck { .. } => "CheckpointAck",
        Message::Goodbye { .. } => "Goodbye",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn goodbye_has_only_the_known_reasons() {
        let generation = Generation(2);
        for reason in [GoodbyeReason::Ended, GoodbyeReason::Leaving, GoodbyeReason::Diverged] {
            let message = Message::Goodbye { generation, reason };
            let mut bytes = Vec::new();
            put_message(&mut bytes, &message);
            let mut decoder = frame::FrameDecoder::default();
            decoder.push(&bytes);
            assert_eq!(decoder.poll().expect("decode the frame"), Some(super::super::WireMessage::Protocol(message)));
        }
        assert_eq!(decode(kind::GOODBYE, generation, &mut Cursor::new(&[3])), None);
    }
}
