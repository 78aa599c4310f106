//! Wire encoding of the parts in which an incremental checkpoint is sent: disk operations, outputs, machine state and
//! an end marker. A part follows the log sequence number in a Checkpoint frame.
//!
//! See `docs/internals/wire.md` for the layout. The machine state is opaque to this module.

use crate::varint::{self, Cursor};
use alloc::vec::Vec;
use pollux_types::{CheckpointPart, ConsoleId, DiskAction, DiskOp, DiskRange, DiskRequest, Frames, Output};

mod part {
    pub(super) const DISKS: u8 = 0;
    pub(super) const MACHINE: u8 = 1;
    pub(super) const END: u8 = 2;
    pub(super) const OUTPUTS: u8 = 3;
}

mod output {
    pub(super) const PACKET: u8 = 0;
    pub(super) const FRAMES: u8 = 1;
    pub(super) const UART: u8 = 2;
    pub(super) const VIRTIO_CONSOLE: u8 = 3;
    pub(super) const RESET: u8 = 4;
    pub(super) const POWER_OFF: u8 = 5;
}

mod step {
    pub(super) const READ: u8 = 0;
    pub(super) const WRITE: u8 = 1;
    pub(super) const FLUSH: u8 = 2;
    pub(super) const ZERO: u8 = 3;
    pub(super) const UNMAP: u8 = 4;
    pub(super) const UNKNOWN: u8 = 5;
    pub(super) const SUM: u8 = 6;
    pub(super) const READ_CHECKED: u8 = 7;
}

/// Minimum encoded size of a disk action in bytes.
const MIN_ACTION_BYTES: usize = 3;

pub(crate) fn put(out: &mut Vec<u8>, value: &CheckpointPart) {
    match value {
        CheckpointPart::Disks(actions) => {
            out.push(part::DISKS);
            varint::put(out, actions.len() as u64);
            for action in actions.iter() {
                put_action(out, action);
            }
        }
        CheckpointPart::Machine(bytes) => {
            out.push(part::MACHINE);
            out.extend_from_slice(bytes);
        }
        CheckpointPart::Outputs(outputs) => {
            out.push(part::OUTPUTS);
            for output in outputs.iter() {
                put_output(out, output);
            }
        }
        CheckpointPart::End => out.push(part::END),
    }
}

/// Writes a tag, a slot, a number and a byte string. Fields that an output lacks are zero or empty.
fn put_output(out: &mut Vec<u8>, value: &Output) {
    let (tag, slot, number, bytes): (_, _, u32, &[u8]) = match value {
        Output::Packet { slot, frame } => (output::PACKET, *slot, 0, frame),
        Output::Frames { slot, frames } => (output::FRAMES, *slot, 0, frames.as_bytes()),
        Output::Console { console: ConsoleId::Uart, bytes } => (output::UART, 0, 0, bytes),
        Output::Console { console: ConsoleId::Virtio(slot), bytes } => (output::VIRTIO_CONSOLE, *slot, 0, bytes),
        Output::Reset => (output::RESET, 0, 0, &[]),
        Output::PowerOff { status } => (output::POWER_OFF, 0, status.cast_unsigned(), &[]),
        // The machine's state has its pending requests.
        Output::Disk(_) | Output::EntropyWanted { .. } => return,
    };
    out.extend([tag, slot]);
    out.extend(number.to_le_bytes());
    varint::put_bytes(out, bytes);
}

fn output(cursor: &mut Cursor<'_>) -> Option<Output> {
    Some(match (cursor.u8()?, cursor.u8()?, cursor.u32()?, cursor.bytes()?) {
        (output::PACKET, slot, 0, frame) => Output::Packet { slot, frame: frame.into() },
        (output::FRAMES, slot, 0, bytes) => Output::Frames { slot, frames: Frames::from_bytes(bytes.into()) },
        (output::UART, 0, 0, bytes) => Output::Console { console: ConsoleId::Uart, bytes: bytes.into() },
        (output::VIRTIO_CONSOLE, slot, 0, bytes) => {
            Output::Console { console: ConsoleId::Virtio(slot), bytes: bytes.into() }
        }
        (output::RESET, 0, 0, []) => Output::Reset,
        (output::POWER_OFF, 0, status, []) => Output::PowerOff { status: status.cast_signed() },
        _ => return None,
    })
}

fn put_action(out: &mut Vec<u8>, action: &DiskAction) {
    match action {
        DiskAction::Request(DiskRequest { slot, request, op }) => {
            let tag = match op {
                DiskOp::Read { .. } => step::READ,
                DiskOp::ReadChecked { .. } => step::READ_CHECKED,
                DiskOp::Write { .. } => step::WRITE,
                DiskOp::Flush => step::FLUSH,
                DiskOp::Zero { unmap: false, .. } => step::ZERO,
                DiskOp::Zero { unmap: true, .. } => step::UNMAP,
            };
            out.extend([tag, *slot]);
            varint::put(out, *request);
            match op {
                DiskOp::Read { offset, len } => {
                    varint::put(out, *offset);
                    varint::put(out, u64::from(*len));
                }
                DiskOp::Write { offset, data } => {
                    varint::put(out, *offset);
                    varint::put_bytes(out, data);
                }
                DiskOp::ReadChecked { offset, len, checksum } => {
                    varint::put(out, *offset);
                    varint::put(out, u64::from(*len));
                    out.extend(checksum.to_le_bytes());
                }
                DiskOp::Flush => {}
                DiskOp::Zero { offset, len, .. } => {
                    varint::put(out, *offset);
                    varint::put(out, *len);
                }
            }
        }
        DiskAction::FailedWrite { slot, offset, len } => {
            out.extend([step::UNKNOWN, *slot]);
            varint::put(out, *offset);
            varint::put(out, *len);
        }
        DiskAction::Checksum(DiskRange { id, slot, offset, len }) => {
            out.extend([step::SUM, *slot]);
            out.extend(id.to_le_bytes());
            varint::put(out, *offset);
            varint::put(out, *len);
        }
    }
}

/// Decodes the output of [`put`]. Returns `None` if it is malformed.
pub(crate) fn part(cursor: &mut Cursor<'_>) -> Option<CheckpointPart> {
    Some(match cursor.u8()? {
        part::DISKS => {
            let count = cursor.count(MIN_ACTION_BYTES)?;
            CheckpointPart::Disks((0..count).map(|_| step(cursor)).collect::<Option<_>>()?)
        }
        part::MACHINE => CheckpointPart::Machine(cursor.rest().to_vec()),
        part::OUTPUTS => {
            let outputs = core::iter::from_fn(|| (cursor.remaining() > 0).then(|| output(cursor)));
            CheckpointPart::Outputs(outputs.collect::<Option<_>>()?)
        }
        part::END => CheckpointPart::End,
        _ => return None,
    })
}

fn step(cursor: &mut Cursor<'_>) -> Option<DiskAction> {
    let tag = cursor.u8()?;
    let slot = cursor.u8()?;
    let request = match tag {
        step::UNKNOWN => {
            return Some(DiskAction::FailedWrite { slot, offset: cursor.varint()?, len: cursor.varint()? });
        }
        step::SUM => {
            let id = cursor.u64()?;
            return Some(DiskAction::Checksum(DiskRange { id, slot, offset: cursor.varint()?, len: cursor.varint()? }));
        }
        _ => cursor.varint()?,
    };
    let op = match tag {
        step::READ => DiskOp::Read { offset: cursor.varint()?, len: u32::try_from(cursor.varint()?).ok()? },
        step::READ_CHECKED => DiskOp::ReadChecked {
            offset: cursor.varint()?,
            len: u32::try_from(cursor.varint()?).ok()?,
            checksum: cursor.u64()?,
        },
        step::WRITE => DiskOp::Write { offset: cursor.varint()?, data: cursor.bytes()?.to_vec() },
        step::FLUSH => DiskOp::Flush,
        step::ZERO | step::UNMAP => {
            DiskOp::Zero { offset: cursor.varint()?, len: cursor.varint()?, unmap: tag == step::UNMAP }
        }
        _ => return None,
    };
    Some(DiskAction::Request(DiskRequest { slot, request, op }))
}
