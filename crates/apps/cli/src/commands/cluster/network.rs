//! The flags of `pollux cluster init`, `join` and `set` for a host's network.

use crate::errors::invalid_argument;
use anyhow::Result;
use clap::Args;
use pollux_daemon::NetworkConfig;
use pollux_io::net::{Link, Uplink, UplinkMode};
use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;

#[derive(Args, Debug)]
#[command(next_help_heading = "Network")]
pub struct NetworkArgs {
    /// Publish ports only on this address, unless a port names its own [default: all addresses]
    #[arg(long, value_name = "IP")]
    publish_address: Option<IpAddr>,
    /// Attach floating addresses (run --ip) to this bridge, with TAP devices
    #[arg(long, value_name = "DEVICE", group = "uplink")]
    bridge: Option<String>,
    /// Attach floating addresses to this interface, with macvtap devices [default: the only bridge or interface in the address's network]
    #[arg(long, value_name = "DEVICE", group = "uplink")]
    interface: Option<String>,
    /// Route floating addresses through this interface, for networks that accept only the host's MAC address
    #[arg(long, value_name = "DEVICE", group = "uplink")]
    routed: Option<String>,
    /// Run this program when a workload with a floating address becomes the primary here
    #[arg(long, value_name = "PATH")]
    address_hook: Option<PathBuf>,
}

impl NetworkArgs {
    /// Fails if the address, the device or the hook does not exist.
    pub fn to_config(&self) -> Result<NetworkConfig> {
        if let Some(ip) = self.publish_address
            && let Err(error) = UdpSocket::bind((ip, 0))
        {
            return Err(invalid_argument(
                format!("cannot publish ports on {ip}: {error}"),
                "use an address of this host",
            )
            .into());
        }
        let modes = [
            (UplinkMode::Bridge, &self.bridge),
            (UplinkMode::Interface, &self.interface),
            (UplinkMode::Routed, &self.routed),
        ];
        let uplink = modes.into_iter().find_map(|(mode, device)| Some(Uplink { mode, device: device.clone()? }));
        if let Some(Uplink { mode, device }) = &uplink {
            let cause = match Link::by_name(device) {
                Ok(link) if *mode == UplinkMode::Bridge && link.kind != "bridge" => Some("it is not a bridge".into()),
                link => link.err().map(|error| error.to_string()),
            };
            if let Some(cause) = cause {
                return Err(invalid_argument(
                    format!("cannot use the device {device}: {cause}"),
                    "`ip link` lists the devices",
                )
                .into());
            }
        }
        let address_hook = self.address_hook.as_deref().map(std::path::absolute).transpose()?;
        if let Some(hook) = address_hook.as_ref().filter(|hook| !hook.is_file()) {
            let message = format!("cannot use the hook {}: it is not a file", hook.display());
            return Err(invalid_argument(message, "contrib/address-hooks has examples").into());
        }
        let uplink = uplink.map(|uplink| uplink.to_string());
        Ok(NetworkConfig {
            gateway: None,
            publish_address: self.publish_address,
            uplink,
            address_hook,
            ingress_port: None,
        })
    }
}
