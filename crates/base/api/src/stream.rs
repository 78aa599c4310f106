//! Carries bytes of unknown length in a session, as consecutive [`FilePart`]s.
//!
//! Invariant: the reader sees the end of the bytes only if the writer has finished. A writer that fails, or whose
//! connection is lost, causes an error. The content need not show that: a tar archive can end after any entry.

use crate::{Error, ErrorCode, FilePart, wire};
use std::io::{self, Cursor, Read, Write};

/// The size in bytes at which a chunk is sent.
const CHUNK_BYTES: usize = 1 << 20;

/// The sending end. Dropping it without [`ChunkWriter::finish`] leaves the transfer incomplete.
#[derive(Debug)]
pub struct ChunkWriter<W> {
    to: W,
    unsent: Vec<u8>,
    sent_bytes: u64,
}

impl<W: Write> ChunkWriter<W> {
    /// Sends the messages to `to`.
    pub fn new(to: W) -> Self {
        Self { to, unsent: Vec::new(), sent_bytes: 0 }
    }

    /// Tells the reader that it has all bytes.
    ///
    /// Fails if the remaining bytes or the end marker cannot be written.
    pub fn finish(mut self) -> io::Result<()> {
        self.flush()?;
        wire::send(self.to, &FilePart::End { bytes: self.sent_bytes }, &[])
    }
}

impl<W: Write> Write for ChunkWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsent.len() == CHUNK_BYTES {
            self.flush()?;
        }
        let count = bytes.len().min(CHUNK_BYTES - self.unsent.len());
        self.unsent.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        wire::send(&mut self.to, &FilePart::Chunk { offset: self.sent_bytes }, &self.unsent)?;
        self.sent_bytes += self.unsent.len() as u64;
        self.unsent.clear();
        Ok(())
    }
}

/// The receiving end.
#[derive(Debug)]
pub struct ChunkReader<F> {
    next: F,
    chunk: Cursor<Vec<u8>>,
    received_bytes: u64,
    is_complete: bool,
}

impl<F: FnMut() -> Result<(FilePart, Vec<u8>), Error>> ChunkReader<F> {
    /// Reads the messages that `next` returns.
    pub fn new(next: F) -> Self {
        Self { next, chunk: Cursor::default(), received_bytes: 0, is_complete: false }
    }

    /// Discards the remaining bytes. Fails unless the writer has finished.
    pub fn finish(mut self) -> io::Result<()> {
        io::copy(&mut self, &mut io::sink())?;
        Ok(())
    }

    fn receive(&mut self) -> Result<(), Error> {
        match (self.next)()? {
            (FilePart::Chunk { offset }, chunk) if offset == self.received_bytes => {
                self.received_bytes += chunk.len() as u64;
                self.chunk = Cursor::new(chunk);
            }
            (FilePart::End { bytes }, _) if bytes == self.received_bytes => self.is_complete = true,
            (part, _) => {
                let message = format!("cannot use {part:?} after {} bytes", self.received_bytes);
                return Err(Error::new(ErrorCode::Failed, message));
            }
        }
        Ok(())
    }
}

impl<F: FnMut() -> Result<(FilePart, Vec<u8>), Error>> Read for ChunkReader<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !self.is_complete && self.chunk.position() == self.chunk.get_ref().len() as u64 {
            self.receive().map_err(io::Error::other)?;
        }
        self.chunk.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(mut messages: &[u8]) -> io::Result<Vec<u8>> {
        let mut reader = ChunkReader::new(|| wire::receive(&mut messages).map_err(|error| Error::without_hint(&error)));
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    #[test]
    fn bytes_end_only_if_the_writer_has_finished() {
        let bytes = Vec::from_iter((0..2 * CHUNK_BYTES + 5).map(|index| (index % 251) as u8));
        for is_finished in [true, false] {
            let mut messages = Vec::new();
            let mut writer = ChunkWriter::new(&mut messages);
            writer.write_all(&bytes).unwrap();
            writer.flush().unwrap();
            if is_finished {
                writer.finish().unwrap();
            }
            assert_eq!(read_all(&messages).is_ok_and(|received| received == bytes), is_finished);
            assert_eq!(read_all(&messages).is_ok(), is_finished);
        }
    }
}
