//! What hosts ask each other directly, over authenticated streams: a new one, which cluster it has joined; one that was
//! given a backup, the files that a later start of its VM needs.
//!
//! One JSON object a line, one order a connection. A file follows its answer as it is.
//!
//! Invariant: only who is known as a host gets past the handshake, and it can read nothing but a VM's boot files and what the cluster's
//! store wants to see of its hosts.

use crate::config::{Config, Folder};
use crate::machine::BootFile;
use crate::records::{self, RecordError, Store};
use pollux_cluster::{Host, HostName, VmName};
use pollux_store::ArbiterPlace;
use pollux_store::etcd::EtcdPlace;
use pollux_trust::{
    Accepted, Known, Peer, Places, PublicKey, Role, STRANGER_PATIENCE, Service, Stream, Trust, TrustError,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long a peer may take over each read and write.
const PATIENCE: Duration = Duration::from_secs(10);
/// How often to look whether a host's record is there.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// The longest line.
const LINE_BYTES_MAX: u64 = 64 * 1024;
/// The longest one with the store's files in it: a system's list of certificates has some 200 KiB.
const MEMBERSHIP_BYTES_MAX: u64 = 4 << 20;
/// Peers that are served at once.
const PEERS_MAX: usize = 32;

/// What a host may ask.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "kebab-case")]
enum Question {
    /// Which cluster is this, and who am I in it?
    Cluster,
    /// A file that a VM starts from.
    File {
        /// Whose.
        vm: VmName,
        /// Its name in the VM's folder.
        name: String,
    },
}

/// What a host that has joined needs to know.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Membership {
    /// What the cluster calls it.
    pub name: HostName,
    /// Where the cluster's store is.
    pub store: String,
    /// The witnesses that its hosts know, each as a line of known peers: its store may be one.
    #[serde(default)]
    pub witnesses: Vec<String>,
    /// What an etcd wants to see of its hosts, or they of it, by what it is for ([`EtcdPlace::files`]).
    #[serde(default)]
    pub files: BTreeMap<String, String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct FileAnswer {
    bytes: u64,
}

/// The trust of a host's folder.
#[must_use]
pub fn trust(folder: &Folder) -> Trust {
    Trust::at(folder.path().join("trust"))
}

/// Serves other hosts, in threads of its own.
pub(crate) fn serve(
    listener: TcpListener,
    config: Config,
    folder: Folder,
    store: impl Store,
) -> io::Result<()> {
    let places = Places::new(PEERS_MAX);
    let serve = move || {
        loop {
            let Ok((socket, from)) = listener.accept() else {
                // No descriptors left, say: they come back.
                std::thread::sleep(Duration::from_millis(100));
                continue;
            };
            let Some(place) = places.take() else { continue };
            let (config, folder, mut store) = (config.clone(), folder.clone(), store.clone());
            let answer = move || {
                let _place = place;
                if let Err(error) = answer(socket, &config, &folder, &mut store) {
                    tracing::info!(%from, %error, "a caller has gone without an answer");
                }
            };
            // Who finds no thread is hung up on, and may ask again.
            let _ = std::thread::Builder::new().name("peer".into()).spawn(answer);
        }
    };
    std::thread::Builder::new().name("peers".into()).spawn(serve).map(drop)
}

fn answer(socket: TcpStream, config: &Config, folder: &Folder, store: &mut impl Store) -> io::Result<()> {
    let stream =
        match trust(folder).accept(socket, Service::Orders, STRANGER_PATIENCE).map_err(io::Error::other)? {
            Accepted::Stream(stream) => stream,
            Accepted::Joined(peer) => {
                tracing::info!(host = peer.name, key = %peer.key, "a host has joined by its token");
                return if peer.is_any_of(&[Role::Host]) { enlist(store, peer) } else { Ok(()) };
            }
        };
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.set_write_timeout(Some(PATIENCE))?;
    match serde_json::from_str(&line(&stream)?)? {
        Question::Cluster => {
            let name = HostName(stream.peer().name.clone());
            wait_until_enlisted(store, stream.peer())?;
            let known = trust(folder).known().map_err(io::Error::other)?;
            let is_witness = |peer: &&Peer| peer.is_any_of(&[Role::Witness]);
            let witnesses = known.peers().iter().filter(is_witness).map(Peer::to_string).collect();
            let files = store_files(&config.store)?;
            say(&stream, &Membership { name, store: config.store.clone(), witnesses, files })
        }
        Question::File { vm, name } => {
            let mut file = File::open(boot_file(folder, &vm, &name)?)?;
            say(&stream, &FileAnswer { bytes: file.metadata()?.len() })?;
            io::copy(&mut file, &mut &stream).map(drop)
        }
    }?;
    (&stream).flush()
}

fn etcd_of(store: &str) -> Option<EtcdPlace> {
    match store.parse() {
        Ok(ArbiterPlace::Etcd(place)) => Some(place),
        _ => None,
    }
}

/// What a host needs that is to reach the store, and cannot know.
fn store_files(store: &str) -> io::Result<BTreeMap<String, String>> {
    let place = etcd_of(store);
    let read = |(name, path): (&str, &Path)| {
        let told = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        Ok((name.to_owned(), fs::read_to_string(path).map_err(told)?))
    };
    place.iter().flat_map(EtcdPlace::files).map(read).collect()
}

/// Keeps those files in this host's own folder, for this user alone, and says where the store is with them.
fn keep_store_files(folder: &Folder, store: &str, files: &BTreeMap<String, String>) -> io::Result<String> {
    let Some(place) = etcd_of(store).filter(|_| !files.is_empty()) else { return Ok(store.into()) };
    // The name means the same wherever a daemon is started.
    let own_folder = std::path::absolute(folder.path())?;
    let mut own = BTreeMap::new();
    for (name, path) in place.files() {
        let Some(text) = files.get(name) else { continue };
        let kept = own_folder.join(format!("etcd.{name}"));
        // Never open to others, not even for an instant, and never half a file.
        let mut file = tempfile::NamedTempFile::new_in(&own_folder)?;
        file.write_all(text.as_bytes())?;
        file.persist(&kept)?;
        own.insert(path.to_owned(), kept);
    }
    let place = place.clone().with_files(|path| own.get(path).cloned().unwrap_or_else(|| path.into()));
    Ok(ArbiterPlace::Etcd(place).to_string())
}

/// The file that another host may read. Images are the clone's to copy, and change.
fn boot_file(folder: &Folder, vm: &VmName, name: &str) -> io::Result<PathBuf> {
    if pollux_arbiter::validate_name(&vm.0).is_err() || !crate::machine::BOOT_FILES.contains(&name) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok(folder.post(vm).folder().join(name))
}

/// The file that a question opens, whatever its bytes are. For fuzzing.
pub(crate) fn file_of_bytes(folder: &Folder, bytes: &[u8]) -> Option<PathBuf> {
    match serde_json::from_slice(bytes).ok()? {
        Question::Cluster => None,
        Question::File { vm, name } => boot_file(folder, &vm, &name).ok(),
    }
}

/// Says in the store that whoever has shown a token is a member. It will say more of itself; but a witness lets nobody in
/// whom these records do not name.
fn enlist(store: &mut impl Store, peer: Peer) -> io::Result<()> {
    let (key, address) = (peer.key.to_string(), peer.addresses.into_iter().next().unwrap_or_default());
    let host = Host { name: HostName(peer.name), address, key, ..Host::default() };
    records::enlist(store, &host).map_err(io::Error::other)
}

/// It may ask sooner than what it has shown a token for is written down.
fn wait_until_enlisted(store: &mut impl Store, peer: &Peer) -> io::Result<()> {
    let (begun, key) = (Instant::now(), peer.key.to_string());
    while begun.elapsed() < PATIENCE / 2 {
        let hosts = records::hosts(store).map_err(io::Error::other)?;
        if hosts.iter().any(|host| host.key == key && !host.is_removed) {
            return Ok(());
        }
        std::thread::sleep(LOOK_EVERY);
    }
    Err(io::Error::other("it is no member, and has not shown a token lately"))
}

fn say(mut stream: &Stream, what: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(what)?;
    line.push(b'\n');
    stream.write_all(&line)
}

/// A line, byte by byte: what follows it may be a file.
fn line(stream: &Stream) -> io::Result<String> {
    let mut line = String::new();
    BufReader::with_capacity(1, stream.take(LINE_BYTES_MAX)).read_line(&mut line)?;
    if line.is_empty() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(line) }
}

fn call(folder: &Folder, address: &str) -> io::Result<Stream> {
    let mut last = io::Error::new(io::ErrorKind::InvalidInput, format!("{address:?} is no HOST:PORT"));
    for address in address.to_socket_addrs()? {
        match trust(folder).connect(address, Service::Orders, PATIENCE) {
            Ok(stream) => {
                stream.set_read_timeout(Some(PATIENCE))?;
                stream.set_write_timeout(Some(PATIENCE))?;
                return Ok(stream);
            }
            Err(error) => last = io::Error::other(error),
        }
    }
    Err(last)
}

/// Asks a host that has just let this one in where it is now, and knows the cluster's witnesses from then on.
pub fn membership(folder: &Folder, addresses: &[String]) -> io::Result<Membership> {
    let mut last = io::Error::other("the host that was joined has no address");
    for address in addresses {
        let asked = call(folder, address).and_then(|stream| {
            say(&stream, &Question::Cluster)?;
            let mut answer = String::new();
            BufReader::new((&stream).take(MEMBERSHIP_BYTES_MAX)).read_line(&mut answer)?;
            let mut membership: Membership = serde_json::from_str(&answer)?;
            membership.store = keep_store_files(folder, &membership.store, &membership.files)?;
            know_witnesses(&trust(folder), &membership.witnesses).map_err(io::Error::other)?;
            Ok(membership)
        });
        match asked {
            Ok(membership) => return Ok(membership),
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn know_witnesses(trust: &Trust, lines: &[String]) -> Result<(), TrustError> {
    trust.change(|known| {
        for peer in lines.join("\n").parse::<Known>()?.peers() {
            // What the peer itself is called in this host's file does not matter, and must not hide another.
            known.add(Peer { name: known.free_name(&peer.name, &peer.key), ..peer.clone() })?;
        }
        Ok(())
    })
}

/// Fetches a file of a VM from a host that has it: whole, or not at all.
pub(crate) fn fetch(folder: &Folder, from: &str, vm: &VmName, file: &BootFile) -> io::Result<()> {
    let stream = call(folder, from)?;
    say(&stream, &Question::File { vm: vm.clone(), name: file.name.clone() })?;
    let answer: FileAnswer = serde_json::from_str(&line(&stream)?)?;
    // Nothing is written of a file that is another one.
    let differs = |bytes: u64| {
        let what = format!("{} has {bytes} bytes there, and not {}", file.name, file.bytes);
        io::Error::new(io::ErrorKind::InvalidData, what)
    };
    if answer.bytes != file.bytes {
        return Err(differs(answer.bytes));
    }
    let place = folder.post(vm).folder().join(&file.name);
    let unfinished = place.with_extension("new");
    let mut copy = File::create(&unfinished)?;
    let copied = io::copy(&mut (&stream).take(file.bytes), &mut copy)?;
    if copied != file.bytes {
        return Err(differs(copied));
    }
    copy.sync_all()?;
    fs::rename(unfinished, place)
}

/// Knows the members whose records `store` keeps, and nobody who was removed: whoever serves it lets them in.
pub fn know_members(trust: &Trust, store: &mut impl Store) -> Result<(), RecordError> {
    know(trust, &records::hosts(store)?).map_err(|error| RecordError::Refused(error.to_string()))
}

/// Knows the other members by the keys that the cluster's records say, and nobody who was removed. What cannot be done for
/// one is done for the others all the same.
pub(crate) fn know(trust: &Trust, members: &[Host]) -> Result<(), TrustError> {
    let own = trust.key()?;
    let others = members.iter().filter_map(|member| Some((member, member.key.parse::<PublicKey>().ok()?)));
    let done: Vec<_> =
        others.filter(|(_, key)| *key != own).map(|(member, key)| know_one(trust, member, key)).collect();
    done.into_iter().collect()
}

fn know_one(trust: &Trust, member: &Host, key: PublicKey) -> Result<(), TrustError> {
    let known = trust.known()?;
    let (peer, name) = (known.by_key(&key), &member.name.0);
    // It has changed its key, or was set up anew. A switch may have the same name, and is another one.
    let old = known.by_name(name).filter(|old| old.key != key && old.is_any_of(&[Role::Host]));
    for gone in old.into_iter().chain(peer.filter(|_| member.is_removed)) {
        trust.forget(&gone.name)?;
    }
    let roles = if member.has_switch { vec![Role::Host, Role::Switch] } else { vec![Role::Host] };
    let is_it = |peer: &Peer| {
        peer.addresses.contains(&member.address) && roles.iter().all(|role| peer.roles.contains(role))
    };
    if member.is_removed || peer.is_some_and(is_it) {
        return Ok(());
    }
    trust.change(|known| {
        let (name, addresses) = (known.free_name(name, &key), vec![member.address.clone()]);
        known.add(Peer { name, roles, key, addresses })
    })
}

/// Says in the store that this host serves a switch: whoever is a member, now or later, knows it as one.
pub fn tell_switch(config: &Config, store: &mut impl Store) -> Result<(), RecordError> {
    records::change(store, &format!("hosts/{}", config.name), |host: &mut Host| {
        host.has_switch = true;
        Ok(())
    })
}

/// Says in the store which key this host has, if it has changed it since it said so last.
pub(crate) fn tell_key(trust: &Trust, store: &mut impl Store, own: &Host) -> Result<(), RecordError> {
    let refused = |error: TrustError| RecordError::Refused(error.to_string());
    let key = trust.key().map_err(refused)?.to_string();
    // Another host may have been given the name of this one, which was removed.
    let is_ours =
        |said: &str| said.parse::<PublicKey>().is_ok_and(|said| trust.has_had(&said).unwrap_or(false));
    if own.is_removed || own.key == key || !is_ours(&own.key) {
        return Ok(());
    }
    records::change(store, &format!("hosts/{}", own.name), |host: &mut Host| {
        if host.key == own.key {
            host.key.clone_from(&key);
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_store::FileArbiter;
    use std::os::unix::fs::PermissionsExt;

    fn member(name: &str, trust: &Trust) -> Host {
        let (name, key) = (HostName(name.into()), trust.key().expect("made").to_string());
        Host { address: format!("{name}:7877"), name, key, ..Host::default() }
    }

    #[test]
    fn a_member_is_known_by_the_key_that_its_record_says_and_who_was_removed_by_none() {
        let folder = tempfile::tempdir().expect("a folder");
        let [here, there, anew, switch] =
            ["here", "there", "anew", "switch"].map(|name| Trust::at(folder.path().join(name)));
        let known = || here.known().expect("readable").peers().to_vec();
        let keys = || known().iter().map(|peer| peer.key).collect::<Vec<_>>();
        know(&here, &[member("here", &here), member("b", &there)]).expect("readable");
        assert_eq!(keys(), [there.key().expect("made")]);
        there.rotate().expect("a new key");
        know(&here, &[member("b", &there)]).expect("it has another key");
        assert_eq!(keys(), [there.key().expect("made")]);
        know(&here, &[member("b", &anew)]).expect("it was set up anew");
        assert_eq!((keys(), &*known()[0].name), (vec![anew.key().expect("made")], "b"));
        know(&here, &[Host { has_switch: true, ..member("b", &anew) }]).expect("readable");
        assert_eq!(known()[0].roles, [Role::Host, Role::Switch], "from now on it serves a switch, too");
        know(&here, &[Host { is_removed: true, ..member("b", &anew) }]).expect("readable");
        assert_eq!(known(), []);
        // Two who have nothing to do with each other may have one name.
        let key = switch.key().expect("made");
        let peer = Peer { name: "b".into(), roles: vec![Role::Switch], key, addresses: Vec::new() };
        here.change(|known| known.add(peer.clone())).expect("new");
        know(&here, &[member("b", &there)]).expect("readable");
        assert_eq!((known().len(), &known()[0]), (2, &peer));
        know(&here, &[Host { is_removed: true, ..member("b", &there) }]).expect("readable");
        assert_eq!(known(), [peer]);
    }

    #[test]
    fn who_joins_needs_no_file_of_the_store_by_hand() {
        let [first, second] = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
        let file = |name: &str| first.path().join(name).display().to_string();
        for name in ["ca.pem", "own.pem", "own.key"] {
            fs::write(file(name), name).expect("room");
        }
        let [ca, cert, key] = ["ca.pem", "own.pem", "own.key"].map(file);
        let store = format!("etcd:a:2379/pollux?ca={ca}&cert={cert}&key={key}");
        let folder = Folder::find(Some(second.path()));
        let there = keep_store_files(&folder, &store, &store_files(&store).expect("readable")).expect("room");
        let place = etcd_of(&there).expect("it is the same etcd");
        assert_eq!(place.endpoints, ["a:2379"]);
        for ((name, path), text) in place.files().iter().zip(["ca.pem", "own.pem", "own.key"]) {
            assert!(path.starts_with(second.path()), "{name}");
            assert_eq!(fs::read_to_string(path).expect("there"), text);
            assert_eq!(fs::metadata(path).expect("there").permissions().mode() & 0o777, 0o600, "{name}");
        }
        fs::remove_file(file("own.key")).expect("there");
        assert!(store_files(&store).expect_err("it is gone").to_string().contains("own.key"));
        assert_eq!(
            keep_store_files(&folder, "/srv/pollux", &BTreeMap::new()).expect("nothing to do"),
            "/srv/pollux"
        );
    }

    #[test]
    fn a_host_that_has_changed_its_key_says_so_and_one_whose_name_another_has_does_not() {
        let folder = tempfile::tempdir().expect("a folder");
        let [trust, other] = ["trust", "other"].map(|name| Trust::at(folder.path().join(name)));
        FileArbiter::init(&folder.path().join("store")).expect("room");
        let mut store = FileArbiter::open(&folder.path().join("store")).expect("usable");
        records::enlist(&mut store, &member("a", &trust)).expect("reachable");
        let own = |store: &mut FileArbiter| records::hosts(store).expect("reachable").remove(0);
        trust.rotate().expect("a new key");
        let said = own(&mut store);
        tell_key(&trust, &mut store, &said).expect("reachable");
        let said = own(&mut store);
        assert_eq!(said, member("a", &trust));
        tell_key(&other, &mut store, &said).expect("reachable");
        assert_eq!(own(&mut store), said);
    }
}
