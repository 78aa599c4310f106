//! Assigns addresses and host ports, without conflicts between concurrent requests on different hosts.
//!
//! A workload's record holds its addresses and ports. The store has no transaction over several records, so a request
//! first adds its claim to the record `network` by compare-and-swap, then writes the workload's record, and then removes
//! the claim. Every request reads `network` before the workloads, and so sees each earlier request in one of the two.

use super::subnet::Subnet;
use crate::store::record_key::RecordKey;
use crate::store::records::{self, ClusterRecords, Store, WorkloadRecord, store_unavailable};
use pollux_api::spec::{InterfaceAddress, Port};
use pollux_api::{Error, ErrorCode, Spec};
use pollux_arbiter::kv::WriteOutcome;
use pollux_cluster::{DesiredState, HostName, WorkloadName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::ops::Range;
use std::time::SystemTime;

const KEY: &str = "network";
const MAX_ATTEMPTS: u32 = 50;
/// The lifetime of a claim whose daemon has died.
const CLAIM_LIFETIME_S: u64 = 120;
/// The choices for `-p PORT`. They are below Linux's ephemeral ports, which any connection of any host may take.
const AUTOMATIC_PORTS: Range<u16> = 30_000..32_768;

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
struct NetworkRecord {
    subnet: Subnet,
    gateways: BTreeMap<HostName, InterfaceAddress>,
    pending: Vec<Claim>,
}

/// What one workload uses exclusively.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Claim {
    name: String,
    address: Option<Ipv4Addr>,
    /// The floating address, and the MAC address that goes with it.
    floating: Option<(Ipv4Addr, [u8; 6])>,
    ports: Vec<Port>,
    /// Seconds since 1970.
    at_s: u64,
}

impl Claim {
    fn new(spec: &Spec, address: Option<Ipv4Addr>, at_s: u64) -> Self {
        let floating = super::plan::floating_interface(spec).map(|(address, mac)| (address.ip, mac));
        Self { name: spec.name.clone(), address, floating, ports: spec.ports.clone(), at_s }
    }
}

/// Applies `modify` to the record until the compare-and-swap succeeds.
fn modify<S: Store, T>(
    store: &mut S,
    mut modify: impl FnMut(&mut S, &mut NetworkRecord) -> Result<T, Error>,
) -> Result<T, Error> {
    let failed = |cause: String| Error::new(ErrorCode::Failed, format!("cannot change the record {KEY}: {cause}"));
    for _ in 0..MAX_ATTEMPTS {
        let entry = store.get(KEY).map_err(store_unavailable)?;
        let mut record = entry.as_ref().map(records::decode).transpose().map_err(failed)?.unwrap_or_default();
        let result = modify(store, &mut record)?;
        let value = serde_json::to_vec(&record).map_err(|error| failed(error.to_string()))?;
        let outcome = match &entry {
            Some(entry) => store.replace(entry, &value),
            None => store.create(KEY, &value),
        };
        if let WriteOutcome::Committed(_) = outcome.map_err(store_unavailable)? {
            return Ok(result);
        }
    }
    Err(failed("other hosts keep changing it".into()).hint("try again"))
}

/// Returns the address of the gateway of `host`, and assigns one if needed. `subnet` sets the cluster network, which
/// only the first host can do.
///
/// Fails with `WrongState` if the cluster already has another subnet or no address is free, with `StoreUnavailable` if
/// the store fails, and with `Failed` if the network's record is invalid or keeps changing.
pub fn allocate_gateway(
    store: &mut impl Store,
    host: &HostName,
    subnet: Option<Subnet>,
) -> Result<InterfaceAddress, Error> {
    records::remove_if_forged(store, KEY)?;
    modify(store, |store, record| {
        let error = |cause: String| Error::new(ErrorCode::WrongState, format!("cannot add host {host}: {cause}"));
        if let Some(subnet) = subnet.filter(|subnet| *subnet != record.subnet) {
            if !record.gateways.is_empty() {
                return Err(error(format!("the cluster network is {}", record.subnet)).hint("leave out --subnet"));
            }
            record.subnet = subnet;
        }
        let is_free = |address: &_| !record.gateways.values().any(|used| used == address);
        let mut address = record.gateways.get(host).copied().or_else(|| record.subnet.gateways().find(is_free));
        if address.is_none() {
            let removed = records::hosts(store)?.into_iter().filter(|host| host.is_removed);
            address = removed.into_iter().find_map(|removed| record.gateways.remove(&removed.name));
        }
        let address = address.ok_or_else(|| error(format!("{} has no address for its gateway", record.subnet)))?;
        record.gateways.insert(host.clone(), address);
        Ok(address)
    })
}

/// Records again that `host` has the gateway `address`, if the store has lost that.
pub(crate) fn restore_gateway(store: &mut impl Store, host: &HostName, address: InterfaceAddress) -> Result<(), Error> {
    let entry = store.get(KEY).map_err(store_unavailable)?;
    let stored = entry.and_then(|entry| records::decode::<NetworkRecord>(&entry).ok());
    if stored.is_some_and(|record| record.gateways.get(host) == Some(&address)) {
        return Ok(());
    }
    records::remove_if_forged(store, KEY)?;
    modify(store, |_, record| {
        record.subnet = Subnet::of(address);
        record.gateways.insert(host.clone(), address);
        Ok(())
    })
}

/// Keeps other workloads from taking addresses and ports. Drop it after writing the workload's record.
#[derive(Debug)]
pub(crate) struct Reservation<S: Store> {
    /// The workload's address on the cluster network, for its record.
    pub(crate) address: Option<Ipv4Addr>,
    /// `None` if the workload claims nothing.
    claim: Option<Claim>,
    store: S,
}

impl<S: Store> Drop for Reservation<S> {
    fn drop(&mut self) {
        let Some(claim) = &self.claim else { return };
        // After a failure, the claim expires.
        let _ = modify(&mut self.store, |_, record| {
            record.pending.retain(|other| other != claim);
            Ok(())
        });
    }
}

/// Reserves the addresses and ports of a new or changed workload, and replaces host port 0 in `spec` by a free port. A
/// workload that exists keeps its address and the ports chosen for it. Fails with `AlreadyExists` on a conflict.
pub(crate) fn reserve<S: Store>(store: &S, key: &RecordKey, spec: &mut Spec) -> Result<Reservation<S>, Error> {
    let mut store = store.clone();
    if spec.cluster_net().is_none() && spec.floating_net().is_none() {
        return Ok(Reservation { address: None, claim: None, store });
    }
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let claim = modify(&mut store, |store, record| {
        record.pending.retain(|claim| claim.at_s.abs_diff(now_s) < CLAIM_LIFETIME_S);
        let mut records = ClusterRecords::default();
        records.refresh(store, key)?;
        // Its addresses and ports are unknown.
        if let Some((name, _)) = records.workloads.iter().find(|(_, (_, stored))| stored.known().is_none()) {
            return Err(records::newer_record(&format!("attach {} to the network", spec.name), &name.0));
        }
        check_floating_address(&records, spec)?;
        // A change that is reverted needs its old addresses and ports back.
        let unproved = records.known_workloads().filter(|record| record.state.pending_rollout().is_some());
        let earlier = unproved.filter_map(|record| Some(claim_of(&record.reverted()?)));
        let claims = records.known_workloads().map(claim_of);
        let claims = claims.chain(earlier).chain(record.pending.iter().cloned());
        let claim = assign(Claim::new(spec, None, now_s), spec, record.subnet, claims.collect())?;
        record.pending.push(claim.clone());
        Ok(claim)
    })?;
    spec.ports.clone_from(&claim.ports);
    Ok(Reservation { address: claim.address, claim: Some(claim), store })
}

/// Fails if `spec` has a new floating address that belongs to a host. Its announcements would disconnect that host.
fn check_floating_address(records: &ClusterRecords, spec: &Spec) -> Result<(), Error> {
    let address_of = |spec: &Spec| super::plan::floating_interface(spec).map(|(address, _)| IpAddr::from(address.ip));
    let old = records.known_workload(&WorkloadName(spec.name.clone())).and_then(|record| address_of(&record.spec));
    let Some(ip) = address_of(spec).filter(|ip| Some(*ip) != old) else { return Ok(()) };
    for host in records.hosts.iter().filter(|host| !host.is_removed) {
        if records.reports.get(&host.name).is_some_and(|(_, report)| report.addresses.contains(&ip)) {
            let message = format!("cannot attach {} to the network: {ip} is an address of {}", spec.name, host.name);
            return Err(Error::new(ErrorCode::AlreadyExists, message).hint("choose an address that no machine has"));
        }
    }
    Ok(())
}

fn claim_of(record: &WorkloadRecord) -> Claim {
    let claim = Claim::new(&record.spec, record.address, 0);
    if record.state.requested.desired == DesiredState::Deleted {
        Claim { floating: None, ports: Vec::new(), ..claim }
    } else {
        claim
    }
}

/// Completes `claim`, and checks it against the `existing` ones.
fn assign(mut claim: Claim, spec: &Spec, subnet: Subnet, existing: Vec<Claim>) -> Result<Claim, Error> {
    let (own, others): (Vec<_>, Vec<_>) = existing.into_iter().partition(|other| other.name == spec.name);
    let error = |code, cause: String| Error::new(code, format!("cannot attach {} to the network: {cause}", spec.name));
    if let Some(net) = spec.cluster_net() {
        if let Some(address) = net.ip.filter(|wanted| !subnet.workloads().any(|address| address == *wanted)) {
            return Err(error(ErrorCode::InvalidSpec, format!("{address} is no workload address of {subnet}")));
        }
        let used: BTreeSet<_> = others.iter().filter_map(|other| other.address).collect();
        let known = net.ip.map(|address| address.ip).or(own.iter().find_map(|claim| claim.address));
        let address = known.or_else(|| subnet.workloads().map(|address| address.ip).find(|ip| !used.contains(ip)));
        let full =
            || error(ErrorCode::Failed, format!("{subnet} is full")).hint("remove a workload, or use --net none");
        claim.address = Some(address.ok_or_else(full)?);
    }
    if let Some((ip, _)) = claim.floating.filter(|(ip, _)| subnet.router().has_host(*ip)) {
        let error = error(ErrorCode::InvalidSpec, format!("{ip} is in the cluster network {subnet}"));
        return Err(error.hint("choose another address, or create the cluster with another --subnet"));
    }
    for index in 0..claim.ports.len() {
        let port = claim.ports[index];
        if port.host.port() != 0 {
            continue;
        }
        let with_number = |number| Port { host: (port.host.ip(), number).into(), ..port };
        let taken = || others.iter().flat_map(|other| &other.ports).chain(&claim.ports);
        let is_free = |new: &Port| !taken().any(|taken| taken.conflicts_with(new));
        let mut earlier = own.iter().flat_map(|claim| &claim.ports).filter(|old| **old == with_number(old.host.port()));
        let mut unused = AUTOMATIC_PORTS.map(with_number).filter(is_free);
        let chosen = earlier.find(|old| is_free(old)).copied();
        let chosen =
            chosen.or_else(|| unused.find(|new| TcpListener::bind((Ipv4Addr::UNSPECIFIED, new.host.port())).is_ok()));
        claim.ports[index] = chosen.ok_or_else(|| error(ErrorCode::Failed, "no host port is free".into()))?;
    }
    match others.iter().find_map(|other| Some((&other.name, conflict(&claim, other)?))) {
        Some((name, (what, hint))) => Err(error(ErrorCode::AlreadyExists, format!("{name} has {what}")).hint(hint)),
        None => Ok(claim),
    }
}

/// Returns what both claims use, and a hint.
fn conflict(new: &Claim, old: &Claim) -> Option<(String, &'static str)> {
    if let Some(port) = old.ports.iter().find(|port| new.ports.iter().any(|new| new.conflicts_with(port))) {
        return Some((format!("the host port {}", port.host), "choose another port"));
    }
    let shared_address = if new.address == old.address { new.address } else { None };
    match (shared_address, new.floating.zip(old.floating)) {
        (Some(ip), _) => Some((format!("the address {ip}"), "choose another address")),
        (_, Some(((ip, _), (old, _)))) if ip == old => Some((format!("the address {ip}"), "choose another address")),
        (_, Some(((_, mac), (_, old)))) if mac == old => Some(("the same MAC address".into(), "set `net.mac`")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_store::DirectoryStore;

    #[test]
    fn concurrent_requests_get_distinct_addresses_and_one_gets_the_port() {
        let directory = tempfile::tempdir().unwrap();
        DirectoryStore::init(directory.path()).unwrap();
        let store = DirectoryStore::open(directory.path()).unwrap();
        let request = |number: u32| {
            let ports = Vec::from_iter(number.is_multiple_of(2).then(|| "80:80".parse().unwrap()));
            let mut spec = Spec { name: format!("w{number}"), ports, ..Spec::default() };
            spec.add_default_net();
            reserve(&store, &RecordKey([0; 32]), &mut spec)
        };
        let results: Vec<_> = std::thread::scope(|scope| {
            Vec::from_iter((0..8).map(|number| scope.spawn(move || request(number))))
                .into_iter()
                .map(|thread| thread.join().unwrap())
                .collect()
        });
        let addresses: BTreeSet<_> = results.iter().flatten().map(|reservation| reservation.address).collect();
        assert_eq!((addresses.len(), results.iter().flatten().count()), (5, 5));
        drop(results);
        assert_eq!(request(10).unwrap().address, Some(Ipv4Addr::new(10, 0, 2, 15)));
    }
}
