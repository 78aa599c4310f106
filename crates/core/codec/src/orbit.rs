//! The line protocol of Orbit, which lets a guest program run a function (a *task*) in a forked copy of its whole
//! machine. The host schedules tasks, and `pollux-replay` runs them.
//!
//! The guest and its hosts exchange lines on a dedicated virtio port. Fields are separated by spaces, numbers are
//! decimal and data is hex.
//!
//! Invariant: [`COPY`] and [`LOST`] never occur in a line, so they are recognised anywhere, even in the middle of a
//! line.

use alloc::format;
use alloc::vec::Vec;

/// Tells a machine that it is the copy. This byte is the only difference between the copy and the original.
pub const COPY: u8 = b'!';
/// Tells the VM that its outstanding calls will get no response.
pub const LOST: u8 = b'~';
/// Maximum length of a guest line in bytes. Longer lines are dropped.
const MAX_LINE_BYTES: usize = 16 << 10;
/// Maximum size of a task's result in bytes.
pub const MAX_RESULT_BYTES: usize = 64 << 20;

/// Resource limits of a task.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TaskLimits {
    /// Instructions executed by the entire copy.
    pub steps: u64,
    /// 4 KiB pages written, to memory and disks combined.
    pub pages: u64,
    /// Host time since the call, in milliseconds.
    pub timeout_ms: u64,
}

/// A line from the guest. Only a copy sends `Data`, `Returned` and `Crashed`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum GuestMessage {
    /// A program opened the port. Calls from the previous program are obsolete.
    Open,
    /// Copy the machine at this point to run a task.
    Call {
        /// Call ID, chosen by the guest.
        id: u64,
        /// ID of the registered task function. Calls to the same function run sequentially.
        orbit: u64,
        limits: TaskLimits,
    },
    /// Cancel the call with this ID.
    Cancel(u64),
    /// Send the next part of the result of the call with this ID.
    Fetch(u64),
    /// The next chunk of the result.
    Data(Vec<u8>),
    /// The task returned this value.
    Returned(u64),
    /// The task terminated abnormally with this `wait` status.
    Crashed(u64),
}

/// How a task ended. The values match `enum orbit_status` in the guest library.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TaskStatus {
    /// The task returned.
    Returned = 0,
    /// The task crashed, or its machine stopped.
    Crashed = 1,
    /// The task reached its instruction limit.
    StepLimit = 2,
    /// The task wrote or sent too much data.
    PageLimit = 3,
    /// The task reached its time limit.
    Timeout = 4,
    /// The host cannot create a copy, or has reached its limit of copies.
    Refused = 5,
    /// The process that ran the copy has died.
    Lost = 6,
}

/// The result of a task.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TaskOutcome {
    pub status: TaskStatus,
    /// The return value, or the `wait` status after a crash.
    pub value: u64,
    /// The data that the task sent.
    pub data: Vec<u8>,
}

impl From<TaskStatus> for TaskOutcome {
    fn from(status: TaskStatus) -> Self {
        Self { status, value: 0, data: Vec::new() }
    }
}

impl TaskOutcome {
    /// Size of the encoded header in bytes.
    pub const HEADER_BYTES: usize = 17;

    /// Encodes the outcome as the copy's process reports it: status (u8), value (u64), length (u64), data.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let len = self.data.len() as u64;
        [&[self.status as u8][..], &self.value.to_le_bytes(), &len.to_le_bytes(), &self.data].concat()
    }

    /// Decodes an outcome. Returns `None` if it is incomplete or invalid.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        use TaskStatus::{Crashed, Lost, PageLimit, Refused, Returned, StepLimit, Timeout};
        let mut cursor = crate::varint::Cursor::new(bytes);
        let status =
            *[Returned, Crashed, StepLimit, PageLimit, Timeout, Refused, Lost].get(usize::from(cursor.u8()?))?;
        let value = cursor.u64()?;
        let len = cursor.u64()?;
        let data = cursor.rest();
        (data.len() as u64 == len).then(|| Self { status, value, data: data.to_vec() })
    }

    /// Returns the line that reports the outcome to the guest. The data follows in [`part_line`]s.
    #[must_use]
    pub fn done_line(&self, id: u64) -> Vec<u8> {
        format!("done {id} {} {} {}\n", self.status as u8, self.value, self.data.len()).into_bytes()
    }
}

/// Returns the line that carries the next chunk of a result.
#[must_use]
pub fn part_line(id: u64, data: &[u8]) -> Vec<u8> {
    let digits = data.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    let mut line = format!("part {id} ").into_bytes();
    line.extend(digits.map(|digit| b"0123456789abcdef"[usize::from(digit)]));
    line.push(b'\n');
    line
}

fn decode_hex(hex: &str) -> Option<Vec<u8>> {
    let (pairs, []) = hex.as_bytes().as_chunks::<2>() else { return None };
    let digit = |digit: u8| char::from(digit).to_digit(16);
    pairs.iter().map(|[high, low]| Some((digit(*high)? << 4 | digit(*low)?) as u8)).collect()
}

fn parse(line: &[u8]) -> Option<GuestMessage> {
    let mut fields = str::from_utf8(line).ok()?.split(' ');
    let verb = fields.next()?;
    let mut number = || fields.next()?.parse::<u64>().ok();
    let message = match verb {
        "open" => GuestMessage::Open,
        "call" => GuestMessage::Call {
            id: number()?,
            orbit: number()?,
            limits: TaskLimits { steps: number()?, pages: number()?, timeout_ms: number()? },
        },
        "cancel" => GuestMessage::Cancel(number()?),
        "fetch" => GuestMessage::Fetch(number()?),
        "returned" => GuestMessage::Returned(number()?),
        "crashed" => GuestMessage::Crashed(number()?),
        "data" => GuestMessage::Data(decode_hex(fields.next()?)?),
        _ => return None,
    };
    fields.next().is_none().then_some(message)
}

/// Splits a byte stream into guest messages.
#[derive(Debug, Default)]
pub struct LineReader {
    line: Vec<u8>,
}

impl LineReader {
    /// Consumes `bytes` and calls `on_message` for each valid line that they complete.
    pub fn push(&mut self, bytes: &[u8], mut on_message: impl FnMut(GuestMessage)) {
        for chunk in bytes.split_inclusive(|byte| *byte == b'\n') {
            let remaining = MAX_LINE_BYTES - self.line.len();
            self.line.extend(&chunk[..chunk.len().min(remaining)]);
            if chunk.ends_with(b"\n") {
                // An overlong line was truncated and has no newline, so it is dropped.
                if let Some(message) = self.line.strip_suffix(b"\n").and_then(parse) {
                    on_message(message);
                }
                self.line.clear();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;

    #[test]
    fn reader_handles_any_chunking_and_skips_invalid_lines() {
        let long_hex = "00".repeat(MAX_LINE_BYTES);
        let text =
            format!("open\ncall 1 2 3 4 5\ncall 1\ndata 0\ndata {long_hex}\nfetch 1 2\n\u{e4}\ndata 00fF\ncancel 7");
        for size in [1, 7, text.len()] {
            let mut reader = LineReader::default();
            let mut messages = Vec::new();
            for chunk in text.as_bytes().chunks(size) {
                reader.push(chunk, |message| messages.push(message));
            }
            let call = GuestMessage::Call { id: 1, orbit: 2, limits: TaskLimits { steps: 3, pages: 4, timeout_ms: 5 } };
            assert_eq!(messages, [GuestMessage::Open, call, GuestMessage::Data(vec![0, 255])]);
        }
    }

    #[test]
    fn outcome_round_trips_and_truncation_is_rejected() {
        let outcome = TaskOutcome { status: TaskStatus::Crashed, value: 11, data: vec![COPY, LOST] };
        let bytes = outcome.encode();
        assert_eq!(bytes.len(), TaskOutcome::HEADER_BYTES + 2);
        assert!((0..bytes.len()).all(|len| TaskOutcome::decode(&bytes[..len]).is_none()));
        assert_eq!([outcome.done_line(9), part_line(9, &outcome.data)].concat(), b"done 9 1 11 2\npart 9 217e\n");
        assert_eq!(TaskOutcome::decode(&bytes), Some(outcome));
    }
}
