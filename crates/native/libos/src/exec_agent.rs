//! The exec agent: starts programs in a running workload (`pollux exec`), serves its console log (`pollux logs`) and
//! copies its files (`pollux cp`).
//!
//! The agent uses a dedicated console, [`AGENT_CONSOLE`]. Requests are logged and replayed like any other input, so
//! every replica processes them identically. Responses are console output. Each client has a session with a unique ID.
//!
//! A session has at most [`OUTPUT_WINDOW`] unacknowledged output bytes. Malformed requests are dropped. The number of
//! sessions and their buffers are bounded. The host is responsible for access control.

use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::{ConsoleId, Output};
use pollux_view::OutputRecord;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The console that carries agent messages.
pub const AGENT_CONSOLE: ConsoleId = ConsoleId::Virtio(9);
/// Bytes that the agent accepts in one input. That is all that a replica queues, so a failover cuts no message short.
pub const AGENT_INPUT_BYTES: usize = 8 << 20;
/// Maximum unacknowledged output per session, in bytes.
pub const OUTPUT_WINDOW: u64 = 256 << 10;
/// Maximum unacknowledged standard input per session, in bytes.
pub const INPUT_WINDOW: usize = 64 << 10;
/// Maximum output bytes per response.
pub const OUTPUT_CHUNK_BYTES: u64 = 16 << 10;
/// Maximum message size, which also limits the command line.
pub const MAX_MESSAGE_BYTES: usize = 32 << 10;

/// A program to start.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ExecSpec {
    /// The program and its arguments.
    pub args: Vec<Vec<u8>>,
    /// `NAME=value` entries added to the environment of the initial process.
    pub env: Vec<Vec<u8>>,
    /// Working directory. If empty, that of the initial process.
    pub directory: Vec<u8>,
    /// `USER[:GROUP]`. If empty, that of the initial process.
    pub user: Vec<u8>,
    /// The index of the container.
    pub container: usize,
    /// The size of a new pseudo-terminal that takes the place of the pipes, and controls the program's session.
    pub terminal: Option<TerminalSize>,
    /// Reports status 0 as soon as the program is loaded, and discards its output.
    pub is_detached: bool,
}

/// The size of a terminal in characters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TerminalSize {
    /// The height.
    pub rows: u16,
    /// The width.
    pub columns: u16,
}

/// A request from a client to the agent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AgentRequest {
    /// Starts a program with its standard streams attached to the session.
    Exec(ExecSpec),
    /// Data for the program's standard input.
    Input(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Closes the program's standard input.
    CloseStdin,
    /// Acknowledges this many output bytes. A record of the log counts as its [`OutputRecord::encoded_bytes`].
    Ack(u64),
    /// Sends a signal to the session's program.
    Signal(u32),
    /// The client has disconnected.
    Detach,
    /// Requests the log. Returns [`AgentResponse::LogStart`] and then [`AgentResponse::Log`].
    Log {
        /// Keep streaming new output until the machine exits.
        follow: bool,
        /// The index of a container with a name. Otherwise, the log has the lines of all containers.
        container: Option<usize>,
    },
    /// Requests the list of unsupported features that the guest has used.
    Unsupported,
    /// Signals end of input on a console that is not a terminal.
    CloseConsoleInput,
    /// Changes the size of the session's terminal.
    Resize(TerminalSize),
    /// Like `Exec`, but the process serves [`crate::file_transfer`] instead of running a program.
    TransferFiles(ExecSpec),
    /// The clients of all sessions have disconnected, because they belonged to another primary.
    DetachAll,
    /// Starts or stops a container, or reports its health. It has no response.
    Container {
        /// The index of the container.
        container: usize,
        /// What to do.
        action: crate::container::ContainerAction,
        /// How long its first process may take to exit.
        timeout_ns: u64,
    },
    /// Sends a signal to the first process of a container.
    SignalContainer {
        /// The index of the container.
        container: usize,
        /// The number of the signal.
        signal: u32,
    },
    /// Stops all containers, each after those that depend on it.
    Shutdown {
        /// When the host will stop the machine by force.
        timeout_ns: u64,
    },
}

/// A response from the agent to a client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AgentResponse {
    /// Output of the program.
    Output {
        /// Whether the data comes from standard error.
        is_stderr: bool,
        /// Output data.
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    },
    /// Acknowledges this many input bytes.
    Ack(u64),
    /// Ends the session with the exit code, or 128 plus the number of the fatal signal.
    Exited(i32),
    /// The request failed for this reason.
    Rejected(String),
    /// The unsupported features that the guest has used.
    Unsupported(Vec<crate::UnsupportedFeature>),
    /// The first response of the log.
    LogStart {
        /// The offset after the output so far.
        end: u64,
    },
    /// The next parts of the log.
    Log(Vec<OutputRecord>),
}

/// Returns the console output that carries a response.
#[cfg_attr(not(target_arch = "x86_64"), allow(dead_code, reason = "only the kernel responds"))]
pub(crate) fn response_output(session: u64, response: &AgentResponse) -> Output {
    Output::Console { console: AGENT_CONSOLE, bytes: encode_message(session, response) }
}

/// Encodes a length-prefixed message for a session.
#[must_use]
pub fn encode_message(session: u64, payload: &impl Serialize) -> Vec<u8> {
    let mut bytes = postcard::to_extend(&(session, payload), Vec::from([0; 4])).unwrap_or_default();
    let len = bytes.len().saturating_sub(4) as u32;
    if let Some(length) = bytes.first_chunk_mut::<4>() {
        *length = len.to_le_bytes();
    }
    bytes
}

/// Splits a byte stream into messages.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MessageDecoder {
    #[serde(with = "serde_bytes")]
    bytes: Vec<u8>,
}

impl MessageDecoder {
    /// Appends received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the next complete message and its session ID, skipping malformed messages.
    pub fn next_message<T: DeserializeOwned>(&mut self) -> Option<(u64, T)> {
        loop {
            let (length, rest) = self.bytes.split_first_chunk::<4>()?;
            let len = u32::from_le_bytes(*length) as usize;
            if len > MAX_MESSAGE_BYTES {
                self.bytes.clear();
                return None;
            }
            let message = postcard::from_bytes(rest.get(..len)?).ok();
            self.bytes.drain(..4 + len);
            if message.is_some() {
                return message;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoder_reassembles_messages_and_skips_invalid_ones() {
        let requests = [AgentRequest::Unsupported, AgentRequest::Input(Vec::from(*b"abc")), AgentRequest::Ack(7)];
        let mut stream: Vec<u8> = requests.iter().flat_map(|request| encode_message(5, request)).collect();
        stream.splice(..0, [2, 0, 0, 0, 0xff, 0xff]);
        let mut messages = MessageDecoder::default();
        let mut found = Vec::new();
        for byte in stream {
            messages.push(&[byte]);
            found.extend(messages.next_message::<AgentRequest>());
        }
        assert_eq!(found, requests.map(|request| (5, request)));
        messages.push(&[0xff; 64]);
        assert_eq!(messages.next_message::<AgentRequest>(), None);
        assert!(messages.bytes.is_empty(), "an oversized length must discard the buffer");
    }
}
