//! What a program and its hosts say through the port for Orbit's tasks: lines of words, numbers in decimal, bytes in hex.
//!
//! Invariant: [`COPY`] and [`LOST`] are in no line, so they are understood wherever they fall, also in the midst of one.
//!
//! Layout: `docs/orbit.md`, "The port". Not here: who runs a task (`pollux-host`), and how (`pollux-replay`).

use alloc::format;
use alloc::vec::Vec;

/// Tells a machine that it is the copy: the one thing in which the two differ.
pub const COPY: u8 = b'!';
/// Tells the VM that the calls which it has made so far will not be answered.
pub const LOST: u8 = b'~';
/// The longest line of a guest's; a longer one is dropped.
const LINE_BYTES_MAX: usize = 16 << 10;
/// Bytes that a task may send back.
pub const RESULT_BYTES_MAX: usize = 64 << 20;

/// What a task may take.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Instructions of the whole copy.
    pub steps: u64,
    /// Pages of 4 KiB that it writes, of memory and disks together.
    pub pages: u64,
    /// Milliseconds of the host's, from the call on.
    pub ms: u64,
}

/// A line of the guest's. The last three are a copy's.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Said {
    /// A program has opened the port: calls of the one before are for nobody.
    Open,
    /// Copy the machine here.
    Call {
        /// The guest's number for it.
        id: u64,
        /// Calls of one orbit run one after the other.
        orbit: u64,
        /// What it may take.
        limits: Limits,
    },
    /// Forget this call.
    Cancel(u64),
    /// Send the next part of its result.
    Fetch(u64),
    /// More of the result.
    Data(Vec<u8>),
    /// The task has returned this.
    Returned(u64),
    /// It has ended otherwise, with this status of `wait`.
    Crashed(u64),
}

/// How a call has ended. The numbers are those of `enum orbit_status` in the guests' library.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ending {
    /// The task has returned.
    Returned = 0,
    /// It has crashed, or its machine has ended.
    Crashed = 1,
    /// It has taken all its instructions.
    Steps = 2,
    /// It has written, or sent, too much.
    Pages = 3,
    /// Its time is over.
    Time = 4,
    /// The host can make no copy, or no more of them.
    Refused = 5,
    /// The copy's process is gone.
    Lost = 6,
}

/// What has come of a call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outcome {
    /// How it has ended.
    pub ending: Ending,
    /// What the task has returned, or its status.
    pub value: u64,
    /// What it has sent.
    pub data: Vec<u8>,
}

impl From<Ending> for Outcome {
    fn from(ending: Ending) -> Self {
        Self { ending, value: 0, data: Vec::new() }
    }
}

impl Outcome {
    /// Bytes before the data.
    pub const HEAD_BYTES: usize = 17;

    /// As a copy's process tells it: ending (u8), value and length (u64), data.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let len = self.data.len() as u64;
        [&[self.ending as u8][..], &self.value.to_le_bytes(), &len.to_le_bytes(), &self.data].concat()
    }

    /// `None`: it is not whole.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        use Ending::{Crashed, Lost, Pages, Refused, Returned, Steps, Time};
        let mut cursor = crate::varint::Cursor::new(bytes);
        let ending =
            *[Returned, Crashed, Steps, Pages, Time, Refused, Lost].get(usize::from(cursor.u8()?))?;
        let (value, len, data) = (cursor.u64()?, cursor.u64()?, cursor.rest());
        (data.len() as u64 == len).then(|| Self { ending, value, data: data.to_vec() })
    }

    /// The line that tells the guest; the data follows in [`part`]s.
    #[must_use]
    pub fn line(&self, id: u64) -> Vec<u8> {
        format!("done {id} {} {} {}\n", self.ending as u8, self.value, self.data.len()).into_bytes()
    }
}

/// The line with the next bytes of a result.
#[must_use]
pub fn part(id: u64, data: &[u8]) -> Vec<u8> {
    let digits = data.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    let mut line = format!("part {id} ").into_bytes();
    line.extend(digits.map(|digit| b"0123456789abcdef"[usize::from(digit)]));
    line.push(b'\n');
    line
}

fn bytes_of(hex: &str) -> Option<Vec<u8>> {
    let (pairs, []) = hex.as_bytes().as_chunks::<2>() else { return None };
    let digit = |digit: u8| char::from(digit).to_digit(16);
    pairs.iter().map(|[high, low]| Some((digit(*high)? << 4 | digit(*low)?) as u8)).collect()
}

fn parse(line: &[u8]) -> Option<Said> {
    let mut words = str::from_utf8(line).ok()?.split(' ');
    let verb = words.next()?;
    let mut number = || words.next()?.parse::<u64>().ok();
    let said = match verb {
        "open" => Said::Open,
        "call" => Said::Call {
            id: number()?,
            orbit: number()?,
            limits: Limits { steps: number()?, pages: number()?, ms: number()? },
        },
        "cancel" => Said::Cancel(number()?),
        "fetch" => Said::Fetch(number()?),
        "returned" => Said::Returned(number()?),
        "crashed" => Said::Crashed(number()?),
        "data" => Said::Data(bytes_of(words.next()?)?),
        _ => return None,
    };
    words.next().is_none().then_some(said)
}

/// Makes lines of bytes that come in any pieces.
#[derive(Debug, Default)]
pub struct Reader {
    line: Vec<u8>,
}

impl Reader {
    /// Takes bytes, and tells `hear` of each line that they end and that means something.
    pub fn push(&mut self, bytes: &[u8], mut hear: impl FnMut(Said)) {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            let room = LINE_BYTES_MAX - self.line.len();
            self.line.extend(&piece[..piece.len().min(room)]);
            if piece.ends_with(b"\n") {
                // One that was too long has lost its end.
                self.line.strip_suffix(b"\n").and_then(parse).into_iter().for_each(&mut hear);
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
    fn lines_are_read_in_any_pieces_and_nonsense_costs_no_more_than_its_own_line() {
        let long = "00".repeat(LINE_BYTES_MAX);
        let text = format!(
            "open\ncall 1 2 3 4 5\ncall 1\ndata 0\ndata {long}\nfetch 1 2\n\u{e4}\ndata 00fF\ncancel 7"
        );
        for size in [1, 7, text.len()] {
            let (mut reader, mut heard) = (Reader::default(), Vec::new());
            text.as_bytes().chunks(size).for_each(|piece| reader.push(piece, |said| heard.push(said)));
            let call = Said::Call { id: 1, orbit: 2, limits: Limits { steps: 3, pages: 4, ms: 5 } };
            assert_eq!(heard, [Said::Open, call, Said::Data(vec![0, 255])]);
        }
    }

    #[test]
    fn an_outcome_is_taken_whole_or_not_at_all() {
        let outcome = Outcome { ending: Ending::Crashed, value: 11, data: vec![COPY, LOST] };
        let bytes = outcome.encode();
        assert_eq!(bytes.len(), Outcome::HEAD_BYTES + 2);
        assert!((0..bytes.len()).all(|len| Outcome::decode(&bytes[..len]).is_none()));
        assert_eq!([outcome.line(9), part(9, &outcome.data)].concat(), b"done 9 1 11 2\npart 9 217e\n");
        assert_eq!(Outcome::decode(&bytes), Some(outcome));
    }
}
