//! Membership: how a new host learns about its cluster, and how the members' keys reach each host's trust directory.

use crate::config::{Config, HostDir};
use crate::records::{self, Store};
use crate::remote;
use pollux_api::{Error, Membership, Request, Response};
use pollux_cluster::{Host, HostName};
use pollux_store::ArbiterPlace;
use pollux_store::etcd::EtcdPlace;
use pollux_trust::{Known, Peer, PublicKey, Role, Trust, TrustError};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufReader};
use std::path::Path;
use std::time::{Duration, Instant};

/// How often the store is checked for a new host's record.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What `peer`, which has just used a token, needs to know.
pub(crate) fn admit(
    config: &Config,
    dir: &HostDir,
    store: &mut impl Store,
    peer: &Peer,
) -> io::Result<Membership> {
    wait_until_enlisted(store, peer)?;
    let known = dir.trust().known().map_err(io::Error::other)?;
    let witnesses =
        known.peers().iter().filter(|peer| peer.is_any_of(&[Role::Witness])).map(Peer::to_string).collect();
    let (name, files) = (HostName(peer.name.clone()), store_files(&config.store)?);
    Ok(Membership { name, store: config.store.clone(), witnesses, files })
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

/// Keeps those files in this host's own directory, for this user alone, and says where the store is with them.
fn keep_store_files(dir: &HostDir, store: &str, files: &BTreeMap<String, String>) -> io::Result<String> {
    let Some(place) = etcd_of(store).filter(|_| !files.is_empty()) else { return Ok(store.into()) };
    // The name means the same wherever a daemon is started.
    let own_dir = std::path::absolute(dir.path())?;
    let mut own = BTreeMap::new();
    for (name, path) in place.files() {
        let Some(text) = files.get(name) else { continue };
        let kept = own_dir.join(format!("etcd.{name}"));
        pollux_fs::replace(&kept, 0o600, text.as_bytes())?;
        own.insert(path.to_owned(), kept);
    }
    let place = place.clone().with_files(|path| own.get(path).cloned().unwrap_or_else(|| path.into()));
    Ok(ArbiterPlace::Etcd(place).to_string())
}

/// Says in the store that whoever has shown a token is a member. It will say more of itself; but a witness lets nobody in
/// whom these records do not name.
pub(crate) fn enlist(store: &mut impl Store, peer: Peer) -> io::Result<()> {
    let (key, address) = (peer.key.to_string(), peer.addresses.into_iter().next().unwrap_or_default());
    let host = Host { name: HostName(peer.name), address, key, ..Host::default() };
    records::enlist(store, &host).map_err(io::Error::other)
}

/// It may ask sooner than what it has shown a token for is written down.
fn wait_until_enlisted(store: &mut impl Store, peer: &Peer) -> io::Result<()> {
    let (begun, key) = (Instant::now(), peer.key.to_string());
    while begun.elapsed() < remote::TIMEOUT / 2 {
        let hosts = records::hosts(store).map_err(io::Error::other)?;
        if hosts.iter().any(|host| host.key == key && !host.is_removed) {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(io::Error::other("it is no member, and has not shown a token lately"))
}

/// Asks a host that has just let this one in where it is now, and knows the cluster's witnesses from then on.
pub fn membership(dir: &HostDir, addresses: &[String]) -> io::Result<Membership> {
    let mut last = io::Error::other("the host that was joined has no address");
    for address in addresses {
        let asked = remote::send(dir, address, &Request::Membership).and_then(|stream| {
            let mut membership = match remote::receive(&mut BufReader::new(stream))? {
                Response::Membership(membership) => membership,
                other => return Err(io::Error::other(other.unexpected())),
            };
            membership.store = keep_store_files(dir, &membership.store, &membership.files)?;
            know_witnesses(&dir.trust(), &membership.witnesses).map_err(io::Error::other)?;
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

/// Knows the members whose records `store` keeps, and nobody who was removed: whoever serves it lets them in.
pub fn trust_members(trust: &Trust, store: &mut impl Store) -> Result<(), Error> {
    know(trust, &records::hosts(store)?).map_err(|error| Error::from_chain(&error))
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
pub fn announce_switch(config: &Config, store: &mut impl Store) -> Result<(), Error> {
    records::change_host(store, &config.name, |host| host.has_switch = true)
}

/// Says in the store which key this host has, if it has changed it since it said so last.
pub(crate) fn publish_key(trust: &Trust, store: &mut impl Store, own: &Host) -> Result<(), Error> {
    let refused = |error: TrustError| Error::from_chain(&error);
    let key = trust.key().map_err(refused)?.to_string();
    // Another host may have been given the name of this one, which was removed.
    let is_ours =
        |said: &str| said.parse::<PublicKey>().is_ok_and(|said| trust.has_had(&said).unwrap_or(false));
    if own.is_removed || own.key == key || !is_ours(&own.key) {
        return Ok(());
    }
    records::change_host(store, &own.name, |host| {
        if host.key == own.key {
            host.key.clone_from(&key);
        }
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
        let dir = tempfile::tempdir().expect("a directory");
        let [here, there, anew, switch] =
            ["here", "there", "anew", "switch"].map(|name| Trust::at(dir.path().join(name)));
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
        let [first, second] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let file = |name: &str| first.path().join(name).display().to_string();
        for name in ["ca.pem", "own.pem", "own.key"] {
            fs::write(file(name), name).expect("room");
        }
        let [ca, cert, key] = ["ca.pem", "own.pem", "own.key"].map(file);
        let store = format!("etcd:a:2379/pollux?ca={ca}&cert={cert}&key={key}");
        let dir = HostDir(second.path().into());
        let there = keep_store_files(&dir, &store, &store_files(&store).expect("readable")).expect("room");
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
            keep_store_files(&dir, "/srv/pollux", &BTreeMap::new()).expect("nothing to do"),
            "/srv/pollux"
        );
    }

    #[test]
    fn a_host_that_has_changed_its_key_says_so_and_one_whose_name_another_has_does_not() {
        let dir = tempfile::tempdir().expect("a directory");
        let [trust, other] = ["trust", "other"].map(|name| Trust::at(dir.path().join(name)));
        FileArbiter::init(&dir.path().join("store")).expect("room");
        let mut store = FileArbiter::open(&dir.path().join("store")).expect("usable");
        records::enlist(&mut store, &member("a", &trust)).expect("reachable");
        let own = |store: &mut FileArbiter| records::hosts(store).expect("reachable").remove(0);
        trust.rotate().expect("a new key");
        let said = own(&mut store);
        publish_key(&trust, &mut store, &said).expect("reachable");
        let said = own(&mut store);
        assert_eq!(said, member("a", &trust));
        publish_key(&other, &mut store, &said).expect("reachable");
        assert_eq!(own(&mut store), said);
    }
}
