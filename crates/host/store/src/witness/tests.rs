//! A witness and its hosts over real connections. What kills and full disks do to the process: `cli/tests/witness.rs`.

use super::*;
use crate::folder::FileArbiter;
use pollux_arbiter::registry::Registry;
use pollux_arbiter::{Arbiter, Claim, Decision, Secret, conformance, registry};
use pollux_trust::{Invitation, Policy, Role};
use pollux_types::Generation;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

/// What is lost: nothing, questions, or answers.
const NOTHING: u8 = 0;
const QUESTIONS: u8 = 1;
const ANSWERS: u8 = 2;

/// Lets everybody in, and loses what it is told to.
struct Gate(Arc<AtomicU8>);

struct Lossy(TcpStream, Arc<AtomicU8>);

impl Lossy {
    fn lose(&self, what: u8) -> io::Result<()> {
        if self.1.load(Ordering::SeqCst) == what {
            Err(io::ErrorKind::ConnectionReset.into())
        } else {
            Ok(())
        }
    }
}

impl Read for Lossy {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.0.read(buffer)?;
        self.lose(QUESTIONS).map(|()| n)
    }
}

impl Write for Lossy {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.lose(ANSWERS)?;
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Guard for Gate {
    fn admit(&self, stream: TcpStream) -> io::Result<Box<dyn Duplex>> {
        Ok(Box::new(Lossy(stream, Arc::clone(&self.0))))
    }
}

/// A witness that serves `folder` as long as the process lives, and its address.
fn witness(folder: &std::path::Path, guard: Arc<dyn Guard>) -> String {
    FileArbiter::init(folder).expect("room");
    let folder = FileArbiter::open(folder).expect("usable");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    std::thread::spawn(move || serve(&listener, &folder, guard));
    address
}

fn open(address: &str) -> WitnessArbiter {
    WitnessArbiter::open(address, Arc::new(Plain)).expect("reachable")
}

struct Lab {
    address: String,
    lost: Arc<AtomicU8>,
    loses: u8,
    _folder: tempfile::TempDir,
}

impl Lab {
    fn new(loses: u8) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let lost = Arc::new(AtomicU8::new(NOTHING));
        let address = witness(folder.path(), Arc::new(Gate(Arc::clone(&lost))));
        Self { address, lost, loses, _folder: folder }
    }
}

impl conformance::Place for Lab {
    type Host = WitnessArbiter;

    fn host(&mut self) -> WitnessArbiter {
        open(&self.address)
    }

    fn set_reachable(&mut self, reachable: bool) {
        self.lost.store(if reachable { NOTHING } else { self.loses }, Ordering::SeqCst);
    }
}

#[test]
fn a_witness_is_an_arbiter_and_a_registry_like_every_other() {
    for loses in [QUESTIONS, ANSWERS] {
        conformance::check(|| Lab::new(loses));
        registry::conformance::check(|| Lab::new(loses));
    }
}

#[test]
fn a_witness_on_another_host_answers_those_whom_it_knows() {
    let folder = tempfile::tempdir().expect("a folder");
    // Who has named a trust folder speaks to nobody in plain text.
    let [own, host, stranger] = ["own", "host", "stranger"].map(|name| {
        let trust = folder.path().join(name);
        Arc::new(Policy::new(Some(trust), false))
    });
    let address = witness(&folder.path().join("claims"), own.clone());
    let (addresses, valid) = (vec![address.clone()], Invitation::VALID);
    let invitation = Invitation { name: None, joiner: Role::Host, own: Role::Witness, addresses, valid };
    let token = own.trust().invite(&invitation).expect("a token");
    host.trust().join(&token, &[], std::time::Duration::from_secs(60)).expect("let in");
    let mut known = WitnessArbiter::open(&address, host).expect("known to each other");
    let claim = Claim {
        vm: "castor".into(),
        generation: Generation(1),
        holder: "a".into(),
        after: None,
        secret: Secret([1; 32]),
    };
    assert_eq!(known.claim(&claim).expect("reachable"), Decision::Won);
    let error = WitnessArbiter::open(&address, stranger).expect_err("known to nobody").to_string();
    assert!(error.contains("does not know"), "{error}");
    assert_eq!(known.newest("castor").expect("reachable"), Some(claim));
}

/// Lets one connection in, for as long as it says, and then nobody.
struct Once(AtomicU8, std::time::Duration);

impl Guard for Once {
    fn admit(&self, stream: TcpStream) -> io::Result<Box<dyn Duplex>> {
        if self.0.fetch_add(1, Ordering::SeqCst) == 0 {
            Ok(Box::new(stream))
        } else {
            Err(io::ErrorKind::PermissionDenied.into())
        }
    }

    fn lasts(&self) -> std::time::Duration {
        self.1
    }
}

#[test]
fn who_was_removed_is_not_answered_for_long_over_a_connection_that_stands() {
    for (lasts, is_answered) in [(std::time::Duration::MAX, true), (std::time::Duration::ZERO, false)] {
        let folder = tempfile::tempdir().expect("a folder");
        let mut host = open(&witness(folder.path(), Arc::new(Once(AtomicU8::default(), lasts))));
        assert_eq!(host.newest("castor").is_ok(), is_answered, "let in for {lasts:?}");
    }
}

#[test]
fn a_witness_that_got_another_folder_is_no_longer_the_arbiter_that_it_was() {
    let folders = [tempfile::tempdir().expect("a folder"), tempfile::tempdir().expect("a folder")];
    let [first, second] = folders.each_ref().map(|folder| witness(folder.path(), Arc::new(Open)));
    let mut host = open(&first);
    // What its operator does who starts it with an empty folder.
    let other = open(&second);
    host = WitnessArbiter::reached_at(host, &second);
    let claim = Claim {
        vm: "castor".into(),
        generation: Generation(1),
        holder: "a".into(),
        after: None,
        secret: Secret([1; 32]),
    };
    assert!(matches!(host.claim(&claim), Err(WitnessError::AnotherArbiter { .. })));
    host = WitnessArbiter::reached_at(host, &first);
    assert_eq!(host.claim(&claim).expect("reachable"), Decision::Won);
    assert_ne!(host.id(), other.id());
}

#[test]
fn whoever_speaks_something_else_is_told_what_is_spoken_and_hurts_nobody() {
    let folder = tempfile::tempdir().expect("a folder");
    let address = witness(folder.path(), Arc::new(Open));
    let mut host = open(&address);
    let mut answer = Vec::new();
    let mut stranger = TcpStream::connect(&address).expect("a witness");
    stranger.write_all(b"GET / HTTP/1.1\r\n\r\n").expect("open");
    let _ = stranger.read_to_end(&mut answer);
    assert!(answer.starts_with(b"PLXWITN"), "{answer:?}");
    for nonsense in [&[0xff; 8][..], &[4, 0, 0, 0, 0xff, 0xff, 0xff, 0xff], &[1, 0, 0, 0]] {
        let mut stranger = TcpStream::connect(&address).expect("a witness");
        stranger.write_all(&[&message::GREETING[..], nonsense].concat()).expect("open");
        stranger.shutdown(std::net::Shutdown::Write).expect("open");
        let mut answer = Vec::new();
        let _ = stranger.read_to_end(&mut answer);
        assert_eq!(answer.len(), 24, "a greeting, an id, and no answer");
    }
    assert_eq!(host.list("").expect("reachable").0, []);
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let other = listener.local_addr().expect("bound").to_string();
    let server = std::thread::spawn(move || {
        let (mut client, _) = listener.accept().expect("a client");
        client.write_all(b"SSH-2.0-something\r\n").expect("open");
        let _ = client.read(&mut [0; 8]);
    });
    let error = WitnessArbiter::open(&other, Arc::new(Plain)).expect_err("no witness").to_string();
    assert!(error.contains("no witness"), "{error}");
    server.join().expect("no panic");
}

#[test]
fn a_name_never_leaves_the_witness_folder() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut host = open(&witness(&folder.path().join("claims"), Arc::new(Open)));
    std::fs::write(folder.path().join("x.generation-1"), b"not a claim").expect("room");
    let error = host.standing("../x", Generation(1)).expect_err("no name").to_string();
    assert!(error.contains("a name consists of"), "{error}");
    assert!(host.forget("../x").is_err());
    assert!(host.get("../x").is_err());
}
