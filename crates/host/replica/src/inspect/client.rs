//! The observer's end of an inspection session.

use super::GATHER_BYTES;
use pollux_api::{Connection, Error, InspectSnapshotInfo, ReplicaRequest, StreamRequest, WorkloadClient};

/// The observer's end of a session.
///
/// A call fails with `Unreachable` if the connection is closed or times out, with the error that the replica or the
/// daemon returns, and with `Failed` if the response is not of the expected kind.
#[derive(Debug)]
pub struct InspectClient {
    connection: Connection,
    /// The machine's state when the snapshot began.
    pub state: InspectSnapshotInfo,
}

impl InspectClient {
    /// Opens a session on a new snapshot of `workload`.
    ///
    /// Fails as described at [`InspectClient`].
    pub fn open(workload: &WorkloadClient) -> Result<Self, Error> {
        Self::wait_for_start(workload.open(ReplicaRequest::Inspect)?)
    }

    /// Opens a session for an observer: on a snapshot of a VM, or with the library OS of a native workload.
    ///
    /// Fails as described at [`InspectClient`].
    pub fn observe(workload: &WorkloadClient) -> Result<Self, Error> {
        Self::wait_for_start(workload.open(ReplicaRequest::Observe { at_exit: false })?)
    }

    /// Waits until a requested session starts, given the result of [`WorkloadClient::open`].
    ///
    /// Fails as described at [`InspectClient`].
    pub fn wait_for_start(mut connection: Connection) -> Result<Self, Error> {
        loop {
            if let (Some(state), _) = connection.receive()? {
                return Ok(Self { connection, state });
            }
        }
    }

    /// Continues a session that another process has opened, on a copy of its [`InspectClient::socket`].
    #[must_use]
    pub fn resume(connection: Connection, state: InspectSnapshotInfo) -> Self {
        Self { connection, state }
    }

    #[must_use]
    pub fn socket(&self) -> &std::os::unix::net::UnixStream {
        self.connection.stream()
    }

    #[must_use]
    pub fn is_native(&self) -> bool {
        self.state.harts.is_empty()
    }

    /// Returns the untrusted response of a native workload to an encoded `pollux_view::Query`.
    ///
    /// Fails as described at [`InspectClient`].
    pub fn query(&mut self, query: Vec<u8>) -> Result<Vec<u8>, Error> {
        self.request_bytes(&StreamRequest::Query(query)).map(Option::unwrap_or_default)
    }

    fn request_bytes(&mut self, request: &StreamRequest) -> Result<Option<Vec<u8>>, Error> {
        self.connection.send(request, &[])?;
        let (is_present, bytes) = self.connection.receive::<bool>()?;
        Ok(is_present.then_some(bytes))
    }

    fn read_into(&mut self, request: &StreamRequest, to: &mut [u8]) -> Result<bool, Error> {
        Ok(self
            .request_bytes(request)?
            .filter(|bytes| bytes.len() == to.len())
            .map(|bytes| to.copy_from_slice(&bytes))
            .is_some())
    }

    /// Copies at most [`super::MAX_READ_BYTES`] bytes of guest physical memory. Returns false if part of the range
    /// is not RAM.
    ///
    /// Fails as described at [`InspectClient`].
    pub fn read(&mut self, address: u64, to: &mut [u8]) -> Result<bool, Error> {
        self.read_into(&StreamRequest::Read { address, length: to.len() as u32 }, to)
    }

    /// Like [`InspectClient::read`], for up to [`super::MAX_GATHER_ADDRESSES`] small ranges.
    ///
    /// Fails as described at [`InspectClient`].
    pub fn gather(&mut self, addresses: &[u64], to: &mut [[u8; GATHER_BYTES]]) -> Result<bool, Error> {
        self.read_into(&StreamRequest::Gather(addresses.into()), to.as_flattened_mut())
    }

    /// Returns the [`super::hash_memory`] of [`super::HASHED_BYTES`] at each of up to [`super::MAX_HASHED_ADDRESSES`]
    /// addresses, or none if a range is not RAM.
    ///
    /// Fails as described at [`InspectClient`].
    pub fn hash(&mut self, seed: u64, addresses: &[u64]) -> Result<Vec<u64>, Error> {
        let bytes = self.request_bytes(&StreamRequest::Hash { seed, addresses: addresses.into() })?.unwrap_or_default();
        Ok(bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect())
    }

    /// Returns the next chunk of the serialized snapshot, which may be empty, or `None` after the last one.
    ///
    /// Fails as described at [`InspectClient`].
    pub fn next_snapshot_chunk(&mut self) -> Result<Option<Vec<u8>>, Error> {
        self.request_bytes(&StreamRequest::Snapshot)
    }

    /// Returns the first page at or after `from` that starts with `text`.
    ///
    /// Fails as described at [`InspectClient`].
    pub fn find(&mut self, from: u64, text: &str) -> Result<Option<u64>, Error> {
        self.connection.send(&StreamRequest::Find { from, text: text.into() }, &[])?;
        Ok(self.connection.receive()?.0)
    }
}
