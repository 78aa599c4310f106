//! Tests for the witness over real connections. `apps/cli/tests/witness.rs` covers kills and full disks.

use super::*;
use crate::directory::DirectoryStore;
use pollux_arbiter::kv::KvStore;
use pollux_arbiter::{Arbiter, Claim, Decision, Secret, conformance, kv};
use pollux_trust::{Invitation, Policy, Role};
use pollux_types::Generation;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

/// The traffic that is dropped.
const DROP_NOTHING: u8 = 0;
const DROP_REQUESTS: u8 = 1;
const DROP_RESPONSES: u8 = 2;

/// Accepts every client, and drops the selected traffic.
struct LossyAcceptor(Arc<AtomicU8>);

struct LossyStream(TcpStream, Arc<AtomicU8>);

impl LossyStream {
    fn fail_if_dropping(&self, direction: u8) -> io::Result<()> {
        if self.1.load(Ordering::SeqCst) == direction { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(()) }
    }
}

impl Read for LossyStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.0.read(buffer)?;
        self.fail_if_dropping(DROP_REQUESTS).map(|()| n)
    }
}

impl Write for LossyStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.fail_if_dropping(DROP_RESPONSES)?;
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Acceptor for LossyAcceptor {
    fn handshake(&self, stream: TcpStream) -> io::Result<Box<dyn ReadWrite>> {
        Ok(Box::new(LossyStream(stream, Arc::clone(&self.0))))
    }
}

/// Serves `directory` until the process exits, and returns the witness's address.
fn spawn_witness(directory: &std::path::Path, acceptor: Arc<dyn Acceptor>) -> String {
    DirectoryStore::init(directory).expect("initialize the store");
    let directory = DirectoryStore::open(directory).expect("open the store");
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind a port");
    let address = listener.local_addr().expect("get the local address").to_string();
    std::thread::spawn(move || serve(|| listener.accept(), &directory, acceptor));
    address
}

fn open(address: &str) -> WitnessClient {
    WitnessClient::open(address, Arc::new(PlainConnector)).expect("connect to the witness")
}

struct Fixture {
    address: String,
    current_loss: Arc<AtomicU8>,
    loss_when_unreachable: u8,
    _directory: tempfile::TempDir,
}

impl Fixture {
    fn new(loss_when_unreachable: u8) -> Self {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let current_loss = Arc::new(AtomicU8::new(DROP_NOTHING));
        let address = spawn_witness(directory.path(), Arc::new(LossyAcceptor(Arc::clone(&current_loss))));
        Self { address, current_loss, loss_when_unreachable, _directory: directory }
    }
}

impl conformance::TestStore for Fixture {
    type Client = WitnessClient;

    fn connect(&mut self) -> WitnessClient {
        open(&self.address)
    }

    fn set_reachable(&mut self, reachable: bool) {
        self.current_loss.store(if reachable { DROP_NOTHING } else { self.loss_when_unreachable }, Ordering::SeqCst);
    }
}

#[test]
fn witness_passes_conformance_suites() {
    for loss_when_unreachable in [DROP_REQUESTS, DROP_RESPONSES] {
        conformance::check(|| Fixture::new(loss_when_unreachable));
        kv::conformance::check(|| Fixture::new(loss_when_unreachable));
    }
    let mut fixture = Fixture::new(DROP_REQUESTS);
    crate::any::tests::check_removal_of_old_claims(crate::AnyStore::Witness(conformance::TestStore::connect(
        &mut fixture,
    )));
}

#[test]
fn host_that_receives_nothing_does_not_win() {
    use conformance::TestStore;
    let mut fixture = Fixture::new(DROP_RESPONSES);
    let claim = |generation, holder: &str, predecessor: Option<&str>| Claim {
        vm: "vm".into(),
        generation: Generation(generation),
        holder: holder.into(),
        predecessor: predecessor.map(Into::into),
        secret: Secret([1; 32]),
    };
    let mut primary = fixture.connect();
    assert_eq!(primary.claim(&claim(1, "primary", None)).unwrap(), Decision::Won);
    fixture.set_reachable(false);
    assert!(primary.claim(&claim(2, "primary", Some("primary"))).is_err());
    fixture.set_reachable(true);
    assert_eq!(fixture.connect().claim(&claim(2, "backup", Some("primary"))).unwrap(), Decision::Won);
}

#[test]
fn remote_witness_serves_only_known_hosts() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    // A policy with an explicit trust directory never uses plain text, even on loopback.
    let [witness_policy, host_policy, unknown_policy] = ["own", "host", "unknown"].map(|name| {
        let trust = directory.path().join(name);
        Arc::new(Policy::new(Some(trust)))
    });
    let address = spawn_witness(&directory.path().join("claims"), witness_policy.clone());
    let addresses = vec![address.clone()];
    let valid = Invitation::DEFAULT_VALIDITY;
    let invitation =
        Invitation { name: None, joiner_role: Role::Host, issuer_role: Role::Witness, addresses, validity: valid };
    let token = witness_policy.trust().invite(&invitation).expect("create a token");
    host_policy.trust().join(&token, &[], std::time::Duration::from_secs(60)).expect("join with the token");
    let mut known_client = WitnessClient::open(&address, host_policy).expect("connect to the witness");
    let claim = Claim {
        vm: "castor".into(),
        generation: Generation(1),
        holder: "a".into(),
        predecessor: None,
        secret: Secret([1; 32]),
    };
    assert_eq!(known_client.claim(&claim).expect("claim the generation"), Decision::Won);
    let error =
        WitnessClient::open(&address, unknown_policy).expect_err("an unknown host must be rejected").to_string();
    assert!(error.contains("does not know"), "{error}");
    assert_eq!(known_client.latest_claim("castor").expect("read the newest claim"), Some(claim));
}

/// Accepts only the first connection, with the given session lifetime.
struct AcceptOnce(AtomicU8, std::time::Duration);

impl Acceptor for AcceptOnce {
    fn handshake(&self, stream: TcpStream) -> io::Result<Box<dyn ReadWrite>> {
        if self.0.fetch_add(1, Ordering::SeqCst) == 0 {
            Ok(Box::new(stream))
        } else {
            Err(io::ErrorKind::PermissionDenied.into())
        }
    }

    fn session_lifetime(&self) -> std::time::Duration {
        self.1
    }
}

#[test]
fn revoked_client_is_rejected_after_session_expires() {
    for (lifetime, is_served) in [(std::time::Duration::MAX, true), (std::time::Duration::ZERO, false)] {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let mut client = open(&spawn_witness(directory.path(), Arc::new(AcceptOnce(AtomicU8::default(), lifetime))));
        assert_eq!(client.latest_claim("castor").is_ok(), is_served, "session lifetime {lifetime:?}");
    }
}

#[test]
fn replaced_store_is_detected() {
    let directories = [
        tempfile::tempdir().expect("create a temporary directory"),
        tempfile::tempdir().expect("create a temporary directory"),
    ];
    let [first, second] =
        directories.each_ref().map(|directory| spawn_witness(directory.path(), Arc::new(PlainAcceptor)));
    let mut client = open(&first);
    // Simulate an operator who restarts the witness with an empty directory.
    let other = open(&second);
    client = WitnessClient::with_address(client, &second);
    let claim = Claim {
        vm: "castor".into(),
        generation: Generation(1),
        holder: "a".into(),
        predecessor: None,
        secret: Secret([1; 32]),
    };
    assert!(matches!(client.claim(&claim), Err(WitnessError::IdMismatch { .. })));
    client = WitnessClient::with_address(client, &first);
    assert_eq!(client.claim(&claim).expect("claim the generation"), Decision::Won);
    assert_ne!(client.id(), other.id());
}

#[test]
fn foreign_protocol_is_rejected_on_both_sides() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let address = spawn_witness(directory.path(), Arc::new(PlainAcceptor));
    let mut client = open(&address);
    let mut response = Vec::new();
    let mut unknown_client = TcpStream::connect(&address).expect("connect to the listener");
    unknown_client.write_all(b"GET / HTTP/1.1\r\n\r\n").expect("write the data");
    let _ = unknown_client.read_to_end(&mut response);
    assert!(response.starts_with(b"PLXWITN"), "{response:?}");
    for garbage in [&[0xff; 8][..], &[4, 0, 0, 0, 0xff, 0xff, 0xff, 0xff], &[1, 0, 0, 0]] {
        let mut unknown_client = TcpStream::connect(&address).expect("connect to the listener");
        unknown_client.write_all(&[&message::PREAMBLE[..], garbage].concat()).expect("write the data");
        // The witness may already have reset the connection.
        let _ = unknown_client.shutdown(std::net::Shutdown::Write);
        let mut response = Vec::new();
        let _ = unknown_client.read_to_end(&mut response);
        assert_eq!(response.len(), 24, "expected only the preamble and the store ID");
    }
    assert_eq!(client.list("").expect("list the entries").0, []);
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind a port");
    let other = listener.local_addr().expect("get the local address").to_string();
    let server = std::thread::spawn(move || {
        let (mut client, _) = listener.accept().expect("accept the connection");
        client.write_all(b"SSH-2.0-something\r\n").expect("write the data");
        let _ = client.read(&mut [0; 8]);
    });
    let error = WitnessClient::open(&other, Arc::new(PlainConnector))
        .expect_err("a server with another protocol must be rejected")
        .to_string();
    assert!(error.contains("not a witness"), "{error}");
    server.join().expect("join the thread");
}

#[test]
fn path_traversal_is_rejected() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let mut client = open(&spawn_witness(&directory.path().join("claims"), Arc::new(PlainAcceptor)));
    std::fs::write(directory.path().join("x.generation-1"), b"not a claim").expect("write the test file");
    let error = client.get_claim("../x", Generation(1)).expect_err("an invalid name must be rejected").to_string();
    assert!(error.contains("a name consists of"), "{error}");
    assert!(client.remove_claims("../x", Generation(u64::MAX)).is_err());
    assert!(client.get("../x").is_err());
}

#[test]
fn idle_connections_do_not_lock_a_client_out() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    DirectoryStore::init(directory.path()).expect("initialize the store");
    let store = DirectoryStore::open(directory.path()).expect("open the store");
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind a port");
    pollux_trust::prepare_for_bursts(&listener).expect("raise the limits");
    let address = listener.local_addr().expect("get the local address").to_string();
    std::thread::spawn(move || serve(|| listener.accept(), &store, Arc::new(PlainAcceptor)));
    let _idle = Vec::from_iter((0..MAX_CONNECTIONS + 16).map(|_| TcpStream::connect(&address).expect("connect")));
    assert_eq!(open(&address).list("").expect("list the entries").0, []);
}
