//! [`Service::Files`]: the Unix sockets of a confined process, and the files that no Landlock rule can name.
//!
//! A rule belongs to an inode, so it does not cover a file that is created or replaced later. Before Linux 7.1, no rule
//! limits the Unix sockets that a process connects to, so a confined process cannot create one at all.
//!
//! In a process without a broker, each function does the work itself.

use super::{Channel, Service, is_installed, refusal};
use crate::socket;
use serde::{Deserialize, Serialize};
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    Bind(PathBuf),
    BindPrivate(PathBuf),
    Unbind(PathBuf),
    Connect { path: PathBuf, timeout: Duration },
    Open(PathBuf),
    OpenOutput(PathBuf),
    Resolve(String),
}

/// A socket to which a process may connect.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Server {
    pub path: PathBuf,
    /// The bytes that the broker sends first. They tell the server which process its client is.
    pub preamble: Vec<u8>,
}

/// The paths that a process may name. It must spell them in the same way.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct AllowedPaths {
    /// The sockets at which it may listen.
    pub listeners: Vec<PathBuf>,
    pub servers: Vec<Server>,
    /// The files that it may read.
    pub inputs: Vec<PathBuf>,
    /// The directories whose files it may read, without those of their subdirectories.
    pub input_directories: Vec<PathBuf>,
    /// The files that it may create and write.
    pub outputs: Vec<PathBuf>,
}

impl AllowedPaths {
    fn is_input(&self, path: &Path) -> bool {
        // `..` is no file name.
        let directory = path.file_name().and(path.parent());
        let is_in_directory = self.input_directories.iter().any(|allowed| Some(allowed.as_path()) == directory);
        is_in_directory || self.inputs.iter().any(|allowed| allowed == path)
    }

    fn perform(&self, request: &Request) -> io::Result<Option<OwnedFd>> {
        let descriptor = match request {
            Request::Bind(path) if self.listeners.contains(path) => socket::bind(path)?.into(),
            Request::BindPrivate(path) if self.listeners.contains(path) => socket::bind_private(path)?.into(),
            Request::Unbind(path) if self.listeners.contains(path) => return socket::unbind(path).map(|()| None),
            Request::Connect { path, timeout } => {
                let server = self.servers.iter().find(|server| server.path == *path).ok_or_else(|| refusal(request))?;
                let mut stream = socket::connect_within(path, *timeout)?;
                stream.write_all(&server.preamble)?;
                stream.into()
            }
            Request::Open(path) if self.is_input(path) => open(path)?.into(),
            Request::OpenOutput(path) if self.outputs.contains(path) => open_output(path)?.into(),
            _ => return Err(refusal(request)),
        };
        Ok(Some(descriptor))
    }

    /// Serves one request. Fails as described at [`Channel`].
    pub fn serve(&self, channel: &Channel) -> io::Result<()> {
        let (request, _) = channel.receive()?;
        if let Request::Resolve(address) = &request {
            return channel.respond(resolve(address), &[]);
        }
        match self.perform(&request) {
            Ok(descriptor) => channel.respond(Ok(()), descriptor.as_slice()),
            Err(error) => channel.respond(Err::<(), _>(error), &[]),
        }
    }
}

impl Request {
    /// Sends the request to this process's broker, and returns the descriptors of the response.
    pub(crate) fn send(&self) -> io::Result<Vec<OwnedFd>> {
        let ((), descriptors) = Channel::open(Service::Files)?.call(self)?;
        Ok(descriptors)
    }

    pub(crate) fn get_descriptor<T: From<OwnedFd>>(&self) -> io::Result<T> {
        // The kernel drops a descriptor for which this process has no room.
        Ok(self.send()?.pop().ok_or(rustix::io::Errno::MFILE)?.into())
    }
}

/// Opens a file for reading. Fails as `open(2)` does, or if the broker refuses.
pub fn open(path: &Path) -> io::Result<File> {
    match File::open(path) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied && is_installed() => {
            Request::Open(path.into()).get_descriptor()
        }
        result => result,
    }
}

/// Returns the content of a file. Fails as [`open`] and `read(2)` do.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    io::Read::read_to_end(&mut open(path)?, &mut bytes)?;
    Ok(bytes)
}

/// Returns the addresses of `HOST:PORT`. The resolver reads files that the host may replace, and uses Unix sockets.
///
/// Fails as `getaddrinfo(3)` does.
pub fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    if is_installed() && address.parse::<SocketAddr>().is_err() {
        let (addresses, _) = Channel::open(Service::Files)?.call(&Request::Resolve(address.into()))?;
        return Ok(addresses);
    }
    address.to_socket_addrs().map(Vec::from_iter)
}

/// Opens a file for writing, without truncating it. A regular file is also readable, and is created with mode 0600 if it
/// is missing. Fails as [`open`] does.
pub fn open_output(path: &Path) -> io::Result<File> {
    if is_installed() {
        return Request::OpenOutput(path.into()).get_descriptor();
    }
    // A pipe that its writer could also read would never lack a reader.
    if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return OpenOptions::new().write(true).open(path);
    }
    OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn broker_opens_only_the_paths_of_its_settings() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = |name: &str| directory.path().join(name);
        std::fs::create_dir_all(path("runners/nested")).expect("create the directories");
        for name in ["key", "addresses", "runners/a", "runners/nested/b"] {
            std::fs::write(path(name), name).expect("write a file");
        }
        let _daemon = socket::bind(&path("daemon.sock")).expect("listen");
        let gateway = socket::bind(&path("gateway.sock")).expect("listen");
        let allowed = AllowedPaths {
            listeners: vec![path("own.sock")],
            servers: vec![Server { path: path("gateway.sock"), preamble: b"db".into() }],
            inputs: vec![path("addresses")],
            input_directories: vec![path("runners")],
            outputs: vec![path("console")],
        };
        let connect = |name: &str| Request::Connect { path: path(name), timeout: Duration::ZERO };
        for request in [
            Request::Bind(path("own.sock")),
            Request::Unbind(path("own.sock")),
            connect("gateway.sock"),
            Request::Open(path("addresses")),
            Request::Open(path("runners/a")),
            Request::OpenOutput(path("console")),
        ] {
            assert!(allowed.perform(&request).is_ok(), "{request:?}");
        }
        let mut preamble = String::new();
        gateway.accept().expect("accept the client").0.read_to_string(&mut preamble).expect("read the preamble");
        assert_eq!(preamble, "db");
        for request in [
            Request::Bind(path("other.sock")),
            Request::Unbind(path("daemon.sock")),
            connect("daemon.sock"),
            Request::Open(path("key")),
            Request::Open(path("runners/../key")),
            Request::Open(path("runners/..")),
            Request::Open(path("runners/nested/b")),
            Request::OpenOutput(path("addresses")),
        ] {
            let error = allowed.perform(&request).expect_err("the broker refuses");
            assert!(error.to_string().contains("refuses"), "{request:?}: {error}");
        }
    }
}
