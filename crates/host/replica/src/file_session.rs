//! The client of [`pollux_libos::file_transfer`].

use anyhow::{Result, anyhow, bail, ensure};
use pollux_api::{
    Connection, ExecEvent, ExecRequest, MAX_STDIN_BYTES, ReplicaRequest, STDIN_WINDOW, StreamRequest, WorkloadClient,
};
use pollux_libos::exec_agent::{MessageDecoder, encode_message};
use pollux_libos::file_transfer::{FileEntry, FileRequest, FileResponse};
use std::io::{self, Write};

/// Reads and writes the files of a running native workload.
pub struct FileSession {
    connection: Connection,
    /// Encoded requests that do not fill a message yet.
    unsent: Vec<u8>,
    /// The bytes that may be sent before the guest has read more.
    window: usize,
    responses: MessageDecoder,
}

fn failure(path: &[u8], errno: u16) -> anyhow::Error {
    // The guest chooses the path, and a terminal may show it.
    let path = String::from_utf8_lossy(path).replace(char::is_control, "?");
    anyhow!(io::Error::from_raw_os_error(errno.into())).context(path)
}

/// Returns the error that a response reports, or else one for its being out of place.
pub fn unexpected(response: FileResponse) -> anyhow::Error {
    match response {
        FileResponse::Failed { path, errno } => failure(&path, errno),
        _ => anyhow!("the guest has sent an unexpected response"),
    }
}

impl FileSession {
    /// Starts a session in a container of the workload, in which `user`, as `USER[:GROUP]`, reads and writes the files.
    /// The session has no timeout. Fails if the guest does not run.
    pub fn open(workload: &WorkloadClient, container: Option<String>, user: &str) -> Result<Self> {
        let request =
            ExecRequest { user: Some(user.into()), workdir: Some("/".into()), container, ..ExecRequest::default() };
        let connection = workload.open(ReplicaRequest::TransferFiles(request))?;
        connection.stream().set_read_timeout(None)?;
        Ok(Self { connection, unsent: Vec::new(), window: STDIN_WINDOW, responses: MessageDecoder::default() })
    }

    /// The connection, for a caller that ends the session from another thread.
    #[must_use]
    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Receives one message of the session.
    fn poll(&mut self) -> Result<()> {
        match self.connection.receive()? {
            (ExecEvent::Stdout, bytes) => self.responses.push(&bytes),
            (ExecEvent::StdinConsumed(bytes), _) => self.window = self.window.saturating_add(bytes as usize),
            (ExecEvent::Exited(status), _) => bail!("the copy has ended with status {status}"),
            (ExecEvent::Stderr, bytes) => bail!("the copy has failed: {:?}", String::from_utf8_lossy(&bytes)),
        }
        Ok(())
    }

    /// Sends the queued requests until fewer than `keep` bytes remain. Fails if an earlier request has failed.
    fn flush(&mut self, keep: usize) -> Result<()> {
        while self.unsent.len() >= keep {
            let len = self.unsent.len().min(MAX_STDIN_BYTES);
            while self.window < len {
                self.poll()?;
                if let Some((_, response)) = self.responses.next_message() {
                    return Err(unexpected(response));
                }
            }
            self.connection.send(&StreamRequest::Stdin, &self.unsent[..len])?;
            self.unsent.drain(..len);
            self.window -= len;
        }
        Ok(())
    }

    /// Queues a request. Fails if an earlier one has failed.
    pub fn send(&mut self, request: &FileRequest) -> Result<()> {
        self.unsent.extend(encode_message(0, request));
        self.flush(MAX_STDIN_BYTES)
    }

    /// Sends the queued requests, and returns the next response.
    ///
    /// Fails if the connection fails, if the session has ended, or if the guest responds while queued requests still
    /// wait to be sent. Otherwise a failed request is returned as `FileResponse::Failed`.
    pub fn receive(&mut self) -> Result<FileResponse> {
        self.flush(1)?;
        loop {
            if let Some((_, response)) = self.responses.next_message() {
                return Ok(response);
            }
            self.poll()?;
        }
    }

    /// Returns `None` if the file does not exist.
    ///
    /// Fails as [`Self::receive`] does, or if the guest reports an error other than `ENOENT`.
    pub fn stat(&mut self, path: &str, follows: bool) -> Result<Option<FileEntry>> {
        self.send(&FileRequest::Stat { path: path.into(), follows })?;
        match self.receive()? {
            FileResponse::Entry(entry) => Ok(Some(entry)),
            FileResponse::Failed { errno, .. } if i32::from(errno) == rustix::io::Errno::NOENT.raw_os_error() => {
                Ok(None)
            }
            other => Err(unexpected(other)),
        }
    }

    /// Waits until the guest has carried out all requests.
    ///
    /// Fails as [`Self::receive`] does, or with the error of a request that has failed.
    pub fn finish(&mut self) -> Result<()> {
        self.send(&FileRequest::Finish)?;
        match self.receive()? {
            FileResponse::Done => Ok(()),
            other => Err(unexpected(other)),
        }
    }

    /// Receives the data of a regular file.
    ///
    /// Fails as [`Self::receive`] does, if the guest reports an error or sends more than `size` bytes, or if `to`
    /// cannot be written.
    pub fn receive_data(&mut self, mut size: u64, to: &mut dyn Write) -> Result<()> {
        while size > 0 {
            let bytes = match self.receive()? {
                FileResponse::Data(bytes) => bytes,
                other => return Err(unexpected(other)),
            };
            ensure!(bytes.len() as u64 <= size, "the guest has sent too much data");
            to.write_all(&bytes)?;
            size -= bytes.len() as u64;
        }
        Ok(())
    }
}
