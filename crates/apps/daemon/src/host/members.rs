//! Membership: how a new host learns about its cluster, and how the members' keys reach each host's trust directory.

use crate::host::config::{Config, HostDir};
use crate::host::remote;
use crate::store::records::{self, Store};
use pollux_api::{Error, Membership, Request, Response};
use pollux_cluster::{Host, HostName};
use pollux_store::StoreUrl;
use pollux_store::etcd::EtcdUrl;
use pollux_trust::{KnownPeers, Peer, PublicKey, Role, Trust, TrustError};
use pollux_vmm::ErrorExt;
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufReader};
use std::path::Path;
use std::time::{Duration, Instant};

/// How often the store is checked for a new host's record.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the configuration for `peer`, which has just enrolled with a join token.
pub(crate) fn membership_for(
    config: &Config,
    dir: &HostDir,
    store: &mut impl Store,
    peer: &Peer,
) -> io::Result<Membership> {
    wait_until_registered(store, peer)?;
    let known = dir.trust().known_peers().map_err(io::Error::other)?;
    let witnesses =
        known.peers().iter().filter(|peer| peer.has_any_role(&[Role::Witness])).map(Peer::to_string).collect();
    let name = HostName(peer.name.clone());
    let files = read_store_files(&config.store)?;
    Ok(Membership { name, store: config.store.clone(), record_key: dir.record_key()?.0, witnesses, files })
}

fn etcd_location(store: &str) -> Option<EtcdUrl> {
    match store.parse() {
        Ok(StoreUrl::Etcd(location)) => Some(location),
        _ => None,
    }
}

/// Reads the TLS files that a host needs to connect to the store.
fn read_store_files(store: &str) -> io::Result<BTreeMap<String, String>> {
    let location = etcd_location(store);
    let read = |(name, path): (&str, &Path)| {
        let with_path = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        Ok((name.to_owned(), fs::read_to_string(path).map_err(with_path)?))
    };
    location.iter().flat_map(EtcdUrl::files).map(read).collect()
}

/// Saves the store's TLS files in the host's directory with mode 0600. Returns the store's URL with their new
/// paths.
fn save_store_files(dir: &HostDir, store: &str, files: &BTreeMap<String, String>) -> io::Result<String> {
    let Some(location) = etcd_location(store) else { return Ok(store.into()) };
    if files.is_empty() {
        return Ok(store.into());
    }
    // The URL must not depend on the daemon's working directory.
    let host_dir = std::path::absolute(dir.path())?;
    let mut saved_paths = BTreeMap::new();
    for (name, path) in location.files() {
        let Some(text) = files.get(name) else { continue };
        let saved = host_dir.join(format!("etcd.{name}"));
        pollux_fs::replace(&saved, 0o600, text.as_bytes())?;
        saved_paths.insert(path.to_owned(), saved);
    }
    let location = location.clone().map_files(|path| saved_paths.get(path).cloned().unwrap_or_else(|| path.into()));
    Ok(StoreUrl::Etcd(location).to_string())
}

/// Creates a preliminary record for a peer that has enrolled with a join token. The peer completes the record later,
/// but a witness (the tie-breaker server) accepts only hosts that have one.
pub(crate) fn register_peer(store: &mut impl Store, peer: Peer) -> io::Result<()> {
    let key = peer.key.to_string();
    let address = peer.addresses.into_iter().next().unwrap_or_default();
    let host = Host { name: HostName(peer.name), address, key, ..Host::default() };
    records::register_host(store, &host).map_err(io::Error::other)
}

/// Waits for the peer's record, because the peer's request may arrive before [`register_peer`] has written it.
fn wait_until_registered(store: &mut impl Store, peer: &Peer) -> io::Result<()> {
    let start = Instant::now();
    let key = peer.key.to_string();
    while start.elapsed() < remote::TIMEOUT / 2 {
        let hosts = records::hosts(store).map_err(io::Error::other)?;
        if hosts.iter().any(|host| host.key == key && !host.is_removed) {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(io::Error::other("the peer is not a member, and has not joined with a token"))
}

/// Fetches the cluster's configuration from the host that issued the token, and adds the cluster's witnesses
/// to the trust directory.
///
/// Fails with the last address's error if none yields a configuration that can be stored. The record key and the
/// store's files may then have been written.
pub fn fetch_membership(dir: &HostDir, addresses: &[String]) -> io::Result<Membership> {
    let mut last_error = io::Error::other("the token contains no address");
    for address in addresses {
        let result = remote::send(dir, address, &Request::Membership).and_then(|stream| {
            let mut membership = match remote::receive(&mut BufReader::new(stream))? {
                Response::Membership(membership) => membership,
                other => return Err(io::Error::other(other.into_unexpected_error())),
            };
            dir.set_record_key(crate::store::record_key::RecordKey(membership.record_key))?;
            membership.store = save_store_files(dir, &membership.store, &membership.files)?;
            trust_witnesses(&dir.trust(), &membership.witnesses).map_err(io::Error::other)?;
            Ok(membership)
        });
        match result {
            Ok(membership) => return Ok(membership),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

fn trust_witnesses(trust: &Trust, lines: &[String]) -> Result<(), TrustError> {
    trust.update_known(|known| {
        for peer in lines.join("\n").parse::<KnownPeers>()?.peers() {
            // The name is only a local label, and must not replace another peer's entry.
            known.add(Peer { name: known.unique_name(&peer.name, &peer.key), ..peer.clone() })?;
        }
        Ok(())
    })
}

/// Updates a witness's `trust` from the host records in its own `store`: adds the members, and removes hosts that were
/// removed. The witness cannot check the records' tags, but only members can write to it.
///
/// Fails with `StoreUnavailable` if the records cannot be listed, or if `trust` cannot be read or updated. A failure
/// for one host does not keep the others from being updated.
pub fn trust_members(trust: &Trust, store: &mut impl Store) -> Result<(), Error> {
    trust_hosts(trust, &records::unverified_hosts(store)?).map_err(|error| Error::from_chain(&error))
}

/// Updates `trust` from `members`. A failure for one host does not prevent the update of the others.
pub(crate) fn trust_hosts(trust: &Trust, members: &[Host]) -> Result<(), TrustError> {
    let local_key = trust.key()?;
    let others = members.iter().filter_map(|member| Some((member, member.key.parse::<PublicKey>().ok()?)));
    let results: Vec<_> =
        others.filter(|(_, key)| *key != local_key).map(|(member, key)| trust_host(trust, member, key)).collect();
    results.into_iter().collect()
}

fn trust_host(trust: &Trust, member: &Host, key: PublicKey) -> Result<(), TrustError> {
    let known = trust.known_peers()?;
    let peer = known.by_key(&key);
    let name = &member.name.0;
    // An entry with this name and another key means that the host has rotated its key or was reinstalled. A witness with
    // the same name is a different peer.
    let old = known.by_name(name).filter(|old| old.key != key && old.has_any_role(&[Role::Host]));
    let removed = if member.is_removed { peer } else { None };
    for stale in old.into_iter().chain(removed) {
        trust.forget(&stale.name)?;
    }
    let roles = vec![Role::Host];
    let is_up_to_date =
        |peer: &Peer| peer.addresses.contains(&member.address) && roles.iter().all(|role| peer.roles.contains(role));
    if member.is_removed || peer.is_some_and(is_up_to_date) {
        return Ok(());
    }
    trust.update_known(|known| {
        let name = known.unique_name(name, &key);
        let addresses = vec![member.address.clone()];
        known.add(Peer { name, roles, key, addresses })
    })
}

/// Writes this host's key and `address` to its record, if the key was rotated or the address has changed.
pub(crate) fn update_own_record(
    trust: &Trust,
    address: &str,
    rack: Option<&str>,
    store: &mut impl Store,
    local_record: &Host,
) -> Result<(), Error> {
    let to_error = |error: TrustError| Error::from_chain(&error);
    let key = trust.key().map_err(to_error)?.to_string();
    let is_current = local_record.key == key && local_record.address == address && local_record.rack.as_deref() == rack;
    if local_record.is_removed || is_current {
        return Ok(());
    }
    // This host may have been removed, and its name given to another.
    let is_previous_key = |recorded: PublicKey| trust.is_previous_key(&recorded).unwrap_or(false);
    if local_record.key != key && !local_record.key.parse().is_ok_and(is_previous_key) {
        return Ok(());
    }
    records::modify_host(store, &local_record.name, |host| {
        if host.key == local_record.key {
            host.replace(
                Host { key: key.clone(), address: address.into(), rack: rack.map(Into::into), ..host.clone() },
                records::now_ms(),
            );
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_store::DirectoryStore;
    use std::os::unix::fs::PermissionsExt;

    fn member(name: &str, trust: &Trust) -> Host {
        let name = HostName(name.into());
        let key = trust.key().unwrap().to_string();
        Host { address: format!("{name}:7877"), name, key, ..Host::default() }
    }

    #[test]
    fn trust_follows_the_host_records() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let [local_trust, peer_trust, reinstalled, witness] =
            ["here", "there", "anew", "witness"].map(|name| Trust::at(dir.path().join(name)));
        let known = || local_trust.known_peers().expect("read the known peers").peers().to_vec();
        let keys = || known().iter().map(|peer| peer.key).collect::<Vec<_>>();
        trust_hosts(&local_trust, &[member("here", &local_trust), member("b", &peer_trust)])
            .expect("trust the members");
        assert_eq!(keys(), [peer_trust.key().unwrap()]);
        peer_trust.rotate().expect("rotate the key");
        trust_hosts(&local_trust, &[member("b", &peer_trust)]).expect("accept the rotated key");
        assert_eq!(keys(), [peer_trust.key().unwrap()]);
        trust_hosts(&local_trust, &[member("b", &reinstalled)]).expect("accept the reinstalled host");
        assert_eq!((keys(), &*known()[0].name), (vec![reinstalled.key().unwrap()], "b"));
        trust_hosts(&local_trust, &[Host { is_removed: true, ..member("b", &reinstalled) }]).expect("remove the host");
        assert_eq!(known(), []);
        // A host and an unrelated witness may have the same name.
        let key = witness.key().unwrap();
        let peer = Peer { name: "b".into(), roles: vec![Role::Witness], key, addresses: Vec::new() };
        local_trust.update_known(|known| known.add(peer.clone())).expect("add the witness");
        trust_hosts(&local_trust, &[member("b", &peer_trust)]).expect("trust the host");
        assert_eq!((known().len(), &known()[0]), (2, &peer));
        trust_hosts(&local_trust, &[Host { is_removed: true, ..member("b", &peer_trust) }]).expect("remove the host");
        assert_eq!(known(), [peer]);
    }

    #[test]
    fn joining_host_receives_the_store_files() {
        let [first, second] = [(); 2].map(|()| tempfile::tempdir().expect("create a temporary directory"));
        let file = |name: &str| first.path().join(name).display().to_string();
        for name in ["ca.pem", "own.pem", "own.key"] {
            fs::write(file(name), name).unwrap();
        }
        let [ca, cert, key] = ["ca.pem", "own.pem", "own.key"].map(file);
        let store = format!("etcd:a:2379/pollux?ca={ca}&cert={cert}&key={key}");
        let dir = HostDir(second.path().into());
        let saved_url = save_store_files(&dir, &store, &read_store_files(&store).expect("read the TLS files")).unwrap();
        let location = etcd_location(&saved_url).expect("parse the URL");
        assert_eq!(location.endpoints, ["a:2379"]);
        for ((name, path), text) in location.files().iter().zip(["ca.pem", "own.pem", "own.key"]) {
            assert!(path.starts_with(second.path()), "{name}");
            assert_eq!(fs::read_to_string(path).unwrap(), text);
            assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600, "{name}");
        }
        fs::remove_file(file("own.key")).unwrap();
        assert!(read_store_files(&store).expect_err("the key file is missing").to_string().contains("own.key"));
        assert_eq!(
            save_store_files(&dir, "/srv/pollux", &BTreeMap::new()).expect("accept a directory store"),
            "/srv/pollux"
        );
    }

    #[test]
    fn host_publishes_only_its_own_rotated_key() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let [trust, other] = ["trust", "other"].map(|name| Trust::at(dir.path().join(name)));
        DirectoryStore::init(&dir.path().join("store")).unwrap();
        let mut store = DirectoryStore::open(&dir.path().join("store")).unwrap();
        records::register_host(&mut store, &member("a", &trust)).expect("register the host");
        let read_record = |store: &mut DirectoryStore| records::hosts(store).expect("read the host records").remove(0);
        trust.rotate().expect("rotate the key");
        let recorded = read_record(&mut store);
        let first_since_ms = recorded.key_since_ms;
        update_own_record(&trust, "a:7877", None, &mut store, &recorded).expect("publish the rotated key");
        let recorded = read_record(&mut store);
        assert_eq!(recorded, Host { key_since_ms: recorded.key_since_ms, ..member("a", &trust) });
        assert!(first_since_ms.is_some() && first_since_ms < recorded.key_since_ms);
        update_own_record(&other, "b:7877", None, &mut store, &recorded).expect("publish with another host's key");
        assert_eq!(read_record(&mut store), recorded);
    }
}
