//! Published ports: the configuration of a switch, and the switch that a foreground workload runs in its own process.

use crate::egress::{self, AddressSource};
use anyhow::{Context, Result};
use pollux_api::Spec;
use pollux_api::spec::{InterfaceAddress, Port, Protocol};
use pollux_gateway::{Config, Forward, Proto, ProxyVersion, StopHandle, Subnet, Switch};
use pollux_native::runner::RunnerStore;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

/// How long an embedded switch outlives its guest, so that the last responses reach the clients.
const LINGER: Duration = Duration::from_millis(100);

/// Builds the configuration of a switch that publishes `ports`. Raises this process's limit of open files.
#[must_use]
pub fn switch_config(listen: PathBuf, ports: &[Port]) -> Config {
    let mut config = Config::new(listen);
    config.forwards = ports.iter().map(forward).collect();
    fit_to_descriptor_limit(&mut config);
    config
}

/// Returns the forward of `port` to the switch's first guest.
#[must_use]
pub fn forward(port: &Port) -> Forward {
    let (proto, proxy) = match port.protocol {
        Protocol::Tcp => (Proto::Tcp, None),
        Protocol::Udp => (Proto::Udp, None),
        Protocol::ProxyV1 => (Proto::Tcp, Some(ProxyVersion::V1)),
        Protocol::ProxyV2 => (Proto::Tcp, Some(ProxyVersion::V2)),
    };
    Forward { proto, host: port.host, guest: None, guest_port: port.guest_port, proxy }
}

/// A switch on a thread of the replica's process. Dropping it stops the switch.
pub(crate) struct EmbeddedSwitch {
    /// The host addresses of the ports, in order.
    pub(crate) host_addresses: Vec<SocketAddr>,
    stop_handle: StopHandle,
    thread: Option<JoinHandle<()>>,
}

impl EmbeddedSwitch {
    /// Publishes the ports of `spec`, and accepts the guest's interface on the Unix socket `socket`. The guest gets the address
    /// `guest`, or else 10.0.2.15/24.
    pub(crate) fn start(spec: &Spec, guest: Option<InterfaceAddress>, socket: &Path) -> Result<Self> {
        let ports = &spec.ports;
        let mut config = switch_config(socket.into(), ports);
        let host_dir = RunnerStore::get().host_dir().into();
        let source = AddressSource { host_dir, lists_interfaces: true, ports: ports.clone() };
        config.addresses = source.watch().context("cannot read the addresses of the hosts")?;
        config.egress = egress::rules(&spec.allow_egress);
        // The default route of such a guest may lead elsewhere.
        let has_own_routes = !spec.nets.is_empty() || (guest.is_some() && spec.machine.snapshot().is_some());
        config.shows_clients = !has_own_routes;
        if let Some(guest) = guest {
            config.set_subnet(Subnet { network: guest.ip, prefix: guest.prefix });
            config.dhcp_first = Some(guest.ip);
        }
        let switch = Switch::bind(config).context("cannot publish the ports")?;
        let host_addresses = switch.bound().forwards.clone();
        for (port, host) in ports.iter().zip(&host_addresses) {
            tracing::info!(%host, guest = port.guest_port, "published");
        }
        let stop_handle = StopHandle::new().context("cannot publish the ports")?;
        let stop = stop_handle.clone();
        let thread = std::thread::Builder::new().name("switch".into()).spawn(move || {
            if let Err(error) = switch.run(&stop) {
                tracing::error!(%error, "the ports are no longer published");
            }
        })?;
        Ok(Self { host_addresses, stop_handle, thread: Some(thread) })
    }
}

impl Drop for EmbeddedSwitch {
    fn drop(&mut self) {
        std::thread::sleep(LINGER);
        self.stop_handle.stop();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Descriptors reserved for the switch's own use: listeners, the log and counters.
const RESERVED_DESCRIPTORS: usize = 64;

/// Raises `RLIMIT_NOFILE` to its hard limit, and reduces the switch's limits to fit.
pub fn fit_to_descriptor_limit(config: &mut Config) {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    let effective = if setrlimit(Resource::Nofile, raised).is_ok() { limit.maximum } else { limit.current };
    let Some(effective) = effective else { return };
    if scale_limits(config, usize::try_from(effective).unwrap_or(usize::MAX)) {
        tracing::info!(
            limit = effective,
            ports = config.max_ports,
            connections = config.max_tcp_flows,
            udp_mappings = config.max_udp_flows,
            "reduced the switch's limits to fit the limit of open files; raise it with `ulimit -n`"
        );
    }
}

/// Divides `descriptors` among switch ports, UDP flows and TCP flows, so that none can use them all. Returns
/// true if the limits had to be reduced.
fn scale_limits(config: &mut Config, descriptors: usize) -> bool {
    // A TCP forward uses one descriptor to reserve its address and one to listen.
    let reserved = RESERVED_DESCRIPTORS + 2 * config.forwards.len();
    let free = descriptors.saturating_sub(reserved);
    // Pending DNS queries may have as many sockets as the UDP flows.
    let needed = config.max_ports + 2 * config.max_udp_flows + config.max_tcp_flows;
    let is_reduced = needed > free;
    if is_reduced {
        config.max_ports = config.max_ports.min(free / 8).max(2);
        config.max_udp_flows = config.max_udp_flows.min(free / 8).max(1);
        let remaining = free.saturating_sub(config.max_ports + 2 * config.max_udp_flows);
        config.max_tcp_flows = config.max_tcp_flows.min(remaining).max(1);
    }
    config.max_tcp_flows_per_guest = config.max_tcp_flows_per_guest.min(config.max_tcp_flows.div_ceil(2));
    is_reduced
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_scaled_to_descriptor_limit() {
        let scaled_config = |descriptors| {
            let mut config = Config::new("x".into());
            config.forwards = vec![forward(&"80".parse().unwrap()); 10];
            (scale_limits(&mut config, descriptors), config)
        };
        let (is_reduced, config) = scaled_config(1 << 20);
        assert!(!is_reduced && config.max_tcp_flows >= 50_000);
        for descriptors in [256, 1024, 4096] {
            let (is_reduced, config) = scaled_config(descriptors);
            let used = config.max_ports + 2 * config.max_udp_flows + config.max_tcp_flows;
            assert!(is_reduced && used + 2 * config.forwards.len() + RESERVED_DESCRIPTORS <= descriptors, "{config:?}");
            assert!(config.max_tcp_flows >= descriptors / 3 && config.max_ports >= descriptors / 16, "{config:?}");
            assert!(config.max_tcp_flows_per_guest <= config.max_tcp_flows.div_ceil(2), "{config:?}");
        }
    }
}
