//! Degrades the link between one host of a test bed and the other hosts.
//!
//! ```text
//!  healthy:   host ── eth0-HOST ─────────────────────────────────────────── the hub's bridge eth0
//!  degraded:  host ── eth0-HOST ── bridge wire-HOST ── TAP ── Wire ── TAP ── the hub's bridge eth0
//! ```

use crate::process::run_tool;
use crate::wire::{LinkConditions, Wire};
use anyhow::{Context, Result};
use pollux_testbed::HostNetwork;
use std::sync::Arc;

/// The link of one host.
pub struct Link {
    network: Arc<HostNetwork>,
    host: usize,
    wire: Wire,
}

impl Link {
    /// Creates the devices of the diagram, and leaves the link healthy. `seed` chooses the frames that are lost.
    pub fn create(network: Arc<HostNetwork>, host: usize, seed: u64) -> Result<Self> {
        let hub = network.hub();
        let open = |end: &str| pollux_io::open_tap(&format!("{end}-{host}")).context("cannot create a TAP device");
        let wire = network.run_in(hub, || Wire::connect(open("inner")?, open("outer")?, seed))?;
        let commands = format!(
            "link add wire-{host} up type bridge
            link set inner-{host} txqueuelen 10000 master wire-{host} up
            link set outer-{host} txqueuelen 10000 master eth0 up"
        );
        network.ip(hub, &commands)?;
        Ok(Self { network, host, wire })
    }

    /// Applies `conditions`. *Forward* is the direction from the host. With the default, frames bypass the wire.
    pub fn set_conditions(&self, conditions: LinkConditions) -> Result<()> {
        let host = self.host;
        self.wire.set_conditions(conditions);
        let bridge = if conditions == LinkConditions::default() { "eth0".into() } else { format!("wire-{host}") };
        self.network.ip(self.network.hub(), &format!("link set eth0-{host} master {bridge}"))?;
        Ok(())
    }

    /// Limits each direction with the kernel's token bucket filter, or removes the limit.
    pub fn set_bandwidth(&self, mbit_per_s: Option<u32>) -> Result<()> {
        let discipline = match mbit_per_s {
            Some(rate) => format!("tbf rate {rate}mbit burst 128kb latency 100ms"),
            None => "pfifo".into(),
        };
        for (index, device) in [(self.host, "eth0".into()), (self.network.hub(), format!("eth0-{}", self.host))] {
            let args = format!("-n {} qdisc replace dev {device} root {discipline}", self.network.namespace(index));
            run_tool("tc", &args.split(' ').collect::<Vec<_>>())?;
        }
        Ok(())
    }
}
