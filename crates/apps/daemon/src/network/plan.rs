//! The file through which the daemon configures its host's gateway. The gateway needs no store, and exits when the file
//! is gone.

use crate::host::config::{Config, HostDir};
use crate::store::records::{ClusterRecords, StoredWorkload, WorkloadRecord};
use pollux_api::Spec;
use pollux_api::spec::{Destination, InterfaceAddress, Port};
use pollux_cluster::{DesiredState, Host, WorkloadName};
use pollux_gateway::{Directory, Forward};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How long a running workload stays in the plan without a record. This host may only have missed its removal.
const LOST_RECORD_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the path of one of the gateway's files.
pub(super) fn path(dir: &HostDir, file: &str) -> PathBuf {
    dir.path().join("network").join(file)
}

/// Returns the floating address and its interface's MAC address.
pub(super) fn floating_interface(spec: &Spec) -> Option<(InterfaceAddress, [u8; 6])> {
    let (index, net) = spec.nets.iter().enumerate().find(|(_, net)| net.is_floating())?;
    Some((net.ip?, net.mac(&spec.name, index)))
}

pub(super) const PLAN_FILE: &str = "plan.json";
pub(super) const API_SOCKET: &str = "gateway.sock";
/// Where replicas attach.
pub(super) const PORT_SOCKET: &str = "ports.sock";

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Plan {
    /// The other hosts, by name.
    pub(super) peers: BTreeMap<String, Peer>,
    pub(super) workloads: BTreeMap<String, Workload>,
    /// The addresses of all hosts' gateways, and of those whose hosts are drained or shut down.
    #[serde(default)]
    gateways: BTreeSet<Ipv4Addr>,
    #[serde(default)]
    pub(super) draining: BTreeSet<Ipv4Addr>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Peer {
    /// `IP:PORT` of its daemon.
    pub(super) address: String,
    pub(super) key: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Workload {
    /// On the cluster network.
    pub(super) address: Option<Ipv4Addr>,
    floating: Option<Ipv4Addr>,
    ports: Vec<Port>,
    #[serde(default)]
    aliases: Vec<String>,
    #[serde(default)]
    is_isolated: bool,
    #[serde(default)]
    is_internal: bool,
    #[serde(default)]
    allow_egress: Vec<Destination>,
    /// Resolves the names outside the cluster network, instead of the host's server.
    #[serde(default)]
    name_server: Option<std::net::IpAddr>,
    is_stopped: bool,
    /// Whether it is attached to a further network.
    #[serde(default)]
    is_multihomed: bool,
}

impl Workload {
    /// Returns whether both have the same address or publish the same port.
    fn conflicts_with(&self, other: &Self) -> bool {
        let shares_port = |port: &Port| other.ports.iter().any(|other_port| other_port.conflicts_with(port));
        (self.address.is_some() && self.address == other.address) || self.ports.iter().any(shares_port)
    }

    /// Returns the groups of its aliases. The workloads that are not isolated also share the group without a name.
    fn groups(&self) -> BTreeSet<String> {
        let named = self.aliases.iter().filter_map(|alias| Some(alias.rsplit_once('.')?.1.to_ascii_lowercase()));
        named.chain((!self.is_isolated).then(String::new)).collect()
    }
}

/// Derives each plan from the records and from the plan before it.
///
/// A workload is stopped before its record is deleted. If the record of a running one vanishes, the store has lost it,
/// and its hosts write it back. The workload stays in the plan meanwhile, because its connections would be reset. So does
/// one whose record a newer version has written, for as long as that record exists.
#[derive(Debug)]
pub(super) struct Planner {
    previous: Plan,
    /// When each lost record was first missed.
    lost_at: BTreeMap<String, Instant>,
}

impl Planner {
    pub(super) fn new(previous: Plan) -> Self {
        Self { previous, lost_at: BTreeMap::new() }
    }

    /// Returns the next plan, or `None` if this host needs no gateway.
    pub(super) fn update(
        &mut self,
        config: &Config,
        records: &ClusterRecords,
        is_leaving: bool,
        now: Instant,
    ) -> Option<Plan> {
        let mut plan = Plan::new(config, records.hosts.iter(), records.known_workloads())?;
        plan.add_gateways(config, records, is_leaving);
        let mut lost_at = BTreeMap::new();
        for (name, workload) in &self.previous.workloads {
            let key = WorkloadName(name.clone());
            if records.known_workload(&key).is_some()
                || plan.workloads.values().any(|other| other.conflicts_with(workload))
            {
                continue;
            }
            let missed_at = self.lost_at.get(name).copied().unwrap_or(now);
            if let Some(StoredWorkload::Newer { .. }) = records.workload(&key) {
                plan.workloads.insert(name.clone(), workload.clone());
            } else if !workload.is_stopped && now - missed_at < LOST_RECORD_TIMEOUT {
                lost_at.insert(name.clone(), missed_at);
                plan.workloads.insert(name.clone(), workload.clone());
            }
        }
        self.lost_at = lost_at;
        self.previous = plan.clone();
        plan.needs_gateway().then_some(plan)
    }
}

impl Plan {
    /// Returns `None` if this host is not a member.
    fn new<'a>(
        config: &Config,
        hosts: impl Iterator<Item = &'a Host>,
        records: impl Iterator<Item = &'a WorkloadRecord>,
    ) -> Option<Self> {
        let mut plan = Self::default();
        for Host { name, address, key, .. } in hosts.filter(|host| !host.is_removed) {
            plan.peers.insert(name.0.clone(), Peer { address: address.clone(), key: key.clone() });
        }
        plan.peers.remove(&config.name.0)?;
        for WorkloadRecord { spec, address, state, .. } in
            records.filter(|record| record.state.requested.desired != DesiredState::Deleted)
        {
            let mut ports = spec.ports.clone();
            for port in ports.iter_mut().filter(|port| port.host.ip().is_unspecified()) {
                port.host.set_ip(config.network.publish_address.unwrap_or(port.host.ip()));
            }
            let floating = floating_interface(spec).map(|(address, _)| address.ip);
            plan.workloads.insert(
                spec.name.clone(),
                Workload {
                    address: *address,
                    floating,
                    ports,
                    aliases: spec.aliases.clone(),
                    is_isolated: spec.isolate,
                    is_internal: spec.internal,
                    allow_egress: spec.allow_egress.clone(),
                    name_server: match &spec.machine {
                        pollux_api::spec::Machine::Native(native) => native.resolver.forwarded_server(),
                        _ => None,
                    },
                    is_stopped: state.requested.desired == DesiredState::Stopped,
                    is_multihomed: spec.nets.len() > 1,
                },
            );
        }
        Some(plan)
    }

    fn add_gateways(&mut self, config: &Config, records: &ClusterRecords, is_local_leaving: bool) {
        for host in records.hosts.iter().filter(|host| !host.is_removed) {
            // This host's report may be from before its last shutdown.
            let (address, is_leaving) = match records.reports.get(&host.name) {
                _ if host.name == config.name => (config.network.gateway.map(|gateway| gateway.ip), is_local_leaving),
                Some((_, report)) => (report.gateway, report.is_leaving),
                None => continue,
            };
            self.gateways.extend(address);
            if host.draining || is_leaving {
                self.draining.extend(address);
            }
        }
    }

    fn needs_gateway(&self) -> bool {
        self.workloads.values().any(|workload| workload.address.is_some())
    }

    pub(super) fn read(dir: &HostDir) -> io::Result<Self> {
        Ok(serde_json::from_slice(&std::fs::read(path(dir, PLAN_FILE))?)?)
    }

    /// Returns the aliases that each workload resolves: those in its own groups, with and without the group. If several
    /// workloads have an alias, one that is not stopped gets it.
    fn aliases(&self) -> BTreeMap<Ipv4Addr, BTreeMap<String, Ipv4Addr>> {
        let mut workloads: Vec<_> = self.workloads.values().collect();
        workloads.sort_by_key(|workload| !workload.is_stopped);
        let mut groups = BTreeMap::<String, Vec<(String, Ipv4Addr)>>::new();
        for (address, aliases) in workloads.iter().filter_map(|workload| Some((workload.address?, &workload.aliases))) {
            for (name, group) in aliases.iter().filter_map(|alias| alias.rsplit_once('.')) {
                let names =
                    [name.into(), format!("{name}.{group}")].map(|alias: String| (alias.to_ascii_lowercase(), address));
                groups.entry(group.to_ascii_lowercase()).or_default().extend(names);
            }
        }
        let mut visible = BTreeMap::<_, BTreeMap<_, _>>::new();
        for names in groups.values() {
            for (_, member) in names.iter() {
                visible.entry(*member).or_default().extend(names.iter().cloned());
            }
        }
        visible
    }

    pub(super) fn to_directory(&self) -> Directory {
        let mut directory = Directory { peers: self.peers.keys().cloned().collect(), ..Directory::default() };
        directory.names.aliases = self.aliases();
        directory.gateways.clone_from(&self.gateways);
        directory.draining.clone_from(&self.draining);
        for (name, workload @ Workload { address, floating, ports, is_stopped, .. }) in &self.workloads {
            if let Some(address) = address {
                directory.names.groups.insert(*address, workload.groups());
                directory.names.servers.extend(workload.name_server.map(|server| (*address, server)));
                directory.egress.insert(*address, pollux_replica::egress::rules(&workload.allow_egress));
            }
            directory.members.extend(address.map(|address| (name.clone(), address)));
            if workload.is_internal {
                directory.internal.extend(address);
            }
            if workload.is_multihomed {
                directory.multihomed.extend(address);
            }
            if *is_stopped {
                directory.stopped.extend(address);
            }
            directory.names.common.extend(address.or(*floating).map(|address| (name.to_ascii_lowercase(), address)));
            let forward = |port| Forward { guest: *address, ..pollux_replica::publish::forward(port) };
            directory.forwards.extend(ports.iter().map(forward));
        }
        directory
    }
}
