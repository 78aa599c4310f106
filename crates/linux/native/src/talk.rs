//! What the node and the guest's process say to each other, and how it goes over the socket between them.
//!
//! The node asks, the guest's process answers, one at a time. Invariant: the node takes nothing of an answer on trust. It is
//! bounded, and read by a decoder that any bytes can be given to; all that follows from a false one is a machine that says
//! and does what its guest likes, which it does anyway.

use crate::config::MachineConfig;
use crate::watchdog::Computing;
use pollux_types::{ClockRate, Digest, Icount, Input, Output, VirtTime};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;

/// The longest message: a recording's largest input, and then some.
const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// Bytes before each message: its length.
const LENGTH_BYTES: usize = 4;
/// Room that is read into at once.
const READ_BYTES: usize = 64 << 10;

/// The word that the node starts a guest's process with, and the one that this process then starts itself over with.
pub(crate) const WORD: &str = "guest-process";
const AGAIN: &str = "again";

/// To be called before all else by a program that uses [`crate::NativeMachine`]: if it was started to be a guest's process,
/// it is that, and nothing more.
pub fn serve_if_asked() {
    let words: Vec<_> = std::env::args_os().skip(1).take(3).collect();
    match &words[..] {
        [word] if word == WORD => crate::start_over(&[WORD, AGAIN]),
        [word, again] if word == WORD && again == AGAIN => {}
        _ => return,
    }
    let mut link = owned(io::stdin()).map(Link::new);
    let served = link.as_mut().map_err(|error| io::Error::from(error.kind())).and_then(crate::serve);
    let status = match served {
        Ok(()) => 0,
        // The node has gone.
        Err(error) if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe) => 0,
        Err(error) => {
            eprintln!("the guest's process: {error}");
            1
        }
    };
    std::process::exit(status);
}

/// A standard descriptor as a file of its own.
pub(crate) fn owned(fd: impl AsFd) -> io::Result<File> {
    Ok(File::from(fd.as_fd().try_clone_to_owned()?))
}

/// What the node asks.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Ask {
    /// Make the machine. Its memory (`file`) is this process's standard output, with the root image in it.
    Begin {
        sheet: Box<MachineConfig>,
        /// The CPU that its programs know, as the guest's process has written it down; at first the host's as `model`.
        cpu: Option<Vec<u8>>,
        model: crate::CpuModel,
        root_bytes: u64,
    },
    /// Go on with the machine whose memory this process's standard output is.
    Resume {
        /// The program that it comes from: see [`Answer::Frozen`].
        identity: u64,
        root_bytes: u64,
    },
    /// Take these in, here and now, and run.
    Run {
        inputs: Vec<Input>,
        until: Icount,
        /// The image is not needed any more.
        thaws: bool,
        /// Note from the next step on what changes, or no more.
        notes: Option<bool>,
    },
    /// Take these in. Then keep what memory is, whatever it becomes, until a run thaws it.
    Freeze { inputs: Vec<Input> },
    /// Say what whoever computes has come to: see `slice`. `rests`: also if nobody waits for that.
    Slice { rests: bool, bytes_max: u64 },
    /// Say the next piece of that.
    Piece,
    /// Take these in.
    Take { inputs: Vec<Input> },
    /// Take these in, and say what the state comes to.
    Digest { inputs: Vec<Input> },
    /// Say what programs have asked for that is not there.
    Missing,
    /// Write system calls down on the standard error, or no more.
    Trace(bool),
}

/// Why a run has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Stopped {
    Until,
    Idle(Option<VirtTime>),
    Halted,
}

/// What the guest's process answers.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Answer {
    Began {
        cpu: Vec<u8>,
    },
    Refused {
        why: String,
    },
    Resumed {
        steps: Icount,
        clock: (Icount, VirtTime, ClockRate),
        is_amid: bool,
        room: u64,
    },
    /// The image can be read, by a machine of the program that has this number.
    Frozen {
        identity: u64,
    },
    Ran {
        why: Stopped,
        steps: Icount,
        /// Guest code has run since the last step.
        is_amid: bool,
        /// How many pages have changed since that began to be noted, if it is.
        noted: Option<u64>,
        /// What the library OS and its files take of the machine's memory, at most.
        system_bytes: u64,
        /// Whoever ran it, if others wait for a step.
        computing: Option<Computing>,
        outputs: Vec<Output>,
        /// Bytes that the console would take.
        room: u64,
    },
    Digest(Digest),
    /// A piece as it enters. `None`: nobody keeps others waiting, or too much has changed.
    Slice(Option<serde_bytes::ByteBuf>),
    Done,
    Missing(Vec<pollux_libos::Missing>),
}

/// One end of the socket.
#[derive(Debug)]
pub(crate) struct Link<S> {
    pub(crate) stream: S,
    /// What has been read and is no whole message yet.
    read: Vec<u8>,
    /// How much of it there is.
    len: usize,
}

impl<S: Read + Write> Link<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self { stream, read: Vec::new(), len: 0 }
    }

    pub(crate) fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut bytes = postcard::to_extend(message, vec![0; LENGTH_BYTES]).map_err(io::Error::other)?;
        let len = bytes.len() - LENGTH_BYTES;
        if len > MESSAGE_BYTES_MAX {
            return Err(io::Error::other("the message is too long"));
        }
        bytes[..LENGTH_BYTES].copy_from_slice(&(len as u32).to_le_bytes());
        self.stream.write_all(&bytes)
    }

    /// The next message. An error that says "would block" is no end: ask again.
    pub(crate) fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        loop {
            let there = &self.read[..self.len];
            if let Some((length, rest)) = there.split_first_chunk::<LENGTH_BYTES>() {
                let len = u32::from_le_bytes(*length) as usize;
                if len > MESSAGE_BYTES_MAX {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, "the message is too long"));
                }
                if let Some(message) = rest.get(..len) {
                    let message = postcard::from_bytes(message)
                        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error));
                    self.read.copy_within(LENGTH_BYTES + len..self.len, 0);
                    self.len -= LENGTH_BYTES + len;
                    return message;
                }
            }
            if self.read.len() - self.len < READ_BYTES {
                self.read.resize((self.len + READ_BYTES).next_power_of_two(), 0);
            }
            match self.stream.read(&mut self.read[self.len..]) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(read) => self.len += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Cursor;

    #[test]
    fn messages_come_out_one_by_one_however_they_went_in() {
        let mut link = Link::new(Cursor::new(Vec::new()));
        link.send(&Ask::Missing).expect("memory takes it");
        link.send(&Ask::Run { inputs: Vec::new(), until: Icount(7), thaws: false, notes: None })
            .expect("memory takes it");
        link.stream.set_position(0);
        assert!(matches!(link.receive(), Ok(Ask::Missing)));
        assert!(matches!(link.receive(), Ok(Ask::Run { until: Icount(7), .. })));
        assert_eq!(link.receive::<Ask>().expect_err("that was all").kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn no_bytes_make_the_node_panic() {
        let mut state = 1u64;
        let mut draw = || {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            (state >> 33) as usize
        };
        for _ in 0..20_000 {
            let len = draw() % 64;
            let said: Vec<u8> = (0..len).map(|_| (draw() % [3, 16, 256][draw() % 3]) as u8).collect();
            crate::read_anything(&[&(len as u32).to_le_bytes()[..], &said].concat());
        }
    }

    #[test]
    fn no_answer_is_believed_to_be_longer_than_there_is_room() {
        let mut link = Link::new(Cursor::new(vec![0xff; 64]));
        assert_eq!(link.receive::<Answer>().expect_err("nonsense").kind(), io::ErrorKind::InvalidData);
    }
}
