//! The request and response protocol between the host process and the sandboxed guest process.
//!
//! One request is outstanding at a time. The host process does not trust responses: their size is bounded, and the
//! decoder accepts arbitrary bytes. A forged response can only make the machine behave as the guest chooses, which the
//! guest can do anyway.
//!
//! A *step* is one syscall or trap. The step count is the workload's logical clock.

use crate::config::MachineConfig;
use crate::memory_usage::Victim;
use crate::output_hash::Writer;
use crate::watchdog::BusyThread;
use pollux_types::{ClockRate, Digest, Icount, Input, Output, VirtTime};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;

/// Large enough for the largest input of a recording.
const MAX_MESSAGE_BYTES: usize = 256 << 20;
/// Size of the length prefix.
const LENGTH_BYTES: usize = 4;
/// Minimum free buffer space for a read.
const READ_BYTES: usize = 64 << 10;

/// The argument that selects guest process mode. `REEXEC_ARG` follows it after the re-exec without ASLR.
pub(crate) const GUEST_PROCESS_ARG: &str = "guest-process";
const REEXEC_ARG: &str = "again";

/// Runs the guest process and exits, if this process was spawned as one. A program that uses
/// [`crate::NativeMachine`] must call this first in `main`.
pub fn run_if_guest_process() {
    let args: Vec<_> = std::env::args_os().skip(1).take(3).collect();
    match &args[..] {
        [arg] if arg == GUEST_PROCESS_ARG => crate::reexec_without_aslr(&[GUEST_PROCESS_ARG, REEXEC_ARG]),
        [arg, second] if arg == GUEST_PROCESS_ARG && second == REEXEC_ARG => {}
        _ => return,
    }
    let mut channel = dup_as_file(io::stdin()).map(IpcChannel::new);
    let result = channel.as_mut().map_err(|error| io::Error::from(error.kind())).and_then(crate::serve);
    let status = match result {
        Ok(()) => 0,
        // The host process has exited.
        Err(error) if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe) => 0,
        Err(error) => {
            eprintln!("guest process: {error}");
            1
        }
    };
    std::process::exit(status);
}

pub(crate) fn dup_as_file(fd: impl AsFd) -> io::Result<File> {
    Ok(File::from(fd.as_fd().try_clone_to_owned()?))
}

/// A request from the host process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum GuestRequest {
    /// Creates the machine. Standard output is the memory file, which already holds the root image.
    Create {
        config: Box<MachineConfig>,
        /// The encoded CPU, or `None` to derive it from the host and `model`.
        cpu: Option<Vec<u8>>,
        model: crate::CpuModel,
        root_bytes: u64,
    },
    /// Resumes the machine in the memory file on standard output.
    Resume {
        /// The build that saved the machine. See [`GuestResponse::SnapshotStarted`].
        build_id: u64,
        root_bytes: u64,
    },
    /// Applies inputs and runs.
    Run {
        inputs: Vec<Input>,
        until: Icount,
        /// End the copy-on-write snapshot first.
        release_snapshot: bool,
        /// `Some(true)` restarts dirty tracking at the next step, and `Some(false)` stops it.
        track_dirty: Option<bool>,
    },
    /// Applies inputs and starts a copy-on-write snapshot, which lasts until a run releases it.
    BeginSnapshot {
        inputs: Vec<Input>,
    },
    /// Requests the first chunk of the running thread's state (`preemption`). With `force`, even if no other
    /// work waits.
    Preempt {
        force: bool,
        /// The running process is killed at the end, so its private memory is left out.
        kill: bool,
        max_bytes: u64,
    },
    /// Requests the resident size of an address space.
    ResidentSize {
        space: u32,
    },
    /// Applies inputs and asks which process to kill for lack of memory.
    ChooseVictim {
        inputs: Vec<Input>,
    },
    /// Requests the next chunk of that state.
    NextChunk,
    ApplyInputs {
        inputs: Vec<Input>,
    },
    /// Applies inputs and requests a state digest.
    Digest {
        inputs: Vec<Input>,
    },
    /// Requests the unsupported features that the guest has used.
    Unsupported,
    /// Requests the workload's last output.
    RecentOutput,
    /// Enables or disables syscall tracing to standard error.
    Trace(bool),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum RunnerStop {
    Limit,
    Idle(Option<VirtTime>),
    Halted,
}

/// A response from the guest process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum GuestResponse {
    Created {
        cpu: Vec<u8>,
    },
    Rejected {
        reason: String,
    },
    Resumed {
        steps: Icount,
        clock: (Icount, VirtTime, ClockRate),
        is_mid_step: bool,
        console_space: u64,
    },
    /// The snapshot can be read. Only a build with this build ID can resume it.
    SnapshotStarted {
        build_id: u64,
    },
    Ran {
        reason: RunnerStop,
        steps: Icount,
        /// Guest code has run since the last step.
        is_mid_step: bool,
        /// Number of dirty pages, if tracking is on.
        dirty_pages: Option<u64>,
        /// Upper bound on the memory used by the library OS and its files.
        system_bytes: u64,
        /// The running thread, if it delays other work.
        busy_thread: Option<BusyThread>,
        /// `Some` while the guest waits for a measurement of its memory, with the address space to measure.
        memory_request: Option<Option<u32>>,
        outputs: Vec<(Output, Writer)>,
        /// Bytes of input that the console can accept.
        console_space: u64,
    },
    Digest(Digest),
    ResidentSize(u64),
    Victim {
        victim: Option<Victim>,
        /// As in [`GuestResponse::Ran`].
        system_bytes: u64,
    },
    /// An encoded chunk, or `None` if no other work waits or the state is too large.
    PreemptionChunk(Option<serde_bytes::ByteBuf>),
    Done,
    Unsupported(Vec<pollux_libos::UnsupportedFeature>),
    RecentOutput(serde_bytes::ByteBuf),
}

/// One end of the socket, with message framing.
#[derive(Debug)]
pub(crate) struct IpcChannel<S> {
    pub(crate) stream: S,
    /// Received bytes that do not form a complete message yet.
    buffer: Vec<u8>,
    /// Number of valid bytes in `buffer`.
    len: usize,
}

impl<S: Read + Write> IpcChannel<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self { stream, buffer: Vec::new(), len: 0 }
    }

    pub(crate) fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut bytes = postcard::to_extend(message, vec![0; LENGTH_BYTES]).map_err(io::Error::other)?;
        let len = bytes.len() - LENGTH_BYTES;
        if len > MAX_MESSAGE_BYTES {
            return Err(io::Error::other("message too long"));
        }
        bytes[..LENGTH_BYTES].copy_from_slice(&(len as u32).to_le_bytes());
        self.stream.write_all(&bytes)
    }

    /// Receives the next message. After a `WouldBlock` error, the caller may retry.
    pub(crate) fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        loop {
            let buffered = &self.buffer[..self.len];
            if let Some((length, rest)) = buffered.split_first_chunk::<LENGTH_BYTES>() {
                let len = u32::from_le_bytes(*length) as usize;
                if len > MAX_MESSAGE_BYTES {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, "message too long"));
                }
                if let Some(message) = rest.get(..len) {
                    let message = postcard::from_bytes(message)
                        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error));
                    self.buffer.copy_within(LENGTH_BYTES + len..self.len, 0);
                    self.len -= LENGTH_BYTES + len;
                    return message;
                }
            }
            if self.buffer.len() - self.len < READ_BYTES {
                self.buffer.resize((self.len + READ_BYTES).next_power_of_two(), 0);
            }
            match self.stream.read(&mut self.buffer[self.len..]) {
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
    fn messages_round_trip_in_order() {
        let mut channel = IpcChannel::new(Cursor::new(Vec::new()));
        channel.send(&GuestRequest::Unsupported).expect("send to an in-memory buffer");
        channel
            .send(&GuestRequest::Run {
                inputs: Vec::new(),
                until: Icount(7),
                release_snapshot: false,
                track_dirty: None,
            })
            .expect("send to an in-memory buffer");
        channel.stream.set_position(0);
        assert!(matches!(channel.receive(), Ok(GuestRequest::Unsupported)));
        assert!(matches!(channel.receive(), Ok(GuestRequest::Run { until: Icount(7), .. })));
        assert_eq!(
            channel.receive::<GuestRequest>().expect_err("no message is left").kind(),
            io::ErrorKind::UnexpectedEof
        );
    }

    #[test]
    fn random_responses_never_panic() {
        let mut state = 1u64;
        let mut rng = || {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            (state >> 33) as usize
        };
        for _ in 0..20_000 {
            let len = rng() % 64;
            let payload: Vec<u8> = (0..len).map(|_| (rng() % [3, 16, 256][rng() % 3]) as u8).collect();
            crate::fuzz_decoders(&[&(len as u32).to_le_bytes()[..], &payload].concat());
        }
    }

    #[test]
    fn oversized_response_is_rejected() {
        let mut channel = IpcChannel::new(Cursor::new(vec![0xff; 64]));
        assert_eq!(
            channel.receive::<GuestResponse>().expect_err("reject the length").kind(),
            io::ErrorKind::InvalidData
        );
    }
}
