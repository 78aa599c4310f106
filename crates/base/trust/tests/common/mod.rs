//! Test fixtures: hosts with separate trust directories on one machine.

#![allow(dead_code, unreachable_pub, reason = "each test binary uses only some of these items")]

use pollux_trust::{AcceptError, Accepted, ConnectError, Invitation, Role, Service, Stream, Trust};
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

/// Long enough for a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// A host with a temporary trust directory.
pub struct Host {
    pub trust: Trust,
    _directory: tempfile::TempDir,
}

pub fn host(name: &str) -> Host {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let trust = Trust::at(directory.path().join("trust"));
    trust.set_name(name).expect("set the name");
    Host { trust, _directory: directory }
}

pub fn listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind a port");
    let address = listener.local_addr().expect("get the address");
    (listener, address)
}

pub fn invitation(address: SocketAddr) -> Invitation {
    let addresses = vec![address.to_string()];
    Invitation {
        name: None,
        joiner_role: Role::Host,
        issuer_role: Role::Host,
        addresses,
        validity: Invitation::DEFAULT_VALIDITY,
    }
}

/// Accepts one connection in a thread while `run_client` runs.
pub fn accept_during<T>(
    server: &Trust,
    listener: &TcpListener,
    service: Service,
    run_client: impl FnOnce() -> T,
) -> (Result<Accepted, AcceptError>, T) {
    std::thread::scope(|scope| {
        let accept_thread = scope.spawn(|| {
            let (socket, _) = listener.accept().expect("accept the connection");
            server.accept(socket, service, TIMEOUT)
        });
        let result = run_client();
        (accept_thread.join().expect("join the thread"), result)
    })
}

/// Joins `client` to `server` with a token.
pub fn join(client: &Trust, server: &Trust, listener: &TcpListener) {
    let address = listener.local_addr().expect("get the address");
    let token = server.invite(&invitation(address)).expect("issue a token");
    let (joined, peer) = accept_during(server, listener, Service::Replication, || client.join(&token, &[], TIMEOUT));
    assert!(matches!(joined, Ok(Accepted::Joined(_))), "{joined:?}");
    assert_eq!(peer.expect("join with the token").key, server.key().expect("read the key"));
}

/// Returns the client and server ends of a new stream.
pub fn connect_pair(client: &Trust, server: &Trust, listener: &TcpListener) -> Result<[Stream; 2], ConnectError> {
    let address = listener.local_addr().expect("get the address");
    let connect = || client.connect(address, Service::Replication, TIMEOUT);
    let (accepted, client_end) = accept_during(server, listener, Service::Replication, connect);
    let client_end = client_end?;
    match accepted {
        Ok(Accepted::Stream(server_end)) => Ok([client_end, server_end]),
        other => panic!("{other:?}"),
    }
}

pub fn invitation_as(issuer: Role, joiner: Role, address: SocketAddr) -> Invitation {
    Invitation { issuer_role: issuer, joiner_role: joiner, ..invitation(address) }
}
