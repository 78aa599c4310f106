//! Two hosts on one machine: a trust folder each, and a listener between them.

#![allow(dead_code, unreachable_pub, reason = "each test binary uses its part of what is public here")]

use pollux_trust::{AcceptError, Accepted, ConnectError, Invitation, Role, Service, Stream, Trust};
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

/// Long enough for a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Somebody with a trust folder.
pub struct Host {
    pub trust: Trust,
    _folder: tempfile::TempDir,
}

pub fn host(name: &str) -> Host {
    let folder = tempfile::tempdir().expect("a folder");
    let trust = Trust::at(folder.path().join("trust"));
    trust.set_name(name).expect("a name");
    Host { trust, _folder: folder }
}

pub fn listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound");
    (listener, address)
}

pub fn invitation(address: SocketAddr) -> Invitation {
    let addresses = vec![address.to_string()];
    Invitation { name: None, joiner: Role::Host, own: Role::Host, addresses, valid: Invitation::VALID }
}

/// Takes the next caller, in a thread of its own, while `call` is made.
pub fn meet<T>(
    called: &Trust,
    listener: &TcpListener,
    service: Service,
    call: impl FnOnce() -> T,
) -> (Result<Accepted, AcceptError>, T) {
    std::thread::scope(|scope| {
        let accepting = scope.spawn(|| {
            let (socket, _) = listener.accept().expect("a caller");
            called.accept(socket, service, PATIENCE)
        });
        let done = call();
        (accepting.join().expect("no panic"), done)
    })
}

/// Lets `caller` know `called`, and the other way round, by a token.
pub fn join(caller: &Trust, called: &Trust, listener: &TcpListener) {
    let address = listener.local_addr().expect("bound");
    let token = called.invite(&invitation(address)).expect("a token");
    let (joined, peer) = meet(called, listener, Service::Link, || caller.join(&token, &[], PATIENCE));
    assert!(matches!(joined, Ok(Accepted::Joined(_))), "{joined:?}");
    assert_eq!(peer.expect("let in").key, called.key().expect("there"));
}

/// Both ends of a stream.
pub fn connected(
    caller: &Trust,
    called: &Trust,
    listener: &TcpListener,
) -> Result<[Stream; 2], ConnectError> {
    let address = listener.local_addr().expect("bound");
    let connect = || caller.connect(address, Service::Link, PATIENCE);
    let (accepted, near) = meet(called, listener, Service::Link, connect);
    let near = near?;
    match accepted {
        Ok(Accepted::Stream(far)) => Ok([near, far]),
        other => panic!("{other:?}"),
    }
}

pub fn invitation_as(own: Role, joiner: Role, address: SocketAddr) -> Invitation {
    Invitation { own, joiner, ..invitation(address) }
}
