//! Published ports: the configuration of a switch, and the switch that an unprotected workload runs in its own process.

use anyhow::{Context, Result};
use pollux_api::spec::{Net, Port, Protocol};
use pollux_switch::{Config, Forward, Proto, Stopper, Switch, SwitchAddr};
use std::net::SocketAddr;
use std::path::Path;
use std::thread::JoinHandle;
use std::time::Duration;

/// How long an embedded switch outlives its guest, so that the last responses reach the clients.
const LINGER: Duration = Duration::from_millis(100);

/// The configuration of a switch that publishes `ports`. Raises this process's limit of open files.
#[must_use]
pub fn switch_config(listen: SwitchAddr, ports: &[Port]) -> Config {
    let mut config = Config::new(listen);
    config.forwards = ports.iter().map(forward).collect();
    fit_descriptors(&mut config);
    config
}

fn forward(port: &Port) -> Forward {
    let proto = match port.protocol {
        Protocol::Tcp => Proto::Tcp,
        Protocol::Udp => Proto::Udp,
    };
    Forward { proto, host: port.host, guest: port.guest_ip, guest_port: port.guest_port }
}

/// A switch on a thread of the replica's process. Dropping it stops the switch.
pub(crate) struct EmbeddedSwitch {
    /// The host addresses of the ports, in order.
    pub(crate) published: Vec<SocketAddr>,
    listen: SwitchAddr,
    stopper: Stopper,
    thread: Option<JoinHandle<()>>,
}

impl EmbeddedSwitch {
    /// Publishes `ports`, and accepts the guest's interface on the Unix socket `socket`.
    pub(crate) fn start(ports: &[Port], socket: &Path) -> Result<Self> {
        let listen = SwitchAddr::Unix(socket.into());
        let switch =
            Switch::bind(switch_config(listen.clone(), ports)).context("cannot publish the ports")?;
        let published = switch.bound().forwards.clone();
        for (port, host) in ports.iter().zip(&published) {
            tracing::info!(%host, guest = port.guest_port, "published");
        }
        let stopper = Stopper::new().context("cannot publish the ports")?;
        let stop = stopper.clone();
        let thread = std::thread::Builder::new().name("switch".into()).spawn(move || {
            if let Err(error) = switch.run(&stop) {
                tracing::error!(%error, "the ports are no longer published");
            }
        })?;
        Ok(Self { published, listen, stopper, thread: Some(thread) })
    }

    /// The interface that connects a guest to this switch.
    pub(crate) fn net(&self) -> Net {
        Net { switch: Some(self.listen.to_string()), ..Net::default() }
    }
}

impl Drop for EmbeddedSwitch {
    fn drop(&mut self) {
        std::thread::sleep(LINGER);
        self.stopper.stop();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Descriptors that are for nothing but the switch itself: listeners, the log, the counters.
const DESCRIPTORS_KEPT: usize = 64;

/// Raises this process's limit of descriptors as far as it may, and fits what the switch carries into it.
fn fit_descriptors(config: &mut Config) {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    let now = if setrlimit(Resource::Nofile, raised).is_ok() { limit.maximum } else { limit.current };
    let Some(now) = now else { return };
    if fit(config, usize::try_from(now).unwrap_or(usize::MAX)) {
        tracing::warn!(
            limit = now,
            ports = config.ports_max,
            connections = config.tcp_flows_max,
            udp_mappings = config.udp_flows_max,
            "the limit of open files leaves room for no more than this; raise it with `ulimit -n`"
        );
    }
}

/// Fits ports and connections into so many descriptors, and keeps a share for each, so that none takes all; whether
/// that made them fewer.
fn fit(config: &mut Config, descriptors: usize) -> bool {
    // A forward over TCP keeps its address with one, and listens with another.
    let others = DESCRIPTORS_KEPT + 2 * config.forwards.len();
    let free = descriptors.saturating_sub(others);
    let wanted = config.ports_max + 2 * config.udp_flows_max + config.tcp_flows_max;
    let is_short = wanted > free;
    if is_short {
        config.ports_max = config.ports_max.min(free / 8).max(2);
        config.udp_flows_max = config.udp_flows_max.min(free / 8).max(1);
        let left = free.saturating_sub(config.ports_max + 2 * config.udp_flows_max);
        config.tcp_flows_max = config.tcp_flows_max.min(left).max(1);
    }
    config.tcp_flows_per_guest_max = config.tcp_flows_per_guest_max.min(config.tcp_flows_max.div_ceil(2));
    is_short
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_limit_of_open_files_is_shared_out_and_no_guest_gets_all_of_it() {
        let fitted = |descriptors| {
            let mut config = Config::new(SwitchAddr::Unix("x".into()));
            config.forwards = vec![forward(&"80".parse().unwrap()); 10];
            (fit(&mut config, descriptors), config)
        };
        let (is_short, config) = fitted(1 << 20);
        assert!(!is_short && config.tcp_flows_max == 4096 && config.tcp_flows_per_guest_max == 1024);
        for descriptors in [256, 1024, 4096] {
            let (is_short, config) = fitted(descriptors);
            let taken = config.ports_max + 2 * config.udp_flows_max + config.tcp_flows_max;
            assert!(
                is_short && taken + 2 * config.forwards.len() + DESCRIPTORS_KEPT <= descriptors,
                "{config:?}"
            );
            assert!(
                config.tcp_flows_max >= descriptors / 3 && config.ports_max >= descriptors / 16,
                "{config:?}"
            );
            assert!(config.tcp_flows_per_guest_max <= config.tcp_flows_max.div_ceil(2), "{config:?}");
        }
    }
}
