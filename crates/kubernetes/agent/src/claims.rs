//! `pollux serve claims`: a transfer pod, which serves the claims of a plain workload to the pods of a set.
//!
//! A connection has mutual TLS with keys that follow from the set's record key. It carries one [`ClaimRequest`], and one
//! tar archive in the framing of [`ChunkWriter`].
//!
//! Invariant: a writable pod serves one connection at a time, and does not write the same data to a claim twice. Two pods
//! may both take themselves for the leader, and the second must not empty a claim that the first has reported as complete.

use crate::{lock, read_pod_ip, read_record_key, termination};
use anyhow::{Context, Result, bail, ensure};
use pollux_api::{ChunkReader, ChunkWriter, Error, ErrorCode, enable_keepalive, wire};
use pollux_daemon::RecordKey;
use pollux_kubernetes::pod::{CLAIMS_DIR, TEMP_DIR, TRANSFER_PORT};
use pollux_replica::{ErrorExt, error_line};
use pollux_storage::volume::{pack_file_system, unpack_file_system};
use pollux_trust::{
    Accepted, DerivedKey, HANDSHAKE_TIMEOUT, HandshakeLimit, Peer, PendingPeer, Role, Service, Stream, Trust,
};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{BufReader, ErrorKind, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tempfile::TempDir;

/// How long the transfer pod waits for a client that neither sends nor receives.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(300);
/// Connections that have not authenticated.
const MAX_HANDSHAKES: usize = 64;
/// The names of both ends, and the purposes of their keys.
const SERVER: &str = "transfer-server";
const CLIENT: &str = "transfer-client";

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) enum ClaimRequest {
    /// Returns `()`, and then the claim's files.
    Read { volume: String },
    /// Returns a [`WriteStart`], receives the files, and returns `()` once they have replaced the claim's and are durable.
    Write {
        volume: String,
        /// The number of the workload's last run. `None` if the workload was removed, or has never existed.
        run: Option<u64>,
    },
}

/// The first response to [`ClaimRequest::Write`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum WriteStart {
    Accepted,
    /// The claim has got the files before, and the request is over.
    AlreadyWritten,
}

/// The key of one end, which trusts only the other end.
struct Identity {
    trust: Trust,
    _directory: TempDir,
}

impl Identity {
    fn new(secret: RecordKey, name: &str, peer_name: &str, parent: &Path) -> Result<Self> {
        let directory =
            tempfile::tempdir_in(parent).with_context(|| format!("cannot write to {}", parent.display()))?;
        let mut file =
            File::options().write(true).create_new(true).mode(0o600).open(directory.path().join("key.pem"))?;
        file.write_all(DerivedKey::new(&secret.0, name).pem.as_bytes())?;
        let trust = Trust::at(directory.path());
        trust.set_name(name)?;
        let key = DerivedKey::new(&secret.0, peer_name).public;
        let peer = Peer { name: peer_name.into(), roles: vec![Role::Host], key, addresses: Vec::new() };
        trust.update_known(|known| known.add(peer))?;
        Ok(Self { trust, _directory: directory })
    }
}

/// A connection between a pod of the set and the transfer pod.
pub(crate) struct ClaimConnection {
    reader: BufReader<Stream>,
}

impl ClaimConnection {
    /// Authenticates both ends of `socket`, and sends `request`. It keeps a key in `temp_dir` meanwhile.
    pub(crate) fn open(socket: TcpStream, secret: RecordKey, temp_dir: &Path, request: &ClaimRequest) -> Result<Self> {
        enable_keepalive(&socket)?;
        let identity = Identity::new(secret, CLIENT, SERVER, temp_dir)?;
        let stream = identity.trust.connect_on(socket, Service::Daemon, HANDSHAKE_TIMEOUT)?;
        wire::send(&stream, request, &[])?;
        Ok(Self { reader: BufReader::new(stream) })
    }

    /// Reads the next message and its payload. An error message becomes `Err`.
    pub(crate) fn receive<T: serde::de::DeserializeOwned>(&mut self) -> Result<(T, Vec<u8>), Error> {
        match wire::receive_response(&mut self.reader) {
            Ok(result) => result,
            Err(error) => Err(Error::new(ErrorCode::Unreachable, format!("the transfer was interrupted: {error}"))),
        }
    }

    pub(crate) fn stream(&self) -> &Stream {
        self.reader.get_ref()
    }
}

/// Serves the claims until a signal ends the process. Only with `is_writable` may a client replace their content.
///
/// # Errors
///
/// Fails outside a transfer pod, or if it cannot listen.
pub fn serve_claims(is_writable: bool) -> Result<()> {
    // The first process of a container ignores the signals that it does not handle.
    let mut signals = termination::stop_signals()?;
    std::thread::Builder::new().name("termination".into()).spawn(move || {
        signals.forever().next();
        std::process::exit(0);
    })?;
    let ip = read_pod_ip()?;
    let server = Server::new(read_record_key()?, CLAIMS_DIR.into(), TEMP_DIR.into(), is_writable)?;
    let listener =
        TcpListener::bind((ip, TRANSFER_PORT)).with_context(|| format!("cannot listen on port {TRANSFER_PORT}"))?;
    Arc::new(server).run(&listener)
}

struct Server {
    identity: Identity,
    claims_dir: PathBuf,
    /// Outlives a restart of the container.
    temp_dir: PathBuf,
    is_writable: bool,
    /// Held while a writable pod serves a connection.
    writer: Mutex<()>,
}

impl Server {
    fn new(secret: RecordKey, claims_dir: PathBuf, temp_dir: PathBuf, is_writable: bool) -> Result<Self> {
        Ok(Self {
            identity: Identity::new(secret, SERVER, CLIENT, &temp_dir)?,
            claims_dir,
            temp_dir,
            is_writable,
            writer: Mutex::default(),
        })
    }

    fn run(self: Arc<Self>, listener: &TcpListener) -> Result<()> {
        HandshakeLimit::new(MAX_HANDSHAKES, None)?.serve(
            "claim",
            || listener.accept(),
            move |socket, peer: &PendingPeer| {
                let stream = match self.authenticate(socket, peer) {
                    Ok(stream) => stream,
                    Err(error) => return tracing::debug!(%error, "cannot authenticate a client"),
                };
                // Keepalives do not find a client that has lost power while data was on its way to it. The successor of
                // such a reader must not wait for that connection.
                let _writer = self.is_writable.then(|| lock(&self.writer));
                if let Err(error) = self.serve(stream) {
                    tracing::warn!("{}", error_line(error.as_ref()));
                }
            },
        )
    }

    fn authenticate(&self, socket: TcpStream, peer: &PendingPeer) -> Result<Stream> {
        enable_keepalive(&socket)?;
        let accepted = self.identity.trust.accept(socket, Service::Daemon, HANDSHAKE_TIMEOUT)?;
        peer.mark_authenticated()?;
        match accepted {
            Accepted::Stream(stream) => Ok(stream),
            Accepted::Joined(_) => unreachable!("this process issues no token"),
        }
    }

    fn serve(&self, stream: Stream) -> Result<()> {
        stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
        stream.set_write_timeout(Some(CLIENT_TIMEOUT))?;
        let mut connection = ClaimConnection { reader: BufReader::new(stream) };
        let result = match wire::receive(&mut connection.reader).context("cannot read the request")?.0 {
            ClaimRequest::Read { volume } => self.read(&volume, &connection),
            ClaimRequest::Write { volume, run } => self.write(&volume, run, &mut connection),
        };
        if let Err(error) = &result {
            let mut error = Error::from_chain(error.as_ref());
            if error.code == ErrorCode::PermissionDenied {
                error = error.hint("give the file to the user or the group of the template's first container");
            }
            // The client may be gone, and the log has the error too.
            let _ = wire::send_error(connection.stream(), error);
        }
        result
    }

    fn find_claim(&self, volume: &str) -> Result<PathBuf> {
        let path = self.claims_dir.join(volume);
        let is_name = Path::new(volume).file_name() == Some(volume.as_ref());
        ensure!(is_name && path.is_dir(), "the transfer pod has no claim for the volume {volume:?}");
        Ok(path)
    }

    fn read(&self, volume: &str, connection: &ClaimConnection) -> Result<()> {
        let claim = self.find_claim(volume)?;
        wire::send(connection.stream(), &(), &[])?;
        let mut chunks = ChunkWriter::new(connection.stream());
        pack_file_system(&claim, &mut chunks)?;
        chunks.finish()?;
        tracing::info!("sent the claim of {volume}");
        Ok(())
    }

    fn write(&self, volume: &str, run: Option<u64>, connection: &mut ClaimConnection) -> Result<()> {
        ensure!(self.is_writable, "the claims of this transfer pod are read-only");
        let claim = self.find_claim(volume)?;
        // It names the run whose data the claim has.
        let marker = self.temp_dir.join(format!("written-{volume}"));
        let run_text = format!("{run:?}");
        match std::fs::read_to_string(&marker) {
            Ok(written) if run.is_none() || written == run_text => {
                return Ok(wire::send(connection.stream(), &WriteStart::AlreadyWritten, &[])?);
            }
            Ok(_) => std::fs::remove_file(&marker)?,
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => bail!("cannot read {}: {error}", marker.display()),
        }
        wire::send(connection.stream(), &WriteStart::Accepted, &[])?;
        let mut chunks = ChunkReader::new(|| connection.receive());
        unpack_file_system(&claim, &mut chunks)?;
        chunks.finish()?;
        std::fs::write(&marker, run_text).with_context(|| format!("cannot write {}", marker.display()))?;
        tracing::info!("wrote the claim of {volume}");
        Ok(wire::send(connection.stream(), &(), &[])?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transfer::relay;
    use std::net::SocketAddr;

    const SECRET: RecordKey = RecordKey([7; 32]);

    /// A transfer pod whose claim `data` has one file.
    struct TransferPod {
        directory: TempDir,
        address: SocketAddr,
    }

    impl TransferPod {
        fn start(file: &str, is_writable: bool) -> Self {
            let directory = tempfile::tempdir().unwrap();
            std::fs::create_dir(directory.path().join("data")).unwrap();
            std::fs::write(directory.path().join("data").join(file), vec![1; 3 << 20]).unwrap();
            let server = Server::new(SECRET, directory.path().into(), directory.path().into(), is_writable).unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let address = listener.local_addr().unwrap();
            std::thread::spawn(move || Arc::new(server).run(&listener));
            Self { directory, address }
        }

        fn open<T: serde::de::DeserializeOwned>(
            &self,
            secret: RecordKey,
            request: &ClaimRequest,
        ) -> Result<(T, ClaimConnection)> {
            let socket = TcpStream::connect(self.address)?;
            let mut connection = ClaimConnection::open(socket, secret, self.directory.path(), request)?;
            Ok((connection.receive()?.0, connection))
        }

        fn has(&self, file: &str) -> bool {
            self.directory.path().join("data").join(file).metadata().is_ok_and(|metadata| metadata.len() == 3 << 20)
        }
    }

    fn read(volume: &str) -> ClaimRequest {
        ClaimRequest::Read { volume: volume.into() }
    }

    fn write(run: Option<u64>) -> ClaimRequest {
        ClaimRequest::Write { volume: "data".into(), run }
    }

    #[test]
    fn claim_is_written_once_for_each_run_and_only_a_complete_stream_counts() {
        let from = TransferPod::start("new", false);
        let to = TransferPod::start("old", true);
        let ((), mut source) = from.open(SECRET, &read("data")).unwrap();
        let (_, sink): (WriteStart, _) = to.open(SECRET, &write(Some(1))).unwrap();
        let without_end = || match source.receive()? {
            (pollux_api::FilePart::End { .. }, _) => Err(Error::new(ErrorCode::Failed, "lost")),
            message => Ok(message),
        };
        assert!(relay(without_end, sink.stream()).is_err());
        drop(sink);

        let ((), mut source) = from.open(SECRET, &read("data")).unwrap();
        let (response, mut sink): (WriteStart, _) = to.open(SECRET, &write(Some(1))).unwrap();
        assert_eq!(response, WriteStart::Accepted);
        relay(|| source.receive(), sink.stream()).unwrap();
        sink.receive::<()>().unwrap();
        assert!(to.has("new") && !to.has("old"));
        for (run, expected) in
            [(Some(1), WriteStart::AlreadyWritten), (None, WriteStart::AlreadyWritten), (Some(2), WriteStart::Accepted)]
        {
            assert_eq!(to.open::<WriteStart>(SECRET, &write(run)).unwrap().0, expected);
        }
    }

    #[test]
    fn reader_that_has_stopped_delays_no_other() {
        let pod = TransferPod::start("file", false);
        // More than the sockets hold.
        std::fs::write(pod.directory.path().join("data/large"), vec![1; 64 << 20]).unwrap();
        let _stopped = pod.open::<()>(SECRET, &read("data")).unwrap();
        pod.open::<()>(SECRET, &read("data")).unwrap();
    }

    #[test]
    fn other_key_other_path_and_write_to_a_read_only_pod_are_refused() {
        let pod = TransferPod::start("file", false);
        assert!(pod.open::<()>(RecordKey([8; 32]), &read("data")).is_err());
        for request in [read(".."), read("data/.."), read("missing"), write(None)] {
            assert!(pod.open::<()>(SECRET, &request).is_err(), "{request:?}");
        }
        assert!(pod.has("file"));
    }

    #[test]
    fn idle_connections_do_not_delay_a_client() {
        let pod = TransferPod::start("file", false);
        let _idle = Vec::from_iter((0..100).map(|_| TcpStream::connect(pod.address).unwrap()));
        pod.open::<()>(SECRET, &read("data")).unwrap();
    }
}
