//! The gateway of one node, which all sets share.
//!
//! It listens on one port for each port of each set, and Services lead the node's own clients there. A client's TCP
//! connection ends in this process, which carries it to the set's primary in a [`Tunnel`], wherever that is.
//!
//! Invariants:
//! - A set without clients on this node costs a listening socket, and no thread, link or request, unless it has both
//!   pods and a UDP port.
//! - One namespace gets a bounded number of tunnels, and half of the connections that the others leave.
//! - A failover needs no word from the API server, because a tunnel has links to all pods of its set.
//! - After SIGTERM, the process runs until its last connection has ended.

mod tunnel;

use crate::ports::{self, PortTable, SetName, Target};
use crate::resource;
use crate::watch::watch;
use anyhow::{Context, Result};
use futures_util::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::DynamicObject;
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client, ResourceExt};
use pollux_kubernetes::{Member, SetStatus};
use pollux_trust::may_log_rejection;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tunnel::{Identity, MAX_MEMBERS, Route, Tunnel};

/// How often idle tunnels are closed, and failed listeners are opened again.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);
/// For how many intervals after SIGTERM clients may still arrive, until kube-proxy knows the successor.
const DRAIN_INTERVALS: u32 = 10;
/// The pause after a failure to accept, which is usually a lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The kernel reduces this to `net.core.somaxconn`.
const BACKLOG: u32 = 4096;
/// Each tunnel has two threads, and one more for each link that it is opening.
const MAX_NAMESPACE_TUNNELS: usize = 100;
/// The descriptors of a tunnel without connections, rounded up.
const TUNNEL_DESCRIPTORS: usize = 16;
/// A pod's name, address and key are shorter together. The users of a set could write any text into its status.
const MAX_MEMBER_BYTES: usize = 512;

#[derive(clap::Args, Debug)]
pub(crate) struct Settings {
    /// This pod's address, which guests see as that of their clients
    #[arg(long)]
    ip: Ipv4Addr,
    /// The private key that the operator has created, from which a key for each set is derived
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// The TCP port that accepts connections once the gateway is ready
    #[arg(long, default_value_t = 7879)]
    ready_port: u16,
}

/// What the gateway keeps of a set's status.
struct Status {
    members: Vec<Member>,
    is_stopped: bool,
}

impl From<SetStatus> for Status {
    fn from(status: SetStatus) -> Self {
        let is_small = |member: &&Member| member.name.len() + member.ip.len() + member.key.len() <= MAX_MEMBER_BYTES;
        let members = status.members.iter().take(MAX_MEMBERS).filter(is_small).cloned().collect();
        Self { members, is_stopped: status.state.as_deref() == Some("Stopped") }
    }
}

#[derive(Default)]
struct State {
    table: PortTable,
    statuses: BTreeMap<SetName, Status>,
    /// The limit of open files.
    max_descriptors: usize,
    tunnels: BTreeMap<SetName, Tunnel>,
    /// The task that accepts the clients of each TCP port.
    listeners: BTreeMap<u16, JoinHandle<()>>,
}

struct Gateway {
    identity: Identity,
    state: Mutex<State>,
}

/// Runs until the process is told to terminate, and has no connections.
pub(crate) async fn run(client: Client, settings: Settings) -> Result<()> {
    let limit = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit })
        .context("cannot raise the limit of files")?;
    let secret = std::fs::read(&settings.key).with_context(|| format!("cannot read {}", settings.key.display()))?;
    let max_descriptors = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
    let state = Mutex::new(State { max_descriptors, ..State::default() });
    let gateway = Arc::new(Gateway { identity: Identity { ip: settings.ip, secret }, state });
    let mut terminate = signal(SignalKind::terminate())?;

    let config = watcher::Config::default().fields(&format!("metadata.name={}", ports::CONFIG_MAP));
    let mut tables = watch(Api::default_namespaced(client.clone()), config).default_backoff().boxed();
    let sets_api = Api::all_with(client, &resource::api_resource());
    let mut sets = watch(sets_api, watcher::Config::default()).default_backoff().boxed();
    let mut upkeep = tokio::time::interval(UPKEEP_INTERVAL);
    let mut has_table = false;
    let mut has_sets = false;
    let mut ready_task = None;
    let mut intervals_since_signal = None;
    loop {
        tokio::select! {
            Some(event) = tables.next() => {
                has_table |= matches!(event, Ok(watcher::Event::InitDone));
                gateway.handle_table_event(event);
            }
            Some(event) = sets.next() => {
                has_sets |= matches!(event, Ok(watcher::Event::InitDone));
                gateway.handle_set_event(event);
            }
            _ = terminate.recv() => {
                tracing::info!("the gateway exits once its clients have closed their connections");
                intervals_since_signal.get_or_insert(0);
            }
            _ = upkeep.tick() => {
                gateway.update_ports();
                gateway.lock().tunnels.retain(|_, tunnel| !tunnel.is_idle());
                intervals_since_signal = intervals_since_signal.map(|count| DRAIN_INTERVALS.min(count + 1));
                if intervals_since_signal == Some(DRAIN_INTERVALS) && gateway.lock().tunnels.values().all(Tunnel::is_unused) {
                    return Ok(());
                }
            }
        }
        if has_table && has_sets && ready_task.is_none() {
            let listener = listen(settings.ip, settings.ready_port).context("cannot listen on the port for probes")?;
            tracing::info!("the gateway is ready");
            ready_task = Some(tokio::spawn(accept_all(listener, drop)));
        }
    }
}

fn listen(ip: Ipv4Addr, port: u16) -> std::io::Result<TcpListener> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((ip, port).into())?;
    socket.listen(BACKLOG)
}

async fn accept_all(listener: TcpListener, on_client: impl Fn(std::net::TcpStream)) {
    loop {
        match listener.accept().await.and_then(|(client, _)| client.into_std()) {
            Ok(client) => on_client(client),
            Err(error) => {
                if may_log_rejection() {
                    tracing::warn!(%error, "cannot accept a client");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

impl State {
    fn route(&self, set: &SetName) -> Route {
        let status = self.statuses.get(set);
        let is_udp = |target: &Target| target.set == *set && target.port.is_udp && self.has_pods(set);
        let udp = self.table.targets.iter().filter(|(_, target)| is_udp(target));
        Route {
            members: status.map(|status| status.members.clone()).unwrap_or_default(),
            is_stopped: status.is_none_or(|status| status.is_stopped),
            udp_ports: udp.map(|(port, target)| (*port, target.port.number)).collect(),
        }
    }

    fn has_pods(&self, set: &SetName) -> bool {
        self.statuses.get(set).is_some_and(|status| !status.members.is_empty())
    }

    fn tunnels_of(&self, namespace: &str) -> impl Iterator<Item = (&SetName, &Tunnel)> {
        let first = SetName { namespace: namespace.into(), name: String::new() };
        self.tunnels.range(first..).take_while(move |(set, _)| set.namespace == namespace)
    }

    /// Whether `namespace` uses less than half of the descriptors that the other namespaces leave.
    fn has_descriptors(&self, namespace: &str) -> bool {
        let descriptors = |tunnel: &Tunnel| TUNNEL_DESCRIPTORS + tunnel.connections();
        let own: usize = self.tunnels_of(namespace).map(|(_, tunnel)| descriptors(tunnel)).sum();
        let all: usize = self.tunnels.values().map(descriptors).sum();
        own < self.max_descriptors.saturating_sub(self.table.targets.len() + all.saturating_sub(own)) / 2
    }

    /// At the limit of its namespace, the new tunnel replaces one that is not in use.
    fn open_tunnel(&mut self, set: &SetName, identity: &Identity) -> Result<()> {
        if self.tunnels_of(&set.namespace).count() >= MAX_NAMESPACE_TUNNELS {
            let unused = self.tunnels_of(&set.namespace).find(|(_, tunnel)| tunnel.is_dispensable());
            let unused = unused.map(|(other, _)| other.clone()).with_context(|| {
                format!("{MAX_NAMESPACE_TUNNELS} sets of the namespace have clients on this node, or a UDP port")
            })?;
            self.tunnels.remove(&unused);
        }
        self.tunnels.insert(set.clone(), Tunnel::open(set, identity, self.route(set))?);
        Ok(())
    }

    /// Returns the tunnel of `set`, which is opened if needed.
    fn tunnel(&mut self, set: &SetName, identity: &Identity) -> Option<&mut Tunnel> {
        if !self.tunnels.contains_key(set)
            && let Err(error) = self.open_tunnel(set, identity)
            && may_log_rejection()
        {
            tracing::warn!(namespace = set.namespace, set = set.name, "cannot open a tunnel: {error:#}");
        }
        self.tunnels.get_mut(set)
    }

    fn update_route(&mut self, set: &SetName) {
        if let Some(tunnel) = self.tunnels.get(set) {
            tunnel.set_route(self.route(set));
        }
    }
}

impl Gateway {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn handle_table_event(self: &Arc<Self>, event: watcher::Result<watcher::Event<ConfigMap>>) {
        match event {
            Ok(watcher::Event::Apply(config_map) | watcher::Event::InitApply(config_map)) => {
                let mut state = self.lock();
                state.table = PortTable::parse(&config_map.data.unwrap_or_default());
                for set in Vec::from_iter(state.tunnels.keys().cloned()) {
                    state.update_route(&set);
                }
                drop(state);
                self.update_ports();
            }
            // The clients of a table that was deleted by mistake keep their ports.
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "cannot watch the gateways' ports"),
        }
    }

    fn handle_set_event(&self, event: watcher::Result<watcher::Event<DynamicObject>>) {
        let (set, exists) = match event {
            Ok(watcher::Event::Apply(set) | watcher::Event::InitApply(set)) => (set, true),
            Ok(watcher::Event::Delete(set)) => (set, false),
            Ok(watcher::Event::Init | watcher::Event::InitDone) => return,
            Err(error) => return tracing::warn!(%error, "cannot watch the ProtectedSets"),
        };
        let name = SetName { namespace: set.namespace().unwrap_or_default(), name: set.name_any() };
        let mut state = self.lock();
        match SetStatus::deserialize(&set.data["status"]) {
            Ok(status) if exists => state.statuses.insert(name.clone(), status.into()),
            _ => state.statuses.remove(&name),
        };
        state.update_route(&name);
    }

    /// Opens and closes sockets, so that they match the table.
    fn update_ports(self: &Arc<Self>) {
        let mut guard = self.lock();
        let state = &mut *guard;
        let is_gone = |port: &u16| state.table.targets.get(port).is_none_or(|target| target.port.is_udp);
        for (_, task) in state.listeners.extract_if(.., |port, _| is_gone(port)) {
            task.abort();
        }
        let missing = state.table.targets.iter().filter(|(port, _)| !state.listeners.contains_key(port));
        for (port, target) in Vec::from_iter(missing.map(|(port, target)| (*port, target.clone()))) {
            // UDP has no connection for which a tunnel could wait, so the tunnel itself has the socket.
            if target.port.is_udp {
                if state.has_pods(&target.set) {
                    state.tunnel(&target.set, &self.identity);
                }
                continue;
            }
            match listen(self.identity.ip, port) {
                Ok(listener) => {
                    let gateway = self.clone();
                    let task = tokio::spawn(accept_all(listener, move |client| gateway.forward(port, client)));
                    state.listeners.insert(port, task);
                }
                Err(error) => tracing::warn!(%error, port, "cannot listen"),
            }
        }
    }

    fn forward(&self, port: u16, client: std::net::TcpStream) {
        let mut state = self.lock();
        let Some(Target { set, port }) = state.table.targets.get(&port).cloned() else { return };
        if !state.has_descriptors(&set.namespace) {
            if may_log_rejection() {
                tracing::warn!(namespace = set.namespace, "client refused: the namespace has too many connections");
            }
        } else if let Some(tunnel) = state.tunnel(&set, &self.identity) {
            tunnel.forward(client, port.number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ports::GuestPort;

    fn gateway(max_descriptors: usize) -> Arc<Gateway> {
        let state = Mutex::new(State { max_descriptors, ..State::default() });
        Arc::new(Gateway { identity: Identity { ip: Ipv4Addr::new(127, 0, 88, 1), secret: vec![1; 32] }, state })
    }

    /// Adds a set whose only port is `port` of the gateway.
    fn add_set(gateway: &Gateway, namespace: &str, port: u16, is_udp: bool, has_pod: bool) {
        let set = SetName { namespace: namespace.into(), name: port.to_string() };
        let pod = Member { name: "pod".into(), ip: String::new(), key: String::new() };
        let mut state = gateway.lock();
        state
            .statuses
            .insert(set.clone(), Status { members: Vec::from_iter(has_pod.then_some(pod)), is_stopped: false });
        state.table.targets.insert(port, Target { set, port: GuestPort { number: 53, is_udp } });
    }

    #[test]
    fn udp_ports_of_one_namespace_start_a_bounded_number_of_tunnels() {
        let gateway = gateway(usize::MAX);
        for port in 20_000..20_010 + MAX_NAMESPACE_TUNNELS as u16 {
            add_set(&gateway, "many", port, true, true);
        }
        add_set(&gateway, "other", 21_000, true, true);
        add_set(&gateway, "podless", 21_001, true, false);
        gateway.update_ports();
        let counts = ["many", "other", "podless"].map(|namespace| gateway.lock().tunnels_of(namespace).count());
        assert_eq!(counts, [MAX_NAMESPACE_TUNNELS, 1, 0]);
    }

    #[test]
    fn clients_of_one_namespace_leave_descriptors_for_another() {
        let gateway = gateway(102);
        add_set(&gateway, "many", 1, false, true);
        add_set(&gateway, "other", 2, false, true);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut clients = Vec::new();
        for port in [[1; 60].as_slice(), &[2]].concat() {
            clients.push(std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap());
            gateway.forward(port, listener.accept().unwrap().0);
        }
        let state = gateway.lock();
        let connections =
            |namespace| state.tunnels_of(namespace).map(|(_, tunnel)| tunnel.connections()).sum::<usize>();
        assert!((1..=50).contains(&connections("many")) && connections("other") > 0);
    }
}
