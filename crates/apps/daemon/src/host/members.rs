//! Membership: how a new host learns about its cluster, and how the members' keys reach each host's trust directory.

use crate::host::config::HostDir;
use crate::host::{remote, store_access};
use crate::store::records::{self, Store};
use pollux_api::{Error, Membership, Request};
use pollux_arbiter::Location;
use pollux_cluster::{Host, HostName};
use pollux_replica::ErrorExt;
use pollux_trust::{Peer, PublicKey, Role, Trust, TrustError};
use std::io::{self};
use std::time::{Duration, Instant};

/// How often the store is checked for a new host's record.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the configuration for `peer`, which has just enrolled with a join token.
pub(crate) fn membership_for(
    dir: &HostDir,
    store: &mut impl Store,
    location: &Location,
    peer: &Peer,
) -> io::Result<Membership> {
    wait_until_registered(store, peer)?;
    let name = HostName(peer.name.clone());
    Ok(Membership { name, record_key: dir.record_key()?.0, store: store_access::describe(dir, location)? })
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

/// Fetches the cluster's configuration from the host that issued the token, and adds the store's servers to the trust
/// directory. Returns this host's name, and the store's location.
///
/// Fails with the last address's error if none yields a configuration that can be stored. The record key and the
/// store's files may then have been written.
pub fn fetch_membership(dir: &HostDir, addresses: &[String]) -> io::Result<(HostName, Location)> {
    let mut last_error = io::Error::other("the token contains no address");
    for address in addresses {
        let result = remote::query(dir, address, Request::Membership).and_then(|(membership, _)| {
            dir.set_record_key(crate::store::record_key::RecordKey(membership.record_key))?;
            Ok((membership.name, store_access::install(dir, &membership.store)?))
        });
        match result {
            Ok(membership) => return Ok(membership),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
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
