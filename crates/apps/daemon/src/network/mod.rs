//! This host's part of the workloads' networks: the gateway of the cluster network, and the devices of floating
//! addresses. Its files are in `network/` of the state directory.
//!
//! A thread does all the work, from the last records that it was given. It needs no store, and the reconcile loop does
//! not wait for it.

mod addresses;
mod allocation;
mod checks;
mod devices;
mod gateway;
mod plan;
mod ports;
mod subnet;
mod supervisor;
mod uplink;

pub use allocation::allocate_gateway;
pub(crate) use allocation::reserve;
pub(crate) use allocation::restore_gateway;
pub(crate) use checks::checks;
pub use gateway::{confine_gateway, run_gateway};
pub(crate) use ports::check_ports;
pub use subnet::Subnet;
pub(crate) use supervisor::gateway_connections;
pub use supervisor::{kill_gateway, stop_gateway};

use crate::host::config::{Config, HostDir};
use crate::store::records::{ClusterRecords, WorkloadRecord};
use addresses::Addresses;
use devices::Device;
use plan::{API_SOCKET, PORT_SOCKET, Plan, Planner, floating_interface};
use pollux_api::spec::InterfaceAddress;
use pollux_api::{Error, ErrorCode, FloatingDevice, Request, Spec, wire};
use pollux_cluster::{ClusterView, HostFault, HostName, WorkloadName};
use pollux_io::net::{Link, Uplink, UplinkMode};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::DirBuilder;
use std::io::{self, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, TcpStream};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};
use supervisor::Supervisor;

/// A killed gateway is restarted within this time, well before a primary hands over for the loss of its network.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const DEVICE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long the gateway may lack a link or a route to a host that is up. Gateways need seconds to start and connect.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(5);
const DEVICES_FILE: &str = "devices.json";

/// A TCP connection to a workload.
pub trait GuestStream: Read + Write + Send {}

impl<T: Read + Write + Send> GuestStream for T {}

/// What a replica on this host needs.
#[derive(Debug)]
pub(crate) struct Attachment {
    /// The specification with this host's addresses and devices.
    pub(crate) spec: Spec,
    pub(crate) gateway_socket: PathBuf,
    pub(crate) floating: Option<FloatingDevice>,
    /// Must be held until the replica's process has started. A device without a process is otherwise removed.
    pub(crate) reservation: Arc<Reservation>,
}

#[derive(Debug)]
pub(crate) struct Reservation;

#[derive(Debug)]
struct ManagedDevice {
    device: Device,
    /// It stays for as long as the device does, also if the host's setting changes.
    uplink: Uplink,
    /// Whether the uplink had a carrier at the last check.
    had_carrier: bool,
    reservation: Weak<Reservation>,
}

/// An entry of [`DEVICES_FILE`].
#[derive(Serialize, Deserialize)]
struct SavedDevice {
    #[serde(flatten)]
    device: Device,
    /// The text of an [`Uplink`]. Without it, the host's setting applies.
    uplink: Option<String>,
}

impl SavedDevice {
    /// Returns `None` if it has no valid uplink.
    fn load(self, config: &Config) -> Option<ManagedDevice> {
        let uplink = self.uplink.as_ref().or(config.network.uplink.as_ref())?.parse().ok()?;
        Some(ManagedDevice { device: self.device, uplink, had_carrier: false, reservation: Weak::new() })
    }
}

/// A handle to this host's network. All clones refer to the same state.
#[derive(Clone, Debug)]
pub struct Network(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    config: Config,
    dir: HostDir,
    planner: Mutex<Planner>,
    /// The newest plan, until the supervisor has it.
    pending_plan: Mutex<Option<PlanUpdate>>,
    supervisor: Mutex<Supervisor>,
    devices: Mutex<BTreeMap<WorkloadName, ManagedDevice>>,
    faults: Mutex<Vec<HostFault>>,
    addresses: Arc<Addresses>,
    /// The hosts to which the gateway has no route, and since when each has also been up.
    unrouted: Mutex<BTreeMap<HostName, Option<Instant>>>,
}

#[derive(Debug)]
struct PlanUpdate {
    /// `None` if no workload needs the gateway.
    plan: Option<Plan>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn is_gateway_running(dir: &HostDir) -> bool {
    supervisor::gateway_status(dir).is_ok()
}

/// Returns the address that the workload's name resolves to.
pub(crate) fn address_of(record: &WorkloadRecord) -> Option<Ipv4Addr> {
    let fixed = record.spec.nets.iter().filter(|net| !net.cluster).find_map(|net| net.ip);
    fixed.map(|address| address.ip).or(record.address)
}

/// Returns the address at which this host reaches a workload without its gateway, or the reason why it does not.
fn direct_address(config: &Config, spec: &Spec) -> Result<Ipv4Addr, &'static str> {
    // A host without an uplink starts no replica, and reports that.
    let uplink = floating_interface(spec).and_then(|(address, _)| uplink::choose(config, address.ip).ok());
    if uplink.is_some_and(|uplink| uplink.mode == UplinkMode::Interface) {
        return Err("a host cannot reach its own macvtap devices");
    }
    spec.nets.iter().find_map(|net| Some(net.ip?.ip)).ok_or("the workload has no known address")
}

/// Checks that this host could run the TCP or HTTP health check of `spec`.
pub(crate) fn check_health_path(config: &Config, spec: &Spec) -> Result<(), Error> {
    let mut checks =
        spec.containers().iter().filter_map(|container| container.health_check()).chain(spec.health_check());
    if checks.all(|health| !health.command.is_empty()) || spec.cluster_net().is_some() {
        return Ok(());
    }
    direct_address(config, spec).map(drop).map_err(|cause| {
        let error =
            Error::new(ErrorCode::InvalidSpec, format!("cannot check the health of {} over TCP: {cause}", spec.name));
        error.hint("attach it to the cluster network or to a bridge, or use --health-cmd")
    })
}

impl Network {
    /// Starts the thread that supervises the gateway and the devices.
    pub(crate) fn start(config: Config, dir: HostDir, store: pollux_store::ClusterStore) -> io::Result<Self> {
        let known = std::fs::read(plan::path(&dir, DEVICES_FILE)).unwrap_or_default();
        let known: BTreeMap<WorkloadName, SavedDevice> = serde_json::from_slice(&known).unwrap_or_default();
        let known = known.into_iter().filter_map(|(name, saved)| Some((name, saved.load(&config)?)));
        let devices = Mutex::new(known.collect());
        let supervisor = Mutex::new(Supervisor::new(dir.clone()));
        let shared = Arc::new(Shared {
            addresses: Addresses::start(dir.clone(), store)?,
            unrouted: Mutex::default(),
            planner: Mutex::new(Planner::new(Plan::read(&dir).unwrap_or_default())),
            config,
            dir,
            pending_plan: Mutex::default(),
            supervisor,
            devices,
            faults: Mutex::default(),
        });
        let network = Self(shared.clone());
        std::thread::Builder::new().name("network".into()).spawn(move || shared.run()).map(|_| network)
    }

    /// Passes on the cluster's records, and whether this host is about to go down. Performs no I/O.
    pub(crate) fn reconcile(&self, records: &ClusterRecords, alive: &BTreeSet<HostName>, is_leaving: bool) {
        self.0.addresses.set_records(records, alive);
        let plan = lock(&self.0.planner).update(&self.0.config, records, is_leaving, Instant::now());
        *lock(&self.0.pending_plan) = Some(PlanUpdate { plan });
    }

    /// Prepares this host for a replica of `record`, whose specification is `spec`. [`Network::reconcile`] must have seen
    /// the record.
    pub(crate) fn attach(&self, record: &WorkloadRecord, mut spec: Spec) -> Result<Attachment, Error> {
        let Shared { config, dir, .. } = &*self.0;
        let failed = |cause: String| {
            Error::new(ErrorCode::NetworkError, format!("cannot set up the network on {}: {cause}", config.name))
        };
        let reservation = Arc::new(Reservation);
        let mut floating = None;
        if spec.cluster_net().is_some() || spec.floating_net().is_some() {
            self.0.addresses.write().map_err(|error| failed(format!("cannot list the hosts' addresses: {error}")))?;
        }
        if let Some(net) = spec.nets.iter_mut().find(|net| net.cluster) {
            let addresses = config.network.gateway.zip(record.address);
            let (gateway, ip) = addresses.ok_or_else(|| failed("the host or the workload has no address".into()))?;
            self.0.poll_gateway().map_err(|error| failed(format!("cannot start the gateway: {error}")))?;
            let subnet = Subnet::of(gateway);
            net.ip = Some(InterfaceAddress { ip, ..gateway });
            net.gateway = Some(subnet.router().ip);
            net.dns = vec![subnet.resolver()];
            spec.ports = Vec::new();
        }
        if let Some((address, mac)) = floating_interface(&spec) {
            let uplink = uplink::choose(config, address.ip)?;
            let device = Device::new(address.ip, mac, config.network.gateway.map(|gateway| gateway.ip));
            self.0.create_device(&record.state.name, &device, &uplink, &reservation).map_err(failed)?;
            for net in spec.nets.iter_mut().filter(|net| net.is_floating()) {
                net.tap = Some(device.name.clone());
            }
            let address_hook = config.network.address_hook.clone();
            floating = Some(FloatingDevice { name: device.name, uplink: uplink.to_string(), address_hook });
        }
        Ok(Attachment { spec, gateway_socket: plan::path(dir, PORT_SOCKET), floating, reservation })
    }

    /// Returns the addresses of this host's interfaces. Performs no I/O.
    pub(crate) fn local_addresses(&self) -> Vec<IpAddr> {
        self.0.addresses.local()
    }

    pub(crate) fn local_networks(&self) -> Vec<(IpAddr, u8)> {
        self.0.addresses.local_networks()
    }

    /// Returns this host's current problems. Performs no I/O.
    pub(crate) fn faults(&self, view: &ClusterView, records: &ClusterRecords) -> Vec<HostFault> {
        let mut faults = lock(&self.0.faults).clone();
        let local_host = &self.0.config.name;
        for (host, since) in lock(&self.0.unrouted).iter_mut() {
            if !view.is_alive(host) {
                *since = None;
                continue;
            }
            if since.get_or_insert_with(Instant::now).elapsed() < ROUTE_TIMEOUT {
                continue;
            }
            for record in records.known_workloads().filter(|record| record.address.is_some()) {
                let name = &record.state.name;
                let role = match view.primary_host(name) {
                    Some(primary) if primary == host => "primary",
                    _ if view.backup_hosts(&record.state).contains(&host) => "backup",
                    _ => continue,
                };
                let fault = HostFault::new(
                    Some(name.clone()),
                    format!("the gateway cannot reach its {role} on {host}, not even through another host"),
                    format!(
                        "allow TCP between {local_host} and {host} at their daemons' port; run `pollux doctor` on both"
                    ),
                );
                faults.push(HostFault { unreachable_host: Some(host.clone()), ..fault });
            }
        }
        faults
    }

    /// Opens a TCP connection to `port` of a workload. `timeout` also applies to each read and write.
    ///
    /// Fails with `Unsupported` if this host has no path to the workload.
    pub(crate) fn dial(
        &self,
        record: &WorkloadRecord,
        port: u16,
        timeout: Duration,
    ) -> io::Result<Box<dyn GuestStream>> {
        if let Some(ip) = record.address {
            return Ok(Box::new(dial_gateway(&self.0.dir, SocketAddrV4::new(ip, port), timeout)?));
        }
        let ip = direct_address(&self.0.config, &record.spec)
            .map_err(|cause| io::Error::new(io::ErrorKind::Unsupported, cause))?;
        let stream = TcpStream::connect_timeout(&(ip, port).into(), timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        Ok(Box::new(stream))
    }
}

/// Connects to a guest on the cluster network, through the gateway of the host with the state directory `dir`.
///
/// Fails with `TimedOut` after `timeout`, with `ConnectionRefused` if the gateway closes the connection, or if the
/// gateway cannot be reached or sends another response.
pub fn dial_gateway(dir: &HostDir, guest: SocketAddrV4, timeout: Duration) -> io::Result<impl GuestStream + use<>> {
    let stream = pollux_fs::socket::connect_within(&plan::path(dir, API_SOCKET), timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    wire::send(&stream, &Request::Dial { guest }, &[])?;
    // The guest's bytes follow the response, and must stay in the socket.
    match wire::receive_response(&mut BufReader::with_capacity(1, &stream)) {
        Ok(Ok(((), _))) => Ok(stream),
        Ok(Err(error)) => Err(io::Error::other(error)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(io::ErrorKind::TimedOut.into()),
        Err(_) => Err(io::ErrorKind::ConnectionRefused.into()),
    }
}

impl Shared {
    fn run(&self) {
        let mut device_faults = Vec::new();
        let mut check_at = Instant::now();
        loop {
            let gateway_faults = self.poll_gateway().unwrap_or_else(|error| {
                let hint = format!("check {}", plan::path(&self.dir, "").display());
                vec![HostFault::new(None, format!("cannot start the gateway: {error}"), hint)]
            });
            if Instant::now() >= check_at {
                device_faults = self.check_devices();
                check_at = Instant::now() + DEVICE_CHECK_INTERVAL;
            }
            let faults = [gateway_faults, device_faults.clone()].concat();
            let known = std::mem::replace(&mut *lock(&self.faults), faults.clone());
            for HostFault { workload, cause, .. } in faults.iter().filter(|fault| !known.contains(fault)) {
                tracing::warn!(workload = workload.as_ref().map(|name| &name.0), "{cause}");
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn poll_gateway(&self) -> io::Result<Vec<HostFault>> {
        let mut supervisor = lock(&self.supervisor);
        let update = lock(&self.pending_plan).take();
        let written = match update {
            Some(update) => supervisor.set_plan(update.plan),
            None => Ok(()),
        };
        // A full disk must not keep the gateway from being restarted with the old plan.
        supervisor.poll()?;
        let mut unrouted = lock(&self.unrouted);
        *unrouted =
            supervisor.unrouted.iter().map(|host| (host.clone(), unrouted.get(host).copied().flatten())).collect();
        written?;
        Ok(supervisor.faults.clone())
    }

    fn save_devices(&self, devices: &BTreeMap<WorkloadName, ManagedDevice>) -> Result<(), String> {
        let to_saved = |managed: &ManagedDevice| SavedDevice {
            device: managed.device.clone(),
            uplink: Some(managed.uplink.to_string()),
        };
        let devices: BTreeMap<_, _> = devices.iter().map(|(name, managed)| (name, to_saved(managed))).collect();
        let path = plan::path(&self.dir, DEVICES_FILE);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(plan::path(&self.dir, ""))
            .and_then(|()| pollux_fs::replace(&path, 0o600, &serde_json::to_vec(&devices)?))
            .map_err(|error| format!("cannot write {}: {error}", path.display()))
    }

    /// Replaces any device that an earlier replica has activated. A running replica keeps its device.
    fn create_device(
        &self,
        name: &WorkloadName,
        device: &Device,
        uplink: &Uplink,
        reservation: &Arc<Reservation>,
    ) -> Result<(), String> {
        uplink.check(&mut None)?;
        let mut devices = lock(&self.devices);
        if !self.dir.replica(name).is_dead() {
            return Ok(());
        }
        // A removed workload may have had this address.
        for (_, old) in devices.extract_if(.., |other, old| other == name || old.device.name == device.name) {
            old.device.remove(&old.uplink)?;
        }
        let reservation = Arc::downgrade(reservation);
        let managed = ManagedDevice { device: device.clone(), uplink: uplink.clone(), had_carrier: true, reservation };
        devices.insert(name.clone(), managed);
        self.save_devices(&devices)?;
        device.ensure(uplink)
    }

    /// Repairs the devices of running replicas, and removes the others.
    fn check_devices(&self) -> Vec<HostFault> {
        let mut devices = lock(&self.devices);
        let mut faults = Vec::new();
        let count = devices.len();
        devices.retain(|name, ManagedDevice { device, uplink, had_carrier, reservation }| {
            let has_carrier = Link::by_name(&uplink.device).is_ok_and(|link| link.has_carrier);
            let has_returned = has_carrier && !*had_carrier;
            *had_carrier = has_carrier;
            // In this order, since the reservation ends after the process has started.
            let is_needed = reservation.strong_count() > 0 || !self.dir.replica(name).is_dead();
            let result = match is_needed {
                true if has_returned && uplink.mode == UplinkMode::Routed => {
                    device.ensure(uplink).and_then(|()| device.answer_arp(uplink))
                }
                true => device.ensure(uplink),
                false => device.remove(uplink),
            };
            let Err(cause) = result else { return is_needed };
            let hint = format!("check {} with `ip link`", uplink.device);
            faults.push(HostFault::new(Some(name.clone()), cause, hint));
            // Try again later, also to remove the device.
            true
        });
        if devices.len() != count
            && let Err(cause) = self.save_devices(&devices)
        {
            tracing::warn!("{cause}");
        }
        faults
    }
}
