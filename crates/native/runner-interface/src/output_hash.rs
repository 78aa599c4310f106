//! A running hash of all outputs: frames, disk requests and console text.
//!
//! The primary logs the hash before it may release the outputs. A backup compares it with its own, and so never takes
//! over after it has produced other bytes.

use pollux_types::{ConsoleId, DiskOp, Output, OutputHash};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::hash::Hash;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

/// How many outputs a backup can be ahead of the hash that it verifies.
const MAX_UNVERIFIED: usize = 4096;

/// The thread that ran last before an output appeared.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Writer {
    pub thread: u32,
    /// Its name (`comm`), padded with zeros.
    pub name: [u8; 16],
}

/// One output, for the report of a divergence.
#[derive(Clone, Copy, Debug)]
struct Entry {
    hash: OutputHash,
    kind: &'static str,
    bytes: usize,
    writer: Writer,
}

#[derive(Debug, Default)]
pub struct OutputHasher {
    current: OutputHash,
    /// The outputs since the last hash that was logged or verified.
    unverified: VecDeque<Entry>,
}

impl OutputHasher {
    /// Continues from the hash in a snapshot.
    pub fn resume(current: OutputHash) -> Self {
        Self { current, unverified: VecDeque::new() }
    }

    pub fn current(&self) -> OutputHash {
        self.current
    }

    pub fn add(&mut self, output: &Output, writer: Writer) {
        // Each frame counts by itself, because replicas form different batches.
        if let Output::Frames { slot, frames } = output {
            for frame in frames.iter() {
                let header = u64::from(*slot) << 16 | u64::from(frame.segment_bytes.unwrap_or(0));
                self.add_hash(xxh3_64(frame.bytes) ^ header, "a network frame", frame.bytes.len(), writer);
            }
            return;
        }
        let mut hasher = Xxh3::new();
        output.hash(&mut hasher);
        let (kind, bytes) = match output {
            Output::Console { console: ConsoleId::Uart, bytes } => ("console output", bytes.len()),
            Output::Console { bytes, .. } => ("output for `pollux exec`", bytes.len()),
            Output::Disk(request) => match &request.op {
                DiskOp::Write { data, .. } => ("a disk write", data.len()),
                _ => ("a disk request", 0),
            },
            _ => ("the exit status", 0),
        };
        self.add_hash(hasher.digest(), kind, bytes, writer);
    }

    fn add_hash(&mut self, hash: u64, kind: &'static str, bytes: usize, writer: Writer) {
        let both = u128::from(self.current.hash) << 64 | u128::from(hash);
        self.current = OutputHash { count: self.current.count + 1, hash: xxh3_64(&both.to_le_bytes()) };
        if self.unverified.len() == MAX_UNVERIFIED {
            self.unverified.pop_front();
        }
        self.unverified.push_back(Entry { hash: self.current, kind, bytes, writer });
    }

    /// Returns the hash if there were outputs since the last call.
    pub fn take(&mut self) -> Option<OutputHash> {
        self.unverified.drain(..).next_back().map(|entry| entry.hash)
    }

    /// Compares the primary's hash with the local one after the same number of outputs. The error describes the outputs
    /// since the last match.
    pub fn verify(&mut self, expected: OutputHash) -> Result<(), String> {
        if self.current.count < expected.count {
            return Err(format!(
                "the primary has produced {} outputs, and this replica {}",
                expected.count, self.current.count
            ));
        }
        let covered = self.unverified.iter().take_while(|entry| entry.hash.count <= expected.count).count();
        let last = self.unverified.drain(..covered).next_back();
        match last {
            Some(entry) if entry.hash == expected => Ok(()),
            // A snapshot contained these outputs.
            None if self.current == expected => Ok(()),
            None => Err(format!(
                "this replica has produced {} outputs, and the primary {}",
                self.current.count, expected.count
            )),
            Some(Entry { kind, bytes, writer, .. }) => {
                let name = writer.name.split(|&byte| byte == 0).next().unwrap_or_default().escape_ascii();
                let earlier =
                    if covered > 1 { format!(", or one of the {} before it,", covered - 1) } else { String::new() };
                Err(format!(
                    "output {} ({kind} of {bytes} bytes, after thread {} `{name}` ran){earlier} differs from the primary's",
                    expected.count, writer.thread
                ))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hasher_of(texts: &[&str]) -> OutputHasher {
        let mut hasher = OutputHasher::default();
        for text in texts {
            hasher
                .add(&Output::Console { console: ConsoleId::Uart, bytes: text.as_bytes().to_vec() }, Writer::default());
        }
        hasher
    }

    #[test]
    fn hash_depends_on_the_frames_and_not_on_their_batches() {
        let hash_of = |batches: &[&[&str]]| {
            let mut hasher = OutputHasher::default();
            for batch in batches {
                let mut frames = pollux_types::Frames::default();
                for text in *batch {
                    frames.push(text.as_bytes(), None);
                }
                hasher.add(&Output::Frames { slot: 0, frames }, Writer::default());
            }
            hasher.current()
        };
        assert_eq!(hash_of(&[&["a", "b"], &["c"]]), hash_of(&[&["a"], &["b", "c"]]));
        assert_ne!(hash_of(&[&["a", "b"]]), hash_of(&[&["b", "a"]]));
        assert_ne!(hash_of(&[&["a", "bc"]]), hash_of(&[&["ab", "c"]]));
    }

    #[test]
    fn backup_may_be_ahead_but_not_behind_or_different() {
        let mut primary = hasher_of(&["a", "b"]);
        let hash = primary.take().expect("there are new outputs");
        assert_eq!(primary.take(), None);
        assert_eq!(hasher_of(&["a", "b"]).verify(hash), Ok(()));
        assert_eq!(hasher_of(&["a", "b", "c"]).verify(hash), Ok(()));
        assert_eq!(OutputHasher::resume(hash).verify(hash), Ok(()));
        for texts in [&["a"][..], &["x", "b"], &["b", "a"]] {
            assert!(hasher_of(texts).verify(hash).is_err(), "{texts:?}");
        }
    }
}
